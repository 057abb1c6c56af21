"""Update an engine whose process is started and stopped by the gateway's own process, as in `patchswarm serve`.

Knowing when the engine starts, and on which leased version, saves the full reload that any other new engine gets.

Invariant: from `engine_stopped` to `engine_started`, and once its turn to restart has come, the engine is down: the
gate admits no request, and no poll or update begins. Until that turn it serves, and takes no version that needs one.

Locking: the supervisor's task calls both. `engine_started` takes the engine lock while the supervisor holds its lease,
and releases the lease before it labels the engine. `engine_stopped` takes no lock, so it may run during an update.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from ...client.aio_client import AsyncLease
from ...client.errors import LocalError
from ...client.schemas import VersionInfo
from ..drivers.base import EngineAsleepError, EngineError, EngineGoneError, Load
from ..version_policy import Applied
from .follower import Follower
from .loader import VersionRefusedError
from .serving import identity
from .startup_files import StartupFiles
from .state_machine import MOVING, State
from .switch import UpdateReport
from .turns import Restart, Turns
from .updater import Updater

_log: Final = structlog.get_logger(__name__)
_POSTPONED: Final = 256
_TURN_S: Final = 10.0
"""How long a turn waits for the engine lock. After that, other engines may have taken its place, or failed."""


class _OffLimitsError(EngineAsleepError):
    """The supervisor is replacing the engine."""

    remedy = ""


class _NeedsRestartError(Exception):
    """Ends an update without a failure: the engine takes this version by a restart."""


class SupervisedUpdater(Updater):
    """Leaves the engine alone, except between `engine_started` and `engine_stopped`."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.loader.vet = self._vet
        self._files: StartupFiles | None = None
        self._postponed: deque[str] = deque(maxlen=_POSTPONED)
        """The manifests of the last versions that need a restart."""
        self.turns = Turns(self._gate, self.serving, self.attempts)
        self.serving.turn = self.turns.turn
        self.engine_stopped("it has not been started yet")

    def engine_stopped(self, why: str) -> None:
        """End all requests, and refuse new ones with this reason."""
        self.pauses.engine_stopped()
        self.serving.engine_stopped(why)

    async def engine_started(self, lease: AsyncLease, files: StartupFiles, holds: contextlib.AsyncExitStack) -> None:
        """Take over an engine that has started on a leased version, and release the lease by closing `holds`.

        If nothing shows that the engine holds that version, a full reload follows. Raises VersionRefusedError if the
        version does not fit the model, and EngineGoneError.
        """
        held = msgspec.convert(lease.info, VersionInfo, from_attributes=True)
        async with self.context.lock:
            began_s = time.monotonic()
            if self.context.machine.state is not State.REBUILT:  # an update may still be waiting for its files
                self.context.machine.state = State.IDLE
            self.attempts.engine_started()
            self.pauses.engine_started()
            self._files, self._gate.unsalted = files, False
            self._postponed.clear()
            try:
                lease.check()
                with contextlib.suppress(LocalError):  # the follower's own task has most likely heard the mode
                    await self.serving.model.look()
                self._tell_loader()
                await self.loader.adopt(Load(held.stream, self.context.group.path_of(lease), identity(held), None))
                reported = (await self.context.engine.running()).path
                doubts = await self.slots.latest_doubts(self.serving.model)
                await holds.aclose()  # only a successful release proves that the files did not change meanwhile
            except (VersionRefusedError, EngineGoneError):
                raise
            except (EngineError, LocalError) as error:
                self.serving.lose(f"the engine's own load of version {held.version} is not confirmed: {error.args[0]}")
            else:
                self.serving.loaded(self.serving.model, held, reported, doubts)
                self.switch.record(
                    UpdateReport(
                        held.stream,
                        held.version,
                        loads=0,
                        held_s=0.0,
                        drained_s=0.0,
                        paused_s=0.0,
                        method="start",
                        reason="the engine started on this version",
                        prepared_s=time.monotonic() - began_s,
                    )
                )
            self.turns.engine_started(identity(held), files.setup)
            self.serving.bring_up()

    async def wait_outdated(self) -> str:
        """Wait until a version needs a new engine and it is this one's turn, and drain it for `drain_s`. Return why."""
        restart = None
        while restart is None:
            await self.turns.wait()
            until_s = time.monotonic() + _TURN_S
            async with self.context.lock:  # an update that is running may make the restart needless
                if time.monotonic() < until_s and (restart := self.turns.current()):
                    self.serving.take_down(f"version {restart.version.version} needs a restart: {restart.change}")
        _log.info("draining the engine", reason=self.serving.down, requests=self._gate.active)
        await self._gate.drain(self.switch.drain_s)
        return self.serving.down

    @property
    def served(self) -> Applied | None:
        """The version of the model that requests get now."""
        return None if self._gate.blocked else self._gate.applied(self.serving.model.target.stream)

    @property
    def trouble(self) -> str:
        """Why nothing is served, unless that is on purpose: for an update, a drain, or somebody's sleep call."""
        fault = self.limits.overdue or self.serving.unhealthy
        if fault and not (self.serving.down or self.serving.suspended):
            return fault
        if self.attempts.target and not (self.attempts.failure or self.serving.engine_failure):
            return ""  # an update hashes the slots or traces the model, which can take longer than a restart is put off
        if self.switch.awaits_files and not self.serving.engine_failure:
            return ""  # a new engine would wait for the same rebuild
        on_purpose = self.serving.down or self.serving.suspended or self.context.machine.state in MOVING
        return "" if on_purpose else self._gate.blocked

    def _next(self, follower: Follower) -> VersionInfo | None:
        version = super()._next(follower)
        return None if version and version.manifest in self._postponed else version

    async def _try(self, follower: Follower, version: VersionInfo) -> None:
        try:
            await super()._try(follower, version)
        except _NeedsRestartError:
            self.attempts.target = None

    async def _first_stop(self, follower: Follower, version: VersionInfo) -> VersionInfo:
        """Make no stop while a restart is needed. It might need one too, and hide a later version that does not."""
        return version if self.turns.current() else await super()._first_stop(follower, version)

    async def _vet(self, load: Load) -> None:
        if not self.serving.down and self._files is not None:
            try:
                change, setup = await asyncio.to_thread(self._files.compare, Path(load.path))
            except OSError as error:
                raise LocalError(f"version {load.applied.version} cannot be read: {error}", remedy="") from None
            if change and not self.serving.down:
                self.turns.need(Restart(load.applied, setup, change))
                self._postponed.append(load.applied.manifest)
                raise _NeedsRestartError
        if self.serving.down:
            raise _OffLimitsError(self.serving.down)
