"""Update an engine whose process is started and stopped by the gateway's own process, as in `patchswarm serve`.

Knowing when the engine starts, and on which leased version, saves the full reload that any other new engine gets.

Invariant: from `engine_stopped` to `engine_started`, and once its turn to restart has come, the engine is down: the
gate admits no request, and no update begins. Until that turn it serves, and takes no version that needs one.

Locking: the supervisor's task calls both. `engine_started` takes both locks while the supervisor holds its lease, and
releases the lease before it labels the engine. `engine_stopped` takes no lock, so it may run during an update.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from ....protocol.gossip.turns import Restart
from ...client.aio_client import AsyncLease
from ...client.lease import REATTACH_S
from ...ipc.errors import LocalError
from ...ipc.schemas import VersionInfo
from ...runtime.threads import first
from ..core import events
from ..core.state import Fault
from ..drivers.base import EngineError, EngineGoneError, Load, RestartNeededError
from ..errors import GroupNotReadyError
from ..version_policy import Applied, identity
from .group_lease import DAEMON_DOWN
from .loader import VersionRefusedError
from .startup_files import StartupFiles
from .switch import MoveInfo, PutOffError
from .updater import Updater

_log: Final = structlog.get_logger(__name__)
_TURN_S: Final = 10.0
"""How long a turn waits for the model lock. After that, other engines may have taken its place, or failed."""


class SupervisedUpdater(Updater):
    """Leaves the engine alone, except between `engine_started` and `engine_stopped`."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.loader.vet = self._vet
        self._files: StartupFiles | None = None
        self._unusable, self._why_unusable = asyncio.Event(), ""
        self.engine_stopped("it has not been started yet")

    def engine_stopped(self, why: str, *, planned: bool = False) -> None:
        """End all requests, and refuse new ones with this reason. A `planned` stop fails no update."""
        self.limits.stop("the engine is being replaced")  # open calls would delay its exit
        self.gate.dispatch(events.stopped(why, planned=planned))

    async def engine_started(
        self, lease: AsyncLease, files: StartupFiles, holds: contextlib.AsyncExitStack, least: VersionInfo | None = None
    ) -> None:
        """Take over an engine that has started on a leased version, and release the lease by closing `holds`.

        If the files were behind, `least` is the version that the engine has to reach before it serves.
        If nothing shows that the engine holds that version, a full reload follows. Raises VersionRefusedError if the
        version does not fit the model, and EngineGoneError.
        """
        held = msgspec.convert(lease.info, VersionInfo, from_attributes=True)
        held = msgspec.structs.replace(held, format=self.context.model.view.format_of(held.manifest))
        async with self.context.model_lock, self.context.engine_lock:
            began_s, model = time.monotonic(), self.context.model
            self.gate.dispatch(events.started(self.state.why(Fault.DOWN) or "it is starting"))
            self._files, self.limits.stopped = files, ""
            self._unusable.clear()
            try:
                with contextlib.suppress(*DAEMON_DOWN):
                    lease.check()
                with contextlib.suppress(LocalError):  # the follower's own task has most likely heard the mode
                    await model.look()
                path = self.context.group.path_of(lease)
                load = Load(held.stream, path, identity(held), None, on_demand=model.view.on_demand)
                await self.loader.adopt(load, self.pauses.for_update)
                reported = (await self.context.engine.running()).path
                await self._aim(least or held)
                doubts = await self.slots.latest_doubts(model)
                await _release(lease, holds)
            except (VersionRefusedError, EngineGoneError):
                raise
            except (EngineError, LocalError) as error:
                why = f"the engine's own load of version {held.version} is not confirmed: {error.args[0]}"
                self.gate.dispatch(events.lost(held.stream, why))
            else:
                self.slots.label(held, reported, doubts)
                why, checked_s = "the engine started on this version", time.monotonic() - began_s
                self.switch.record(MoveInfo(held.stream, held.version, 0, 0.0, 0.0, 0.0, "start", why, checked_s))
            self.state.restarts.started(identity(least or held).order, files.setup, time.monotonic())
            self.turns.end_settings_restart()
            self.gate.dispatch(events.diagnosed(Fault.DOWN))

    async def wait_outdated(self) -> str:
        """Wait until a version needs a restart and it is this engine's turn, then drain for `drain_s`.

        Return the reason. An engine that can serve nothing until it restarts waits for no turn.
        """
        return await first(self._drain_in_turn(), self._drain_once_unusable())

    async def _drain(self, why: str) -> str:
        _log.info("draining the engine", reason=why, requests=self.gate.active)
        await self.gate.take_down(why, self.switch.drain_s)
        return why

    async def _drain_in_turn(self) -> str:
        while True:
            await self.turns.wait()
            until_s = time.monotonic() + _TURN_S
            async with self.context.model_lock:  # an update that is running may make the restart needless
                if time.monotonic() < until_s and (restart := self.state.needed_restart()):
                    break
        return await self._drain(f"version {restart.order[1]} needs a restart: {restart.change}")

    async def _drain_once_unusable(self) -> str:
        await self._unusable.wait()
        return await self._drain(self._why_unusable)

    def _note_failure(self, version: VersionInfo, error: EngineError | GroupNotReadyError | LocalError) -> None:
        super()._note_failure(version, error)
        if isinstance(error, RestartNeededError):
            self._why_unusable = f"version {version.version} needs a restart: {error.args[0]}"
            self.gate.dispatch(events.out_of_reach())
            self._unusable.set()

    async def may_restart_with(self, flags: str, rank: str = "") -> bool:
        """Return whether to restart now for these declared flags or for an adapter's `rank`. Call this repeatedly.

        An engine that still serves a stream takes its turn, and stops only for settings that are worth it.
        """
        serves = any(each.applied and not self.gate.refusal(name) for name, each in self.state.streams.items())
        self.settings.awaits_restart = bool(flags) and (not serves or self.settings.is_worth_a_stop)
        if self.settings.awaits_restart or rank:
            return await self.turns.begin_settings_restart(rank or flags, serves=serves)
        self.turns.end_settings_restart()
        return False

    @property
    def served(self) -> Applied | None:
        """The version of the model that requests get now."""
        return None if self.state.blocked else self.state.model.applied

    async def _vet(self, load: Load, found: str) -> None:
        if not self.state.why(Fault.DOWN) and self._files is not None:
            try:
                change, setup = await asyncio.to_thread(self._files.compare, Path(load.path))
            except OSError as error:
                raise LocalError(f"version {load.applied.version} cannot be read: {error}", remedy="") from None
            if (change := change or found) and not self.state.why(Fault.DOWN):
                restart = Restart(load.applied.order, load.applied.manifest, setup, change)
                self.gate.dispatch(events.restart_needed(restart))
                if found:  # a backlog shows changed files, but not such tensors
                    self.gate.dispatch(events.out_of_reach())
                self.turns.end_reload(load.stream)
                raise PutOffError
        if self.state.why(Fault.DOWN):
            raise PutOffError


async def _release(lease: AsyncLease, holds: contextlib.AsyncExitStack) -> None:
    """Release a lease, retrying while the daemon is down.

    Only a successful release proves that the files did not change. A lease outlasts a restart of the daemon.
    """
    with contextlib.suppress(*DAEMON_DOWN):
        return await holds.aclose()
    while True:
        await asyncio.sleep(REATTACH_S)
        with contextlib.suppress(*DAEMON_DOWN):
            return await lease.release()
