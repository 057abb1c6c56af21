"""Track which restart a supervised engine needs and how the last one ended, and wait for its turn in the fleet.

Invariant: only a version that this host has vetted makes a restart necessary. The fleet decides no more than when.

Locking: none. Only `wait` awaits, and it reads the state again after each await.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from dataclasses import dataclass
from typing import Final

import structlog

from ....protocol.gossip.turns import Limits, TurnQueue
from ....protocol.wire.manifest import MAX_CAUSE, Phase
from ...client.errors import LocalError, UnknownRouteError
from ...client.fleet import Turn
from ..core.state import Fault
from ..version_policy import Applied
from .context import UpdateContext

_log: Final = structlog.get_logger(__name__)

POLL_S: Final = 1.0
RETRY_S: Final = 600.0
"""The wait after a second failure with one setup. Each further failure doubles it."""


@dataclass(frozen=True, slots=True)
class Restart:
    """The newest version that needs a restart, the digest of its setup, and what it changes."""

    version: Applied
    setup: str
    change: str


@dataclass(frozen=True, slots=True)
class _Failure:
    restart: Restart
    cause: str
    count: int
    at_s: float


class Turns:
    """One engine's part in the fleet's turns."""

    def __init__(self, context: UpdateContext) -> None:
        self.needed: Restart | None = None
        self.waiting = ""
        """Why an engine that still serves does not restart yet for a version that needs it."""
        self._context, self._gate, self._state = context, context.gate, context.gate.state
        self._id = secrets.token_hex(8)
        self._setup = ""
        """That of the last engine that has started."""
        self._unconfirmed: Restart | None = None
        """The restart for which that engine started, until its weights are confirmed. That may take a reload."""
        self._failure: _Failure | None = None
        self._news = asyncio.Event()
        self.configure(25, 3600.0)

    def configure(self, percent: int, start_timeout_s: float) -> None:
        """Set the share of the engines that restart at a time. A restart also drains, and may rebuild the files."""
        self._limits = Limits(percent, 2 * start_timeout_s)

    def need(self, restart: Restart) -> None:
        """Note that a version needs a restart."""
        if self.needed is None or restart.version.order > self.needed.version.order:
            self.needed = restart
            self._news.set()

    def engine_started(self, version: Applied, setup: str) -> None:
        """Note how a restart has ended. An engine that starts on an older version than was needed has fallen back."""
        tried = self.needed or self._unconfirmed
        if tried and version.order < tried.version.order:
            self._fail(tried, self._refusal(tried) or "the engine did not start")
            tried = None
        self.needed, self._unconfirmed, self._setup = None, tried, setup
        self._note_success()

    def turn(self) -> Turn:
        """Return what the other engines are told."""
        self._note_success()
        needed, phase = self.needed or self._unconfirmed, Phase.RUNNING
        if needed and (self._gate.restarting or not self.needed):
            phase = Phase.RESTARTING
            if cause := self._refusal(needed):
                self._fail(needed, cause)
        elif needed and not (Fault.SUSPENDED in self._state.faults or self._backs_off(needed)):
            phase = Phase.WAITING
        return Turn(
            stream=self._state.model.name,
            id=self._id,
            phase=phase,
            setup=needed.setup if needed and phase is not Phase.RUNNING else self._setup,
            failed=self._failure.restart.setup if self._failure else "",
            cause=self._failure.cause if self._failure else "",
        )

    async def wait(self) -> None:
        """Return once a restart is needed and it is this engine's turn. Meanwhile, say why the engine is behind."""
        queue, told = None, ""
        try:
            while True:
                self._news.clear()
                if (needed := self.current()) is None:
                    queue, why = None, ""
                elif Fault.SUSPENDED in self._state.faults:
                    queue, why = None, "waits until the engine is woken up or resumed"
                elif self._state.model.applied is None:
                    return  # it has no weights to go on with
                elif self._failure and self._backs_off(needed):
                    queue, why = None, f"that failed here: {self._failure.cause}"
                else:
                    if queue is None:
                        queue = TurnQueue(self._limits, time.monotonic())
                        self._gate.changed()  # the registration is sent at once
                    if not (why := await self._delay(queue)) and needed is self.current():
                        return
                text = f"version {needed.version.version} needs a restart, and {why}" if needed and why else ""
                self.waiting = text
                if needed and why and why != told:
                    _log.info("restart postponed", reason=text, change=needed.change)
                told = why
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S if needed else None):
                        await self._news.wait()
        finally:
            self.waiting = ""

    def current(self) -> Restart | None:
        """Return the restart that is needed, unless the engine has since taken a later version without one."""
        applied = self._state.model.applied
        if self.needed and applied and applied.order > self.needed.version.order:
            self.needed = None
        return self.needed

    async def _delay(self, queue: TurnQueue) -> str:
        if self._limits.percent >= 100:
            return ""
        try:
            listed = await self._context.model.turns()
        except UnknownRouteError:
            return ""  # a daemon of an earlier release knows of no other engine
        except LocalError:
            return "waits for the daemon"  # without which no engine can start
        fleet = {bytes.fromhex(node): [each.state for each in turns] for node, turns in listed.nodes.items()}
        return queue.delay(self.turn().state, fleet, listed.lag_s, time.monotonic())

    def _note_success(self) -> None:
        if self._state.model.applied:
            self._unconfirmed = None
            if self._failure and self._failure.restart.setup == self._setup:
                self._failure = None

    def _refusal(self, needed: Restart) -> str:
        """Return why the engine did not start on the needed version or a later one, or ""."""
        first = needed.version.order
        later = [each.manifest for each in self._context.model.known if (each.epoch, each.version) >= first]
        refused = self._state.refusals(self._state.model.name)
        return next(filter(None, map(refused.get, [needed.version.manifest, *later])), "")

    def _fail(self, restart: Restart, cause: str) -> None:
        last = self._failure if self._failure and self._failure.restart.setup == restart.setup else None
        count = (last.count + (last.restart is not restart)) if last else 1
        text = "".join(each if each.isprintable() else " " for each in cause[:MAX_CAUSE])
        self._failure = _Failure(restart, text, count, time.monotonic())

    def _backs_off(self, needed: Restart) -> bool:
        """A later version may mend what failed, so one is tried at once. Trying each would keep the engine down."""
        if (last := self._failure) is None or last.restart.setup != needed.setup:
            return False
        doublings = last.count - (needed.version.order > last.restart.version.order)
        return doublings > 0 and time.monotonic() < last.at_s + RETRY_S * 2 ** (doublings - 1)
