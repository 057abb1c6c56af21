"""Track one rank's progress in a verification pass, which compares all its parameters with their version."""

from __future__ import annotations

import math
import time
from typing import Final

from ..placement.layout import Checkpoint
from ..placement.parameter_patcher import WeightMap
from ..placement.verification import THREADS
from ..plugin_protocol import Reply

SLICE_S: Final = 0.05
STEP_ELEMENTS: Final = 1 << 24
_MAX_NAMED: Final = 20


class Comparison:
    """One verification pass. It continues across updates, and restarts only if the set of direct tensors changes."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._direct: object = None
        self._cursor = self._compared = self._total = 0
        self._done = False

    def advance(self, weights: WeightMap, checkpoint: Checkpoint, *, sliced: bool) -> Reply:
        """Compare one slice, or all that is left. The reply is `pending` until the pass is complete."""
        if weights.direct is not self._direct and weights.direct != self._direct:
            self._cursor, self._compared, self._done = 0, 0, False
        self._direct = weights.direct
        mismatched: set[str] = set()
        until_s = time.monotonic() + (SLICE_S if sliced else math.inf)
        while not self._done:
            step = weights.verify(checkpoint, self._cursor, STEP_ELEMENTS * THREADS)
            mismatched.update(step.mismatched)
            self._cursor, self._total, self._done = step.cursor, step.total, not step.cursor
            self._compared += step.elements
            if time.monotonic() >= until_s:
                break
        return Reply(
            pending=not self._done,
            compared=self._compared,
            elements=self._total,
            checked=len(weights.direct),
            repacked=len(weights.repacked),
            mismatched=tuple(sorted(mismatched)[:_MAX_NAMED]),
        )
