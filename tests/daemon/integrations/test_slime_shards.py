"""The hook that replaces the delta updater, on stand-in modules. scripts/test_megatron runs the frameworks' own."""

import json
import sys
from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file

from patchswarm import BadInputError

FRAMEWORKS = {
    "slime": ("update_weight_from_disk_delta", {"update_weight_mode": "delta"}),
    "miles": ("update_weight_from_distributed.delta", {"update_weight_transfer_mode": "disk-delta"}),
}


class Updater:
    def __init__(self, args, model):
        self.args, self.model, self.model_name, self.quantization_config = args, model, "tiny", None
        self.weight_version, self.reloaded = 6, []

    def _reload_engines(self):
        self.reloaded.append(self.weight_version)


@pytest.fixture(params=FRAMEWORKS)
def framework(request, monkeypatch, load, tmp_path):
    path, mode = FRAMEWORKS[request.param]
    modules = {
        f"update_weight.{path}": SimpleNamespace(UpdateWeightFromDiskDelta=Updater),
        "update_weight.common": SimpleNamespace(
            named_params_and_buffers=lambda _, model: model.items(), all_gather_param=lambda *given: given[-1]
        ),
        "megatron_to_hf": SimpleNamespace(convert_to_hf=lambda _, __, name, tensor, ___: [(name, tensor[:3])]),
    }
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, f"{request.param}.backends.megatron_utils.{name}", module)
    (base := tmp_path / "hf").mkdir()
    (base / "config.json").write_text(json.dumps({"tie_word_embeddings": True}))
    save_file({"embed": torch.zeros(3, 2).bfloat16()}, base / "model.safetensors")
    hook = load(f"patchswarm.integrations.{request.param}.publish_from_shards")
    return hook, Namespace(hf_checkpoint=str(base), **mode), modules[f"update_weight.{path}"]


def test_each_update_publishes_the_live_weights_under_the_trainers_number(head, framework):
    hook, args, module = framework
    hook(args)
    weight = torch.arange(8.0).reshape(4, 2)
    updater = module.UpdateWeightFromDiskDelta(args, {"embed": weight, "lm_head.weight": weight.clone()})
    for _ in range(2):
        weight += 1
        updater.update_weights()
        published = load_file(head.path() / "model.safetensors")
        assert published.keys() == {"embed"}
        assert torch.equal(published["embed"], weight[:3].bfloat16())
    assert (head.labels(), updater.reloaded) == (["weight_v000007", "weight_v000008"], [7, 8])


def test_another_mode_or_an_unknown_updater_is_refused_at_the_start(head, framework):
    hook, args, module = framework
    with pytest.raises(BadInputError, match="which this run does not use"):
        hook(Namespace(**dict.fromkeys(vars(args), "full")))
    module.UpdateWeightFromDiskDelta = object
    with pytest.raises(BadInputError, match="_reload_engines"):
        hook(args)
