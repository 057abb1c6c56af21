"""Lay out the synthetic MoE as a trainer does, cut it among the nodes, and make up the hashes of the cuts."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.engine_cost import Moe
from patchswarm.daemon.trainer.sharded.assignment import Piece
from patchswarm.daemon.trainer.sharded.sender import SendPlan
from patchswarm.daemon.trainer.tensors.arrays import Spec
from patchswarm.daemon.trainer.tensors.shard_writer import SHARD_BYTES
from patchswarm.daemon.trainer.transport.checkpoint import ALIGNMENT, plan_checkpoint
from patchswarm.protocol.sharding.blake3_tree import LEAF_BYTES
from patchswarm.protocol.sharding.leaf_runs import SUBTREE
from patchswarm.protocol.sharding.records import Batch
from patchswarm.protocol.wire.layout import BLOCK_BYTES, Role
from patchswarm.storage.shares.pieces import region_positions

from ..projection import NODES, RANKS_PER_NODE


class Cuts:
    """Each tensor is cut into `spans` equal runs, which go to the nodes in turn. Node 0 has the end of each file."""

    def __init__(self, moe: Moe, spans: int) -> None:
        specs = {
            f"model.layers.{layer}.mlp.experts.{expert}.{name}_proj.weight": Spec(
                "BF16", (moe.inner, moe.hidden), 2 * moe.inner * moe.hidden, 2
            )
            for layer in range(moe.layers)
            for expert in range(moe.experts)
            for name in ("gate", "up", "down")
        }
        export: Any = SimpleNamespace(stem="model", metadata={}, side_files={})
        self.layout = plan_checkpoint(export, specs, SHARD_BYTES, ALIGNMENT).layout
        self._placed = list(self.layout.placed())
        tensors = [each for each in self._placed if each.region.role is Role.TENSOR]
        self._size = tensors[0].region.size // spans
        self._regions = np.repeat([each.number for each in tensors], spans)
        self._offsets = np.tile(np.arange(spans) * self._size, len(tensors))
        self._firsts = (region_positions(self.layout)[self._regions] + self._offsets) // LEAF_BYTES
        self._nodes = np.arange(1, len(self._regions) + 1) % NODES
        self._nodes[np.diff(np.repeat([each.file for each in tensors], spans), append=-1) != 0] = 0

    def batches(self, ranks: int = RANKS_PER_NODE) -> list[list[Batch]]:
        """Return the batches of each rank of node 0."""
        own = zip(self._regions[self._nodes == 0].tolist(), self._offsets[self._nodes == 0].tolist(), strict=True)
        pieces = [Piece(self._placed[region].region.name, offset, self._size) for region, offset in own]
        supplies: list[Any] = [SimpleNamespace(pieces=pieces[rank::ranks]) for rank in range(ranks)]
        return [SendPlan(self.layout, [each], [True], with_files=each is supplies[0]).batches for each in supplies]

    def hashes_and_sums(self, node: int) -> tuple[bytes, bytes]:
        """Return the subtrees and the element sums of another node's report."""
        firsts, regions = self._firsts[self._nodes == node], self._regions[self._nodes == node]
        return subtrees_of(firsts, firsts + self._size // LEAF_BYTES), np.repeat(regions, 2).astype("<u8").tobytes()


def subtrees_of(firsts: NDArray[np.int64], ends: NDArray[np.int64]) -> bytes:
    """Return the SUBTREEs that hashing these runs of leaves gives, with made-up values."""
    columns = []
    while (left := ends - firsts).any():
        aligned = firsts | BLOCK_BYTES // LEAF_BYTES // 2
        counts = np.minimum(aligned & -aligned, 1 << np.frexp(left)[1] >> 1)
        columns.append((firsts, counts))
        firsts = firsts + counts
    starts, counts = (np.column_stack(each) for each in zip(*columns, strict=True))
    records = np.zeros(np.count_nonzero(counts), SUBTREE)
    records["first"], records["count"] = starts[counts > 0], counts[counts > 0]
    records["value"][:, 0] = records["first"]
    return records.tobytes()
