"""Track which versions of a stream the local daemon holds or is fetching."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from ...client.aio_client import AsyncClient
from ...client.errors import ForbiddenError, LoadInFullError, LocalError, UnknownVersionError, VersionNotReadyError
from ...client.fleet import FleetTurns
from ...client.schemas import Backlog, HoldRequest, NextDelta, StreamStatus, VersionInfo
from ..version_policy import Applied, Order
from .doubt_tracker import DoubtTracker
from .group_lease import FOR_LEADER
from .startup_files import is_read_at_start

LOOK_S: Final = 1.0
"""How often head and lag are looked at. A commit is told at once, by the daemon's long poll."""

_DELTA_WAIT_S: Final = 30.0

# A rebuild within these limits on its steps and its patches writes change logs, and so gives an absolute delta.
_LOGGED_STEPS: Final = 64
_LOGGED_SHARE: Final = 0.02
_MIN_LOGGED_BYTES: Final = 2 << 20


@dataclass(frozen=True, slots=True)
class Target:
    """A stream and what it is loaded as."""

    stream: str
    adapter: str = ""
    """The LoRA adapter's name; "" for the model's own weights."""


class Follower:
    """Polls one stream. `status` is the latest status, and `held` lists the versions that can be leased.

    On a host that rebuilds on demand, some of those have no path, and a lease on one of them has the files rebuilt.
    """

    def __init__(self, client: AsyncClient, target: Target, changed: Callable[[], None]) -> None:
        self.target = target
        self.status: StreamStatus | None = None
        self.held: list[VersionInfo] = []
        self.known: list[VersionInfo] = []
        """Also the versions whose files are not on this host."""
        self.ahead: VersionInfo | None = None
        """A version whose delta is ready, although it may not be committed yet."""
        self.failure = "the daemon has not been contacted yet"
        """Why the daemon's word is missing or old, or ""."""
        self.doubts = DoubtTracker()
        self.holder = ""
        """The name under which the daemon stores this engine's hold."""
        self.former_holder = ""
        """The name that it had before a restart, until the engine's other hosts have dropped it."""
        self.initial_hold: int | None = None
        """The hold with which the gateway was started. It replaces a stored one only if it differs from the last."""
        self.hold: int | None = None
        self.hold_target: VersionInfo | None = None
        """The version that `hold` names, once this host has it."""
        self.hold_problem = ""
        self.is_hold_stored = True
        self.has_hold = asyncio.Event()
        """Set while the daemons have, or must be told of, a hold."""
        self.is_apart = False
        """Whether the engine is held, or has yet to catch up after a hold."""
        self._client = client
        self._looking = asyncio.Lock()  # or an older answer could replace a newer one
        self._changed = changed
        self._since_s = 0.0
        self._last_stop = "", 0  # the manifest where `logged_stop` last ended, and how many steps were pending then

    @property
    def head(self) -> Order | None:
        """The newest version that the fleet has announced."""
        head = self.status.head if self.status else None
        return None if head is None else (head.epoch, head.version)

    @property
    def current(self) -> Order | None:
        """The newest version that is committed on this host."""
        current = self.status.current if self.status else None
        return None if current is None else (current.epoch, current.version)

    @property
    def on_demand(self) -> bool:
        """Whether this host rebuilds the stream's files only for a reader. Its deltas are then relative.

        Every host does so for a held engine, since its slot is at another version.
        """
        return self.is_apart or (self.status is not None and self.status.files is not None)

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            try:
                await self.look()
                after = self.current
                await self._client.wait(
                    self.target.stream,
                    after[1] + 1 if after else 0,
                    LOOK_S,
                    epoch=after[0] if after else None,
                )
            except LocalError as error:
                self.failure = str(error)
                self._changed()
                await asyncio.sleep(LOOK_S)  # there is nobody to wait on

    async def look(self) -> None:
        """Ask the daemon now. Raises LocalError."""
        async with self._looking:
            status = await self._client.status(self.target.stream)
            if self.status is None:
                status = await self._inherit_hold(status)
            news = self.status is None or self.failure or _seen(status) != _seen(self.status)
            if news:
                self.known = await self._client.versions(self.target.stream)
                self.held = [each for each in self.known if each.path or each.on_demand]
                self._read_hold(status)
        self.doubts.observe(status)
        before, self.status, self.failure = self.current, status, ""
        if self.current != before:
            self._since_s = time.monotonic()
        if news:
            self._changed()

    def start_held(self, version: int) -> None:
        """Take the hold with which the gateway was started. It counts even before the daemon has been reached."""
        self.hold = self.initial_hold = version
        self._changed()

    async def _inherit_hold(self, status: StreamStatus) -> StreamStatus:
        """Take over the hold of a stopped gateway with the same port, because a pod returns with another address."""
        if any(each.name == self.holder for each in status.holds):
            return status
        for old in sorted(status.holds, key=lambda each: each.initial != self.initial_hold):
            if _port(old.name) == _port(self.holder) and not old.name.startswith(FOR_LEADER):
                request = HoldRequest(version=None, inherit=old.name)
                with contextlib.suppress(ForbiddenError):  # a gateway that may only read is never held
                    await self._client._hold(self.target.stream, self.holder, request)  # noqa: SLF001
                status = await self._client.status(self.target.stream)
                if any(each.name == self.holder for each in status.holds):
                    self.former_holder = old.name
                    break
        return status

    def _read_hold(self, status: StreamStatus) -> None:
        stored = next((each for each in status.holds if each.name == self.holder), None)
        self.is_hold_stored = self.initial_hold == (stored and stored.initial)
        if stored and self.is_hold_stored:
            self.hold, self.hold_target, self.hold_problem = stored.version, stored.target, stored.problem
        else:
            self.hold, self.hold_target = self.initial_hold, None
            self.hold_problem = "" if self.is_hold_stored else self.hold_problem
        if self.hold is not None or not self.is_hold_stored:
            self.is_apart, self.ahead = True, None
            self.has_hold.set()
        if target := self.hold_target:
            found = self.find((target.epoch, target.version)) or target
            self.hold_target = msgspec.structs.replace(found, engine_settings=target.engine_settings)
            for versions in self.known, self.held:
                if all(each.manifest != target.manifest for each in versions):
                    versions.append(target)

    async def store_hold(self, request: HoldRequest) -> None:
        """Set, move or release the hold. Raises LocalError."""
        await self._client._hold(self.target.stream, self.holder, request)  # noqa: SLF001
        await self.look()

    async def await_delta(self, applied: Applied) -> bool:
        """Wait for the delta from `applied` to a later version, and set `ahead`. Returns False if it takes long."""
        try:
            ready = await self._next_delta(applied, _DELTA_WAIT_S)
        except LocalError:
            return True  # there is no such delta, or the daemon is older: the commit tells of the version
        if ready is not None:
            self.ahead = _end_of(ready)
            self._changed()
        return ready is not None

    async def first_stop(self, applied: Applied, version: VersionInfo) -> VersionInfo:
        """Return how far one delta leads on the way to `version`. Raises LocalError."""
        if self.hold is not None and abs(version.version - applied.version) > 1:
            with contextlib.suppress(LoadInFullError, UnknownVersionError):
                way = self.target.stream, applied.version, version.version, self.doubts.cleared(applied)
                first = await self._client._first_delta(*way)  # noqa: SLF001
                return version if first.version == version.version else _end_of(first)
        elif (version.epoch, version.version) > (applied.epoch, applied.version + 1):
            with contextlib.suppress(LoadInFullError, UnknownVersionError):
                ready = await self._next_delta(applied, 0.0)
                if ready and (ready.epoch, ready.version) < (version.epoch, version.version):
                    return self.find((ready.epoch, ready.version)) or _end_of(ready)
        return version

    async def absolute_stop(self, applied: Applied, version: VersionInfo, *, may_grow: bool) -> VersionInfo:
        """Do the same for an absolute delta. With `may_grow`, a rebuild covers more steps than the host's limit."""
        stop = self.logged_stop(applied, version)
        with contextlib.suppress(LocalError):
            if not self.on_demand:
                return await self.first_stop(applied, version)
            backlog = None if may_grow else await self.backlog(applied.version)
            if backlog and backlog.stop and (applied.epoch, backlog.stop) < (stop.epoch, stop.version):
                return self.find((applied.epoch, backlog.stop)) or stop
        return stop

    @property
    def limits_deltas(self) -> bool:
        """Whether this host rebuilds on demand, and refuses a delta above its limit."""
        return bool(self.status and self.status.files and self.status.files.max_delta_bytes)

    def logged_stop(self, applied: Applied, version: VersionInfo) -> VersionInfo:
        """Return how far the files can be rebuilt on the way to `version`, and still give an absolute delta.

        Each stop costs a pass over the model, so an engine that has gained no ground by its last one gets `version`.
        """
        files = self.status.files if self.status else None
        if files is None or files.version is None or applied.epoch != version.epoch:
            return version
        if applied.version < files.version < version.version:  # an earlier attempt or another reader has moved them
            return self.find((applied.epoch, files.version)) or version
        if files.version != applied.version or not files.pending_bytes:
            return version
        if self._last_stop[0] == applied.manifest and files.pending_steps >= self._last_stop[1]:
            return version
        limit_bytes = max(_LOGGED_SHARE * version.size_bytes, _MIN_LOGGED_BYTES)
        count = min(int(files.pending_steps * limit_bytes / files.pending_bytes), _LOGGED_STEPS)
        way = [each for each in self.held if each.epoch == applied.epoch]
        way = sorted(
            (each for each in way if applied.version < each.version < version.version), key=lambda e: e.version
        )
        if not 0 < count <= len(way):
            return version
        self._last_stop = way[count - 1].manifest, files.pending_steps
        return way[count - 1]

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
            self.target.stream, applied.version, wait_s, end=end, after_doubts=cleared, relative=self.on_demand
        )

    async def await_commit(self, applied: Applied, timeout_s: float) -> None:
        """Give the daemon time to commit a version that the engine took ahead of it. Raises LocalError."""
        if self.current is not None and self.current < applied.order:
            await self._client.wait(self.target.stream, applied.version, timeout_s, epoch=applied.epoch)
            await self.look()

    async def backlog(self, start: int | None = None) -> Backlog | None:
        """Return what lies between the files, or a pending version, and the current one. Raises LocalError."""
        return await self._client._backlog(self.target.stream, start)  # noqa: SLF001

    async def turns(self) -> FleetTurns:
        """Return the stream's engines that take turns to restart. Raises LocalError."""
        return await self._client._turns(self.target.stream)  # noqa: SLF001

    def waiting_s(self, applied: Applied | None) -> float:
        """Seconds for which this host has had something newer than is applied."""
        behind = self.current is not None and (applied is None or self.current > applied.order)
        return time.monotonic() - self._since_s if behind else 0.0

    def find(self, order: Order) -> VersionInfo | None:
        """The held version of that order."""
        return next((each for each in self.held if (each.epoch, each.version) == order), None)

    def on_its_way(self) -> dict[str, Any] | None:
        """Return the version that is being fetched, with its progress."""
        status = self.status
        if status is None or status.head is None or self.head == self.current:
            return None
        progress = None if status.progress is None else msgspec.to_builtins(status.progress)
        return {"version": status.head.version, "state": str(status.state), "progress": progress}


def _port(holder: str) -> list[str]:
    return re.findall(r":([0-9]+)(?:_|$)", holder)


def _seen(status: StreamStatus) -> tuple[object, ...]:
    current, head = status.current, status.head
    return (
        status.state,
        status.doubts,
        status.holds,
        status.files and status.files.version,
        None if current is None else (current.epoch, current.version, current.manifest, current.path, current.proven),
        None if head is None else (head.epoch, head.version, head.manifest, head.engine_settings),
    )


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
    )
