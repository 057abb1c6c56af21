"""Whole daemons in the test's own event loop, with the settings that `init` and `serve` give.

`head_of` and `member_of` start them. tests/daemon/conftest.py has the harness for daemons in subprocesses.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from local_fleet import COMMAND, clean_environment
from msgspec.structs import replace
from support.checkpoints import Training, files_of
from support.streams import model, write_tree
from support.timing import PATIENCE_S, until

from patchswarm.daemon.cli.cluster.setup import new_storage
from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.node.net.listener import bind
from patchswarm.daemon.node.node import Node
from patchswarm.daemon.node.pki import invites
from patchswarm.daemon.node.pki.enrollment import Issuer
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.node.pki.publish_right import PublishRight
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.slots.disk.root import open_slot_dir

from .nodes import UTC_NOW, Head, free_port, make_head, make_member

STREAM = "qwen"
EACH_STEP = {"baseline": "standby", "rebuild": "each_step", "slots": 2}
"""The storage of older heads and of a plain `join`: files at each step, a standby slot, and absolute deltas."""
each_step = pytest.mark.parametrize("chosen_storage", [EACH_STEP], ids=["each_step"])
"""Gives that storage to the `head` fixture and its members."""


def configured(config: Config, **sections) -> Config:
    """Return a config with some keys of these sections changed. `stream` is replaced as a whole."""
    changed = {name: replace(getattr(config, name), **keys) for name, keys in sections.items() if name != "stream"}
    return replace(config, **sections | changed)


class Single(Head):
    """A node that runs as long as its context lasts. Contexts that are given to `enter` end just before that one."""

    def __init__(self, home: Home, config: Config | None = None, chart=None) -> None:
        super().__init__(home, config := config or Config.load(home), Identity.load(home))
        self.socket = config.local.socket
        self.chosen_storage = {}
        self._stack = contextlib.AsyncExitStack()
        self.enter = self._stack.enter_async_context
        self.catalog = Catalog(home.catalog)
        self.store = ChunkStore(home.chunks)
        slot_dir = open_slot_dir(config.storage.slot_dir, self.catalog)
        issuer = Issuer.of(home, self.identity, config)
        self.node = Node(config, self.identity, issuer, self.store, self.catalog, slot_dir, home.chunks, chart)
        self.driver = self.node.driver

    async def publish(self, stream, directory, **options):
        return await self.node.publisher.publish(stream, directory, lambda *_: None, **options)

    async def publish_step(self, steps, stream=STREAM, **options):
        """Publish `model(1, steps)` from the folder trainer/STEPS beside the home."""
        folder = write_tree(self.home.root.parent / "trainer" / str(steps), model(1, steps))
        return await self.publish(stream, folder, **options)

    async def command(self, *words):
        """Return the finished process. Click's test runner would mix the daemons' log lines into the output."""
        own = {"PATCHSWARM_HOME": str(self.home.root), "PATCHSWARM_SOCKET": str(self.socket)}
        line, environment = [COMMAND, *map(str, words)], clean_environment() | own
        return await asyncio.to_thread(subprocess.run, line, env=environment, capture_output=True, text=True)

    def problems(self) -> str:
        return "\n".join(self.node.service.node().problems)

    def snapshots(self, stream=STREAM) -> list[int]:
        """Return the versions for which a snapshot has been announced."""
        return sorted(each.version for each in self.driver.swarm.gossip.routes(stream) if each.kind is Route.FULL)

    def vouched(self):
        return self.node.service.hosts.vouches().vouched

    def is_linked_to(self, other: Single) -> bool:
        return any(link.node == other.driver.node for link in self.driver.swarm.connected())

    def home_for_releases(self) -> Path:
        """Remove the keys that older releases refuse from config.toml, and return the home's path."""
        schema.change(self.home, {"storage": {"baseline": None, "rebuild": None}})
        return self.home.root

    async def add(self, name="member", **options) -> Single:
        """Start a member, with the options of `member_of`, for the rest of this head's context."""
        return await self.enter(member_of(self, self.home.root.parent, name, **options))

    def again(self, **sections):
        """Return the context of a new daemon on the home of this one, which has stopped."""
        return Single(self.home, configured(self.config, **sections)).running()

    async def restart(self, **sections) -> Single:
        """Stop this daemon, and return a new one that runs for the rest of its context."""
        await self.stop()
        return await self.enter(self.again(**sections))

    async def committed(self, stream, version, within_s=PATIENCE_S, *, ask=True):
        """Wait for a version's files, and return its slot. The daemon may not have announced it yet.

        With `ask`, a pending version is read, which has the daemon rebuild its files.
        """
        await until(lambda: stream in self.node.replicas, within_s)
        replica = self.node.replicas[stream]
        async with asyncio.timeout(within_s):
            while True:
                changed, current = replica.versions.changes(), replica.current()
                if current is not None and current.version >= version:
                    return current
                if ask and replica.pending.steps and (newest := replica.newest()) and newest.version >= version:
                    async with self.node.service.open_version(stream, None):
                        await asyncio.sleep(0)
                else:
                    await changed.wait()

    async def settled(self, stream, version=1):
        """Wait until a version's build has ended, and the standby slot has followed. A lease can hold that up.

        Returns the newest version, which has no slot if it is pending.
        """

        def newest_if_idle():
            replica = self.node.replicas.get(stream)
            if replica is None or replica.building_lock.locked() or replica.schedule.standby_chain:
                return None
            return (newest := replica.newest()) and newest.version >= version and newest

        return await until(newest_if_idle)

    @contextlib.asynccontextmanager
    async def slots_left_alone(self, stream):
        """Keep builds and the periodic upkeep out of a stream's slots, so that a test can delete them in one go."""
        async with self.node.replicas[stream].building_lock, self.node._chores._maintaining_slots:
            yield

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Single]:
        listening = bind(self.config.node.listen) if self.config.node.listen else None
        self._task = task = asyncio.create_task(self.node.run(listening))
        try:
            await until(lambda: task.done() or self.socket.exists())
            async with self._stack:
                yield self
            if task.done() and not task.cancelled():
                await task  # the daemon ended: say why
        finally:
            try:
                await self.stop()
            finally:
                if listening is not None:
                    listening.close()

    async def stop(self) -> None:
        """End the daemon before its context does, so that the home is free for another life."""
        self._task.cancel()
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        finally:
            self.driver.peers.chunk_io._threads.join()  # as the end of a process does; they may be storing a chunk
            self.catalog.close()


