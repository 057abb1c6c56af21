"""A tiny checkpoint in the format of Kimi K2 and DeepSeek-V3, and a block quantizer that shares no code with ours."""

import itertools
import json

import torch
import transformers
from safetensors.torch import load_file, save_file

BLOCK = 16
SCHEME = {"activation_scheme": "dynamic", "fmt": "e4m3", "quant_method": "fp8", "weight_block_size": [BLOCK, BLOCK]}
PARTIAL = "model.layers.0.self_attn.kv_a_proj_with_mqa.weight"
"""Has 4.5 blocks of rows, as the real 576 are."""
DRAFT = "model.layers.2.self_attn.o_proj.weight"


def deepseek():
    sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2, "q_lora_rank": 32, "kv_lora_rank": 64}
    sizes |= {"qk_rope_head_dim": 8, "qk_nope_head_dim": 16, "v_head_dim": 16, "moe_intermediate_size": 16}
    sizes |= {"n_routed_experts": 4, "num_experts_per_tok": 2, "n_group": 1, "topk_group": 1}
    torch.manual_seed(0)
    config = transformers.DeepseekV3Config(first_k_dense_replace=1, **sizes)
    return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)


def block_by_block(weight, block=BLOCK, *, power_of_two=False):
    values = torch.empty(weight.shape, dtype=torch.float8_e4m3fn)
    rows, columns = (range(0, side, block) for side in weight.shape)
    scales = torch.empty(len(rows), len(columns))
    for top, left in itertools.product(rows, columns):
        where = slice(top, top + block), slice(left, left + block)
        peak = weight[where].float().abs().max()
        gain = (464 / peak.double()).log2().floor().exp2().float() if power_of_two else 448 / peak  # 464 rounds to 448
        values[where], scales[top // block, left // block] = (weight[where].float() * gain).clamp(-448, 448), 1 / gain
    return values, scales


def save_fp8_base(folder, model_type="kimi_k2", *, draft=False, power_of_two=False):
    """Write `deepseek()` with all projections in FP8, and return its unquantized tensors."""
    deepseek().save_pretrained(folder)
    plain = {name: each.clone() for name, each in load_file(folder / "model.safetensors").items()}
    tensors = plain | ({DRAFT: torch.randn(32, 32)} if draft else {})
    for name in [name for name in tensors if "_proj" in name]:
        tensors[name], tensors[f"{name}_scale_inv"] = block_by_block(tensors[name], power_of_two=power_of_two)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"model_type": model_type, "quantization_config": SCHEME}))
    return plain
