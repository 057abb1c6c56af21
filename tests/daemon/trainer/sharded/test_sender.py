"""A rank copies a tensor across consecutive buffers at once, and each batch still begins its own buffer."""

from types import SimpleNamespace

import numpy as np
import pytest

from patchswarm.daemon.compat.sharded import holdings_of
from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.trainer.sharded.sender import Sender, SendPlan
from patchswarm.daemon.trainer.tensors.arrays import Cast, Reader
from patchswarm.daemon.trainer.tensors.description import export_tensors
from patchswarm.daemon.trainer.transport.checkpoint import plan_checkpoint
from patchswarm.protocol.sharding.records import BATCH_BYTES, Mode
from patchswarm.storage.shares.batches import BatchLayout


@pytest.mark.extended
@pytest.mark.parametrize("at_once", [1, 3, 4])
def test_every_extent_is_where_the_daemon_expects_it(at_once):
    rng = np.random.default_rng(0)
    sizes = [3 * BATCH_BYTES, 1001, 5 * BATCH_BYTES + 77, 13, 2 * BATCH_BYTES]
    tensors = {f"t{number}": np.frombuffer(rng.bytes(size), np.uint8) for number, size in enumerate(sizes)}
    export = export_tensors(tensors, Cast(None))
    holdings, layout = holdings_of(export), plan_checkpoint(export, export.specs, 1 << 30).layout
    plan = SendPlan(layout, holdings, [1] * len(holdings), with_files=False)
    batches = list(BatchLayout(layout.encode()).place_all(plan.batches))
    names = [each.region.name for each in layout.placed()]
    memory, unfreed = np.zeros((8, BATCH_BYTES), np.uint8), []

    def receive(kind):
        if kind is m.Encoded:
            return m.Encoded([1])
        filled = unfreed.pop(0)  # as late as the daemon may read them
        for buffer in memory[filled.buffer :][: filled.count]:
            for region, (_, offset, size, at, _, _) in batches.pop(0).extents.items():
                assert np.array_equal(buffer[at : at + size], tensors[names[region]][offset : offset + size])
        return m.Freed(filled.buffer)

    channel = SimpleNamespace(memory=memory.reshape(-1).data, buffers=[each.data for each in memory], receive=receive)
    channel.send = lambda message: unfreed.append(message) if isinstance(message, m.Filled) else None
    progress = []

    Sender(channel, plan, Reader(), progress.append).send(Mode.INCREMENTAL, holdings, export.specs, {}, (), at_once)

    assert not batches
    assert len(progress) == -(-len(plan.batches) // at_once)
    assert progress[-1].done_bytes == progress[-1].total_bytes == sum(sizes)
