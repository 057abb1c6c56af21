"""Classify a checkpoint's files by name: weights, shard indexes and training state."""

from __future__ import annotations

import fnmatch
from collections.abc import Iterable
from typing import Final

OPTIMIZER_STATE: Final = (
    "optimizer*.pt",
    "optimizer*.pth",
    "optimizer*.bin",
    "optimizer*.safetensors",
    "optimizer.pt_*",
    "rank*-optimizer.pt",
    "optimizer/*",
    "optimizer_[0-9]*/*",  # accelerate's FSDP shards
    "optim_world_size_*.pt",  # verl
    "*_optim_states.pt",  # DeepSpeed
    "distrib_optim.pt",  # Megatron
)
"""Optimizer moments. They are larger than the model and change almost everywhere at each step."""

TRAINING_STATE: Final = (
    *OPTIMIZER_STATE,
    "scheduler*.pt",
    "scheduler*.bin",
    "sampler*.bin",
    "scaler.pt",
    "rng_state*.pth",
    "random_states_*.pkl",
    "extra_state_world_size_*.pt",
    "training_args.bin",
    "trainer_state.json",
    "global_step*/*",
    "latest",
    "zero_to_fp32.py",
)
"""Files that trainers save in order to resume. No inference engine reads them."""

PROCESSOR_FOLDERS: Final = ("additional_chat_templates", "*tokenizer*", "*processor*")
"""The folders in which transformers saves a model's further chat templates and tokenizers."""

_WEIGHTS: Final = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".gguf", ".h5", ".msgpack", ".onnx", ".distcp")
_INDEXES: Final = ("*.safetensors.index*.json", "*.bin.index*.json")


def matches(path: str, patterns: Iterable[str]) -> bool:
    """Return whether a glob matches: the whole relative path if the glob has a slash, otherwise the file name."""
    name = path.rpartition("/")[2]
    return any(fnmatch.fnmatchcase(path if "/" in pattern else name, pattern) for pattern in patterns)


def is_weights(path: str) -> bool:
    """Return whether a relative path names a file of model weights."""
    return path.endswith(_WEIGHTS) and not matches(path, TRAINING_STATE)


def is_index(path: str) -> bool:
    """Return whether a relative path names a Hugging Face shard index."""
    return matches(path, _INDEXES)
