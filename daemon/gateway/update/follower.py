"""Track which versions of a stream the local daemon holds or is fetching."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Never, TypeVar

from ...client.aio_client import AsyncClient
from ...ipc.errors import (
    ConnectionLostError,
    ForbiddenError,
    LoadInFullError,
    LocalError,
    UnknownStreamError,
    UnknownVersionError,
    VersionNotReadyError,
)
from ...ipc.fleet import FleetTurns
from ...ipc.schemas import Backlog, HoldRequest, NextDelta, StreamStatus, VersionInfo
from ...runtime.threads import first, within
from ..core.view import HostView
from ..version_policy import Applied, Order, is_read_at_start
from .doubt_tracker import DoubtTracker
from .group_lease import FOR_LEADER, GLANCE_S

T = TypeVar("T")

LOOK_S: Final = 1.0
"""The interval at which the stream's head and lag are polled. The daemon's long poll reports a commit at once."""

_SILENT_S: Final = 5.0
_DELTA_WAIT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Target:
    """A stream and what it is loaded as."""

    stream: str
    adapter: str = ""
    """The LoRA adapter's name; "" for the model's own weights."""
    matched: bool = False
    """Whether a pattern has found the stream. The gateway's readiness does not depend on such an adapter."""


class Follower:
    """Polls one stream into `view`, and asks the daemon about its deltas."""

    view: HostView

    def __init__(self, client: AsyncClient, target: Target, changed: Callable[[], None]) -> None:
        self.target, self.view, self.doubts = target, HostView(), DoubtTracker()
        self.former_holder = ""
        """The name of this gateway's hold before a restart.

        It is kept until the engine's other hosts have dropped it.
        """
        self.floor: Order = (0, 0)
        """The version of an update call that completed without this gateway. Routed requests get no older version."""
        self.has_hold = asyncio.Event()
        """Set while the daemons store a hold, or still have to be sent one."""
        self._client, self._changed = client, changed
        self._looking = asyncio.Lock()  # or an older answer could replace a newer one

    @property
    def names(self) -> tuple[str, ...]:
        """The stream's name and, for a further format, that of its main stream."""
        return (self.target.stream, main) if (main := self.view.main_stream) else (self.target.stream,)

    def is_outdated(self, applied: Applied | None) -> bool:
        """Return whether these weights are below the floor, which a hold overrides."""
        return applied is not None and self.view.is_below(applied.order, self.floor) and self.view.hold is None

    async def run(self) -> None:
        """Poll the daemon until cancelled."""
        told_s = time.monotonic() + (LOOK_S if self.target.matched else 0)
        while True:
            try:
                await self.look()
                epoch, version = self.view.current or (None, -1)
                await self._client.wait(self.target.stream, version + 1, LOOK_S, epoch=epoch)
            except LocalError as error:
                if isinstance(error, UnknownStreamError) and time.monotonic() < told_s:
                    await asyncio.sleep(LOOK_S / 10)  # the daemon follows it once the gateway has registered again
                    continue
                self.view.failure = str(error)
                self._changed()
                await asyncio.sleep(LOOK_S)  # there is nobody to wait on

    async def look(self) -> None:
        """Ask the daemon now. Raises LocalError."""
        async with self._looking:
            status = await self._client.status(self.target.stream)
            if self.view.status is None:
                status = await self._inherit_hold(status)
            known = await self._client.versions(self.target.stream) if self.view.is_news(status) else None
        self.doubts.observe(status)
        self.view.observe(status, known, time.monotonic())
        if known is not None:
            if self.view.hold is not None or not self.view.is_hold_stored:
                self.has_hold.set()
            self._changed()

    async def glance(self) -> None:
        """Ask the daemon while a request waits. If it is down or slow, its last answer stands."""
        with contextlib.suppress(LocalError):
            await within(GLANCE_S, self.look())

    async def unless_silent(self, work: Awaitable[T]) -> T:
        """Await a long daemon call for as long as the daemon answers other calls. Raises LocalError."""

        async def watch() -> Never:
            while True:
                await asyncio.sleep(LOOK_S)
                try:
                    async with asyncio.timeout(_SILENT_S):
                        await self._client.status(self.target.stream)
                except TimeoutError:
                    raise ConnectionLostError(f"the daemon did not answer for {_SILENT_S:g} s") from None
                except LocalError:
                    pass  # the work meets that error by itself, if it matters

        return await first(work, watch())

    async def _inherit_hold(self, status: StreamStatus) -> StreamStatus:
        """Take over the hold of a stopped gateway with the same port, because a pod returns with another address."""
        if any(each.name == self.view.holder for each in status.holds):
            return status
        for old in sorted(status.holds, key=lambda each: each.initial != self.view.initial_hold):
            if _port(old.name) == _port(self.view.holder) and not old.name.startswith(FOR_LEADER):
                request = HoldRequest(version=None, inherit=old.name)
                with contextlib.suppress(ForbiddenError):  # a gateway that may only read is never held
                    await self._client._hold(self.target.stream, self.view.holder, request)  # noqa: SLF001
                status = await self._client.status(self.target.stream)
                if any(each.name == self.view.holder for each in status.holds):
                    self.former_holder = old.name
                    break
        return status

    async def store_hold(self, request: HoldRequest) -> None:
        """Set, move or release the hold. Raises LocalError."""
        await self._client._hold(self.target.stream, self.view.holder, request)  # noqa: SLF001
        await self.look()

    async def await_delta(self, applied: Applied) -> bool:
        """Wait for the delta from `applied` to a later version, and set `ahead`. Returns False if it takes long."""
        try:
            ready = await self._next_delta(applied, _DELTA_WAIT_S)
        except LocalError:
            return True  # there is no such delta, or the daemon is older: the commit tells of the version
        if ready is not None:
            self.view.ahead = _end_of(ready)
            self._changed()
        return ready is not None

    async def first_stop(self, applied: Applied, version: VersionInfo) -> VersionInfo:
        """Return the furthest version that one delta reaches on the way to `version`. Raises LocalError."""
        if self.view.hold is not None and abs(version.version - applied.version) > 1:
            with contextlib.suppress(LoadInFullError, UnknownVersionError):
                way = self.target.stream, applied.version, version.version, self.doubts.cleared(applied)
                stop = await self._client._first_delta(*way)  # noqa: SLF001
                return version if stop.version == version.version else _end_of(stop)
        elif (version.epoch, version.version) > (applied.epoch, applied.version + 1):
            with contextlib.suppress(LoadInFullError, UnknownVersionError):
                ready = await self._next_delta(applied, 0.0)
                if ready and (ready.epoch, ready.version) < (version.epoch, version.version):
                    return self.view.find((ready.epoch, ready.version)) or _end_of(ready)
        return version

    async def backlog_stop(self, applied: Applied, version: VersionInfo) -> VersionInfo:
        """Like `first_stop`, for an absolute delta on a host that rebuilds on demand."""
        backlog = await self.backlog(applied.version)
        if backlog and backlog.stop and (applied.epoch, backlog.stop) < (version.epoch, version.version):
            return self.view.find((applied.epoch, backlog.stop)) or version
        return version

    async def delta_problem(self, applied: Applied, version: VersionInfo) -> str:
        """Return why the delta to `version` cannot replace its files, or "". Raises LocalError if that is not known."""
        try:
            ready = await self._next_delta(applied, 0.0, version.version)
        except (LoadInFullError, UnknownVersionError) as error:
            return str(error.args[0])
        if ready is None:
            raise VersionNotReadyError(f"the delta to version {version.version} is not ready yet")
        if (ready.start_manifest, ready.manifest) != (applied.manifest, version.manifest):
            return f"version {version.version} does not descend from the engine's weights"
        if ready.changed_files is None:
            return f"version {version.version} may change files that the engine reads at its start"
        name = next(filter(is_read_at_start, ready.changed_files), "")
        return name and f"version {version.version} changes {name}, which the engine reads at its start"

    async def _next_delta(self, applied: Applied, wait_s: float, end: int | None = None) -> NextDelta | None:
        cleared = self.doubts.cleared(applied)
        return await self._client.next_delta(
            self.target.stream, applied.version, wait_s, end=end, after_doubts=cleared, relative=self.view.on_demand
        )

    async def await_commit(self, applied: Applied, timeout_s: float) -> None:
        """Wait for the daemon to commit a version that the engine has already applied. Raises LocalError."""
        if self.view.current is not None and self.view.current < applied.order:
            await self._client.wait(self.target.stream, applied.version, timeout_s, epoch=applied.epoch)
            await self.look()

    async def backlog(self, start: int | None = None) -> Backlog | None:
        """Return the backlog from the files, or the pending version `start`, to the current one. Raises LocalError."""
        return await self._client._backlog(self.target.stream, start)  # noqa: SLF001

    async def turns(self) -> FleetTurns:
        """Return the stream's engines that take turns to restart. Raises LocalError."""
        return await self._client._turns(self.target.stream)  # noqa: SLF001

    def waiting_s(self, applied: Applied | None) -> float:
        """How long this host has had a newer version than the applied one."""
        behind = self.view.current is not None and (applied is None or self.view.current > applied.order)
        return time.monotonic() - self.view.since_s if behind else 0.0


def _port(holder: str) -> list[str]:
    return re.findall(r":([0-9]+)(?:_|$)", holder)


def _end_of(ready: NextDelta) -> VersionInfo:
    return VersionInfo(
        stream=ready.stream,
        epoch=ready.epoch,
        version=ready.version,
        label=ready.label,
        manifest=ready.manifest,
        size_bytes=ready.full_bytes,
        proven=False,
        engine_settings=ready.engine_settings,
        format=ready.format,
    )
