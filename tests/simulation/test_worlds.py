"""In seeded worlds of all shapes every live, connected node gets the version, and no invariant breaks."""

from functools import cache

import pytest
from simulation.worlds import check, liars, make, run, small_map, thin_map, with_host, with_hosts
from simulator import places
from simulator.places import MBIT, Lie, Patch, map_of_sites
from simulator.report import measure
from simulator.tcp import Tcp
from simulator.trust import remembered_signatures

from patchswarm.daemon.node.publish import chunk_sizing
from patchswarm.protocol.gossip.topology import SMALL_SITE
from patchswarm.protocol.scheduler.relay_assignment import assign_relays, chunks_for

pytestmark = pytest.mark.extended

SEEDS = [1, 2]


@pytest.mark.parametrize("seed", SEEDS)
def test_every_node_of_three_sites_gets_there(seed):
    check(run(small_map(seed, 4, 4, 4), seed))


@pytest.mark.parametrize("members", [(2,), (9,), (1, 1, 1, 1, 1), (2, 1, 9)])
def test_sites_of_any_size_get_there(members):
    check(run(small_map(3, *members), 3))


@pytest.mark.parametrize("chunks", [1, 3, 300])
def test_patches_of_few_and_of_many_chunks_arrive(chunks):
    check(run(small_map(4, 3, 3), 4, Patch(2_000_000, chunks)))


def test_hosts_without_labels_get_there():
    check(run(small_map(5, 4, 4, 4, labels=False), 5))


@pytest.mark.parametrize("seed", SEEDS)
def test_hosts_behind_nat_receive_and_give(seed):
    map_ = small_map(seed, 4, 4, 4)
    for number in (2, 3, 5, 6, 7, 9):
        map_ = with_host(map_, number, nat=True)
    world = run(map_, seed)
    check(world)
    copies = measure(world, 0.0, 0.0).copies_in.max
    assert copies < 1.2, "1.4 where two borders that cannot see each other bring in the same"


def test_what_a_border_behind_nat_leaves_when_it_dies_gets_there_all_the_same():
    map_ = small_map(3, 6, 6)
    for number in (2, 3, 4, 6, 7, 8, 9):
        map_ = with_host(map_, number, nat=True)
    with remembered_signatures():
        world = make(map_, 3, Patch(20_000_000, 60))
        world.at(0.8, lambda: world.kill(world.nodes[7], said=False))
        world.run()
    check(world)


def test_a_large_site_gets_there_though_members_that_pass_chunks_on_fall_silent():
    map_ = small_map(7, 3, SMALL_SITE + 6)
    with remembered_signatures():
        world = make(map_, 7, Patch(20_000_000, 60))
        for number in (9, 14, 20):
            world.at(0.8, lambda number=number: world.kill(world.nodes[number], said=False))
        world.run()
    check(world)
    assert measure(world, 0.0, 0.0).in_class < 1.3


def test_nodes_that_know_few_of_the_others_get_there():
    check(run(with_hosts(small_map(6, 5, 5, 5), known_share=0.2), 6))


def test_a_slow_host_and_a_slow_head_hold_nobody_up_for_ever():
    map_ = with_host(small_map(7, 4, 4), 0, up=1e6)
    check(run(with_host(map_, 5, up=2e5, down=2e5), 7))


@pytest.mark.slow
def test_the_mates_of_a_slow_host_have_all_soon_after_everyone_else():
    map_ = small_map(1, 4, 8, 8)
    slow = map_.hosts[6]
    world = run(with_host(map_, 6, up=slow.up / 40, down=slow.down / 40), 1, Patch(100_000_000, 200))
    check(world)
    assert measure(world, 0.0, 0.0).in_class < 1.3, "1.4 where the slow one takes over what others would have had soon"


