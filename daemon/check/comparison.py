"""Compare an updated engine with fresh starts on the same weights, allowing for run-to-run noise."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

Generation = Sequence[tuple[str, float]]
"""Greedy tokens with their logprobs."""

REPEATS: Final = 3
_MARGIN: Final = 3.0
"""The tolerance for logprobs, as a multiple of `Comparison.noise`."""
_CLEAR: Final = 2.0
_TIE: Final = 1e-6
"""The distance between two different tokens that have the same logprob."""
_MAX_NAMED: Final = 20


@dataclass(frozen=True)
class Observation:
    """The outputs and the tensor checksums of one engine at one version."""

    rounds: Sequence[Sequence[Generation]]
    """Repetitions of the same requests: `REPEATS` rounds on each replica in turn."""
    checksums: Mapping[str, tuple[str, ...]]
    """The ranks' checksums by tensor. The entry is empty for a tensor that requests change."""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """How an updated engine differs from a fresh one. The distances are mean differences of logprobs."""

    tensors: int
    """How many tensors were compared."""
    skipped: int
    """How many tensors were not compared, because they vary with requests or starts, or exist in only one engine."""
    differing: int
    examples: list[str]
    distance: float
    tolerance: float
    noise: float
    """The largest distance between runs of fresh engines on the same weights."""
    effect: float
    """The distance between the weights before and after the update."""

    @property
    def is_conclusive(self) -> bool:
        """Whether logprobs can tell the old weights from the new ones."""
        return self.effect > _CLEAR * self.noise

    def shows_one_of(self, layers: int) -> bool:
        """Return whether one stale layer of `layers` would exceed the tolerance. Layers' effects add in squares."""
        return self.effect > self.tolerance * math.sqrt(layers)

    @property
    def problem(self) -> str:
        """A description of the mismatch, or "" if there is none."""
        if self.differing:
            return (
                f"the engine differs from a fresh start in {self.differing} of its tensors, such as {self.examples[0]}"
            )
        if self.distance > self.tolerance:
            return (
                f"logprobs differ from a fresh start's by {self.distance:.2g}, but only {self.tolerance:.2g} is allowed"
            )
        return ""


def compare(updated: Observation, fresh: Sequence[Observation], earlier: Sequence[Observation]) -> Comparison:
    """Compare an engine with `fresh` starts on its weights. `earlier` are fresh starts on those before its update.

    Only fresh starts set the tolerance, so an update cannot excuse itself by making the engine erratic.
    """
    names, noise = {name for name, own in updated.checksums.items() if own and fresh[0].checksums.get(name)}, 0.0
    for starts in (fresh, earlier):
        names = {name for name in names if len({each.checksums.get(name) for each in starts}) == 1}
        pairs = itertools.combinations([one for each in starts for one in each.rounds], 2)
        noise = max([noise, *itertools.starmap(_distance, pairs)])
    differing = sorted(name for name in names if updated.checksums[name] != fresh[0].checksums[name])
    effect, distances = statistics.median(_distances(earlier[0], fresh)), _distances(updated, fresh)
    # A replica's median forgives a kernel that rounds differently now and then.
    typical = max(statistics.median(distances[at : at + REPEATS]) for at in range(0, len(distances), REPEATS))
    halfway = max(noise + effect, _MARGIN * noise) / 2
    return Comparison(
        tensors=len(names),
        skipped=len(updated.checksums.keys() | fresh[0].checksums.keys()) - len(names),
        differing=len(differing),
        examples=differing[:_MAX_NAMED],
        distance=max(distances) if max(distances) > halfway else typical,
        tolerance=min(_MARGIN * noise, halfway) if effect > _CLEAR * noise else _MARGIN * noise,
        noise=noise,
        effect=effect,
    )


def first_deviation(first: Generation, later: Sequence[Generation]) -> float:
    """Return how far the first answer to a request is from its repetitions, or 0 if they vary as much themselves."""
    noise = max(_distance([one], [other]) for one, other in itertools.combinations(later, 2))
    distance = min(_distance([first], [each]) for each in later)
    return distance if distance > _MARGIN * noise else 0.0


def _distances(observed: Observation, others: Sequence[Observation]) -> list[float]:
    """Return the distance from each round of `observed` to the nearest round of `others`."""
    return [min(_distance(own, other) for each in others for other in each.rounds) for own in observed.rounds]


def _distance(first: Sequence[Generation], second: Sequence[Generation]) -> float:
    """Return the mean logprob difference, up to and including each generation's first differing token.

    The context is still equal at that token, so a near tie adds little.
    """
    differences = []
    for ours, theirs in zip(first, second, strict=True):
        for (token, logprob), (other_token, other_logprob) in zip(ours, theirs, strict=False):
            differences.append(abs(logprob - other_logprob) or _TIE * (token != other_token))
            if token != other_token:
                break
    return statistics.fmean(differences)
