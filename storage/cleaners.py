"""Protect a folder that is in use from the programs that delete old temporary files.

systemd-tmpfiles skips a directory that has a BSD lock, with everything below it. Its old releases, tmpwatch and
tmpreaper ignore locks but spare what was accessed lately, so a thread also renews the access times.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import stat
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_TEMPORARY: Final = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108 -- nothing is created there
_RENEW_S: Final = 4 * 3600.0
_LOCK_S: Final = 2.0
"""The longest wait for the folder's lock while a cleaner holds it."""
_SLOT_STATE: Final = ".patchswarm-slot"
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _UTIME_NOW, _UTIME_OMIT = -100, 0x100, (1 << 30) - 1, (1 << 30) - 2


@contextlib.contextmanager
def protected(folder: Path) -> Iterator[None]:
    """Keep cleaners out of an existing folder, as far as its file system allows. Several processes may do so."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # some shared file systems have no locks
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            stack.callback(os.close, descriptor)
            _lock(descriptor)
        if is_temporary(folder):  # elsewhere, a site's purge policy may forbid touching files
            ended = threading.Event()
            stack.callback(ended.set)
            threading.Thread(target=_keep_fresh, args=(folder, ended), name="keep-fresh", daemon=True).start()
        yield


@contextlib.contextmanager
def temporary_folder(prefix: str = "patchswarm-", parent: str | None = None) -> Iterator[Path]:
    """Yield a new, private and protected folder in `parent` or $TMPDIR, and delete it afterwards. Raises OSError."""
    with tempfile.TemporaryDirectory("", prefix, parent, ignore_cleanup_errors=True) as name, protected(Path(name)):
        yield Path(name)


def _lock(descriptor: int) -> None:
    until_s = time.monotonic() + _LOCK_S
    while time.monotonic() < until_s:
        with contextlib.suppress(BlockingIOError):
            return fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        time.sleep(0.01)
    return None


def is_temporary(folder: Path) -> bool:
    """Return whether a folder lies where cleaners usually work."""
    roots = filter(None, (*_TEMPORARY, os.environ.get("TMPDIR")))
    return any(Path(os.path.realpath(root)) in Path(os.path.realpath(folder)).parents for root in roots)


def _keep_fresh(folder: Path, ended: threading.Event) -> None:
    while not ended.is_set():
        _renew(Path(os.path.realpath(folder)), ended, in_slot=False)
        ended.wait(_RENEW_S)


def _renew(path: Path, ended: threading.Event, *, in_slot: bool) -> None:
    """Renew the access times of a tree, without following links.

    A slot's files are read, because setting a time changes the ctime, which counts as a foreign write. No other file
    is opened, because closing one drops this process's POSIX locks on it, on which SQLite relies.
    """
    with contextlib.suppress(OSError):  # deleted meanwhile, or another user's
        found = path.lstat()
        is_old = found.st_atime < time.time() - _RENEW_S / 2
        if is_old and not in_slot:
            times = (ctypes.c_long * 4)(0, _UTIME_NOW, 0, _UTIME_OMIT)  # `os.utime` cannot leave the mtime alone
            ctypes.CDLL(None).utimensat(_AT_FDCWD, os.fsencode(path), times, _AT_SYMLINK_NOFOLLOW)
        elif is_old and stat.S_ISREG(found.st_mode):
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0) as file:
                file.read(1)
        if stat.S_ISDIR(found.st_mode) and not ended.is_set():
            in_slot = in_slot or (path / _SLOT_STATE).exists()
            for each in path.iterdir():
                _renew(each, ended, in_slot=in_slot)
