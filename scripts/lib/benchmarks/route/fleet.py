"""Run a head with a router, and far hosts that only dial out, each with a gateway and a stand-in engine."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from local_fleet import CommandError, LocalFleet, Node, clean_environment, free_port, scratch
from local_fleet.polling import until
from measuring.processes import children, cpu_s, family, total

from benchmarks.soak.weights import write_checkpoint

STREAM: Final = "bench"
LOOPBACK: Final = "127.0.0.1"
ROUTER: Final = ("daemon", "worker", "route", "HAProxy")
"""How the names of the processes on the router's machine begin."""

Figures = dict[str, float]


class Meter:
    """Counts the CPU seconds of named groups of processes."""

    def __init__(self, groups: Callable[[], dict[str, list[int]]]) -> None:
        self._groups, self._idle = groups, Figures()
        self.reset()

    def reset(self) -> None:
        """Count from now on."""
        self._since_s, self._before_s = time.monotonic(), self._totals()

    def read(self) -> Figures:
        """Return each group's CPU seconds since the reset, without what it would have used idle."""
        elapsed_s = time.monotonic() - self._since_s
        return {
            name: max(0.0, each - self._before_s.get(name, 0.0) - elapsed_s * self._idle.get(name, 0.0))
            for name, each in self._totals().items()
        }

    def calibrate(self) -> Figures:
        """Take the use since the reset for idle use, and return it in cores."""
        elapsed_s = time.monotonic() - self._since_s
        self._idle = {name: each / elapsed_s for name, each in self.read().items()}
        return self._idle

    def _totals(self) -> Figures:
        return {name: total(cpu_s, pids) for name, pids in self._groups().items()}


class Fleet:
    """The daemons and engines. `python` runs another build of patchswarm. Closing `stack` ends them all."""

    def __init__(self, stack: contextlib.ExitStack, python: Sequence[str] = (), **limits: object) -> None:
        self.root = stack.enter_context(scratch())
        self.hosts: list[Node] = []
        self._engine_ports: list[int] = []
        self.pids: dict[str, list[int]] = {}
        """The processes other than daemons, by their role."""
        self._stack, self._python, self._limits = stack, python, limits
        self._nodes = stack.enter_context(LocalFleet(self.root))

    @property
    def head(self) -> Node:
        """The head, whose daemon the router uses."""
        return self._nodes.head

    def add_head(self, address: str = "", enter: Sequence[str] = ()) -> None:
        """Start the head, and publish the stream."""
        self._start(Node(self.root, "head", "us-east/a", address, enter))
        self.head.client.publish(write_checkpoint(self.root, 1), stream=STREAM)

    def add_node(self, name: str, site: str, stream: str, *options: str, enter: Sequence[str] = ()) -> Node:
        """Start a node that follows one stream and accepts no connections, with these options of `join`."""
        node = Node(self.root, name, site, enter=enter)
        node.address = ""
        self._start(node, *options, follow=[stream])
        return node

    def add_host(self, port: int, *options: str, enter: Sequence[str] = ()) -> None:
        """Start a far host's daemon, and its engine at this port."""
        self._engine_ports.append(port)
        self.run("engines", [*enter, *module("engine", LOOPBACK, port)])
        name = f"host{len(self.hosts)}"
        self.hosts.append(self.add_node(name, "eu-west/b", STREAM, *options, enter=enter))
        self.hosts[-1].reach(STREAM, 1)  # the download must not count as rollout bytes

    def _start(self, node: Node, *options: str, **streams: object) -> None:
        if self._python:
            node.use([*self._python, "-m", "patchswarm.daemon"])
        self._nodes.enrol(node, *options, config={"streams": streams, "limits": self._limits}).start()

    def run(
        self, role: str, line: Sequence[object], ready: str = "ready", stack: contextlib.ExitStack | None = None
    ) -> None:
        """Run a program until a stack closes, and wait until it prints `ready`. Raises CommandError."""
        stack, pids = stack or self._stack, self.pids.setdefault(role, [])
        log = self.root / f"{role}{len(pids)}.log"
        with log.open("w") as said:
            process = subprocess.Popen(
                list(map(str, line)), stdin=subprocess.DEVNULL, stdout=said, stderr=said, env=clean_environment()
            )
        pids.append(process.pid)
        stack.callback(pids.remove, process.pid)
        stack.callback(process.wait)
        stack.callback(process.terminate)
        until(lambda: ready in log.read_text() or process.poll() is not None, f"{log.stem} is ready")
        if process.returncode is not None:
            raise CommandError(f"{log.stem} has ended:\n{log.read_text()[-4000:]}")

    @contextlib.contextmanager
    def routing(self, direct: tuple[int, int] | None = None) -> Iterator[int]:
        """Run `route` and the hosts' gateways, and yield the router's port once it reaches them all.

        They advertise an address that refuses connections, so requests take tunnels. For one host, `direct` gives
        the port that its gateway listens at and a port that leads there.
        """
        with contextlib.ExitStack() as stack:
            for host, engine in zip(self.hosts, self._engine_ports, strict=True):
                listen, advertised = direct or (free_port(), free_port())
                options = ["--engine-url", f"http://{LOOPBACK}:{engine}", "--advertise", f"{LOOPBACK}:{advertised}"]
                self.run("gateways", [*_command(host, "gateway", listen), *options], "", stack)
            self.run("route", [*_command(self.head, "route", port := free_port())], "router ready", stack)
            until(lambda: self._reached() == len(self.hosts), "the router reaches all gateways")
            yield port

    def _reached(self) -> int:
        hosts = self.head.client.fleet(STREAM).hosts
        return sum(bool(each.reachable) for host in hosts for each in host.gateways)

    def groups(self) -> dict[str, list[int]]:
        """Return all processes by their role. Each child of the head's daemon is a worker."""
        workers = {f"worker {number}": family(pid) for number, pid in enumerate(sorted(children(self.head.pid)))}
        return {
            "daemon": [self.head.pid],
            **workers,
            "HAProxy": [pid for route in self.pids.get("route", []) for pid in family(route)[1:]],
            **self.pids,
            "hosts' daemons": [pid for host in self.hosts for pid in family(host.pid)],
            "client": [os.getpid()],
        }


def _command(node: Node, name: str, port: int) -> list[object]:
    return [*node.enter, *node.program, name, "--home", node.home, "--stream", STREAM, "--listen", f"{LOOPBACK}:{port}"]


def module(name: str, *arguments: object) -> list[object]:
    """Return the command line that runs a module of this package."""
    paths = ":".join(filter(None, [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")]))
    # It keeps the memory that it frees, because page faults would otherwise take most of the relay's time.
    variables = f"PYTHONPATH={paths}", f"MALLOC_TRIM_THRESHOLD_={1 << 30}", f"MALLOC_MMAP_THRESHOLD_={1 << 25}"
    return ["env", *variables, sys.executable, "-P", "-m", f"{__package__}.{name}", *arguments]
