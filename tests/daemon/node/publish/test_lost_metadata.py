"""Metadata that is made again from a slot must be what was signed."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from patchswarm.daemon.node.publish import lost_metadata
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import BlobRef, Route, Transition, TransitionPart
from patchswarm.storage.errors import StorageError


@pytest.mark.parametrize(
    ("layout", "digests"), [(b"layout", b"digests"), (b"other", b"digests"), (b"layout", b"other")]
)
async def test_metadata_is_recreated_after_the_grace_period_and_only_from_an_intact_slot(monkeypatch, layout, digests):
    blobs = (BlobRef(digest(each), 1, b"", ()) for each in (b"layout", b"digests", b"index"))
    record = Transition("s", 1, 1, Route.FULL, b"", b"target", b"", (TransitionPart(b"", b"", 0, 0, 0, *blobs),))
    context, clock = mock.Mock(keep_blob=lambda data, trailer=b"": data + trailer), mock.Mock(return_value=0)
    context.driver.view.transition_to.return_value, context.driver.view.records.routes.return_value = None, [record]
    slot = mock.Mock(manifest=b"target", layout=SimpleNamespace(root=lambda: digest(layout), encode=lambda: layout))
    monkeypatch.setattr(lost_metadata, "time", SimpleNamespace(monotonic=clock))
    monkeypatch.setattr(lost_metadata, "digests_and_sums", lambda *_: (digests, b", sums"))
    lost = lost_metadata.LostMetadata(context, SimpleNamespace(hold=contextlib.nullcontext))
    assert await lost.recreate(slot) is None
    clock.return_value = lost_metadata.GRACE_S
    if b"other" in (layout, digests):
        with pytest.raises(StorageError, match="is damaged"):
            await lost.recreate(slot)
    else:
        (part,) = (await lost.recreate(slot)).parts
        assert (part.layout, part.digests) == (b"layout", b"digests, sums")
