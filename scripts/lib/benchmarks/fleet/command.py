"""Run one job on eight hosts in three sites: with patchswarm, with deltas in a bucket, and with a cache in each site.

It needs root, as `scripts/bench wan` does, and the programs `weed`, `varnishd` and `nft`. It takes about 40 minutes.
The model is small and the links are slow to match, to limit the part that the shared cores have in the time.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from local_fleet import scratch
from measuring.options import Parser
from measuring.targets import close
from wanlab.machine import ahead_of_others
from wanlab.namespaces import missing
from wanlab.plan import MBIT

from patchswarm.daemon.config.sizing import is_on_disk

from . import bucket, swarm
from .figures import CACHED, OURS, SIDES, figures_of, show, targets_of
from .job import Job, Result, standard_job
from .picture import draw


def main() -> int:
    parser = Parser("bench fleet", __doc__)
    parser.add_number("--mib", 256, "size of the model")
    parser.add_number("--mbit", 4, "rate of each site's link in Mbit/s; a host's link has four times that")
    parser.add_number("--steps", 100, "steps before the join")
    parser.add_number("--missed", 20, "the last steps, which one host misses")
    parser.add_number("--rounds", 3, "measured steps of the bucket's sides")
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--only", choices=SIDES, help="this side alone, without targets")
    output.add_argument("--svg", type=Path, help="draw the four figures into this file")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="folder on a disk, for the homes")  # noqa: S108
    given = parser.parse_args()
    if given.steps < given.missed + 2:
        parser.error("--steps must exceed --missed by 2 or more")
    if not (given.disk.is_dir() and is_on_disk(given.disk)):
        parser.error(f"--disk {given.disk} is not a folder on a disk")
    if given.svg and not given.svg.parent.is_dir():
        parser.error(f"--svg: there is no folder {given.svg.parent}")
    if lacking := missing() or " and ".join(name for name in ("weed", "varnishd", "nft") if not shutil.which(name)):
        parser.error(f"this benchmark needs {lacking}")
    job = standard_job(given.mib << 20, given.steps, given.missed, given.mbit * MBIT)
    with scratch(given.disk) as root, ahead_of_others():
        results = _run(job, root, [given.only] if given.only else list(SIDES), given.rounds)
    figures = {side: figures_of(result) for side, result in results.items()}
    show(figures)
    if given.svg:
        given.svg.write_text(draw(figures, job.steps, job.missed))
    document = {"figures": figures, "readings": {side: asdict(result) for side, result in results.items()}}
    return close(document, [] if given.only else targets_of(figures), given.json)


def _run(job: Job, root: Path, sides: list[str], rounds: int) -> dict[str, Result]:
    """Run the sides in turn, each in a lab of its own."""
    results: dict[str, Result] = {}
    joining: dict[str, Callable[[], Result]] = {}
    with ExitStack() as stack:
        for side in sorted(sides, key=lambda each: each == OURS):
            print(f"running the job with {side}", flush=True)
            (root / side).mkdir()
            if side == OURS:
                results[side] = swarm.run(job, root / side)
                if joining:  # in case a bucket's join fails
                    show({side: figures_of(results[side])})
            else:
                joining[side] = stack.enter_context(bucket.started(job, root / side, rounds, side == CACHED))
        return results | {side: finish() for side, finish in joining.items()}
