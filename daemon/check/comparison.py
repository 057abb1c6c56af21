"""Compare an updated engine with fresh starts on the same weights, allowing for what does not repeat by itself."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

Generation = Sequence[tuple[str, float]]
"""Greedy tokens with their logprobs."""

_MARGIN: Final = 3.0
"""Logprobs may differ by so many times the most that fresh engines differ from themselves."""
_MAX_NAMED: Final = 20


@dataclass(frozen=True)
class Observation:
    """What one engine computes and holds at one version."""

    rounds: Sequence[Sequence[Generation]]
    """Repetitions of the same requests."""
    checksums: Mapping[str, tuple[str, ...]]
    """The ranks' checksums of each tensor that requests leave unchanged."""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """How an updated engine differs from a fresh one. The distances are mean differences of logprobs."""

    tensors: int
    """How many were compared."""
    differing: int
    examples: list[str]
    distance: float
    tolerance: float
    effect: float
    """The distance that the update should have caused. Unless it exceeds the tolerance, logprobs prove little."""

    @property
    def problem(self) -> str:
        """What is wrong, or ""."""
        if self.differing:
            return (
                f"the engine differs from a fresh start in {self.differing} of its tensors, such as {self.examples[0]}"
            )
        if self.distance > self.tolerance:
            return f"logprobs differ from a fresh start's by {self.distance:.2g}, where {self.tolerance:.2g} is allowed"
        return ""


def compare(updated: Observation, fresh: Sequence[Observation], earlier: Sequence[Observation]) -> Comparison:
    """Compare an engine with `fresh` starts on its weights. `earlier` are fresh starts on those before its update.

    Only fresh starts set the tolerance, so an update cannot excuse itself by making the engine erratic.
    """
    names, noise = updated.checksums.keys() & fresh[0].checksums.keys(), 0.0
    for starts in (fresh, earlier):
        names = {name for name in names if len({each.checksums.get(name) for each in starts}) == 1}
        pairs = itertools.combinations([one for each in starts for one in each.rounds], 2)
        noise = max([noise, *itertools.starmap(_distance, pairs)])
    differing = sorted(name for name in names if updated.checksums[name] != fresh[0].checksums[name])
    return Comparison(
        tensors=len(names),
        differing=len(differing),
        examples=differing[:_MAX_NAMED],
        distance=_distance_to_nearest(updated, fresh),
        tolerance=_MARGIN * noise,
        effect=_distance_to_nearest(earlier[0], fresh),
    )


def _distance_to_nearest(observed: Observation, others: Sequence[Observation]) -> float:
    """The median forgives a kernel that rounds differently only now and then."""
    return statistics.median(
        min(_distance(own, other) for each in others for other in each.rounds) for own in observed.rounds
    )


def _distance(first: Sequence[Generation], second: Sequence[Generation]) -> float:
    """Count each generation up to its first other token. The context is equal there, so a near tie costs little."""
    differences = []
    for ours, theirs in zip(first, second, strict=True):
        for (token, logprob), (other_token, other_logprob) in zip(ours, theirs, strict=False):
            differences.append(abs(logprob - other_logprob))
            if token != other_token:
                break
    return statistics.fmean(differences)
