"""Load real daemons, gateways and HAProxy, while hosts are preempted or while a seeded schedule of faults plays.

Needs HAProxy. With --seed, a trainer works while every process and connection fails in turn.

checks:
  label     every token's version lies within the response's label and the request's constraint
  memory    without --seed: each lasting process's growth from the run's second quarter to its last
  pause     a request sent after its confirmation gets no token until the trainer resumes;
            if every host confirmed a pause that aborts, neither does an earlier request
  update    a request that starts after its confirmation gets no token of an older version
  recovery  after each round, every host answers, the trainer takes a step, and all earlier requests end

Clients never retry. With --seed, failed requests have no target.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import signal
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

from local_fleet import scratch
from measuring.options import Parser
from measuring.targets import Target, close

from patchswarm.daemon.runtime.descriptors import raise_open_file_limit

from . import preemption, rounds
from .report import report
from .schedule import draw

T = TypeVar("T")
Run = Callable[[Path], tuple[dict[str, Any], list[Target]]]
"""Runs with the homes and logs in a folder, and returns the figures and the targets."""


async def _stoppable(work: Awaitable[T]) -> T:
    """Cancel the work at SIGTERM or SIGHUP. An exit in the middle of some other task would leave the fleet running."""
    task = asyncio.ensure_future(work)
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        raise SystemExit("scripts/bench soak: stopped by a signal") from None


def _parser() -> argparse.ArgumentParser:
    parser = Parser("bench soak", __doc__)
    parser.add_argument("--streams", type=int, help="concurrent requests (default: 1000, or 24 with --seed)")
    parser.add_argument("--hosts", type=int, default=4, help="rollout hosts; every other one dials out (default: 4)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the homes and logs in DIR, which must not exist")
    group = parser.add_argument_group("preemption, without --seed")
    group.add_argument("--seconds", type=float, help="how long requests are sent (default: 200)")
    group.add_argument("--publish-every", type=float, metavar="S", help="seconds (default: 2)")
    group.add_argument("--preempt-every", type=float, metavar="S", help="seconds (default: 15)")
    group = parser.add_argument_group("faults")
    group.add_argument("--seed", type=int, help="play the schedule of faults that this number gives")
    group.add_argument("--rounds", metavar="N[-M]", help="play only these rounds of it (default: all)")
    return parser


def _preemption(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Run:
    given = {"streams": options.streams, "seconds": options.seconds, "hosts": options.hosts}
    given |= {"publish_s": options.publish_every, "preempt_s": options.preempt_every}
    load = preemption.Load(**{name: value for name, value in given.items() if value is not None})
    if options.rounds is not None:
        parser.error("--rounds needs --seed")
    if load.streams < 1 or load.hosts < 3 or load.seconds < 10 or not (load.publish_s > 0 and load.preempt_s > 0):
        parser.error("give at least 1 stream, 3 hosts and 10 seconds, and intervals above 0")
    print(f"{load.streams} streams of {preemption.RATE:g} tokens/s, {load.seconds:g} s, {load.hosts} hosts", end=", ")
    print(f"{os.cpu_count()} cores")
    # Not uvloop: it accepts one connection per turn of the loop, so the engines would lag whenever a turn is long.
    return lambda root: preemption.report(asyncio.run(_stoppable(preemption.bench(load, root))))


def _faults(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Run:
    seed, hosts, streams = options.seed, options.hosts, 24 if options.streams is None else options.streams
    if any(each is not None for each in (options.seconds, options.publish_every, options.preempt_every)):
        parser.error(
            "--seconds, --publish-every and --preempt-every do not apply with --seed: shorten it with --rounds"
        )
    if hosts < 2 or streams < hosts:
        parser.error("with --seed, give at least 2 hosts, and at least as many streams as hosts")
    schedule = draw(seed, hosts)
    if options.rounds is not None:
        match = re.fullmatch(r"(\d+)(?:-(\d+))?", options.rounds)
        first, last = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
        if not 1 <= first <= last <= len(schedule):
            parser.error(f"--rounds {options.rounds!r}: give N or N-M, from 1 to {len(schedule)}")
        schedule = {number: schedule[number] for number in range(first, last + 1)}
    print(f"seed {seed}, {streams} clients, {hosts} hosts, {os.cpu_count()} cores")
    for number, faults in schedule.items():
        print(f"round {number}", *faults, sep="\n  ", flush=True)

    def run(root: Path) -> tuple[dict[str, Any], list[Target]]:
        figures, targets = report(asyncio.run(_stoppable(rounds.play(root, schedule, seed, hosts, streams))))
        listed = {number: [asdict(each) for each in faults] for number, faults in schedule.items()}
        return {"seed": seed, "hosts": hosts, "streams": streams, "schedule": listed} | figures, targets

    return run


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    if options.keep and options.keep.exists():
        parser.error(f"--keep {options.keep} exists")
    run = _preemption(parser, options) if options.seed is None else _faults(parser, options)
    raise_open_file_limit()
    with scratch() as folder:
        root = (options.keep or folder).absolute()
        root.mkdir(exist_ok=True, parents=True)
        figures, targets = run(root)
    return close(figures, targets, options.json)
