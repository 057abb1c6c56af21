"""Check that a pause lasts until its holder ends it, with the exceptions of docs/reference/trainer-calls.md."""

from __future__ import annotations

import asyncio

from ..request import Request
from ..scenario import Trouble
from .evidence import NOTICE_S, Evidence


class PauseRules:
    """The holders say here when their pause is binding."""

    def __init__(self, seen: Evidence) -> None:
        self.trainer_since_s = 0.0
        self.trainer_until_s = 0.0
        """When the pause that the gateway has confirmed to the trainer may expire."""
        self.other_holds = False
        """Whether the gateway has had time to notice that somebody else has paused the engine."""
        self._seen = seen
        self._stopping = asyncio.Event()
        self._draining_s: float | None = None
        """When an update last had a reason to let the stopped requests run."""

    def confirmed(self, until_s: float, stopping: asyncio.Event) -> None:
        """The gateway has answered a trainer's pause with 200. Once it is `stopping`, it lets its requests finish."""
        self.trainer_since_s, self.trainer_until_s, self._stopping = self._seen.now_s, until_s, stopping
        self.resuming()

    def arrived(self, request: Request) -> None:
        """New requests are held, even by the next gateway."""
        if self._seen.now_s < self.trainer_until_s:
            self._seen.fail("trainer's pause", f"request {request.number} has reached the engine")

    def resuming(self) -> None:
        """Note whether a drain explains why the engine runs."""
        if self._seen.now_s < self.trainer_until_s:
            self._draining_s = self._seen.now_s if self._may_drain() else None

    def touched(self, how: str) -> None:
        """The gateway must leave an engine alone that somebody else holds."""
        if self.other_holds:
            self._seen.fail("another's pause", f"the gateway has {how} the engine")

    def writing(self) -> None:
        """Weights change only in a pause, unless somebody else or a restart has ended it.

        A generic engine has no pause, so it must have no client's request.
        """
        seen, excuses = self._seen, {Trouble.OTHER_PAUSES, Trouble.ENGINE_RESTARTS, Trouble.GATEWAY_RESTARTS}
        if (engine := seen.engine()) and not (engine.paused or seen.faults.suffered & excuses):
            is_idle = not any(each.request is not None and each.call.is_open for each in engine.running)
            if not (is_idle and seen.world.scenario.engine == "openai"):
                seen.fail("update's pause", "weights change while the engine runs")

    def generated(self, request: Request) -> None:
        """A stopped request runs only while an update drains."""
        seen = self._seen
        if seen.now_s >= self.trainer_until_s or request.ended_s is not None or self._stopping.is_set():
            return
        if self._may_drain():
            self._draining_s = seen.now_s
            seen.world.reached["drain in a trainer's pause"] += 1
        elif self._draining_s is None or seen.faults.calm_s(self._draining_s) > NOTICE_S:
            seen.fail("trainer's pause", f"request {request.number} has got a token")

    def _may_drain(self) -> bool:
        seen, served = self._seen, self._seen.served()
        streams = seen.world.scenario.streams
        return any(
            seen.may_drain(each, stream, served.get(stream, 0)) for each in seen.admitted() for stream in streams
        )
