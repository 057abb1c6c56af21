"""Provide the shared memory that relative deltas are decoded into, and reuse it once no reader has it mapped.

New pages cost more than the decoding that fills them. Each use of the memory holds a shared `flock` on a read-only
descriptor, whose duplicates go to the readers. Linux keeps that lock until the last duplicate and mapping have gone.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import threading
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final

from ...protocol.codec.kernels.memory import address_of
from .. import linux
from ..checkpoint.mapped_files import Bytes
from ..errors import NoSpaceError
from ..memory_map import map_array, prefault

_ALIGN: Final = 64
_FREE_SPACE_SHARE: Final = 2


class _Memory:
    """An unlinked file, in RAM unless it has a `folder`, with a mapping that has room for it to grow."""

    def __init__(self, most_bytes: int, folder: Path | None) -> None:
        if folder is None:
            self.descriptor = linux.memfd_create("patchswarm-delta")
        else:
            with tempfile.TemporaryFile(dir=folder) as file:
                self.descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self.descriptor)
        os.fchmod(self.descriptor, 0o600)  # or another user could reopen a read-only descriptor for writing
        self.data = map_array(self.descriptor, max(most_bytes, _ALIGN), writable=True)
        self.folder = folder
        self.size_bytes = 0

    def is_free(self) -> bool:
        try:
            fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False
        fcntl.flock(self.descriptor, fcntl.LOCK_UN)
        return True


class DeltaBuffer:
    """The shared memory of one delta, which is in use as long as this object or a reader exists. Thread-safe."""

    def __init__(self, memory: _Memory, limit_bytes: int) -> None:
        self.data, self.folder = memory.data, memory.folder
        self.descriptor: int | None = None
        """The descriptor for readers, unless the system cannot make a read-only one."""
        self._memory = memory
        self._limit_bytes = min(limit_bytes, memory.data.size)
        self.used_bytes = _ALIGN  # for the prefix
        self._lock = threading.Lock()
        with suppress(OSError):
            descriptor = os.open(f"/proc/self/fd/{memory.descriptor}", os.O_RDONLY | os.O_CLOEXEC)
            weakref.finalize(self, os.close, descriptor)
            if memory.folder is None:
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            self.descriptor = descriptor

    @classmethod
    def on_disk(cls, folder: Path, limit_bytes: int) -> DeltaBuffer:
        """Return a buffer that takes at most half of the free space in `folder`. Raises OSError."""
        limit_bytes = min(limit_bytes, shutil.disk_usage(folder).free // _FREE_SPACE_SHARE)
        return cls(_Memory(limit_bytes, folder), limit_bytes)

    def allocate(self, size_bytes: int) -> Bytes:
        """Return the next bytes, with any contents. Raises NoSpaceError and OSError."""
        memory = self._memory
        with self._lock:
            start, end = self.used_bytes, self.used_bytes + size_bytes + -size_bytes % _ALIGN
            if end > self._limit_bytes:
                where = f"the free space in {self.folder}" if self.folder else "memory"
                raise NoSpaceError(f"the delta needs more than its limit of {self._limit_bytes} bytes of {where}")
            if (new_bytes := end - memory.size_bytes) > 0:
                os.posix_fallocate(memory.descriptor, memory.size_bytes, new_bytes)
                memory.size_bytes = end
            self.used_bytes = end
        if new_bytes > 0:
            prefault(address_of(self.data) + end - new_bytes, new_bytes)
        return self.data[start : start + size_bytes]

    def trim(self) -> None:
        """Give back the memory that only a much larger delta needed. Call it before any reader has the buffer."""
        if self._memory.size_bytes > self.used_bytes * 3 // 2:
            os.ftruncate(self._memory.descriptor, self.used_bytes)
            self._memory.size_bytes = self.used_bytes


class DeltaMemory:
    """Keeps the memory of one stream's last two deltas: one is read while the next is decoded. One call at a time."""

    def __init__(self) -> None:
        self._kept: list[_Memory] = []

    def clear(self) -> None:
        """Release the memory. It is freed once its last reader is done."""
        self._kept = []

    def reusable_bytes(self) -> int:
        """Return how much the next buffer can hold without taking more memory from the system."""
        return max((each.size_bytes for each in self._kept if each.is_free()), default=0)

    def take(self, limit_bytes: int, most_bytes: int) -> DeltaBuffer:
        """Return an empty buffer. `most_bytes` is the highest limit that later ones may have. Raises OSError."""
        busy = [each for each in self._kept if not each.is_free()]
        free = (each for each in self._kept if each not in busy and each.data.size >= limit_bytes)
        memory = max(free, key=lambda each: each.size_bytes, default=None) or _Memory(most_bytes, None)
        buffer = DeltaBuffer(memory, limit_bytes)
        self._kept = busy[-1:] + ([] if buffer.descriptor is None else [memory])
        return buffer
