"""Avoid reloading an engine if the signed sums show that damage in its host's files has not reached it.

Invariant: from a doubt until its verdict, the engine generates, but none of its output leaves the gateway. Weights that
the sums do not verify are unknown, which ends those requests and flushes the prefix cache.

Locking: a check holds the engine lock, so the weights stay as they are. It does not take the model lock, because the
update that has it may be waiting for the requests whose output is held back.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

import structlog

from ....engines.plugin_protocol import Forget, Reply
from ....ipc.errors import LocalError
from ....ipc.schemas import VersionInfo
from ...admission import Admission
from ...core import events
from ...drivers.base import EngineAnswerError, EngineError
from ...errors import EngineUnavailableError, GroupNotReadyError
from ...version_policy import Applied
from ..context import UpdateContext
from .slot_health import SlotHealth

_log: Final = structlog.get_logger(__name__)

_STALLS: Final = 2
"""How many stall limits the workers get to fetch the sums and build their tables."""


class DoubtCheck:
    """Resolves the doubts about one engine's model. `run` is its task.

    `unproven()` returns the running requests that have used weights for which the present ones cannot vouch.
    """

    def __init__(self, context: UpdateContext, slots: SlotHealth, unproven: Callable[[], list[Admission]]) -> None:
        self._context, self._gate, self._state = context, context.gate, context.gate.state
        self._slots, self._unproven = slots, unproven
        self._damaged: VersionInfo | None = None

    async def run(self) -> None:
        """Check the engine whenever a daemon's doubt awaits that, until cancelled."""
        while True:
            if "daemon" not in self._state.doubters:
                await self._gate.wait()
                continue
            async with self._context.engine_lock:
                if applied := self._state.model.applied:
                    await self._decide(applied)
                self._slots.check_doubts()

    async def _decide(self, applied: Applied) -> None:
        tracker = self._context.model.doubts
        if not (doubts := tracker.all_against(applied)):
            return
        names = tuple(sorted({name for doubt in doubts for name in doubt.tensors or ()}))
        tensors = None if any(doubt.tensors is None for doubt in doubts) else names
        why = f"version {applied.version} is in doubt: {doubts[0].reason}"
        try:
            await self._prove(applied, tensors)
        except EngineError as error:
            if self._state.model.applied is applied:
                self._gate.dispatch(events.lost(self._state.model.name, f"{why}, and {error.args[0]}", flush=True))
            return
        if self._state.model.applied is applied:
            tracker.vouch(doubts)
            if tensors != ():
                self._gate.cut(self._unproven(), EngineUnavailableError(why))
            _log.info("doubt cleared by the signed sums", stream=self._state.model.name, version=applied.version)

    async def check_old_files(self) -> None:
        """Check an engine before it catches up and serves, if it has loaded older files that were not hashed for it.

        Raises WeightsDifferError or another EngineError.
        """
        model = self._state.model
        if model.catches_up and self._slots.is_as_loaded and self._state.uses_sums:
            async with self._context.engine_lock:
                if model.applied:
                    with contextlib.suppress(EngineAnswerError):  # an older plugin has only the verification passes
                        await self._prove(model.applied, ())
                    self._slots.is_as_loaded = False

    async def second_opinion(self, version: VersionInfo, replies: list[Reply]) -> list[Reply]:
        """Return the replies to a comparison with files.

        If the sums show that the files are wrong, return theirs instead.

        The caller holds the model lock, and calls `repair` after its lease has ended.
        """
        names, applied = {name for reply in replies for name in reply.mismatched}, self._state.model.applied
        if not (names and applied and self._slots.may_clear):
            return replies
        differs = events.compared(
            "files", f"tensor {min(names)!r} in the engine differs from version {version.version}"
        )
        self._gate.dispatch(events.doubted("files", is_open=True))
        try:
            async with self._context.engine_lock:
                replies = await self._prove(applied, tuple(sorted(names)))
            self._damaged = version
            self._gate.dispatch(events.doubted("files", is_open=False))
            _log.error("the version's files differ from the signed sums", version=version.version, tensor=min(names))
        except EngineError:
            self._gate.dispatch(differs)
            with contextlib.suppress(EngineError):
                await self._context.engine.call_plugin(Forget())
        except BaseException:
            self._gate.dispatch(differs)
            raise
        return replies

    async def repair(self) -> None:
        """Have the daemons repair the files that `second_opinion` found wrong, without waiting for their own check."""
        version, self._damaged = self._damaged, None
        if version is not None:
            with contextlib.suppress(GroupNotReadyError, LocalError):
                await self._context.group.repair(version)

    async def _prove(self, applied: Applied, tensors: tuple[str, ...] | None) -> list[Reply]:
        stall_s = _STALLS * self._context.limits.stall_s
        return await self._context.loader.clear_doubt(self._state.model.name, applied, tensors, stall_s)
