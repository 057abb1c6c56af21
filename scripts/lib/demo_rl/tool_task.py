"""A task with a tool that a tiny model can learn in seconds, and what TRL's async trainer needs on a CPU."""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import pairwise
from pathlib import Path
from typing import Any, Final
from unittest import mock

import torch
import transformers
from real_engines.models import write_model

PROMPTS: Final = [[{"role": "user", "content": str(digit)}] for digit in range(8)]
_LETTERS: Final = "abcdefgh"
_TEMPLATES: Final = {
    "chat_template": (
        "{% for m in messages %}{{ m.role }}:{{ m.content }}"
        "{% for each in m.tool_calls or [] %}<c>{{ each.function | tojson }}</c>{% endfor %}<|endoftext|>"
        "{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}"
    ),
    "response_template": {
        "defaults": {"role": "assistant"},
        "start_anchor": "assistant:",
        "fields": {
            "tool_calls": {
                "open": "<c>",
                "close": "</c>",
                "repeats": True,
                "content": "json",
                "transform": {"type": "function", "function": "{content}"},
            },
            "content": {"close": "<|endoftext|>", "content": "text"},
        },
    },
}


def spell(n: int) -> str:
    """Return the letter for a digit.

    Args:
        n: A digit from 0 to 7.
    """
    return _LETTERS[n].upper()


def reward(completions: list[Any], *, journal: Path, **columns: Any) -> list[float]:
    """Prefer late letters in the last message, and append the episodes to `journal`, which crosses processes."""
    names = ("prompts", "completion_ids", "weight_version", "weight_version_end", "gateway", "fleet_turns")
    with journal.open("a") as file:
        print(json.dumps({"completions": completions, **{name: columns[name] for name in names}}), file=file)
    return [sum(messages[-1]["content"].encode()) / 100 for messages in completions]


def read_journal(journal: Path) -> list[list[dict[str, Any]]]:
    """Return the episodes of each call of `reward`."""
    calls = [json.loads(line) for line in journal.read_text().splitlines()]
    return [[dict(zip(call, row, strict=True)) for row in zip(*call.values(), strict=True)] for call in calls]


def write_tool_model(folder: Path) -> Path:
    """Write a random model whose tokenizer can render and parse tool calls."""
    config = write_model(folder) / "tokenizer_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | _TEMPLATES))
    return folder


def teach(folder: Path, steps: int = 120) -> None:
    """Fine-tune the model to call the tool once or twice, and then to answer with random letters."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    optimizer, rng = torch.optim.AdamW(model.parameters(), lr=4e-3), random.Random(0)  # noqa: S311
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, steps)
    for _ in range(steps):
        chats = [_example(rng, calls) for calls in (1, 1, 2, 2)]
        batch = tokenizer.apply_chat_template(chats, padding=True, return_tensors="pt", return_dict=True)
        model(**batch, labels=batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    model.to(torch.bfloat16).save_pretrained(folder)


def _example(rng: random.Random, calls: int) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = list(rng.choice(PROMPTS))
    for digit in rng.choices(range(len(_LETTERS)), k=calls):
        call = {"type": "function", "function": {"name": "spell", "arguments": {"n": digit}}}
        messages += [{"role": "assistant", "content": "", "tool_calls": [call]}]
        messages += [{"role": "tool", "content": spell(digit)}]
    return [*messages, {"role": "assistant", "content": "".join(rng.choices(_LETTERS, k=8))}]


def observe_samples(trainer: Any, observe: Callable[[Any], None]) -> None:
    """Call `observe` with each sample when an AsyncGRPOTrainer keeps or drops it, which is not in the queue's order."""
    make_loader = trainer.get_train_dataloader

    def model_version() -> Any:
        observe(sys._getframe(1).f_locals["sample"])  # noqa: SLF001
        return trainer.model_version

    def observed_loader() -> Any:
        loader = make_loader()
        trainer._rollout_dataset.model_version_fn = model_version  # noqa: SLF001
        return loader

    trainer.get_train_dataloader = observed_loader


def without_cuda() -> AbstractContextManager[Any]:
    """Build an AsyncGRPOTrainer in this context to replace its FlashAttention kernel and its GPU name query."""
    return mock.patch.multiple(
        "trl.trainer.async_grpo_trainer", tree_attention=_tree_attention, get_peak_flops_per_device=lambda *_: None
    )


def _tree_attention(_module: Any, query: Any, key: Any, value: Any, _mask: Any, **tree: Any) -> tuple[Any, None]:
    """Let each packed token attend to the earlier tokens on its path through the prefix tree."""
    visible = torch.zeros(query.shape[2], query.shape[2], dtype=torch.bool)
    name = "tree_cu_chains" if "tree_cu_chains_q" in tree else "tree_cu_seqlens"  # TRL 1.21 and 1.20
    segments, paths = (pairwise(tree[f"{name}_{side}"].tolist()) for side in "qk")
    for (start, stop), (first, last) in zip(segments, paths, strict=True):
        visible[start:stop, tree["tree_kv_index"][first:last]] = True
    output = torch.nn.functional.scaled_dot_product_attention(
        query, key, value, visible.tril(), scale=tree["scaling"], enable_gqa=True
    )
    return output.transpose(1, 2), None
