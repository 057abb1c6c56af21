"""Which changes to config.json need an engine restart."""

import json

import pytest

from patchswarm.daemon.local.engines.model_config import find_change, read_settings

OLD = {"rope_theta": 10000, "rope_scaling": None, "rms_norm_eps": 1e-6, "use_cache": True}


@pytest.mark.parametrize(
    ("before", "after", "key"),
    [
        (OLD, {"rope_parameters": {"rope_theta": 1e4, "rope_type": "default"}, "use_cache": False, "head_dim": 8}, ""),
        ({"rope_scaling": {"type": "mrope"}}, {"text_config": {"rope_parameters": {"rope_type": "default"}}}, ""),
        ({"sliding_window": 4096}, {"sliding_window": None}, ""),
        (OLD, [], ""),
        ({"model_type": "gemma", "hidden_act": "gelu"}, {"hidden_act": "gelu_pytorch_tanh"}, ""),
        (OLD, OLD | {"rms_norm_eps": 0.1}, "rms_norm_eps"),
        (OLD, {"rope_parameters": {"rope_theta": 5}}, "rope_theta"),
        (OLD, {"rope_scaling": {"type": "yarn"}}, "rope_type"),
        ({"rope_scaling": {"factor": 2}}, {"rope_parameters": {"factor": 4}}, "rope_parameters.factor"),
        ({"text_config": OLD}, {"text_config": {"rope_theta": 5}}, "text_config.rope_theta"),
    ],
)
def test_only_a_change_in_computation_is_named(tmp_path, before, after, key):
    def settings(config):
        (tmp_path / "config.json").write_text(json.dumps(config))
        return read_settings(tmp_path)

    change = find_change(settings(after), settings(before))
    assert f"changes {key} from" in change if key else change is None
