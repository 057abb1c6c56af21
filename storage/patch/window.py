"""Hold the bytes at some addresses in memory, and apply the ULP steps of many chunks to them. Calls block.

`replay` explains addresses. Python works once for each chunk and each dense record, not for each sparse record.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np

from ...protocol.codec.decode import moving
from ...protocol.codec.decode.chunk_index import ChunkIndex, index_chunk
from ...protocol.codec.decode.moving import CHANGES, CHUNK, HIGH, LOW, RECORD, RECORD_COUNT, SIGN, STREAM_BYTES
from ...protocol.codec.decode.steps import dense_steps
from ...protocol.codec.format.huffman import CODE_BITS
from ...protocol.codec.kernels.memory import address_of
from ...protocol.errors import CodecError
from ..checkpoint.mapped_files import Bytes
from ..parallel import for_each
from .spans import Numbers, Spans, merged, size_of, spans_of, without

_SPANS_PER_CHUNK: Final = 8
"""Only this many ranges are remembered of where a chunk writes, since a long chain has millions of records."""

_THREAD_BYTES: Final = 64 << 20
"""A thread gets at least this much of a window, because a record that crosses a boundary is decoded by two threads."""

_QUEUE_ENTRIES: Final = 8192
"""The most changes that wait for one tile, which is four for each cache line. A thread's queues then take 8 MiB."""

_OBJECT_BYTES: Final = 2048


class PlacedChunk:
    """A parsed chunk, with the addresses of its segments. Raises CodecError if it is malformed or does not fit.

    `runs` and `regions` are those of `place_records`.
    """

    __slots__ = ("index", "other_reach", "row", "segments", "size_bytes", "step_reach")

    def __init__(self, contents: memoryview, runs: Numbers, regions: Numbers, *, backward: bool) -> None:
        found = index_chunk(contents)  # its arrays have much room to spare
        data, records, segments, entries = found.data, found.records.copy(), found.segments.copy(), found.entries.copy()
        self.index = ChunkIndex(data, records, segments, found.cuts, entries)
        self.segments: Spans = np.empty((len(segments), 2), np.int64)
        self.row = np.empty(SIGN + 1, np.int64)
        self.row[SIGN] = -1 if backward else 1
        reach = np.empty((2, _SPANS_PER_CHUNK + 1, 2), np.int64)
        steps, others = moving.place_records(
            data, records, segments, entries, runs, regions, self.segments, reach, self.row
        )
        if steps == moving.NO_REGION:
            raise CodecError(f"a record lies outside the layout of {runs[-1, 0]} regions")
        if steps == moving.MISFIT:
            raise CodecError("a record does not match the element kind or the size of its region")
        self.step_reach: Spans = reach[0, :steps]
        """A few ranges that cover the records with steps."""
        self.other_reach: Spans = reach[1, :others]
        """The same for records with values or several bands."""
        self.size_bytes = data.size + records.nbytes + 2 * segments.nbytes + entries.nbytes + _OBJECT_BYTES


class Window:
    """The bytes at the merged `spans`, which are undefined at first.

    The writable arrays in `given` become the window's memory at their addresses. They must not split an element.
    The rest lies in `memory` if that is large enough.
    """

    def __init__(self, spans: Spans, given: Mapping[int, Bytes] | None = None, memory: Bytes | None = None) -> None:
        parts = dict(given or {})
        if parts:
            spans = without(spans, merged(np.array([(start, start + part.size) for start, part in parts.items()])))
        size_bytes, at = size_of(spans), 0
        data = np.empty(size_bytes, np.uint8) if memory is None or memory.size < size_bytes else memory
        for start, end in spans.tolist():
            parts[start], at = data[at : at + end - start], at + end - start
        self._starts = sorted(parts)
        self._parts = [parts[start] for start in self._starts]

    def view(self, start: int, end: int) -> Bytes:
        """Return a range that lies within the window and crosses no boundary of a `given` array."""
        number = bisect_right(self._starts, start) - 1
        return self._parts[number][start - self._starts[number] : end - self._starts[number]]

    def views(self, start: int, end: int) -> Iterator[tuple[int, Bytes]]:
        """Yield the address and the bytes of each piece that the window has of any range."""
        for number in range(max(bisect_right(self._starts, start) - 1, 0), bisect_left(self._starts, end)):
            first = self._starts[number]
            if (view := self._parts[number][max(start - first, 0) : end - first]).size:
                yield max(start, first), view

    def write(self, start: int, data: Bytes) -> None:
        """Copy in those bytes of a range that lie within the window."""
        for address, view in self.views(start, start + data.size):
            view[:] = data[address - start :][: view.size]

    def move(self, chunks: Sequence[PlacedChunk], threads: int) -> None:
        """Apply the ULP steps of chunks of any patches. Raises CodecError, and then leaves the bytes undefined."""
        sizes = np.array([part.size for part in self._parts], np.int64)
        pointers = np.array([address_of(part) for part in self._parts], np.int64)
        parts = np.column_stack((spans_of(np.array(self._starts, np.int64), sizes), pointers))
        rows = np.array([chunk.row for chunk in chunks])
        listed = np.empty((rows[:, RECORD_COUNT].sum(), STREAM_BYTES + 1), np.int64)
        listed = listed[: moving.list_records(rows, parts, listed)]
        if len(listed):
            listed = listed[listed[:, LOW].argsort()]  # all patches pass over some bytes while they are in cache
            count = max(min(threads, int(sizes.sum()) // _THREAD_BYTES), 1)
            # A segment's start splits no element, because records have the kinds of their regions.
            edges = sorted({*listed[np.arange(count) * len(listed) // count, LOW].tolist(), int(listed[:, HIGH].max())})
            for_each(partial(_move_between, chunks, rows, listed, parts), pairwise(edges), count)


def _move_between(
    chunks: Sequence[PlacedChunk], rows: Numbers, listed: Numbers, parts: Numbers, edges: tuple[int, int]
) -> None:
    """Apply the steps of the listed records between two addresses."""
    listed = listed[(listed[:, HIGH] > edges[0]) & (listed[:, LOW] < edges[1])]
    spans = parts[:, :2].clip(*edges)
    parts = np.column_stack((spans, parts[:, 2] + spans[:, 0] - parts[:, 0]))[spans[:, 0] < spans[:, 1]]
    most, is_dense = listed.max(axis=0, initial=0), listed[:, CHANGES] < 0
    stream = np.empty(most[STREAM_BYTES] + moving.STREAM_PADDING, np.uint8)
    table = np.empty((1, 1 << CODE_BITS), np.uint32)
    ranks, steps = (np.empty(max(most[CHANGES], moving.DENSE_EVENTS), dtype) for dtype in (np.uint32, np.uint64))
    entries = min(max(int(listed[:, CHANGES].sum()) // moving.QUEUES, 256), _QUEUE_ENTRIES) + 16  # no common stride
    heads = np.zeros((moving.QUEUES, moving.HEAD_COLUMNS), np.int64)
    queues = np.empty((moving.QUEUES, entries), np.uint32)
    scratch = ranks, steps, heads, queues
    if not moving.move_sparse(rows, listed[~is_dense], parts, stream, table, scratch):
        raise CodecError("a record's streams do not decode")
    for chunk, record in listed[is_dense][:, (CHUNK, RECORD)].tolist():
        source = dense_steps(chunks[chunk].index, record)
        moving.move_dense(rows[chunk], record, address_of(source), parts, scratch)
    moving.empty_queues(heads, queues)
