"""The FP8 view has the bits of transformers' own quantizer, and transformers loads it."""

import copy
import json
from types import SimpleNamespace

import pytest
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import KINDS, SIZES, edit_weights, load, save_base, save_bf16, step, torch, transformers

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.trainer.quantization.block_fp8 import dequantize, quantize


@pytest.mark.extended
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


def test_power_of_two_scales_are_what_deepgemm_derives_from_the_result():
    peaks = torch.arange(0x7F00, dtype=torch.int16).view(torch.bfloat16).float()  # zero and nearly every positive value
    weight = torch.kron(peaks[:, None], torch.tensor([[-1.0, 0.3], [0.0, 0.01]]))
    values, scales = quantize(weight, 2, power_of_two=True)
    restored = dequantize(values, scales, (2, 2))
    rounded_peaks = restored.view(-1, 4).abs().amax(1).double()
    assert torch.equal(scales[:, 0], (rounded_peaks.clamp(1e-4) / 448).log2().ceil().exp2().float())
    torch.testing.assert_close(restored, weight, rtol=1 / 16, atol=2**-32)
    assert quantize(torch.full((2, 2), torch.inf), 2, power_of_two=True)[1].isnan().all()


def test_power_of_two_scales_are_declared_and_transformers_loads_them(publisher, head, tmp_path):
    from safetensors.torch import load_file

    model = step(load(save_base(tmp_path / "base")))
    with pytest.raises(BadInputError, match="fp8_power_of_two needs fp8_block"):
        publisher.publish_model(model, fp8_power_of_two=True)
    publisher.publish_model_async(model, fp8_block=16, fp8_power_of_two=True).result()
    assert json.loads((head.path() / "config.json").read_text())["quantization_config"]["scale_fmt"] == "ue8m0"
    scales = [each for name, each in load_file(head.path() / "model.safetensors").items() if "scale" in name]
    assert torch.cat([each.flatten() for each in scales]).frexp().mantissa.unique().tolist() == [0.5]
    loaded = load(head.path(), dtype="auto").float()
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0.07, atol=1e-5)


def test_projections_that_engines_fuse_stay_unquantized_together(publisher, head, tmp_path):
    model = load(save_base(tmp_path / "base", num_key_value_heads=1))  # k_proj has 16 rows
    publisher.publish_model(model, fp8_block=32, keep=("*.1.mlp.up_proj.*",))
    quantized = {name for name, (dtype, _, _) in tensors_of(head.path()).items() if dtype == "F8_E4M3"}
    assert quantized == {f"model.layers.0.mlp.{name}_proj.weight" for name in ("gate", "up", "down")}
    skipped = json.loads((head.path() / "config.json").read_text())["quantization_config"]["modules_to_not_convert"]
    assert {"lm_head", "model.layers.0.self_attn.q_proj", "model.layers.1.mlp.gate_proj"} <= set(skipped)
    with pytest.raises(BadInputError, match=r"fp8_block=128: .*no linear layer"):
        publisher.publish_model(model, fp8_block=128)
    for block in (True, 0, -1):
        with pytest.raises(BadInputError, match="not a block size"):
            publisher.publish_model(model, fp8_block=block)


TEXT = SIZES | {"head_dim": 16}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 48}
ROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 2, 2]}
EYES = {"hidden_size": 32, "intermediate_size": 64}
MLA = {"q_lora_rank": 32, "kv_lora_rank": 32, "qk_rope_head_dim": 16, "qk_nope_head_dim": 16, "v_head_dim": 16}
ROUTED = {"n_routed_experts": 4, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1}
FAMILIES = {
    "kimi_k25": {
        "text_config": SIZES | MLA | EXPERTS | ROUTED,
        "vision_config": EYES | {"num_hidden_layers": 1, "num_attention_heads": 2},
        "projection_hidden_size": 32,
    },
    "qwen2_audio": {
        "text_config": TEXT,
        "audio_config": {"d_model": 32, "encoder_layers": 1, "encoder_attention_heads": 2, "encoder_ffn_dim": 64},
    },
    "qwen3_vl_moe": {
        "text_config": TEXT | EXPERTS | {"num_experts": 3, "rope_parameters": ROPE},
        "vision_config": EYES | {"depth": 1, "num_heads": 2, "out_hidden_size": 32, "deepstack_visual_indexes": [0]},
    },
    "gpt_oss": TEXT | {"num_local_experts": 3, "num_experts_per_tok": 2},
    "llama4_text": TEXT | {"num_local_experts": 3, "intermediate_size_mlp": 64},
}


