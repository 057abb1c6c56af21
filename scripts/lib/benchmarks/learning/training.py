"""Train with TRL, and record each step."""

from __future__ import annotations

from pathlib import Path
from statistics import mean
from typing import Any

import transformers
from trl import GRPOTrainer

from . import task
from .results import EVALUATE_EVERY, STEPS, Run, Step


class Training(transformers.TrainerCallback):  # type: ignore[misc]
    """A run on TRL's own generation, which fills in `run`."""

    def __init__(self, run: Run, folder: Path) -> None:
        self._run, self._folder = run, folder

    def train(self) -> None:
        """Take all steps."""
        self._trainer = self._make_trainer(task.trainer_arguments(self._folder, self._run.seed, STEPS))
        self._trainer.remove_callback(transformers.PrinterCallback)
        self._trainer.add_callback(self)
        self._trainer.train()

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        """Treat the first weights as step 0."""
        self._after_step(0)

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        """Record what W&B or TensorBoard would get."""
        if "reward" in logs:
            self._run.steps.append(Step(dict(logs)))
            self._after_step(len(self._run.steps))

    def _make_trainer(self, arguments: dict[str, Any]) -> Any:
        return GRPOTrainer(**arguments)

    def _after_step(self, step: int) -> None:
        if step % EVALUATE_EVERY == 0:
            tokenizer = self._trainer.processing_class
            prompts = tokenizer(task.HELD_OUT, return_tensors="pt")
            tokens = self._trainer.model.generate(**prompts, do_sample=False, max_new_tokens=task.LENGTH)
            answers = tokenizer.batch_decode(tokens[:, prompts.input_ids.shape[1] :], skip_special_tokens=True)
            self._run.held_out[step] = reward = mean(task.right_digits(task.HELD_OUT, answers))
            print(f"{self._folder.name}, step {step}: held-out reward {reward:.2f}", flush=True)
