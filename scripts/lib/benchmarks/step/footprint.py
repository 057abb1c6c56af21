"""Measure the disk space of a folder whose files a running daemon may delete meanwhile."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path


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
