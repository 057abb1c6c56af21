"""Move a folder that every step rewrites to RAM while it fits there with room to spare, and back when it does not.

Its path stays the same, as a link to `MEMORY/patchswarm-ram-*/SECRET`. Only those who can read the link learn the
secret name, so the folder is as private as before. It is gone after a reboot, and so must hold nothing irreplaceable.
"""

from __future__ import annotations

import fcntl
import math
import os
import secrets
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from . import lookup
from .cgroup import free_memory_bytes
from .cleaners import protected
from .errors import NoSpaceError
from .files import Files, make_folders, remove_tree

MEMORY: Final = Path("/dev/shm")  # noqa: S108 -- the names in it cannot be guessed
MIN_BYTES: Final = 64 << 20
"""A smaller folder is cheap to rewrite on any disk."""

SPARE: Final = 4
"""A folder moves to RAM if the free memory is this many times its size.

It moves back to disk once the free memory is less than twice its size.
"""

_PREFIX: Final = "patchswarm-ram-"
_OWNER: Final = "owner"


class RamFolder:
    """The folder at `path`, wherever it is. One call at a time. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._aside = path.with_name(f".moving-{path.name}")
        self._unlock: Callable[[], object] = lambda: None

    @property
    def is_in_ram(self) -> bool:
        """Whether the path is a link that this class has made."""
        return _outer(self.path) is not None

    def open(self) -> None:
        """Lock the folder if it is in RAM.

        Remove the link if its target is gone or belongs to another copy of the home.
        """
        if lookup.exists(self._aside) and not os.path.lexists(self.path):  # a crash has interrupted `_switch`
            self._aside.rename(self.path)
        remove_tree(Files(), self._aside)
        if (outer := _outer(self.path)) is not None:
            if _is_owned(outer, self.path):
                self._claim(outer)
            else:
                self.path.unlink()

    def heal(self) -> None:
        """Drop the link if another process has deleted the folder in RAM."""
        if not lookup.exists(self.path) and self.is_in_ram:
            self.path.unlink()

    def room_bytes(self) -> int:
        """Return how much more would fit into RAM."""
        with suppress(OSError):
            if os.access(MEMORY, os.W_OK):
                return min(free_memory_bytes() or 0, Files().free_bytes(MEMORY))
        return 0

    def belongs_in_ram(self, size_bytes: int, held_bytes: int) -> bool:
        """Return whether a folder that holds `held_bytes`, and is about to hold `size_bytes`, should be in RAM."""
        return self.lacking_bytes(size_bytes, held_bytes) <= 0

    def lacking_bytes(self, size_bytes: int, held_bytes: int) -> float:
        """Return how much more room `belongs_in_ram` needs, which is infinite if room is not the obstacle."""
        if self.is_in_ram:
            return 3 * size_bytes - min(held_bytes, 2 * size_bytes) - self.room_bytes()
        if size_bytes < MIN_BYTES or self.path.is_symlink():
            return math.inf
        make_folders(Files(), self.path)
        if Files().is_in_memory(self.path) or self.path.is_mount() or _outlives_job():
            return math.inf
        return SPARE * max(size_bytes, held_bytes) - self.room_bytes()

    def size_bytes(self) -> int:
        """Return the size of the folder's content."""
        return sum(path.lstat().st_size for path in self.path.rglob("*"))

    def is_costly(self, size_bytes: int) -> bool:
        """Return whether a folder of this size is worth a warning, because it is large and on a disk."""
        with suppress(OSError):
            return size_bytes >= MIN_BYTES and not (self.is_in_ram or Files().is_in_memory(self.path))
        return False

    @contextmanager
    def moving(self) -> Iterator[Callable[[], None]]:
        """Copy the folder from disk to RAM or back, and yield a function that switches the path to the copy.

        The unused copy is deleted afterwards. Also raises NoSpaceError.
        """
        outer = _outer(self.path)
        remove_tree(Files(), self._aside)
        try:
            if outer is None:
                self._claim(outer := Path(tempfile.mkdtemp(prefix=_PREFIX, dir=MEMORY)))
                (outer / _OWNER).symlink_to(self.path.absolute())
                outer.chmod(0o711)
                copy = outer / secrets.token_hex(16)
            else:
                self.check_disk()
                copy = self._aside
            _copy(self.path, copy)
            yield lambda: self._switch(copy)
        finally:
            remove_tree(Files(), self._aside)
            if outer is not None and not self.is_in_ram:
                remove_tree(Files(), outer)
                self._unlock()

    def check_disk(self) -> None:
        """Raise NoSpaceError unless the disk has room for the folder, and a little more."""
        size_bytes = self.size_bytes()
        if (free_bytes := Files().free_bytes(self.path.parent)) < size_bytes * 1.01:
            raise NoSpaceError(
                f"{self.path.parent} has {free_bytes} bytes free, too few to move {size_bytes} bytes there from RAM"
            )

    def free(self) -> None:
        """Delete the folder if it is in RAM."""
        if (outer := _outer(self.path)) is not None:
            if _is_owned(outer, self.path):
                remove_tree(Files(), outer)
            self.path.unlink(missing_ok=True)
            self._unlock()

    def _switch(self, copy: Path) -> None:
        if copy == self._aside:
            self.path.unlink()
            copy.rename(self.path)
            return
        self.path.rename(self._aside)
        try:
            self.path.symlink_to(copy)
        except OSError:
            self._aside.rename(self.path)
            raise

    def _claim(self, outer: Path) -> None:
        """Lock the folder against cleaners, and against `free_orphans` in a container that cannot see the link."""
        self._unlock()
        protection = ExitStack()
        protection.enter_context(protected(outer))
        self._unlock = weakref.finalize(self, protection.close)


def free_orphans() -> None:
    """Delete this user's folders in RAM whose homes were deleted or moved."""
    for outer in MEMORY.glob(f"{_PREFIX}*"):
        with suppress(OSError):
            descriptor = os.open(outer, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.fstat(descriptor).st_uid == os.geteuid() and _outer((outer / _OWNER).readlink()) != outer:
                    remove_tree(Files(), outer)
            finally:
                os.close(descriptor)


def _outlives_job() -> bool:
    """Whether this is a Slurm job that shares MEMORY with the node, where a kill would leave the folder to others."""

    def device(process: str) -> list[str]:
        rows = map(str.split, Path(f"/proc/{process}/mountinfo").read_text(errors="replace").splitlines())
        return [row[2] for row in rows if row[4] == str(MEMORY)][-1:]

    try:
        return "SLURM_JOB_ID" in os.environ and device("self") == device("1")
    except OSError:
        return True


def _outer(link: Path) -> Path | None:
    with suppress(OSError):
        if (outer := link.readlink().parent).parent == MEMORY and outer.name.startswith(_PREFIX):
            return outer
    return None


def _is_owned(outer: Path, link: Path) -> bool:
    with suppress(OSError):
        own, named = link.lstat(), (outer / _OWNER).readlink().lstat()
        return link.is_dir() and outer.lstat().st_uid == own.st_uid and os.path.samestat(own, named)
    return False


def _copy(source: Path, target: Path) -> None:
    target.mkdir()
    with suppress(PermissionError):  # first, so that the files inherit the group as the originals did
        os.chown(target, -1, source.stat().st_gid)
    shutil.copymode(source, target)
    try:
        shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True)
    except shutil.Error as error:  # it lists every file
        raise OSError(f"{source} cannot be copied: {error.args[0][0][2]}") from None
