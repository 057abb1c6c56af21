"""Chunk tables live only as long as their chunks, and large patches are handled in bounded pieces."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.protocol.swarm_world import World

from patchswarm.protocol.bitmap import bits_of, iterate, lowest, mask, nth, to_ranges
from patchswarm.protocol.scheduler.plans import HORIZON, DownloadPlan
from patchswarm.protocol.scheduler.relay_assignment import Assignment
from patchswarm.protocol.swarm import index_relay, patch_state
from patchswarm.protocol.wire.manifest import RosterSite


def delete(host, version):
    for name in version.chunks:
        del host.store[name]
    host.swarm.downloader.deleted(version.transition.attempt)


@pytest.mark.extended
def test_tables_are_freed_with_their_chunks_and_reloaded_on_demand(monkeypatch):
    monkeypatch.setattr(patch_state, "INDEX_SLICE", 3)
    world, versions = World(), []
    head, host = world.fleet(b=1)
    for _ in range(12):
        versions.append(world.publish(head, chunks=10, size=100))
        world.until(lambda: host.has(versions[-1]))
    for version in versions[:-2]:
        delete(host, version)
    world.run(2)
    inventory = host.swarm.downloader.inventory
    assert sum(len(patch.chunks) + len(patch.pages) for patch in inventory.patches.values()) == 20
    assert not any(inventory.is_named(name) for version in versions[:-2] for name in version.chunks)

    host.held = frozenset()
    host.hold()
    world.until(lambda: all(host.has(version) for version in versions))


def test_a_new_peer_gets_the_pages_of_a_long_publish_in_instalments(monkeypatch):
    monkeypatch.setattr(index_relay, "CATCH_UP_PAGES", 2)
    world = World(page=1)
    (head,) = world.fleet()
    version = world.draft(head, chunks=12, size=100)
    head.begin(version)
    head.send_pages(version)
    world.run(5)
    late = world.add("late", "b")
    assert world.until(lambda: version.chunks.keys() <= late.store.keys()) > 4


@given(st.sets(st.integers(0, 500), min_size=1), st.integers(1, 20))
def test_selecting_bits_agrees_with_a_sorted_list(members, count):
    bitmap, expected = bits_of(members), sorted(members)[:count]
    assert list(iterate(lowest(bitmap, count))) == expected
    assert nth(bitmap, len(expected) - 1) == expected[-1]


def roster_of(sizes):
    return tuple(
        RosterSite(str(site), site % 3, tuple(bytes([site, relay]) for relay in range(size)))
        for site, size in enumerate(sizes)
    )


@given(st.lists(st.sampled_from([1, 2, 3, 8, 20]), min_size=1, max_size=4), st.integers(0, 900))
def test_assigning_by_period_equals_assigning_chunk_by_chunk(sizes, split):
    roster = roster_of(sizes)
    assignment, alive = Assignment(roster, roster[-1].site, roster[-1].borders[0]), frozenset(roster[-1].borders[::2])
    plan = DownloadPlan(assignment)
    plan.assign(mask(0, split), alive, 0.0)
    plan.assign(mask(0, 999), alive, 0.0)
    assert plan.mine == bits_of(index for index in range(1000) if assignment.rank(index, alive) == 0)
    assert plan.owned == bits_of(index for index in range(1000) if assignment.site_rank(index) == 0)
    brought = {index: relay for relay, bits in plan.imports.items() for index in iterate(bits)}
    assert all(brought.get(index) == assignment.importer(index) for index in range(1000))


def test_taking_over_from_a_stalled_relay_of_a_terabyte_snapshot_fits_one_claim():
    roster, everything = roster_of([1, 2]), mask(0, 237_999)
    plan = DownloadPlan(Assignment(roster, "1", roster[1].borders[0]))
    plan.assign(everything, frozenset(roster[1].borders), 0.0)
    assert 0 < len(to_ranges(bits_of(plan.take_over_stalled(everything, 0, 100.0)))) <= HORIZON
