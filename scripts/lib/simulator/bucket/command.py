"""Simulate the job of `scripts/bench fleet`, and compare it with the best that the links allow deltas in a bucket.

The fleets of 64 and 1,000 hosts stand for a model of 1 TB, with 10 Gbit/s for each site and 40 Gbit/s for each host.
The fleet of 8 hosts is the one of the real benchmark, to check the simulator against it.
"""

from __future__ import annotations

import argparse
import gc
import math
import sys
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Final

from measuring.targets import Target, close

from patchswarm.daemon.config.units import Size

from ..places import MBIT
from .job import LAB_HOSTS, SITES, Figures, Job, lab_job, large_job
from .rivals import Rival, best_figures
from .swarm import SimulationError, simulated_figures, step_patch

OURS: Final = "patchswarm"
RUN_STEPS: Final = 10_000
GAINS: Final = {
    Rival.BUCKET: Figures(step_s=5, step_bytes=6, join_s=10, catch_up_s=2),
    Rival.CACHES: Figures(step_s=2, step_bytes=2, join_s=2, catch_up_s=1),
}
"""The least that a rival's figures should be, in multiples of ours."""

_NAMES: Final = {"step_s": "step", "step_bytes": "bytes between sites", "join_s": "join", "catch_up_s": "catch-up"}
_LEAST_BYTES: Final = 10**9


def parse(arguments: list[str]) -> argparse.Namespace:
    """Return the options, or exit if they are invalid."""
    parser = argparse.ArgumentParser("scripts/simulate/bucket", description=__doc__)
    parser.add_argument(
        "--hosts", type=int, nargs="+", choices=(LAB_HOSTS, *SITES), default=list(SITES), help="default: 64 and 1000"
    )
    parser.add_argument(
        "--model",
        type=Size.parse,
        default=Size.parse("16GB"),
        help="the size that is simulated in place of 1 TB, on links that are slower to match; default: 16GB",
    )
    parser.add_argument("--price", type=float, default=0.09, help="dollars per GB that leaves a site; default: 0.09")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    asked = parser.parse_args(arguments)
    if asked.model < _LEAST_BYTES:
        parser.error("--model must be at least 1GB, or control messages would fill the slowed links")
    if not 0 <= asked.price < math.inf:
        parser.error("--price must be a number of dollars, 0 or more")
    return asked


def main(arguments: list[str]) -> int:
    """Simulate the fleets, and return the exit code."""
    asked = parse(arguments)
    targets, fleets = list[Target](), {}
    for hosts in asked.hosts:
        job = lab_job() if hosts == LAB_HOSTS else large_job(hosts, int(asked.model), asked.seed)
        print(_describe(job), flush=True)
        try:
            sides = {OURS: simulated_figures(job, asked.seed)}
        except SimulationError as error:
            print(f"error: {error}", file=sys.stderr)
            return 1
        sides |= {rival.value: best_figures(job, rival) for rival in Rival}
        figures = {side: asdict(each) | egress(each, asked.price) for side, each in sides.items()}
        _show(figures, asked.price)
        fleets[hosts] = {"sites": len(job.map.sites), "model_bytes": job.model_bytes, "scale": job.scale, **figures}
        targets += judge(hosts, sides)
    document = {"simulated": True, "seed": asked.seed, "dollars_per_gb": asked.price, "fleets": fleets}
    return close(document, targets, asked.json)


def egress(figures: Figures, price: float) -> dict[str, float]:
    """Return the dollars for one step and for RUN_STEPS, at `price` dollars per GB that leaves any site."""
    step_dollars = figures.step_bytes / 1e9 * price
    return {"step_dollars": step_dollars, "run_dollars": RUN_STEPS * step_dollars}


def judge(hosts: int, sides: Mapping[str, Figures]) -> list[Target]:
    """Return each rival's figures over ours, with their targets."""
    return [
        Target(
            f"{hosts} hosts, {name}: {rival} over ours",
            getattr(sides[rival], field) / getattr(sides[OURS], field),
            getattr(gains, field),
            at_most=False,
            unit="x",
        )
        for field, name in _NAMES.items()
        for rival, gains in GAINS.items()
    ]


def _describe(job: Job) -> str:
    map_ = job.map
    line = (
        f"simulated, network time only: {len(map_.hosts) - 1} hosts at {len(map_.sites)} sites, up to "
        f"{1000 * max(map(max, map_.delay_s)):.0f} ms apart; {job.model_bytes / 1e6:,.0f} MB, a step in "
        f"{step_patch(job).chunks} chunks; {map_.sites[0].up / MBIT:g} Mbit/s per site, "
        f"{map_.hosts[0].up / MBIT:g} per host"
    )
    return line if job.scale == 1 else f"{line}\nsizes and rates stand for {job.scale:g} times as much, as shown below"


def _show(figures: Mapping[str, Mapping[str, float]], price: float) -> None:
    rows = (
        ("step, s", "step_s", 1),
        ("between sites per step, MB", "step_bytes", 1e6),
        ("join, s", "join_s", 1),
        ("catch-up, s", "catch_up_s", 1),
        (f"egress per step at ${price:g}/GB, $", "step_dollars", 1),
        (f"egress per {RUN_STEPS:,} steps, $", "run_dollars", 1),
    )
    print(f"{'':34}" + "".join(f"{side:>15}" for side in figures))
    for name, field, unit in rows:
        print(f"{name:34}" + "".join(f"{each[field] / unit:15,.2f}" for each in figures.values()))
    print(flush=True)


if __name__ == "__main__":
    gc.disable()
    sys.exit(main(sys.argv[1:]))
