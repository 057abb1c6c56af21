"""Read a share as ranges of its version's files, whichever way it is cut into batches.

A *position* runs through all files, each padded to whole blocks. Block `n` therefore begins at `n * BLOCK_BYTES`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property, lru_cache, partial
from itertools import accumulate
from pathlib import Path
from typing import Final

import msgspec
import numpy as np
import xxhash
from numpy.typing import NDArray

from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import Bytes

_CACHED_BATCHES: Final = 32
"""The batches to cache. A block has rows from a batch of each rank, and the next block uses the same batches."""


def checksum(data: Bytes | bytes) -> bytes:
    """Return the XXH3-128 of a batch."""
    return bytes(xxhash.xxh3_128_digest(data if isinstance(data, bytes) else data.data))


def file_positions(layout: Layout) -> list[int]:
    """Return the position of each file's first byte."""
    return [0, *accumulate(-(-file.size // BLOCK_BYTES) * BLOCK_BYTES for file in layout.files)]


def region_positions(layout: Layout) -> NDArray[np.int64]:
    """Return the position of each region's first byte."""
    files = layout.derived(file_positions)
    return np.array([files[each.file] + each.offset for each in layout.placed()], np.int64)


class ExtentIndex:
    """Says where batches lie in one version.

    `rows` (n, 4) has each extent's position, its size, its batch's number in `keys`, and its offset in that batch.
    """

    def __init__(self, keys: Sequence[str], rows: NDArray[np.int64]) -> None:
        self._keys = keys
        self._rows = rows[rows[:, 0].argsort()]
        self._starts, self._ends = self._rows[:, 0].copy(), self._rows[:, 0] + self._rows[:, 1]

    @classmethod
    def decode(cls, data: bytes) -> ExtentIndex:
        """Parse the bytes that `encode` returned."""
        keys, rows = msgspec.msgpack.decode(data, type=tuple[list[str], bytes])
        return cls(keys, np.frombuffer(rows, "<i8").reshape(-1, 4))

    def encode(self) -> bytes:
        """Return the keys and the little-endian rows as MessagePack."""
        return msgspec.msgpack.encode((self._keys, self._rows.astype("<i8").tobytes()))

    @cached_property
    def name(self) -> str:
        """The checksum of the encoded index."""
        return checksum(self.encode()).hex()

    def within(self, position: int, size: int) -> list[tuple[int, int, str, int]]:
        """Return the parts of a range that batches hold, as (offset in the range, size, key, offset in the batch)."""
        first, end = self._ends.searchsorted(position, "right"), self._starts.searchsorted(position + size)
        found = []
        for start, length, batch, at in self._rows[first:end].tolist():
            low, high = max(start, position), min(start + length, position + size)
            found.append((low - position, high - low, self._keys[batch], at + low - start))
        return found


class ShareReader:
    """Reads the batches in `folder`, leaving out those that lack their checksum. Thread-safe, even during a publish."""

    def __init__(self, folder: Path, checksums: Mapping[str, bytes], index: ExtentIndex) -> None:
        self._index = index
        self._batch = lru_cache(_CACHED_BATCHES)(partial(read_batch, folder, checksums))

    def pieces(self, position: int, size: int) -> list[tuple[int, memoryview]]:
        """Return the intact parts of a range in rising order, each with its offset in the range.

        A small part is a copy, because a view would keep its whole batch in memory.
        """
        return [
            (offset, memoryview((batch if 4 * length < len(batch) else memoryview(batch))[at : at + length]))
            for offset, length, key, at in self._index.within(position, size)
            if (batch := self._batch(key)) is not None
        ]

    def read(self, position: int, size: int) -> Bytes | None:
        """Return a copy of a range, or None unless all of it is here."""
        pieces = [np.frombuffer(piece, np.uint8) for _, piece in self.pieces(position, size)]
        if sum(map(len, pieces)) != size:
            return None
        return np.concatenate([np.empty(0, np.uint8), *pieces])  # unlike `join`, it copies without the GIL

    def drop_cache(self) -> None:
        """Free the batches that were read last."""
        self._batch.cache_clear()


def read_batch(folder: Path, checksums: Mapping[str, bytes], key: str) -> bytes | None:
    """Return a copy of a batch, or None if it is missing or lacks its checksum."""
    try:
        data = (folder / key).read_bytes()
    except OSError:
        return None
    return data if checksum(data) == checksums.get(key) else None
