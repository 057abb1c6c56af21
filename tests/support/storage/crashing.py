"""An operating system that stops or fails at a chosen call: `Files` for the crash-point tests.

`Stopped` is raised by the n-th call and by every later one, as if the process had been killed there; a write may
be cut in half. What the kernel holds survives that. `daemon_simulator.disk` models a power loss.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from patchswarm.storage.files import AnyPath, Files

PRIMITIVES = sorted(name for name in vars(Files) if not name.startswith("_") and name != "boot_id")
_NEED_SPACE = {"allocate", "make_folder", "commit"}


class LaterBoot(Files):
    def boot_id(self):
        return b"a later boot id."


class Stopped(BaseException):
    """The process was killed here. Not an Exception: no handler of the program may live on."""


class FaultyFiles(Files):
    """Counts calls; at number `at` (from 0) does what `how` says.

    `stop`: the process ends before the call. `tear`: it ends in the middle of it, a write half done.
    `ENOSPC`, `EIO`: the call fails once with that error. `full`: from there on whatever needs space fails, until
    `how` is set to something else.
    """

    def __init__(self, at: int = -1, how: str = "stop") -> None:
        self.at = at
        self.how = how
        self.calls: list[str] = []
        self.stopped = False
        self.fired = False
        self._open: dict[int, Path] = {}
        self._counting = threading.Lock()

    def step(
        self, name: str, work: Callable[[], Any], tear: Callable[[], Any] | None = None, *, needs_space: bool = False
    ) -> Any:
        """One call: count it, and fail it if it is the one."""
        if self.stopped:
            raise Stopped(name)
        with self._counting:
            number = len(self.calls)
            self.calls.append(name)
        if self.how == "full":
            return self._when_full(number, work, needs_space=needs_space or name in _NEED_SPACE)
        if number != self.at:
            return work()
        self.fired = True
        if self.how in ("stop", "tear"):
            self.stopped = True
            if self.how == "tear" and tear is not None:
                tear()
            raise Stopped(f"{name}, call {number}")
        if name == "close":
            work()
        raise OSError(getattr(errno, self.how), os.strerror(getattr(errno, self.how)))

    def _when_full(self, number: int, work: Callable[[], Any], *, needs_space: bool) -> Any:
        self.fired = self.fired or number >= self.at
        if number >= self.at and needs_space:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return work()

    def end(self) -> None:
        """Close what the killed process had open."""
        for fd in self._open:
            os.close(fd)
        self._open.clear()

    def opened(self, fd: int, path: AnyPath) -> int:
        self._open[fd] = Path(path)
        return fd


def _wrapped(name: str) -> Callable[..., Any]:
    plain = getattr(Files, name)

    def call(self: FaultyFiles, *args: Any, **options: Any) -> Any:
        return self.step(name, lambda: plain(self, *args, **options))

    return call


for _name in PRIMITIVES:
    setattr(FaultyFiles, _name, _wrapped(_name))


def _open_read(self: FaultyFiles, path: AnyPath) -> int:
    return self.step("open_read", lambda: self.opened(Files.open_read(self, path), path))


def _open_write(self: FaultyFiles, path: AnyPath) -> int:
    new = not Path(path).exists()
    return self.step("open_write", lambda: self.opened(Files.open_write(self, path), path), needs_space=new)


def _close(self: FaultyFiles, fd: int) -> None:
    def work() -> None:
        del self._open[fd]  # before the number is free for another thread
        Files.close(self, fd)

    self.step("close", work)


def _pwrite(self: FaultyFiles, fd: int, data: memoryview, offset: int) -> int:
    return self.step(
        "pwrite",
        lambda: Files.pwrite(self, fd, data, offset),
        lambda: Files.pwrite(self, fd, data[: len(data) // 2], offset),
        needs_space=offset + len(data) > os.fstat(fd).st_size,
    )


FaultyFiles.open_read = _open_read  # type: ignore[method-assign]
FaultyFiles.open_write = _open_write  # type: ignore[method-assign]
FaultyFiles.close = _close  # type: ignore[method-assign]
FaultyFiles.pwrite = _pwrite  # type: ignore[method-assign]
