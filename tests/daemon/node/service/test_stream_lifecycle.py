"""Deleting, freeing, selecting and counting streams."""

import asyncio
import itertools
import re

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from daemon.single import Single, member_of
from support.checkpoints import files_of, model, write
from support.timing import until

from patchswarm import Client
from patchswarm.daemon.client import calls
from patchswarm.daemon.config.schema import Streams
from patchswarm.daemon.errors import Exit, RefusedError
from patchswarm.daemon.ipc.errors import InvalidRequestError, UnknownStreamError, UnknownVersionError
from patchswarm.daemon.node.publish.context import signed
from patchswarm.protocol.errors import SignatureError
from patchswarm.protocol.gossip.state import MAX_STREAMS, Gossip
from patchswarm.protocol.wire.manifest import Head, Header, StreamRecord, Subject
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign


@pytest.fixture
def checkpoint(tmp_path):
    return write(tmp_path / "model", model(layers=1))


def stored(node):
    """Return the files that hold weights or patches."""
    folders = ("slots/qwen", "chunks", "pins")
    try:
        return [path for folder in folders for path in (node.home / folder).rglob("*") if path.is_file()]
    except FileNotFoundError:
        return stored(node)


@pytest.mark.slow
async def test_delete_respects_leases_frees_every_node_and_is_not_undone(own_fleet, checkpoint, tmp_path):
    head, reader, offline = own_fleet.head, own_fleet.add("reader", "a"), own_fleet.add("offline", "b")
    own_fleet.publish(checkpoint, "qwen")
    head.client.pin("qwen", 1)
    offline.stop()
    lease = reader.client._ask(calls.lease("qwen", 1, 600, ()))

    assert "--yes" in head.command("stream", "delete", "qwen", expect=Exit.BAD_INPUT).stderr
    assert "CA" in reader.command("stream", "delete", "qwen", "--yes", expect=Exit.REFUSED).stderr
    head.command("stream", "delete", "qwen", "--yes")
    await until(lambda: not stored(head))
    await until(lambda: "1 lease(s)" in "".join(reader.client.node().problems))
    with pytest.raises(UnknownStreamError, match="was deleted"), reader.client.lease("qwen"):
        pass
    reader.kill()
    reader.start()
    reader.client._ask(calls.renew(lease, 600))
    assert files_of(reader.home / "slots/qwen/v1") == files_of(checkpoint)
    with reader.client._exchange(calls.release(lease)):
        pass

    offline.start()
    await until(lambda: not any(stored(node) or node.client.cluster_streams().streams for node in (reader, offline)))
    assert head.client.cluster_streams().streams == head.client.streams() == []
    reused = own_fleet.publish(write(tmp_path / "other", model(seed=1, layers=1)), "qwen")
    assert (reused["epoch"], reused["version"]) == (3, 2)


@pytest.mark.extended
async def test_reusing_the_name_does_not_undo_a_deletion_on_a_host_that_was_offline(head, root, checkpoint, tmp_path):
    async with member_of(head, root) as host:
        client = Client(host.config.local.socket)
        await head.publish("qwen", checkpoint)
        await host.committed("qwen", 1)
        await asyncio.to_thread(client.pin, "qwen", 1)
        lease = await asyncio.to_thread(client._ask, calls.lease("qwen", 1, 600, ()))
    deletion = StreamRecord("qwen", 2, bytes(32), deleted=True)
    await head.node.publisher._context.store_and_announce([signed(ObjectKind.STREAM, deletion, head.identity.ca_key)])
    await until(lambda: not (head.config.storage.slot_dir / "qwen").exists() and not head.node._lifecycle.freeing)
    await head.publish("qwen", other := write(tmp_path / "other", model(seed=1, layers=1)))

    async with host.again() as host:
        assert files_of((await host.committed("qwen", 2)).path) == files_of(other)
        await until(lambda: re.search(r"1 slot.* read", "".join(host.node.service.node().problems)))
        assert not list(host.home.root.glob("pins/qwen/*"))
        with pytest.raises(UnknownVersionError):
            await asyncio.to_thread(client.pull, "qwen", tmp_path / "out", 1)
        await asyncio.to_thread(client._ask, calls.renew(lease, 600))
        assert files_of(old := host.home.root / "slots/qwen/v1") == files_of(checkpoint)
        host.node.replicas["qwen"].slots.leases.release(lease.lease)
        assert not old.exists()


