"""What each tool is asked to write, and where its output is cached. This module imports neither tool."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Any, Final, NamedTuple

SMOL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"

_SIZES: Final = {"vocab_size": 64, "hidden_size": 256, "intermediate_size": 384, "num_hidden_layers": 1}
_HEADS: Final = {"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 64}
_EXPERTS: Final = {"num_experts": 2, "num_experts_per_tok": 2, "moe_intermediate_size": 128}
MODELS: Final[dict[str, dict[str, Any]]] = {
    "dense": {"model_type": "llama", **_SIZES, **_HEADS},
    "moe": {"model_type": "qwen3_moe", **_SIZES, **_HEADS, **_EXPERTS},
}


class Recipe(NamedTuple):
    """One run of a tool."""

    tool: str
    model: str
    """A key of `MODELS`, or the ID of a pretrained model."""
    preset: str
    """The tool's own name of the format."""
    option: str = ""

    @property
    def name(self) -> str:
        """The name of the case."""
        preset = self.preset.removesuffix("_CFG").removesuffix("_DEFAULT")
        return "-".join(filter(None, (self.tool, Path(self.model).name, preset, self.option))).lower()

    @property
    def folder(self) -> Path:
        """The folder with the checkpoints `plain` and `served`. It exists only once both are complete."""
        here = Path(__file__).parent
        inputs = here / "tools.py", here.parents[1] / "environments" / "quantizers.no-deps.txt"
        key = repr((self, MODELS.get(self.model), [each.read_text() for each in inputs]))
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "patchswarm" / "quantized"
        return cache / f"{self.name}-{hashlib.sha256(key.encode()).hexdigest()[:12]}"


def _both(tool: str, *presets: str, option: str = "") -> list[Recipe]:
    return [Recipe(tool, model, preset, option) for preset in presets for model in MODELS]


SUPPORTED: Final = (
    *_both("llmcompressor", "FP8_BLOCK", "FP8_DYNAMIC", "FP8", "W4A16", "NVFP4", "NVFP4A16", "MXFP4", "MXFP8"),
    Recipe("llmcompressor", "dense", "FP8_BLOCK", "kv"),
    Recipe("llmcompressor", "dense", "W4A16", "gptq"),
    Recipe("llmcompressor", "dense", "NVFP4", "gptq"),
    Recipe("model_free", "moe", "FP8_BLOCK"),
    Recipe("model_free", "moe", "NVFP4A16"),
    *_both("modelopt", "FP8_DEFAULT_CFG", "FP8_PER_CHANNEL_PER_TOKEN_CFG", "FP8_2D_BLOCKWISE_WEIGHT_ONLY_CFG"),
    *_both("modelopt", "NVFP4_DEFAULT_CFG", "MXFP8_DEFAULT_CFG"),
    *_both("modelopt", "NVFP4_DEFAULT_CFG", option="fp8_attention"),
    Recipe("modelopt", "dense", "NVFP4_DEFAULT_CFG", "kv"),
)
TRANSFORMED: Final = (
    Recipe("llmcompressor", "dense", "NVFP4", "smoothquant"),
    Recipe("llmcompressor", "dense", "FP8", "smoothquant"),
    *_both("llmcompressor", "NVFP4", option="awq"),
    *_both("llmcompressor", "NVFP4", option="rotated"),
    Recipe("llmcompressor", "dense", "FP8_BLOCK", "rotated_kv"),
    Recipe("modelopt", "dense", "FP8_DEFAULT_CFG", "rotated"),
)
"""These hold smoothed or rotated weights with scales calibrated on them. Their config.json does not say so."""
REPLACEABLE: Final = (
    Recipe("llmcompressor", "dense", "W4A16", "awq"),
    Recipe("model_free", "dense", "FP8_BLOCK", "rotated"),
    Recipe("model_free", "moe", "MXFP4", "rotated"),
)
"""These are transformed too, but have no calibrated scales: a version replaces all that the transform changed."""
UNSUPPORTED: Final = {
    Recipe("llmcompressor", "dense", "W4A16_ASYM"): "asymmetric",
    Recipe("llmcompressor", "dense", "W8A16"): "4 bits",
    Recipe("modelopt", "dense", "INT4_AWQ_CFG"): "pre_quant_scale",
}
"""Each with the cause that its refusal must name."""
PRETRAINED: Final = (Recipe("llmcompressor", SMOL, "NVFP4", "smoothquant"),)
