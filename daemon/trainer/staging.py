"""Manage the staging directories in which a version is written before the daemon reads it.

    ROOT/.lock, .lock-UID     held, per user, while directories are created or removed
    ROOT/STREAM.one-RANDOM/   one process's version; the process holds `lock` in it
    ROOT/STREAM.ranks-ID/     a version that several ranks write; ID hashes its label and attempt
        rank-00002/           a rank's files, and `done.json`, which lists them and is written last
        .../lock-HASHES       held by each rank in its folder, and beside those by the process that commits
    .../files/                the checkpoint to publish

The stream's next publish removes the directories of dead processes, and so does a daemon that lacks room. Those of
ranks go at the next commit, or earlier if the ranks have ended and a later version has no other room.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

from ...storage import lookup
from ...storage.staging_root import DEFAULT_NAME, LOCK, locked, rank_lock_name, remove_unheld
from ..client.client import Client
from .errors import StagingError

ENVIRONMENT: Final = "PATCHSWARM_STAGING"

_HELD: Final[dict[Path, IO[bytes]]] = {}
"""This process's locks in ranks' folders. They outlive a `Publisher`, which a program may make anew at each step."""


def root_of(client: Client, given: Path | None = None) -> Path:
    """Return the staging root: `given`, $PATCHSWARM_STAGING, or `.staging` in the daemon's `slot_dir`.

    Raises LocalError if the daemon has to be asked and does not answer.
    """
    if given is not None:
        return given
    if named := os.environ.get(ENVIRONMENT):
        return Path(named)
    return Path(client.node().slot_dir) / DEFAULT_NAME


@contextlib.contextmanager
def own_folder(root: Path, stream: str) -> Iterator[Path]:
    """Yield a new staging folder for one version, and remove it afterwards.

    Dead processes' folders are removed first.
    """
    with reporting(root), locked(root) as owner:
        remove_unheld(root, f"{stream}.one-*", owner)
        folder = root / f"{stream}.one-{secrets.token_hex(6)}"
        folder.mkdir()
        share_with_group(folder)
        holder = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(holder, fcntl.LOCK_EX)  # `is_held` may have it for a moment
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(holder)


def share_with_group(folder: Path) -> None:
    """Let the group read a staged tree whatever the umask is, for a daemon that runs as another user."""
    for path in (folder, *folder.rglob("*")):
        mode = path.lstat().st_mode
        needed = stat.S_IRGRP | (stat.S_IXGRP if stat.S_ISDIR(mode) else 0)
        if not stat.S_ISLNK(mode) and mode & needed != needed:
            path.chmod(stat.S_IMODE(mode) | needed)


def ranks_folder(root: Path, stream: str, label: str, attempt: str) -> Path:
    """Return the folder that all ranks share for one version, creating it if needed. Every rank gets the same path."""
    name = hashlib.sha256(f"{label}\x00{attempt}".encode()).hexdigest()[:16]
    folder = root / f"{stream}.ranks-{name}"
    with reporting(root), locked(root):
        folder.mkdir(exist_ok=True)
    return folder


def rank_path(folder: Path, rank: int) -> Path:
    """Return where a rank stages its files, and where the commit looks for them."""
    return folder / f"rank-{rank:05}"


def rank_folder(folder: Path, rank: int) -> Path:
    """Create an empty folder for a rank's files, removing anything that its earlier attempt left there."""
    mine = rank_path(folder, rank)
    release(mine)
    with reporting(folder):
        shutil.rmtree(mine, ignore_errors=True)
        mine.mkdir()
    return mine


def hold(root: Path, folder: Path, attempt: str) -> None:
    """Take a lock that marks a rank's folder, or the shared folder, as in use by this process.

    The lock is kept for as long as that folder exists.
    """
    with reporting(root), locked(root):
        if (path := folder / rank_lock_name(attempt)) not in _HELD:
            fcntl.flock(lock := path.open("w+b"), fcntl.LOCK_SH)
            _HELD[path] = lock


def release(folder: Path | None = None) -> None:
    """Close the locks in `folder` and those whose files are gone. NFS cannot remove a folder with an open file."""
    for path in list(_HELD):
        if (path.parent == folder or not os.path.lexists(path)) and (lock := _HELD.pop(path, None)):
            lock.close()


def remove_older_ranks(root: Path, stream: str, than: Path) -> None:
    """Remove the ranks' staging folders that are older than the folder `than`. They will never be committed."""
    with contextlib.suppress(OSError), locked(root):
        began = than.stat().st_ctime_ns
        for folder in root.glob(f"{stream}.ranks-*"):
            if folder != than and _newest(folder) < began:
                shutil.rmtree(folder, ignore_errors=True)


def _newest(folder: Path) -> int:
    """Return the latest ctime, in nanoseconds, of a shared staging folder, its ranks' folders and their files."""
    return max(
        path.stat().st_ctime_ns for path in (folder, *lookup.glob(folder, "rank-*"), *lookup.glob(folder, "rank-*/*"))
    )


@contextlib.contextmanager
def reporting(root: Path) -> Iterator[None]:
    """Turn an OSError into a StagingError that names the path."""
    try:
        yield
    except OSError as error:
        raise StagingError(f"{error.filename or root}: cannot stage here: {error.strerror}") from None
