"""Measure the bookkeeping of a 1 TB model, the cost per GiB of steps and cold starts, and joins under publishing."""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path
from typing import Any

from local_fleet import scratch
from measuring.options import Parser
from measuring.targets import Target, close, show

from . import cold, daemons, metadata

MIB = 2**20
Result = tuple[dict[str, Any], list[Target]]


def main() -> int:
    parts = {"metadata": _metadata, "bytes": _bytes, "join": _join, "cold": _cold}
    parser = Parser("bench scale", __doc__)
    parser.add_argument("--only", choices=parts, action="append", help="run only this part; may be repeated")
    parser.add_argument("--quick", action="store_true", help="tiny sizes, to check that the benchmark works")
    parser.add_argument("--slots", type=int, choices=(1, 2), default=2, help="slots per daemon (default: 2)")
    parser.add_argument("--dir", type=Path, help="where the daemons keep their files; needs up to 32 GiB")
    options = parser.parse_args()
    document: dict[str, Any] = {"quick": options.quick, "slots": options.slots}
    targets: list[Target] = []
    for name, run in parts.items():
        if name in (options.only or parts):
            document[name], found = run(options)
            targets += found
    return close(document, targets, options.json)


def _metadata(options: argparse.Namespace) -> Result:
    size, tensors, versions = (10**9, 1000, 30) if options.quick else (10**12, 150_000, 2000)
    with scratch(options.dir) as root:
        found = metadata.measure(root, size, tensors, versions)
    show(
        found, f"no payloads: {size / 1e9:g} GB, {tensors:,} tensors, {metadata.THREADS} threads, {versions:,} versions"
    )
    return found, [
        Target("head bookkeeping per step", found["head_step_cpu_s"], 5, unit=" CPU s"),
        Target("host bookkeeping per step", found["host_step_cpu_s"], 5, unit=" CPU s"),
        Target("longest loop stall", found["longest_stall_ms"], 250, unit=" ms"),
        Target("memory", found["peak_gib_of_three_nodes"], 1, unit=" GiB"),
        Target("memory growth over the history", found["history_growth"], 1.02, unit="x"),
    ]


def _bytes(options: argparse.Namespace) -> Result:
    found = {}
    for size in (16, 64) if options.quick else (400, 4096):
        with scratch(options.dir) as root:
            found[f"{size} MiB"] = daemons.step_cost(root, size * MIB, options.slots)
        show(found[f"{size} MiB"], f"real bytes, {size} MiB (head and host in CPU s per GiB and step)")
    small, large = found.values()
    return found, [
        *(
            Target(f"{role} cost per GiB, large over small", large[role] / small[role], 1, unit="x")
            for role in ("head", "host")
        ),
        Target("from SIGKILL to serving", large["restart_s"], 2, unit=" s"),
    ]


def _join(options: argparse.Namespace) -> Result:
    size, rounds = (16, 1) if options.quick else (240, 3)
    found = {}
    for way in ("snapshot", "blocks"):
        with scratch(options.dir) as root:
            found[way] = daemons.join_times(root, size * MIB, options.slots, by_blocks=way == "blocks", rounds=rounds)
        show(found[way], f"join by {way}, {size} MiB")
    return found, [
        Target(f"join by {way}, busy over idle", each["busy_s"] / each["idle_s"], 1.5, unit="x")
        for way, each in found.items()
    ]


def _cold(options: argparse.Namespace) -> Result:
    size, count_gil = 16 if options.quick else 512, shutil.which("cc") is not None
    with scratch(options.dir) as root:
        found = cold.costs(root, size * MIB, count_gil=count_gil)
    show({job: each["cpu_s"] for job, each in found.items()}, f"cold start, {size} MiB, one slot: CPU s per GiB")
    if count_gil:
        show({job: each["gil_s"] for job, each in found.items()}, "of these, under the GIL")
    else:
        print("the time under the GIL was not measured: that needs a C compiler")
    return found, []
