"""Send the pause or the resume that the state asks for. Nothing else pauses or resumes the engine."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

import structlog

from ..core import events
from ..core.state import RUNNING, Fault, Pause
from ..drivers.base import EngineError, EngineRefusedError
from .context import UpdateContext

_log: Final = structlog.get_logger(__name__)

RESUMES: Final = 3
"""The number of immediate attempts to resume the engine. After them, each poll tries again."""
_LAST_RESUME_S: Final = 1.5


class PauseControl:
    """Pauses and resumes the engine.

    Methods raise EngineError, and all but `for_trainer` and `at_exit` need the engine lock.
    """

    def __init__(self, context: UpdateContext) -> None:
        self._engine, self._lock = context.engine, context.engine_lock
        self._gate, self._state = context.gate, context.gate.state

    async def settle(self) -> None:
        """Bring the engine to the pause that its holders want."""
        while pause := self._state.owed:
            try:
                await self._send(pause)
            except (EngineError, asyncio.CancelledError) as error:
                rejected = isinstance(error, EngineRefusedError) and error.unauthorized
                self._gate.dispatch(events.pause_sent(pause, str(error) or "the call was cancelled", rejected=rejected))
                raise
            self._gate.dispatch(events.pause_sent(pause))

    async def _send(self, pause: Pause) -> None:
        if pause.holder == "trainer" and not pause.keep_cache:
            return await self._engine.retract()
        if pause != RUNNING:
            return await self._engine.pause(idle=pause.idle, keep_cache=pause.keep_cache)
        for _ in range(RESUMES - 1):
            with contextlib.suppress(EngineError):
                return await self._engine.resume()
        return await self._engine.resume()

    @contextlib.asynccontextmanager
    async def for_update(
        self, *, idle: bool = False, keep_cache: bool = False, flush: bool = False
    ) -> AsyncIterator[None]:
        """Keep the engine paused in the block. A resume that fails is a fault of the engine, and is not raised."""
        self._gate.dispatch(events.held("update", Pause("update", idle, keep_cache)))
        try:
            if flush:
                await self.flush()
            await self.settle()
            yield
        finally:
            self._gate.dispatch(events.held("update", None))
            if not ((task := asyncio.current_task()) and task.cancelling()):  # `at_exit` has a time limit
                with contextlib.suppress(EngineError):
                    await self.settle()

    async def clear_caches(self) -> None:
        """Turn an update's pause into one that keeps no cache."""
        self._gate.dispatch(events.held("update", Pause("update")))
        await self.settle()

    async def flush(self) -> None:
        """Empty the prefix cache of an idle engine."""
        unsalted = self._state.unsalted
        self._gate.dispatch(events.cached(None))  # first, so that a request that enters meanwhile counts
        try:
            await self._engine.flush()
        except EngineError:
            self._gate.dispatch(events.cached(unsalted))
            raise

    async def for_trainer(self, pause: Pause) -> None:
        """During a trainer's pause, stop the running requests or let them go on. Return when the engine has done so."""
        if "trainer" in self._state.holds and (self._state.frozen or pause != RUNNING or self._state.why(Fault.PAUSED)):
            self._gate.dispatch(events.held("trainer", pause))
            while True:
                async with self._lock:
                    await self.settle()
                if not (self._state.frozen and self._state.draining):
                    return
                await self._gate.wait()

    async def at_exit(self) -> None:
        """Resume an engine that this gateway may have left paused. A failure is only logged."""
        self._gate.dispatch(events.held("trainer", None))
        try:
            await asyncio.wait_for(self.settle(), _LAST_RESUME_S)
        except (EngineError, TimeoutError) as error:
            _log.warning("the engine did not confirm the resume", reason=str(error) or "the engine is busy")
