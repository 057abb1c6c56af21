"""Run the example script for TRL as a command that reports to the demo."""

from __future__ import annotations

import runpy
import sys
import time
from typing import Any

import transformers

from ..cluster import STREAM
from ..reports import report
from ..run import EXAMPLE


class _Reporter(transformers.TrainerCallback):  # type: ignore[misc]
    """Sends the same reports as verl's processes do."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._publisher = trainer, trainer.publisher
        self._generate, trainer._generate = trainer._generate, self._rollout  # noqa: SLF001
        self._stepped_s = 0.0

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self._report_update(0)

    def on_optimizer_step(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
        report("on_publish", step=state.global_step + 1)
        self._stepped_s = time.monotonic()

    def on_log(self, _: Any, state: Any, *__: Any, **details: Any) -> None:
        if "reward" in details["logs"]:
            names = "weight_version", "weight_version_end", "gateway"
            batch = self._trainer._batch.labels()  # noqa: SLF001
            for labels in zip(*(batch[name] for name in names), strict=True):
                report("on_rollout", reward=details["logs"]["reward"], **dict(zip(names, labels, strict=True)))
            self._report_update(state.global_step)

    def _report_update(self, step: int) -> None:
        self._publisher.flush()
        assert self._publisher.last is not None
        names = "version", "changed_fraction", "patch_bytes"
        metrics = {f"patchswarm/{name}": getattr(self._publisher.last, name) for name in names}
        report("on_update", step=step, stepped_s=self._stepped_s, metrics=metrics)

    def _rollout(self, prompts: list[Any]) -> Any:
        report("on_requests", count=len(prompts))
        return self._generate(prompts)


def main(model: str, endpoint: str, steps: str, output: str) -> None:
    trainer = runpy.run_path(str(EXAMPLE))["make_trainer"](model, STREAM, endpoint, int(steps), output)
    trainer.add_callback(_Reporter(trainer))
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main(*sys.argv[1:])