def test_nodes_agree_on_a_deletion_in_every_order_of_arrival():
    ca, key = Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate()
    public = key.public_key().public_bytes_raw()
    objects = [(ObjectKind.STREAM, sign(StreamRecord("s", epoch, public, epoch == 2), ca)) for epoch in (1, 2, 3)]
    objects += [(ObjectKind.HEADER, sign(Header(Subject.MANIFEST, "s", n, n, bytes([n]) * 32), key)) for n in (1, 3)]
    summaries = set()
    for order in itertools.permutations(objects):
        gossip = Gossip(ca.public_key().public_bytes_raw())
        for kind, data in order * 2:
            gossip.learn(kind, data)
        assert [header.epoch for header in gossip.headers("s")] == [3]
        summaries.add(gossip.summary())
    assert len(summaries) == 1
    with pytest.raises(SignatureError):
        gossip.learn(ObjectKind.STREAM, sign(StreamRecord("s", 4, public, deleted=True), key))


@pytest.mark.extended
async def test_an_unfollowed_stream_can_be_freed_and_followed_again(head, root, checkpoint):
    async with member_of(head, root) as host:
        client = Client(host.config.local.socket)
        await head.publish("run-b", checkpoint)
        await host.settled("run-b")
        kept = set(host.store.names())
        await head.publish("run-a", checkpoint)
        await host.committed("run-a", 1)
        with pytest.raises(InvalidRequestError, match="would download it again"):
            await asyncio.to_thread(client.free_stream, "run-a")
    config = msgspec.structs.replace(host.config, streams=Streams(("run-*", "!run-a")))
    async with Single(host.home, config).running() as narrowed:
        await asyncio.to_thread(client.free_stream, "run-a")
        listed = (await asyncio.to_thread(client.cluster_streams)).streams
        assert [(each.followed, each.stored) for each in listed] == [(False, False), (True, True)]
        assert set(narrowed.store.names()) == kept
    async with host.again() as host:
        assert files_of((await host.committed("run-a", 1)).path) == files_of(checkpoint)


@pytest.mark.extended
async def test_a_stream_whose_folder_was_unusable_is_followed_once_it_is_fixed(head, member, checkpoint):
    obstacle = member.config.storage.slot_dir / "qwen"
    obstacle.touch()
    await head.publish("qwen", checkpoint)
    await until(lambda: str(obstacle) in "".join(member.node.service.node().problems))
    obstacle.unlink()
    assert files_of((await member.committed("qwen", 1)).path) == files_of(checkpoint)


async def test_a_stream_over_the_limit_is_refused_until_one_is_deleted(head, checkpoint):
    def learn(*fields):
        head.driver.swarm.gossip.learn(ObjectKind.STREAM, sign(StreamRecord(*fields), head.identity.ca_key))

    for number in range(MAX_STREAMS):
        learn(f"run-{number}", 1, bytes(32))
    with pytest.raises(RefusedError, match=r"256 streams.*stream delete"):
        await head.publish("qwen", checkpoint)
    learn("run-0", 2, bytes(32), True)
    assert (await head.publish("qwen", checkpoint)).slot.version == 1


@pytest.mark.extended
async def test_a_node_advertises_every_stream(head, member):
    for number in range(MAX_STREAMS):
        member.driver.set_head(Head(f"{number:064}", 1, 2**62, bytes(32)))
    await until(lambda: [len(peer.heads) for peer in head.node.service.peers()] == [MAX_STREAMS])


@pytest.mark.parametrize(
    ("follow", "expected"),
    [((), ""), (("a1",), "a1"), (("a?",), "a1 a2"), (("*", "!a[2-9]"), "a1 b"), (("!b",), "a1 a2")],
)
def test_follow_takes_globs_and_exclusions(follow, expected):
    assert list(filter(Streams(follow).follows, ("a1", "a2", "b"))) == expected.split()
