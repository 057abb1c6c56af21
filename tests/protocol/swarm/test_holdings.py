"""What a node concludes from the records of others."""

from support.swarm_world import World

from patchswarm.protocol.swarm.holdings import Holdings
from patchswarm.protocol.wire.manifest import Head


def test_a_head_that_was_restored_without_its_chunks_is_no_copy():
    world = World()
    head, host = world.fleet(a=1)
    version = world.publish(head, chunks=1)
    world.until(lambda: host.has(version))

    def after_restart(*heads):
        head.stop()
        head.record_fields = {"heads": heads, "seeding": () if heads else ("qwen",)}
        head.start()
        world.until(lambda: "head" in host.peers())
        return Holdings.of(host.swarm, "qwen").without({host.node}).newest_order()

    assert after_restart(Head("qwen", 1, 1, version.digest)) == (1, 1)
    head.store.clear()
    assert after_restart() is None
