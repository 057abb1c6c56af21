"""Encode batches against a share, and move the share to the new version by decoding the chunks.

A batch is only compared when it arrives. Once a chunk is full, it is decoded against the share, logged and written. The
share must then have the checksums of the new batches, so a chunk that leaves has been shown to reproduce them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.chunk import ChunkBuilder, EncodedChunk, Span
from ...protocol.codec.decode.batches import Batch, decode_chunk
from ...protocol.codec.encode.sparse import PAYLOAD_BYTES
from ...protocol.codec.hashing.element_sum import change_sums, range_sums
from ...protocol.dtypes import BITS, Kind
from ...protocol.errors import CodecError
from ..checkpoint.mapped_files import Bytes
from ..errors import StorageError
from ..undo_record import Undo
from ..verify import block_checksum, hash_ranges
from .baseline import Baseline
from .batches import PlacedBatch

NOT_REPRODUCED: Final = "a chunk does not decode to the tensors that it was made from"

_REGION, _KIND, _OFFSET, _SIZE, _OLD, _NEW = range(6)


def checksums_at(addresses: Sequence[int], batches: Sequence[PlacedBatch]) -> list[bytes]:
    """Return `baseline.checksum` of the batches at these addresses, computed in one call without the GIL."""
    found = hash_ranges(addresses, [batch.size for batch in batches], block_checksum).tobytes()
    return [found[at : at + 16] for at in range(0, len(found), 16)]


class Compared(NamedTuple):
    """A batch with its bytes in the share's own memory, its new bytes, and their checksum."""

    batch: PlacedBatch
    old: Bytes
    new: Bytes
    old_address: int
    new_address: int
    checksum: bytes
    sums: NDArray[np.uint64]
    """The element sums of the extents in the share, which move with it."""


class InPlaceChunk:
    """The open chunk of one thread. `region_starts` gives each region a range of positions of its own."""

    def __init__(self, builder: ChunkBuilder, baseline: Baseline, region_starts: NDArray[np.int64]) -> None:
        self.builder = builder
        self.covered_bytes = 0
        self._baseline = baseline
        self._region_starts = region_starts
        self._batches: list[PlacedBatch] = []
        self._olds: list[Bytes] = []
        self._addresses: list[int] = []
        self._checksums: list[bytes] = []
        self._sums: list[NDArray[np.uint64]] = []

    @property
    def size_bytes(self) -> int:
        """The size of the records so far."""
        return int(self.builder.open.counts[PAYLOAD_BYTES])

    def add(self, run: Sequence[Compared]) -> None:
        """Encode batches, whose new bytes are not needed afterwards."""
        batches, olds, news, addresses, _, checksums, sums = zip(*run, strict=True)
        first = 0
        for end in range(1, len(run) + 1):
            # The encoder joins ranges that touch in memory, but a record's segment has to lie within one batch.
            if end == len(run) or addresses[end] == addresses[end - 1] + batches[end - 1].size:
                self._encode(run[first:end])
                first = end
        self._batches += batches
        self._olds += olds
        self._addresses += addresses
        self._checksums += checksums
        self._sums += sums
        self.covered_bytes += sum(map(len, news))

    def close(self) -> list[EncodedChunk]:
        """Update the share and return the verified chunks. Raises StorageError."""
        chunks = self.builder.take(flush=True)
        if chunks:
            share = _Share(self._batches, self._olds, self._addresses, self._region_starts)
            for chunk in chunks:
                for changes in decode_chunk(chunk.data, share):
                    self._baseline.log_across(*share.undo(changes))
                    share.write(changes)
            for sums, moved in zip(self._sums, np.split(share.moved, np.cumsum([*map(len, self._sums)])), strict=False):
                np.add(sums, moved, out=sums)
        if checksums_at(self._addresses, self._batches) != self._checksums:
            raise StorageError(NOT_REPRODUCED)
        self._batches, self._olds, self._addresses, self._checksums, self.covered_bytes = [], [], [], [], 0
        self._sums = []
        return chunks

    def _encode(self, run: Sequence[Compared]) -> None:
        rows, owners = _rows([each.batch for each in run])
        ranges = rows.copy()
        ranges[:, _OLD:] += np.array([(each.old_address, each.new_address) for each in run])[owners]
        spans = []
        for row, start, size in self.builder.add_ranges(ranges):
            (region, kind, offset, _, at, _), owner = rows[row].tolist(), run[owners[row]]
            part = slice(at + start, at + start + size)
            spans.append(Span(region, Kind(kind), offset + start, owner.old[part], owner.new[part]))
        if spans:
            self.builder.add_left(spans)


