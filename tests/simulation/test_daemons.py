"""Whole daemons keep their promises under the faults of a fixed set of seeds. See docs/internals/simulator.md."""

import json
import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.timeout(900)

SEEDS = (10, 13, 17, 98, 100, 103, 104, 105, 107, 112, 126, 128, 131)
"""Cheap seeds that do the most together. If they miss a part of `EXPECTED`, add a seed whose trace has it."""
MORE_SEEDS = (4, 19, 21, 23, 30, 82, 93, 101, 106, 110, 1634, 907409)
FAILOVER_SEEDS = (118, 197, 208, 304, 385, 1758, 901083, 902030, 902059, 908055)
STALL_SEEDS = (800051, 800066, 800132, 800184, 800238, 800243, 800428, 800020, 800057)
FORMAT_SEEDS = (1150070, 1150222, 1150238, 1151072, 1151307, 1151467, 1153188)
EXPECTED = {
    "trainer: on the head alone",
    "trainer: sharded with a rank on the head",
    "trainer: trainer nodes with a publish token",
    "publish of files",
    "publish of tensors",
    "publish of shards",
    "publish fails",
    "job is requeued",
    "train exits with 0",
    "rollback",
    "leave",
    "restore",
    "only the head is left",
    "engine applies a delta",
    "engine reads an excerpt",
    "power cut",
    "kill -9",
    "full disk",
    "partition",
    "host is lost",
    "fault inside a file operation",
    "checked: a new host gets what was promised",
    "checked: a signed patch is synced",
    "checked: a committed version is synced",
    "checked: the mirror has what its index lists",
    "checked: a pin is readable",
    "checked: a backup and the mirror give the mirrored version",
}


def simulate(tmp_path, *seeds):
    """Return the traces and the counts of seeds that break no rule."""
    line = [sys.executable, "-P", "-m", "daemon_simulator.command", "--json", tmp_path / "found", "--seed", *seeds]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    ended = subprocess.run(list(map(str, line)), env=environment, stdout=subprocess.PIPE, text=True, check=False)
    found = json.loads((tmp_path / "found").read_text())
    assert found["failures"] == {}, "replay a seed with scripts/simulate/daemons --seed N"
    assert (ended.returncode, found["seeds"]) == (0, len(seeds))
    return ended.stdout.splitlines()[:-1], found["counts"]


@pytest.fixture(scope="module")
def quick(tmp_path_factory):
    return simulate(tmp_path_factory.mktemp("quick"), *SEEDS)


def test_the_quick_seeds_break_no_rule_and_do_all_that_they_should(quick):
    _, counts = quick
    assert EXPECTED - counts.keys() == set()


@pytest.mark.slow
def test_more_seeds_break_no_rule(tmp_path):
    _, counts = simulate(tmp_path, *MORE_SEEDS)
    assert counts["checked: publishing works, and all hosts follow"] >= len(MORE_SEEDS)


@pytest.mark.extended
def test_runs_outlive_their_heads(tmp_path):
    _, counts = simulate(tmp_path, *FAILOVER_SEEDS)
    assert counts["checked: the run outlives its head"] == len(FAILOVER_SEEDS)
    assert counts.keys() >= {
        "the head is struck at a store request",
        "the store is down",
        "two replacements",
        "publish on an old head",
        "a new trainer node joins a head that was restored without a mirror",
        "checked: a new head's first step is small and on time",
    }


@pytest.mark.extended
def test_a_number_is_one_step_in_all_formats(tmp_path):
    _, counts = simulate(tmp_path, *FORMAT_SEEDS)
    assert counts.keys() >= {
        "fault between two formats",
        "a format is added",
        "a format is dropped",
        "job is requeued",
        "restore",
        "checked: the run outlives its head",
        "checked: a number has the bytes of one step in two formats",
        "checked: a barrier opens only when all formats are committed",
        "checked: a host stores only its format",
    }


@pytest.mark.slow
def test_stalls_cost_no_more_than_deaths(tmp_path):
    _, counts = simulate(tmp_path, *STALL_SEEDS)
    assert counts.keys() >= {
        "a daemon is frozen",
        "a disk is slow",
        "a disk hangs",
        "a link passes only small messages",
        "the head gets SIGSTOP",
        "checked: a stall costs no more than a death",
        "checked: the hooks do not wait for a sick host",
    }


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_in_another_process_and_after_another_seed(tmp_path, quick, monkeypatch):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))  # the SIGBUS handler must be compiled, as in a fresh clone
    alone, counts = simulate(tmp_path, 126)
    traces, _ = quick
    assert counts["publish of shards"]
    assert traces[traces.index(alone[0]) :][: len(alone)] == alone
