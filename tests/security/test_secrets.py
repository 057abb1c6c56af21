"""Secrets stay in their files: not in logs, errors, process titles or anything that is told to other nodes."""

import base64
import stat
from pathlib import Path

import pytest
from daemon.nodes import make_head
from local_fleet import LocalFleet, Node
from support.checkpoints import model, write
from support.timing import PATIENCE_S, until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.node.pki import ca, identity, tls
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.node.pki.keyfiles import read_key


def forms(secret):
    """A secret as it could be written into text."""
    return {
        secret,
        secret.hex().encode(),
        base64.b64encode(secret).rstrip(b"="),
        base64.urlsafe_b64encode(secret).rstrip(b"="),
        repr(secret)[2:-1].encode(),
    }


def secrets_of(home):
    """Every secret of a home: keys, tokens, invites."""
    found = [path.read_text().strip().encode() for path in home.glob("token*")]
    found += [read_key(path).private_bytes_raw() for path in (home / "keys").glob("*.key")]
    return [form for secret in found for form in forms(secret)]


async def stored_by(node):
    """Stop a node, and return the bytes of its chunks."""
    await node.stop()
    return b"".join(path.read_bytes() for path in node.home.chunks.rglob("*") if path.is_file())


def test_every_secret_of_a_home_is_its_owners_alone(root):
    made = make_head(root / "h")
    identity.write_issuer(
        made.home, ca.make_issuer(made.identity.ca_key, made.identity.ca_certificate, made.identity.not_after)
    )
    for path in [*made.home.keys.iterdir(), *made.home.root.glob("token*")]:
        assert stat.S_IMODE(path.stat().st_mode) == 0o600, path
    for folder in (made.home.root, made.home.keys, made.home.invites):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700, folder


def test_what_holds_keys_does_not_print_them(root):
    own = Identity.load(make_head(root / "h").home)
    said = repr(own) + repr(own.issuing) + str(tls.Member(own.node_public_key))
    for key in (own.node_key, own.ca_key, own.publisher_key):
        assert not any(form in said.encode() for form in forms(key.private_bytes_raw()))


@pytest.mark.extended
def test_running_daemons_write_no_secret_into_logs_or_process_titles(root, tmp_path):
    with LocalFleet(root) as fleet:
        for name in ("head", "member"):
            node = fleet.nodes[name] = Node(root, name, name)
            node.daemon = ("env", *node.daemon)  # a real start: a forked process has its server's title
        head, member = fleet.nodes.values()
        head.init()
        head.configure({"log": {"level": "debug"}})
        head.start()
        member.join(token := head.invite())
        member.start()
        head.publish(write(tmp_path / "c", model(layers=1, width=64)), "qwen")
        assert member.client.wait("qwen", 1, PATIENCE_S) is not None
        said = b"".join(node.log.read_bytes() for node in (head, member))
        titles = b"".join(
            Path(f"/proc/{node.pid}/{name}").read_bytes() for node in (head, member) for name in ("cmdline", "comm")
        )
        assert all(bytes(node.home) in titles for node in (head, member))
        for secret in [*secrets_of(head.home), *secrets_of(member.home), token.encode()]:
            assert secret not in said
            assert secret not in titles


@pytest.mark.extended
async def test_no_path_and_no_secret_of_a_host_is_told_to_other_nodes(head, checkpoints, member):
    """Everything the head signs and everything a member stores of it, sealed or not."""
    await until(lambda: len(member.catalog.objects()) >= len(head.catalog.objects()))
    said = b"".join(data for _, _, data in member.catalog.objects())
    manifest = member.driver.swarm.gossip.head_digest("qwen")
    layout = (await member.node.replicas["qwen"].metadata.layout_of(manifest)).encode()
    chunks = await stored_by(member)
    home = Home.at(head.home.root).root
    for path in (home, home.parent, next(checkpoints).parent):
        for text in (said, chunks, layout):
            assert str(path).encode() not in text
    for secret in secrets_of(head.home.root):
        assert secret not in said + chunks + layout


@pytest.mark.extended
async def test_what_lies_in_a_cache_or_crosses_a_lane_cannot_be_read(head, checkpoints):
    """Sealed chunks hold no byte run of the weights, and open under no key but the transition's."""
    directory = next(checkpoints)
    await head.publish("qwen", directory)
    member = await head.add()
    await member.committed("qwen", 1)
    plain = (directory / "model.safetensors").read_bytes()
    sealed = await stored_by(member)
    assert sealed
    for at in range(0, len(plain) - 16, 4096):
        assert plain[at : at + 16] not in sealed
    assert b"layers.0" not in sealed
