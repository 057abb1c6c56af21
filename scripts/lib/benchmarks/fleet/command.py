"""Run one job on eight hosts in three sites: with patchswarm, with deltas in a bucket, and with a cache in each site.

It needs root, as `scripts/bench wan` does, and the programs `weed`, `varnishd` and `nft`. It takes about 40 minutes.
The model is small and the links are slow to match, so that the links and not the shared cores set the time.
"""

from __future__ import annotations

import shutil
import statistics
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Final

from local_fleet import scratch
from measuring.options import Parser
from measuring.targets import Target, close
from wanlab.machine import ahead_of_others
from wanlab.namespaces import missing
from wanlab.plan import MBIT

from patchswarm.daemon.config.sizing import is_on_disk

from . import bucket, swarm
from .job import Job, Result, standard_job

SIDES = OURS, DIRECT, CACHED = "patchswarm", "bucket", "caches"
GAINS: Final = {
    "step, s": {DIRECT: 5.0, CACHED: 2.0},
    "between sites per step, MB": {DIRECT: 6.0, CACHED: 2.0},
    "join, s": {DIRECT: 10.0, CACHED: 2.0},
    "catch-up, s": {DIRECT: 2.0, CACHED: 1.0},
}
"""For each figure, the least that a rival's should be, in multiples of ours."""


def main() -> int:
    parser = Parser("bench fleet", __doc__)
    parser.add_number("--mib", 256, "size of the model")
    parser.add_number("--mbit", 4, "rate of each site's link in Mbit/s; a host's link has four times that")
    parser.add_number("--steps", 100, "steps before the join")
    parser.add_number("--missed", 20, "the last steps, which one host misses")
    parser.add_number("--rounds", 3, "measured steps of the bucket's sides")
    parser.add_argument("--only", choices=SIDES, help="this side alone, without targets")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="folder on a disk, for the homes")  # noqa: S108
    given = parser.parse_args()
    if given.steps < given.missed + 2:
        parser.error("--steps must exceed --missed by 2 or more")
    if not (given.disk.is_dir() and is_on_disk(given.disk)):
        parser.error(f"--disk {given.disk} is not a folder on a disk")
    if lacking := missing() or " and ".join(name for name in ("weed", "varnishd", "nft") if not shutil.which(name)):
        parser.error(f"this benchmark needs {lacking}")
    job = standard_job(given.mib << 20, given.steps, given.missed, given.mbit * MBIT)
    with scratch(given.disk) as root, ahead_of_others():
        results = _run(job, root, [given.only] if given.only else list(SIDES), given.rounds)
    figures = {side: _figures(result) for side, result in results.items()}
    _show(figures)
    targets = [
        Target(f"{name}: {side} over ours", figures[side][name] / figures[OURS][name], gain, at_most=False, unit="x")
        for name, gains in GAINS.items()
        for side, gain in gains.items()
        if not given.only
    ]
    return close({"figures": figures, "readings": {k: asdict(v) for k, v in results.items()}}, targets, given.json)


def _run(job: Job, root: Path, sides: list[str], rounds: int) -> dict[str, Result]:
    """Run the sides in turn, each in a lab of its own."""
    results, joining = {}, {}
    with ExitStack() as stack:
        for side in sorted(sides, key=lambda each: each == OURS):
            print(f"running the job with {side}", flush=True)
            (root / side).mkdir()
            if side == OURS:
                results[side] = swarm.run(job, root / side)
            else:
                joining[side] = stack.enter_context(bucket.started(job, root / side, rounds, side == CACHED))
        return results | {side: finish() for side, finish in joining.items()}


def _figures(result: Result) -> dict[str, float]:
    steps_s = sum(each.seconds for each in result.steps)
    return {
        "step, s": statistics.median(each.seconds for each in result.steps),
        "between sites per step, MB": statistics.mean(each.wan_bytes for each in result.steps) / 1e6,
        "join, s": result.join.seconds,
        "catch-up, s": result.catch_up.seconds,
        "slowest step, s": max(each.seconds for each in result.steps),
        "patch, MB": result.patch_bytes / 1e6,
        "between sites in the join, MB": result.join.wan_bytes / 1e6,
        "between sites in the catch-up, MB": result.catch_up.wan_bytes / 1e6,
        "CPU load in the steps, %": 100 * sum(each.load * each.seconds for each in result.steps) / steps_s,
        "CPU load in the join, %": 100 * result.join.load,
        "CPU load in the catch-up, %": 100 * result.catch_up.load,
        "load of other programs in the steps, %": 100 * statistics.mean(each.other_load for each in result.steps),
    }


def _show(figures: Mapping[str, Mapping[str, float]]) -> None:
    print(f"\n{'':40}" + "".join(f"{side:>12}" for side in figures))
    for name in next(iter(figures.values())):
        print(f"{name:40}" + "".join(f"{each[name]:12.2f}" for each in figures.values()))
