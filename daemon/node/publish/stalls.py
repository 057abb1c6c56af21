"""Keep a publish that has stalled, on its trainer or on this node's disk, from holding up others for ever."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, Generic, TypeVar

from ....storage.files import Files
from ...ipc.errors import UnavailableError
from ...runtime.mount import STUCK_S
from ...runtime.threads import within

K = TypeVar("K")

GiveWay = Callable[[], bool]
"""Disconnects a publish's trainer if that is frozen, and returns whether it did."""

_CLEAN_UP_S: Final = 10.0
_LONGEST_GAP_S: Final = 10.0


def never() -> bool:
    """A `GiveWay` that never disconnects, for a publish that does not depend on its caller."""
    return False


class Holders(Generic[K]):
    """The running publishes. A frozen one is ended only when another is waiting, so a mere pause does no harm."""

    def __init__(self) -> None:
        self._held: dict[K, tuple[GiveWay, asyncio.Event]] = {}

    def __contains__(self, key: K) -> bool:
        return key in self._held

    async def end_if_frozen(self, key: K) -> None:
        """End the publish that holds a key if its trainer is frozen, and wait a while for its clean-up."""
        if (held := self._held.get(key)) and held[0]():
            await within(_CLEAN_UP_S, held[1].wait())

    @contextlib.contextmanager
    def holding(self, key: K, give_way: GiveWay) -> Iterator[None]:
        """Register a running publish under a free key while the context lasts."""
        self._held[key] = give_way, asyncio.Event()
        try:
            yield
        finally:
            self._held.pop(key)[1].set()


class DiskProbe:
    """Tells a stuck disk from a slow one by syncing one byte, since a publish's own writes may take any time.

    Even that byte can queue behind a checkpoint's dirty pages, so its time counts only while its device writes nothing.
    """

    def __init__(self, folders: Sequence[Path] = ()) -> None:
        self._folders = folders
        self._probing: Path | None = None
        self._waited_s = self._checked_s = 0.0
        self._devices: dict[Path, int] = {}  # kept, because a stuck disk may not answer `stat`
        self._written = 0
        self.busy_s = 0.0
        """When a probe was last seen to wait for a device that was writing."""

    def check(self) -> None:
        """Begin a probe unless one runs. Raises UnavailableError if that one has been waited for too long."""
        if problem := self.problem(STUCK_S):
            raise UnavailableError(problem, remedy="repair that disk, or replace the node")

    def problem(self, limit_s: float) -> str:
        """Begin a probe unless one runs. Describe the disk if that one has been waited for `limit_s`, or return ""."""
        before_s, self._checked_s = self._checked_s, time.monotonic()
        if folder := self._probing:
            self._waited_s += min(self._checked_s - before_s, _LONGEST_GAP_S)  # this process may have been frozen
            before, self._written = self._written, _sectors_written(self._devices.get(folder, 0))
            if self._written != before:
                self._waited_s, self.busy_s = 0.0, self._checked_s
            if self._waited_s >= limit_s:
                return f"the disk of {folder} is stuck: it has not stored one byte in {limit_s:.0f} s"
        elif self._folders:
            self._probing, self._waited_s = self._folders[0], 0.0
            threading.Thread(target=self._probe, name="disk-probe", daemon=True).start()  # the pools may be stuck
        return ""

    def _probe(self) -> None:
        files = Files()
        for folder in self._folders:
            self._probing, self._waited_s = folder, 0.0
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # an error is an answer too
                self._devices[folder] = files.stat(folder).st_dev
                stack.callback(files.close, probe := files.open_write(folder / ".probe"))
                stack.callback(files.unlink, folder / ".probe")
                files.pwrite(probe, memoryview(b"\0"), 0)
                files.sync(probe)
        self._probing = None


def _sectors_written(device: int) -> int:
    """Return how much a block device has written, or 0 for a file system without one, such as NFS."""
    with contextlib.suppress(OSError, IndexError):
        return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])
    return 0
