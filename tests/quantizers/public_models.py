"""Tiny models with the tensor names and the quantization settings of public checkpoints.

transformers gives the names. The draft layers, which it does not build, are named as the engines load them.
"""

import json
import re
from typing import NamedTuple

import torch
import transformers
from safetensors.torch import save_file
from workloads.quantized_checkpoints import FORMATS, encode, read_tensors

HIDDEN = 128
SIZES = {"vocab_size": 64, "hidden_size": HIDDEN, "num_hidden_layers": 1, "num_experts_per_tok": 1}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2}
ROUTED = SIZES | {"n_routed_experts": 2, "moe_intermediate_size": 128, "first_k_dense_replace": 0}
ROUTED |= {"n_group": 1, "topk_group": 1, "num_nextn_predict_layers": 1}
LATENT = ROUTED | {"q_lora_rank": 128, "kv_lora_rank": 128, "qk_nope_head_dim": 64, "v_head_dim": 64}
INDEXED = LATENT | {"index_n_heads": 2}
QWEN = SIZES | {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"], "head_dim": 64}
QWEN |= {"linear_num_key_heads": 1, "linear_num_value_heads": 1, "mtp_num_hidden_layers": 1, "num_experts": 2}
QWEN |= {"moe_intermediate_size": 128, "shared_expert_intermediate_size": 128}
VISION = {"hidden_size": 32, "intermediate_size": 32, "patch_size": 2}
QWEN_VISION = VISION | {"depth": 1, "num_heads": 2, "out_hidden_size": HIDDEN, "num_position_embeddings": 4}
KIMI_VISION = VISION | {"num_hidden_layers": 1, "num_attention_heads": 2, "pos_emb_height": 2, "pos_emb_width": 2}
KIMI = {"text_config": LATENT | {"num_nextn_predict_layers": 0}, "vision_config": KIMI_VISION}
KIMI |= {"projection_hidden_size": 32, "tie_word_embeddings": False}

LINEAR = (
    r"layers\..*\.((q|k|v|o|out|gate|up|down|q_a|q_b|kv_b)_proj|kv_a_proj_with_mqa|in_proj_(qkv|z)|wq_b|wk)\.weight"
)
FP8 = {"num_bits": 8, "type": "float", "symmetric": True}
PER_CHANNEL = {"targets": ["Linear"], "weights": FP8 | {"strategy": "channel"}}
PER_CHANNEL |= {"input_activations": FP8 | {"strategy": "token", "dynamic": True}}
SCHEMES = {name: each.scheme for name, each in FORMATS.items()} | {
    "channels": FORMATS["fp8_compressed"].scheme | {"config_groups": {"group_0": PER_CHANNEL}},
    "stacks": {"quant_method": "mxfp4"},
}


class Public(NamedTuple):
    kind: str
    settings: dict
    format: str
    quantized: str = LINEAR
    draft: str = ""
    has_kv_scales: bool = False


MODELS = {
    "qwen3.5-fp8": Public("qwen3_5_moe", {"text_config": QWEN, "vision_config": QWEN_VISION}, "fp8", draft="mtp"),
    "deepseek-v3.2": Public("deepseek_v32", INDEXED, "fp8_ue8m0", draft="next"),
    "glm-5-fp8": Public("glm_moe_dsa", INDEXED, "fp8", draft="next", has_kv_scales=True),
    "glm-4.5-fp8": Public("glm4_moe", ROUTED | {"attention_bias": True}, "channels", draft="next"),
    "kimi-k2.5": Public("kimi_k25", KIMI, "int4_qat", r"\.experts\."),
    "gpt-oss": Public("gpt_oss", SIZES | {"intermediate_size": 96, "num_local_experts": 3}, "stacks", "_proj$"),
}


def write(name, folder):
    """Write a model's BF16 checkpoint to `folder`/plain, and its quantized one to `folder`/served."""
    torch.manual_seed(0)
    public = MODELS[name]
    config = transformers.AutoConfig.for_model(public.kind, **public.settings)
    has_images = "vision_config" in public.settings
    auto = transformers.AutoModelForImageTextToText if has_images else transformers.AutoModelForCausalLM
    auto.from_config(config, dtype=torch.bfloat16).save_pretrained(folder / "plain")
    plain = read_saved(folder / "plain")
    plain |= _draft(public.draft, plain)
    save_file(plain, folder / "plain" / "model.safetensors", {"format": "pt"})

    served = {}
    for key, each in unstacked(plain).items():
        served |= _encoded(key, each.float(), public.format) if re.search(public.quantized, key) else {key: each}
    for layer in (0, 1) if public.has_kv_scales else ():
        served |= {f"model.layers.{layer}.self_attn.{each}_scale": torch.rand(()) for each in "kv"}
    (folder / "served").mkdir()
    save_file(served, folder / "served" / "model.safetensors", {"format": "pt"})
    settings = json.loads((folder / "plain" / "config.json").read_text())
    (settings["text_config"] if public.kind == "kimi_k25" else settings)["quantization_config"] = SCHEMES[public.format]
    (folder / "served" / "config.json").write_text(json.dumps(settings))


def read_saved(folder):
    """Read what transformers has saved, under the public names. It calls Kimi's text layers `blocks`."""
    return {name.replace(".model.blocks.", ".model.layers."): each for name, each in read_tensors(folder).items()}


def unstacked(tensors):
    """Split Qwen3.5's stacks of experts, which only its BF16 checkpoints have. Stacks with a bias stay."""
    split = dict(tensors)
    for name in (each for each in tensors if each.endswith("_proj") and f"{each}_bias" not in tensors):
        module, _, key = name.rpartition(".")
        keys = key.split("_")[:-1]
        for expert, matrix in enumerate(split.pop(name)):
            parts = zip(keys, matrix.chunk(len(keys)), strict=True)
            split |= {f"{module}.{expert}.{each}_proj.weight": part for each, part in parts}
    return split


def _draft(style, tensors):
    if not style:
        return {}
    if style == "mtp":
        last, layer, prefix = "model.language_model.layers.1.", "mtp.layers.0.", "mtp."
        own = dict.fromkeys(["norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"], (HIDDEN,))
        own |= {"fc": (HIDDEN, 2 * HIDDEN)}
    else:
        last, layer, prefix = "model.layers.0.", "model.layers.1.", "model.layers.1."
        own = dict.fromkeys(["enorm", "hnorm", "shared_head.norm"], (HIDDEN,))
        own |= {"eh_proj": (HIDDEN, 2 * HIDDEN), "embed_tokens": (64, HIDDEN), "shared_head.head": (64, HIDDEN)}
    draft = {name.replace(last, layer): each.flip(0) for name, each in tensors.items() if name.startswith(last)}
    assert draft
    return draft | {f"{prefix}{name}.weight": torch.randn(shape).bfloat16() for name, shape in own.items()}


def _encoded(name, weight, kind):
    if kind == "channels":
        scales = weight.abs().amax(1, keepdim=True) / 448
        return {name: (weight / scales).to(torch.float8_e4m3fn), f"{name}_scale": scales}
    if kind == "stacks":
        values, scales = encode(weight.mT.flatten(0, 1), "mxfp4", 0).values()
        rows = weight.mT.shape[:2]
        return {f"{name}_blocks": values.reshape(*rows, -1, 16), f"{name}_scales": scales.reshape(*rows, -1)}
    return {name.removesuffix("weight") + key: each.contiguous() for key, each in encode(weight, kind, 0).items()}
