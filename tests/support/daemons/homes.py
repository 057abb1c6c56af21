"""A cluster of whole daemons in the test's event loop, whose homes can be backed up, lost, restored and left."""

import asyncio
import contextlib
import itertools
import shutil

from click.testing import CliRunner
from daemon.nodes import free_port, make_head
from daemon.single import STREAM, Single, enroll
from support.streams import read_tree, write_tree
from support.timing import MS, PATIENCE_S, until

from patchswarm import Client
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import WATCH
from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.admin.inventory import StateInventory
from patchswarm.daemon.trainer.sharded.publisher import _choose_mode
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.daemon.trainer.watch.watcher import Options, Watcher
from patchswarm.daemon.trainer.watch.watcher_state import open_record
from patchswarm.storage.checkpoint.reader import scan


class Cluster:
    """Nodes by name. `settings` are sections of config.toml that all of them get."""

    def __init__(self, root, **settings):
        self.root = root
        self.settings = settings
        self.output = root / "output"
        self.output.mkdir()
        self.homes = {}
        self.nodes = {}
        self._stacks = {}
        self._numbers = itertools.count()

    async def __aenter__(self):
        self._first = first = make_head(self.root / "head")
        schema.change(first.home, {"node": {"site": "head"}, **self.settings})
        self.homes["head"] = first.home
        await self.start("head")
        return self

    async def __aexit__(self, *_):
        for name in list(self.nodes):
            await self.stop(name)

    @property
    def head(self):
        return self.nodes["head"]

    async def join(self, name, *, seeds=None):
        self.homes[name], _ = enroll(self._first, self.root / name, site=name, listen=f"127.0.0.1:{free_port()}")
        schema.change(self.homes[name], self.settings | ({} if seeds is None else {"node": {"seeds": seeds}}))
        return await self.start(name)

    async def start(self, name):
        home, stack = self.homes[name], contextlib.AsyncExitStack()
        self.nodes[name] = await stack.enter_async_context(Single(home).running())
        self._stacks[name] = stack
        return self.nodes[name]

    async def stop(self, name):
        del self.nodes[name]
        await self._stacks.pop(name).aclose()

    def client(self, name="head"):
        return Client(self.nodes[name].config.local.socket)

    async def command(self, name, *arguments):
        """Run the command line on a node's home."""
        return await asyncio.to_thread(CliRunner().invoke, main, [*arguments, "--home", str(self.homes[name].root)])

    async def backup(self):
        file = self.root / f"backup-{next(self._numbers)}"
        file.write_bytes(await asyncio.to_thread(backup.create, self.homes["head"]))
        return file

    async def restore(self, file):
        """Lose the head with its disk, and start it again from a backup."""
        await self.stop("head")
        shutil.rmtree(self.homes["head"].root)
        await asyncio.to_thread(backup.restore, file, self.homes["head"], {})
        await self.start("head")

    def folder(self, files):
        return write_tree(self.root / f"folder-{next(self._numbers)}", files)

    async def publish(self, files, **options):
        return await asyncio.to_thread(self.client().publish, self.folder(files), stream=STREAM, **options)

    def save(self, name, files):
        """Write a finished checkpoint into the watched directory."""
        write_tree(self.output / name, {**files, "STABLE": b""})

    async def watch(self, **options):
        """Run a watcher until it has nothing left to do, and return its events."""
        events, settings = [], Options(directory=self.output, stream=STREAM, **options)
        with open_record(self.homes["head"].root / WATCH, STREAM, self.output) as record:
            async with AsyncClient(self.head.config.local.socket) as client, asyncio.timeout(PATIENCE_S):
                watcher = Watcher(settings, client, self.client(), record, events.append)
                while True:
                    was_catching_up = self.head.node.service.lifecycle.cluster_streams().catching_up
                    if not await watcher.step():
                        if not was_catching_up:
                            return events
                        await asyncio.sleep(100 * MS)

    async def publish_sharded(self, files, names=("head", "trainer"), label="", idle=0):
        """Publish with one rank on each of these nodes. All but the first `idle` take the regions in turn."""
        return await asyncio.to_thread(self._publish_sharded, files, [self.nodes[name] for name in names], label, idle)

    def _publish_sharded(self, files, nodes, label, idle):
        with scan(self.folder(files)) as source:
            layout = source.layout
        placed, encoded = list(enumerate(layout.placed())), layout.encode()
        shares = [[]] * idle + [placed[rank :: len(nodes) - idle] for rank in range(len(nodes) - idle)]
        with contextlib.ExitStack() as stack:
            ranks = [stack.enter_context(Channel(node.config.local.socket, STREAM, PATIENCE_S)) for node in nodes]
            granted = ranks[0].call(m.Begin(encoded, label, [node.driver.node for node in nodes]), m.Granted)
            joined = [
                rank.call(m.Join(granted, encoded, [[(n, 0, each.region.size)] for n, each in share]), m.Joined)
                for rank, share in zip(ranks, shares, strict=True)
            ]
            mode, parts, firsts = _choose_mode(joined, layout.size, snapshot_due=granted.snapshot_due), [], None
            for rank, share in zip(ranks, shares, strict=True):
                rank.send(m.Start(mode))
                for _, each in share:
                    data = files[layout.files[each.file].path][each.offset : each.offset + each.region.size]
                    rank.buffers[0][: len(data) + 8] = data + bytes(8)
                    rank.call(m.Filled(0), m.Freed)
                counts = rank.receive(m.Encoded).counts
                firsts = firsts or [0] * len(counts)
                parts.append(rank.call(m.Seal(firsts), m.Sealed).part)
                firsts = [first + count for first, count in zip(firsts, counts, strict=True)]
            return ranks[0].call(m.Commit(parts), m.Done).result

    async def served(self, name, version):
        """Wait until a node has a version, and return the files of its current one."""
        return read_tree((await self.nodes[name].committed(STREAM, version)).path)

    def labels(self):
        """Return the label of every version that the head knows, oldest first."""
        manifests = self.head.driver.swarm.gossip.manifests.values()
        return [each.label for each in sorted(manifests, key=lambda each: (each.epoch, each.version))]

    def problems(self, name="head"):
        return self.nodes[name].problems()

    def unclaimed(self, name):
        """Return the files of a home that no kind of state accounts for."""
        root = self.homes[name].root
        inventory = StateInventory(root, root / "slots")
        while True:
            with contextlib.suppress(FileNotFoundError):  # the daemon renames slots meanwhile
                claimed = set(inventory.everything([STREAM]))
                files = [path for path in root.rglob("*") if not path.is_dir()]
                found = [path for path in files if claimed.isdisjoint((path, *path.parents))]
                if claimed == set(inventory.everything([STREAM])):
                    return [path for path in found if path.exists()]

    def of_stream(self, name):
        """Return the chunks of a home, and every path in it that is named after the stream."""
        root = self.homes[name].root
        try:
            named = [path for path in root.rglob(f"*{STREAM}*") if path.parent.name != WATCH]
        except FileNotFoundError:
            return self.of_stream(name)
        return named + list(self.nodes[name].store.names())

    async def freed(self, name):
        """Wait until a node has carried out the stream's deletion. It refuses to publish while it does so."""
        node, gossip = self.nodes[name].node, self.head.driver.swarm.gossip
        await until(lambda: node.service.lifecycle._freed.get(STREAM) == gossip.deleted.get(STREAM))
        await until(lambda: not self.of_stream(name))
