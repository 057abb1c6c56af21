"""The model, the task and the training settings, which all runs share.

A prompt has four digits in base 5. The right answer counts on from the last one, so "2103" is followed by "401".
The settings were chosen on TRL's own generation alone, with seeds that the benchmark does not use.
"""

from __future__ import annotations

import itertools
import random
from pathlib import Path
from typing import Any, Final

import torch
import transformers
from datasets import Dataset
from tokenizers import Tokenizer, decoders, models
from trl import GRPOConfig

BASE: Final = 5
LENGTH: Final = 3
BATCH: Final = 32
TEMPERATURE: Final = 0.7
_IDLE_UNITS: Final = 640
_END: Final = "<|endoftext|>"
_DIGITS: Final = "0123456789"[:BASE]
_ALL: Final = ["".join(digits) for digits in itertools.product(_DIGITS, repeat=4)]
HELD_OUT: Final = random.Random(0).sample(_ALL, 32)  # noqa: S311


def score(prompt: str, completion: str) -> float:
    """Return the share of the answer that is right before its first mistake."""
    answer = "".join(_DIGITS[(int(prompt[-1]) + 1 + place) % BASE] for place in range(LENGTH))
    return sum(completion.startswith(answer[: place + 1]) for place in range(LENGTH)) / LENGTH


def right_digits(prompts: list[str], completions: list[str], **_: Any) -> list[float]:
    """The reward function."""
    return list(map(score, prompts, completions))


def write_model(folder: Path, seed: int) -> Path:
    """Write a random Qwen3 in BF16, whose tokens are the digits and an end token."""
    config = transformers.Qwen3Config(
        vocab_size=BASE + 1,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=64,
        max_position_embeddings=1024,
        eos_token_id=BASE,
        pad_token_id=BASE,
    )
    torch.manual_seed(seed)
    model = transformers.Qwen3ForCausalLM(config).bfloat16()
    _pad(model)
    model.save_pretrained(folder)
    tokenizer = Tokenizer(models.BPE({digit: int(digit) for digit in _DIGITS}, []))
    tokenizer.decoder = decoders.Fuse()
    tokenizer.add_special_tokens([_END])
    wrapped = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=_END, pad_token=_END)
    wrapped.save_pretrained(folder)
    return folder


def _pad(model: Any) -> None:
    """Add MLP units of zeros, which affect no output and get no gradient.

    A step changes most other weights. Without these, a delta would exceed the model's size, and engines would reload.
    """
    model.config.intermediate_size += _IDLE_UNITS
    for name, weight in model.named_parameters():
        if ".mlp." in name:
            sides = (0, _IDLE_UNITS) if "down_proj" in name else (0, 0, 0, _IDLE_UNITS)
            weight.data = torch.nn.functional.pad(weight.data, sides)


def trainer_arguments(folder: Path, seed: int, steps: int) -> dict[str, Any]:
    """Return the arguments of GRPOTrainer. The seed sets the first weights and the order of the prompts."""
    config = GRPOConfig(
        output_dir=str(folder),
        seed=seed,
        max_steps=steps,
        learning_rate=1e-3,
        lr_scheduler_type="constant",
        per_device_train_batch_size=BATCH,
        num_generations=8,
        max_completion_length=LENGTH,
        temperature=TEMPERATURE,
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        logging_steps=1,
        disable_tqdm=True,
        save_strategy="no",
        report_to="none",
    )
    return {
        "model": str(write_model(folder / "model", seed)),
        "reward_funcs": right_digits,
        "train_dataset": Dataset.from_dict({"prompt": [prompt for prompt in _ALL if prompt not in HELD_OUT]}),
        "args": config,
    }
