"""The learning benchmark judges and draws the runs that it has kept. Its training is too slow for the tests."""

import re

import msgspec
import pytest
from benchmarks.learning.results import MISMATCH, RUNS, STEPS, Comparison, Move, Results, Run, Step, targets_of
from support.running import tiny_runs


def good_run(name):
    arm, seed = name.split("-")
    run = Run(arm, int(seed), "abc", held_out={0: 0.0, STEPS: 1.0})
    for step in range(STEPS):
        lag = min(step, 4) if arm == "lag" else 0
        ours = dict.fromkeys(("blocked_seconds", "patch_bytes", "changed_fraction", "served_seconds"), 1)
        ours |= {"serving_hosts": 2, "samples": 32, "sample_lag_mean": lag, "sample_lag_max": lag}
        log = {"reward": step / STEPS, MISMATCH: 0.001} | {f"patchswarm/{key}": ours[key] for key in ours}
        run.steps.append(Step(log, lags={lag: 32}))
    if arm != "trl":
        run.moves = [Move(0, "start", 1, 0.0, 0), Move(STEPS, "delta", 1, 0.95, STEPS)]
    return run


@pytest.fixture
def results():
    return Results({name: good_run(name) for name in RUNS})


@pytest.mark.extended
def test_kept_runs_are_drawn_without_training(results, tmp_path):
    file, picture = tmp_path / "runs.json", tmp_path / "curves.svg"
    file.write_bytes(msgspec.json.encode(results))
    found = tiny_runs.run("benchmarks.learning.command", f"--resume --svg {picture}", file)
    assert all(each["met"] for each in found["targets"])
    assert msgspec.json.decode(file.read_bytes(), type=Results) == results
    held_out = re.findall(r'points="(.*?)"', picture.read_text())[len(RUNS) :]
    assert held_out == ["0.0,190.0 380.0,0.0"] * 3 + ["0.0,190.0 380.0,9.5"] * 4  # the held host's own scores


def test_each_fault_misses_its_target(results):
    for step in results.runs["fleet-2"].steps:
        step.log |= {"reward": 0.1, MISMATCH: 0.2}
    results.runs["lag-1"].steps[9].lags = {0: 32}
    results.runs["fleet-1"].moves.append(Move(0, "full", 1, 1.0, STEPS))
    results.runs["fleet-1"].comparisons = [Comparison(0, 576, 1, 576)]
    met = [each.name for each in targets_of(results) if each.met]
    assert met == [f"{name}: rise in reward" for name in RUNS if name != "fleet-2"]
    assert len(targets_of(results)) == len(RUNS) + 7
