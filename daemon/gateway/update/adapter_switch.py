"""Load each version of an adapter under its own name, send new requests there, and unload those that are not used.

Invariant: a request ends on the version that it began with. The engine never holds more versions than it has room for,
because it would drop one and later read it again from a folder that is gone.

Nothing is paused or drained while there is room. Otherwise one version makes way, and its requests get `drain_s`.
Loads and unloads take `_lock`, and the engine is polled meanwhile. Only replacing a served version takes the engine
lock too, after `_lock`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Never

import structlog

from ...client.aio_client import AsyncLease
from ...engines.adapter_rank import read_rank
from ...ipc.errors import LocalError
from ...ipc.schemas import VersionInfo
from ...runtime.threads import first, within
from ...telemetry.phases import USUALLY_BRIEF_S, phase
from ..adapter_names import engine_name, public_name
from ..admission import Admission, Drain
from ..core import events, planning
from ..core.transitions import Event
from ..drivers.base import AdapterLimits, EngineError, EngineGoneError, EngineRefusedError, Load
from ..errors import GroupNotReadyError, WeightVersionMovedError
from ..version_policy import identity
from .checks.slot_health import SlotHealth
from .context import UpdateContext
from .follower import Follower
from .group_lease import DAEMON_DOWN, GLANCE_S
from .loader import VersionRefusedError
from .pause import PauseControl
from .switch import MoveInfo, PutOffError, VersionSwitch

_log: Final = structlog.get_logger(__name__)

SPARE: Final = 64
"""How many older versions, of all adapters together, may stay in the engine for their running requests."""
_BACKGROUND_IDS: Final = 4096
_UNLOADING: Final = "an unload"
_STUCK_S: Final = 2.0
_SURVEY_S: Final = 10.0


@dataclass
class _Version:
    """An adapter version that the engine has loaded, or may have loaded in a failed call."""

    stream: str
    background: deque[str] = field(default_factory=lambda: deque(maxlen=_BACKGROUND_IDS))
    """The IDs of requests that continue after their response.

    Their end is unknown, so the version stays while there is room.
    """


class AdapterSwitch:
    """Keeps one engine's adapters on their streams' versions. `run` is its task."""

    def __init__(self, context: UpdateContext, pauses: PauseControl, slots: SlotHealth, switch: VersionSwitch) -> None:
        self.ranks: dict[str, int] = {}
        """By stream, the LoRA rank of the last version that was inspected."""
        self.rank_obstacle: Callable[[int], str | None] = lambda _rank: ""
        """Returns None if a supervisor will restart the engine with room for a LoRA rank.

        Otherwise, it returns the reason why not, which may be "".
        """
        self._context, self._engine, self._slots, self._switch = context, context.engine, slots, switch
        self._gate, self._state, self._pauses = context.gate, context.gate.state, pauses
        self._versions: dict[str, _Version] = {}
        """By name in the engine, oldest first."""
        self._lock, self._has_engine_lock = asyncio.Lock(), False
        self._limits = AdapterLimits()

    async def to(self, follower: Follower, version: VersionInfo, began_s: float) -> MoveInfo:
        """Switch an adapter to `version`. If that fails while there is room, the version before it goes on serving.

        Raises PutOffError, EngineError, GroupNotReadyError, LocalError or GatewayStoppingError.
        """
        stream, group = self._state.streams[version.stream], self._context.group
        async with contextlib.AsyncExitStack() as holds, contextlib.AsyncExitStack() as room:
            lease = await holds.enter_async_context(group.holding(version))
            held_s, doubts, losses = time.monotonic(), follower.doubts.known(), stream.losses
            load = Load(stream.name, group.path_of(lease), identity(version), stream.applied, stream.adapter)
            limits = await self._check(load, version)
            prepared_s = time.monotonic()
            self._gate.dispatch(events.stepped(stream.name, Event.HELD))
            await self._make_room(load, limits, room)
            drained_s, name = time.monotonic(), self._new_name(load, f"{losses} {sorted(doubts)}")
            self._gate.dispatch(events.stepped(stream.name, Event.PAUSED))
            await self._load(replace(load, adapter=name, before=None), lease)
            loaded_s, later = time.monotonic(), await within(GLANCE_S, self._slots.latest_doubts(follower))
            await holds.aclose()  # it fails if the files have changed during the load
            if stream.losses != losses:
                raise EngineGoneError("the engine's weights became unknown while the adapter was loaded", remedy="")
            self._gate.dispatch(events.stepped(stream.name, Event.CONFIRMED))
            self._slots.label(version, load.path, doubts | (later or frozenset()), name=name)
            self._gate.dispatch(events.stepped(stream.name, Event.RESUMED))
        report = MoveInfo(
            stream.name,
            version.version,
            loads=1,
            held_s=held_s - began_s,
            prepared_s=prepared_s - held_s,
            drained_s=drained_s - prepared_s,
            paused_s=loaded_s - drained_s,
            method="adapter",
        )
        self._switch.record(report)
        return report

    async def run(self) -> None:
        """Unload the versions whose requests have ended, until cancelled."""
        while True:
            await asyncio.sleep(self._context.watch_s)
            self.ranks = {stream: rank for stream, rank in self.ranks.items() if stream in self._state.streams}
            if self._unused() and self._state.generates and not (self._state.unavailable or self._lock.locked()):
                with contextlib.suppress(EngineError):  # the next round tries again, and so does the next load
                    async with self._lock:
                        await self._sweep()

    async def survey(self) -> None:
        """Read the ranks of the adapters that this host has, so that an engine can start with room for them."""

        async def read(follower: Follower) -> None:
            with contextlib.suppress(LocalError, GroupNotReadyError):
                await follower.look()
                while follower.view.head and not follower.view.held:  # it is being downloaded
                    await self._gate.wait()
                if version := follower.view.hold_target or max(follower.view.held, key=_order, default=None):
                    async with self._context.group.holding(version) as lease:
                        self.ranks[version.stream] = await asyncio.to_thread(read_rank, Path(lease.path))

        adapters = [each for each in self._context.followers.values() if each.target.adapter]
        await asyncio.gather(*(within(_SURVEY_S, read(each)) for each in adapters))

    def retired(self) -> list[str]:
        """Return the names in the engine that get no new request, oldest first."""
        served = {each.applied.name for each in self._state.streams.values() if each.applied}
        served |= {each.adapter for each in self._state.streams.values() if not (each.applied or each.is_absent)}
        return [name for name in self._versions if name not in served]

    def keep_for(self, admission: Admission, request_id: str) -> None:
        """Note a request that goes on in the engine after its answer."""
        for applied in admission.uses.values():
            if applied and applied.name in self._versions:
                self._versions[applied.name].background.append(request_id)

    async def _check(self, load: Load, version: VersionInfo) -> AdapterLimits:
        """Return the engine's limits. Raises VersionRefusedError for a version that it cannot take, or PutOffError."""
        async with self._switch.checked(load):
            pass
        limits = await self._engine.adapter_limits()
        if limits.count is None and any(each.adapter and each.applied for each in self._state.streams.values()):
            limits = self._limits  # the call has failed, and the process is still the same
        self._limits = limits
        if limits.count == 0:
            refused = f"adapter {load.adapter} cannot be loaded, because the engine has LoRA turned off"
            raise VersionRefusedError(refused, remedy="start it with --enable-lora")
        await self._context.loader.plan(load, version.size_bytes)
        rank = self.ranks[load.stream] = await asyncio.to_thread(read_rank, Path(load.path))
        if limits.rank is not None and rank > limits.rank:
            if (obstacle := self.rank_obstacle(rank)) is None:
                self._gate.dispatch(events.postponed(version))
                raise PutOffError
            raise VersionRefusedError(
                f"version {version.version} of adapter {load.adapter} has rank {rank}, "
                f"and the engine's --max-lora-rank is {limits.rank}{obstacle and '; '}{obstacle}",
                remedy="give the engine that option with room for it, or train with a lower rank",
            )
        return limits

    async def _make_room(self, load: Load, limits: AdapterLimits, room: contextlib.AsyncExitStack) -> None:
        """Return with `_lock` in `room`, and with room in the engine for one more version.

        If the served version had to be unloaded, the gate stays closed until `room` ends.
        """
        cut = WeightVersionMovedError(f"the engine needs room for version {load.applied.version}")
        while True:
            async with contextlib.AsyncExitStack() as attempt:
                await attempt.enter_async_context(self._lock)
                if self._gate.applied(load.stream) != load.before or not planning.is_wanted(self._state, load):
                    raise PutOffError
                if (victim := await self._victim(load, limits)) is None:
                    room.push_async_exit(attempt.pop_all())
                    return
            if victim not in self.retired():
                if await self._replace(load, limits, cut, room):
                    return
                continue
            doing = "waiting for the requests of an adapter's old version, because the engine has no room for more"
            with phase(_log.info, doing, quiet_s=USUALLY_BRIEF_S, stream=load.stream, name=victim):
                await self._gate.drain(load.stream, partial(self._users, victim), self._switch.drain_s, cut)
            async with self._lock:
                if victim in self.retired():
                    await self._unload(victim)

    async def _victim(self, load: Load, limits: AdapterLimits) -> str | None:
        """Unload unused versions.

        Return the version to evict if there is still no room, preferring the stream's own.
        """
        present = await self._engine.adapter_paths()
        streams = {each.adapter: each.name for each in self._state.streams.values() if each.adapter}
        for name in present:  # an earlier gateway's, or one from the engine's command line
            if stream := streams.get(public_name(name)):
                self._versions.setdefault(name, _Version(stream))
        room = len(streams)
        if limits.count is not None:
            room = min(room + SPARE, limits.count - len(present.keys() - self._versions.keys()))
        if len(self._versions) >= room:
            await self._sweep()
        if len(self._versions) < room:
            return None
        retired, own = self.retired(), [name for name, each in self._versions.items() if each.stream == load.stream]
        if victims := [name for name in own if name in retired] or own or retired:
            return victims[0]
        raise EngineError(
            f"adapter {load.adapter} cannot be loaded, because the engine holds at most {limits.count} adapter(s)",
            remedy=f"raise the engine's {limits.flag}",
        )

    async def _replace(
        self, load: Load, limits: AdapterLimits, cut: WeightVersionMovedError, room: contextlib.AsyncExitStack
    ) -> bool:
        """Drain the stream, close the gate and unload its served version. Return False if that would not help now."""
        async with contextlib.AsyncExitStack() as attempt:
            drain_s, load_s = self._switch.drain_s, self._context.limits.load_s
            await attempt.enter_async_context(
                self._gate.closed(
                    load.stream,
                    load.applied.order,
                    Drain.STREAM,
                    drain_s=drain_s,
                    cut=cut,
                    load_s=load_s,
                    guard=partial(self._alone, load),
                )
            )
            if (victim := await self._victim(load, limits)) in self.retired():
                return False
            if victim is not None:
                attempt.push(partial(self._lose_unless_replaced, load))
                await self._unload(victim)
            room.push_async_exit(attempt.pop_all())
            return True

    @contextlib.asynccontextmanager
    async def _alone(self, load: Load) -> AsyncIterator[None]:
        """Block other loads, and the polls, which would find the served version missing. Raises PutOffError."""
        async with self._lock, self._switch.checked(load):
            self._has_engine_lock = True
            try:
                yield
            finally:
                self._has_engine_lock = False

    def _lose_unless_replaced(self, load: Load, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is not None:
            self._gate.dispatch(events.lost(load.stream, f"loading version {load.applied.version} failed: {error}"))

    def _new_name(self, load: Load, history: str) -> str:
        names = (engine_name(load.adapter, load.applied, f"{history} {count}") for count in itertools.count())
        return next(name for name in names if name not in self._versions)

    async def _load(self, load: Load, lease: AsyncLease) -> None:
        with contextlib.suppress(*DAEMON_DOWN):
            lease.check()
        self._versions[load.adapter] = _Version(load.stream)
        about = {"stream": load.stream, "version": load.applied.version}
        try:
            with phase(_log.info, "loading an adapter", quiet_s=USUALLY_BRIEF_S, **about):
                await self._engine.load(load, full=False)
                await self._engine.confirm(load)
        except asyncio.CancelledError:
            lease.abandon()  # the engine goes on reading
            raise

    def _users(self, name: str) -> list[Admission]:
        """Return the running requests that use a name. A request that began without a version uses the plain name."""
        if (found := self._versions.get(name)) is None:
            return []
        own = name if name != public_name(name) else ""
        running = (each for each in self._gate.running if found.stream in each.uses)
        return [each for each in running if getattr(each.uses[found.stream], "name", "") == own]

    def _unused(self) -> list[str]:
        return [name for name in self.retired() if not (self._versions[name].background or self._users(name))]

    async def _sweep(self) -> None:
        for name in self._unused():
            await self._unload(name)

    async def _unload(self, name: str) -> None:
        if background := self._versions[name].background:
            with contextlib.suppress(EngineRefusedError):
                await self._engine.abort_ids(background)
        await first(self._engine.unload_adapter(name), self._suspend_pause())
        del self._versions[name]

    async def _suspend_pause(self) -> Never:
        """Suspend a trainer's pause during a slow unload, as during a drain. Runs until cancelled.

        SGLang's unload waits for the adapter's aborted requests, which it ends only while it runs.
        """
        await asyncio.sleep(_STUCK_S)
        while not (self._engine.name == "sglang" and self._state.frozen):
            await self._gate.wait()
        self._gate.dispatch(events.draining(_UNLOADING, waits=True))
        try:
            if self._has_engine_lock:  # otherwise the poll that is now due does it
                await self._pauses.settle()
            while True:
                await self._gate.wait()
        finally:
            self._gate.dispatch(events.draining(_UNLOADING, waits=False))


def _order(version: VersionInfo) -> tuple[int, int]:
    return version.epoch, version.version