@contextlib.asynccontextmanager
async def head_of(root: Path, *, tcp: bool = False, sections=None, **storage) -> AsyncIterator[Single]:
    """Run a new head, whose members also get `storage`. With `tcp`, its API listens on loopback too."""
    made, local = make_head(root / "head"), {"tcp": f"127.0.0.1:{free_port()}"} if tcp else {}
    config = configured(made.config, **{"storage": storage, "local": local} | (sections or {}))
    async with Single(made.home, config).running() as head:
        head.chosen_storage = storage
        yield head


def enroll(head: Head, root: Path, *, site="b", enrolled=UTC_NOW, listen="", **storage) -> tuple[Home, Config]:
    """Make the home of a member that dials the head. Its config is the head's, but for what `serve` would set.

    A member that is named "trainer" gets what `train` would set.
    """
    home = make_member(head, root, now=enrolled)
    node = {"site": site, "listen": listen, "seeds": [head.config.node.listen]}
    rebuild = storage.get("rebuild", None if root.name == "trainer" else "on_demand")
    served = new_storage(home, None, 0, is_head=False, rebuild=rebuild)
    own = schema.write(home, {"node": node, "storage": served})
    storage = {key: getattr(own.storage, key) for key in ("slot_dir", *EACH_STEP, *served)} | storage
    return home, replace(configured(head.config, storage=storage), node=own.node, local=own.local)


def member_of(head: Single, root: Path, name: str = "member", *, publishes: str = "", sections=None, **options):
    """Return the context of a new member, with the options of `enroll`. It may publish the stream `publishes`."""
    home, config = enroll(head, root / name, **head.chosen_storage | options)
    if publishes:
        PublishRight(publishes, head.driver.node).save(home.keys)
        invite = invites.create(head.home.invites, ttl_s=600, uses=1, now_s=time.time(), publish=publishes)
        invites.redeem(head.home.invites, *invite, Identity.load(home).node_id, now_s=time.time())
    return Single(home, configured(config, **sections or {})).running()


class Pair(Training):
    """A training run that a head publishes, and a host that follows it."""

    def __init__(self, head, host, root, *arguments, **options):
        super().__init__(root, *arguments, **options)
        self.head, self.host = head, host

    @property
    def service(self):
        return self.host.node.service

    @property
    def replica(self):
        return self.host.node.replicas[STREAM]

    async def publish(self, tensors=None, **options):
        """Publish the next version, and return its number."""
        await self.head.publish(STREAM, self.save(tensors, **options))
        return self.version

    async def step(self, count=1, **options):
        """Publish versions, and wait until the host has committed each."""
        for _ in range(count):
            assert await self.service.wait(STREAM, await self.publish(**options), PATIENCE_S)
            if self.version == 1:
                await self.host.settled(STREAM)
            await until(lambda: not self.replica.rebuilds._is_committing)  # it looks for room after the commit

    async def read(self, version=None):
        """Check the files that a reader gets from the host, and return their version."""
        async with self.service.open_version(STREAM, version) as opened:
            assert files_of(opened.path) == self.truth[version or opened.info.version]
            return opened.info.version


@contextlib.contextmanager
def short_path(parent=None):
    """A short directory: a socket's path has at most 107 bytes."""
    root = Path(tempfile.mkdtemp(prefix="ps-", dir=parent))
    try:
        yield root
    finally:
        shutil.rmtree(root, ignore_errors=True)
