"""The command line: what it prints, what it writes, and what it refuses."""

import gc
import json

import pytest
from simulator.command import main

SMALL = ["--sites", "2", "--nodes", "4", "--patch", "2MB", "--chunks", "8"]


def test_a_run_prints_its_figures_and_writes_them(tmp_path, capsys):
    assert main([*SMALL, "--json", str(tmp_path / "found.json")]) == 0
    printed = capsys.readouterr().out
    for word in ("time to", "lower bound", "ratio per host", "copies in", "duplicates", "control", "head known"):
        assert word in printed
    found = json.loads((tmp_path / "found.json").read_text())
    assert found["complete"] == found["expected"] == 3
    assert found["ratio"]["max"] >= found["ratio"]["p50"] >= 1.0
    assert gc.isenabled()


def test_the_star_sends_a_copy_to_every_host(tmp_path, capsys):
    assert main([*SMALL, "--baseline", "star", "--json", str(tmp_path / "found.json")]) == 0
    found = json.loads((tmp_path / "found.json").read_text())
    assert "star: 4 hosts at 2 sites" in capsys.readouterr().out
    assert found["seed_copies_out"] == pytest.approx(2.0, rel=0.01)


def test_a_patch_that_is_cut_into_the_largest_chunks_arrives():
    assert main(["--sites", "2", "--nodes", "2", "--patch", "300MB"]) == 0


@pytest.mark.extended
def test_the_labs_first_case_comes_near_the_links(tmp_path):
    assert main(["--lab", "T1", "--json", str(tmp_path / "found.json")]) == 0
    found = json.loads((tmp_path / "found.json").read_text())
    assert 1.0 < found["to_all_s"] / (64 * 2**20 * 8 / 100e6) < 1.45
    assert found["seed_copies_out"] < 1.05
    assert found["copies_in"]["max"] < 1.05


@pytest.mark.extended
def test_the_labs_case_with_loss_is_predicted(tmp_path):
    """The lab takes 6.8 s on average."""
    assert main(["--lab", "T2", "--json", str(tmp_path / "found.json")]) == 0
    assert json.loads((tmp_path / "found.json").read_text())["to_all_s"] == pytest.approx(6.8, rel=0.15)


@pytest.mark.parametrize(
    "words",
    [
        ["--churn", "20"],
        ["--patch", "huge"],
        ["--sites", "5", "--nodes", "4"],
        ["--sites", "0"],
        ["--lab", "T9"],
        ["--chunks", "3"],
    ],
)
def test_bad_words_are_refused_in_one_line(words, capsys):
    with pytest.raises(SystemExit) as refused:
        main(words)
    assert refused.value.code == 2
    assert "simulate/swarm: error:" in capsys.readouterr().err
