"""Hosts that join together take about one copy from their source, and no partner holds the others up for long."""

from dataclasses import replace

import pytest
from simulator.joins import Case, main
from simulator.places import Lie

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


def test_a_partner_that_falls_silent_costs_the_time_to_notice_that():
    world = Case("", (6,), preempted=0.2).world(BLOCKS, 1, alone_s=0.5)
    assert sum(not node.alive for node in world.joiners) == 1
    assert world.longest_s < 4.0
    assert world.uploaded < 1.5


def test_the_command_judges_its_cases(capsys):
    assert main(["8 hosts, 1 slow", "--gib", "2"]) in (0, 3)
    assert "of 2 met" in capsys.readouterr().out.splitlines()[-1]
