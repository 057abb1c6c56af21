"""Schedule the passes in which an engine's workers compare every parameter with the served version.

A pass is a run of short slices, and the engine generates between them. The slices come in one burst per period and are
not spread over it, because the first lease on each version can cost the daemon a hash of the whole model.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from ....engines.plugin_protocol import Reply

_REST: Final = 3.0
"""The engine generates for this many times a slice's duration before the next slice."""
_LATE_REST: Final = 0.25
_MARGIN: Final = 0.9


class VerificationInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of the comparison of the engine's parameters with its version."""

    period_s: float = 0.0
    """The time between passes, or 0 if passes run only on request."""
    completed_at: float | None = None
    """Unix time at which the last pass ended without a mismatch."""
    version: int | None = None
    """The version that was served then."""
    duration_s: float = 0.0
    elements: int = 0
    """How many elements that pass compared, on all ranks together."""
    unchecked: int = 0
    """The most tensors that it could not compare on one rank."""
    progress: float | None = None
    """The completed share of the pass that is running."""
    passes: int = 0
    mismatches: int = 0
    """Passes that found a difference, after which the engine was reloaded."""
    last_mismatch: str = ""
    problem: str = ""
    """Why the last slice could not run."""


class Verification:
    """The state and the schedule of the passes. It does no I/O."""

    def __init__(self, period_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self.info = VerificationInfo(period_s=period_s)
        self.name = ""
        """Identifies the running pass to the workers; "" between passes."""
        self._clock = clock
        self._due_s = clock() + period_s / 2
        self._began_s = 0.0

    @property
    def wait_s(self) -> float:
        """Seconds until a slice is due."""
        return 0.0 if self.name else max(0.0, self._due_s - self._clock())

    @property
    def late(self) -> bool:
        """Whether a slice is due and, at this pace, the pass would take more than half of the period."""
        elapsed_s = self._clock() - (self._began_s if self.name else self._due_s)
        return elapsed_s > (self.info.progress or 0.0) * self.info.period_s / 2

    @property
    def starved(self) -> bool:
        """Whether the pass is late and its last slice could not run."""
        return bool(self.info.period_s and self.info.problem and self.late)

    def rest_s(self, slice_s: float) -> float:
        """Return how long the engine generates after a slice of this duration."""
        return slice_s * (_LATE_REST if self.late else _REST)

    def begin(self) -> None:
        """Start a pass, in place of any that is running."""
        self.name, self._began_s = uuid.uuid4().hex, self._clock()
        self._note(progress=0.0)

    def abandon(self) -> None:
        """End the running pass without a result."""
        self.name = ""
        self._note(progress=None)

    def hurry(self) -> None:
        """Make the next pass due now."""
        self._due_s = self._clock()

    def postpone(self, problem: str) -> None:
        """Record why a slice could not run."""
        self._note(problem=problem)

    def record(self, version: int, replies: Sequence[Reply]) -> None:
        """Record the workers' replies to a slice. A mismatch ends the pass, and the next starts after half a period."""
        info, now_s = self.info, self._clock()
        if mismatched := [name for reply in replies for name in reply.mismatched]:
            self.name, self._due_s = "", now_s + info.period_s / 2
            self._note(progress=None, problem="", mismatches=info.mismatches + 1, last_mismatch=mismatched[0])
        elif shares := [reply.compared / max(1, reply.elements) for reply in replies if reply.pending]:
            self._note(progress=min(shares), problem="")
        else:
            duration_s = now_s - self._began_s
            # Even if the next pass is twice as slow, no element waits for longer than the period.
            self.name, self._due_s = "", self._began_s + _MARGIN * info.period_s - duration_s
            self._note(
                completed_at=time.time(),
                version=version,
                duration_s=duration_s,
                elements=sum(reply.elements for reply in replies),
                unchecked=max(reply.repacked for reply in replies),
                progress=None,
                passes=info.passes + 1,
                problem="",
            )

    def _note(self, **changes: object) -> None:
        self.info = msgspec.structs.replace(self.info, **changes)
