"""Measure what a join costs real daemons on loopback, beside nginx, curl over TLS and one BLAKE3 pass.

The head has the defaults of `init`, and the hosts have the settings of `serve` and a site of their own. A daemon's
start is not counted: each is running and idle when a measurement begins. The joined files are compared byte for byte.

cases:
  snapshot            a host joins the first version
  snapshot-steps      a host joins an empty site from the snapshot and the 20 steps after it
  neighbor            a host joins beside one that is 20 steps ahead of its files
  eight               eight hosts do so at once
  100-steps           a host joins beside one that is 100 steps ahead of its files
  sharded             first-publish, snapshot and neighbor, for a stream that two trainer nodes publish
  staggered           four hosts start one after another with a step in between, so they aim at different versions
  sites               eight hosts join two empty sites at once
  sites-blocks        the same for a stream that has no snapshot
  mirror              four hosts join from a mirror while the head is down
  rebuilding          a host joins while its neighbor rebuilds its files twice
  sharded-rebuilding  the same for a sharded stream
  banded-rebuilding   the same with `bands = 4`, so that the steps cannot be taken backwards
  busy                hosts join from a snapshot, a neighbor and a local base while steps arrive, and then take deltas
  supplier            a host's step time while it supplies a joiner, over that without one
  first-publish       the head publishes the first version
  rebuild             a host rebuilds its files after 20 and after 100 steps

Needs nginx, curl, openssl and a C compiler, memory for four times the model, and disk space for 25 times.
The sharded cases need torch, and the case mirror needs obstore.
"""

from __future__ import annotations

import argparse
import contextlib
import os
from collections import Counter
from dataclasses import asdict, replace
from pathlib import Path

from measuring.options import Parser
from measuring.targets import Target, close

from benchmarks.step.command import is_disk, other_build
from benchmarks.step.fleet import Figures, Setup
from benchmarks.step.model import TENSOR_BYTES

from . import baseline, projection
from .cases import CASES
from .results import JOIN, Result
from .swarm import Swarm

_UNITS = {"over": "x", "CPU": " s/GiB", "GIL": " s/GiB", "loop": " s/GiB", "heap": " GB"}
_UNITS |= {"time": " s", "steps": "", "versions": ""}
"""By the first of these words that a figure's name has. The other figures are in models."""


def show(result: Result, *, count_gil: bool) -> list[Target]:
    """Print a result, and return its targets."""
    sources = "".join(f", {count} from {source}" for source, count in Counter(result.sources).items())
    print(f"{result.title}: {result.span.wall_s:.1f} s{sources}")
    targets = []
    for name, value in result.figures.items():
        if count_gil or "GIL" not in name:
            unit, limit = next((_UNITS[word] for word in _UNITS if word in name), " models"), result.limits.get(name)
            print(
                f"  {name:40} {value:8.3f}{unit:8}{'' if limit is None else f'target {limit:g}'}".rstrip(), flush=True
            )
            if limit is not None:
                targets.append(Target(f"{result.title}: {name}", value, limit, unit=unit))
    return targets


def project(bounds: dict[str, Figures]) -> list[Target]:
    """Print the projections of some joins, and return their targets."""
    print(projection.FORMULA)
    for title, each in bounds.items():
        terms = ", ".join(f"{name} {seconds:.0f} s" for name, seconds in each.items())
        print(f"  {title:40} {max(each.values()):8.0f} s      target {projection.TARGET_S}  {terms}")
    return [
        Target(f"{title}: 1 TB, projected", max(each.values()), projection.TARGET_S, unit=" s")
        for title, each in bounds.items()
    ]


def parse() -> argparse.Namespace:
    """Return the arguments, with `only` as the list of cases to run."""
    parser = Parser("bench join", __doc__)
    parser.add_argument("--only", metavar="CASE,...", help="run only these cases")
    parser.add_number("--mib", 1024, "size of the model", least=TENSOR_BYTES >> 20)
    parser.add_number("--changed", 0.15, "percent changed per step")
    parser.add_argument("--daemons", metavar="COMMIT|DIR", help="run the daemons of this commit or checkout")
    parser.add_argument("--no-gil", action="store_true", help="do not measure the GIL, and print no projection")
    parser.add_argument("--dir", type=Path, default=Path("/dev/shm"), help="a tmpfs for the trainer")  # noqa: S108
    parser.add_argument("--disk", type=Path, default=Setup.disk, help="a folder on a disk (default: %(default)s)")
    parser.add_argument(
        "--profile",
        default="",
        metavar="COMMAND",
        help="run this beside each daemon, given as {pid} and {name}, and interrupt it when a measurement ends",
    )
    arguments = parser.parse_args()
    arguments.only = arguments.only.split(",") if arguments.only else list(CASES)
    if set(arguments.only) - CASES.keys():
        parser.error(f"--only takes {', '.join(CASES)}")
    if not is_disk(arguments.disk):
        parser.error("--disk must be a folder on a disk")
    if packages := baseline.missing():
        parser.error(f"the baseline needs programs that are not installed: apt-get install {' '.join(packages)}")
    return arguments


def main() -> int:
    """Run the benchmark and return its exit code."""
    arguments = parse()
    size_bytes = (arguments.mib << 20) // TENSOR_BYTES * TENSOR_BYTES
    setup = Setup(size_bytes, arguments.changed / 100, 1, not arguments.no_gil, arguments.dir, disk=arguments.disk)
    print(f"{size_bytes >> 20} MiB of BF16, {os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}", flush=True)
    results: list[Result] = []
    targets: list[Target] = []
    with other_build(arguments.daemons) if arguments.daemons else contextlib.nullcontext(setup.python) as python:
        for name in arguments.only:
            with contextlib.ExitStack() as stack:
                for result in CASES[name](name, Swarm(stack, replace(setup, python=python), arguments.profile)):
                    results.append(result)
                    targets += show(result, count_gil=setup.count_gil)
    joins = [each for each in results if each.limits == JOIN and setup.count_gil]
    if bounds := {each.title: projection.bounds_s(each.span, size_bytes) for each in joins}:
        targets += project(bounds)
    document = {each.title: each.figures | asdict(each.span) | {"sources": each.sources} for each in results}
    return close({"bytes": size_bytes, **document, "projection": bounds}, targets, arguments.json)
