"""Lock and clear the folder in which trainers stage versions. `daemon.trainer.staging` describes its layout."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from . import lookup
from .files import Files

DEFAULT_NAME: Final = ".staging"
"""The staging root's name inside a slot directory. No stream can have this name."""
SUFFIXES: Final = (".one-" + "[0-9a-f]" * 12, ".ranks-" + "[0-9a-f]" * 16)
"""Globs for what follows the stream in a directory's name."""
LOCK: Final = "lock"
_LOCK_S: Final = 30.0


def size_of(folder: Path) -> int:
    """Return how many bytes are staged in `folder`, whose files other processes may be renaming."""
    size_bytes = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):
                size_bytes += Path(parent, name).lstat().st_size
    return size_bytes


def remove_dead(root: Path) -> None:
    """Remove the staging directories of this user's dead processes, unless a trainer holds the root's lock."""
    with contextlib.suppress(OSError):
        if any(root.glob(pattern := f"*{SUFFIXES[0]}")):  # the root may have the user's own directories too
            with locked(root, fcntl.LOCK_NB) as owner:
                remove_unheld(root, pattern, owner)


def rank_lock_name(attempt: str) -> str:
    """Return the name of the file that a rank locks. It has hashes of the machine's boot and name, and of `attempt`."""
    facts = Files().boot_id(), socket.gethostname().encode(), attempt.encode()
    return "-".join([LOCK, *(hashlib.sha256(each).hexdigest()[:12] for each in facts)])


def remove_ended_jobs(folder: Path, stream: str) -> None:
    """Remove what this user's ranks have staged for a stream beside `folder`, if all of them have ended.

    Call it only if `folder` has no room otherwise: ranks may also exit and leave the commit to another process.
    """
    with contextlib.suppress(OSError):
        if others := set(folder.parent.glob(stream + SUFFIXES[1])) - {folder}:
            with locked(folder.parent) as owner:
                attempts = {each.name.split("-")[-1] for each in folder.glob(f"*/{LOCK}-*")}
                for other in sorted(others):
                    with contextlib.suppress(OSError):  # a lock is held, or the folder is gone
                        if other.stat().st_uid == owner and _has_ended(other, attempts):
                            shutil.rmtree(other, ignore_errors=True)


def _has_ended(folder: Path, attempts: set[str]) -> bool:
    """Return whether the job that staged `folder` is over, given the running `attempts`.

    Raises OSError for a held lock.

    A file system may not show the locks of other machines. So their ranks count as ended only with those of this
    machine, on which the job would commit, and only once another attempt has begun.
    """
    commits = lookup.glob(folder, f"{LOCK}-*")
    ranks = [min(lookup.glob(each, f"{LOCK}-*"), default=None) for each in lookup.glob(folder, "rank-*")]
    if None in ranks or (any(lookup.glob(folder, "rank-*.taken")) and not commits):  # releases up to 0.5.0 take no lock
        return False
    _, own_boot, own_host, _ = rank_lock_name("").split("-")
    is_local, is_replaced = [], bool(attempts)
    for path in filter(None, (*commits, *ranks)):
        with path.open("r+b") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        facts = path.name.split("-")
        is_local.append(own_boot in facts or own_host in facts)
        is_replaced &= facts[-1] not in attempts
    return any(is_local) and (all(is_local) or is_replaced)


def is_held(folder: Path) -> bool:
    """Return whether a staging directory is another user's, or is locked by a process that still runs."""
    try:
        if os.geteuid() not in (0, folder.stat().st_uid):
            return True
        with (folder / LOCK).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return False


def remove_unheld(root: Path, pattern: str, owner: int) -> None:
    """Remove the matching directories of `owner` whose processes have ended. Call it under `locked`."""
    for folder in root.glob(pattern):
        try:
            if folder.stat().st_uid != owner:
                continue
            holder = os.open(folder / LOCK, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            if isinstance(error, FileNotFoundError):  # died between making the folder and its lock
                shutil.rmtree(folder, ignore_errors=True)
            continue
        try:
            fcntl.flock(holder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(folder, ignore_errors=True)
        except BlockingIOError:
            pass  # its process lives
        finally:
            os.close(holder)


@contextlib.contextmanager
def locked(root: Path, flags: int = 0) -> Iterator[int]:
    """Take this user's lock on `root`, and yield the owner that the file system gives this user's files.

    The lock's holder may be frozen. After a timeout this therefore continues without the lock, and yields an owner that
    no file has.
    """
    root.mkdir(parents=True, exist_ok=True)
    name = f".{LOCK}" if root.stat().st_uid == os.geteuid() else f".{LOCK}-{os.geteuid()}"
    handle = os.open(root / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        owner, until_s = -1, time.monotonic() + _LOCK_S
        while owner < 0 and time.monotonic() < until_s:
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                owner = os.fstat(handle).st_uid
            except BlockingIOError:
                if flags & fcntl.LOCK_NB:
                    raise
                time.sleep(0.01)
        yield owner
    finally:
        os.close(handle)
