"""Pause and resume the engine, for an update and for a trainer.

Invariant: a resume is sent for every pause that this gateway begins, even for one whose call failed and one that lasts
until the gateway stops. A trainer's pause (a freeze) outlasts successful updates, which leave the engine paused.

Locking: `freeze` and `thaw` run in request handlers and take the engine lock. `resume_at_exit` runs after the
updater's tasks have ended and takes none. Callers of the other coroutines hold the lock.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import structlog

from ..drivers.base import Condition, EngineError, EngineRefusedError
from .context import UpdateContext
from .state_machine import Event, State

_log: Final = structlog.get_logger(__name__)

RESUMES: Final = 3
"""Attempts to resume the engine after an update."""
_LAST_RESUME_S: Final = 1.5


class PauseControl:
    """Tracks the pauses that this gateway is responsible for. Coroutines raise EngineError."""

    def __init__(self, context: UpdateContext) -> None:
        self._engine, self._gate = context.engine, context.gate
        self._machine, self._lock, self._limits = context.machine, context.lock, context.limits
        self._freeze: Callable[[], Awaitable[None]] | None = None
        """Pauses the engine as the trainer asked, until the trainer resumes it."""
        self._owes_resume = False
        """Whether the last pause failed, and may have taken effect all the same."""

    @property
    def frozen(self) -> bool:
        """Whether a trainer has paused the running requests."""
        return self._freeze is not None

    async def freeze(self, *, retract: bool) -> None:
        """Stop the running requests until `thaw`. With `retract`, they lose their KV cache.

        Updates go on, and leave the engine paused. Requests that an update has to drain run to their end first.
        """
        async with self._lock:
            self._freeze = self._engine.retract if retract else partial(self._engine.pause, idle=False, keep_cache=True)
            await self._freeze()

    async def thaw(self) -> None:
        """End a freeze."""
        if self.frozen:
            async with self._lock:
                await self._engine.resume()
                self._freeze = None

    async def pause(self, *, idle: bool, keep_cache: bool, drop_embeddings: bool = False) -> None:
        """Pause the engine for an update, after any flush that is due. On failure it keeps serving its weights."""
        try:
            if self._gate.unsalted:
                await self._engine.flush()
                self._gate.unsalted = False
            self._owes_resume = True
            await self._engine.pause(idle=idle, keep_cache=keep_cache)
            if drop_embeddings:
                await self._drop_embeddings()
        except EngineError:
            self._machine.take(Event.FAILED)
            self._owes_resume = True
            with contextlib.suppress(EngineError):  # the first error is the one to tell
                await self._engine.resume()
            raise
        self._owes_resume = False
        self._machine.take(Event.PAUSED)

    async def _drop_embeddings(self) -> None:
        try:
            await self._engine.drop_embeddings()
        except EngineRefusedError as error:
            _log.warning("clearing all of the engine's caches", reason=str(error))
            await self._engine.pause(idle=False)

    async def resume(self) -> None:
        """End an update's pause, or restore the trainer's freeze."""
        for left in reversed(range(RESUMES)):
            try:
                await (self._freeze or self._engine.resume)()
            except EngineError:
                if not left:
                    self._machine.take(Event.FAILED)
                    raise
            else:
                self._machine.take(Event.RESUMED)
                return

    async def without_own_pause(self, condition: Condition) -> Condition:
        """Return `condition`, paused only if somebody else paused the engine. End a pause whose call had failed."""
        if self.frozen:
            return replace(condition, paused=False)
        if condition.paused and self._owes_resume and not condition.asleep:
            await self._engine.resume()
            self._owes_resume = False
            return replace(condition, paused=False)
        return condition

    async def resume_at_exit(self) -> None:
        """Resume an engine that this gateway may have left paused. A failure is only logged."""
        if self.frozen or self._owes_resume or self._machine.state in {State.LOADING, State.RESUMING}:
            try:
                await asyncio.wait_for(self._engine.resume(), _LAST_RESUME_S)
            except (EngineError, TimeoutError) as error:
                _log.warning("resume not confirmed", reason=str(error) or "the engine is busy")

    def engine_stopped(self) -> None:
        """Forget the freeze, which ends with the engine's process, and close the calls that would delay its exit."""
        self._freeze = None
        self._limits.stop("the engine is being replaced")

    def engine_started(self) -> None:
        """Forget a failed pause of the previous process, and allow calls again."""
        self._owes_resume, self._limits.stopped = False, ""
