"""Keep many streams running through real daemons, gateways and HAProxy, while versions and hosts come and go."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import signal
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np
from local_fleet import COMMAND, CommandError, LocalFleet, Node, clean_environment, free_port
from measuring.processes import children, cpu_s, proc_bytes
from measuring.targets import Target

from .clients import ask
from .engine import SoakEngine
from .judge import judge
from .process import NOTICE_S
from .weights import STREAM, write_checkpoint

RATE = 2.0
"""Tokens per second of each stream."""
TOKENS = (4, 24)
"""The shortest and the longest generation. Both fit into the gateway's default grace period."""
START_S = 180.0
RAMP_S = 5.0
GROWTH_PERCENT = 5.0


@dataclass(frozen=True)
class Load:
    """The size of a run. Two hosts stay throughout, and the others are preempted in turn."""

    streams: int = 1000
    seconds: float = 200.0
    hosts: int = 4
    publish_s: float = 2.0
    preempt_s: float = 15.0


@dataclass
class Tally:
    """What the clients saw. `faults` counts the lost and wrong responses by how they end."""

    outcomes: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)

    def add(self, outcome: str, detail: str) -> None:
        """Count one request."""
        self.outcomes[outcome] += 1
        if outcome in {"lost", "wrong"}:
            self.faults[f"{outcome}: {detail}"] += 1


