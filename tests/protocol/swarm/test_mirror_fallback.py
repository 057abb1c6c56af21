"""A mirror is asked for the chunks that no peer offers, at once if there are no peers."""

from dataclasses import replace

import pytest
from msgspec import structs

from patchswarm.protocol.swarm import mirror_fallback

STREAM = "qwen"


def taught(member, head, *versions):
    """Give the member these versions as if from the index of a mirror that has all their chunks."""
    gossip = head.swarm.gossip
    attempts = {version.attempt for version in versions}
    bodies = {version.digest for version in versions}
    bodies |= {name for name, each in gossip.transitions.items() if each.attempt in attempts}
    member.say(gossip.words_for(STREAM, bodies))
    member.swarm.downloader.mirror_fallback.holds(STREAM, frozenset(attempts))
    member.act()


def take(world, member, contents, limit_bytes=10**9):
    """Deliver the chunks that the member orders from the mirror now, and return the orders."""
    orders = member.swarm.downloader.mirror_fallback.orders(limit_bytes, world.now_s)
    for order in orders:
        if order.name in contents:
            member.store[order.name] = contents[order.name]
            member.swarm.downloader.mirror_fallback.close(order, world.now_s, arrived=True)
            member.swarm.downloader.stored(order.name, world.now_s)
        else:
            member.swarm.downloader.mirror_fallback.close(order, world.now_s, arrived=False)
    member.act()
    world.run(0.1)
    return orders


def alone(world, *versions):
    """A head, and a member that reaches nobody."""
    head, member = world.add("head", seeds=()), world.add("member", "b", seeds=())
    head.say([world.publisher.record()])
    made = [world.publish(head) for _ in range(*versions)]
    return head, member, made


def contents_of(*versions):
    return {name: data for version in versions for name, data in (version.chunks | version.lists).items()}


def test_a_node_that_reaches_nobody_gets_a_version_from_a_mirror(world):
    head, member, (version,) = alone(world, 1)
    taught(member, head, version)
    contents = contents_of(version)
    assert {order.name for order in take(world, member, contents)} == set(version.lists)
    assert {order.name for order in take(world, member, contents)} == set(version.chunks)
    world.until(lambda: member.has(version), 5)
    assert take(world, member, contents) == []


def test_the_cheapest_chain_is_chosen_though_no_peer_offers_any(world):
    """A single snapshot costs more than a chain of incremental patches with fewer bytes."""
    head, member, versions = alone(world, 3)
    taught(member, head, versions[0])
    contents = contents_of(*versions)
    while take(world, member, contents):
        pass
    assert member.has(versions[0])
    full = world.publisher.version(3, node=head.node, chunks=200)
    head.store |= full.chunks | full.lists
    taught(member, head, *versions)
    asked = set()
    while orders := take(world, member, contents):
        asked |= {order.attempt for order in orders}
    assert member.has(versions[2])
    assert asked == {versions[1].attempt, versions[2].attempt}


def test_a_chunk_that_a_peer_offers_is_not_taken_from_the_mirror(world):
    head, member = world.fleet(b=1)
    world.run(3)
    version = world.publish(head)
    member.swarm.downloader.mirror_fallback.holds(STREAM, frozenset((version.attempt,)))
    asked = []
    while not member.has(version):
        world.run(0.05)
        asked += member.swarm.downloader.mirror_fallback.orders(10**9, world.now_s)
    assert asked == []


def test_peers_are_given_a_moment_before_the_mirror_is_asked(world):
    head, member = world.fleet(b=1)
    world.run(3)
    version = world.draft(head)
    head.say(version.begin())
    head.say(version.end())  # a head that lost its chunks
    world.run(1)
    ask = member.swarm.downloader.mirror_fallback
    ask.holds(STREAM, frozenset((version.attempt,)))
    assert ask.orders(10**9, world.now_s) == []
    assert not ask.lacks(STREAM, world.now_s)
    world.run(mirror_fallback.PATIENCE_S + 1)
    assert ask.lacks(STREAM, world.now_s)
    assert {order.name for order in ask.orders(10**9, world.now_s)} == set(version.lists)


