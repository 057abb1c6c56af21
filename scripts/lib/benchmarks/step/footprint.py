"""Measure the disk space and the page cache that a folder takes, and write it back."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import numpy as np

_LIBC = ctypes.CDLL(None, use_errno=True)


def files_in(folder: Path, pid: int | None = None) -> dict[Path, os.stat_result]:
    """Return the regular files below a folder, including the deleted ones that the process `pid` has open."""
    paths = [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]
    for descriptor in Path(f"/proc/{pid}/fd").iterdir() if pid else ():
        with contextlib.suppress(FileNotFoundError):
            if descriptor.readlink().is_relative_to(folder.resolve()):
                paths.append(descriptor)
    found = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            if stat.S_ISREG((status := path.stat()).st_mode):
                found[path] = status
    return found


def allocated_bytes(folder: Path, pid: int | None = None) -> int:
    """Return the disk space of `files_in`."""
    return sum({file.st_ino: file.st_blocks * 512 for file in files_in(folder, pid).values()}.values())


def cached_bytes(folder: Path) -> int:
    """Return how much of a folder's files is in the page cache."""
    pages = 0
    for descriptor in _opened(files_in(folder)):
        if size := os.fstat(descriptor).st_size:
            view = np.frombuffer(mmap.mmap(descriptor, size, access=mmap.ACCESS_READ), np.uint8)
            flags = np.zeros(-(-size // mmap.PAGESIZE), np.uint8)
            if _LIBC.mincore(view.ctypes, ctypes.c_size_t(size), flags.ctypes):
                raise OSError(ctypes.get_errno(), "mincore failed")
            pages += int(np.count_nonzero(flags & 1))
    return pages * mmap.PAGESIZE


def write_back(folder: Path, pid: int | None = None) -> None:
    """Write the dirty pages of `files_in`, as the kernel does between steps that are far enough apart."""
    for descriptor in _opened(files_in(folder, pid)):
        os.fdatasync(descriptor)


def evict(folder: Path) -> None:
    """Drop a folder's files from the page cache, except for pages that are dirty or mapped."""
    for descriptor in _opened(files_in(folder)):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def _opened(files: dict[Path, os.stat_result]) -> Iterator[int]:
    for path, status in files.items():
        with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as stack:
            # A process may have reused a descriptor's number, for a folder, a socket or a pipe.
            stack.callback(os.close, pinned := os.open(path, os.O_PATH))
            if stat.S_ISREG((now := os.fstat(pinned)).st_mode) and now.st_dev == status.st_dev:
                yield stack.enter_context(Path(f"/proc/self/fd/{pinned}").open("rb")).fileno()
