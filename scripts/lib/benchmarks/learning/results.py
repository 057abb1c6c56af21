"""The planned runs, what each records, and the targets."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean
from typing import Final

import msgspec
from measuring.targets import Target

RUNS: Final = ("trl-1", "trl-2", "trl-3", "fleet-1", "fleet-2", "fleet-3", "lag-1")
"""Each name is an arm and a seed."""
STEPS: Final = 80
EVALUATE_EVERY: Final = 10
KILL_STEP: Final = 25
REJOIN_STEP: Final = 35
RESTART_STEP: Final = 55
LAG: Final = 4
MISMATCH: Final = "sampling/sampling_logp_difference/mean"
_METRICS: Final = ("blocked_seconds", "patch_bytes", "changed_fraction", "served_seconds", "serving_hosts")


class Step(msgspec.Struct):
    """TRL's log entry, and the number of samples by host and by lag, according to their own labels."""

    log: dict[str, float]
    hosts: dict[str, int] = {}
    lags: dict[int, int] = {}
    methods: dict[str, str] = {}
    """How each of those hosts had loaded the samples' version."""


class Move(msgspec.Struct):
    """A move of the held host to a step's version, and its reward on the held-out prompts there."""

    step: int
    method: str
    seconds: float
    reward: float
    trainer_step: int
    """How far training had come when the evaluation ended."""


class Comparison(msgspec.Struct):
    """The logprobs of one step's version on the held host and on a fresh engine."""

    step: int
    count: int
    different: int
    different_from_other_step: int
    """A control: the same comparison with the held host's other version."""


class Run(msgspec.Struct):
    """One training run."""

    arm: str
    seed: int
    commit: str
    steps: list[Step] = []
    held_out: dict[int, float] = {}
    """The reward of the trainer's own model on the held-out prompts, by step."""
    moves: list[Move] = []
    comparisons: list[Comparison] = []
    failures: list[str] = []

    def logged(self, name: str) -> list[float]:
        """Return a metric from each step that has it."""
        return [step.log[name] for step in self.steps if name in step.log]


class Results(msgspec.Struct):
    """The finished runs, by name."""

    runs: dict[str, Run] = {}

    def of(self, arm: str) -> list[Run]:
        """Return an arm's runs."""
        return [run for run in self.runs.values() if run.arm == arm]


def reward(runs: Sequence[Run], steps: slice = slice(None)) -> float:
    """Return the mean training reward."""
    return mean(value for run in runs for value in run.logged("reward")[steps])


def targets_of(results: Results) -> list[Target]:
    """Return the targets of the runs that have finished."""
    own, fleet, lagging = map(results.of, ("trl", "fleet", "lag"))
    first, last = slice(10), slice(-10, None)
    found = [
        Target(f"{name}: rise in reward", reward([run], last) - reward([run], first), 0.5, at_most=False)
        for name, run in results.runs.items()
    ]
    if own and fleet:
        # Each limit is two standard errors of the gap between means of three runs, from eight other seeds on TRL alone.
        found.append(Target("gap in mean reward", abs(reward(fleet) - reward(own)), 0.1))
        found.append(Target("gap in final reward", abs(reward(fleet, last) - reward(own, last)), 0.07))
    if fleet:
        found.append(Target("mean logprob mismatch", max(mean(run.logged(MISMATCH)) for run in fleet), 0.01))
    if served := fleet + lagging:
        # A run's first move leaves another run's model.
        reloads = sum(move.method != "delta" for run in served for move in run.moves[1:])
        gap = max(abs(move.reward - run.held_out[move.step]) for run in served for move in run.moves)
        found.append(Target("failed checks", sum(len(faults_of(run)) for run in served), 0))
        found.append(Target("moves of the hold that were not deltas", reloads, 0))
        found.append(Target("gap in held-out reward between held host and trainer", gap, 0.1))
    compared = [each for run in served for each in run.comparisons]
    return found + [Target(f"unequal logprobs at step {each.step}", each.different, 0) for each in compared]


def faults_of(run: Run) -> list[str]:
    """Return a fleet run's failed checks, and where its samples or its logged metrics are not as planned."""
    faults = [f"patchswarm/{name} was never above 0" for name in _METRICS if not any(run.logged(f"patchswarm/{name}"))]
    for number, step in enumerate(run.steps, 1):
        lag = min(LAG, number - 1) if run.arm == "lag" else 0
        logged = [step.log.get(f"patchswarm/{name}") for name in ("samples", "sample_lag_mean", "sample_lag_max")]
        if set(step.lags) != {lag} or logged != [step.lags[lag], lag, lag]:
            faults.append(f"step {number} should lag by {lag}, but its samples say {step.lags} and its log {logged}")
    if not all(each.different_from_other_step for each in run.comparisons):
        faults.append("two versions have the same logprobs, so their comparison shows nothing")
    return run.failures + faults
