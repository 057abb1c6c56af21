"""Train with the example script for TRL, under the demo's checks."""

from __future__ import annotations

import runpy
import time
from pathlib import Path
from typing import Any, Final

import transformers

from .checks import Checks
from .cluster import STREAM, Cluster

EXAMPLE: Final = Path(__file__).parents[2] / "examples" / "train_grpo.py"


class Run(transformers.TrainerCallback):
    """Observes the example's trainer. `failures` lists the checks that did not hold."""

    def __init__(self, cluster: Cluster, model: Path, steps: int, output: Path) -> None:
        self._checks = Checks(cluster)
        self.steps, self.failures = self._checks.steps, self._checks.failures
        make_trainer = runpy.run_path(str(EXAMPLE))["make_trainer"]
        self._trainer = trainer = make_trainer(str(model), STREAM, cluster.endpoint, steps, str(output))
        self._publisher = trainer.publisher
        self._generate, trainer._generate = trainer._generate, self._rollout  # noqa: SLF001
        for printer in (transformers.ProgressCallback, transformers.PrinterCallback):
            trainer.remove_callback(printer)
        trainer.add_callback(self)
        self._stepped_s = 0.0

    def train(self) -> None:
        """Train, then compare every host with the trainer."""
        self._trainer.train()
        self._checks.check_rejoined()
        self._checks.check_weights(dict(self._trainer.model.named_parameters()))

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        """Start the step's clock."""
        self._stepped_s = time.monotonic()

    def on_log(self, *_: Any, **details: Any) -> None:
        """Wait until the step is served, and print it."""
        if "reward" not in details["logs"]:
            return
        for name in ("sampling/sampling_logp_difference/mean", "patchswarm/patch_bytes", "patchswarm/sample_lag_max"):
            if name not in details["logs"]:
                self.failures.append(f"the trainer did not log {name}")
        self._publisher.flush()
        step, reward, last = self._trainer.state.global_step, details["logs"]["reward"], self._publisher.last
        assert last is not None
        self._checks.check_served(step, reward, last.version, last.changed_fraction, last.patch_bytes, self._stepped_s)

    def _rollout(self, prompts: list[Any]) -> Any:
        step = self._trainer.state.global_step + 1
        with self._checks.generating(step):
            result = self._generate(prompts)
        batch = self._trainer._batch.labels()  # noqa: SLF001
        columns = batch["weight_version"], batch["weight_version_end"], batch["gateway"]
        self._checks.check_rollouts(step, zip(*columns, strict=True))
        return result
