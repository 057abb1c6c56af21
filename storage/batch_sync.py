"""Flush many files of one file system without waiting for the disk once per file."""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from .activity import TrackedPool, expected_wait
from .files import Files, sync_folder
from .limits import affordable_threads

_FEW: Final = 8
_THREADS: Final = 16
_FOREIGN_DIRTY_BYTES: Final = 32 << 20
_SYNCFS_REPORTS_ERRORS: Final = (5, 8)  # Linux version


def sync_all(files: Files, paths: Sequence[str], size_bytes: int) -> None:
    """Make the files and directories at `paths`, which hold `size_bytes`, survive a power loss. Raises OSError.

    One `syncfs` covers them all, but it also writes everyone else's dirty pages, such as a whole checkpoint. While
    there are many of those, concurrent `fsync` calls are used instead, and the file system merges their commits.
    """
    if len(paths) <= _FEW:
        for path in paths:
            sync_folder(files, path)
    elif _syncfs_is_cheap(files, paths[0], size_bytes):
        with expected_wait():  # the kernel's own threads write, and a probe of the disk shows whether they can
            _syncfs(files, paths[0])
        for path in paths:
            files.stat(Path(path))
    else:
        with TrackedPool(min(_THREADS, affordable_threads()), "sync") as pool:
            list(pool.map(partial(sync_folder, files), paths))


def _syncfs_is_cheap(files: Files, path: str, size_bytes: int) -> bool:
    if files.is_in_memory(Path(path)):
        return True
    # FUSE and other file systems without a block device may ignore syncfs.
    kernel = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    if kernel < _SYNCFS_REPORTS_ERRORS or not os.major(files.stat(Path(path)).st_dev):
        return False
    try:
        dirty_kib = re.findall(r"^(?:Dirty|Writeback): +(\d+)", Path("/proc/meminfo").read_text(), re.MULTILINE)
    except OSError:
        return False
    return 1024 * sum(map(int, dirty_kib)) <= 2 * size_bytes + _FOREIGN_DIRTY_BYTES


def _syncfs(files: Files, path: str) -> None:
    fd = files.open_read(path)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(fd):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
        files.sync(fd)  # some file systems flush the disk's write cache only here
    finally:
        files.close(fd)
