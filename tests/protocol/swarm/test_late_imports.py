"""A site downloads old patches once, although their chunk assignment is gone."""

import pytest
from support.protocol.swarm_world import World


def late_site(hosts, versions, chunks):
    world = World(seed=3)
    (head,) = world.fleet()
    made = [world.publish(head, chunks=chunks, size=2000) for _ in range(versions)]
    needed = len({name for each in made for name in (*each.chunks, *each.lists)})
    return world, made[-1], needed, [world.add(f"b{number}", "b") for number in range(hosts)]


@pytest.mark.extended
@pytest.mark.parametrize(("hosts", "versions", "chunks"), [(3, 1, 200), (3, 8, 4), (10, 1, 30)])
def test_each_chunk_enters_the_site_once(hosts, versions, chunks):
    world, last, needed, _ = late_site(hosts, versions, chunks)
    world.until(lambda: world.all_have(last), 10)
    assert needed <= world.asked_of["head"] <= 1.1 * needed


def test_a_neighbor_that_downloads_nothing_loses_its_share():
    world, last, needed, (idle, *others) = late_site(3, 36, 1)
    idle.swarm.downloader.hold_off(world.now_s + 1000)
    world.until(lambda: world.all_have(last, others), 10)
    assert world.asked_of["head"] <= 1.05 * needed, "the others split its third"


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_a_host_that_returns_by_way_of_another_site_dials_its_neighbor_at_once(seed):
    world = World(seed=seed)
    head, neighbor, host = world.fleet(b=2)
    world.run(3)
    addresses = {each: each.address for each in (head, neighbor, host)}
    for each in addresses:
        each.address = None
    for wire in list(host.wires.values()):
        world.cut(wire)
    for _ in range(40):
        last = world.publish(head, chunks=2, size=2000)
        world.run(1)
    for each, address in addresses.items():
        each.address = address
    before = world.asked_of["head"]
    world.connect(host, head, head.address)
    world.until(lambda: host.has(last), 10)
    assert world.asked_of["head"] - before <= before / 40, "at most one of the steps"


@pytest.mark.parametrize("has_metadata", [True, False])
def test_the_neighbor_of_an_origin_that_has_lost_a_patch_supplies_a_new_host_at_another_site(has_metadata):
    world = World(seed=1)
    head, _, relay = world.fleet(a=1, b=1)
    world.run(3)
    last = world.publish(head, chunks=4, size=2000)
    world.until(lambda: world.all_have(last), 10)
    relay.stop()
    for name in list(last.chunks if has_metadata else head.store):
        del head.store[name]
    head.swarm.downloader.deleted(last.transition.attempt)
    new = world.add("new", "b")
    world.until(lambda: new.has(last), 20)
    assert all(name in new.store for name in last.chunks)