@contextlib.asynccontextmanager
async def command(node: Node, name: str, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a long-running command of a node, with its log beside the daemon's."""
    with node.log.with_suffix(f".{name}.log").open("w") as log:
        line = [name, "--stream", STREAM, *arguments, "--home", str(node.home)]
        process = await asyncio.create_subprocess_exec(COMMAND, *line, stdout=log, stderr=log, env=clean_environment())
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


@dataclass
class Host:
    """A rollout host. Closing `stack` ends its gateway and engine."""

    node: Node
    engine: SoakEngine
    gateway: asyncio.subprocess.Process
    dials_out: bool
    stack: contextlib.AsyncExitStack


class Soak:
    """One run."""

    def __init__(self, load: Load, fleet: LocalFleet, session: aiohttp.ClientSession) -> None:
        self.load, self.fleet, self.session = load, fleet, session
        self.url = f"http://127.0.0.1:{free_port()}"
        self.tally = Tally()
        self.hosts: list[Host] = []
        self.latest = 0
        self.preempted: list[dict[str, Any]] = []
        self.memory: dict[str, list[int]] = defaultdict(list)
        self.cpu_s: dict[str, float] = {}
        self.generating: list[int] = []
        self._names = (f"host{number}" for number in itertools.count())
        self._until_s = 0.0

    @property
    def goes_on(self) -> bool:
        """Whether the run's time is not over."""
        return time.monotonic() < self._until_s

    async def run(self) -> None:
        """Start the fleet, load it, and stop it."""
        await asyncio.to_thread(self.fleet.add_head)
        await asyncio.to_thread(self.publish)
        async with command(self.fleet.head, "route", "--listen", self.url.removeprefix("http://")) as route:
            try:
                await asyncio.gather(*(self.add(dials_out=number % 2 == 1) for number in range(self.load.hosts)))
                await asyncio.to_thread(self.fleet.head.command, "wait", "--stream", STREAM, "--until", "serving")
                self.hosts.sort(key=lambda host: int(host.node.name.removeprefix("host")))
                self._until_s = time.monotonic() + self.load.seconds
                async with asyncio.TaskGroup() as tasks:
                    for number in range(self.load.streams):
                        tasks.create_task(self.ask(number))
                    tasks.create_task(self.keep_publishing())
                    tasks.create_task(self.keep_preempting(tasks))
                    tasks.create_task(self.keep_sampling(route.pid))
            finally:
                await asyncio.gather(*(host.stack.aclose() for host in self.hosts))

    def publish(self) -> None:
        """Publish a step that changes 0.5% of the weights."""
        folder = write_checkpoint(self.fleet.root, self.latest + 1)
        self.latest = self.fleet.head.client.publish(folder, stream=STREAM, version=self.latest + 1).version

    async def keep_publishing(self) -> None:
        """Publish at the run's pace."""
        while self.goes_on:
            await asyncio.gather(asyncio.to_thread(self.publish), asyncio.sleep(self.load.publish_s))

    async def ask(self, number: int) -> None:
        """Be one client, which never retries. Of its requests, 10% need the latest version and 1% delay an update."""
        chance = random.Random(number)  # noqa: S311 -- a repeatable load
        await asyncio.sleep(RAMP_S * number / self.load.streams)
        while self.goes_on:
            kind, tokens = chance.random(), chance.randint(*TOKENS)
            constraint = {"min_version": self.latest} if kind < 0.1 else {}
            if kind > 0.99:
                constraint, tokens = {"max_version": self.latest + 1}, 2 * TOKENS[0]
            exchange = await ask(self.session, self.url, tokens, constraint)
            outcome = judge(exchange)
            outcome = "lost" if outcome in {"aborted", "hung"} else outcome
            self.tally.add(outcome, f"status {exchange.status}, {exchange.body.rpartition(b'data: {')[2][:300]!r}")
            if outcome == "lost":
                await asyncio.sleep(1)

    async def add(self, *, dials_out: bool) -> None:
        """Start a host, and wait until its engine has a version."""
        name = next(self._names)
        node = Node(self.fleet.root, name, "eu-west/b")
        node.address = "" if dials_out else node.address
        await asyncio.to_thread(self.fleet.enrol, node)
        await asyncio.to_thread(node.start)
        engine, stack = SoakEngine(RATE, self.fleet.root, name), contextlib.AsyncExitStack()
        server = await asyncio.get_running_loop().create_server(engine.connection, "127.0.0.1", 0, backlog=4096)
        stack.callback(server.close)
        stack.callback(asyncio.create_task(engine.run()).cancel)
        arguments = ["--engine-url", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"]
        arguments += ["--listen", f"127.0.0.1:{free_port()}"]
        if dials_out:  # nothing listens there, so requests can only come through the tunnel
            arguments += ["--advertise", f"127.0.0.1:{free_port()}"]
        gateway = await stack.enter_async_context(command(node, "gateway", *arguments))
        self.hosts.append(Host(node, engine, gateway, dials_out, stack))
        await _until(lambda: engine.loads > 0, f"{name} loaded no version")

    async def keep_preempting(self, tasks: asyncio.TaskGroup) -> None:
        """Preempt the oldest of the hosts that do not stay, and replace it at the same time."""
        await asyncio.sleep(RAMP_S)
        while self.goes_on and len(self.hosts) > 2:
            host = self.hosts[2]
            await _until(lambda: bool(host.engine.streams) or not self.goes_on, f"{host.node.name} got no request")  # noqa: B023
            tasks.create_task(self.preempt(self.hosts.pop(2)))
            await asyncio.gather(self.add(dials_out=host.dials_out), asyncio.sleep(self.load.preempt_s))

    async def preempt(self, host: Host) -> None:
        """Send SIGTERM to a host's processes together, as a machine's shutdown does, and SIGKILL after the notice."""
        began_s, streams = time.monotonic(), len(host.engine.streams)
        async with host.stack:
            host.gateway.send_signal(signal.SIGTERM)
            killer = asyncio.get_running_loop().call_later(NOTICE_S, host.gateway.kill)
            try:
                await asyncio.to_thread(host.node.stop, NOTICE_S)
                in_order = True
            except CommandError:
                in_order = False
            in_order &= await host.gateway.wait() == 0 and not (host.engine.paused or host.engine.streams)
            killer.cancel()
        took_s = time.monotonic() - began_s
        self.preempted.append({"dials_out": host.dials_out, "streams": streams, "stop_s": took_s, "in_order": in_order})

    async def keep_sampling(self, route: int) -> None:
        """Record the memory of the processes that stay, and how many streams the engines run."""
        processes = {"head's daemon": [self.fleet.head.pid], "route": [route], "HAProxy": children(route)}
        for host in self.hosts[:2]:
            kind = "dial-out" if host.dials_out else "direct"
            processes |= {f"{kind} host's daemon": [host.node.pid], f"{kind} host's gateway": [host.gateway.pid]}
        engines: set[SoakEngine] = set()
        metered = processes | {"clients and engines": [os.getpid()]}
        before_s = {name: sum(map(cpu_s, pids)) for name, pids in metered.items()}
        while self.goes_on:
            for name, pids in processes.items():
                self.memory[name].append(sum(proc_bytes(pid, "status", "VmRSS") for pid in pids))
            engines |= {host.engine for host in self.hosts}
            self.generating.append(sum(len(engine.streams) for engine in engines))
            await asyncio.sleep(1)
        self.cpu_s = {name: sum(map(cpu_s, pids)) - before_s[name] for name, pids in metered.items()}


async def _until(condition: Callable[[], bool], failure: str) -> None:
    deadline_s = time.monotonic() + START_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise CommandError(f"{failure} within {START_S:g} s; run again with --keep to see the logs")
        await asyncio.sleep(0.1)


def quarters_mib(samples: list[int]) -> list[float]:
    """Return the median of each quarter of a run."""
    return [float(np.median(part)) / 2**20 for part in np.array_split(samples, 4)]


def report(soak: Soak) -> tuple[dict[str, Any], list[Target]]:
    """Print the figures, and return them with the targets."""
    outcomes, stops = soak.tally.outcomes, soak.preempted
    memory = {name: quarters_mib(samples) for name, samples in soak.memory.items()}
    growth = {name: 100 * (each[3] / each[1] - 1) for name, each in memory.items()}
    generating = statistics.median(soak.generating)
    print(f"{outcomes.total()} requests, {soak.latest} versions, a median of {generating:.0f} streams in the engines")
    print(", ".join(f"{outcomes[name]} {name}" for name in ("exact", "covering", "superseded", "wrong", "lost")))
    print(
        f"{len(stops)} hosts preempted ({sum(each['dials_out'] for each in stops)} dial-out) with "
        f"{sum(each['streams'] for each in stops)} streams running; the slowest stopped in "
        f"{max((each['stop_s'] for each in stops), default=0):.1f} s"
    )
    print(f"{'resident MiB, by quarter':26}", *(f"{number:7}" for number in range(1, 5)), " 2nd to 4th")
    for name, each in memory.items():
        print(f"{name:26}", *(f"{mib:7.1f}" for mib in each), f"{growth[name]:+10.1f}%")
    print("CPU seconds:", ", ".join(f"{name} {cpu_s:.1f}" for name, cpu_s in soak.cpu_s.items()))
    print(f"load average of the machine: {os.getloadavg()[0]:.1f}")
    for fault, count in soak.tally.faults.most_common(10):
        print(f"{count} {fault}")
    targets = [
        Target("requests lost", outcomes["lost"], 0),
        Target("wrong labels", outcomes["wrong"], 0),
        Target("hosts that did not stop in order", sum(not each["in_order"] for each in stops), 0),
        Target("largest growth of a process's memory", max(growth.values()), GROWTH_PERCENT, unit="%"),
    ]
    figures = {"load": asdict(soak.load), "outcomes": dict(outcomes), "versions": soak.latest, "preempted": stops}
    figures["cpu_s"] = soak.cpu_s
    return figures | {"generating": generating, "memory_mib": memory, "faults": dict(soak.tally.faults)}, targets


async def bench(load: Load, root: Path) -> Soak:
    """Run with the nodes' homes and logs in `root`."""
    connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout()
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        with LocalFleet(root) as fleet:
            soak = Soak(load, fleet, session)
            await soak.run()
    return soak
