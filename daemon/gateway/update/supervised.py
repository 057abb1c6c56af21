"""Update an engine whose process is started and stopped by the gateway's own process, as in `patchswarm serve`.

Knowing when the engine starts, and on which leased version, saves the full reload that any other new engine gets.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from ...client.aio_client import AsyncLease
from ...client.errors import LocalError
from ...client.schemas import VersionInfo
from ..drivers.base import EngineAsleepError, EngineError, EngineGoneError, Load
from ..errors import EngineUnavailableError
from ..version_policy import Applied
from .loader import VersionRefusedError
from .startup_files import StartupFiles
from .state_machine import MOVING, Machine
from .updater import Updater, UpdateReport

_log: Final = structlog.get_logger(__name__)
_POLL_S: Final = 0.05


class _OffLimitsError(EngineAsleepError):
    """The supervisor is replacing the engine."""

    remedy = ""


class SupervisedUpdater(Updater):
    """Leaves the engine alone, except between `engine_started` and `engine_stopped`."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.loader.vet = self._vet
        self._down = ""
        """Why the engine must be left alone, or ""."""
        self._files: StartupFiles | None = None
        self._outdated = asyncio.Event()
        self.engine_stopped("it has not been started yet")

    async def look(self) -> None:
        """Ask the engine what it holds, unless it is being replaced."""
        if not self._down:
            await super().look()
        if self._down:  # also if that began during the look
            self._close(self._down)

    def engine_stopped(self, why: str) -> None:
        """End all requests, and refuse new ones with this reason."""
        self._lost, self._suspended, self._frozen = "", False, None
        self._close(why)
        self._gate.forget(*(follower.target.stream for follower in self.followers))
        self._gate.cut_all(EngineUnavailableError(f"the engine is not available: {why}"))

    async def engine_started(self, lease: AsyncLease, files: StartupFiles, holds: contextlib.AsyncExitStack) -> None:
        """Take over an engine that has started on a leased version, and release the lease by closing `holds`.

        If nothing shows that the engine holds that version, a full reload follows. Raises VersionRefusedError if the
        version does not fit the model, and EngineGoneError.
        """
        held = lease.info
        applied = Applied(held.epoch, held.version, held.manifest, held.label)
        async with self._busy:
            began_s = time.monotonic()
            self.machine, self.failure, self.target, self._retry_at_s = Machine(), "", None, 0.0
            self._files, self._owes_resume, self._gate.unsalted = files, False, False
            self._refused.clear()
            self._outdated.clear()
            try:
                lease.check()
                await self.loader.adopt(Load(held.stream, held.path, applied, None))
                path = (await self._engine.running()).path
                doubts = await self._latest_doubts(self._model())
                await holds.aclose()  # only a successful release proves that the files did not change meanwhile
            except (VersionRefusedError, EngineGoneError):
                raise
            except (EngineError, LocalError) as error:
                self._lose(f"the engine's own load of version {held.version} is not confirmed: {error.args[0]}")
            else:
                self._lost = ""
                self._applied(self._model(), msgspec.convert(held, VersionInfo, from_attributes=True), path, doubts)
                self._record(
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
            self._down = self.engine_failure = ""
            self._settle()
            self.wake()

    async def wait_outdated(self) -> str:
        """Wait until a version needs a new engine and the running requests have ended, or `drain_s`. Return why."""
        await self._outdated.wait()
        until_s = time.monotonic() + self._drain_s
        while self._gate.active and time.monotonic() < until_s:  # noqa: ASYNC110 -- the gate has no event for it
            await asyncio.sleep(_POLL_S)
        return self._down

    @property
    def served(self) -> Applied | None:
        """The version of the model that requests get now."""
        return None if self._gate.blocked else self._gate.applied(self._model().target.stream)

    @property
    def trouble(self) -> str:
        """Why nothing is served, unless that is on purpose: for an update, a drain, or somebody's sleep call."""
        return "" if self._down or self._suspended or self.machine.state in MOVING else self._gate.blocked

    async def _vet(self, load: Load) -> None:
        if not self._down and self._files is not None:
            try:
                change = await asyncio.to_thread(self._files.change_in, Path(load.path))
            except OSError as error:
                raise LocalError(f"version {load.applied.version} cannot be read: {error}", remedy="") from None
            if change and not self._down:
                self._close(f"version {load.applied.version} needs a restart: {change}")
                self._outdated.set()
                _log.info("draining the engine", reason=self._down, requests=self._gate.active)
        if self._down:
            raise _OffLimitsError(self._down)

    def _close(self, why: str) -> None:
        """Refuse new requests. The supervisor logs why."""
        self._down = self.engine_failure = why
        if self._gate.blocked != (blocked := f"the engine is not available: {why}"):
            self._gate.block(blocked)
