"""Encode batches against a share, and move the share to the new version by decoding the chunks.

A batch is only compared when it arrives. Once a chunk is full, it is decoded against the share, logged and written. The
share must then have the checksums of the new batches, so a chunk that leaves has been shown to reproduce them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.chunk import ChunkBuilder, EncodedChunk, Span
from ...protocol.codec.decode.batches import Batch, decode_chunk
from ...protocol.codec.encode.events import LEFT, MOST_EVENTS, REGION, SIZE, TILE_BYTES, Events
from ...protocol.codec.hashing.element_sum import change_sums, range_sums
from ...protocol.codec.kernels.memory import address_of
from ...protocol.dtypes import BITS, Kind
from ...protocol.errors import CodecError
from ...protocol.sharding.block_hashes import PartialHashes
from ...protocol.sharding.leaf_runs import SUBTREE
from ...protocol.sharding.records import BATCH_BYTES
from ..checkpoint.mapped_files import Bytes
from ..errors import StorageError
from ..patch.sources import c_function, without_dispatch
from ..undo_record import Undo
from . import intake
from .baseline import Baseline
from .batches import BatchTable, PlacedBatch

NOT_REPRODUCED: Final = "a chunk does not decode to the tensors that it was made from"

_RECV: Final = c_function("recv")
_SEND: Final = c_function("send")


class Rank(NamedTuple):
    """A rank's batches, in the order in which it sends them."""

    batches: Sequence[PlacedBatch]
    memory: Bytes
    """Its contiguous buffers of BATCH_BYTES. The last may end with the batch that it holds."""
    handle: int = -1
    """The socket on which it is told that buffers are free."""


class Arrived(NamedTuple):
    """A batch's new bytes in a rank's buffer."""

    data: Bytes
    address: int