def test_lossy_links_only_slow_things_down():
    check(run(small_map(8, 4, 4, loss=0.02), 8))
    check(run(small_map(8, 4, 4, loss=0.02), 8, tcp=Tcp(bbr=True)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_nodes_that_come_and_go_leave_the_others_complete(seed):
    world = run(small_map(seed, 5, 5, 5), seed, Patch(20_000_000, 60), churn_per_s=0.2)
    check(world)
    assert len(world.nodes) > 15


@pytest.mark.parametrize("said", [True, False])
def test_death_of_a_node_in_the_middle_of_it(said):
    with remembered_signatures():
        world = make(small_map(9, 4, 4, 4), 9, Patch(20_000_000, 60))
        for number in (4, 8):
            world.at(0.8, lambda number=number: world.kill(world.nodes[number], said=said))
        world.run()
    check(world)


def test_what_one_other_node_has_outlives_the_head():
    with remembered_signatures():
        world = make(small_map(10, 3, 3, 3), 10)
        finished = world.finished

        def then_kill_the_head(node):
            finished(node)
            if node is not world.head and world.head.alive:
                world.kill(world.head, said=False)

        world.finished = then_kill_the_head
        world.run()
    assert not world.head.alive
    check(world)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_site_that_was_cut_off_gets_there_after_the_cut_heals(seed):
    with remembered_signatures():
        world = make(small_map(seed, 4, 4, 4), seed, Patch(20_000_000, 60))
        world.at(0.5, lambda: world.part({1}))
        world.at(15.0, lambda: world.part(()))
        world.run()
    check(world)
    cut_off = [node.tally.finished_s for node in world.nodes if node.host.site == 1]
    others = [node.tally.finished_s for node in world.nodes if node.host.site == 2]
    assert min(cut_off) > world.options.warm_up_s + 15.0
    assert max(others) < world.options.warm_up_s + 15.0


def test_a_node_that_was_away_for_the_publish_learns_of_it():
    with remembered_signatures():
        world = make(small_map(11, 4, 4), 11)
        world.at(-0.5, lambda: world.part({1}))
        world.at(20.0, lambda: world.part(()))
        world.run()
    check(world)


LIES = [lie for lie in Lie if lie]


@pytest.mark.parametrize("lie", LIES)
def test_liars_delay_but_do_not_stop_the_others(lie):
    world = run(liars(small_map(12, 4, 4, 4), lie, 4, 9), 12)
    check(world)


def last_s(map_, seed, chunks):
    """Seconds from the publish until the last honest host of the second site has the version."""
    world = run(map_, seed, Patch(24_000_000, chunks))
    check(world)
    there = [node for node in world.nodes if node.host.site == 1 and not node.host.lie]
    return max(node.tally.finished_s for node in there) - world.published_s


@cache
def quiet_last_s(seed, beside, chunks):
    """The same without a liar. A seed always gives the same run, so all lies are compared with one."""
    return last_s(thin_map(seed, beside, 4), seed, chunks)


@pytest.mark.parametrize("lie", LIES)
@pytest.mark.parametrize(
    ("chunks", "seed", "beside", "liar"),
    [(6, 15, 3, 6), (120, 15, 3, 6), (120, 16, 5, 1)],
    ids=["few chunks", "many", "beside the seed"],
)
def test_one_liar_costs_the_others_half_as_long_again_at_most(lie, chunks, seed, beside, liar):
    """As in scripts/chaos/hostile: a version that takes six seconds into a site of which the liar is one border.

    Or it is one of those over which chunks leave the seed's site.
    """
    quiet_s = quiet_last_s(seed, beside, chunks)
    assert quiet_s > 4.8, "the link into the site is what counts"
    assert last_s(liars(thin_map(seed, beside, 4), lie, liar), seed, chunks) < 1.5 * quiet_s


def test_the_same_seed_gives_the_same_run():
    def finishes(seed):
        return [node.tally.finished_s for node in run(small_map(seed, 3, 3), seed).nodes]

    assert finishes(13) == finishes(13)
    assert finishes(13) != finishes(14)


def test_the_chunk_rule_is_the_daemons():
    map_ = small_map(1, 9, 3, 1)
    head = run(map_, 1).head
    roster = assign_relays(head.swarm.gossip.nodes, head.id)
    assert places.chunk_count(10**8, map_) == chunks_for(len(site.borders) for site in roster)
    assert places.chunk_count(10 * chunk_sizing.MIN_CHUNK_BYTES, map_) == 10
    assert places.chunk_count(2000 * chunk_sizing.MAX_CHUNK_BYTES, map_) == 2000
    assert places.chunk_count(1, map_) == 1


@pytest.mark.parametrize("seed", SEEDS)
def test_versions_published_one_after_another_are_all_passed_through_or_skipped_never_taken_back(seed):
    with remembered_signatures():
        world = make(small_map(seed, 3, 3, 3), seed, versions=5, every_s=0.7)
        world.at(1.0, lambda: world.part({2}))
        world.at(12.0, lambda: world.part(()))
        world.at(13.0, lambda: world.kill(world.nodes[4], said=False))
        world.run()
    check(world)


def test_versions_faster_than_the_links_end_at_the_newest():
    world = run(small_map(14, 3, 3), 14, Patch(8_000_000, 32), versions=6, every_s=0.2)
    check(world)


def test_each_byte_leaves_a_head_with_a_thin_uplink_once():
    map_ = with_host(small_map(2, 2, 3, 3), 0, up=20 * places.MBIT)
    world = run(map_, 2, Patch(12_000_000, 96))
    check(world)
    assert measure(world, 0.0, 0.0).ratio.max <= 1.6, "its mates wait for bytes that other sites have long had"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_patch_enters_a_site_once_although_a_window_takes_seconds(seed):
    map_ = map_of_sites((3, 3, 3), wan=4 * MBIT, access=16 * MBIT, seed=seed)
    world = run(map_, seed, Patch(1_700_000, 64, encode_rate=2e6), versions=2, every_s=8.0)
    check(world)
    assert measure(world, 0.0, 0.0).copies_in.max < 2 * 1.03
