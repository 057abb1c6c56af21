"""Who may publish: the key that the CA has bound to the stream, and after a loss or theft the next one."""

import asyncio

import pytest
from daemon.nodes import free_port, make_head
from daemon.single import Single, head_of, member_of
from support.checkpoints import files_of
from support.timing import until

from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.errors import NotRisingError, RefusedError
from patchswarm.daemon.node.pki import rotation
from patchswarm.daemon.node.pki.identity import PUBLISHER_KEY, Identity
from patchswarm.daemon.node.pki.keyfiles import read_key, write_key
from patchswarm.protocol.errors import SignatureError
from patchswarm.protocol.wire.manifest import Header, Manifest, ManifestPart, StreamRecord, Subject
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import object_digest, sign

LAST = 2**63 - 1


def forged_version(key, number, epoch=1, stream="qwen"):
    """Header and manifest of a version that has no bytes, as a stolen key signs them."""
    manifest = Manifest(stream, epoch, number, b"", bytes(16), "", 1, (ManifestPart(bytes(32), bytes(32)),))
    body = sign(manifest, key)
    name = object_digest(body, Manifest)
    return (
        (ObjectKind.HEADER, sign(Header(Subject.MANIFEST, stream, epoch, number, name), key)),
        (ObjectKind.MANIFEST, body),
    )


def same_files(slot, directory):
    return files_of(slot.path) == files_of(directory)


@pytest.mark.extended
async def test_nobody_publishes_under_anothers_stream(head, checkpoints, member):
    with pytest.raises(RefusedError, match="no publisher key"):
        await member.publish("qwen", next(checkpoints))
    header, _ = forged_version(member.identity.node_key, 2)
    with pytest.raises(SignatureError):
        head.driver.publish(*header)
    own = sign(StreamRecord("qwen", 2, member.identity.node_public_key), member.identity.node_key)
    with pytest.raises(SignatureError):
        head.driver.publish(ObjectKind.STREAM, own)


@pytest.mark.extended
async def test_a_lost_head_is_replaced_by_a_member_that_adopts_the_stream(head, root, checkpoints):
    first, second = next(checkpoints), next(checkpoints)
    await head.publish("qwen", first)
    heir = await head.add("heir", listen=f"127.0.0.1:{free_port()}")
    other = await head.add("other")
    await asyncio.gather(heir.committed("qwen", 1), other.committed("qwen", 1))
    await until(lambda: heir.driver.node in other.driver.swarm.gossip.nodes)
    ca_key = head.identity.ca_key

    await head.stop()

    await heir.stop()  # the command wants the home for itself
    assert rotation.adopt(heir.home, heir.identity, ca_key, "qwen") == 2
    async with heir.again() as again:
        published = await again.publish("qwen", second)
        assert (published.slot.epoch, published.slot.version) == (2, 2), "it goes on from the swarm's head"
        assert published.patch_bytes < published.full_bytes / 2, "as a step from it"
        slot = await other.committed("qwen", 2)
        assert slot.epoch == 2
        assert same_files(slot, second)


@pytest.mark.extended
async def test_a_stolen_publisher_key_is_useless_after_a_rotation_even_if_it_published_the_last_number(
    head, checkpoints
):
    first, second = next(checkpoints), next(checkpoints)
    await head.publish("qwen", first)
    member = await head.add()
    await member.committed("qwen", 1)
    stolen = head.identity.publisher_key
    for said in forged_version(stolen, LAST):
        head.driver.publish(*said)
    await until(lambda: (member.driver.swarm.gossip.head("qwen") or 0) and _newest(member) == (1, LAST))
    with pytest.raises(RefusedError, match="maximum"):
        await head.publish("qwen", second)

    await head.stop()
    assert rotation.rotate(head.home, head.identity, head.identity.ca_key) == {"qwen": 2}
    async with head.again() as again:
        published = await again.publish("qwen", second)
        assert (published.slot.epoch, published.slot.version) == (2, 2)
        slot = await member.committed("qwen", 2)
        assert slot.epoch == 2
        assert same_files(slot, second)
        header, _ = forged_version(stolen, LAST, epoch=2)
        with pytest.raises(SignatureError):
            again.driver.publish(*header)
        with pytest.raises(NotRisingError):
            await again.publish("qwen", first, version=2)


async def test_a_rotation_that_was_cut_short_is_finished_by_the_next(root, checkpoints):
    made = make_head(root / "h")
    async with Single(made.home, made.config).running() as head:
        await head.publish("qwen", next(checkpoints))
    old = made.identity.publisher_key.public_key()
    epochs = rotation.rotate(made.home, made.identity, made.identity.ca_key)
    new = read_key(made.home.keys / PUBLISHER_KEY)
    assert epochs == {"qwen": 2}
    assert new.public_key() != old
    # As if the machine had died before the key file was replaced:
    (made.home.keys / PUBLISHER_KEY).rename(made.home.keys / f"{PUBLISHER_KEY}.next")
    write_key(made.home.keys / PUBLISHER_KEY, made.identity.publisher_key)
    assert rotation.rotate(made.home, Identity.load(made.home), made.identity.ca_key) == {"qwen": 2}
    assert read_key(made.home.keys / PUBLISHER_KEY).public_key() == new.public_key()


def _newest(node, stream="qwen"):
    header = node.driver.swarm.gossip.head_header(stream)
    return header.epoch, header.version


@pytest.mark.extended
async def test_a_lost_ca_is_replaced_by_a_new_cluster_and_nothing_is_transferred(head, root, checkpoints):
    """As docs/reference/security.md says: a new `init`, `publish --base`, and new homes that name their old slots."""
    directory = next(checkpoints)
    await head.publish("qwen", directory)
    member = await head.add()
    old = await member.committed("qwen", 1)
    await head.stop()
    await member.stop()

    async with head_of(root / "new") as new_head:
        await new_head.publish("qwen", directory, register_only=True)
        async with member_of(new_head, root / "new", sections={"stream": {"qwen": Stream(base=old.path)}}) as again:
            slot = await again.committed("qwen", 1)
            assert same_files(slot, directory)
            sent = new_head.driver.peers.stats.sent_bytes
            assert sum(sent.values()) < old.layout.size / 10, "lists only"
