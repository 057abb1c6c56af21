"""Parse the options of `scripts/simulate/swarm`, run the simulation and print its report."""

from __future__ import annotations

import argparse
import gc
import json
import math
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from measuring.targets import Target, exit_code, summary
from wanlab.cases import NAMES

from patchswarm.daemon.config.units import Rate, Size
from patchswarm.protocol.ids import MAX_CHUNK_BYTES

from .compiled import WORTH_CHUNKS, restart
from .lab import lab_case, lab_world
from .places import Map, Patch, chunk_count, map_of_sites, mixed
from .report import Report, measure
from .scenarios import SCENARIOS, Scenario
from .star import Star
from .tcp import Tcp
from .trust import remembered_signatures
from .world import Options, World


def parser() -> argparse.ArgumentParser:
    """The command line."""
    found = argparse.ArgumentParser("scripts/simulate/swarm", description=__doc__)
    found.add_argument("--sites", type=int, default=8)
    found.add_argument("--nodes", type=int, default=64, help="hosts in all, the head included")
    found.add_argument("--patch", type=Size.parse, default=Size.parse("500MB"))
    found.add_argument("--chunks", type=int, help="default: 28 for each border, of 32 KiB to 4 MiB")
    found.add_argument("--wan", type=Rate.parse, default=Rate.parse("1Gbit/s"), help="each site's link, each way")
    found.add_argument("--access", type=Rate.parse, help="each host's link, each way; default: 4 times --wan")
    found.add_argument("--loss", type=float, default=0.0, help="share of packets lost between sites")
    found.add_argument("--mixed", action="store_true", help="one host in ten and one site in five 5x slower")
    found.add_argument("--churn", type=parse_churn, default=0.0, help="hosts replaced, like 20%%/min")
    found.add_argument("--bbr", action="store_true", help="senders use BBR instead of cubic")
    found.add_argument("--seed", type=int, default=1)
    found.add_argument("--baseline", choices=["star"], help="the head sends everything to every host instead")
    found.add_argument(
        "--targets", nargs="*", metavar="WORD", help="judge the scenarios (whose names have a WORD in them)"
    )
    found.add_argument("--lab", choices=NAMES, help="a case of scripts/bench wan instead")
    found.add_argument("--encode", type=Rate.parse, default=Rate.parse("1GB/s"), help="patch that the head makes")
    found.add_argument("--compiled", action="store_true", help="compile the core first, as is done for large fleets")
    found.add_argument("--json", type=Path, help="write the report to this file")
    return found


def parse_churn(text: str) -> float:
    """Share of hosts per second in "20%/min" or "1%/s"."""
    share, _, per = text.partition("%/")
    try:
        return float(share) / 100 / {"min": 60, "s": 1}[per]
    except (ValueError, KeyError):
        raise argparse.ArgumentTypeError(f"{text!r} is not a churn; write for example 20%/min") from None


