"""What happens to the head at each step, and the targets for its recovery."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from measuring.targets import Target


@dataclass(frozen=True)
class Outage:
    """One loss of the head.

    With `down_s`, it begins before a step's rollouts, and lasts at least that long and until the step's publish begins.
    Without, it begins inside the publish, when the mirror has stored the claim. A head then starts at once, before any
    peer has noticed a silent loss.
    """

    kind: Literal["restart", "power cut", "replacement"]
    down_s: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind} after {self.down_s:g} s" if self.down_s else f"{self.kind} in a publish"


OUTAGES: Final = {
    3: Outage("restart", 45.0),
    4: Outage("power cut", 45.0),
    5: Outage("replacement", 45.0),
    7: Outage("restart"),
    8: Outage("power cut"),
    9: Outage("replacement"),
}
RETURNS: Final = (6, 10)
"""The steps during which the replaced head runs again."""
STEPS: Final = 11


@dataclass(frozen=True)
class Recovery:
    """The step that met an outage."""

    outage: str
    step: int
    served_s: float
    """From the launch of the head's process until the router has answered from the step's version."""
    patch_ratio: float
    """Its patch over the largest one before the first outage."""
    load: float
    """The machine's load average over the last minute."""


def targets_of(recoveries: Sequence[Recovery]) -> list[Target]:
    """Each step must be served soon, as an ordinary patch."""
    times = [Target(f"{each.outage}: served after", each.served_s, 30, unit=" s") for each in recoveries]
    return times + [Target(f"{each.outage}: patch ratio", each.patch_ratio, 2) for each in recoveries]
