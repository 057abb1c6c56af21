"""Keep the positions and values of recent steps, so that a patch is decoded only once.

The standby slot replays them, and engine deltas are made from them. They are a cache in unlinked files: when a log
is too large, the disk is full or the daemon restarts, its users fall back to decoding or to a full load.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
import time
import weakref
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import IO, Final, NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray

from ...protocol.codec.decode.batches import Batch
from ...protocol.dtypes import Kind, width_bytes
from ...protocol.wire.layout import Layout
from ...protocol.wire.manifest import Transition
from ..errors import LoadInFullError
from ..memory_map import map_array, shows_zeros
from .inventory import Slot

MAX_STEPS: Final = 8
_MAX_KEPT_STEPS: Final = 512
MIN_BUDGET_BYTES: Final = 16 << 20
_MODEL_SHARE: Final = 8
_FREE_SPACE_SHARE: Final = 4
_ALIGN: Final = 8
_DAMAGED: Final = "the cached changes of a recent step are damaged: load the version in full"


def budget_bytes(layout: Layout) -> int:
    """Return how much disk space one stream's logs may take: an eighth of the model."""
    return max(layout.size // _MODEL_SHARE, MIN_BUDGET_BYTES)


class _Entry(NamedTuple):
    kind: Kind
    segments: NDArray[np.int64]
    changed: int
    arrays: int
    """How many arrays are stored from `offset` on, in this order: new values, positions, old values."""
    offset: int
    checksum: int


class ChangeLog:
    """The decoded changes of one patch that leads to `layout`. Append from any thread, `finish`, then read.

    Creating it raises OSError if `folder` is not writable.
    """

    def __init__(self, layout: Layout, folder: Path, limit_bytes: int) -> None:
        self.layout = layout
        self.size_bytes = 0
        self.target: Transition | None = None
        """The patch that this log records. None until that has been applied or staged completely."""
        self._limit_bytes = min(limit_bytes, shutil.disk_usage(folder).free // _FREE_SPACE_SHARE)
        self._file: IO[bytes] = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 - closed by `close`
        weakref.finalize(self, self._file.close)
        self._entries: list[_Entry] = []
        self._data: NDArray[np.uint8] = np.empty(0, np.uint8)
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._entries)

    def append(self, record: Batch) -> bool:
        """Add changes. Returns False if there is no room for them; the log is useless then."""
        batch = Batch.of(record)
        arrays = [each for each in (batch.new, batch.positions, batch.old) if each is not None]
        parts = [part for each in arrays for part in (each.data, bytes(-each.nbytes % _ALIGN))]
        size, hasher = sum(map(_aligned, (each.nbytes for each in arrays))), xxhash.xxh3_64()
        for part in parts:
            hasher.update(part)
        with self._lock:
            offset, self.size_bytes = self.size_bytes, self.size_bytes + size
            entry = _Entry(batch.kind, batch.segments.copy(), batch.new.size, len(arrays), offset, hasher.intdigest())
            self._entries.append(entry)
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

    @property
    def is_finished(self) -> bool:
        """Whether nothing can be added any more."""
        return self._file.closed

    def segments(self) -> NDArray[np.int64]:
        """Return a row for each segment: region, offset, size, batch number, and the batch's bytes before it."""
        rows = np.concatenate([np.empty((0, 3), np.int64), *(entry.segments for entry in self._entries)])
        counts = np.array([len(entry.segments) for entry in self._entries], np.int64)
        numbers, before = np.repeat(np.arange(len(counts)), counts), np.cumsum(rows[:, 2]) - rows[:, 2]
        return np.column_stack((rows, numbers, before - before[(np.cumsum(counts) - counts)[numbers]]))

    def dense_regions(self) -> set[int]:
        """Return the regions for which the log stores whole ranges, whether or not each element has changed."""
        return {region for entry in self._entries if entry.arrays == 1 for region in entry.segments[:, 0].tolist()}

    def batch(self, number: int) -> Batch:
        """Return one entry, as views of the file. Raises LoadInFullError if that is damaged."""
        entry = self._entries[number]
        width, end, arrays = width_bytes(entry.kind), entry.offset, []
        for size in (width, 4, width)[: entry.arrays]:
            arrays.append(self._data[end : end + size * entry.changed].view(f"u{size}"))
            end += _aligned(size * entry.changed)
        hasher = xxhash.xxh3_64()
        hasher.update(self._data[entry.offset : end].data)
        if hasher.intdigest() != entry.checksum:
            raise LoadInFullError(_DAMAGED)
        positions, old = (*arrays, None, None)[1:3]
        return Batch(entry.kind, entry.segments, positions, old, arrays[0])

    def check(self) -> None:
        """Raise LoadInFullError if an I/O error may have made entries read as zeros after they were returned."""
        if shows_zeros(self._data):
            raise LoadInFullError(_DAMAGED)


def _aligned(size_bytes: int) -> int:
    return size_bytes + -size_bytes % _ALIGN


class ChangeRecorder:
    """Collects a log for each patch that one writer applies, and gives up silently when it cannot.

    With a `folder` of None it records nothing. Only `append` and `discard` may run concurrently.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._logs: list[ChangeLog] = []

    @property
    def is_recording(self) -> bool:
        """Whether changes are being logged. This is False without a folder, and after `discard`."""
        return self._folder is not None

    def begin_patch(self, layout: Layout) -> None:
        """Start the log of a patch that leads to `layout`."""
        last = self._logs[-1] if self._logs else None
        if self._folder is None or (last is not None and not len(last) and not last.target and last.layout == layout):
            return
        try:
            if self._logs and not self._logs[-1].is_finished:
                self._logs[-1].finish()
            left_bytes = budget_bytes(layout) - sum(log.size_bytes for log in self._logs)
            self._logs.append(ChangeLog(layout, self._folder, left_bytes))
        except OSError:
            self.discard()

    def append(self, record: Batch) -> None:
        """Add changes to the current log."""
        if self._folder is not None and not self._logs[-1].append(record):
            self.discard()

    def adopt(self, log: ChangeLog) -> None:
        """Take a finished log in place of the current one, which must be empty."""
        if self._folder is not None:
            self._logs.pop().close()
            self._logs.append(log)

    def end_patch(self, patch: Transition) -> None:
        """Note which patch the current log holds, so that a delta can start from its version."""
        if self._folder is not None:
            self._logs[-1].target = patch

    def discard(self) -> None:
        """Stop recording: the logs would be incomplete, or nobody needs them."""
        self._folder = None

    def finish(self) -> tuple[ChangeLog, ...]:
        """Return the logs in order, or none if they are incomplete."""
        logs, self._logs, complete = self._logs, [], self._folder is not None
        try:
            if logs and complete and not logs[-1].is_finished:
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

    def until(self, target: bytes) -> Changes | None:
        """Return these changes up to a manifest that they end at or pass through, or None."""
        if self.target == target:
            return self
        ends = [log.target.target if log.target else None for log in self.logs]
        return replace(self, target=target, logs=self.logs[: ends.index(target) + 1]) if target in ends else None

    def since(self, version: int) -> Changes | None:
        """Return these changes from a version that they start at or pass through, or None."""
        if self.source.version == version:
            return self
        for number, log in enumerate(self.logs[:-1], 1):
            if (patch := log.target) is not None and patch.version == version:
                source = replace(
                    self.source, epoch=patch.epoch, version=version, manifest=patch.target, label="", layout=log.layout
                )
                return Changes(source, self.target, self.logs[number:])
        return None


class ChangeHistory:
    """The changes of one stream's latest commits. One thread changes it at a time; any thread may read."""

    def __init__(self) -> None:
        self._steps: tuple[Changes, ...] = ()
        self.behind_until_s = 0.0
        """Until this monotonic time, more than MAX_STEPS commits are kept for a reader that catches up in stages."""

    def add(self, step: Changes) -> None:
        """Keep a commit's changes, and forget the oldest ones beyond MAX_STEPS or the space budget."""
        most = _MAX_KEPT_STEPS if time.monotonic() < self.behind_until_s else MAX_STEPS
        steps = (*self._steps, step)[-most:]
        while sum(log.size_bytes for each in steps for log in each.logs) > budget_bytes(step.logs[-1].layout):
            steps = steps[1:]
        self._steps = steps

    def clear(self) -> None:
        """Forget everything."""
        self._steps = ()

    def since(self, version: int, target: bytes) -> Changes | None:
        """Return all changes from `version` to the manifest `target`, or None if some are not kept."""
        found: list[Changes] = []
        for commit in reversed(self._steps):
            if step := commit.until(found[0].source.manifest if found else target):
                part = step.since(version)
                found.insert(0, part or step)
                if part is not None:
                    return Changes(part.source, target, tuple(chain.from_iterable(each.logs for each in found)))
        return None
