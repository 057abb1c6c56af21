"""Run one process of the benchmark as sender, relay or receiver.

    python -m benchmarks.bulkpath.roles ROLE KIND PORT CHUNKS SIZE FOLDER

PORT is the next process's, 0 for the last. Prints {"port": …} when it listens, {"cpu_s": …, "wall_s": …} at its end.

As in the daemon, chunks go through the store of every process, the head's too, and are removed some time after they
were sent. A daemon does that minutes later, when nothing of them can be in flight; here it is a moment later.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections import deque
from contextlib import closing
from functools import partial
from pathlib import Path

import uvloop

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.net.data.chunk_io import ChunkIo, Kept
from patchswarm.daemon.pki.identity import Identity
from patchswarm.daemon.runtime import allocator
from patchswarm.daemon.runtime.threads import Workers
from patchswarm.protocol.ids import digest
from patchswarm.storage import chunk_store

from .channels import Control, LaneSender, StreamSender, connect, listening
from .material import contents, distinct, later, sealer, window

MEMORY_LIMIT = 512 * 1024 * 1024
CORES = len(os.sched_getaffinity(0))
"""As many threads seal or open, as in the daemon."""


class Clock:
    """CPU and wall seconds of this process from `start` on."""

    def __init__(self) -> None:
        self._since: tuple[float, float] | None = None

    def start(self) -> None:
        """Begin, once."""
        if self._since is None:
            self._since = (time.process_time(), time.monotonic())

    def say(self) -> None:
        """Print what was used."""
        assert self._since is not None
        cpu_s, wall_s = self._since
        print(json.dumps({"cpu_s": time.process_time() - cpu_s, "wall_s": time.monotonic() - wall_s}), flush=True)


class Shelf:
    """The chunks that a process has, as the daemon keeps them and gives them out."""

    def __init__(self, folder: Path, size: int) -> None:
        chunk_store.IN_FLIGHT_S = 0.0  # type: ignore[misc]  # `later` says it here
        self.store = chunk_store.ChunkStore(folder / f"store-{os.getpid()}")
        self.traffic = ChunkIo(self.store, Limits(), MEMORY_LIMIT, list)  # `Taking` itself holds up who sends
        self._later = later(size)
        self._done: deque[bytes] = deque()

    async def pass_on(self, name: bytes, out: LaneSender | StreamSender) -> None:
        """Send a chunk as `Peer` does."""
        if isinstance(out, LaneSender):
            chunk = await self.traffic.open(name)
            assert chunk is not None
            with closing(chunk):
                await out.send(name, chunk)
        else:
            sealed = await self.traffic.load(name)
            assert sealed is not None
            await out.send(name, sealed)

    def done_with(self, name: bytes) -> None:
        """Remove a chunk, later."""
        self._done.append(name)
        if len(self._done) > self._later:
            self.store.remove(self._done.popleft())


async def send(out: LaneSender | StreamSender, count: int, size: int, folder: Path, clock: Clock) -> None:
    """Send chunks that are there already, in memory or in the store."""
    making, shelf = sealer(), Shelf(folder, size)
    ready = [bytes(making.seal(number, contents(number, size))) for number in range(distinct(size))]
    names = [shelf.store.add(sealed) for sealed in ready]
    clock.start()
    for number in range(count):
        at = number % len(names)
        if isinstance(out, LaneSender):
            await shelf.pass_on(names[at], out)
        else:
            await out.send(names[at], ready[at])
    await out.close()


async def publish(out: LaneSender | StreamSender, count: int, size: int, folder: Path, clock: Clock) -> None:
    """Seal, name and store each chunk in a thread ahead of the socket, and send it from the store."""
    threads, shelf, making = Workers(CORES, "seal"), Shelf(folder, size), sealer()
    plain = [contents(number, size) for number in range(distinct(size))]
    ahead: asyncio.Queue[asyncio.Future[bytes]] = asyncio.Queue(4)

    def make(number: int) -> bytes:
        return shelf.store.add(making.seal(number, plain[number]))

    async def prepare() -> None:
        for number in range(count):
            await ahead.put(threads.do(partial(make, number % len(plain))))

    clock.start()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(prepare())
        for _ in range(count):
            name = await (await ahead.get())
            await shelf.pass_on(name, out)
            shelf.done_with(name)
        await out.close()


class Taking:
    """The receiving side: verifies and stores what comes, then opens it or passes it on."""

    def __init__(self, folder: Path, size: int, out: LaneSender | StreamSender | None) -> None:
        self._shelf = Shelf(folder, size)
        self._out = out
        self._window = window(size)
        self._opener = sealer()
        self._threads = Workers(CORES, "open")
        self._known: dict[bytes, tuple[int, bytes]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._failed: list[BaseException] = []
        self._sending = asyncio.Lock()

    def expect(self, size: int) -> None:
        """Know the ordinal and the name of each chunk by the name's beginning: of pieces nothing more is said."""
        making = sealer()
        for number in range(distinct(size)):
            name = digest(making.seal(number, contents(number, size)))
            self._known[name[:4]] = number, name

    def came(self, control: Control, name: bytes, body: bytearray | memoryview) -> None:
        """A chunk is here."""
        self._shelf.traffic.count_received(len(body))
        task = asyncio.get_running_loop().create_task(self._take(*self._known[name[:4]], body))
        self._tasks.add(task)
        if len(self._tasks) >= self._window:
            control.pause_reading()
        task.add_done_callback(lambda task: self._done(control, task))

    def _done(self, control: Control, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = task.exception()
        if error is not None:
            self._failed.append(error)
        if len(self._tasks) < self._window // 2:
            control.resume_reading()

    async def _take(self, number: int, name: bytes, body: bytearray | memoryview) -> None:
        if await self._shelf.traffic.keep(name, body) is not Kept.STORED:
            raise RuntimeError("a chunk was not kept")
        if self._out is None:
            await self._threads.do(partial(self._opener.open, number, memoryview(body)))
        else:
            async with self._sending:
                await self._shelf.pass_on(name, self._out)
        self._shelf.done_with(name)

    async def finish(self) -> None:
        """Wait for all that came."""
        while self._tasks:
            await asyncio.wait(set(self._tasks))
        if self._failed:
            raise self._failed[0]
        self._shelf.traffic.close()


async def take(role: str, kind: str, port: int, size: int, folder: Path, clock: Clock) -> None:
    """Be a relay ("relay"), the end of the path ("open"), or a sink that forgets all ("sink")."""
    identity = Identity.load(Home.at(folder / "home"))
    out = await connect(kind, port, identity.client_tls()) if port else None
    taking = Taking(folder, size, out)
    if role != "sink":
        taking.expect(size)

    def received(control: Control, name: bytes, body: bytearray | memoryview) -> None:
        clock.start()
        if role != "sink":
            taking.came(control, name, body)

    async with listening(kind, size + 16, identity.server_tls(), received) as (own_port, ended):
        print(json.dumps({"port": own_port}), flush=True)
        if kind in ("plain", "tls"):
            clock.start()
        await ended.wait()
        await taking.finish()
        if out is not None:
            await out.close()


async def run(role: str, kind: str, port: int, count: int, size: int, folder: Path) -> None:
    """One role, to its end."""
    clock = Clock()
    if role in ("send", "feed", "seal"):
        identity = Identity.load(Home.at(folder / "home"))
        out = await connect("feed" if role == "feed" else kind, port, identity.client_tls())
        await (publish(out, count, size, folder, clock) if role == "seal" else send(out, count, size, folder, clock))
    else:
        await take(role, kind, port, size, folder, clock)
    clock.say()


if __name__ == "__main__":
    name, kind, port, count, size, folder = sys.argv[1:]
    allocator.keep_freed()  # as the daemon does
    allocator.keep_loaded()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run(name, kind, int(port), int(count), int(size), Path(folder)))
