"""Compute a version's block digests when no node holds a whole block.

BLAKE3 is a binary tree over 1 KiB leaves. Each node hashes the subtrees that lie within its own bytes and passes on
the bytes of leaves that it shares. Joining these gives exactly the digests of the assembled files. Leaf sums
are computed over the same leaves, and simply add up.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from ..codec.hashing.leaf_sum import SUM_BYTES
from ..codec.kernels.memory import address_of
from ..errors import MessageError
from ..ids import digest
from ..wire.layout import BLOCK_BYTES
from .blake3_tree import LEAF_BYTES, Values, hash_parents
from .leaf_runs import SUBTREE, hash_runs
from .records import View
from .subtrees import Spread, Subtrees, joined

_LEAVES: Final = BLOCK_BYTES // LEAF_BYTES
_NOT_COVERED: Final = "the parts do not cover every byte of the checkpoint exactly once"


class PartialHashes(msgspec.Struct, frozen=True, array_like=True):
    """The hashes of some byte ranges. Positions run through all files, each padded to whole blocks."""

    subtrees: View
    """Records of first leaf (i64), leaf count (u16) and chaining value (32 bytes)."""
    edges: list[tuple[int, bytes]]
    """Position and content of bytes that are not hashed yet. Each entry lies within one leaf."""
    leaf_sum: bytes = b""
    """The subtrees' part of the version's leaf sum. Empty if a node of an earlier release hashed some of them."""


class HashPlan(NamedTuple):
    """How some ranges of a buffer are hashed. It can be kept for as long as the layout."""

    runs: NDArray[np.int64]
    """Rows of first leaf, offset in the buffer and size."""
    edges: list[tuple[int, int, int]]
    """Position, and start and end in the buffer."""
    end: int


class BlockHasher:
    """Hashes ranges of files with the given sizes. Thread-safe.

    A root is hashed differently from other nodes, so only `digests` may complete a block. Until then, a subtree spans
    at most half a block, and the last leaf of each file stays an edge.
    """

    def __init__(self, file_sizes: Sequence[int]) -> None:
        padded = (-(-size // BLOCK_BYTES) * BLOCK_BYTES for size in file_sizes)
        self._starts = [0, *itertools.accumulate(padded)]
        self._ends = [start + size for start, size in zip(self._starts, file_sizes, strict=False)]
        self._tails = {
            (end - 1) // LEAF_BYTES * LEAF_BYTES: (end - 1) % LEAF_BYTES + 1
            for end, size in zip(self._ends, file_sizes, strict=True)
            if size
        }

    def plan(self, ranges: Iterable[tuple[int, int, int, int]]) -> HashPlan:
        """Plan to hash ranges given as (file, offset in the file, offset in a buffer, size)."""
        runs, edges, last = [], [], 0
        for file, offset, at, size in ranges:
            if min(at, size) < 0:
                raise ValueError("a range lies outside the data")
            begin = self._starts[file] + offset
            end, shift, last = begin + size, at - begin, max(last, at + size)
            low = min(-(-begin // LEAF_BYTES) * LEAF_BYTES, end)
            high = max(min(end, self._ends[file] - 1) // LEAF_BYTES * LEAF_BYTES, low)
            edges += [(a, a + shift, b + shift) for a, b in ((begin, low), (high, end)) if a < b]
            runs.append((low // LEAF_BYTES, low + shift, high - low))
        return HashPlan(np.array(runs, np.int64).reshape(-1, 3), edges, last)

    def hash(self, data: NDArray[np.uint8], ranges: Iterable[tuple[int, int, int, int]]) -> PartialHashes:
        """Hash ranges given as (file, offset in the file, offset in `data`, size)."""
        plan, data = self.plan(ranges), np.ascontiguousarray(data)
        if plan.end > len(data):
            raise ValueError("a range lies outside the data")
        plan.runs[:, 1] += address_of(data)
        subtrees, leaf_sum = hash_runs(plan.runs, _LEAVES)
        return PartialHashes(subtrees, [(at, data[start:end].tobytes()) for at, start, end in plan.edges], leaf_sum)

    def merge(self, parts: Sequence[PartialHashes], spread: Spread = map) -> PartialHashes:
        """Combine the hashes of disjoint ranges as far as possible. Raises MessageError for malformed ones."""
        if any(len(part.subtrees) % SUBTREE.itemsize or len(part.leaf_sum) not in (0, SUM_BYTES) for part in parts):
            raise MessageError("a part's hashes are truncated")
        whole, edges = [], []
        for position, data in _coalesced(edge for part in parts for edge in part.edges):
            if len(data) == LEAF_BYTES and position not in self._tails:
                whole.append((position, data))
            else:
                edges.append((position, data))
        parts = [*parts, _leaves(whole)]
        subtrees = joined([part.subtrees for part in parts], _LEAVES, spread)
        return PartialHashes(subtrees, edges, _total([part.leaf_sum for part in parts]))

    def leaf_sum(self, merged: PartialHashes) -> bytes:
        """Return the version's leaf sum, or b"" if it is unknown. `merged` is all parts, which `digests` accepts."""
        return _total([merged.leaf_sum, _leaves(merged.edges).leaf_sum])

    def digests(self, parts: Sequence[PartialHashes]) -> bytes:
        """Return the digest table. Raises MessageError unless the parts cover every byte exactly once."""
        return self.digests_of(self.merge(parts))

    def digests_of(self, merged: PartialHashes) -> bytes:
        """Like `digests`, but for the result of `merge`."""
        if [(position, len(data)) for position, data in merged.edges] != list(self._tails.items()):
            raise MessageError(_NOT_COVERED)
        subtrees = Subtrees.of([merged.subtrees, _leaves(merged.edges).subtrees])
        self._check_coverage(subtrees)
        return self._folded(subtrees, merged.edges).tobytes()

    def wrong_blocks(self, parts: Sequence[PartialHashes], digests: bytes) -> list[int]:
        """Return the numbers of the blocks that the parts do not cover, or that lack their digest in this table."""
        merged, signed = self.merge(parts), np.frombuffer(digests, np.uint32).reshape(-1, 8)
        tails = [(position, data) for position, data in merged.edges if self._tails.get(position) == len(data)]
        subtrees = Subtrees.of([merged.subtrees, _leaves(tails).subtrees])
        if not len(subtrees.firsts):
            return list(range(len(signed)))
        return [int(each) for each in np.flatnonzero((self._folded(subtrees, tails) != signed).any(axis=1))]

    def _folded(self, subtrees: Subtrees, tails: Sequence[tuple[int, bytes]]) -> Values:
        bounds = np.searchsorted(subtrees.firsts, np.arange(0, self._starts[-1] // LEAF_BYTES + 1, _LEAVES))
        first, at = bounds[:-1], bounds[1:] - 1
        table: Values = subtrees.values.take(at, axis=0)
        blocks = np.flatnonzero(at > first)
        while len(blocks):  # fold each block's subtrees from the right
            at[blocks] -= 1
            is_root = at[blocks] == first[blocks]
            for chosen, root in ((blocks[is_root], True), (blocks := blocks[~is_root], False)):
                left = subtrees.values.take(at[chosen], axis=0)
                table[chosen] = hash_parents(left, table.take(chosen, axis=0), root=root)
        for position, data in tails:
            if position % BLOCK_BYTES == 0:  # a block of one leaf is its own root
                table[position // BLOCK_BYTES] = np.frombuffer(digest(data), np.uint32)
        return table

    def _check_coverage(self, subtrees: Subtrees) -> None:
        """Require each subtree to begin where the previous one ends, or at the next block after a file's end."""
        firsts, counts, _ = subtrees
        if ((counts < 1) | (counts > _LEAVES // 2) | ((firsts | counts) & (counts - 1) != 0)).any():
            raise MessageError("a part has a hash whose range is not a subtree of one block")
        ends = firsts + counts
        last = firsts.searchsorted([position // LEAF_BYTES for position in self._tails])
        ends[last] = -(-ends[last] // _LEAVES) * _LEAVES
        if not np.array_equal(np.append(0, ends), np.append(firsts, self._starts[-1] // LEAF_BYTES)):
            raise MessageError(_NOT_COVERED)


def _coalesced(edges: Iterable[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
    found: list[tuple[int, bytes]] = []
    for position, data in sorted(edges):
        if position % LEAF_BYTES + len(data) > LEAF_BYTES:
            raise MessageError("a part has unhashed bytes that cross the end of a leaf")
        if found and position % LEAF_BYTES and found[-1][0] + len(found[-1][1]) == position:
            found[-1] = found[-1][0], found[-1][1] + data
        else:
            found.append((position, data))
    return found


def _leaves(edges: Sequence[tuple[int, bytes]]) -> PartialHashes:
    """Hash edges that are each a complete leaf."""
    data = np.frombuffer(b"".join(each for _, each in edges), np.uint8)
    runs = np.array([(position // LEAF_BYTES, 0, len(each)) for position, each in edges], np.int64).reshape(-1, 3)
    runs[:, 1] = address_of(data) + runs[:, 2].cumsum() - runs[:, 2]
    subtrees, leaf_sum = hash_runs(runs, _LEAVES)
    return PartialHashes(subtrees, [], leaf_sum)


def _total(sums: Sequence[bytes]) -> bytes:
    if not all(sums):
        return b""
    return bytes(np.frombuffer(b"".join(sums), "<u8").reshape(-1, 2).sum(axis=0, dtype="<u8"))
