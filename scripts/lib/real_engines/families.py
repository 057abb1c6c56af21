"""Write tiny random checkpoints of several model families, with transformers' own classes and `save_pretrained`."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from .models import HEAD, HIDDEN, VOCABULARY, read_tensors, write_tokenizer

_PLACEHOLDER = "<image>"
_PIXELS = 28

_TEXT = {
    "vocab_size": VOCABULARY + 1, "hidden_size": HIDDEN, "intermediate_size": 2 * HIDDEN, "num_hidden_layers": 2,
    "num_attention_heads": 2, "num_key_value_heads": 2, "max_position_embeddings": 1024,
    "bos_token_id": VOCABULARY - 1, "eos_token_id": VOCABULARY - 1, "pad_token_id": VOCABULARY - 1,
}  # fmt: skip
_ROUTED = {
    "n_routed_experts": 4, "n_shared_experts": 1, "num_experts_per_tok": 2, "moe_intermediate_size": HIDDEN,
    "first_k_dense_replace": 1, "n_group": 1, "topk_group": 1, "num_nextn_predict_layers": 0,
}  # fmt: skip
_LATENT = {
    "kv_lora_rank": 512,
    "q_lora_rank": 128,
    "qk_nope_head_dim": HEAD,
    "qk_rope_head_dim": HEAD,
    "v_head_dim": HEAD,
}
_WINDOWED = {"head_dim": HEAD, "sliding_window": 128, "layer_types": ["sliding_attention", "full_attention"]}
_LINEAR = {
    "layer_types": ["linear_attention", "full_attention"], "linear_num_key_heads": 2, "linear_num_value_heads": 2,
    "linear_key_head_dim": 128, "linear_value_head_dim": 128, "head_dim": HEAD, "num_experts": 4,
    "num_experts_per_tok": 2, "moe_intermediate_size": HIDDEN, "shared_expert_intermediate_size": HIDDEN,
}  # fmt: skip
_VISION = {
    "model_type": "clip_vision_model", "hidden_size": HIDDEN, "intermediate_size": HIDDEN, "num_hidden_layers": 2,
    "num_attention_heads": 2, "image_size": _PIXELS, "patch_size": 14,
}  # fmt: skip

FAMILIES: dict[str, dict[str, Any]] = {
    "llama": _TEXT,
    "gemma3_text": _TEXT | _WINDOWED | {"query_pre_attn_scalar": HEAD},
    "mixtral": _TEXT | {"num_local_experts": 4},
    "qwen3": _TEXT | {"head_dim": HEAD},
    "qwen3_moe": _TEXT | {"head_dim": HEAD, "num_experts": 4, "num_experts_per_tok": 2},
    "glm4_moe": _TEXT | _ROUTED | {"head_dim": HEAD, "use_qk_norm": True, "attention_bias": True},
    "deepseek_v3": _TEXT | _ROUTED | _LATENT | {"topk_method": "noaux_tc", "scoring_func": "sigmoid"},
    "gpt_oss": _TEXT | _WINDOWED | {"num_local_experts": 4, "num_experts_per_tok": 2},
    "qwen3_next": _TEXT | _LINEAR,
    "llava": {
        "text_config": _TEXT | {"model_type": "llama", "architectures": ["LlamaForCausalLM"]},
        "vision_config": _VISION,
        "image_token_index": VOCABULARY,
        "image_seq_length": 4,
        "vision_feature_layer": -1,
    },
}
"""Settings by `model_type`. On a CPU, vLLM needs attention heads of size 64, and MLA needs a rank of 512."""


def write_family(folder: Path, family: str, **settings: object) -> Path:
    """Write a BF16 model in which no tensor is constant, with its config, tokenizer and processor.

    `settings` replace those of the family.
    """
    transformers = importlib.import_module("transformers")
    config = transformers.AutoConfig.for_model(family, **FAMILIES[family] | settings)
    vision = "vision_config" in FAMILIES[family]
    builder = transformers.AutoModelForImageTextToText if vision else transformers.AutoModelForCausalLM
    model = builder.from_config(config, dtype=torch.bfloat16)
    random = torch.Generator().manual_seed(0)
    for name, tensor in model.state_dict().items():
        tensor.copy_(0.1 * torch.randn(tensor.shape, generator=random) + ("norm" in name and "bias" not in name))
    model.save_pretrained(folder)
    write_tokenizer(folder, _PLACEHOLDER)
    if vision:
        # Published checkpoints, and so the engines, have one more level than a model that was built from a config.
        tensors = {name.replace("tower.", "tower.vision_model."): each for name, each in read_tensors(folder).items()}
        save_file(tensors, folder / "model.safetensors", {"format": "pt"})
        size = {"height": _PIXELS, "width": _PIXELS}
        images = {
            "image_processor_type": "CLIPImageProcessor",
            "size": {"shortest_edge": _PIXELS},
            "crop_size": size,
        }
        processor = {
            "processor_class": "LlavaProcessor", "patch_size": 14, "num_additional_image_tokens": 1,
            "vision_feature_select_strategy": "default", "image_token": _PLACEHOLDER,
        }  # fmt: skip
        (folder / "preprocessor_config.json").write_text(json.dumps(images))
        (folder / "processor_config.json").write_text(json.dumps(processor))
    return folder
