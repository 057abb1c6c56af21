"""Start a fleet in which every program is a process of its own, and every connection passes through a relay."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

from local_fleet import COMMAND, Node, clean_environment

from .process import Process
from .relay import LOOPBACK, Address, Link, serve_proxy
from .schedule import dials_out
from .trainer import JOURNAL, publish
from .weights import STREAM

RATE: Final = 8.0
"""Tokens per second of each request."""
_SCRIPTS: Final = Path(__file__).parents[2]

Key = tuple[str, int | None]
"""A target of the schedule, and its host."""


class Fleet:
    """A head with a router and a trainer, and rollout hosts, below `root`. Closing `stack` ends them all."""

    def __init__(self, root: Path, hosts: int, stack: contextlib.AsyncExitStack) -> None:
        self.root, self.hosts = root, hosts
        self.processes: dict[Key, Process] = {}
        self.links: dict[Key, Link] = {}
        self.engine_ports: dict[int, int] = {}
        self._advertised: dict[int, int] = {}
        self._stack = stack
        self._scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="ps-soak-"))  # route's, after kill -9
        self.port = self._reserve()
        """Where the clients and the trainer reach the router."""

    async def start(self) -> None:
        """Start all but the trainer. Raises CommandError."""
        (self.root / JOURNAL).touch()
        head = Node(self.root, "head", "us-east/a", f"{LOOPBACK}:{self._reserve()}")
        await asyncio.to_thread(head.init)
        self.processes["head's daemon", None] = await self._daemon(self._stack, head)
        await asyncio.to_thread(publish, self.root, 1)
        endpoint, daemon = self._reserve(), self.root / "route.sock"
        await self._link(("client to router", None), self.port, endpoint)
        await self._link(("router to daemon", None), daemon, head.home / "patchswarm.sock")
        line = [COMMAND, "route", "--stream", STREAM, "--listen", f"{LOOPBACK}:{endpoint}"]
        line += ["--home", head.home, "--socket", daemon]
        async with asyncio.TaskGroup() as tasks:
            for number in range(self.hosts):
                tasks.create_task(self._add(head, number))
            self.processes["route", None] = await self._run(self._stack, "route", line, endpoint)

    async def start_trainer(self, seed: int) -> None:
        """Start the trainer."""
        line = _module("trainer", self.root, self.port, self.hosts, seed)
        self.processes["trainer", None] = await self._run(self._stack, "trainer", line)

    async def _add(self, head: Node, number: int) -> None:
        node = Node(self.root, f"host{number}", "eu-west/b")
        proxy, engine, gateway, to_engine = (self._reserve() for _ in range(4))
        self.engine_ports[number], self._advertised[number] = engine, self._reserve()
        tunnel, peers, to_daemon = (
            self._new_link(("tunnel", number)),
            ("peer links", number),
            node.log.with_suffix(".sock"),
        )
        options = ["--proxy", f"http://{LOOPBACK}:{proxy}"]
        if dials_out(number):  # nothing listens at the gateway's address, so requests come through the tunnel
            node.address = ""
            self._new_link(peers)
        else:
            listen, public = self._reserve(), self._reserve()
            node.address = f"{LOOPBACK}:{listen}"
            options += ["--advertise", f"{LOOPBACK}:{public}"]
            await self._link(peers, public, listen)
            await self._link(("router to gateway", number), self._advertised[number], gateway)
        self._stack.callback((await serve_proxy(proxy, tunnel, self.links[peers])).close)
        await self._link(("gateway to engine", number), to_engine, engine)
        await self._link(("gateway to daemon", number), to_daemon, node.home / "patchswarm.sock")
        self.processes["engine", number] = await self._engine(self._stack, node, engine)
        await asyncio.to_thread(lambda: node.join(head.invite(), *options))
        self.processes["host's daemon", number] = await self._daemon(self._stack, node)
        line = [*self._gateway(node, number, to_engine, gateway), "--socket", to_daemon]
        self.processes["gateway", number] = await self._run(self._stack, f"{node.name}.gateway", line, gateway)

    @contextlib.asynccontextmanager
    async def copy_of(self, number: int) -> AsyncIterator[None]:
        """Run a second machine from a snapshot of a host's home, for the duration of the context."""
        node = Node(self.root, f"host{number}-copy", "eu-west/b")
        engine, gateway = self._reserve(), self._reserve()
        async with self.processes["host's daemon", number].frozen():
            shutil.copytree(self.root / f"host{number}", node.home, ignore=shutil.ignore_patterns("*.sock*"))
        async with contextlib.AsyncExitStack() as stack:
            await self._engine(stack, node, engine)
            await self._daemon(stack, node)
            await self._run(stack, f"{node.name}.gateway", self._gateway(node, number, engine, gateway), gateway)
            yield

    def _gateway(self, node: Node, number: int, engine: int, listen: int) -> list[object]:
        line: list[object] = [COMMAND, "gateway", "--stream", STREAM, "--update-calls", "wait", "--home", node.home]
        line += ["--engine-url", f"http://{LOOPBACK}:{engine}", "--listen", f"{LOOPBACK}:{listen}"]
        return [*line, "--advertise", f"{LOOPBACK}:{self._advertised[number]}"]

    async def _engine(self, stack: contextlib.AsyncExitStack, node: Node, port: int) -> Process:
        return await self._run(stack, f"{node.name}.engine", _module("engine", self.root, node.name, port, RATE), port)

    async def _daemon(self, stack: contextlib.AsyncExitStack, node: Node) -> Process:
        line = [COMMAND, "daemon", "--home", node.home]
        return await self._run(stack, node.name, line, node.home / "patchswarm.sock")

    async def _run(
        self, stack: contextlib.AsyncExitStack, name: str, line: Sequence[object], address: Address | None = None
    ) -> Process:
        environment = clean_environment() | {"TMPDIR": self._scratch}
        if line[0] != COMMAND:
            environment["PYTHONPATH"] = ":".join(filter(None, [str(_SCRIPTS), environment.get("PYTHONPATH")]))
        process = Process(line, self.root / f"{name}.log", environment, address)
        stack.push_async_callback(process.close)
        await process.start()
        await process.until_up()
        return process

    def _new_link(self, key: Key) -> Link:
        link = self.links[key] = Link()
        self._stack.callback(link.close)
        return link

    async def _link(self, key: Key, address: Address, target: Address) -> None:
        await self._new_link(key).listen(address, target)

    def _reserve(self) -> int:
        """Hold a port for the whole run without listening, so that no other program gets it while it is unused."""
        holder = self._stack.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind((LOOPBACK, 0))
        port: int = holder.getsockname()[1]
        return port


def _module(name: str, *arguments: object) -> list[object]:
    return [sys.executable, "-P", "-m", f"{__package__}.{name}", *arguments]
