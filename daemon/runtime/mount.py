"""Read a user's folder so that a mount that hangs, as NFS does without its server, fails like one that is gone."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Final, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from ...protocol.wire.layout import BLOCK_BYTES
from ...storage.errors import FolderStuckError
from ...storage.files import MOUNTS, Entry, Files
from .progress import Progress, note_progress

P = ParamSpec("P")
T = TypeVar("T")
_MountIds = tuple[bytes, ...]

STUCK_S: Final = 120.0
"""Longer than the grace period of an NFS server that restarts."""
_LOOK_S: Final = 5.0


class Mount(Files):
    """Runs each read in its own thread, which is abandoned if it hangs, since such a call cannot be interrupted.

    The real calls are timed, because a cache may answer a probe. They raise FolderStuckError after STUCK_S, and then at
    once until the call that was left behind has returned, or the folder has been mounted anew.
    """

    lends_descriptors = False

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running: set[threading.Thread] = set()
        self._seen: _MountIds = ()
        self._opened: dict[int, _MountIds] = {}
        self._left: dict[Progress, _MountIds] = {}

    def call(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the result of `work`. Its nested calls of this object, and `note_progress`, count as progress."""
        return self._call(lambda: work(*args, **kwargs))

    def _call(self, work: Callable[[], T], fd: int = -1, give_back: Callable[[T], object] = lambda _: None) -> T:
        # After `umount -l`, a call may never return. So it counts only against the mount on which it began.
        mounts = self._opened.get(fd)
        if threading.current_thread() in self._running:
            if mounts not in self._left.values():
                note_progress()
                return work()
        elif (mounts := mounts or self._look()) not in self._left.values():
            progress, done = Progress(), Future[T]()
            _start(lambda: self._run(work, progress, done))
            silent_s, last_s = 0.0, progress.last_s
            while silent_s < STUCK_S:  # counted in looks, because this process may be frozen meanwhile
                if wait([done], _LOOK_S).done:
                    return done.result()
                before_s, last_s = last_s, progress.last_s
                silent_s = _LOOK_S + (silent_s if last_s == before_s else 0)
            self._left[progress] = mounts
            done.add_done_callback(lambda _: self._left.pop(progress))
            done.add_done_callback(lambda _: done.exception() or give_back(done.result()))
        raise FolderStuckError(f"{self._folder} has not answered for {STUCK_S:g} s: repair its mount")

    def _run(self, work: Callable[[], T], progress: Progress, done: Future[T]) -> None:
        self._running.add(thread := threading.current_thread())
        try:
            with progress.tracking():
                done.set_result(work())
        except BaseException as error:
            done.set_exception(error)
        finally:
            self._running.remove(thread)

    def _look(self) -> _MountIds:
        """Return the file systems above the folder. This does not touch them."""
        above = {bytes(each).replace(b" ", rb"\040") for each in (self._folder, *self._folder.parents)}
        with contextlib.suppress(OSError):
            rows = (line.split(b" ") for line in MOUNTS.read_bytes().splitlines())
            self._seen = tuple(row[0] for row in rows if row[4] in above)
        return self._seen

    def stat(self, path: Path) -> os.stat_result:
        """As in `Files`."""
        return self.call(super().stat, path)

    def fstat(self, fd: int) -> os.stat_result:
        """As in `Files`."""
        return self._call(lambda: Files.fstat(self, fd), fd)

    def entries(self, path: Path) -> list[Entry]:
        """As in `Files`."""
        return self.call(super().entries, path)

    def open_read(self, path: str | Path) -> int:
        """As in `Files`."""
        fd = self._call(lambda: Files.open_read(self, path), give_back=self.close)
        self._opened[fd] = self._look()  # only now, because opening may have triggered an automount
        return fd

    def pread_into(self, fd: int, out: memoryview, offset: int) -> int:
        """As in `Files`. After FolderStuckError the read may still fill `out`, which must never be used again."""

        def read() -> int:
            done = 0
            while done < len(out) and (got := Files.pread_into(self, fd, out[done:][:BLOCK_BYTES], offset + done)):
                note_progress()
                done += got
            return done

        return self._call(read, fd)

    def close(self, fd: int) -> None:
        """Close a descriptor without waiting, so that the event loop may call this."""

        def close() -> None:
            with contextlib.suppress(OSError):  # nothing was written
                Files.close(self, fd)

        self._opened.pop(fd, None)
        _start(close)


class Mounts:
    """Shares the `Mount` of a folder, so that retries neither wait for its hang again nor leave more threads behind."""

    def __init__(self) -> None:
        self._mounts = WeakValueDictionary[Path, Mount]()

    def __call__(self, folder: Path) -> Mount:
        """Return the `Mount` that reads a user's folder."""
        return self._mounts.setdefault(folder, Mount(folder))


def _start(work: Callable[[], None]) -> None:
    try:
        threading.Thread(target=work, name="mount", daemon=True).start()
    except RuntimeError:  # no thread is left, and a call that nobody watches is better than none
        work()
