"""Look for files without mistaking a failing disk for an empty one.

From Python 3.14, `Path.exists` and its like return False for any OSError, and `Path.glob` hides all errors earlier
still. These functions raise OSError on every Python. Use them where a wrong "not there" would do harm.
As in Python 3.11, the two listings skip a folder that they may not enter.
"""

from __future__ import annotations

import errno
import os
import stat
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

_ABSENT: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def exists(path: Path) -> bool:
    """Return whether something is at `path`, following symlinks."""
    return bool(_mode(path))


def is_file(path: Path) -> bool:
    """Return whether `path` leads to a regular file."""
    return stat.S_ISREG(_mode(path))


def is_dir(path: Path) -> bool:
    """Return whether `path` leads to a directory."""
    return stat.S_ISDIR(_mode(path))


def is_symlink(path: Path) -> bool:
    """Return whether `path` itself is a symlink."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False))


def glob(folder: Path, pattern: str) -> list[Path]:
    """Return the paths that match a pattern without `**`. A final slash selects directories."""
    found = [folder]
    for part in pattern.split("/"):
        if not part:
            found = list(filter(is_dir, found))
        elif set(part).isdisjoint("*?["):
            found = [each / part for each in found if _is_visible(each / part)]
        else:
            found = [each / entry.name for each in found for entry in _entries(each) if fnmatchcase(entry.name, part)]
    return found


def descendants(folder: Path) -> list[Path]:
    """Return everything below `folder`, without following the symlinks in it."""
    found = []
    for entry in _entries(folder):
        found.append(folder / entry.name)
        if entry.is_dir(follow_symlinks=False):
            found += descendants(folder / entry.name)
    return found


def status(path: Path, *, follow_symlinks: bool = True) -> os.stat_result | None:
    """Return the status of what is at `path`, or None if nothing is there."""
    try:
        return path.stat(follow_symlinks=follow_symlinks)
    except ValueError:  # no file can have this name
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise


def _mode(path: Path, *, follow_symlinks: bool = True) -> int:
    return found.st_mode if (found := status(path, follow_symlinks=follow_symlinks)) else 0


def _is_visible(path: Path) -> bool:
    try:
        return exists(path)
    except PermissionError:
        return False


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as entries:
            return list(entries)
    except OSError as error:
        if error.errno in _ABSENT or isinstance(error, PermissionError):  # such as a volume's lost+found
            return []
        raise
