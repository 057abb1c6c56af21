"""Measure the router's CPU time with several hosts, and what a busy router does to a publish and a barrier."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from pathlib import Path
from statistics import median
from typing import Final

import uvloop
from measuring.targets import Target

from benchmarks.soak.weights import write_checkpoint

from .client import connected
from .engine import RATE
from .fleet import ROUTER, Figures, Fleet, Meter, module
from .token_client import Load, round_of
from .turns import AT_ONCE

SECONDS: Final = 5.0
REQUESTS: Final = 3000
BURSTS: Final = 3
PUBLISHES: Final = 21
UNITS: Final = ("µs per token", "µs per request", "µs per MB")
_TOTAL: Final = "the router in all"
_SIDE_STREAM: Final = "side"


def costs(fleet: Fleet, port: int, streams: int) -> dict[str, Figures]:
    """Return each role's CPU time by unit of work, beyond what it uses while idle."""
    meter = Meter(fleet.groups)

    async def work() -> dict[str, Figures]:
        async with connected(port) as client:
            await client.shorts(range(REQUESTS // 10), 128)
            await client.burst(4 * len(fleet.hosts))
            await asyncio.sleep(SECONDS / 5)
            idle = meter.calibrate(SECONDS)
            meter.reset()
            await client.shorts(range(REQUESTS), 128)
            requests, client.size_bytes = _scaled(meter.read(), 1e6 / REQUESTS), 0
            meter.reset()
            for _ in range(BURSTS):
                await asyncio.gather(*(client.turn() for _ in range(AT_ONCE)))
            turns = _scaled(meter.read(), 1e12 / client.size_bytes)
        tokens = await round_of(port, meter, Load(streams, RATE, SECONDS))
        streamed = _scaled(tokens.cpu_s, 1e6) | {"a token's median age, ms": tokens.p50_ms}
        return {"idle, % of a core": _scaled(idle, 100), **dict(zip(UNITS, (streamed, requests, turns), strict=True))}

    return uvloop.run(work())


def _scaled(used: Figures, factor: float) -> Figures:
    router = {name: each for name, each in used.items() if name.startswith(ROUTER)}
    return {name: each * factor for name, each in (router | {_TOTAL: sum(router.values())} | used).items()}


def delays(fleet: Fleet, port: int) -> Figures:
    """Time small publishes and their barriers, with an idle router and then with a flooded one.

    A near host without a gateway follows that stream. All that would run on other machines gets the lowest priority
    for good, so this must be a fleet's last measurement.
    """
    fleet.add_node("near", fleet.head.site, _SIDE_STREAM)
    _publishes(fleet, 0)
    idle = _publishes(fleet, PUBLISHES)
    with contextlib.ExitStack() as stack:
        fleet.run("flood", module("client", port), stack=stack)
        for role, pids in fleet.groups().items():
            for pid in [] if role.startswith((*ROUTER, "client")) else pids:
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    with contextlib.suppress(ProcessLookupError):
                        os.setpriority(os.PRIO_PROCESS, int(thread.name), 19)
        meter, start_s = Meter(fleet.groups), time.monotonic()
        flooded = _publishes(fleet, 2 * PUBLISHES)
        cores = _scaled(meter.read(), 1 / (time.monotonic() - start_s))
    figures = {
        f"{name}, {state}, ms": each[name] for name in idle for state, each in (("idle", idle), ("busy", flooded))
    }
    return figures | {"the busy router's cores": cores[_TOTAL], "of which its daemon": cores["daemon"]}


def _publishes(fleet: Fleet, first: int) -> Figures:
    client, publish_s, barrier_s = fleet.head.client, [], []
    for seed in range(first, first + PUBLISHES):
        folder, start_s = write_checkpoint(fleet.root, seed), time.monotonic()
        version = client.publish(folder, stream=_SIDE_STREAM).version
        publish_s.append(time.monotonic() - start_s)
        client.wait_fleet(_SIDE_STREAM, version, hosts=1, until="committed")
        barrier_s.append(time.monotonic() - start_s)
        time.sleep(SECONDS / 50)
    return {"publish": 1e3 * median(publish_s), "publish and barrier": 1e3 * median(barrier_s)}


def cost_targets(ours: dict[str, Figures], theirs: dict[str, Figures]) -> list[Target]:
    """Hold the `costs` against those of the other build."""
    return [
        Target(f"{name}, {unit}, over the other build's", ours[unit][name] / theirs[unit][name], limit, unit="x")
        for unit in UNITS
        for name, limit in (("daemon", 0.1), (_TOTAL, 1))
    ]


def delay_targets(figures: Figures) -> list[Target]:
    """Judge the `delays`."""
    return [
        Target(f"{name}, busy over idle", figures[f"{name}, busy, ms"] / figures[f"{name}, idle, ms"], 1.5, unit="x")
        for name in ("publish", "publish and barrier")
    ]
