"""Write a tiny random Qwen3-VL with its processor, and draw images for it."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any, Final

import torch

from .models import HEAD, HIDDEN, VOCABULARY, write_tokenizer

_SPECIAL: Final = ("vision_start", "vision_end", "image_pad", "video_pad", "im_start", "im_end")
START, END, IMAGE, VIDEO = range(VOCABULARY, VOCABULARY + 4)
TOKEN_PIXELS: Final = 32
"""The side of the square that becomes one token."""

_TEMPLATE: Final = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' }}{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{{ '<|vision_start|><|image_pad|><|vision_end|>' if part.type == 'image' "
    "else part.text }}{% endfor %}{% endif %}{{ '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)


def write_vision_model(folder: Path) -> Path:
    """Write a BF16 model in which no tensor is constant."""
    transformers = importlib.import_module("transformers")
    rope = {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [12, 10, 10], "mrope_interleaved": True}
    text = {
        "vocab_size": VOCABULARY + len(_SPECIAL), "hidden_size": HIDDEN, "intermediate_size": 2 * HIDDEN,
        "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": HEAD,
        "max_position_embeddings": 1024, "rope_parameters": rope,
    }  # fmt: skip
    vision = {
        "depth": 2, "hidden_size": HIDDEN, "intermediate_size": HIDDEN, "num_heads": 2, "out_hidden_size": HIDDEN,
        "num_position_embeddings": 16, "deepstack_visual_indexes": [0],
    }  # fmt: skip
    tokens = {"vision_start": START, "vision_end": END, "image": IMAGE, "video": VIDEO}
    config = transformers.Qwen3VLConfig(
        text_config=text, vision_config=vision, **{f"{name}_token_id": each for name, each in tokens.items()}
    )
    model = transformers.AutoModelForImageTextToText.from_config(config, dtype=torch.bfloat16)
    random = torch.Generator().manual_seed(0)
    for name, tensor in model.state_dict().items():
        tensor.copy_(0.1 * torch.randn(tensor.shape, generator=random) + ("norm" in name and "bias" not in name))
    model.save_pretrained(folder)
    write_tokenizer(folder, *(f"<|{name}|>" for name in _SPECIAL))
    tokenizer = json.loads((folder / "tokenizer_config.json").read_text())
    processor = {
        "processor_class": "Qwen3VLProcessor", "patch_size": TOKEN_PIXELS // 2, "merge_size": 2,
        "size": {"shortest_edge": 4 * TOKEN_PIXELS**2, "longest_edge": 64 * TOKEN_PIXELS**2},
        "image_mean": [0.5] * 3, "image_std": [0.5] * 3, "temporal_patch_size": 2,
    }  # fmt: skip
    files = {
        "tokenizer_config": tokenizer | {"eos_token": "<|im_end|>", "chat_template": _TEMPLATE},
        "preprocessor_config": processor | {"image_processor_type": "Qwen2VLImageProcessor"},
        "video_preprocessor_config": processor | {"video_processor_type": "Qwen3VLVideoProcessor"},
    }
    for name, settings in files.items():
        (folder / f"{name}.json").write_text(json.dumps(settings))
    return folder


def noise(seed: int, rows: int = 3, columns: int = 4) -> Any:
    """Return a random PIL image that becomes `rows` times `columns` tokens."""
    shape = rows * TOKEN_PIXELS, columns * TOKEN_PIXELS, 3
    pixels = torch.randint(256, shape, generator=torch.Generator().manual_seed(seed), dtype=torch.uint8)
    return importlib.import_module("PIL.Image").fromarray(pixels.numpy())
