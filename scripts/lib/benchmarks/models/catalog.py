"""The models' configurations and their checkpoints' tensors. The layer for multi-token prediction is left out."""

from __future__ import annotations

import importlib
import json
import re
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any

Tensors = dict[str, tuple[str, tuple[int, ...]]]
"""Each tensor's safetensors dtype and shape."""

BLOCK = 128
WIDTHS = {"F8_E4M3": 1, "BF16": 2, "F32": 4}
_QUANTIZED = re.compile(r"layers\..*(?<!weights)(_proj|_mqa|\.wq_b|\.wk)\.weight$")
_FP32 = re.compile(r"e_score_correction_bias|indexer\.k_norm")

_FP8 = {
    "quant_method": "fp8", "fmt": "e4m3", "activation_scheme": "dynamic", "weight_block_size": [BLOCK, BLOCK],
    "scale_fmt": "ue8m0",
}  # fmt: skip
_DEEPSEEK = {
    "architectures": ["DeepseekV3ForCausalLM"], "model_type": "deepseek_v3", "vocab_size": 129280, "hidden_size": 7168,
    "intermediate_size": 18432, "moe_intermediate_size": 2048, "num_hidden_layers": 61, "first_k_dense_replace": 3,
    "num_attention_heads": 128, "num_key_value_heads": 128, "q_lora_rank": 1536, "kv_lora_rank": 512,
    "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128, "n_routed_experts": 256, "n_shared_experts": 1,
    "num_experts_per_tok": 8, "n_group": 8, "topk_group": 4, "topk_method": "noaux_tc", "scoring_func": "sigmoid",
    "moe_layer_freq": 1, "num_nextn_predict_layers": 0, "quantization_config": _FP8,
}  # fmt: skip
_INDEXER = {"index_n_heads": 64, "index_head_dim": 128, "index_topk": 2048}
_ONE_GROUP = {"num_attention_heads": 64, "num_key_value_heads": 64, "n_group": 1, "topk_group": 1}
_V32 = {"architectures": ["DeepseekV32ForCausalLM"], "model_type": "deepseek_v32"}
_KIMI = {"vocab_size": 163840, "first_k_dense_replace": 1, "n_routed_experts": 384}
_GLM = {
    "architectures": ["GlmMoeDsaForCausalLM"], "model_type": "glm_moe_dsa", "vocab_size": 154880, "hidden_size": 6144,
    "intermediate_size": 12288, "num_hidden_layers": 78, "q_lora_rank": 2048, "qk_nope_head_dim": 192,
    "v_head_dim": 256, "index_n_heads": 32,
}  # fmt: skip
_QWEN = {
    "architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "vocab_size": 151936, "hidden_size": 4096,
    "intermediate_size": 12288, "moe_intermediate_size": 1536, "num_hidden_layers": 94, "num_attention_heads": 64,
    "num_key_value_heads": 4, "head_dim": 128, "num_experts": 128, "num_experts_per_tok": 8, "norm_topk_prob": True,
}  # fmt: skip
_GPT_OSS = {
    "architectures": ["GptOssForCausalLM"], "model_type": "gpt_oss", "vocab_size": 201088, "hidden_size": 2880,
    "intermediate_size": 2880, "num_hidden_layers": 36, "num_attention_heads": 64, "num_key_value_heads": 8,
    "head_dim": 64, "num_local_experts": 128, "num_experts_per_tok": 4,
}  # fmt: skip


@dataclass(frozen=True)
class Model:
    """A model's settings, and the number of ranks that an engine spreads it over."""

    settings: dict[str, Any]
    engine_ranks: int

    @property
    def is_fp8(self) -> bool:
        """Whether the checkpoint is in block FP8 rather than BF16."""
        return "quantization_config" in self.settings

    @property
    def experts(self) -> int:
        """The number of routed experts in a layer."""
        return int(max(self.settings.get(key, 0) for key in ("n_routed_experts", "num_experts", "num_local_experts")))

    def with_layers(self, count: int) -> Model:
        """Return the model with fewer layers, of which the last has experts."""
        dense = self.settings.get("first_k_dense_replace")
        changes = {"num_hidden_layers": count} | ({"first_k_dense_replace": min(dense, count - 1)} if dense else {})
        return Model(self.settings | changes, self.engine_ranks)

    def write_config(self, folder: Path) -> Path:
        """Write config.json, with transformers' defaults for what the settings leave out."""
        transformers = importlib.import_module("transformers")
        transformers.AutoConfig.for_model(**self.settings, dtype="bfloat16").save_pretrained(folder)
        file = folder / "config.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | self.settings))
        return folder

    def build(self) -> Any:
        """Return transformers' unquantized model on the meta device."""
        torch, transformers = map(importlib.import_module, ("torch", "transformers"))
        settings = {name: each for name, each in self.settings.items() if name != "quantization_config"}
        with torch.device("meta"):
            config = transformers.AutoConfig.for_model(**settings)
            return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)

    def tensors(self) -> Tensors:
        """Return the tensors that transformers would save, in FP8 where DeepSeek's checkpoints have it."""
        model, found = self.build(), Tensors()
        revert = importlib.import_module("transformers.core_model_loading").revert_weight_conversion
        for name, tensor in revert(model, model.state_dict()).items():
            if self.is_fp8 and _QUANTIZED.search(name):
                found[name] = "F8_E4M3", tuple(tensor.shape)
                found[f"{name}_scale_inv"] = "F32", tuple(-(-side // BLOCK) for side in tensor.shape)
            else:
                found[name] = "F32" if _FP32.search(name) else "BF16", tuple(tensor.shape)
        return found


def size_bytes(dtype: str, shape: tuple[int, ...]) -> int:
    return WIDTHS[dtype] * prod(shape)


MODELS = {
    "deepseek-v3.2": Model(_DEEPSEEK | _INDEXER | _V32, 16),
    "kimi-k2": Model(_DEEPSEEK | _ONE_GROUP | _KIMI, 16),
    "glm-5": Model(_DEEPSEEK | _INDEXER | _ONE_GROUP | _GLM, 16),
    "qwen3-235b": Model(_QWEN, 8),
    "gpt-oss-120b": Model(_GPT_OSS, 8),
}
