"""Which changes to config.json need an engine restart."""

import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from patchswarm.daemon.gateway.update.model_config import find_change, read_settings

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


@pytest.mark.parametrize(
    ("before", "after", "refused"),
    [
        ((True, None), (True, 1), False),
        ((True, 1), (True, None), False),
        ((True, None), (None, 1), False),
        ((True, 2), (False, 3), False),
        ((True, None), (True, 2), True),
        ((True, 1), (None, 2), True),
        ((False, 1), (True, None), True),
    ],
)
def test_the_weights_decide_whether_the_head_is_tied(tmp_path, before, after, refused):
    def settings(tied, head, engine=None):
        """The embedding holds ones. `tied` is None without a config, and `head` without an lm_head."""
        tensors = {"model.embed_tokens.weight": 1} | ({"lm_head.weight": head} if head else {})
        save_file({name: np.full((4, 2), value) for name, value in tensors.items()}, tmp_path / "model.safetensors")
        (tmp_path / "config.json").write_text("" if tied is None else json.dumps({"tie_word_embeddings": tied}))
        return read_settings(tmp_path, engine)

    engine = settings(*before)
    assert (find_change(settings(*after, engine), engine) is not None) == refused
