"""Keep the positions and values of recent steps, so that a patch is decoded only once.

The standby slot replays them, and engine deltas are cut from them. They are a cache in unlinked files: when a log
is too large, the disk is full or the daemon restarts, its users fall back to decoding or to a full load.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
import weakref
from array import array
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import IO, Final, NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray

from ...protocol.codec.changes import RecordChanges
from ...protocol.codec.record import Segment
from ...protocol.dtypes import Kind, width_bytes
from ...protocol.wire.layout import Layout
from ..errors import LoadInFullError
from ..memory_map import map_array
from .table import Slot

MAX_STEPS: Final = 8
MIN_BUDGET_BYTES: Final = 16 << 20
_MODEL_SHARE: Final = 8
_FREE_SPACE_SHARE: Final = 4
_ALIGN: Final = 8
_COLUMNS: Final = 5


def budget_bytes(layout: Layout) -> int:
    """Return how much disk space one stream's logs may take: an eighth of the model."""
    return max(layout.size // _MODEL_SHARE, MIN_BUDGET_BYTES)


class _Entry(NamedTuple):
    kind: Kind
    dense: bool
    changed: int
    offset: int
    checksum: int
    first_row: int
    rows: int


class ChangeLog:
    """The decoded records of one patch that leads to `layout`. Append from any thread, `finish`, then read.

    Creating it raises OSError if `folder` is not writable.
    """

    def __init__(self, layout: Layout, folder: Path, limit_bytes: int) -> None:
        self.layout = layout
        self.size_bytes = 0
        self._limit_bytes = min(limit_bytes, shutil.disk_usage(folder).free // _FREE_SPACE_SHARE)
        self._file: IO[bytes] = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 - closed by `close`
        weakref.finalize(self, self._file.close)
        self._entries: list[_Entry] = []
        self._rows = array("q")
        self._data: NDArray[np.uint8] = np.empty(0, np.uint8)
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._entries)

    def append(self, record: RecordChanges) -> bool:
        """Add a record. Returns False if there is no room for it; the log is useless then."""
        parts = [record.new.data] if record.positions is None else [record.positions.data, record.new.data]
        size, hasher = sum(part.nbytes for part in parts), xxhash.xxh3_64()
        for part in parts:
            hasher.update(part)
        with self._lock:
            # The values come last and are aligned, which aligns the positions before them too.
            offset = self.size_bytes + -(self.size_bytes + size - record.new.nbytes) % _ALIGN
            self.size_bytes = offset + size
            place = len(self._rows) // _COLUMNS, len(record.segments)
            before = 0
            for segment in record.segments:
                self._rows.extend((*segment, len(self._entries), before))
                before += segment.size
            self._entries.append(_Entry(record.kind, record.dense, record.changed, offset, hasher.intdigest(), *place))
        try:
            return offset + size <= self._limit_bytes and os.pwritev(self._file.fileno(), parts, offset) == size
        except OSError:
            return False

    def finish(self) -> None:
        """Make the log readable. Its file lives on as a mapping, without a descriptor. Raises OSError."""
        with self._file:
            if self.size_bytes:
                self._data = map_array(self._file.fileno(), self.size_bytes, writable=False)

    def close(self) -> None:
        """Discard a log that was not finished."""
        self._file.close()

    def segments(self) -> NDArray[np.int64]:
        """Return a row for each segment: region, offset, size, record number, and the record's bytes before it."""
        return np.frombuffer(self._rows, np.int64).reshape(-1, _COLUMNS)

    def record(self, number: int) -> RecordChanges:
        """Return a record without its old values. Raises LoadInFullError if the file is damaged."""
        entry = self._entries[number]
        width, split = width_bytes(entry.kind), 0 if entry.dense else 4 * entry.changed
        data = self._data[entry.offset : entry.offset + split + width * entry.changed]
        if xxhash.xxh3_64_intdigest(data.data) != entry.checksum:
            raise LoadInFullError("the cached changes of a recent step are damaged: load the version in full")
        starts = range(entry.first_row * _COLUMNS, (entry.first_row + entry.rows) * _COLUMNS, _COLUMNS)
        segments = tuple(Segment(*self._rows[at : at + 3]) for at in starts)
        positions = None if entry.dense else data[:split].view(np.uint32)
        return RecordChanges(entry.kind, segments, positions, None, data[split:].view(f"u{width}"))


class ChangeRecorder:
    """Collects a log for each patch that one writer applies, and gives up silently when it cannot.

    With a `folder` of None it records nothing. Only `append` and `discard` may run concurrently.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._logs: list[ChangeLog] = []

    def begin_patch(self, layout: Layout) -> None:
        """Start the log of a patch that leads to `layout`."""
        if self._folder is None or (self._logs and not self._logs[-1] and self._logs[-1].layout == layout):
            return
        try:
            if self._logs:
                self._logs[-1].finish()
            left_bytes = budget_bytes(layout) - sum(log.size_bytes for log in self._logs)
            self._logs.append(ChangeLog(layout, self._folder, left_bytes))
        except OSError:
            self.discard()

    def append(self, record: RecordChanges) -> None:
        """Add a record to the current log."""
        if self._folder is not None and not self._logs[-1].append(record):
            self.discard()

    def discard(self) -> None:
        """Stop recording: the logs would be incomplete, or nobody needs them."""
        self._folder = None

    def finish(self) -> tuple[ChangeLog, ...]:
        """Return the logs in order, or none if they are incomplete."""
        logs, self._logs, complete = self._logs, [], self._folder is not None
        try:
            if logs and complete:
                logs[-1].finish()
        except OSError:
            complete = False
        for log in logs:
            log.close()
        return tuple(logs) if complete else ()


@dataclass(frozen=True, slots=True)
class Changes:
    """The logs that lead from the version that `source` held to the manifest `target`."""

    source: Slot
    target: bytes
    logs: tuple[ChangeLog, ...]


class ChangeHistory:
    """The changes of one stream's latest commits. One thread changes it at a time; any thread may read."""

    def __init__(self) -> None:
        self._steps: tuple[Changes, ...] = ()

    def add(self, step: Changes) -> None:
        """Keep a commit's changes, and forget the oldest ones beyond MAX_STEPS or the space budget."""
        steps = (*self._steps, step)[-MAX_STEPS:]
        while sum(log.size_bytes for each in steps for log in each.logs) > budget_bytes(step.logs[-1].layout):
            steps = steps[1:]
        self._steps = steps

    def clear(self) -> None:
        """Forget everything."""
        self._steps = ()

    def since(self, version: int, target: bytes) -> Changes | None:
        """Return all changes from `version` to the manifest `target`, or None if some are not kept."""
        found: list[Changes] = []
        for step in reversed(self._steps):
            if step.target == (found[0].source.manifest if found else target):
                found.insert(0, step)
                if step.source.version == version:
                    return Changes(step.source, target, tuple(chain.from_iterable(each.logs for each in found)))
        return None
