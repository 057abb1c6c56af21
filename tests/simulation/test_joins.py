"""Hosts that join together take about one copy from their source, and no partner holds the others up for long."""

from dataclasses import replace

import pytest
from simulator.joins import Case, main
from simulator.places import GBIT, MBIT, Lie, map_of_sites
from simulator.snapshot_joins import SnapshotWorld

from patchswarm.protocol.swarm.block_trade import BlockTrade

pytestmark = pytest.mark.extended

BLOCKS = 256


@pytest.mark.parametrize("versions", [1, 3])
def test_six_hosts_take_one_copy_in_about_the_time_of_one(versions):
    case = Case("", (7,), versions=versions)
    world = case.world(BLOCKS, 1)
    assert 1.0 <= world.uploaded < 1.25
    assert world.longest_s < 2.0 * case.alone(BLOCKS, 1)


def test_far_sites_share_one_copy_and_each_imports_it_once():
    world = Case("", (1, 3, 3)).world(BLOCKS, 1)
    assert world.uploaded < 1.5
    assert 1.0 <= world.imported < 1.1


@pytest.mark.parametrize("lie", [each for each in Lie if each not in (Lie.NONE, Lie.STALL)])
def test_a_partner_that_lies_costs_seconds(lie):
    world = Case("", (5,), change=lambda at, host: replace(host, lie=lie) if at == 2 else host).world(BLOCKS, 1)
    assert world.longest_s < 10.0
    assert world.uploaded < 3.1


@pytest.mark.parametrize("versions", [1, 3])
def test_partners_that_fall_silent_cost_under_a_second(versions):
    case = Case("", (7,), versions=versions)
    world = replace(case, preempted=0.33).world(BLOCKS, 1, alone_s=0.5)
    assert sum(not node.alive for node in world.joiners) == 2
    assert world.longest_s < case.world(BLOCKS, 1).longest_s + 1.0
    assert world.uploaded < 1.3


@pytest.mark.parametrize(
    "case",
    [
        Case("pauses", (5,), pause_s=0.9),
        Case("far pauses", (1, 2, 2), versions=2, pause_s=0.9),
        Case("slow and far", (1, 2, 2), change=lambda _, host: replace(host, up=20 * MBIT, down=20 * MBIT)),
    ],
    ids=lambda case: case.name,
)
def test_partners_that_are_only_slow_are_not_passed_over(case, monkeypatch):
    monkeypatch.setattr(BlockTrade, "stalled", lambda *_: pytest.fail("a partner was passed over"))
    world = case.world(BLOCKS // 8, 1)
    assert world.longest_s < 200
    assert world.uploaded < 1.5


def test_the_command_judges_its_cases(capsys):
    assert main(["8 hosts, 1 slow", "--gib", "2"]) in (0, 3)
    assert "of 2 met" in capsys.readouterr().out.splitlines()[-1]


def test_the_share_of_a_snapshot_that_a_silent_joiner_had_passes_on_within_a_second():
    world = SnapshotWorld(map_of_sites((5,), wan=GBIT, access=GBIT, seed=1), 64, 1)
    world.at(0.3, lambda: world.kill(world.joiners[3], said=False))
    world.run()
    assert world.longest_s < 3.5, "the head needs 2.1 s for one copy"
    assert world.uploaded < 1.5


@pytest.mark.extended
def test_a_step_does_not_wait_for_joiners_that_outnumber_the_serving_hosts():
    map_ = map_of_sites((1, 8, 8), wan=50 * MBIT, access=10 * GBIT, seed=1)
    world = SnapshotWorld(map_, 256, 1, serving={1, 2, 9, 10}, step_bytes=1 << 20, after_s=3.0)
    world.run()
    assert world.longest_s < 3.0
