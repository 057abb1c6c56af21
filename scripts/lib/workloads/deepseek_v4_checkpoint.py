"""Make a tiny DeepSeek-V4, and write it with the names and dtypes of the public checkpoints.

The names are those that vLLM's and SGLang's loaders expect. transformers loads them too, but saves others.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final

import torch
import transformers
from safetensors.torch import save_file

from .quantized_checkpoints import FORMATS, encode

_CONFIG: Final[dict[str, Any]] = {
    "architectures": ["DeepseekV4ForCausalLM"],
    "model_type": "deepseek_v4",
    "torch_dtype": "bfloat16",
    "vocab_size": 256,
    "hidden_size": 128,
    "moe_intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_hash_layers": 1,
    "compress_ratios": [0, 4, 0],
    "num_attention_heads": 2,
    "head_dim": 128,
    "q_lora_rank": 128,
    "o_groups": 2,
    "o_lora_rank": 128,
    "index_n_heads": 2,
    "index_head_dim": 64,
    "n_routed_experts": 2,
    "num_experts_per_tok": 1,
    "tie_word_embeddings": False,
}
_RENAMED: Final = {
    r"^model\.|^lm_|_tokens|e_score_correction_|scorer\.": "",
    r"hc_head\.hc": "hc_head",
    r"(attn|ffn)_hc\.": r"hc_\1_",
    "self_attn": "attn",
    "mlp": "ffn",
    "input_layernorm": "attn_norm",
    "post_attention_layernorm": "ffn_norm",
    r"compressor\.indexer\.(?=q_b|weights)": "indexer.",
    r"compressor\.indexer": "indexer.compressor",
    r"compressor\.kv_norm": "compressor.norm",
    r"compressor\.gate_proj": "compressor.wgate",
    "position_bias": "ape",
    "sinks": "attn_sink",
    "q_a_norm": "q_norm",
    "([qo]_[ab]|kv)_proj": r"w\1",
    "gate_proj": "w1",
    "down_proj": "w2",
    "up_proj": "w3",
}
_QUANTIZED: Final = re.compile(r"\.(w[123]|w[qo]_[ab]|attn\.wkv)\.weight$")


def new_model() -> Any:
    """Return the same BF16 model at each call. No two of its tensors are equal."""
    torch.manual_seed(0)
    library: Any = transformers
    model = library.AutoModelForCausalLM.from_config(library.AutoConfig.for_model(**_CONFIG), dtype=torch.bfloat16)
    for each in model.state_dict().values():
        each.add_(0.01 * torch.randn_like(each) if each.is_floating_point() else torch.randint_like(each, 2))
    return model


def public_tensors(model: Any) -> dict[str, torch.Tensor]:
    """Return a model's unquantized tensors under their public names."""
    tensors = {}
    for name, tensor in model.state_dict().items():
        if ".experts." not in name:
            tensors[_public(name)] = tensor.bfloat16() if name.endswith(".weight") else tensor
            continue
        module, _, key = name.rpartition(".")
        projections = ("w2",) if key == "down_proj" else ("w1", "w3")
        for expert, matrix in enumerate(tensor.bfloat16()):
            for projection, part in zip(projections, matrix.chunk(len(projections)), strict=True):
                tensors[f"{_public(module)}.{expert}.{projection}.weight"] = part
    return tensors


def write_served(model: Any, folder: Path, expert_dtype: str = "fp4") -> Path:
    """Write a model like DeepSeek-V4-Flash, or with "fp8" like Flash-Base. Its draft layer is a copy of the first."""
    tensors = public_tensors(model)
    for name in list(filter(_QUANTIZED.search, tensors)):
        is_fp4 = expert_dtype == "fp4" and ".experts." in name
        values, scales = encode(tensors[name].float(), "mxfp4" if is_fp4 else "fp8_ue8m0", 0).values()
        if is_fp4:
            values, scales = values.view(torch.int8), scales.view(torch.float8_e8m0fnu)
        elif expert_dtype == "fp4":
            scales = scales.to(torch.float8_e8m0fnu)
        tensors |= {name: values, name.removesuffix("weight") + "scale": scales}
    tensors |= {name.replace("layers.0.", "mtp.0."): each for name, each in tensors.items()}
    folder.mkdir(parents=True)
    save_file({name: each.clone() for name, each in tensors.items()}, folder / "model.safetensors", {"format": "pt"})
    settings = {"expert_dtype": expert_dtype, "quantization_config": {**FORMATS["fp8_ue8m0"].scheme, "fmt": "e4m3"}}
    (folder / "config.json").write_text(json.dumps(_CONFIG | settings))
    return folder


def _public(name: str) -> str:
    for pattern, replacement in _RENAMED.items():
        name = re.sub(pattern, replacement, name)
    return name