def test_orders_stay_within_the_byte_limit(world):
    head, member, (version,) = alone(world, 1)
    taught(member, head, version)
    take(world, member, contents_of(version))
    ask = member.swarm.downloader.mirror_fallback
    first = ask.orders(100_000, world.now_s)
    assert len(first) == 2
    second = ask.orders(1, world.now_s)
    assert len(second) == 1
    assert second[0] not in first


def test_a_chunk_that_the_mirror_lacks_is_asked_for_again_after_a_while(world):
    head, member, (version,) = alone(world, 1)
    taught(member, head, version)
    missing = len(version.lists)
    assert len(take(world, member, {})) == missing
    assert take(world, member, {}) == []
    world.run(mirror_fallback.RETRY_S)
    assert len(take(world, member, {})) == missing


def two_ways(world):
    """A member at version 1, and a head that has both a large snapshot of version 2 and an empty incremental patch."""
    head, member = world.fleet(b=1)
    world.run(3)
    first = world.publish(head)
    world.until(lambda: member.has(first), 20)
    step = world.draft(head, after=first)
    full = world.publisher.version(2, node=head.node, chunks=40)
    full = replace(full, transition=structs.replace(full.transition, target=step.digest))
    head.store |= full.chunks | full.lists
    head.say([each for each in step.end() if each not in step.begin()])
    head.say(full.end()[1:4:2])
    return head, member, step, full


def test_without_a_mirror_the_offered_chain_is_used(world):
    """This is the baseline for the tests below."""
    _, member, step, _ = two_ways(world)
    world.until(lambda: step.digest in member.held, 30)


@pytest.mark.parametrize("lacks", [True, False], ids=["that lacks a chunk", "that does not answer"])
def test_a_failing_mirror_does_not_block_a_chain_that_peers_offer(world, lacks):
    _, member, step, _ = two_ways(world)
    ask = member.swarm.downloader.mirror_fallback
    ask.holds(STREAM, frozenset((step.attempt,)))
    member.act()
    asked = 0
    for _ in range(2000):
        for order in ask.orders(10**9, world.now_s):
            asked += 1
            ask.close(order, world.now_s, arrived=False, lacks=lacks)
        member.act()
        world.run(0.1)
        if step.digest in member.held:
            break
    assert asked
    assert step.digest in member.held


def test_a_mirror_that_answers_again_is_used_at_once(world):
    head, member, (version,) = alone(world, 1)
    taught(member, head, version)
    ask, counted = member.swarm.downloader.mirror_fallback, member.swarm.downloader.planner.mirrored
    while counted[STREAM]:
        for order in ask.orders(10**9, world.now_s):
            ask.close(order, world.now_s, arrived=False)
        world.run(1)
    world.run(mirror_fallback.RETRY_S)
    take(world, member, contents_of(version))
    assert counted[STREAM] == {version.attempt}


def test_patches_that_the_mirror_does_not_list_are_wanted_but_not_ordered(world):
    head, member, (version,) = alone(world, 1)
    taught(member, head, version)
    ask = member.swarm.downloader.mirror_fallback
    ask.holds(STREAM, frozenset())
    assert ask.lacks(STREAM, world.now_s)
    assert ask.orders(10**9, world.now_s) == []
    assert not ask.lacks("llama", world.now_s)


def test_chunks_from_the_mirror_are_offered_to_neighbors(world):
    head, member, (version,) = alone(world, 1)
    neighbor = world.add("mate", "b", seeds=("member:1",))
    world.run(3)
    head.stop()
    taught(member, head, version)
    contents = contents_of(version)
    for _ in range(100):
        take(world, member, contents)
        if neighbor.has(version):
            break
    assert neighbor.has(version)
