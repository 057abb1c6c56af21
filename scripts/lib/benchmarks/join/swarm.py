"""Run a trainer and hosts that wait to join its stream, and measure what the daemons spend."""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from local_fleet import LocalFleet, Node, scratch
from local_fleet.nodes import Settings
from local_fleet.polling import until
from measuring.processes import wait_until_idle
from workloads.rank_pool import RankPool

from benchmarks.step import meter, ranks
from benchmarks.step.fleet import STREAM, Figures, Setup, enrol
from benchmarks.step.meter import Meter
from benchmarks.step.model import Generator, Model
from patchswarm.daemon.client.connection import DaemonAddress
from patchswarm.daemon.config.schema import NOT_SERVED
from patchswarm.daemon.ipc.fleet import Registration

from .reserve import warm_memory

SITE = "rollout"
QUIET_S = 0.5
_AS_SERVE: dict[str, object] = {"slots": 1, "rebuild": "on_demand"}
_HEAP_SAMPLE_S = 0.02
_HEAP_BYTES = 256 << 20


@dataclass
class Span:
    """What the daemons spent in some time, by name: seconds of "CPU", "GIL" and "loop", and bytes of the rest."""

    nodes: dict[str, Figures] = field(default_factory=dict)
    wall_s: float = 0.0


class Swarm:
    """A head and further trainer nodes in one site, and rollout hosts in others. Their homes are on a disk.

    `profiler` is a command that runs beside each daemon during a span. It may contain {pid} and {name}.
    """

    def __init__(self, stack: contextlib.ExitStack, setup: Setup, profiler: str = "") -> None:
        self.stack, self.setup, self._profiler = stack, setup, profiler
        self._memory = stack.enter_context(scratch(setup.folder))
        self.readers = stack.enter_context(ThreadPoolExecutor(1))
        """Outlives the daemons, whose end wakes a reader that waits."""
        self.fleet = stack.enter_context(LocalFleet(stack.enter_context(scratch(setup.disk))))
        self.model = Model(self._memory / "trainer", setup.size_bytes, setup.share)
        self.version = 0
        self._ranks: RankPool | None = None

    def start_trainers(self, count: int = 1, config: Settings | None = None) -> None:
        """Start the head. With more nodes than that, the stream is sharded, and each has one rank."""
        for number in range(count):
            node = enrol(self.fleet, f"trainer{number}" if number else "head", self.setup, {}, site="trainer")
            node.configure(config or {})
            meter.start(node, count_gil=self.setup.count_gil)
        if count > 1:
            homes = [node.home for node in self.fleet.nodes.values()]
            self._ranks = self.stack.enter_context(RankPool(homes, ranks.PRELOAD))
            self._ranks.run(ranks.load, STREAM, self.model.file, self.model.count)

    def publish(self) -> None:
        """Publish the model as it is."""
        if self._ranks:
            self.version = self._ranks.run(ranks.publish)[0].result.version
        else:
            self.version = self.fleet.head.client.publish(self.model.file.parent, stream=STREAM).version

    def publish_base(self) -> None:
        """Publish the model as a base, which has no snapshot."""
        self.version = self.fleet.head.client.publish(self.copy_of_model(), stream=STREAM, base=True).version

    def copy_of_model(self) -> Path:
        """Return a folder that keeps the present version."""
        return Path(shutil.copytree(self.model.file.parent, self._memory / f"copy{self.version}"))

    def step(self) -> None:
        """Train and publish one step."""
        self.model.step()
        self.publish()

    def hosts(self, sites: Sequence[str], config: Settings | None = None, name: str = "host") -> list[Node]:
        """Start one host per entry of `sites`, with the settings of `serve`. Each is idle until `follow`."""
        first = sum(each.startswith(name) for each in self.fleet.nodes)

        def start(number: int, site: str) -> Node:
            host = enrol(self.fleet, f"{name}{number}", self.setup, _AS_SERVE, site=site)
            host.configure({"streams": {"follow": ["*", NOT_SERVED]}, **(config or {})})
            meter.start(host, count_gil=self.setup.count_gil)
            until(lambda: any(peer.connected for peer in host.client.peers()), f"{host.name} is connected")
            return host

        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(start, range(first, first + len(sites)), sites))

    def neighbor(self, steps: int) -> Node:
        """Return a host that has joined, and is then so many steps ahead of its files."""
        (host,) = self.hosts([SITE], name="neighbor")
        follow(host)
        host.reach(STREAM, self.version)
        self.run_ahead(host, steps)
        return host

    def run_ahead(self, host: Node, steps: int) -> None:
        """Publish steps, and exit unless the host's files stay that far behind."""
        for _ in range(steps):
            self.step()
            host.reach(STREAM, self.version)
        if (behind := self.version - files_version(host)) != steps:
            raise SystemExit(f"{host.name} is {behind} steps ahead of its files instead of {steps}")

    def wait_for(self, hosts: Sequence[Node]) -> None:
        """Wait until hosts have committed the latest version."""
        for host in hosts:
            host.reach(STREAM, self.version)

    def check(self, hosts: Sequence[Node]) -> None:
        """Exit unless each host's files are the published ones, at whichever version they are."""
        truth, version = Generator(self.setup.size_bytes, self.setup.share), 1
        for wanted, _, host in sorted((files_version(host), host.name, host) for host in hosts):
            for _ in range(version, wanted):
                truth.step()
            with host.client.lease(STREAM, version := wanted) as lease:
                truth.check_files(lease.path)
                # Ranks write a header of their own.
                if not self._ranks and self._header(lease.path / self.model.file.name) != self._header(self.model.file):
                    raise SystemExit(f"{host.name} has another header than was published")

    @contextlib.contextmanager
    def measuring(self, copies: int = 1) -> Iterator[Span]:
        """Measure the running daemons, from idle to idle, while they make so many copies of the model."""
        nodes = {name: node for name, node in self.fleet.nodes.items() if node.running}
        meters, span = {name: Meter.of(node) for name, node in nodes.items()}, Span()
        pids, heaps = [each.pid for each in meters.values()], dict.fromkeys(nodes, 0)

        def sample() -> None:
            heaps.update({name: max(heaps[name], each.heap_bytes()) for name, each in meters.items()})

        before = {name: traffic(node) for name, node in nodes.items()}  # a scrape costs the daemon time
        wait_until_idle(pids, QUIET_S)
        memory = warm_memory(copies * (2 * self.model.size_bytes + _HEAP_BYTES))
        with memory, self._profiling(nodes), meter.repeating(sample, _HEAP_SAMPLE_S):
            before, began_s = {name: before[name] | _counters(meters[name]) for name in nodes}, time.monotonic()
            yield span
            span.wall_s = time.monotonic() - began_s
            wait_until_idle(pids, QUIET_S)
            after = {name: _counters(each) for name, each in meters.items()}
        for name, node in nodes.items():
            spent = {key: value - before[name][key] for key, value in (after[name] | traffic(node)).items()}
            span.nodes[name] = spent | {"heap": heaps[name]}

    @contextlib.contextmanager
    def _profiling(self, nodes: dict[str, Node]) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for name, node in nodes.items() if self._profiler else ():
                command = shlex.split(self._profiler.format(pid=node.pid, name=name))
                stack.callback(stack.enter_context(subprocess.Popen(command)).send_signal, signal.SIGINT)
            yield

    def _header(self, file: Path) -> bytes:
        with file.open("rb") as opened:
            return opened.read(file.stat().st_size - self.model.size_bytes)


