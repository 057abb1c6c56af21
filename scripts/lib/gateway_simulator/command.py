"""The command line of `scripts/simulate/gateway`."""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from .story import Outcome, run_seed

_SHOWN: Final = 5
"""Failures that are printed for each rule."""
_EXAMPLES: Final = 5
"""Seeds that are listed for each area."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds, and return 3 if one of them breaks a rule."""
    options = _parser().parse_args(arguments)
    seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
    reached: Counter[str] = Counter()
    broken: Counter[str] = Counter()
    examples: dict[str, list[int]] = {}
    failures, cpu_s, simulated_s = {}, 0.0, 0.0
    with contextlib.ExitStack() as stack:
        work = [(seed, options.seed is not None) for seed in seeds]
        pool = (
            stack.enter_context(multiprocessing.get_context("spawn").Pool(options.jobs)) if options.jobs > 1 else None
        )
        for outcome, took_s in pool.imap(_run, work, 10) if pool else map(_run, work):
            reached.update(outcome.reached)
            for area in outcome.reached:
                if reached[area] <= _EXAMPLES:
                    examples.setdefault(area, []).append(outcome.seed)
            cpu_s, simulated_s = cpu_s + took_s, simulated_s + outcome.simulated_s
            for line in outcome.trace:
                print(line)
            if outcome.rule:
                failures[outcome.seed] = outcome.violation
                broken[outcome.rule] += 1
                if broken[outcome.rule] <= _SHOWN:
                    print(f"FAILED scripts/simulate/gateway --seed {outcome.seed}: {outcome.violation}", flush=True)
    if options.seed is None:
        for area, count in sorted(reached.items()):
            print(f"{count:7} reached: {area}")
        for rule, count in broken.most_common():
            print(f"{count:7} broke: {rule}")
    print(
        f"{len(failures)} of {len(seeds)} seeds failed; {simulated_s:.0f} simulated seconds took {cpu_s:.1f} s of CPU"
    )
    if options.json:
        totals = {"seeds": len(seeds), "simulated_s": simulated_s, "cpu_s": cpu_s}
        found = {"failures": failures, "reached": reached, "examples": examples}
        options.json.write_text(json.dumps(totals | found, indent=2) + "\n")
    return 3 if failures else 0


def _run(work: tuple[int, bool]) -> tuple[Outcome, float]:
    (seed, is_traced), began_s = work, time.process_time()
    outcome = run_seed(seed)
    return outcome if is_traced else replace(outcome, trace=[]), time.process_time() - began_s


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/simulate/gateway", description="Test the gateway under injected faults, in simulated time."
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seeds", type=_positive, default=200, metavar="N", help="run this many seeds (default: 200)")
    which.add_argument("--seed", type=int, metavar="N", help="run one seed, and print its trace")
    parser.add_argument("--first", type=int, default=0, metavar="N", help="the first of the seeds (default: 0)")
    parser.add_argument("--jobs", type=_positive, default=1, metavar="N", help="use this many processes (default: 1)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write counts, failures and example seeds")
    return parser


if __name__ == "__main__":
    sys.exit(main())
