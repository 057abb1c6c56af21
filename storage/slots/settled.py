"""Count the bytes that are written to each block, and hash a block as soon as it is complete, without the GIL."""

# mypy: allow-untyped-decorators
from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.hashing.blake3 import blake3_at, values_bytes
from ...protocol.codec.hashing.leaf_sum import SCRATCH_WORDS, add_leaves
from ...protocol.codec.hashing.ranges import CHECKSUM_BYTES
from ...protocol.codec.hashing.xxh3 import xxh3_128
from ...protocol.codec.kernels.bits import kernel, leaf_kernel
from ...protocol.codec.kernels.memory import array_at, start_of
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..block_table import block_table
from ..c_calls import fetch_add
from ..verify import DIGEST_BYTES, BlockHash, block_checksum, block_digest, block_sum

# Columns of a block's state. HASH_BYTES is 0 until its hash, which begins at HASH, is complete.
WRITTEN, HASH_BYTES, HASH = range(3)

# What `settle` does with a block that is complete.
NO_HASH, DIGEST, CHECKSUM, LEAF_SUM = range(4)
MODES: Final[dict[BlockHash, int]] = {block_digest: DIGEST, block_checksum: CHECKSUM, block_sum: LEAF_SUM}

_SCRATCH_BYTES: Final = int(values_bytes.py_func(BLOCK_BYTES))


class SettledBlocks:
    """Tracks which blocks of `layout` are *settled*, that is completely written, and keeps their hashes. Thread-safe.

    Blocks are numbered as in `Layout.blocks`. Each byte should be written once: a further write to a settled block
    discards its hash, and the block never settles again.
    """

    def __init__(self, layout: Layout) -> None:
        self.blocks = block_table(layout)
        """Rows of (file, offset, size)."""
        self.firsts = layout.derived(_first_blocks)
        """The number of each file's first block."""
        self.states = np.zeros((len(self.blocks), HASH + DIGEST_BYTES // 8), np.int64)

    def add(self, ranges: NDArray[np.int64], addresses: NDArray[np.int64], hash_block: BlockHash) -> None:
        """Note that (file, offset, size) rows were written at `addresses`, and hash the blocks that this completes.

        Each address must lie in a mapping of its whole file.
        """
        settle(ranges, addresses, self.firsts, self.blocks, self.states, MODES[hash_block])

    def count(self, ranges: NDArray[np.int64]) -> None:
        """Like `add`, but without hashing."""
        settle(ranges, np.zeros(len(ranges), np.int64), self.firsts, self.blocks, self.states, NO_HASH)

    def written(self, file: int, offset: int, size: int) -> list[int]:
        """Note that a range of a file has been written. Returns the blocks in it that are now settled."""
        self.count(np.array([(file, offset, size)], np.int64))
        numbers = self.firsts[file] + np.arange(
            offset // BLOCK_BYTES, -(-(offset + size) // BLOCK_BYTES) if size else 0
        )
        return [int(each) for each in numbers if self.states[each, WRITTEN] == self.blocks[each, 2]]

    def hashed(self, number: int, digest: bytes) -> None:
        """Store the hash of a settled block. It does not count if the block was written to meanwhile."""
        self.states[number, HASH:].data.cast("B")[: len(digest)] = digest
        self.states[number, HASH_BYTES] = len(digest)

    def finished(self, number: int, digest: bytes) -> None:
        """Keep the hash of a block that its caller knows to be complete. A later write still discards it."""
        self.states[number, WRITTEN] = self.blocks[number, 2]
        self.hashed(number, digest)

    def block(self, number: int) -> tuple[int, int, int]:
        """(file, offset, size) of a block."""
        file, offset, size = self.blocks[number].tolist()
        return file, offset, size

    def digests(self) -> dict[int, bytes]:
        """The hashes of the settled blocks that were hashed, by number. They must all be of one kind."""
        (numbers,) = self._is_hashed().nonzero()
        size = int(self.states[numbers[0], HASH_BYTES]) if len(numbers) else DIGEST_BYTES
        hashes = self.states[numbers, HASH : HASH + size // 8].ravel().view(f"V{size}")
        return dict(zip(numbers.tolist(), hashes.tolist(), strict=True))

    @property
    def hashed_share(self) -> float:
        """The share of the blocks that have a stored hash."""
        return int(np.count_nonzero(self._is_hashed())) / max(len(self.blocks), 1)

    def unhashed_bytes(self) -> int:
        """Return the total size of the blocks that have no stored hash."""
        return int(self.blocks[~self._is_hashed(), 2].sum())

    def _is_hashed(self) -> NDArray[np.bool_]:
        found: NDArray[np.bool_] = (self.states[:, HASH_BYTES] > 0) & (self.states[:, WRITTEN] == self.blocks[:, 2])
        return found


def _first_blocks(layout: Layout) -> NDArray[np.int64]:
    return np.searchsorted(block_table(layout)[:, 0], np.arange(len(layout.files))).astype(np.int64)


@leaf_kernel
def _hash(address: int, size: int, mode: int, scratch: Any, state: Any) -> None:
    """Hash the block at `address` into its `state`."""
    out = start_of(state[HASH:])
    if mode == DIGEST:
        blake3_at(address, size, start_of(scratch), out)
    elif mode == CHECKSUM:
        xxh3_128(address, size, out)
    else:
        state[HASH] = state[HASH + 1] = 0
        words, total = array_at(start_of(scratch), SCRATCH_WORDS, np.uint64), array_at(out, 2, np.uint64)
        add_leaves(address, size, np.int64(0), np.int64(1), words, total)
    state[HASH_BYTES] = DIGEST_BYTES if mode == DIGEST else CHECKSUM_BYTES


@kernel
def settle(ranges: Any, addresses: Any, firsts: Any, blocks: Any, states: Any, mode: int) -> None:
    """The kernel of `SettledBlocks.add`. The ranges must lie inside their files."""
    scratch = np.empty(_SCRATCH_BYTES, np.uint8)
    for each in range(len(ranges)):
        at, end = ranges[each, 1], ranges[each, 1] + ranges[each, 2]
        while at < end:
            number, size = firsts[ranges[each, 0]] + at // BLOCK_BYTES, min(end - at, BLOCK_BYTES - at % BLOCK_BYTES)
            if fetch_add(start_of(states[number, WRITTEN:]), size) + size == blocks[number, 2] and mode != NO_HASH:
                address = addresses[each] - ranges[each, 1] + blocks[number, 1]
                _hash(address, blocks[number, 2], mode, scratch, states[number])
            at += size


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    table, row = np.empty((0, 0), np.int64), np.empty(0, np.int64)
    return [(settle, tuple(map(settle.typeof_pyval, (table, row, row, table, table, 0))))]
