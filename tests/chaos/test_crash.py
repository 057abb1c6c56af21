"""A daemon that is killed again and again shows its reader no wrong byte, and comes to the newest version."""

import importlib.util
import json
import os
from typing import get_args, get_type_hints

import pytest
from crash_lab import chaos_crash
from crash_lab.chaos_engine import Answer

from patchswarm.daemon.config.schema import Storage

pytestmark = [pytest.mark.extended, pytest.mark.real_sync]


@pytest.mark.slow_after(1)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mode", ["--slots=1 --verify=on_read --bands=1 --reader=deltas", "--slots=2 --bands=4"])
@pytest.mark.parametrize("kills", ["4", pytest.param("10", marks=pytest.mark.slow)])
def test_a_daemon_that_is_killed_repeatedly_serves_only_the_trainers_bytes(tmp_path, mode, kills):
    assert chaos_crash.main(["--kills", kills, *mode.split(), "--seed", "20", "--json", str(tmp_path / "out")]) == 0
    report = json.loads((tmp_path / "out").read_text())
    assert report["kills"] == len(report["recoveries_s"]) == int(kills)
    assert report["versions_read"] >= 2
    assert not report["mismatches"]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_an_on_demand_host_survives_kills_of_its_daemon_and_engine_in_deltas_and_rebuilds(tmp_path):
    pytest.importorskip("torch")
    options = "--kills=4", "--slots=1", "--rebuild=on_demand", "--seed=20"
    assert chaos_crash.main([*options, "--json", str(tmp_path / "out")]) == 0
    report = json.loads((tmp_path / "out").read_text())
    assert all(report["phases"][phase] for phase in chaos_crash.PHASES)
    assert min(report["versions_read"], report["deltas"], report["answers"]) >= 2


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_kills_while_one_version_is_made_from_another_leave_exact_weights_and_small_patches(tmp_path):
    pytest.importorskip("torch")
    assert chaos_crash.main(["--events", "--kills=6", "--json", str(tmp_path / "out")]) == 0
    assert json.loads((tmp_path / "out").read_text())["kills"] == dict.fromkeys(chaos_crash.EVENTS, 1)


@pytest.mark.parametrize("missed", chaos_crash.PHASES)
def test_a_phase_without_a_kill_fails_the_run(missed):
    mode, phases = chaos_crash.Mode(rebuild="on_demand"), dict.fromkeys(chaos_crash.PHASES, 1)
    report = chaos_crash.Report(1, small_tmpfs=False, caught_up=True, mode=mode, deltas=1, phases=phases)
    assert report.passed
    phases[missed] = 0
    assert not report.passed


@pytest.mark.parametrize(("label", "weights", "faults"), [(2, "b", 0), (2, "a", 1), (1, "a", 1), (None, "b", 1)])
def test_a_label_that_is_wrong_older_or_missing_is_a_fault(label, weights, faults):
    truth = {1: {"w": "a"}, 2: {"w": "b"}}
    assert len(chaos_crash.label_faults(Answer(label, label, {"w": weights}), 2, truth)) == faults


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_every_mode_survives_kills():
    only = [] if importlib.util.find_spec("torch") else ["--rebuild=each_step"]
    assert chaos_crash.main(["--kills", "2", "--seed", "20", "--every-mode", *only]) == 0


def test_every_mode_means_every_verify_value_and_each_combination():
    modes = chaos_crash.modes({}, every=True)
    assert len(set(modes)) == 30
    assert sum(mode.on_demand for mode in modes) == 6
    assert {mode.verify for mode in modes} == set(get_args(get_type_hints(Storage)["verify"]))
    assert chaos_crash.modes({"slots": 1, "bands": None}, every=False) == [chaos_crash.Mode(slots=1)]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small tmpfs takes root")
def test_a_daemon_on_a_small_tmpfs_that_others_fill_goes_on_when_there_is_room(tmp_path):
    assert chaos_crash.main(["--kills", "4", "--seed", "4", "--small-tmpfs", "--json", str(tmp_path / "out")]) == 0
    assert json.loads((tmp_path / "out").read_text())["times_full"] >= 1


def test_a_wrong_byte_fails_the_run():
    report = chaos_crash.Report(1, small_tmpfs=False, caught_up=True)
    assert report.passed
    report.mismatches.append("version 3 differs in model.safetensors")
    assert not report.passed


def test_a_reader_of_deltas_that_got_none_fails_the_run():
    report = chaos_crash.Report(1, small_tmpfs=False, caught_up=True, mode=chaos_crash.Mode(reader="deltas"))
    assert not report.passed
    report.deltas = 1
    assert report.passed