class ShareUpdate:
    """The state of all batches in one publish, which its threads share.

    `counts` are the first values of `Share.counts`. `replies` has for each buffer the message that frees it. Without a
    `baseline`, no batch is encoded in place.
    """

    def __init__(
        self,
        table: BatchTable,
        ranks: Sequence[Rank],
        baseline: Baseline | None,
        counts: Sequence[int],
        replies: Sequence[bytes],
    ) -> None:
        self.table = table
        self.ranks = ranks
        self.leaf_sums: list[NDArray[np.uint64]] = []
        rows = [
            (table.first_of(batches), len(batches), address_of(memory), -(-memory.size // BATCH_BYTES), handle)
            for batches, memory, handle in ranks
        ]
        self.origins = [(row[intake.FIRST_BATCH], row[intake.BASE]) for row in rows]
        """Each rank's first batch in the table, and the address of its buffers."""
        self.most_buffers = max((row[intake.BUFFERS] for row in rows), default=0)
        framed = np.zeros((self.most_buffers, 1 + max(map(len, replies), default=0)), np.uint8)
        for row, reply in zip(framed, replies, strict=False):
            row[: 1 + len(reply)] = len(reply), *reply
        count = len(table.keys)
        olds, expected, sums = [0] * count, bytes(16 * count), bytes(8 * len(table.extents))
        if baseline is not None:
            olds, expected, sums = baseline.look_up(table.keys, table.no_sums, intake.UNMAPPED)
        self.sums = np.frombuffer(sums, np.uint64).copy()
        """The element sum of each extent in the share."""
        self.share = intake.Share(
            table.batches,
            table.extents,
            np.array([(*row, row[intake.BATCHES]) for row in rows], np.int64),
            framed,
            np.array(counts, np.int64),
            np.array(olds, np.int64),
            np.zeros(count, np.int64),
            np.zeros(count, np.int64),
            np.frombuffer(expected, np.uint64).reshape(-1, 2).copy(),
            np.empty((count, 2), np.uint64),
            self.sums,
            np.empty(len(table.extents) * intake.MOST_SUBTREES * SUBTREE.itemsize, np.uint8),
            np.empty(table.edge_bytes, np.uint8),
            np.zeros((len(rows), self.most_buffers), np.int64),
        )

    def waiting(self, rank: int) -> int:
        """Return how many of a rank's batches are not encoded yet."""
        return int(self.share.ranks[rank, intake.WAITING])

    def abandon(self) -> None:
        """Make each thread stop after its run, and drop its open chunk."""
        self.share.counts[intake.IS_ABANDONED] = 1

    @property
    def is_abandoned(self) -> bool:
        """Whether `abandon` was called."""
        return bool(self.share.counts[intake.IS_ABANDONED])

    def sum_anew(self, number: int, data: Bytes) -> None:
        """Compute a batch's element sums from all its bytes."""
        _, first, end = self.table.batches[number]
        self.sums[first:end] = self.table.placed[number].sums_at(address_of(data))

    def checksums(self) -> dict[str, bytes]:
        """Return the checksum of each batch. Like the methods below, it is for after the last batch."""
        return dict(zip(self.table.keys, self.share.checksums.view("V16").ravel().tolist(), strict=True))

    def sums_by_batch(self) -> dict[str, bytes]:
        """Return the element sums of each batch."""
        return dict(zip(self.table.keys, map(self.sums.tobytes().__getitem__, self.table.sum_slices), strict=True))

    def hashes(self) -> PartialHashes:
        """Return the hashes of all batches."""
        share, edges = self.share, self.share.edges.tobytes()
        return PartialHashes(
            share.subtrees[: share.counts[intake.SUBTREES_END]].data,
            [(position, edges[start:end]) for position, start, end in self.table.edges],
            sum(self.leaf_sums, np.zeros(2, np.uint64)).tobytes(),
        )


class InPlaceChunk:
    """One thread's current run and its open chunk. The chunk's batches in the share are the decoder's `Memory`."""

    def __init__(self, builder: ChunkBuilder, baseline: Baseline, update: ShareUpdate) -> None:
        self._builder = builder
        self._baseline = baseline
        self._update = update
        self._table = table = update.table
        self._share = update.share
        extents = min(len(table.extents), update.most_buffers * table.most_extents)
        self._work = intake.Work.allocate(len(table.keys))
        self._events = Events.allocate(2 * (extents + update.most_buffers * BATCH_BYTES // TILE_BYTES), MOST_EVENTS)
        self._cursor = self._work.cursor
        # After a pass over a batch, the caches are cold, and these views cost a fraction of what numpy's indexing does.
        self._fields, self._apart, self._counts = self._cursor.data, self._work.apart.data, self._events.counts.data
        self._take_runs: Any = None
        self._mapped: dict[int, Bytes] = {}  # keeps alive the mappings that the baseline does not
        self._located: tuple[object, NDArray[np.int64]] = None, table.extents
        update.leaf_sums.append(self._work.leaf_sum[:2])

    @property
    def request(self) -> list[int]:
        """The current run's rank, first buffer, number of batches, and first batch among the rank's."""
        return self._fields[: intake.STAGE].tolist()

    def put(self, rank: int, buffer: int, count: int, number: int) -> None:
        """Give `advance` a request that does not come from the queue."""
        self._cursor[: intake.STAGE + 1] = rank, buffer, count, number, intake.RECEIVED

    def advance(self, queue: int) -> int:
        """Run `take_runs`, and return its first outcome that is not NEEDS_MAPPING or NO_ROOM."""
        while True:
            if self._builder.has_full_chunk:
                self._cursor[intake.COVERED] = self._share.counts[[intake.ENOUGH, intake.MOST]].max()
            kernel = self._take_runs or intake.take_runs
            outcome: int = kernel(self._share, self._work, self._builder.open, self._events, queue, _RECV, _SEND)
            self._take_runs = self._take_runs or without_dispatch(kernel)
            if outcome == intake.NEEDS_MAPPING:
                self._map_run()
            elif outcome == intake.NO_ROOM:
                self._builder.finish_batch(self._events)
            else:
                return outcome

    def run(self) -> dict[int, Arrived]:
        """Return the new bytes of the current run's batches, by their numbers in the table."""
        rank, buffer, count, number = self.request
        (first, base), memory, run = self._update.origins[rank], self._update.ranks[rank].memory, {}
        for each in range(count):
            batch, at = first + number + each, (buffer + each) * BATCH_BYTES
            run[batch] = Arrived(memory[at : at + self._table.sizes[batch]], base + at)
        return run

    def apart(self) -> list[int]:
        """Return the batches of the current run that cannot be encoded in place."""
        numbers = self._apart[: self._fields[intake.APART]].tolist()
        for number in numbers:
            self._mapped.pop(number, None)
        return numbers

    def encode_left(self, run: dict[int, Arrived]) -> None:
        """Encode the ranges of the current run that have too many changes for the kernel."""
        if not self._counts[LEFT]:
            return
        events, spans = self._events, defaultdict(list)
        left, events.counts[LEFT] = events.left[: events.counts[LEFT], REGION : SIZE + 1].tolist(), 0
        for region, kind, start, total in left:
            offset = start
            while offset < start + total:  # batches that touch in memory may share a range
                row, place, at, _ = self._locate(np.array([(region, offset, 1)], np.int64))[:, 0].tolist()
                number = int(self._work.held[place])
                size = min(start + total - offset, int(self._table.extents[row, [intake.AT, SIZE]].sum()) - at)
                old, new = self._old(number)[at : at + size], run[number].data[at : at + size]
                spans[number].append(Span(region, Kind(kind), offset, old, new))
                offset += size
        for each in spans.values():
            self._builder.add_left(each)

    def close(self) -> list[EncodedChunk]:
        """Update the share and its sums, and return the verified chunks. Raises StorageError."""
        chunks = self._builder.take(flush=True)
        held = self._work.held[: self._cursor[intake.HELD]].tolist()
        keys, sizes = [*map(self._table.keys.__getitem__, held)], [*map(self._table.sizes.__getitem__, held)]
        for chunk in chunks:
            for changes in decode_chunk(chunk.data, self):
                self._write(changes, keys, sizes)
        if not intake.is_reproduced(self._share, self._work):
            raise StorageError(NOT_REPRODUCED)
        self._cursor[intake.HELD] = self._cursor[intake.COVERED] = 0
        self._mapped.clear()
        return chunks

    def resolve(self, region: int, offset: int, size: int, /) -> Bytes:
        """Return a view of a range in the share. Raises CodecError unless it lies within one extent of the chunk."""
        _, place, at, _ = self._locate(np.array([(region, offset, size)], np.int64))[:, 0].tolist()
        return self._old(int(self._work.held[place]))[at : at + size]

    def addresses(self, segments: NDArray[np.int64], /) -> tuple[NDArray[np.int64], object]:
        """Like `resolve`, for the addresses of many ranges."""
        return self._locate(segments)[3], self

    def _map_run(self) -> None:
        """Map the run's unmapped batches for the kernel, and compute their sums if an earlier release stored none."""
        for number in self.run():
            if self._share.olds[number] == intake.UNMAPPED:
                key = self._table.keys[number]
                old, _ = self._baseline.open_unchecked(key, self._table.sizes[number])
                self._share.olds[number] = 0 if old is None else address_of(old)
                if old is not None:
                    self._mapped[number] = old
                    if not self._baseline.has_sums(key):
                        self._update.sum_anew(number, old)

    def _old(self, number: int) -> Bytes:
        old = self._mapped.get(number)
        if old is None:
            old, _ = self._baseline.open_unchecked(self._table.keys[number], self._table.sizes[number])
        assert old is not None
        return old

    def _write(self, changes: Batch, keys: list[str], sizes: list[int]) -> None:
        """Log the old values, write the new ones, and update the element sums."""
        segments = changes.segments
        rows, places, offsets, addresses = self._locate(segments)
        if changes.positions is None or changes.old is None:
            used, numbers = np.unique(places, return_inverse=True)
            ranges = np.column_stack((numbers, offsets, segments[:, 2])).tolist()
            old = np.concatenate([self.resolve(*segment) for segment in segments.tolist()])
            undo = Undo(Kind.BYTES, ranges, None, old.data)
            self._baseline.log_across([keys[each] for each in used], [sizes[each] for each in used], undo)
            summed = np.column_stack((addresses, segments[:, 1:], np.full(len(segments), BITS[changes.kind])))
            before = range_sums(summed)
            changes.write(self)
            moved = range_sums(summed) - before
        else:
            ranges = [*zip(places.tolist(), offsets.tolist(), segments[:, 2].tolist(), strict=True)]
            self._baseline.log_across(keys, sizes, Undo(changes.kind, ranges, changes.positions.data, changes.old.data))
            changes.write(self)
            moved = change_sums(changes.kind, segments, changes.positions, changes.old, changes.new)
        np.add.at(self._update.sums, rows, moved)

    def _locate(self, segments: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return what `intake.locate` finds. Decoding, logging and writing all ask for the same segments."""
        if self._located[0] is not segments:
            table, found = self._table, np.empty((4, len(segments)), np.int64)
            rows = segments if segments.flags.carray else segments.copy()
            if not intake.locate(self._share, self._work, table.starts, table.positions, table.order, rows, found):
                raise CodecError("a record writes outside its batches")
            self._located = segments, found
        return self._located[1]
