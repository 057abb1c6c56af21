"""Stage a background publish's files in RAM while there is room, and reuse that memory at the next step.

Each file is a memfd, which ends with the process, and the staging directory holds an empty file in its place. To
*spill* is to move the bytes there. A thread watches the free memory, because the trainer may need more at any time.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ...storage import linux
from ...storage.cgroup import free_memory_bytes
from ...storage.files import AnyPath, Files, write_at
from ...storage.memory_map import map_array
from ...storage.ram_folder import SPARE
from ..ipc.messages import MAX_FILES

_SPARE_TO_KEEP: Final = 2.5
"""The free memory needed to keep the copy, in multiples of its size.

This is above the daemon's factor of 2 for its baseline, so the copy spills first.
"""
_FLOOR_BYTES: Final = 1 << 30
_CHECK_BYTES: Final = 128 << 20
"""How much a copy may grow between two checks of free memory. A smaller growth counts as no change in size."""
_WATCH_S: Final = 0.5
_IDLE_S: Final = 3600.0


def has_room(size_bytes: int, held_bytes: int = 0, spare: float = SPARE) -> bool:
    """Return whether a copy leaves `spare` times its size free. The default leaves room for the daemon's baseline."""
    return (free_memory_bytes() or 0) - max(0, size_bytes - held_bytes) >= spare * size_bytes + _FLOOR_BYTES


class _Memory:
    """One file's memory. Its first `size_bytes` belong to the current version."""

    def __init__(self) -> None:
        self.fd = linux.memfd_create("patchswarm-copy")
        self.free = weakref.finalize(self, _free, self.fd, os.getpid())
        self.free.atexit = False
        self.size_bytes = 0
        self._mapped: NDArray[np.uint8] = np.empty(0, np.uint8)

    def write(self, data: memoryview, offset: int) -> None:
        """Write without holding the GIL.

        Existing pages are written through the mapping, and new ones with a system call.
        """
        if (end := offset + len(data)) <= len(self._mapped):
            np.copyto(self._mapped[offset:end], np.frombuffer(data, np.uint8))
        else:
            write_at(Files(), self.fd, data, offset)
        self.size_bytes = max(self.size_bytes, end)

    def finish(self) -> None:
        os.ftruncate(self.fd, self.size_bytes)
        if len(self._mapped) != self.size_bytes:
            self._mapped = np.empty(0, np.uint8)
            with contextlib.suppress(OSError):  # the file is empty, or the address space is limited
                self._mapped = map_array(self.fd, self.size_bytes, writable=True)

    def save(self, path: Path) -> None:
        with path.open("wb", buffering=0) as file:
            done = 0
            while done < self.size_bytes:
                done += file.write(os.pread(self.fd, min(self.size_bytes - done, 4 << 20), done))


def _free(fd: int, owner: int) -> None:
    if os.getpid() == owner:  # forked data loaders have the descriptor too, and must neither keep nor empty it
        os.ftruncate(fd, 0)
    os.close(fd)


