"""Collect what the rules may know of one host."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from patchswarm.daemon.gateway.status import Status

from ..daemon import Daemon
from ..engine import Engine
from ..faults import Faults
from ..request import Request
from ..scenario import MODEL, Trouble
from ..world import World

NOTICE_S: Final = 3.0
"""How long an unhindered gateway may take to notice something and to act. It polls once a second."""
_FLUSHING: Final = frozenset(
    {Trouble.BIT_FLIPS, Trouble.DAMAGED_FILES, Trouble.OTHER_PAUSES, Trouble.FAILED_WRITES, Trouble.GATEWAY_RESTARTS}
)


@dataclass(kw_only=True)
class Evidence:
    """The engine and the status are None while their process is down."""

    name: str
    world: World
    faults: Faults
    engine: Callable[[], Engine | None]
    status: Callable[[], Status | None]
    daemons: list[Daemon] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    has_unkeyed: bool = False
    """Whether a request of a kind that takes no cache key has been forwarded since the last idle flush."""

    @property
    def now_s(self) -> float:
        """The simulated time."""
        return self.world.loop.now_s

    def fail(self, rule: str, detail: str) -> None:
        """End the run."""
        self.world.fail(rule, f"{self.name}: {detail}")

    def served(self) -> dict[str, int]:
        """Return the versions that the status names, by stream."""
        status = self.status()
        return {each.stream: each.applied.version for each in status.streams if each.applied} if status else {}

    def may_drain(self, request: Request, stream: str, served: int) -> bool:
        """Return whether the manual lets a stream's next update, from version `served`, wait for a request."""
        newer = self.world.versions[stream][served + 1 :]
        if self.has_unkeyed or self.faults.suffered & _FLUSHING or (stream == MODEL and self.world.scenario.quiesce):
            return bool(newer)
        if stream != MODEL:  # only for room, which a version of any adapter may have to make
            return bool(newer) and request.stream != MODEL and self.world.scenario.is_short_of_room
        return request.stream == stream and any(not request.accepts(each.number) for each in newer)

    def admitted(self) -> list[Request]:
        """Return the requests that have reached the engine, and that the gateway may still count as running."""
        return [
            each
            for each in self.requests
            if each.generation and (each.ended_s is None or self.faults.calm_s(each.ended_s) < 0.5)
        ]
