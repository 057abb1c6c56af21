"""Compute a version's block digests when no node holds a whole block.

BLAKE3 is a binary tree over 1 KiB leaves. Each node hashes the subtrees that lie within its own bytes and passes on
the bytes of leaves that it shares. Joining these gives exactly the digests of the assembled files.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from ..errors import MessageError
from ..ids import digest
from ..wire.layout import BLOCK_BYTES
from .blake3_tree import LEAF_BYTES, Values, hash_leaves, hash_parents, join_siblings

_LEAVES: Final = BLOCK_BYTES // LEAF_BYTES
_SUBTREE: Final = np.dtype([("first", "<i8"), ("count", "<u2"), ("value", "<u4", 8)])
_NOT_COVERED: Final = "the parts do not cover every byte of the checkpoint exactly once"


class PartialHashes(msgspec.Struct, frozen=True, array_like=True):
    """The hashes of some byte ranges. Positions run through all files, each padded to whole blocks."""

    subtrees: bytes
    """Records of first leaf (i64), leaf count (u16) and chaining value (32 bytes)."""
    edges: list[tuple[int, bytes]]
    """Position and content of bytes that are not hashed yet. Each entry lies within one leaf."""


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

    def hash(self, data: NDArray[np.uint8], ranges: Iterable[tuple[int, int, int, int]]) -> PartialHashes:
        """Hash ranges given as (file, offset in the file, offset in `data`, size). `data` must be writable."""
        leaves, starts = [np.empty(0, np.int64)], [np.empty(0, np.int64)]
        edges: list[tuple[int, bytes]] = []
        for file, offset, at, size in sorted(ranges):
            begin = self._starts[file] + offset
            end, shift = begin + size, at - begin
            low = min(-(-begin // LEAF_BYTES) * LEAF_BYTES, end)
            high = max(min(end, self._ends[file] - 1) // LEAF_BYTES * LEAF_BYTES, low)
            edges += [(a, data[a + shift : b + shift].tobytes()) for a, b in ((begin, low), (high, end)) if a < b]
            leaves.append(np.arange(low // LEAF_BYTES, high // LEAF_BYTES))
            starts.append(np.arange(low + shift, high + shift, LEAF_BYTES))
        firsts = np.concatenate(leaves)
        values = hash_leaves(data, np.concatenate(starts), firsts & (_LEAVES - 1), LEAF_BYTES)
        return PartialHashes(_joined(firsts, np.ones_like(firsts), values), edges)

    def merge(self, parts: Sequence[PartialHashes]) -> PartialHashes:
        """Combine the hashes of disjoint ranges as far as possible. Raises MessageError for malformed ones."""
        if any(len(part.subtrees) % _SUBTREE.itemsize for part in parts):
            raise MessageError("a part's hashes are truncated")
        whole, edges = [], []
        for position, data in _coalesced(edge for part in parts for edge in part.edges):
            if len(data) == LEAF_BYTES and position not in self._tails:
                whole.append((position, data))
            else:
                edges.append((position, data))
        subtrees = _sorted([*(part.subtrees for part in parts), _leaves(whole, LEAF_BYTES)])
        counts = subtrees["count"].astype(np.int64)
        return PartialHashes(_joined(subtrees["first"].copy(), counts, subtrees["value"].copy()), edges)

    def digests(self, parts: Sequence[PartialHashes]) -> bytes:
        """Return the digest table. Raises MessageError unless the parts cover every byte exactly once."""
        merged = self.merge(parts)
        if [(position, len(data)) for position, data in merged.edges] != list(self._tails.items()):
            raise MessageError(_NOT_COVERED)
        subtrees = _sorted([merged.subtrees, *(_leaves([edge], len(edge[1])) for edge in merged.edges)])
        self._check_coverage(subtrees)
        bounds = np.searchsorted(subtrees["first"], np.arange(0, self._starts[-1] // LEAF_BYTES + 1, _LEAVES))
        first, at = bounds[:-1], bounds[1:] - 1
        values = subtrees["value"]
        table = values[at]
        while (at > first).any():  # fold each block's subtrees from the right
            at = at - 1
            for chosen, root in ((at > first, False), (at == first, True)):
                table[chosen] = hash_parents(values[at[chosen]], table[chosen], root=root)
        for position, data in merged.edges:
            if position % BLOCK_BYTES == 0:  # a block of one leaf is its own root
                table[position // BLOCK_BYTES] = np.frombuffer(digest(data), np.uint32)
        return table.tobytes()

    def _check_coverage(self, subtrees: NDArray[np.void]) -> None:
        """Require each subtree to begin where the previous one ends, or at the next block after a file's end."""
        firsts = subtrees["first"]
        ends = firsts + subtrees["count"]
        last = np.isin(firsts * LEAF_BYTES, list(self._tails))
        ends[last] = -(-ends[last] // _LEAVES) * _LEAVES
        if not np.array_equal(np.append(0, ends), np.append(firsts, self._starts[-1] // LEAF_BYTES)):
            raise MessageError(_NOT_COVERED)


def _coalesced(edges: Iterable[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
    found: list[tuple[int, bytes]] = []
    for position, data in sorted(edges):
        if found and position % LEAF_BYTES and found[-1][0] + len(found[-1][1]) == position:
            found[-1] = found[-1][0], found[-1][1] + data
        else:
            found.append((position, data))
    return found


def _leaves(edges: Sequence[tuple[int, bytes]], size: int) -> bytes:
    data = np.frombuffer(bytearray().join(each.ljust(LEAF_BYTES, b"\0") for _, each in edges), np.uint8)
    firsts = np.array([position // LEAF_BYTES for position, _ in edges], np.int64)
    values = hash_leaves(data, np.arange(0, len(data), LEAF_BYTES), firsts % _LEAVES, size)
    return _records(firsts, np.ones_like(firsts), values)


def _joined(firsts: NDArray[np.int64], counts: NDArray[np.int64], values: Values) -> bytes:
    return _records(*join_siblings(firsts, counts, values, _LEAVES // 2))


def _records(firsts: NDArray[np.int64], counts: NDArray[np.int64], values: Values) -> bytes:
    records = np.empty(len(firsts), _SUBTREE)
    records["first"], records["count"], records["value"] = firsts, counts, values
    return records.tobytes()


def _sorted(records: Iterable[bytes]) -> NDArray[np.void]:
    subtrees = np.frombuffer(b"".join(records), _SUBTREE)
    return subtrees[np.argsort(subtrees["first"], kind="stable")]
