"""Chunks that arrive early go into their own patch's log or slot exactly once, and a failure leaves no part behind."""

from contextlib import suppress
from unittest.mock import Mock

import pytest
from support.streams import Stream, manifest_of

from patchswarm.daemon.node.replica.building import builder, decode_ahead
from patchswarm.daemon.node.replica.building.builder import EarlyBuild
from patchswarm.daemon.node.replica.building.decode_ahead import DecodeAhead
from patchswarm.protocol.errors import CodecError
from patchswarm.storage.errors import StorageError

FIRST, SECOND = Mock(attempt=b"first"), Mock(attempt=b"second")


@pytest.fixture
def ahead(monkeypatch):
    monkeypatch.setattr(decode_ahead, "chunk_openers", lambda _store, _of, new: [name for _, name in new])
    return DecodeAhead(None)


def add(ahead, of, *ordinals, decode=list.extend):
    ahead.add(of, [(ordinal, ordinal) for ordinal in ordinals], lambda _: [], decode)


def test_a_log_has_each_chunk_of_its_own_patch_once(ahead):
    add(ahead, FIRST, 0, 1)
    add(ahead, SECOND, 1, 3)
    add(ahead, SECOND, 0, 1)
    add(ahead, SECOND, 3)
    assert ahead.take(FIRST.attempt) is None
    assert ahead.take(SECOND.attempt) == [1, 3, 0]


@pytest.mark.parametrize("error", [StorageError, CodecError, OSError, MemoryError])
def test_a_log_that_failed_is_discarded_and_not_begun_again(ahead, error):
    add(ahead, FIRST, 0)
    with suppress(MemoryError):
        add(ahead, FIRST, 1, decode=Mock(side_effect=error("failed")))
    add(ahead, FIRST, 2)
    assert ahead.take(FIRST.attempt) is None


@pytest.mark.parametrize("end", ["another patch", "bad chunk", "taken"])
def test_an_early_build_is_rolled_back_unless_its_own_patch_takes_it(tmp_path, monkeypatch, end):
    stream = Stream(tmp_path, count=1).with_versions(2, elements=500)
    slot, chunks = stream.commit(None, 1), list(enumerate(stream.chunks(1, 2)))
    monkeypatch.setattr(builder, "read_layout", lambda *_: slot.layout)
    monkeypatch.setattr(builder, "chunk_openers", lambda _store, _of, new: [Mock(return_value=data) for _, data in new])
    early, every = EarlyBuild(stream.slots, None, 1), 2 ** len(chunks) - 1
    for chunk in chunks:
        early.apply(FIRST, slot, [chunk])
    assert (early.lacks(FIRST.attempt, 2 * every + 1), early.lacks(SECOND.attempt, every)) == (every + 1, every)
    if end == "taken":
        writer, applied = early.take(FIRST)
        assert applied == every
        writer.commit(1, 2, manifest_of(2), "", proven=False)
    elif end == "bad chunk":
        with pytest.raises(CodecError):
            early.apply(FIRST, slot, [(len(chunks), b"garbage")])
        assert early.lacks(FIRST.attempt, every) == 0
    else:
        assert early.take(SECOND) is None
    assert stream.holds(stream.slots.current(), 2 if end == "taken" else 1)
