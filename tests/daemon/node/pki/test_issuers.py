"""Hosts join and renew through any issuer, on running nodes."""

import asyncio
import datetime as dt
import json
import re

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from daemon.nodes import UTC_NOW, free_port, make_head
from daemon.single import Single, member_of
from local_fleet import Node
from msgspec.structs import replace
from support.released import released_command
from support.timing import until

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.node.pki import ca, identity, invites, issuers
from patchswarm.daemon.node.pki.stored import read_gossip
from patchswarm.protocol.gossip import topology
from patchswarm.protocol.gossip.membership import Members
from patchswarm.protocol.wire.enrollment import Grant, decode_token, encode_token
from patchswarm.protocol.wire.signatures import peek, sign


async def run(home, *arguments, expect=0):
    result = await asyncio.to_thread(CliRunner().invoke, main, [*map(str, arguments), "--home", str(home)])
    assert result.exit_code == expect, result.output
    return result.stderr


async def invite(node, *options):
    """Run `invite` in its own process, because the daemons in this one log to standard output."""
    return await asyncio.to_thread(Node(node.home.root.parent, node.home.root.name, "").invite, *options)


async def join(home, token, *arguments, expect=0):
    return await run(home, "join", token, "--site=b", f"--listen=127.0.0.1:{free_port()}", *arguments, expect=expect)


def start(home):
    return Single(Home.at(home)).running()


@pytest.fixture
async def standby(head, root):
    await join(root / "standby", await invite(head))
    await run(root / "standby", "issuer", "--ca-dir", head.home.keys)
    async with start(root / "standby") as node:
        await until(lambda: issuers.issuer_addresses(read_gossip(head.identity, head.home), head.driver.node))
        yield node


@pytest.mark.extended
async def test_a_reusable_token_works_without_the_head_and_keeps_its_count(head, standby, root):
    token = await invite(head, "--uses=2")
    await join(root / "one", token)
    await until(lambda: len(standby.driver.swarm.gossip.nodes) == 3)
    await head.stop()
    await join(root / "two", token)
    assert "used already" in await join(root / "three", token, expect=Exit.REFUSED)
    async with start(root / "two") as two, start(head.home.root) as returned:
        await until(lambda: two.is_linked_to(standby) and two.driver.node in returned.driver.swarm.gossip.nodes)
        assert "used already" in await join(root / "three", token, expect=Exit.REFUSED)


@pytest.mark.extended
async def test_another_issuer_cannot_give_the_right_to_publish(head, standby, root):
    token = decode_token(await invite(head, "--publish", "s"))
    assert not token.grant
    (standby.home.invites / (name := f"{token.invite.hex()}.json")).write_bytes((head.home.invites / name).read_bytes())
    elsewhere = replace(token, issuer=standby.driver.node, addresses=standby.config.node.addresses)
    await join(root / "other", encode_token(elsewhere))
    await join(root / "trainer", encode_token(token))
    await until(lambda: len(head.driver.swarm.gossip.nodes) == 4)
    await head.driver.count_invite_uses()
    invites.create(head.home.invites, ttl_s=1, uses=1, now_s=1e12)  # which clears away expired invites
    ((stream, held),) = invites.for_publishing(head.home.invites)
    assert (stream, held.spent_by) == ("s", (identity.Identity.load(Home.at(root / "trainer")).node_id.hex(),))


@pytest.mark.extended
async def test_a_withdrawal_on_one_issuer_holds_on_the_other(head, standby, root):
    first, second = await invite(head, "--uses=5"), await invite(head, "--uses=5")
    await run(head.home.root, "invite", "--withdraw", decode_token(first).invite.hex())
    await run(standby.home.root, "invite", "--withdraw", second)
    await until(lambda: all(node.driver.swarm.gossip.members.revoked == 2 for node in (head, standby)))
    for token in (first, second):
        for node in (head, standby):
            assert "withdrawn" in await join(
                root / "x", token, "--address", node.config.node.listen, expect=Exit.REFUSED
            )
    listed = json.loads(await invite(head, "--list", "--json"))["invites"]
    assert [each["uses_left"] for each in listed] == [0]  # only the standby's own invite