class HostCopy(Files):
    """Files that are written inside `filling`, and stay until `discard`. Read them while holding `lock`."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.owner = os.getpid()
        self.is_in_ram = False
        """Whether all files of the current version are in RAM."""
        self._files: dict[Path, _Memory] = {}
        self._unused: list[_Memory] = []
        self._writing: dict[int, Path] = {}
        self._size_bytes = self._reused_bytes = self._written_bytes = self._checked_bytes = 0
        self._used_at_s = 0.0
        self._is_watched = False
        self._make_room: Callable[[], None] | None = None

    def __reduce__(self) -> tuple[type[HostCopy], tuple[()]]:
        return HostCopy, ()

    @contextlib.contextmanager
    def filling(self, size_bytes: int | None) -> Iterator[None]:
        """Accept the writes of one version's files in the block. A size of None means the previous version's size."""
        with self.lock:
            self._size_bytes = self._written_bytes if size_bytes is None else size_bytes
            self._reused_bytes, self._written_bytes, self.is_in_ram = self.held_bytes(), 0, True
            self._check_room()
            if self.is_in_ram and not self._is_watched:
                threading.Thread(target=_watch, args=(weakref.ref(self),), name="patchswarm-copy", daemon=True).start()
                self._is_watched = True
            yield
            self._free_unused()
            for memory in self._files.values():
                memory.finish()

    def before_disk(self, make_room: Callable[[], None]) -> None:
        """Call `make_room` before the current version's files are written to disk, or at once if they are on disk."""
        self._make_room = make_room
        if not self.is_in_ram:
            make_room()

    def discard(self) -> None:
        """Forget the files, and keep their memory for the next version."""
        with self.lock:
            self._unused[:0] = self._files.values()
            self._files, self._used_at_s, self._make_room = {}, time.monotonic(), None

    def spill(self) -> None:
        """Move the files to the disk, and free all memory. After an OSError, nothing is lost."""
        with self.lock:
            self._free_unused()
            if self._make_room:
                self._make_room()
            with contextlib.ExitStack() as on_failure:
                for path, memory in self._files.items():
                    path.parent.mkdir(parents=True, exist_ok=True)
                    on_failure.callback(path.write_bytes, b"")  # the daemon needs that disk for the patch
                    memory.save(path)
                on_failure.pop_all()
            self.free()

    def free(self) -> None:
        """Forget the files, and empty their memory. A daemon that still has their descriptors can read no more."""
        with self.lock:
            self.is_in_ram = False
            self.discard()
            self._free_unused()

    def held_bytes(self) -> int:
        """Return the bytes of memory that this copy occupies."""
        return sum(512 * os.fstat(each.fd).st_blocks for each in (*self._files.values(), *self._unused))

    def descriptor(self, path: Path) -> int:
        """Lend the descriptor of a file in RAM."""
        return self._files[path].fd

    def relieve(self) -> bool:
        """Spill and free the memory if RAM is scarce or the copy is idle. Return whether any memory is still held."""
        with self.lock:
            held_bytes, is_idle = self.held_bytes(), not self._files and time.monotonic() > self._used_at_s + _IDLE_S
            if is_idle or not has_room(held_bytes, held_bytes, _SPARE_TO_KEEP):
                self.spill()
            self._is_watched = bool(self._files or self._unused)
            return self._is_watched

    def _check_room(self) -> None:
        size_bytes, self._checked_bytes = max(self._size_bytes, self._written_bytes), self._written_bytes
        is_kept = self._reused_bytes and size_bytes <= self._reused_bytes + _CHECK_BYTES
        if not has_room(size_bytes, self.held_bytes(), _SPARE_TO_KEEP if is_kept else SPARE):
            self.spill()

    def _free_unused(self) -> None:
        while self._unused:
            self._unused.pop().free()

    # -- the primitives of `Files` ---------------------------------------------------------------------------

    def open_write(self, path: AnyPath) -> int:
        """Create a file, and return the descriptor of its place on the disk."""
        if len(self._files) >= MAX_FILES:
            self.spill()
        if self.is_in_ram:
            try:
                self._files[Path(path)] = memory = self._unused.pop(0) if self._unused else _Memory()
                memory.size_bytes = 0
            except OSError:
                self.spill()
        self._writing[fd := super().open_write(path)] = Path(path)
        return fd

    def pwrite(self, fd: int, data: memoryview, offset: int) -> int:
        """Write to RAM, or to disk once RAM has run out of room."""
        data = data[:_CHECK_BYTES]
        self._written_bytes += len(data)
        if self.is_in_ram and self._written_bytes >= max(self._checked_bytes, self._reused_bytes) + _CHECK_BYTES:
            self._check_room()
        if self.is_in_ram:
            with contextlib.suppress(OSError):
                self._files[self._writing[fd]].write(data, offset)
                return len(data)
            self.spill()
        return super().pwrite(fd, data, offset)

    def rename(self, old: AnyPath, new: AnyPath) -> None:
        """Rename a closed file. The files keep their order, so each reuses its own memory in the next version."""
        super().rename(old, new)
        names = {Path(old): Path(new)}
        self._files = {names.get(path, path): memory for path, memory in self._files.items()}

    def open_read(self, path: AnyPath) -> int:
        """Open a file, whether it is in RAM or on disk."""
        return os.dup(memory.fd) if (memory := self._files.get(Path(path))) else super().open_read(path)

    def stat(self, path: Path) -> os.stat_result:
        """Return a file's status, whether it is in RAM or on disk."""
        return os.fstat(memory.fd) if (memory := self._files.get(path)) else super().stat(path)


def _watch(reference: weakref.ref[HostCopy]) -> None:
    while (copy := reference()) is not None:
        pause_s = _WATCH_S
        try:
            if not copy.relieve():
                return
        except OSError:  # the disk has no room either, and RAM holds the only copy
            pause_s = 60.0
        del copy
        time.sleep(pause_s)
