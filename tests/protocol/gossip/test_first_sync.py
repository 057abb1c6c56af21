"""A new node takes the signed history from its own site, or from the others if that fails."""

from support.swarm_world import Liar, World

from patchswarm.protocol.wire.messages import Headers, Object, ObjectKind


class Counting(Liar):
    def __init__(self):
        self.records = 0

    def message(self, message):
        self.records += isinstance(message, Object | Headers)
        return [message]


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