def follow(*hosts: Node) -> None:
    """Make hosts begin their joins, as the first registration of an engine does. Each does so within a second."""
    for host in hosts:
        host.client.register_gateway("bench", Registration(worker=True, holds=[STREAM], ttl_s=3600))
    for host in hosts:  # asking the daemon would cost it time
        until(partial(has_logged, host, "following streams"), f"{host.name} follows the stream")


def has_logged(node: Node, message: str) -> bool:
    """Return whether a daemon has logged a message that begins so."""
    return f'"message":"{message}' in node.log.read_text()


def files_version(host: Node) -> int:
    """Return the version of a host's files."""
    files = host.client.status(STREAM).files
    if files is None or files.version is None:
        raise SystemExit(f"{host.name} has no files that are rebuilt on demand")
    return files.version


def source_of(host: Node) -> str:
    """Return what a host has joined from."""
    if has_logged(host, "fetching blocks"):
        return "blocks"
    return "a base" if has_logged(host, "local base matches") else "a snapshot"


def traffic(node: Node) -> Figures:
    """Return the bytes that a daemon has "sent" to its peers and "received" from them."""
    with DaemonAddress(node.home / "patchswarm.sock", "").exchange("GET", "/metrics", timeout_s=60) as response:
        text = response.read().decode()
    return {
        name: sum(map(float, re.findall(rf"(?m)^patchswarm_{name}_bytes_total\S* (\S+)", text)))
        for name in ("sent", "received")
    }


def _counters(daemon: Meter) -> Figures:
    used = daemon.read()
    return {"CPU": used.cpu_s, "GIL": used.gil_s, "loop": daemon.loop_s(), "written": daemon.written_bytes()}
