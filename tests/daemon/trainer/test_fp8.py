"""The FP8 view has the bits of transformers' own quantizer, and transformers loads it."""

import json
from types import SimpleNamespace

import pytest
from support.hf_models import KINDS, load, save_base, save_bf16, step, torch, transformers
from support.trainer_head import tensors_of

from patchswarm.daemon.errors import BadInputError


@pytest.mark.parametrize("kind", KINDS)
def test_values_and_scales_equal_those_of_transformers(publisher, head, tmp_path, kind):
    from safetensors.torch import load_file, save_file
    from transformers.integrations.finegrained_fp8 import Fp8Quantize

    model = step(load(save_base(tmp_path / "base", kind)))
    model.model.layers[0].self_attn.o_proj.weight.data[:16, :16] = 0
    for _ in range(2):  # the second time, the latest version is FP8 too
        publisher.publish_model(model, fp8_block=16)

    config = transformers.FineGrainedFP8Config(weight_block_size=(16, 16))
    tensors = load_file(save_bf16(model, tmp_path / "bf16") / "model.safetensors")
    linear = {name: each for name, each in tensors.items() if "_proj." in name or ".experts." in name}
    tensors |= Fp8Quantize(SimpleNamespace(quantization_config=config)).convert(linear)
    save_file(tensors, tmp_path / "model.safetensors")
    assert tensors_of(head.path(1)) == tensors_of(head.path(2)) == tensors_of(tmp_path)

    loaded = load(head.path(), dtype="auto")  # without a GPU, transformers dequantizes
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0.07, atol=1e-5)


def test_projections_that_engines_fuse_stay_unquantized_together(publisher, head, tmp_path):
    model = load(save_base(tmp_path / "base", num_key_value_heads=1))  # k_proj has 16 rows
    publisher.publish_model(model, fp8_block=32, keep=("*.1.mlp.up_proj.*",))
    quantized = {name for name, (dtype, _, _) in tensors_of(head.path()).items() if dtype == "F8_E4M3"}
    assert quantized == {f"model.layers.0.mlp.{name}_proj.weight" for name in ("gate", "up", "down")}
    skipped = json.loads((head.path() / "config.json").read_text())["quantization_config"]["modules_to_not_convert"]
    assert {"lm_head", "model.layers.0.self_attn.q_proj", "model.layers.1.mlp.gate_proj"} <= set(skipped)
    with pytest.raises(BadInputError, match="fp8_block=128: the model has no linear layer"):
        publisher.publish_model(model, fp8_block=128)
