"""Files that the ranks of several hosts share, or reach through links."""

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import Model, checkpoint, save

from patchswarm.daemon.engines.checks.delta_check import DeltaCheck
from patchswarm.daemon.engines.checks.reload_check import Origin
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap


def test_a_passed_delta_check_does_not_erase_what_another_host_found_stale(tmp_path, monkeypatch):
    def start():
        model = Model(0, checkpoint(0))
        weights = WeightMap(model, checkpoint(0))
        weights.calibrate(checkpoint(0))
        return DeltaCheck(model, weights, "one build", set())

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    first, second = start(), start()
    first.record({"patch "}, {"qkv"}, set())
    second.record({"patch "}, (), set())
    assert start().stale == ["qkv"]


def test_a_link_to_the_start_up_folder_is_no_evidence_of_what_the_engine_started_with(tmp_path):
    origin = Origin(str(save(tmp_path / "slot", checkpoint(0))))
    (tmp_path / "link").symlink_to("slot")
    assert origin.equals(str(save(tmp_path / "copy", checkpoint(0))), ["q"])
    assert not origin.equals(str(tmp_path / "link"), ["q"])