def family(kind, folder):
    """Save a tiny BF16 model, and return its class."""
    config = transformers.AutoConfig.for_model(kind, **copy.deepcopy(FAMILIES[kind]))
    name = "ForConditionalGeneration" if config.sub_configs else "ForCausalLM"
    cls = getattr(transformers, type(config).__name__.removesuffix("Config").removesuffix("Text") + name)
    cls(config).bfloat16().save_pretrained(folder)
    return cls


def expected_in_fp8(cls, folder):
    """Return the parameters that transformers allocates in FP8 when it loads a checkpoint on a GPU."""
    from transformers.quantizers.quantizer_finegrained_fp8 import FineGrainedFP8HfQuantizer

    config = transformers.AutoConfig.from_pretrained(folder)
    settings = transformers.FineGrainedFP8Config.from_dict(config.quantization_config)
    with torch.device("meta"):
        model = cls(config)
    FineGrainedFP8HfQuantizer(settings, pre_quantized=True)._process_model_before_weight_loading(model)
    return {name for name, each in model.named_parameters() if each.dtype == torch.float8_e4m3fn}


@pytest.mark.extended
@pytest.mark.parametrize("kind", FAMILIES)
def test_loaders_expect_fp8_exactly_where_it_is(publisher, head, tmp_path, kind):
    cls = family(kind, tmp_path / "base")
    model = cls.from_pretrained(tmp_path / "base")
    publisher.publish_model(model, fp8_block=16)

    ours, loaded = model.state_dict(), cls.from_pretrained(head.path()).state_dict()
    torch.testing.assert_close(loaded, ours, rtol=0.07, atol=1e-5)
    rounded = {name for name in ours if not torch.equal(ours[name], loaded[name])}
    assert rounded == expected_in_fp8(cls, head.path())
    assert not [name for name in rounded if any(each in name for each in ("vis", "audio", "projector"))]
    fused = kind in ("qwen3_vl_moe", "gpt_oss", "llama4_text")
    assert any(".experts." in name for name in rounded) == (kind == "kimi_k25")
    assert ["experts.gate_up_proj" in each for each in publisher.last.warnings if "fp8" in each] == [True] * fused

    listed = json.loads((head.path() / "config.json").read_text())["quantization_config"]["modules_to_not_convert"]
    for name, (dtype, shape, _) in tensors_of(head.path()).items():  # vLLM looks for the checkpoint's own names
        if len(shape) >= 2 and name.endswith((".weight", "_proj")):
            assert (name.rpartition(".")[0] in listed) == (dtype != "F8_E4M3"), name


def test_fused_experts_keep_the_orientation_of_the_base(publisher, head, tmp_path):
    cls = family("qwen3_vl_moe", base := tmp_path / "base")
    edit_weights(base, lambda old: {name: each.mT.contiguous() for name, each in old.items() if ".experts." in name})
    model = cls.from_pretrained(base)
    publisher.publish_model(model)
    assert tensors_of(head.path()) == tensors_of(base)


@pytest.mark.extended
@pytest.mark.parametrize("fp8_block", [None, 16])
def test_kimis_decoder_layers_keep_the_names_of_the_base(publisher, head, tmp_path, fp8_block):
    from safetensors.torch import load_file, save_file

    cls, file = family("kimi_k25", tmp_path / "base"), tmp_path / "base" / "model.safetensors"
    base = {name.replace("model.blocks.", "model.layers."): each.clone() for name, each in load_file(file).items()}
    save_file(base, file, {"format": "pt"})
    publisher.publish_model(cls.from_pretrained(tmp_path / "base"), fp8_block=fp8_block)
    published = load_file(head.path() / "model.safetensors")
    assert {name for name in published if not name.endswith("_scale_inv")} == base.keys()
    assert all(torch.equal(published[name], base[name]) for name in base if published[name].dtype == torch.bfloat16)
