"""Read a version from its snapshot's chunks, one window at a time. Calls block.

Only a chunk's contents tell where it writes. A publisher numbers its chunks roughly in the order of the files, so a
window takes the next ones until it is full, and they need no pass of their own to be located. A chunk with bytes
of a later window is kept for that one if there is room, and otherwise read again. Any order gives the right bytes.
"""

from __future__ import annotations

import threading
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NoReturn

import numpy as np

from ...protocol.codec.decode.apply import Views
from ...protocol.codec.decode.batches import decode_chunk
from ...protocol.codec.decode.chunk_index import ChunkIndex, index_chunk
from ...protocol.codec.format.ulp import bytes_of, order_of
from ...protocol.codec.kernels.memory import address_of
from ...protocol.errors import BaseMismatchError
from ...protocol.wire.layout import Layout
from ..checkpoint.mapped_files import Bytes, RegionTable
from ..dense.decode import write_values
from ..memory_map import prefault
from ..parallel import for_each
from ..slots.direct import Decoder
from .replay import Chunk, Extent
from .spans import Numbers, Spans, merged, overlaps, size_of, spans_of
from .window import Window


class SnapshotSource:
    """A `ByteSource` with the extents of the last `load`. That and `fill` must run alone. It verifies no hash.

    It keeps up to `ahead_bytes` of chunks for later windows. An *address* counts through all files of `layout`.
    """

    def __init__(self, layout: Layout, chunks: Sequence[Chunk], threads: int, ahead_bytes: int) -> None:
        self.layout = layout
        self._chunks = chunks
        self._threads = threads
        self._table = layout.derived(RegionTable)
        self._file_starts = np.cumsum([0, *(file.size for file in layout.files)], dtype=np.int64)
        self._unread = iter(range(len(chunks)))
        self._seen = array("q")  # the start, end and chunk of each segment that was read
        self._ahead: dict[int, memoryview] = {}
        self._room_bytes = ahead_bytes
        self._memory: Bytes = np.empty(0, np.uint8)
        self._window = Window(merged())
        self._window_end = self._missing_bytes = 0
        self._decoders: list[Decoder] = []
        self._lock = threading.Lock()

    def load(self, extents: Iterable[Extent]) -> None:
        """Decode some extents into the memory of the last ones. Raises as `fill` does."""
        files, offsets, sizes = np.array([*extents], np.int64).reshape(-1, 3).T
        spans = merged(spans_of(self._file_starts[files] + offsets, sizes))
        if self._memory.size < (size_bytes := size_of(spans)):
            self._memory = np.empty(size_bytes + size_bytes // 8, np.uint8)  # windows vary a little
        self._take(spans, Window(spans, memory=self._memory))

    def fill(self, targets: Mapping[int, Bytes]) -> None:
        """Decode the bytes from some addresses on into the caller's arrays. No two may get the same bytes.

        Raises BaseMismatchError if the snapshot does not define them, CodecError, and what reading a chunk raises.
        """
        spans = merged(np.array([(at, at + view.size) for at, view in targets.items()], np.int64).reshape(-1, 2))
        self._take(spans, Window(spans, targets))

    def read(self, file: int, offset: int, size: int) -> Bytes:
        """Return a part of what was loaded. It is valid until the next `load`."""
        start = self._file_starts.item(file) + offset
        return self._window.view(start, start + size)

    def _take(self, spans: Spans, window: Window) -> None:
        self._window, self._window_end, self._missing_bytes = window, int(spans.max(initial=0)), size_of(spans)
        for_each(self._decode, self._chunks_for(spans), self._threads)
        if self._missing_bytes:
            raise BaseMismatchError("the snapshot does not have each byte of its version exactly once")

    def _chunks_for(self, spans: Spans) -> Iterator[tuple[int, bool]]:
        """Yield chunks' numbers until the window is full, and whether each is read for the first time."""
        seen = np.array(self._seen, np.int64).reshape(-1, 3)
        seen = seen[(seen[:, 1] > spans[0, 0]) & (seen[:, 0] < spans[-1, 1])] if len(spans) else seen[:0]
        for number in np.unique(seen[overlaps(seen, spans)[0], 2]).tolist():
            yield number, False
        while self._missing_bytes > 0 and (number := next(self._unread, None)) is not None:
            yield number, True

    def _decode(self, which: tuple[int, bool]) -> None:
        number, is_new = which
        kept = self._ahead.pop(number, None)
        contents = kept or self._chunks[number]()
        index = index_chunk(contents)
        ranges = self._ranges(index.segments)
        views = [view for start, end in ranges for _, view in self._window.views(start, end)]
        found_bytes = sum(view.size for view in views)
        is_inside = len(views) == len(ranges) and found_bytes == sum(end - start for start, end in ranges)
        if views and not (is_inside and self._write_whole(index, views)):
            self._write_parts(contents)
        with self._lock:
            self._missing_bytes -= found_bytes
            self._room_bytes += len(kept or b"")
            if len(contents) <= self._room_bytes and any(end > self._window_end for _, end in ranges):
                self._ahead[number] = contents
                self._room_bytes -= len(contents)
            if is_new:
                self._seen.extend(value for start, end in ranges for value in (start, end, number))

    def _ranges(self, segments: Numbers) -> list[tuple[int, int]]:
        """Return the addresses of (region, offset, size) rows. Raises CodecError for one outside the layout."""
        ranges = []
        for region, offset, size in segments.tolist():
            file, at = self._table.place(region, offset, size)
            start = self._file_starts.item(file) + at
            ranges.append((start, start + size))
        return ranges

    def _write_whole(self, index: ChunkIndex, views: Sequence[Bytes]) -> bool:
        """Decode each segment to its view in one call without the GIL, or return False if the kernel declines."""
        try:
            decoder = self._decoders.pop()
        except IndexError:
            decoder = Decoder.allocate()
        addresses = np.array([address_of(view) for view in views], np.int64)
        if not self._memory.size:  # the caller's pages are new, whereas this object's are reused
            for address, view in zip(addresses.tolist(), views, strict=True):
                prefault(address, view.size)
        if write_values(
            index.data, index.records, index.segments, addresses, decoder.scratch, decoder.expander.address
        ):
            self._decoders.append(decoder)
            return True
        return False

    def _write_parts(self, contents: memoryview) -> None:
        """Decode a chunk record by record, and keep what lies in the window."""
        for batch in decode_chunk(contents, Views(_no_old_bytes)):
            data, at = bytes_of(batch.new, order_of(batch.kind)), 0
            for start, end in self._ranges(batch.segments):
                self._window.write(start, data[at : at + end - start])
                at += end - start


def _no_old_bytes(_region: int, _offset: int, _size: int) -> NoReturn:
    raise BaseMismatchError("a record of the snapshot needs an earlier version")
