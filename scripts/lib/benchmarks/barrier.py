"""Measure how soon the fleet barrier opens after its condition holds, and the traffic of its reports.

The real protocol core runs in the simulator while a patch is distributed. Simulated time excludes CPU time, so the
head node's CPU time for one report from every host is measured apart and added to the delay that is judged.
"""

from __future__ import annotations

import gc
import math
import time
from typing import Final

from measuring.options import Parser
from measuring.targets import Target, close
from simulator.places import GBIT, Patch, map_of_sites
from simulator.reporting import ReportingWorld
from simulator.trust import remembered_signatures
from simulator.world import Options

from patchswarm.protocol.gossip.barrier import Quorum, Until, recheck_s, tally
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.messages import Report, Subscribe

SITE_HOSTS: Final = 50
_BARRIERS: Final[list[tuple[str, Until]]] = [
    ("90%", "committed"),
    ("all", "committed"),
    ("90%", "serving"),
    ("all", "serving"),
]
_GIVE_UP_S: Final = 60.0


def measure(hosts: int, seed: int) -> dict[str, float]:
    """Run one fleet: a first query, a publish, then a crash of the only straggler."""
    sites = [SITE_HOSTS + (not at) for at in range(hosts // SITE_HOSTS)]  # the first also has the head node
    places = map_of_sites(sites, wan=GBIT, access=4 * GBIT, seed=seed)
    world = ReportingWorld(places, Patch(40_000_000, 40), Options(seed=seed))
    world.advance(world.options.warm_up_s)
    figures = _first_query(world, hosts)
    before = world.report_bytes
    world.publish()
    opened = _open(world, 2, _BARRIERS)
    committed = sorted(node.tally.finished_s or math.inf for node in world.nodes[1:])
    for (quorum, until), opened_s in opened.items():
        times = committed if until == "committed" else sorted(world.served_s.values())
        delay_s = opened_s - times[Quorum.parse(quorum).of(hosts) - 1]
        if delay_s < 0:
            raise SystemExit(f"the barrier for {quorum} {until} opened before its condition held")
        figures[f"delay s, {quorum} {until}"] = delay_s
    figures["bytes per host, one update"] = (world.report_bytes - before) / hosts
    for node in world.nodes[1:-1]:
        world.serve(node, 3)
    crashed_s = world.clock.now_s
    world.kill(world.nodes[-1], said=True)
    figures["s until a crashed host is left out"] = _open(world, 3, _BARRIERS[-1:])[_BARRIERS[-1]] - crashed_s
    return figures


def _first_query(world: ReportingWorld, hosts: int) -> dict[str, float]:
    tree, start_s, cpu_s = world.head.swarm.reports, world.clock.now_s, 0.0
    receive = tree.handle_message

    def timed(peer: PeerState, message: Subscribe | Report, now_s: float) -> None:
        nonlocal cpu_s
        before_s = time.process_time()
        receive(peer, message, now_s)
        cpu_s += time.process_time() - before_s

    tree.handle_message = timed  # type: ignore[method-assign]
    opened_s = _open(world, 1, _BARRIERS[-1:])[_BARRIERS[-1]]
    before_s = time.process_time()
    world.tally(1)
    return {
        "head CPU s, one round": cpu_s + time.process_time() - before_s,
        "bytes per host, one round": world.report_bytes / hosts,
        "delay s, first query": opened_s - start_s,
    }


def _open(world: ReportingWorld, version: int, barriers: list[tuple[str, Until]]) -> dict[tuple[str, Until], float]:
    """Check the barriers as often as the daemon does; return when each opened."""
    opened: dict[tuple[str, Until], float] = {}
    while world.clock.now_s < _GIVE_UP_S:
        hosts = world.hosts()
        for quorum, until in barriers:
            if tally(hosts, (1, version), Quorum.parse(quorum), until).met:
                opened.setdefault((quorum, until), world.clock.now_s)
        if len(opened) == len(barriers):
            return opened
        world.advance(recheck_s(len(hosts)))
    raise SystemExit(f"a barrier for version {version} never opened")


def main() -> int:
    parser = Parser("bench barrier", __doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=[250, 1000], help="fleet sizes, multiples of 50")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    sizes = sorted(set(arguments.hosts))
    if any(hosts <= 0 or hosts % SITE_HOSTS for hosts in sizes):
        parser.error(f"--hosts takes multiples of {SITE_HOSTS}")
    gc.disable()  # a collection of all simulated nodes would count as the head node's CPU time
    with remembered_signatures():
        runs = {hosts: measure(hosts, arguments.seed) for hosts in sizes}
    small, large = runs[sizes[0]], runs[sizes[-1]]
    print(f"{'hosts':36}" + "".join(f"{hosts:10}" for hosts in sizes))
    for name in large:
        print(f"{name:36}" + "".join(f"{run[name]:10.2f}" for run in runs.values()))
    cpu_s = large["head CPU s, one round"]
    targets = [Target(f"{name}, plus head CPU", large[name] + cpu_s, 1.0) for name in large if name.startswith("delay")]
    if len(sizes) > 1:
        targets += [Target(f"growth of {name}", large[name] / small[name], 1.25) for name in large if "bytes" in name]
    return close({"hosts": runs}, targets, arguments.json)
