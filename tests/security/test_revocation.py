"""Whoever is put out is out: at once, everywhere, with open connections and lanes, and after a restart."""

import asyncio

import pytest
from daemon.single import Single
from support.protocol.swarm_world import World
from support.timing import MS, until

from patchswarm.daemon.client import admin as local
from patchswarm.daemon.ipc.errors import InvalidRequestError
from patchswarm.daemon.node.pki import revocation
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import Revocation
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign

WITHIN_S = 20_000 * MS
"""How soon a revocation has had all its effects, on a busy machine."""


def lanes_to(one, two):
    peers = (
        peer
        for number, peer in one.driver.peers.by_number.items()
        if one.driver.swarm.peers[number].node == two.driver.node
    )
    return [lane for peer in peers for lane in peer.lanes]


async def revoke(head, node, ca_dir=None):
    data = revocation.revocation(head.identity, node, ca_dir)
    return await asyncio.to_thread(local.spread, head.config.local.socket, "revocation", data)


@pytest.mark.extended
async def test_revoked_member_is_cut_off_with_its_lanes_within_seconds(head, checkpoints):
    thief, honest = await head.add("thief"), await head.add("honest")
    await head.publish("qwen", next(checkpoints))
    await asyncio.gather(thief.committed("qwen", 1), honest.committed("qwen", 1))
    await until(lambda: lanes_to(head, thief))
    (lane, *_) = lanes_to(head, thief)
    assert await revoke(head, thief.driver.node)
    assert not head.is_linked_to(thief), "it waits for no timer"
    async with asyncio.timeout(WITHIN_S):
        await lane.gone.wait()
        await until(lambda: honest.driver.swarm.gossip.members.is_revoked(thief.driver.node))
        await until(lambda: any("was revoked" in each for each in thief.driver.renewal.problems()))
    assert thief.driver.node not in honest.driver.swarm.gossip.nodes
    assert thief.driver.node not in head.driver.swarm.gossip.lively(), "no roster counts on it"
    await head.publish("qwen", next(checkpoints))
    await honest.committed("qwen", 2)
    assert thief.node.replicas["qwen"].newest().version == 1
    assert not head.is_linked_to(thief)


def test_all_nodes_disconnect_within_seconds_of_a_virtual_clock():
    world = World()
    *honest, thief = world.fleet(a=2, b=3)
    world.run(20)
    assert all(thief.name in each.peers() for each in honest)
    honest[0].say([(ObjectKind.REVOCATION, sign(Revocation(thief.node, 1, b""), world.ca))])
    world.run(2)
    assert not any(thief.name in each.peers() for each in honest)


@pytest.mark.extended
async def test_revocation_survives_restarts_and_reaches_who_was_away(head, root, checkpoints):
    thief = await head.add("thief")
    await until(lambda: head.is_linked_to(thief))
    await revoke(head, thief.driver.node)
    late = await head.add("late")
    await until(lambda: late.driver.swarm.gossip.members.is_revoked(thief.driver.node))
    await late.stop()
    again = Single(late.home, late.config)
    again.driver._restore()
    assert again.driver.swarm.gossip.members.is_revoked(thief.driver.node), "it is in the catalog"
    again.catalog.close()


async def test_nobody_revokes_without_a_key_that_may(head):
    member = await head.add()
    await until(lambda: head.is_linked_to(member))
    forged = sign(Revocation(head.driver.node, 1, b""), member.identity.node_key)
    with pytest.raises(InvalidRequestError, match="not signed"):
        await asyncio.to_thread(local.spread, member.config.local.socket, "revocation", forged)
    assert head.is_linked_to(member)
    assert not member.driver.swarm.gossip.members.is_revoked(head.driver.node)


async def test_a_revocation_is_spread_once(head):
    member = await head.add()
    await until(lambda: head.is_linked_to(member))
    name = digest(b"some node that was lost")
    assert await revoke(head, name)
    assert not await revoke(head, name), "it is revoked already"
