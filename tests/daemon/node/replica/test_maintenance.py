"""What a node does again and again: a disk that fails costs one stream, and neither the others nor the daemon."""

from unittest.mock import Mock

import pytest
from support.checkpoints import model, write
from support.timing import until

from patchswarm.storage.errors import StorageError


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize("failing", ["maintain", "maintained"])
async def test_slots_that_cannot_be_looked_after_hold_up_no_other_stream(tmp_path, monkeypatch, failing, head):
    for stream in ("one", "two"):
        await head.publish(stream, write(tmp_path / stream, model()))
        await head.committed(stream, 1)
    one, two = (head.node.replicas[stream].monitor for stream in ("one", "two"))
    looked_after, go_on = [], two.maintained
    monkeypatch.setattr(one, failing, Mock(side_effect=StorageError("the disk does not answer")))
    monkeypatch.setattr(two, "maintained", lambda gone: (looked_after.append(gone), go_on(gone)))
    await until(lambda: len(looked_after) >= 3)
