"""Encode a patch block by block, while each block is in the CPU cache, and collect the records into chunks."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import width_bytes
from ..format.record import MAGIC, MAX_OVERHEAD, MAX_RECORD_BYTES, VERSION
from ..kernels.memory import address_of
from .dense import DenseRecord, dense_records, is_dense_smaller
from .events import FEW_EVENTS, LEFT, MOST_EVENTS, NEVER_SPARSE, SIZE, TILE_BYTES, Events
from .joining import joined
from .spans import CodecOptions, EncodedChunk, Span, SpanGroup, bounded_groups, group_spans
from .sparse import (
    ELEMENTS,
    HEADER_BYTES,
    NEW,
    RECORDS,
    RECORDS_END,
    ROOM,
    TABLES,
    TABLES_END,
    OpenChunk,
    encode_ranges,
    write_records,
)

GROUP_BYTES: Final = 4 << 20
"""The largest group of spans with old bytes for which `add_left` makes one choice between sparse and dense records."""

_ALWAYS_SPARSE: Final = 0.04  # the share of changed elements up to which no dense record is considered
_DENSER: Final = 1.25  # how much denser than its group a part must be to be considered again
_FRAMING_BYTES: Final = 1024  # the part of a chunk that a dense record leaves free


def encode_spans(spans: Sequence[Span], options: CodecOptions, max_size: int) -> list[EncodedChunk]:
    """Run a `ChunkBuilder` on `spans` alone, and return its chunks. There are none if nothing changed."""
    builder = ChunkBuilder(options, max_size)
    builder.queue(spans)
    return builder.take(flush=True)


class ChunkBuilder:
    """Builds chunks of at most `max_size` bytes, 32 KiB or more, from spans that arrive a few at a time.

    It needs no span after the call that encodes it, so a chunk can cover any amount of input in constant memory. Later
    records reuse earlier code tables where that is cheaper than a new table. It is not thread-safe.
    """

    def __init__(self, options: CodecOptions, max_size: int) -> None:
        self.open = OpenChunk.allocate(options.bands, max_size)
        """The chunk that kernels write to."""
        self._options = options
        self._max_size = max_size
        self._record_bytes = min(max_size - _FRAMING_BYTES, MAX_RECORD_BYTES)
        self._events: Events | None = None
        self._others: list[bytes | memoryview] = []  # the open chunk's dense records
        self._full: list[EncodedChunk] = []
        self._trials: list[EncodedChunk] = []
        self._tried = np.zeros_like(self.open.counts)  # the open chunk's counts when trials were last taken
        self._tried_others = 0

    @property
    def has_full_chunk(self) -> bool:
        """Whether `take` has a chunk without flushing."""
        return bool(self._full)

    def add(self, spans: Sequence[Span]) -> list[EncodedChunk]:
        """Encode `spans` and queue the records. Return them as chunks of their own, for the caller to verify."""
        self.take_trials()
        self.queue(spans)
        return self.take_trials()

    def queue(self, spans: Sequence[Span]) -> None:
        """Encode `spans`, which may come in any order but must not overlap, and queue the records for `take`.

        Raises ValueError for a span whose old and new bytes are not the same number of contiguous elements.
        """
        for span in spans:  # the kernels read them by address
            old, new = span.old, span.new
            if old is not None and (
                old.nbytes != new.nbytes
                or new.nbytes % width_bytes(span.kind)
                or not (old.flags.c_contiguous and new.flags.c_contiguous)
            ):
                raise ValueError(
                    f"the old and new bytes of region {span.region} must be contiguous and hold equally many elements"
                )
        self.add_left([*(span for span in spans if span.old is None), *self._add_sparse(spans)])

    def add_ranges(self, ranges: NDArray[np.int64]) -> list[tuple[int, int, int]]:
        """Write sparse records for ranges of memory, in one call without the GIL. The caller keeps the memory alive.

        `ranges` (n, 6) has rows of region, kind, offset, size, and the addresses of the old and the new bytes. The old
        address is 0 if there are none. Ranges must not overlap. Returns what is left for `add_left`, as (row, start
        within it, size): the parts without old bytes, and those with too many changes.
        """
        if not len(ranges):
            return []
        ranges = np.require(ranges, np.int64, ("C", "W"))
        calls = len(ranges) + int(ranges[:, SIZE].sum()) // TILE_BYTES
        if self._events is None or len(self._events.left) < calls:
            self._events = Events.allocate(2 * calls, MOST_EVENTS)
        events, row, at = self._events, 0, 0
        while True:
            row, at, has_room = encode_ranges(self.open, events, ranges, row, at)
            if has_room:
                break
            self._close()
            self.finish_batch(events)
        left, events.counts[LEFT] = events.left[: events.counts[LEFT]], 0
        return _within_rows(left, ranges) if len(left) else []

    def add_left(self, spans: Sequence[Span]) -> int:
        """Encode spans that have no old bytes or that `add_ranges` has left. Returns the bytes that this adds."""
        before = self._size_bytes()
        for (_, has_old), members in group_spans(spans).items():
            for group in bounded_groups(members, GROUP_BYTES if has_old else self._record_bytes - MAX_OVERHEAD):
                self._add_group(group)
        return self._size_bytes() - before

    def finish_batch(self, events: Events) -> None:
        """Write the records that a kernel could not, because the open chunk was full."""
        while events.elements.any() and not write_records(self.open, events):
            self._close()

    def take_trials(self) -> list[EncodedChunk]:
        """Return the records since the last call of this or `take`, as chunks of their own. They also stay queued."""
        trials, self._trials = [*self._trials, *self._pack(self._tried, self._tried_others)], []
        self._tried, self._tried_others = self.open.counts.copy(), len(self._others)
        return trials

    def take(self, *, flush: bool = False) -> list[EncodedChunk]:
        """Remove and return the chunks that are full; with `flush`, also the last, partly filled one."""
        if flush:
            self._close()
        chunks, self._full, self._trials = self._full, [], []
        return chunks

    def _add_sparse(self, spans: Sequence[Span]) -> list[Span]:
        """Run `add_ranges` on the spans that have old bytes, and return the parts that it leaves."""
        matched = [(span, span.old) for span in spans if span.old is not None and span.new.size]
        if not matched:
            return []
        rows = [(s.region, s.kind, s.offset, s.new.size, address_of(old), address_of(s.new)) for s, old in matched]
        left = self.add_ranges(np.array(rows, np.uint64).view(np.int64).reshape(-1, NEW + 1))
        return [matched[number][0].part(start, start + size) for number, start, size in left]

    def _add_group(self, group: SpanGroup, sparse_share: float = _ALWAYS_SPARSE) -> None:
        """Write dense records if they suit a group. Otherwise halve it until its sparse records fit a chunk.

        Up to `sparse_share` of changed elements, sparse records are taken to be smaller without compressing a sample.
        """
        if self._suits_dense(group, sparse_share):
            for record in dense_records(group, self._options, self._record_bytes):
                self._append(record)
            return
        # A change takes about a byte, so more changes than the chunk has bytes are not worth an attempt.
        left = self._add_sparse(group.spans) if group.changed <= self._max_size else group.spans
        if left:
            rest = SpanGroup(left)
            for part in rest.halves() if rest.size == group.size else [rest]:
                self._add_group(part, max(sparse_share, _DENSER * group.changed / group.new.size))

    def _suits_dense(self, group: SpanGroup, sparse_share: float) -> bool:
        if group.old is None or group.new.size <= 2 or group.changed > max(group.new.size // NEVER_SPARSE, FEW_EVENTS):
            return True
        return group.changed > sparse_share * group.new.size and is_dense_smaller(group, self._options)

    def _append(self, record: DenseRecord) -> None:
        counts = self.open.counts
        if HEADER_BYTES + counts[TABLES_END] + counts[RECORDS_END] + len(record.body) > counts[ROOM]:
            self._close()
        self._others.append(record.body)
        counts[ROOM] -= len(record.body)
        counts[ELEMENTS:] += (record.elements, record.changed, record.raw_bytes, record.payload_bytes, 1)

    def _size_bytes(self) -> int:
        """Return the bytes of the full chunks and of the open chunk's tables and records."""
        counts = self.open.counts
        in_open = counts[TABLES_END] + counts[RECORDS_END] + self._max_size - counts[ROOM]
        return sum(len(chunk.data) for chunk in self._full) + int(in_open)

    def _close(self) -> None:
        whole = self._pack(np.zeros_like(self._tried), 0)
        self._full += whole
        self._trials += self._pack(self._tried, self._tried_others) if self._tried[RECORDS] else whole
        self.open.counts[:] = self._tried[:] = self._tried_others = 0
        self.open.counts[ROOM] = self._max_size
        self._others = []

    def _pack(self, since: NDArray[np.int64], others: int) -> list[EncodedChunk]:
        """Return the open chunk's records that were added after the counts `since` and `others`, if there are any."""
        counts, new = self.open.counts, (self.open.counts - since).tolist()
        if not new[RECORDS]:
            return []
        start = MAGIC + bytes((VERSION, counts[TABLES])) + self.open.tables[: counts[TABLES_END]].tobytes()
        records = self.open.records[since[RECORDS_END] : counts[RECORDS_END]]
        data = joined((start, records.data if records.size else b"", *self._others[others:]))
        return [EncodedChunk(data, *new[ELEMENTS:])]


def _within_rows(left: NDArray[np.int64], ranges: NDArray[np.int64]) -> list[tuple[int, int, int]]:
    """Return the parts of `ranges` that lie in `left`, where adjacent ones are merged, as (row, start, size)."""
    rows = ranges[:, : SIZE + 1].view(np.uint64).tolist()
    starts = sorted((region, offset, size, row) for row, (region, _, offset, size) in enumerate(rows) if size)
    parts = []
    for region, _, first, size in left[:, : SIZE + 1].view(np.uint64).tolist():
        index, at = bisect_left(starts, (region, first + 1)) - 1, first
        while at < first + size:
            _, offset, length, row = starts[index]
            end = min(first + size, offset + length)
            parts.append((row, at - offset, end - at))
            index, at = index + 1, end
    return parts