class _Share:
    """Some batches of a share, as the decoder's `Memory`."""

    def __init__(
        self, batches: Sequence[PlacedBatch], data: Sequence[Bytes], addresses: Sequence[int], starts: NDArray[np.int64]
    ) -> None:
        self._batches = batches
        self._data = data
        self._addresses = np.array(addresses, np.int64)
        self._region_starts = starts
        rows, owners = _rows(batches)
        positions = starts[rows[:, _REGION]] + rows[:, _OFFSET]
        order = positions.argsort()
        self._rows, self._owners, self._positions = rows[order], owners[order], positions[order]
        self._order = order
        self.moved = np.zeros(len(rows), np.uint64)
        """How much `write` has changed the element sum of each extent."""

    def write(self, changes: Batch) -> None:
        """Write the new values."""
        segments = changes.segments
        if changes.positions is None or changes.old is None:
            bits = np.full(len(segments), BITS[changes.kind])
            ranges = np.column_stack((self.addresses(segments)[0], segments[:, 1:], bits))
            before = range_sums(ranges)
            changes.write(self)
            moved = range_sums(ranges) - before
        else:
            moved = change_sums(changes.kind, segments, changes.positions, changes.old, changes.new)
            changes.write(self)
        starts = self._region_starts[segments[:, 0]] + segments[:, 1]
        np.add.at(self.moved, self._order[self._positions.searchsorted(starts, "right") - 1], moved)

    def resolve(self, region: int, offset: int, size: int, /) -> Bytes:
        (owner,), (at,) = self._locate(np.array([(region, offset, size)], np.int64))
        data: Bytes = self._data[owner][at : at + size]
        return data

    def addresses(self, segments: NDArray[np.int64], /) -> tuple[NDArray[np.int64], object]:
        owners, offsets = self._locate(segments)
        return self._addresses[owners] + offsets, self._data

    def undo(self, changes: Batch) -> tuple[list[str], list[int], Undo]:
        """Return what `changes` is about to overwrite, after the keys and sizes of the batches that it numbers."""
        owners, offsets = self._locate(changes.segments)
        used, numbers = np.unique(owners, return_inverse=True)
        ranges = np.column_stack((numbers, offsets, changes.segments[:, 2])).tolist()
        if changes.positions is None or changes.old is None:
            old = np.concatenate([self._data[used[number]][at : at + size] for number, at, size in ranges])
            undo = Undo(Kind.BYTES, ranges, None, old.data)
        else:
            undo = Undo(changes.kind, ranges, changes.positions.data, changes.old.data)
        batches = [self._batches[number] for number in used.tolist()]
        return [batch.key for batch in batches], [batch.size for batch in batches], undo

    def _locate(self, segments: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return each segment's batch and its offset there. Raises CodecError unless it lies within one extent."""
        regions, offsets, sizes = segments.T
        found = self._positions.searchsorted(self._region_starts.take(regions, mode="clip") + offsets, "right") - 1
        rows = self._rows[found]
        within = offsets - rows[:, _OFFSET]
        if ((rows[:, _REGION] != regions) | (within < 0) | (sizes < 0) | (sizes > rows[:, _SIZE] - within)).any():
            raise CodecError("a record writes outside its batches")
        return self._owners[found], rows[:, _OLD] + within


def _rows(batches: Sequence[PlacedBatch]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the batches' ranges, and the number of the batch that each belongs to."""
    owners = np.arange(len(batches)).repeat([len(batch.extents) for batch in batches])
    return np.concatenate([batch.ranges for batch in batches]), owners
