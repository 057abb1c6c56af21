"""Encode a patch block by block, while each block is in the CPU cache, and collect the records into chunks."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ..format.record import MAGIC, MAX_TABLES, SPARSE, VERSION
from ..format.spans import CodecOptions, EncodedChunk, Span
from ..kernels.memory import address_of
from .events import LEFT, MOST_EVENTS, SIZE, TILE_BYTES, Events
from .joining import joined
from .records import EncodedRecord, KindEncoder, group_spans
from .sparse import (
    CHANGED,
    ELEMENTS,
    HEADER_BYTES,
    NEW,
    PAYLOAD_BYTES,
    RAW_BYTES,
    RECORDS,
    RECORDS_END,
    ROOM,
    TABLES,
    TABLES_END,
    OpenChunk,
    encode_ranges,
    write_records,
)


class ChunkBuilder:
    """Builds chunks of at most `max_size` bytes from spans that arrive a few at a time. Not thread-safe.

    Unlike `encode_spans`, it needs no span after the call that encodes it, so a chunk can cover any amount of input
    in constant memory. Later records reuse earlier code tables where that is cheaper than a new table.
    """

    def __init__(self, options: CodecOptions, max_size: int) -> None:
        self.open = OpenChunk.allocate(options.bands, max_size)
        """The chunk that kernels write to."""
        self._options = options
        self._max_size = max_size
        self._events: Events | None = None
        self._others: list[bytes | memoryview] = []  # the open chunk's records that no kernel wrote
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
        matched = [(span, span.old) for span in spans if span.old is not None and span.new.size]
        rows = [(s.region, s.kind, s.offset, s.new.size, address_of(old), address_of(s.new)) for s, old in matched]
        left = [span for span in spans if span.old is None]
        for number, start, size in self.add_ranges(np.array(rows, np.uint64).view(np.int64).reshape(-1, NEW + 1)):
            (span, old), end = matched[number], start + size
            left.append(Span(span.region, span.kind, span.offset + start, old[start:end], span.new[start:end]))
        self.add_left(left)
        return self.take_trials()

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
        """Encode spans that the kernels have left, each in the way that suits it. Returns the records' bytes."""
        size = 0
        for (kind, incremental), members in group_spans(spans).items():
            encoder = KindEncoder(kind, self._options, self._max_size)
            for record in encoder.encode_changes(members) if incremental else encoder.encode_full(members):
                self._append(record)
                size += record.size
        return size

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

    def _append(self, record: EncodedRecord) -> None:
        counts, table = self.open.counts, record.table or b""
        size = HEADER_BYTES + counts[TABLES_END] + counts[RECORDS_END] + len(table) + record.size
        if size > counts[ROOM] or (table and counts[TABLES] == MAX_TABLES):
            self._close()
        if table:
            self._others.append(bytes((SPARSE, counts[TABLES])))
            self.open.tables[counts[TABLES_END] :][: len(table)] = np.frombuffer(table, np.uint8)
            self.open.keys[counts[TABLES]] = 0
            counts[TABLES] += 1
            counts[TABLES_END] += len(table)
        self._others.append(record.body)
        counts[ROOM] -= record.size
        added = record.elements, record.changed, record.raw_bytes, record.payload_bytes, 1
        counts[[ELEMENTS, CHANGED, RAW_BYTES, PAYLOAD_BYTES, RECORDS]] += added

    def _close(self) -> None:
        whole = self._pack(np.zeros_like(self._tried), 0)
        self._full += whole
        self._trials += self._pack(self._tried, self._tried_others) if self._tried[RECORDS] else whole
        self.open.counts[:] = self._tried[:] = self._tried_others = 0
        self.open.counts[ROOM] = self._max_size
        self._others = []

    def _pack(self, since: NDArray[np.int64], others: int) -> list[EncodedChunk]:
        """Return the open chunk's records after those that `since` and `others` count, unless there are none."""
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