def even_sites(nodes: int, sites: int) -> list[int]:
    """`nodes` hosts over `sites` sites as evenly as possible."""
    return [nodes // sites + (at < nodes % sites) for at in range(sites)]


def parse(arguments: list[str]) -> argparse.Namespace:
    """What the command line asks for. Ends the process where that cannot be."""
    options_of = parser()
    asked = options_of.parse_args(arguments)
    if not 1 <= asked.sites <= asked.nodes or asked.nodes < 2:
        options_of.error("--nodes takes at least 2, and at least one for each of --sites")
    fewest = math.ceil(asked.patch / MAX_CHUNK_BYTES)
    if asked.chunks is not None and asked.chunks < fewest:
        options_of.error(f"--chunks takes at least {fewest} for this --patch: a chunk holds 4 MiB")
    return asked


def main(arguments: list[str]) -> int:
    """Run what the command line asks for. Returns the exit code."""
    asked = parse(arguments)
    if asked.targets is not None:
        return run_targets(judged(asked.targets), asked.seed, asked.json)
    options = Options(asked.seed, Tcp(bbr=asked.bbr), churn_per_s=asked.churn)
    map_, patch = what_is_asked(asked)
    if asked.baseline:
        report = run(lambda: Star(map_, patch, replace(options, give_up_s=math.inf)))
    elif asked.lab:
        report = run(lambda: lab_world(asked.lab, options, asked.encode))
    else:
        report = run(lambda: World(map_, patch, options))
    print("\n".join(report.lines()))
    if asked.json:
        asked.json.write_text(json.dumps(report.json(), indent=1) + "\n")
    return 1 if report.violations or report.complete < report.expected else 0


def what_is_asked(asked: argparse.Namespace) -> tuple[Map, Patch]:
    """The map and the patch that the options describe."""
    if asked.lab:
        return lab_case(asked.lab, asked.seed, asked.encode)
    access = asked.access or 4 * asked.wan
    members = even_sites(asked.nodes, asked.sites)
    map_ = map_of_sites(members, wan=asked.wan, access=access, seed=asked.seed, loss=asked.loss)
    chunks = asked.chunks or chunk_count(asked.patch, map_)
    return mixed(map_, asked.seed) if asked.mixed else map_, Patch(int(asked.patch), chunks, encode_rate=asked.encode)


def is_large(asked: argparse.Namespace) -> bool:
    """Whether simulating what is asked for takes so long that the core is compiled first."""
    if asked.baseline:
        return False  # which does not need the core
    if asked.targets is None:
        worlds = [what_is_asked(asked)]
    else:
        worlds = [scenario.world(asked.seed) for scenario in judged(asked.targets)]
    return sum(len(map_.hosts) * patch.chunks for map_, patch in worlds) >= WORTH_CHUNKS


def judged(words: list[str]) -> list[Scenario]:
    """The scenarios whose names have one of these words in them; all where there are none."""
    return [each for each in SCENARIOS if not words or any(word in each.name for word in words)]


def run_targets(scenarios: list[Scenario], seed: int, json_path: Path | None) -> int:
    """Run the scenarios, a line each, and the line that sums them up."""
    print(
        f"{'':20} {'all':>8} {'bound':>7} {'ratio':>6} {'last/med':>8} {'in':>5} {'out':>5} {'dup':>6} {'control':>7}"
    )
    targets: list[Target] = []
    reports: dict[str, Report] = {}
    for scenario in scenarios:
        options = replace(scenario.options, seed=seed)
        map_, patch = scenario.world(seed)
        report = reports[scenario.name] = run(lambda: World(map_, patch, options))  # noqa: B023
        targets += scenario.targets(report)
        print(
            f"{scenario.name:20} {report.to_all_s:7.2f}s {report.bound_s:6.2f}s {report.ratio.max:6.2f} "
            f"{report.in_class:8.2f} {report.copies_in.max:5.2f} {report.seed_copies_out:5.2f} "
            f"{report.duplicate_share:6.1%} {report.control_share:7.2%}",
            flush=True,
        )
    print(summary(targets))
    if json_path:
        found = {name: report.json() for name, report in reports.items()}
        json_path.write_text(json.dumps({"scenarios": found, "summary": summary(targets)}, indent=1) + "\n")
    return exit_code(targets)


def run(make: Callable[[], World | Star]) -> Report:
    """Make a world and run it to its end."""
    began_s, began_cpu_s = time.perf_counter(), time.process_time()
    with remembered_signatures():
        world = make()
        world.run()
    return measure(world, time.perf_counter() - began_s, time.process_time() - began_cpu_s)


if __name__ == "__main__":
    _asked = parse(sys.argv[1:])
    if _asked.compiled or is_large(_asked):
        restart(sys.argv[1:])
    gc.disable()  # a world makes next to no cycles, and each look for them goes through all of it
    sys.exit(main(sys.argv[1:]))