@pytest.mark.extended
async def test_another_issuer_refuses_single_use_altered_and_expired_tokens(head, standby, root):
    single, token = await invite(head), decode_token(await invite(head, "--uses=2"))
    await head.stop()
    address = "--address", standby.config.node.listen
    assert re.search(r"node .*created", await join(root / "x", single, *address, expect=Exit.REFUSED))
    grant = peek(token.grant, Grant)
    for change in ({"secret": bytes(32)}, {"invite": bytes(8)}, {"grant": sign(grant, Ed25519PrivateKey.generate())}):
        assert "unknown" in await join(root / "x", encode_token(replace(token, **change)), expect=Exit.REFUSED)
    assert invites.listing(standby.home.invites) == []
    expired = replace(token, grant=sign(replace(grant, not_after=1), head.identity.ca_key))
    assert "expired" in await join(root / "x", encode_token(expired), expect=Exit.REFUSED)


async def test_a_proof_holds_only_for_its_node_and_a_valid_key(head, standby):
    proof, members = issuers.proof_of(standby.identity), head.driver.swarm.gossip.members
    assert issuers.is_issuer(proof, standby.driver.node, members)
    assert not issuers.is_issuer(proof, head.driver.node, members)
    later = Members(members.ca_key)
    later.unix_s = int(standby.identity.issuing.not_after.timestamp())
    assert not issuers.is_issuer(proof, standby.driver.node, later)
    await run(head.home.root, "revoke", ca.node_id(ca.public_key_of(standby.identity.issuing.certificate)).hex())
    assert not issuers.is_issuer(proof, standby.driver.node, members)


async def test_hosts_find_each_other_and_a_new_issuer_after_the_head_died(head, root):
    token = await invite(head, "--uses=9")
    for name in ("one", "two"):
        await join(root / name, token)
    assert head.node.service.peers() == []
    await head.stop()
    await run(root / "one", "issuer", "--ca-dir", head.home.keys)
    async with start(root / "one") as one, start(root / "two") as two:
        await until(lambda: one.is_linked_to(two))
        refused = await join(root / "x", token, "--address", two.config.node.listen, expect=Exit.REFUSED)
        assert re.search(rf"{two.config.node.listen}: .*cannot enroll", refused)
        assert refused.count("--address") == 1
        await join(root / "x", token, "--address", one.config.node.listen)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_node_without_an_issuer_among_its_neighbors_is_renewed(head, root, monkeypatch):
    monkeypatch.setattr(topology.Topology, "wanted", lambda _, **__: set())
    async with member_of(head, root, "relay", listen=f"127.0.0.1:{free_port()}") as relay:
        monkeypatch.setattr(relay, "identity", head.identity)  # the CA signs for `far`, whose only seed is the relay
        async with member_of(relay, root, "far", enrolled=UTC_NOW - dt.timedelta(days=70)) as far:
            await until(lambda: far.driver.renewal.ends_at > (UTC_NOW + dt.timedelta(days=89)).timestamp())


@pytest.mark.parametrize("days", [-100, 100])
async def test_an_issuer_replaces_a_certificate_from_a_wrong_clock(root, days):
    head = make_head(root / "head")
    wrong = head.identity.issuing.issue(head.identity.node_public_key, UTC_NOW + dt.timedelta(days=days))
    identity.write_membership(head.home.keys, *wrong)
    assert round((identity.load_for_start(head.home, UTC_NOW).not_after - UTC_NOW) / dt.timedelta(days=1)) == 90
    identity.write_membership(head.home.keys, *wrong)
    async with start(head.home.root) as node:
        await until(lambda: round((node.driver.renewal.ends_at - UTC_NOW.timestamp()) / 86400) == 90)


@pytest.mark.slow
async def test_a_released_host_joins_and_connects_with_a_reusable_token(head, root):
    old = Node(root, "old", "b")
    old.use(released_command())
    await asyncio.to_thread(old.join, await invite(head, "--uses=2"))
    await asyncio.to_thread(old.start)
    try:
        await until(lambda: any(peer.connected for peer in old.client.peers()))
        assert [each.uses_left for each in invites.listing(head.home.invites)] == [1]
    finally:
        await asyncio.to_thread(old.stop)
