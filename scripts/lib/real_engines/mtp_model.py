"""Write a tiny random GLM-4 MoE with a multi-token prediction layer, under the names of the published checkpoints."""

from __future__ import annotations

import json
from pathlib import Path

import torch
from safetensors.torch import save_file

from .families import write_family
from .models import HIDDEN, read_tensors


def write_mtp_model(folder: Path) -> Path:
    """The layer's copies of the embedding and the head differ from the model's, as they do after any training."""
    tensors = read_tensors(write_family(folder, "glm4_moe"))
    config = json.loads((folder / "config.json").read_text()) | {"num_nextn_predict_layers": 1}
    last, added = (f"model.layers.{config['num_hidden_layers'] + step}." for step in (-1, 0))
    like = {name.removeprefix(last): tensor for name, tensor in tensors.items() if name.startswith(last)}
    like |= {f"{name}.weight": tensors["model.norm.weight"] for name in ("enorm", "hnorm", "shared_head.norm")}
    like |= {f"{name}.weight": tensors["lm_head.weight"] for name in ("embed_tokens", "shared_head.head")}
    like["eh_proj.weight"] = torch.empty(HIDDEN, 2 * HIDDEN, dtype=torch.bfloat16)
    random = torch.Generator().manual_seed(1)
    for name, tensor in like.items():
        tensors[added + name] = (0.1 * torch.randn(tensor.shape, generator=random) + ("norm" in name)).to(tensor.dtype)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps(config))
    return folder
