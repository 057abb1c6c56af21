"""Run GRPO against two vLLM hosts. Fails unless every rollout met its constraint and the final bytes are equal."""

from __future__ import annotations

import argparse
import importlib
import json
import os
import shutil
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from local_fleet import CommandError, termination_as_exit
from real_engines.install import install
from real_engines.launch import LaunchError, isolate

from patchswarm.daemon.errors import DaemonError
from patchswarm.daemon.route.haproxy import find_haproxy

from .cluster import run_cluster

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
MIN_STEPS: Final = 5


@dataclass(frozen=True)
class Trainer:
    """A choice of --trainer. `run` names a class like `run.Run`.

    With `moe`, the model is always a tiny MoE. With `tools`, it is always a tiny model that has learned to call a tool.
    With `vision`, it is always a tiny vision model.
    """

    run: str
    engine_arguments: tuple[str, ...] = ()
    moe: bool = False
    tools: bool = False
    vision: bool = False


_LOGPROBS: Final = ("--logprobs-mode", "processed_logprobs")
TRAINERS: Final = {
    "trl": Trainer("run.Run"),
    "trl-tools": Trainer("tool_run.SyncRun", tools=True),
    "trl-async": Trainer("tool_run.AsyncRun", tools=True),
    "verl": Trainer("verl_run.SyncRun", _LOGPROBS),
    "verl-async": Trainer("verl_run.AsyncRun", (*_LOGPROBS, "--enable-return-routed-experts"), moe=True),
    "verl-vision": Trainer("verl_run.VisionRun", _LOGPROBS, vision=True),
}


def download() -> Path:
    """Return the model's folder in the Hugging Face cache."""
    from huggingface_hub import snapshot_download

    files = ["config.json", "generation_config.json", "model.safetensors", "tokenizer*.json"]
    return Path(snapshot_download(MODEL, allow_patterns=files))


def demo(root: Path, trainer: Trainer, model: Path | None, steps: int, json_path: Path | None) -> list[str]:
    """Run the loop, with a tiny model if `model` is None. Returns the failed checks."""
    from real_engines.models import write_model
    from real_engines.vision_model import write_vision_model

    module, name = trainer.run.split(".")
    if trainer.tools:
        from .tool_task import teach, write_tool_model

        teach(model := write_tool_model(root / "model"))
    if trainer.vision:
        model = write_vision_model(root / "model")
    model = model or write_model(root / "model", moe=trainer.moe)
    print(f"starting a head node, a router and two vLLM hosts; logs are in {root}", flush=True)
    with run_cluster(root, trainer.engine_arguments) as cluster:
        for name in [name for name in os.environ if name.startswith("PATCHSWARM_")]:
            del os.environ[name]
        os.environ.update(PATCHSWARM_HOME=str(cluster.head.home), PATCHSWARM_GATEWAY_TOKEN=cluster.token)
        run = getattr(importlib.import_module(f".{module}", __package__), name)(cluster, model, steps, root / "output")
        run.train()
    if json_path is not None:
        json_path.write_text(json.dumps({"steps": [asdict(each) for each in run.steps], "failures": run.failures}))
    return list(run.failures)


def main() -> int:
    parser = argparse.ArgumentParser(prog="demo_rl", description=__doc__)
    parser.add_argument("--trainer", choices=TRAINERS, default="trl")
    parser.add_argument("--tiny", action="store_true", help=f"use a small random model instead of {MODEL}")
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--json", type=Path, metavar="FILE")
    arguments = parser.parse_args()
    if arguments.steps < MIN_STEPS:
        parser.error(f"a host needs at least {MIN_STEPS} steps to die and rejoin")
    quiet = ("HF_HUB_DISABLE_TELEMETRY", "HF_HUB_DISABLE_PROGRESS_BARS", "TRL_EXPERIMENTAL_SILENCE")
    os.environ.update(dict.fromkeys(quiet, "1"), TRANSFORMERS_VERBOSITY="error")
    find_haproxy()
    install("vllm")
    trainer = TRAINERS[arguments.trainer]
    model = None if arguments.tiny or trainer.moe or trainer.tools or trainer.vision else download()
    isolate()
    root = Path(tempfile.mkdtemp(prefix="patchswarm-"))
    try:
        with termination_as_exit():
            failures = demo(root, trainer, model, arguments.steps, arguments.json)
    finally:
        for home in root.glob("*/config.toml"):  # a failure keeps the logs, but not the checkpoints
            shutil.rmtree(home.parent, ignore_errors=True)
    for failure in failures:
        print(f"FAILED: {failure}", file=sys.stderr)
    if not failures:
        shutil.rmtree(root)
        print("ok: every rollout met its constraint; both hosts' files and engines equal the trainer's BF16 weights")
    return int(bool(failures))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (CommandError, DaemonError, LaunchError) as error:
        sys.exit(f"error: {error}")
