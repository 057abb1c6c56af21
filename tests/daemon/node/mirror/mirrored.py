"""Daemons in the test's event loop that share a mirror."""

import contextlib
import itertools

import msgspec
from benchmarks.step.footprint import files_in
from daemon.nodes import Head, make_head
from daemon.single import Single, configured, enroll
from local_fleet import free_port
from support.streams import model, read_tree, write_tree
from support.timing import until

from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config, Mirror
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.pki import enrollment, invites
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.protocol.wire.enrollment import decode_token

STREAM = "secret-run"


class Place:
    """A folder that is the mirror, as the publisher writes it and as others read it."""

    def __init__(self, folder, write="", read=""):
        self.folder = folder
        self.write = write or f"file://{folder}"
        self.read = read or self.write

    @property
    def files(self):
        found = {}
        for path in files_in(self.folder):
            with contextlib.suppress(FileNotFoundError):  # the head has just deleted or renamed it
                found[path] = path.read_bytes()
        return found

    @property
    def chunks(self):
        """The chunks, without the temporary files of uploads."""
        return {path: data for path, data in self.files.items() if path.match("chunks/*/*") and "#" not in path.name}

    @property
    def list(self):
        (path,) = self.folder.glob("*/objects")
        return path


def mirroring(config: Config, url, **storage) -> Config:
    return msgspec.structs.replace(configured(config, storage=storage), mirror=Mirror(url, 0.1))


def a_head(root, place, **storage):
    made = make_head(root / "head")
    return made.home, mirroring(made.config, place.write, **storage)


def a_member(root, head_home, head_config, place, name="member"):
    """The home and configuration of a member that dials the head, and accepts nobody."""
    home, config = enroll(Head(head_home, head_config, Identity.load(head_home)), root / name)
    return home, mirroring(config, place.read)


async def published(head, root, steps, **options):
    directory = write_tree(root / "trainer" / str(steps), model(1, steps))
    made = await head.publish(STREAM, directory, **options)
    return made.slot.version


def session(node):
    (only,) = node.node._mirroring._sessions.values()
    return only


async def mirrored_up_to(head, version):
    """Wait until the mirror's list holds a version."""

    def holds():
        routes = head.driver.swarm.gossip.routes(STREAM)
        made = {each.attempt for each in routes if each.version == version}
        return made and made <= head.driver.swarm.downloader.planner.mirrored.get(STREAM, set())

    await until(holds)


def whole(root, steps, slot):
    return read_tree(slot.path) == read_tree(root / "trainer" / str(steps))


async def publish_more(head, root, *steps, **options):
    """Start the head again, publish, mirror, end."""
    async with Single(*head).running() as running:
        for step in steps:
            await published(running, root, step, **options)
        await mirrored_up_to(running, running.driver.swarm.gossip.head(STREAM).version)


class Heads:
    """The homes of one head with a fenced mirror."""

    def __init__(self, root, place):
        self.root, self.place, self.names = root, place, map(str, itertools.count())
        self.home, _ = a_head(root, place)
        schema.change(self.home, {"mirror": {"url": place.write, "fence": True}})
        self.back_up()

    def back_up(self):
        (self.root / "backup").write_bytes(backup.create(self.home))

    def restore(self, command=backup.ensure_restored):
        self.home = Home.at(self.root / next(self.names))
        command(self.root / "backup", self.home, {"node": {"listen": f"127.0.0.1:{free_port()}"}})
        return self

    def running(self):
        return Single(self.home).running()

    def invite(self, **options):
        return enrollment.invite(self.home, Identity.load(self.home), Config.load(self.home), ttl_s=600, **options)

    def withdraw(self, token):
        assert invites.withdraw(self.home.invites, decode_token(token).invite.hex())

    async def join(self, token):
        home, addresses = Home.at(self.root / next(self.names)), Config.load(self.home).node.addresses
        return (await enrollment.join(token, home, site="b", listen="", addresses=addresses)).node_id

    @contextlib.contextmanager
    def outage(self):
        away = self.place.folder.rename(self.root / "away")
        yield
        away.rename(self.place.folder)
