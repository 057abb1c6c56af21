"""Write tiny random Qwen3 checkpoints that real engines can serve. Nothing is downloaded."""

from __future__ import annotations

import importlib
import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from patchswarm.daemon.trainer.export.model_export import ModelExporter
from patchswarm.daemon.trainer.quantization.block_fp8 import quantize

HIDDEN, HEAD, LAYERS, EXPERTS = 128, 64, 2, 4
VOCABULARY = 257
"""One token per byte and an end token. The engines pad the embedding to a multiple of 64."""


def write_model(
    folder: Path,
    *,
    moe: bool = False,
    seed: int = 0,
    hidden: int = HIDDEN,
    layers: int = LAYERS,
    experts: int = EXPERTS,
) -> Path:
    """Write a BF16 model with tied embeddings and one KV head, with its config and tokenizer."""
    config: dict[str, Any] = {
        "architectures": ["Qwen3MoeForCausalLM" if moe else "Qwen3ForCausalLM"],
        "model_type": "qwen3_moe" if moe else "qwen3",
        "dtype": "bfloat16",
        "vocab_size": VOCABULARY,
        "hidden_size": hidden,
        "intermediate_size": 2 * hidden,
        "num_hidden_layers": layers,
        "num_attention_heads": hidden // HEAD,
        "num_key_value_heads": 1,
        "head_dim": HEAD,
        "max_position_embeddings": 1024,
        "tie_word_embeddings": not moe,
        "eos_token_id": VOCABULARY - 1,
    }
    shapes = {"model.embed_tokens": [VOCABULARY, hidden], "model.norm": [hidden]}
    layer = {"input_layernorm": [hidden], "post_attention_layernorm": [hidden]}
    layer |= {f"self_attn.{part}_proj": [HEAD if part in "kv" else hidden, hidden] for part in "qkvo"}
    layer |= {f"self_attn.{part}_norm": [HEAD] for part in "qk"}
    for mlp in [f"mlp.experts.{expert}" for expert in range(experts)] if moe else ["mlp"]:
        layer |= {f"{mlp}.{part}_proj": [2 * hidden, hidden] for part in ("gate", "up")}
        layer[f"{mlp}.down_proj"] = [hidden, 2 * hidden]
    if moe:
        config |= {"num_experts": experts, "num_experts_per_tok": 2, "moe_intermediate_size": 2 * hidden}
        shapes["lm_head"], layer["mlp.gate"] = [VOCABULARY, hidden], [experts, hidden]
    shapes |= {f"model.layers.{index}.{name}": shape for index in range(layers) for name, shape in layer.items()}
    random = torch.Generator().manual_seed(seed)
    tensors = {
        f"{name}.weight": (0.1 * torch.randn(shape, generator=random) + (len(shape) == 1)).bfloat16()
        for name, shape in shapes.items()
    }
    folder.mkdir(parents=True)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps(config))
    write_tokenizer(folder)
    return folder


def write_step(source: Path, folder: Path, *, seed: int, fraction: float = 0.02) -> Path:
    """Copy a checkpoint and halve `fraction` of each tensor, and at least one element."""
    random = torch.Generator().manual_seed(seed)
    tensors = read_tensors(source)
    for name, tensor in tensors.items():
        chosen = torch.rand(tensor.shape, generator=random) < fraction
        chosen.view(-1)[seed % chosen.numel()] = True
        tensors[name] = torch.where(chosen, tensor.float() * 0.5, tensor.float()).to(tensor.dtype)
    return write_variant(source, folder, tensors)


def write_fp8(source: Path, folder: Path) -> Path:
    """Copy a checkpoint with its projections quantized to FP8, with one scale per tensor."""
    tensors = read_tensors(source)
    for name in [name for name in tensors if "_proj." in name]:
        scale = tensors[name].float().abs().max() / torch.finfo(torch.float8_e4m3fn).max
        tensors |= {name: (tensors[name].float() / scale).to(torch.float8_e4m3fn), f"{name}_scale": scale}
    return _write_quantized(source, folder, tensors)


def write_fp8_view(source: Path, folder: Path) -> Path:
    """Copy a checkpoint as `publish_model(model, fp8_block=128, fp8_power_of_two=True)` publishes it."""
    model = importlib.import_module("transformers").AutoModelForCausalLM.from_pretrained(source)
    export = ModelExporter().export(model, fp8_block=128, fp8_power_of_two=True)
    write_variant(source, folder, {name: tensor.detach().clone() for name, tensor in export.tensors()})
    (folder / "config.json").write_bytes(export.side_files["config.json"])
    return folder


def write_block_fp8(source: Path, folder: Path, part: str, *, rounded: bool = False) -> Path:
    """Copy a checkpoint with the matrices whose names contain `part` in block-scaled FP8.

    With `rounded`, the scales are the smallest powers of two that fit, as DeepGEMM would make them.
    """
    tensors, block = read_tensors(source), 128
    matrices = [name for name, tensor in tensors.items() if tensor.dim() == 2]
    for name in (name for name in matrices if part in name):
        tensors[name], tensors[f"{name}_scale_inv"] = quantize(tensors[name], block, power_of_two=rounded)
    kept = [name.removesuffix(".weight") for name in matrices if part not in name]
    return _write_quantized(source, folder, tensors, weight_block_size=[block, block], modules_to_not_convert=kept)


def _write_quantized(source: Path, folder: Path, tensors: Mapping[str, torch.Tensor], **settings: object) -> Path:
    config = write_variant(source, folder, tensors) / "config.json"
    scheme = {"quant_method": "fp8", "activation_scheme": "dynamic", **settings}
    config.write_text(json.dumps(json.loads(config.read_text()) | {"quantization_config": scheme}))
    return folder


def write_adapter(folder: Path, *, seed: int) -> Path:
    """Write a rank-8 LoRA adapter for `o_proj`, in PEFT's format."""
    random = torch.Generator().manual_seed(seed)
    tensors = {}
    for layer in range(LAYERS):
        for part, shape in (("A", (8, HIDDEN)), ("B", (HIDDEN, 8))):
            name = f"base_model.model.model.layers.{layer}.self_attn.o_proj.lora_{part}.weight"
            tensors[name] = (0.2 * torch.randn(shape, generator=random)).bfloat16()
    folder.mkdir(parents=True)
    save_file(tensors, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["o_proj"], "bias": "none"}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    return folder


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    """Read a single-file checkpoint."""
    return load_file(folder / "model.safetensors")


def write_variant(source: Path, folder: Path, tensors: Mapping[str, torch.Tensor]) -> Path:
    """Copy a checkpoint's config and tokenizer, and write `tensors` beside them."""
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    save_file(dict(tensors), folder / "model.safetensors", {"format": "pt"})
    return folder


def write_tokenizer(folder: Path, *special: str) -> None:
    """Write a tokenizer with one token per byte, an end token, and the `special` tokens."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<|endoftext|>", *special])
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": "<|endoftext|>",
        "pad_token": "<|endoftext|>",
        "chat_template": "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}assistant:",
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
