"""Measure the router's CPU time with several hosts, and what a busy router does to a publish and a barrier."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Final

from measuring.targets import Target

from benchmarks.soak.weights import write_checkpoint

from .client import Client, connected
from .engine import RATE
from .fleet import ROUTER, Figures, Fleet, Meter, module
from .token_client import Load, round_of
from .turns import AT_ONCE

ROUNDS: Final = 4
SECONDS: Final = 1.5
REQUESTS: Final = 1000
PUBLISHES: Final = 5
_TOKEN, _REQUEST = "µs per token", "µs per request"
UNITS: Final = (_TOKEN, _REQUEST, "µs per MB")
_TOTAL: Final = "the router in all"
_DELAYS: Final = ("publish", "publish and barrier")
_SIDE_STREAM: Final = "side"


async def costs(routers: Sequence[tuple[Fleet, int]], streams: int) -> list[dict[str, Figures]]:
    """For each fleet and its router's port, return each role's CPU time by unit of work, beyond its idle use.

    These are medians of short rounds in which the fleets take turns, because a machine's speed drifts.
    """
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connected(port)) for _, port in routers]
        for client in clients:
            await client.shorts(range(REQUESTS // 4), 128)
            await client.burst(AT_ONCE)
        await asyncio.sleep(SECONDS)
        meters = [Meter(fleet.groups) for fleet, _ in routers]
        await asyncio.sleep(3 * SECONDS)
        found = [{"idle, % of a core": [_scaled(meter.calibrate(), 100)]} for meter in meters]
        order = list(zip(routers, clients, meters, found, strict=True))
        for _ in range(ROUNDS):
            for unit, ((_, port), client, meter, rounds) in itertools.product(UNITS, order):
                rounds.setdefault(unit, []).append(await _round(unit, port, client, meter, streams))
            order.reverse()
    return [
        {unit: {name: median(each[name] for each in rounds) for name in rounds[0]} for unit, rounds in units.items()}
        for units in found
    ]


async def _round(unit: str, port: int, client: Client, meter: Meter, streams: int) -> Figures:
    if unit == _TOKEN:
        tokens = await round_of(port, meter, Load(streams, RATE, SECONDS))
        return _scaled(tokens.cpu_s, 1e6) | {"a token's median age, ms": tokens.p50_ms}
    client.size_bytes = 0
    meter.reset()
    if unit == _REQUEST:
        await client.shorts(range(REQUESTS), 128)
        return _scaled(meter.read(), 1e6 / REQUESTS)
    await asyncio.gather(*(client.turn() for _ in range(AT_ONCE)))
    return _scaled(meter.read(), 1e12 / client.size_bytes)


def _scaled(used: Figures, factor: float) -> Figures:
    router = {name: each for name, each in used.items() if name.startswith(ROUTER)}
    return {name: each * factor for name, each in (router | {_TOTAL: sum(router.values())} | used).items()}


def delays(fleet: Fleet, port: int) -> Figures:
    """Time small publishes and their barriers, in turns with an idle router and with a flooded one.

    A near host without a gateway follows that stream. All that would run on other machines gets the lowest priority
    for good, so this must be a fleet's last measurement.
    """
    fleet.add_node("near", fleet.head.site, _SIDE_STREAM)
    seeds, meter, idle, busy, cores = itertools.count(), Meter(fleet.groups), [], [], []
    _publish(fleet, next(seeds))
    for _ in range(ROUNDS):
        time.sleep(SECONDS / 2)
        idle += [_publish(fleet, next(seeds)) for _ in range(PUBLISHES)]
        with contextlib.ExitStack() as stack:
            fleet.run("flood", module("client", port), stack=stack)
            _favor_router(fleet)
            start_s = time.monotonic()
            meter.reset()
            busy += [_publish(fleet, next(seeds)) for _ in range(PUBLISHES)]
            cores.append(_scaled(meter.read(), 1 / (time.monotonic() - start_s))[_TOTAL])
    return {
        f"{name}, {state}, ms": 1e3 * median(each[name] for each in times)
        for name in _DELAYS
        for state, times in (("idle", idle), ("busy", busy))
    } | {"the busy router's cores": median(cores)}


def _favor_router(fleet: Fleet) -> None:
    others = (pid for role, pids in fleet.groups().items() if not role.startswith((*ROUTER, "client")) for pid in pids)
    for thread in (each for pid in others for each in Path(f"/proc/{pid}/task").iterdir()):
        with contextlib.suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), 19)


def _publish(fleet: Fleet, seed: int) -> Figures:
    time.sleep(SECONDS / 15)
    client, folder, start_s = fleet.head.client, write_checkpoint(fleet.root, seed), time.monotonic()
    version, published_s = client.publish(folder, stream=_SIDE_STREAM).version, time.monotonic()
    client.wait_fleet(_SIDE_STREAM, version, hosts=1, until="committed")
    return dict(zip(_DELAYS, (published_s - start_s, time.monotonic() - start_s), strict=True))


def cost_targets(ours: dict[str, Figures], theirs: dict[str, Figures]) -> list[Target]:
    """Hold the `costs` against those of the other build."""
    return [
        Target(f"{name}, {unit}, against {share:.0%} of the other's:", ours[unit][name], share * theirs[unit][name])
        for unit in UNITS
        for name, share in (("daemon", 0.1), (_TOTAL, 1))
    ]


def delay_targets(figures: Figures) -> list[Target]:
    """Judge the `delays`."""
    return [
        Target(f"{name}, busy over idle", figures[f"{name}, busy, ms"] / figures[f"{name}, idle, ms"], 1.5, unit="x")
        for name in _DELAYS
    ]
