"""The command line of `scripts/simulate/daemons`."""

from __future__ import annotations

import argparse
import itertools
import json
import os
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from .runner import ENVIRONMENT, Run, run_all
from .scenario import Scenario


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds, and return 3 if one of them breaks a rule."""
    options = _parser().parse_args(arguments)
    scenarios = ((seed, Scenario.of(seed)) for seed in itertools.count(options.first))
    fitting = (
        seed
        for seed, each in scenarios
        if each.loses_head >= options.failover
        and each.has_stalls >= options.stalls
        and bool(each.formats) >= options.formats
    )
    seeds = options.seed or list(itertools.islice(fitting, options.seeds))
    counts: Counter[str] = Counter()
    failures, cpu_s, simulated_s = {}, 0.0, 0.0
    for done, outcome in enumerate(run_all(map(Run, seeds), options.jobs), 1):
        counts += outcome.counts
        cpu_s, simulated_s = cpu_s + outcome.cpu_s, simulated_s + outcome.simulated_s
        if options.seed:
            print(*outcome.trace, sep="\n")
        if outcome.rule:
            failures[outcome.seed] = outcome.violation
            print(f"FAILED scripts/simulate/daemons --seed {outcome.seed}: {outcome.violation}", flush=True)
            if options.traces:
                options.traces.mkdir(parents=True, exist_ok=True)
                (options.traces / f"{outcome.seed}.txt").write_text("\n".join(outcome.trace) + "\n")
        if options.json:
            totals = {"seeds": done, "simulated_s": simulated_s, "cpu_s": cpu_s}
            found = {"failures": failures, "counts": dict(sorted(counts.items()))}
            options.json.write_text(json.dumps(totals | found, indent=2) + "\n")
    for what, count in [] if options.seed else sorted(counts.items()):
        if not what.startswith("log: "):
            print(f"{count:7} {what}")
    print(
        f"{len(failures)} of {len(seeds)} seeds failed; {simulated_s:.0f} simulated seconds took {cpu_s:.1f} s of CPU"
    )
    return 3 if failures else 0


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/simulate/daemons", description="Test whole daemons under injected faults, in simulated time."
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seeds", type=_positive, default=50, metavar="N", help="run this many seeds (default: 50)")
    which.add_argument("--seed", type=int, nargs="+", metavar="N", help="run these seeds, and print their traces")
    parser.add_argument("--first", type=int, default=0, metavar="N", help="the first of the seeds (default: 0)")
    parser.add_argument("--failover", action="store_true", help="take only seeds in which a run must outlive its head")
    parser.add_argument("--stalls", action="store_true", help="take only seeds in which machines are alive and sick")
    parser.add_argument("--formats", action="store_true", help="take only seeds that publish several formats")
    parser.add_argument("--jobs", type=_positive, default=1, metavar="N", help="use this many processes (default: 1)")
    parser.add_argument("--traces", type=Path, metavar="DIR", help="keep the traces of the seeds that fail")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the counts and failures, after each seed")
    return parser


if __name__ == "__main__":
    if not ENVIRONMENT.items() <= os.environ.items():
        os.execve(sys.executable, sys.orig_argv, os.environ | ENVIRONMENT)  # noqa: S606
    sys.exit(main())
