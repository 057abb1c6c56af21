"""A rollback without a slot encodes window by window, whatever the two versions' layouts are."""

import numpy as np
from daemon.single import member_of
from support.streams import read_tree, safetensors_bytes, write_tree

from patchswarm.daemon.publish.rollback import RollbackStep


async def test_a_rollback_spans_windows_unaligned_blocks_and_layouts(head, root):
    random = np.random.default_rng(0)
    weights = {name: random.integers(0, 1 << 16, 5_000_001, np.uint16) for name in "ab"}

    def tree(order, text):
        tensors = {name: ("BF16", weights[name].shape, weights[name].tobytes()) for name in order}
        return {"model.safetensors": safetensors_bytes({"odd": ("U8", (1,), b"x")} | tensors), "notes.txt": text}

    first = await head.publish("s", write_tree(root / "1", wanted := tree("ab", b"one")))
    for each in weights.values():
        each[::997] += 1
    await head.publish("s", write_tree(root / "2", tree("ba", b"another")))
    async with member_of(head, root) as host:
        await host.committed("s", 2)
        reader = head.node.replicas["s"].reader
        reader.window_blocks = 3
        async with head.node.publisher.reserve("s") as reserved:
            result = await RollbackStep(head.node._context, reserved, reader, first.slot.manifest, ()).publish("back")
        assert result.patch_bytes < 30_000
        assert read_tree((await host.committed("s", 3)).path) == wanted
