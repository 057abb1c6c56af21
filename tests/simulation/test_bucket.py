"""The comparison with a bucket gives what the links allow, on both sides."""

import json
import math
from dataclasses import asdict, replace

import pytest
from simulator.bucket import command, latecomers, swarm
from simulator.bucket.job import PATCH_SHARE, Figures, Job, lab_job, large_job
from simulator.bucket.latecomers import LateWorld
from simulator.bucket.rivals import Rival, best_figures
from simulator.places import GBIT, Host, Map, Site
from simulator.trust import remembered_signatures

from patchswarm.daemon.node.replica import policy

MB = 1e6


def job_of(*members: int) -> Job:
    """A model of 1,000 MB on sites with 1 MB/s and hosts with 4 MB/s. The last site is 0.1 s away, the others less."""
    sites = range(len(members))
    delay_s = tuple(tuple(0.1 * abs(a - b) / sites[-1] for b in sites) for a in sites)
    hosts = (Host(site, 4 * MB, 4 * MB) for site in sites for _ in range(members[site] + (site == 0)))
    return Job(Map(tuple(Site(f"s{site}", MB, MB) for site in sites), tuple(hosts), delay_s), 10**9)


def tiny_job() -> Job:
    return replace(job_of(0, 2, 2), model_bytes=16 << 20, steps=10, missed=4)


@pytest.mark.parametrize(
    ("rival", "expected"),
    [
        (Rival.BUCKET, Figures(6 * 14 + 0.05, 6 * 14 * MB, 4 * 780 + 0.1, 20 * 14 + 0.1)),
        (Rival.CACHES, Figures(2 * 14 + 0.05, 2 * 14 * MB, 780 + 0.1, 20 * 14 / 4)),
        (Rival.CDN, Figures(14 + 0.1, 2 * 14 * MB, (780 + 100 * 14) / 4, 20 * 14 / 4)),
    ],
)
def test_a_bucket_takes_its_bytes_over_the_narrowest_link(rival, expected):
    assert asdict(best_figures(job_of(2, 3, 3), rival)) == pytest.approx(asdict(expected))


def test_the_link_of_a_proxy_limits_a_large_site():
    assert best_figures(job_of(0, 40), Rival.CACHES).step_s == pytest.approx(40 * 14 / 4)


def test_a_host_that_missed_more_than_a_checkpoint_takes_that():
    assert best_figures(replace(job_of(0, 1), missed=90), Rival.BUCKET).catch_up_s == pytest.approx(780.1)


@pytest.mark.parametrize(("hosts", "far_hosts"), [(64, 48), (1000, 900)])
def test_scaling_a_job_changes_no_figure_of_the_bucket(hosts, far_hosts):
    small, full = large_job(hosts, 16 * 10**9, 1), large_job(hosts, 10**12, 1)
    assert (len(full.map.hosts), full.map.sites[0].up, full.map.hosts[1].up) == (hosts + 1, 10 * GBIT, 40 * GBIT)
    figures = best_figures(small, Rival.BUCKET)
    assert figures.step_bytes == pytest.approx(far_hosts * 14e9)
    assert asdict(figures) == pytest.approx(asdict(best_figures(full, Rival.BUCKET)))


def test_the_lab_has_its_latecomers_at_the_farthest_site():
    job = lab_job()
    assert (len(job.map.hosts), job.map.sites[job.far_site]) == (9, Site("c", 500_000, 500_000))


@pytest.mark.extended
def test_latecomers_take_all_from_their_site_at_the_rate_of_their_links():
    job = tiny_job()
    patch = PATCH_SHARE * job.model_bytes
    with remembered_signatures():
        world = LateWorld(job, 1)
        absent = world.nodes[-1]
        assert 4 * patch / (4 * MB) < world.catch_up_s() < 6.0
        assert absent.version == 11
        assert absent.tally.chunk_bytes == pytest.approx(4 * patch, rel=0.05)
        least_s = (job.model_bytes + 10 * patch) / (4 * MB)
        assert least_s < world.join_s() < 3 * least_s
    assert [node.have.count() for node in world.joiners] == [4] * 4
    assert [node.tally.chunk_bytes for node in world.joiners] == pytest.approx([10 * patch] * 4, rel=0.05)
    assert world.ground.bytes_between_sites() < 0.05 * job.model_bytes


@pytest.mark.extended
def test_the_command_prices_the_bytes_and_names_each_miss(monkeypatch, tmp_path, capsys):
    job = replace(tiny_job(), scale=1000.0)
    monkeypatch.setattr(command, "lab_job", lambda: job)
    assert command.main(["--hosts", "8", "--price", "0.5", "--json", str(tmp_path / "out.json")]) == 3
    found = json.loads((tmp_path / "out.json").read_text())
    ours, bucket = (found["fleets"]["8"][side] for side in ("patchswarm", "bucket"))
    patch = PATCH_SHARE * job.model_bytes
    assert 2 * patch < ours["step_bytes"] / 1000 < 3 * patch  # one copy into each far site, and control messages
    assert patch / MB < ours["step_s"] < 2.0
    assert bucket["step_dollars"] == pytest.approx(4 * 0.014 * 16.777216 * 0.5)
    assert bucket["run_dollars"] == pytest.approx(10_000 * bucket["step_dollars"])
    join = next(each for each in found["targets"] if each["name"] == "8 hosts, join: bucket over ours")
    assert (join["value"], join["limit"], join["met"]) == (bucket["join_s"] / ours["join_s"], 10, False)
    last = capsys.readouterr().out.splitlines()[-1]
    assert last.startswith(f"targets: {sum(each['met'] for each in found['targets'])} of 8 met; missed: ")
    assert join["name"] in last


@pytest.mark.extended
def test_a_host_that_never_catches_up_is_an_error(monkeypatch):
    monkeypatch.setattr(latecomers, "GIVE_UP_S", 0.01)
    with pytest.raises(swarm.SimulationError, match="node 2 did not get the latest version"):
        swarm.simulated_figures(tiny_job(), 1)


@pytest.mark.parametrize("words", ["--hosts 9", "--model 1MB", "--price -1", f"--price {math.nan}"])
def test_impossible_options_are_refused(words, capsys):
    with pytest.raises(SystemExit, match="2"):
        command.parse(words.split())
    assert words.split()[0] in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.extended
@pytest.mark.parametrize(("share", "steps"), [(0.08, 3), (0.055, 0)])  # two hosts take turns after 7 or 5 of 10 steps
def test_joiners_fetch_only_the_steps_after_the_newest_files_of_their_site(monkeypatch, share, steps):
    monkeypatch.setattr(policy, "MIN_PENDING_BYTES", 0)
    monkeypatch.setattr(policy, "_SPREAD", 0)
    monkeypatch.setattr(policy, "AUTO_SHARE", share)
    job = tiny_job()
    with remembered_signatures():
        world = LateWorld(job, 1)
        world.catch_up_s()
        assert world.join_s() < math.inf
    fetched = [node.tally.chunk_bytes for node in world.joiners]
    assert fetched == pytest.approx([steps * PATCH_SHARE * job.model_bytes] * 4, abs=30_000)
