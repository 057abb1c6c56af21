"""Measure the bookkeeping of a 1 TB model without payloads, and whether deleted versions leave anything in memory."""

from __future__ import annotations

from local_fleet import scratch
from measuring.options import Parser
from measuring.targets import Target, close, show

from . import metadata


def main() -> int:
    parser = Parser("bench scale", __doc__)
    parser.add_argument("--quick", action="store_true", help="tiny sizes, to check that the benchmark works")
    options = parser.parse_args()
    size, tensors, versions = (10**9, 1000, 30) if options.quick else (10**12, 150_000, 2000)
    with scratch() as root:
        found = metadata.measure(root, size, tensors, versions)
    show(
        found, f"no payloads: {size / 1e9:g} GB, {tensors:,} tensors, {metadata.THREADS} threads, {versions:,} versions"
    )
    targets = [
        Target("head bookkeeping per step", found["head_step_cpu_s"], 5, unit=" CPU s"),
        Target("host bookkeeping per step", found["host_step_cpu_s"], 5, unit=" CPU s"),
        Target("longest loop stall", found["longest_stall_ms"], 250, unit=" ms"),
        Target("memory", found["peak_gib_of_three_nodes"], 1, unit=" GiB"),
        Target("memory growth over the history", found["history_growth"], 1.02, unit="x"),
    ]
    return close({"quick": options.quick, "metadata": found}, targets, options.json)
