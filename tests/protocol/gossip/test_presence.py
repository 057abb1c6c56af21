"""Departed hosts leave the counts and the chunk assignment, and nobody waits for them."""

import msgspec
import pytest
from support.protocol.versions import key_of, node_record, raw

from patchswarm.protocol.gossip.presence import Presence
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.gossip.topology import FULL_MESH, Topology
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import SERIAL_BITS, NodeRecord
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import peek, sign

CA, NOW = key_of("ca"), 1_000_000


@pytest.fixture
def gossip():
    made = Gossip(raw(CA))
    made.tell_time(NOW)
    return made


def add(gossip, name, site="a", *, at=NOW, **fields):
    key = key_of(name)
    record = peek(node_record(CA, key, site=site, serial=at << SERIAL_BITS, addresses=(f"{name}:1",)), NodeRecord)
    assert gossip.learn(ObjectKind.NODE, sign(msgspec.structs.replace(record, **fields), key))
    return digest(raw(key))


def test_a_stopped_node_is_offline_until_it_starts_again(gossip):
    me, other = add(gossip, "me"), add(gossip, "other", stopped=True)
    presence = Presence(gossip, me, lambda: {other})
    assert set(presence.online()) == set(presence.assignable()) == {me}
    add(gossip, "other", at=NOW + 1)
    assert set(presence.online()) == set(presence.assignable()) == {me, other}


def test_an_unreachable_node_counts_only_with_a_record_signed_after_the_failure(gossip):
    me, other = add(gossip, "me"), add(gossip, "other", at=NOW - 100)
    presence = Presence(gossip, me, set)
    presence.lost(other)
    add(gossip, "other", at=NOW - 10)
    assert not presence.is_online(other)
    add(gossip, "other", at=NOW + 10)
    presence.lost(other)
    assert presence.is_online(other)
    assert other not in presence.assignable()


def test_a_node_is_assigned_only_streams_that_it_follows(gossip):
    me, other = add(gossip, "me"), add(gossip, "other", follow=("qwen-*",))
    presence = Presence(gossip, me, lambda: {other})
    assert other in presence.assignable("qwen-8b")
    assert other not in presence.assignable("llama")


def test_a_large_fleet_assigns_whole_sites_that_are_connected_to_the_publisher(gossip):
    me = add(gossip, "me")
    sites = {site: [add(gossip, f"{site}{number}", site) for number in range(FULL_MESH)] for site in "bc"}
    gossip.publishers = lambda: {me}
    assert set(Presence(gossip, me, lambda: {sites["b"][0]}).assignable()) == {me, *sites["b"]}


def test_stopped_nodes_take_no_place_in_a_large_topology(gossip):
    me, *running = (add(gossip, f"running{number}") for number in range(10))
    for number in range(2 * FULL_MESH):
        add(gossip, f"stopped{number}", stopped=True)
    assert Topology(gossip, me).wanted() == set(running)


@pytest.mark.parametrize("chunks", [1, 40])
def test_sites_that_crash_after_the_assignment_delay_nobody(world, chunks):
    head, *hosts = world.fleet(b=1, c=1, d=1, e=2)
    world.run(6)
    for host in hosts[:3]:
        host.stop()
    assert {record.site for record in head.swarm.presence.assignable().values()} == {"a", "e"}
    version = world.publish(head, chunks=chunks)
    assert len(version.opening.roster) == 4
    assert world.until(lambda: world.all_have(version)) < 1.0


def test_a_late_host_builds_the_last_whole_version_when_the_next_died_with_its_origin(world):
    head, host = world.fleet(b=1)
    whole = world.publish(head)
    world.until(lambda: host.has(whole))
    host.swarm.downloader.hold_off(float("inf"))
    world.publish(head)
    world.run(1)
    head.stop()
    late = world.add("late", "b", seeds=(host.address,))
    world.until(lambda: late.has(whole))
