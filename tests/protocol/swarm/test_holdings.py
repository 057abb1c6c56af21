"""What a node concludes from the records of others."""

from patchswarm.protocol.chain.durability import Holding
from patchswarm.protocol.swarm.holdings import Holdings
from patchswarm.protocol.wire.manifest import Head


def test_a_head_that_was_restored_without_its_chunks_is_no_copy(world):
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


def test_an_outdated_copy_is_needed_while_nothing_else_leads_to_the_latest_version(world):
    head, host = world.fleet(a=1)
    first, second = (world.publish(head, chunks=1) for _ in range(2))
    world.until(lambda: host.has(second))
    gossip = head.swarm.gossip
    snapshot, step = (gossip.patches_to("qwen", each.digest)[0].attempt for each in (first, second))

    def is_needed(patches, elsewhere=()):
        places = {head.node: Holding((), patches), host.node: Holding(elsewhere)}
        return Holdings(gossip, "qwen", places).needs_copies(head.node, [first.digest])

    assert is_needed({step})
    assert not is_needed({snapshot, step})
    assert not is_needed({step}, [first.digest])
    assert not is_needed((), [second.digest])
