"""Record what a replica's task has to build, and decide when it may.

Invariant: work that is put off has a wakeup pending, from a timer or from the event that it waits for. A wakeup that
comes while the task is busy is kept, so none is lost.

Locking: only the event loop uses this, so it has no lock. Only the replica's task calls `woken`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from ....protocol.wire.manifest import Transition

BUSY_RETRY_S: Final = 1.0
FAILURE_RETRY_S: Final = 5.0

DISK_BYTES_PER_S: Final = 1e9
"""The write rate assumed for a disk. By default, commits are as far apart as writing the model at this rate takes."""

READ_WINDOW_S: Final = 0.1
"""A single slot keeps each version for at least this long, so that a reader who waited for it can lease it."""


class BuildSchedule:
    """One stream's pending builds, and the pauses between its commits.

    `min_interval_s` is the minimum time between commits. None spares a disk: while nobody reads the stream, commits are
    as far apart as writing the whole model takes.
    """

    def __init__(self, min_interval_s: float | None, *, single_slot: bool) -> None:
        self.route: tuple[Transition, ...] = ()
        """The planned chain, as far as it is stored."""
        self.has_work = False
        """Whether a build is due or running."""
        self.standby_chain: tuple[Transition, ...] = ()
        """The patches that the standby slot lacks."""
        self.rebuilding: int | None = None
        """The version that is being built."""
        self._applying: list[Sequence[Transition]] = []
        self._min_interval_s = min_interval_s
        self._single_slot = single_slot
        self._next_build_s = 0.0  # monotonic: when the next version may be built
        self._disk_pause_until_s = 0.0
        self._was_read = False  # since the last commit
        self._retry: asyncio.TimerHandle | None = None
        self._wake = asyncio.Event()
        self._freed = asyncio.Event()

    def needed(self) -> frozenset[bytes]:
        """Return the publish IDs of the patches that are being applied, or are about to be."""
        routes = (*self._applying, self.route, self.standby_chain)
        return frozenset(patch.attempt for route in routes for patch in route)

    @property
    def is_stepping(self) -> bool:
        """Whether patches are being applied to a version that this host holds."""
        return any(route and route[0].source for route in self._applying)

    @contextmanager
    def applying(self, route: Sequence[Transition]) -> Iterator[None]:
        """Keep a chain's patches while it is built or committed, even if a later chain is planned meanwhile."""
        self._applying.append(route)
        try:
            yield
        finally:
            self._applying.remove(route)

    def update_standby(self, route: Sequence[Transition]) -> None:
        """Schedule an update of the standby slot to a version that the publisher has committed."""
        self.standby_chain = tuple(route)
        self.wake()

    def wake(self) -> None:
        """Make the task look for work."""
        self._wake.set()

    async def woken(self) -> None:
        """Wait for the next wakeup, and consume it."""
        await self._wake.wait()
        self._wake.clear()

    def retry_later(self, *, busy: bool = False) -> None:
        """Wake the task to retry a build that failed, or sooner if it only found the slots `busy`."""
        if self._retry is not None:
            self._retry.cancel()
        self._retry = asyncio.get_running_loop().call_later(BUSY_RETRY_S if busy else FAILURE_RETRY_S, self.wake)

    def slot_freed(self) -> None:
        """Resume the work that was waiting for a reader to release a slot."""
        self._freed.set()
        self.wake()

    async def wait_for_slot(self) -> None:
        """Wait briefly for the next `slot_freed`."""
        self._freed.clear()
        await wait_briefly(self._freed)

    def pause(self, size_bytes: int) -> None:
        """Begin the pause that follows the commit of a version of this size."""
        now_s = time.monotonic()
        self._next_build_s = now_s + max(self._min_interval_s or 0.0, READ_WINDOW_S if self._single_slot else 0.0)
        # A version can be leased before its commit is reported here, so an earlier reader counts too.
        if self._min_interval_s is None and not self._was_read:
            self._disk_pause_until_s = now_s + size_bytes / DISK_BYTES_PER_S
        self._was_read = False

    def pause_left_s(self) -> float:
        """Return the time until the next version may be built, which is not positive if it may be now."""
        return max(self._next_build_s, self._disk_pause_until_s) - time.monotonic()

    def is_due(self) -> bool:
        """Whether a build is running or pending, and no pause holds it back."""
        return self.has_work and self.pause_left_s() <= 0

    def in_use(self) -> None:
        """Note that a reader wants this stream, so that the next version is not delayed to spare the disk."""
        self._was_read = True
        if self._disk_pause_until_s:
            self._disk_pause_until_s = 0.0
            self.wake()


async def wait_briefly(event: asyncio.Event) -> None:
    """Wait for `event`, but not for long: an aborted update restores its slot without a notification."""
    with suppress(TimeoutError):
        async with asyncio.timeout(BUSY_RETRY_S):
            await event.wait()
