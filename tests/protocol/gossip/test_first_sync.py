"""A new node takes the signed history from its own site, or from the others if that fails."""

import pytest
from support.protocol.swarm_world import Liar, World
from support.protocol.versions import Publisher

from patchswarm.protocol.gossip.first_sync import QUIET_TICKS, RETIRED_TICKS, FirstSync
from patchswarm.protocol.wire.messages import Headers, Object, ObjectKind


class Counting(Liar):
    def __init__(self):
        self.records = 0

    def message(self, message):
        self.records += isinstance(message, Object | Headers)
        return [message]


@pytest.mark.slow
def test_a_long_history_does_not_cross_sites_again_unless_the_neighbor_is_gone():
    world = World(lan_s=0.04)  # a node that verifies many signatures is slower than its links
    head, neighbor, other = world.fleet(b=1, c=1)
    for host in neighbor, other:
        host.record_fields = {"seeding": ("another",)}
        host._announce()
    world.run(3)
    for _ in range(80):
        latest = world.publish(head, chunks=1)
        world.run(0.3)
    world.until(lambda: world.all_have(latest))

    def join(name, site):
        host = world.add(name, site)
        host.say(each for each in head.catalog.values() if each[0] is ObjectKind.NODE)  # as enrollment does
        world.until(lambda: host.has(latest))
        world.run(8)
        assert host.swarm.gossip.summary() == head.swarm.gossip.summary()

    head.liar = other.liar = far = Counting()
    join("new", "b")
    assert far.records < 20, "the history has 320"
    other.stop()
    join("lonely", "c")
    assert not world.offences


@pytest.mark.extended
def test_a_node_knows_that_it_receives_history_until_it_has_all_of_it():
    world = World(lan_s=0.04)
    head, follower = world.fleet(b=1)
    world.run(3)
    for _ in range(40):
        world.publish(head, chunks=1)
        world.run(0.2)
        assert not follower.swarm.is_receiving_history("qwen")
    new = world.add("new", "c").swarm
    world.until(lambda: new.is_receiving_history("qwen"))
    assert len(new.gossip.transitions) < 40
    world.until(lambda: not new.is_receiving_history("qwen"), 10)
    assert len(new.gossip.transitions) == len(new.gossip.manifests) == 40


@pytest.mark.parametrize("epoch", [1, 2])
def test_old_records_delay_only_their_stream_and_those_of_a_retired_key_only_for_a_while(epoch):
    host, current = World().add("host", seeds=()), Publisher(epoch=2)
    host.say([current.record(), *current.version(99, node=host.node).end()])
    sync, old = FirstSync(host.swarm.gossip, host.node), Publisher(epoch=epoch).version(1, node=host.node).manifest
    for burst in range(2 * RETIRED_TICKS):
        for _ in range(40):
            sync.learned(old, is_from_peer=True)
        assert sync.is_receiving_history("qwen") == (epoch == 2 or burst * QUIET_TICKS < RETIRED_TICKS)
        assert not sync.is_receiving_history("another")
        for _ in range(QUIET_TICKS):
            sync.tick()


@pytest.mark.extended
def test_a_stray_record_of_a_retired_key_does_not_use_up_the_wait():
    host, current = World().add("host", seeds=()), Publisher(epoch=2)
    host.say([current.record(), *current.version(99, node=host.node).end()])
    sync, old = FirstSync(host.swarm.gossip, host.node), Publisher(epoch=1).version(1, node=host.node).manifest
    sync.learned(old, is_from_peer=True)
    for _ in range(2 * RETIRED_TICKS):
        sync.tick()
    for _ in range(40):
        sync.learned(old, is_from_peer=True)
    assert sync.is_receiving_history("qwen")
