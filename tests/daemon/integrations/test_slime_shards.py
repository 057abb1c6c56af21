"""The hook that replaces the delta updater, on stand-in modules. scripts/suites/megatron runs the frameworks' own."""

import json
import sys
from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.trainers import miles_protocol

from patchswarm import BadInputError

FRAMEWORKS = {
    "slime": ("update_weight_from_disk_delta", {"update_weight_mode": "delta"}),
    "miles": ("update_weight_from_distributed.delta", {"update_weight_transfer_mode": "disk-delta"}),
}


class Updater:
    def __init__(self, args, model):
        self.args, self.model, self.model_name, self.quantization_config = args, model, "tiny", None
        self.weight_version, self.reloaded = 6, []

    def update_weights(self):
        raise AssertionError("this gathers the model")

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


@pytest.mark.parametrize("framework", ["miles"], indirect=True)
@pytest.mark.parametrize("packed", [{}, {"packed_weight_basenames": {"layer"}}])
def test_the_transfer_protocol_of_a_later_miles_publishes_without_a_gather(head, framework, monkeypatch, packed):
    def convert_to_hf(_args, _model_name, name, tensor, _quantization, *more):
        assert more == tuple(packed.values())
        return [(name, tensor[:3])]

    hook, args, _ = framework
    module = SimpleNamespace(UpdateWeightFromDiskDelta=miles_protocol.Protocol)
    direct = SimpleNamespace(
        named_params_and_buffers=lambda _, model: model.items(),
        all_gather_params_async=lambda _, pairs: [tensor for info, tensor in pairs if info.name],
        convert_to_hf=convert_to_hf,
    )
    monkeypatch.setitem(sys.modules, miles_protocol.MODULE, module)
    monkeypatch.setitem(sys.modules, "miles.backends.megatron_utils.update_weight.hf_weight_iterator_direct", direct)
    with pytest.raises(BadInputError, match="--offload-train"):
        hook(Namespace(**vars(args), offload_train=True))
    hook(args)
    weight = torch.arange(8.0).reshape(4, 2)
    iterator = SimpleNamespace(
        args=args, model={"embed": weight}, model_name="tiny", quantization_config=None, **packed
    )
    iterator.iter_hf_weights = lambda *_, **__: [[("embed", weight)]]
    updater = miles_protocol.WeightUpdater(module.UpdateWeightFromDiskDelta(), iterator)
    for _ in range(2):
        weight += 1
        updater.update_weights()
        assert torch.equal(load_file(head.path() / "model.safetensors")["embed"], weight[:3].bfloat16())
    assert (head.labels(), updater.protocol.reloaded) == (["weight_v000007", "weight_v000008"], [7, 8])
    assert 0 < updater.protocol.update_weight_metrics["perf/update_weights_density"] <= 1
