"""Measure the router and its tunnels, with real daemons, `route`, HAProxy and gateways before stand-in engines.

cases:
  turns    short requests and agent turns to a far host: by the relay alone, by HAProxy without a tunnel, by a tunnel
  cpu      CPU time per streamed token, request and byte with several far hosts; a publish beside a flood of requests
  waiting  HAProxy's memory while requests wait
  wan      the turns over the WAN lab's links, beside plain TCP (not by default; needs root)
  balance  where the requests go (not by default)

A relay makes the hosts far. The case cpu also runs the build of --against. Needs HAProxy.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import uvloop
from local_fleet import free_port
from measuring.options import Parser
from measuring.targets import Target, close
from wanlab.namespaces import missing

from benchmarks.balance import balance
from benchmarks.step.command import other_build
from patchswarm.daemon.runtime.descriptors import raise_open_file_limit

from . import cpu, turns, waiting, wan
from .fleet import LOOPBACK, Figures, Fleet, module

CASES: Final = ("turns", "cpu", "waiting", "wan", "balance")
OURS: Final = "this"
RELEASE: Final = "94a9ab88"
"""0.5.0, whose tunnels all run on the daemon's event loop."""


def table(title: str, columns: Mapping[str, Figures]) -> None:
    """Print figures side by side."""
    print(f"\n{title:40}" + "".join(f"{name:>20}" for name in columns))
    for row in dict.fromkeys(row for column in columns.values() for row in column):
        cells = (f"{column[row]:.4g}" if row in column else "" for column in columns.values())
        print(f"  {row:38}" + "".join(f"{cell:>20}" for cell in cells), flush=True)


def far_hosts(fleet: Fleet, options: argparse.Namespace, engines: Iterable[int], *routes: str) -> None:
    """Start a relay with these further routes, the head, and a host behind the relay for each engine's port."""
    fleet.run("relay", module("relay", options.round_trip_ms / 1e3, f"{(proxy := free_port())}:", *routes))
    fleet.add_head()
    for port in engines:
        fleet.add_host(port, "--proxy", f"http://{LOOPBACK}:{proxy}")


def run_turns(options: argparse.Namespace, found: dict[str, Any]) -> list[Target]:
    """Run the case turns, and add its figures to `found`."""
    engine, to_engine, gateway, to_gateway = (free_port() for _ in range(4))
    with contextlib.ExitStack() as stack:
        far_hosts(fleet := Fleet(stack), options, [engine], f"{to_engine}:{engine}", f"{to_gateway}:{gateway}")
        paths = found["turns"] = {"relay alone": uvloop.run(turns.measure(fleet, to_engine, tunnel=False))}
        for name, direct in ("HAProxy alone", (gateway, to_gateway)), ("tunnel", None):
            with fleet.routing(direct) as port:
                paths[name] = uvloop.run(turns.measure(fleet, port, tunnel=not direct))
    table("turns", paths)
    return turns.targets(paths["tunnel"], paths["relay alone"])


def run_cpu(options: argparse.Namespace, found: dict[str, Any]) -> list[Target]:
    """Run the case cpu, and add its figures to `found`."""
    with contextlib.ExitStack() as stack:
        builds, routers = dict[str, Sequence[str]]({OURS: ()}), []
        if options.against:
            builds["the other"] = stack.enter_context(other_build(options.against))
        for python in builds.values():
            far_hosts(fleet := Fleet(stack, python), options, (free_port() for _ in range(options.hosts)))
            routers.append((fleet, stack.enter_context(fleet.routing())))
        costs = found["cpu"] = dict(zip(builds, uvloop.run(cpu.costs(routers, options.streams)), strict=True))
        for name in builds:
            table(f"cpu of {name} build", costs[name])
        delays = found["delays"] = {name: cpu.delays(*each) for name, each in zip(builds, routers, strict=True)}
    table("a flooded router, by build", delays)
    return (cpu.cost_targets(*costs.values()) if options.against else []) + cpu.delay_targets(delays[OURS])


def balance_targets(figures: Figures) -> list[Target]:
    """Judge the figures of `balance`."""
    cases = ("steady", "burst", "burst_two_routers")
    targets = [Target(f"{each}: distance from a ratio of 8", abs(figures[f"{each}_ratio"] - 8), 2) for each in cases]
    return targets + [
        Target(f"{each}: a failing host's share", figures[f"{each}_failed_percent"], 33, unit="%") for each in cases[:2]
    ]


def parse() -> argparse.Namespace:
    """Return the arguments, with `only` as the set of cases to run."""
    parser = Parser("bench route", __doc__)
    parser.add_argument("--only", metavar="CASE,...", default=",".join(CASES[:3]), help="run only these cases")
    parser.add_argument("--balance", dest="only", action="store_const", const="balance", help="as --only balance")
    parser.add_argument(
        "--against", metavar="COMMIT|DIR", default=RELEASE, help="the other build, or '' for none (default: 0.5.0)"
    )
    parser.add_number("--round-trip-ms", 150, "what the relay or the lab adds", least=0)
    parser.add_number("--hosts", 4, "hosts of the case cpu")
    parser.add_number("--streams", 320, "its streams of 20 tokens per second")
    parser.add_number("--requests", 3000, "small requests that wait at once")
    parser.add_argument("--loss", type=float, nargs="+", default=[0, 0.1, 1], metavar="PERCENT", help="of the case wan")
    parser.add_argument("--congestion", choices=("auto", "bbr", "cubic"), default="auto", help="its limits.congestion")
    options = parser.parse_args()
    options.only = set(options.only.split(","))
    if options.only - set(CASES):
        parser.error(f"--only takes {', '.join(CASES)}")
    if "wan" in options.only and (lacking := missing()):
        parser.error(f"the WAN lab needs {lacking}")
    return options


def main() -> int:
    """Run the benchmark and return its exit code."""
    options = parse()
    raise_open_file_limit()
    print(f"{os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}", flush=True)
    found: dict[str, Any] = {}
    targets: list[Target] = []
    if "turns" in options.only:
        targets += run_turns(options, found)
    if "cpu" in options.only:
        targets += run_cpu(options, found)
    if "waiting" in options.only:
        found["waiting"] = waiting.measure(options.requests)
        table("waiting requests", {"HAProxy": found["waiting"]})
        targets += waiting.targets(found["waiting"])
    for percent in options.loss if "wan" in options.only else ():
        title = f"wan, {percent:g}% loss"
        found[title] = wan.measure(options.round_trip_ms / 1e3, percent / 100, options.congestion)
        table(title, found[title])
    if "balance" in options.only:
        found["balance"] = asyncio.run(balance())
        table("balance", {"": found["balance"]})
        targets += balance_targets(found["balance"])
    print("", *targets, sep="\n")
    return close(found, targets, options.json)
