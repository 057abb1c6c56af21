"""Measure the patches of real GRPO steps, published as FP32 masters, as BF16 and as block-scaled FP8.

    scripts/bench_precision [--steps N] [--model NAME] [--fp8-block N] [--json FILE]

Needs torch and TRL, and about 5 GB of memory. One run feeds three streams of a real daemon. The BF16 stream starts
from the model's own folder. Exits with 3 if a target is missed.
"""

from __future__ import annotations

import argparse
import importlib
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from local_fleet import LocalFleet
from targets import Target, close

from patchswarm.daemon.integrations.trl import PatchswarmCallback
from patchswarm.daemon.trainer.publisher import Publisher
from patchswarm.daemon.trainer.side_files import base_directory

TOPICS = ("foxes", "jazz", "the sea", "chess", "volcanoes", "bread", "trains", "winter")


class Recorder(PatchswarmCallback):
    """Publishes every step and keeps its figures."""

    def __init__(self, publisher: Publisher, **options: Any) -> None:
        super().__init__(publisher, every_steps=1, blocking=False, **options)
        self.first_bytes = 0
        self.steps: list[dict[str, float]] = []

    def on_step_end(self, args: Any, state: Any, control: Any, **more: Any) -> Any:
        """Publish, and record the patch and the CPU time of the snapshot."""
        assert self.publisher.last is not None
        if not self.steps:
            self.first_bytes = self.publisher.last.patch_bytes
        start_s = time.thread_time()
        super().on_step_end(args, state, control, **more)
        snapshot_s = time.thread_time() - start_s
        self.publisher.flush()
        last = self.publisher.last
        self.steps.append(
            {
                "patch_bytes": last.patch_bytes,
                "full_bytes": last.full_bytes,
                "changed": last.changed_fraction,
                "snapshot_cpu_s": snapshot_s,
            }
        )
        return control

    def median(self, figure: str) -> float:
        """Return a figure's median over the steps."""
        return statistics.median(step[figure] for step in self.steps)


def distinct_letters(completions: list[Any], **_: Any) -> list[float]:
    """Reward varied answers."""
    return [float(len(set(each[0]["content"]))) for each in completions]


def make_trainer(model: str, steps: int, output: Path, callbacks: list[Recorder]) -> Any:
    """Return a GRPOTrainer whose step is 2 prompts x 4 completions x 16 tokens at a constant rate of 1e-6."""
    trl, datasets = importlib.import_module("trl"), importlib.import_module("datasets")
    config = trl.GRPOConfig(
        output_dir=str(output),
        max_steps=steps,
        learning_rate=1e-6,
        lr_scheduler_type="constant",
        per_device_train_batch_size=8,
        num_generations=4,
        max_completion_length=16,
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to="none",
    )
    prompts = [[{"role": "user", "content": f"Write one sentence about {topic}."}] for topic in TOPICS]
    return trl.GRPOTrainer(
        model, distinct_letters, config, datasets.Dataset.from_dict({"prompt": prompts}), callbacks=callbacks
    )


def main() -> int:
    """Train, and print one row per precision."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--fp8-block", type=int, default=64, help="SmolLM2's width of 576 is not a multiple of 128")
    parser.add_argument("--json", type=Path, help="also write every figure to this file")
    arguments = parser.parse_args()
    os.environ |= {"HF_HUB_DISABLE_TELEMETRY": "1", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as root, LocalFleet(Path(root)) as fleet:
        client = fleet.add_head().client
        masters = Recorder(Publisher("fp32", client=client), dtype="float32")
        served = Recorder(Publisher("bf16", client=client), dtype="auto")
        quantized = Recorder(Publisher("fp8", client=client), dtype="auto", fp8_block=arguments.fp8_block)
        recorders = [masters, served, quantized]
        trainer = make_trainer(arguments.model, arguments.steps, Path(root) / "run", recorders)
        served.publisher.publish(str(base_directory(trainer.model)))
        trainer.train()
    for each in recorders:
        sizes = [step["patch_bytes"] / 1e6 for step in each.steps]
        print(
            f"{each.publisher.stream:5} model {each.median('full_bytes') / 1e6:.0f} MB, "
            f"patch {statistics.median(sizes):.3f} MB ({min(sizes):.3f} to {max(sizes):.3f}), "
            f"{each.median('changed'):.3%} changed, snapshot {each.median('snapshot_cpu_s'):.2f} CPU s"
        )
    print(f"base folder to live model: {served.first_bytes / 1e6:.3f} MB")
    step_bytes = served.median("patch_bytes")
    targets = [
        Target("BF16 patch over FP32 patch", step_bytes / masters.median("patch_bytes"), 0.01),
        Target("base folder to live model, over a BF16 step", served.first_bytes / step_bytes, 1),
    ]
    return close({each.publisher.stream: each.steps for each in recorders}, targets, arguments.json)


if __name__ == "__main__":
    raise SystemExit(main())
