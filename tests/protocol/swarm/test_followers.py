"""A stream spreads among its followers, whatever the other nodes follow."""

import pytest
from support.protocol.swarm_world import Liar

from patchswarm.protocol.gossip.anti_entropy import PULL_RETRY_S
from patchswarm.protocol.wire.messages import Have, Headers, ObjectKind, Page


class Recorder(Liar):
    def __init__(self):
        self.kinds = set()

    def message(self, message):
        self.kinds.add(type(message))
        return [message]


@pytest.mark.slow
def test_a_few_followers_in_a_large_fleet_reach_each_other(world):
    (head,) = world.fleet()
    head.record_fields["issuer_proof"] = b"proof"
    head._announce()
    others = [world.add(f"o{number}", "abc"[number % 3], follow=("other",)) for number in range(48)]
    world.run(2)
    options = {"follow": (world.publisher.stream,), "seeds": ("o1:1",)}
    followers = [world.add(f"b{number}", "b", **options) for number in range(3)]
    followers += [world.add(f"c{number}", "c", dialable=False, **options) for number in range(3)]
    world.run(5)
    for host in followers:  # while it learns of the fleet, a node connects to more than its neighbors
        host.stop()
        host.start()
    world.run(3)
    version = world.publish(head)
    world.until(lambda: world.all_have(version, followers), PULL_RETRY_S)
    assert not any(host.store for host in others)
    assert not world.offences


@pytest.mark.parametrize("is_pushed", [False, True])
def test_a_header_that_comes_first_from_another_streams_host_delays_nobody(world, is_pushed):
    (head,) = world.fleet()
    one, two = (world.add(name, "a", follow=("other",)) for name in ("one", "two"))
    far, last = world.add("far", "b"), world.add("last", "a")
    world.run(5)
    kept = [{head, one}, {one, two}, {two, last}, {head, far}, {far, last}]
    for host in world.hosts.values():
        host.address = None
        for wire in [wire for wire in host.wires.values() if set(wire.ends) not in kept]:
            world.cut(wire)
    version = world.publish(head)
    if is_pushed:  # as by an earlier release
        wire = next(wire for wire in last.wires.values() if two in wire.ends)
        world.send(two, wire, Headers(tuple(data for kind, data in version.end() if kind is ObjectKind.HEADER)))
    world.until(lambda: last.swarm.gossip.knows(version.digest), 5 * world.wan_s)


def test_the_pages_of_a_patch_reach_a_follower_behind_other_streams_hosts(world):
    (head,) = world.fleet()
    for number in range(3):
        world.add(f"o{number}", "b", follow=("other",))
    host = world.add("host", "b")
    world.run(5)
    version = world.draft(head)
    head.begin(version)
    head.send_pages(version)
    world.until(lambda: version.chunks.keys() <= host.store.keys(), 1)


@pytest.mark.parametrize("missed", [0, 2])
@pytest.mark.parametrize("revision", [2, 3])
def test_a_running_node_starts_stops_and_resumes_following(world, missed, revision):
    world.revision = revision
    (head,) = world.fleet()
    host = world.add("host", follow=())
    world.run(3)
    head.liar = sent = Recorder()
    version = world.publish(head)
    world.run(3)
    assert not host.store
    assert not sent.kinds & {Have, Page}

    host.set_follow(world.publisher.stream)
    world.until(lambda: host.has(version), 2)
    host.set_follow()
    host.store.clear()
    host.held = frozenset()
    for _ in range(missed):
        version = world.publish(head)
    world.run(3)
    assert not host.store

    connections = set(host.swarm.peers)
    host.set_follow(world.publisher.stream)
    world.until(lambda: host.has(version), 2)
    assert (set(host.swarm.peers) == connections) == (revision == 3)
    assert not world.offences
