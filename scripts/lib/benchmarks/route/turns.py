"""Time short requests and agent turns to one far host."""

from __future__ import annotations

import os
from statistics import median
from typing import Final

from local_fleet import CommandError
from measuring.processes import proc_bytes
from measuring.targets import Target

from .client import connected
from .fleet import Figures, Fleet, Meter

ROUNDS: Final = 3
AT_ONCE: Final = 32
SHORT, FIRST, TURN = "a short request, s", "the first turn, s", "one turn, s"
RATE, WORST = "turns at once, MB/s", "worst short one beside them, s"
_CPU_LIMIT, _WIRE = "the CPU's limit for them, MB/s", "bytes on the wire over the turns'"


async def measure(fleet: Fleet, port: int, *, tunnel: bool) -> Figures:
    """Return the medians of a few rounds through a port. Raises CommandError if the requests take another path."""
    (relay,), meter, rounds = fleet.pids["relay"], Meter(fleet.groups), range(ROUNDS)
    async with connected(port) as client:
        await client.short()
        figures = {SHORT: median([await client.short() for _ in rounds]), FIRST: await client.turn()}
        figures[TURN] = median([await client.turn() for _ in rounds])
        await client.burst(AT_ONCE)  # opens the connections
        wire_bytes, client.size_bytes = proc_bytes(relay, "io", "rchar"), 0
        meter.reset()
        rates, worst_s = zip(*[await client.burst(AT_ONCE) for _ in rounds], strict=True)
        used_s = meter.read()
    if {each.endswith(".tunnel") for each in client.gateways} != {tunnel}:
        raise CommandError(f"the requests took another path, to {client.gateways}")
    busy_s = max(sum(used_s.values()) / len(os.sched_getaffinity(0)), *used_s.values())
    return figures | {
        RATE: median(rates),
        _CPU_LIMIT: client.size_bytes / (busy_s + ROUNDS * figures[SHORT]) / 1e6,
        WORST: median(worst_s),
        _WIRE: (proc_bytes(relay, "io", "rchar") - wire_bytes) / client.size_bytes,
    }


def targets(tunnel: Figures, relay: Figures) -> list[Target]:
    """Hold the tunnel's figures against those of the relay alone."""
    goal = min(relay[RATE] / 2, 0.8 * tunnel[_CPU_LIMIT])
    return [
        Target("a short request, over the relay's", tunnel[SHORT] / relay[SHORT], 1.1, unit="x"),
        Target("one turn, over the relay's", tunnel[TURN] / relay[TURN], 2.5, unit="x"),
        Target("turns at once, over half the relay's or 80% of the CPU's limit", tunnel[RATE] / goal, 1, False, "x"),
        Target("the worst short request, over the relay's", tunnel[WORST] / relay[WORST], 1.5, unit="x"),
        Target(_WIRE, tunnel[_WIRE], 0.4, unit="x"),
    ]
