"""Run GRPO against two vLLM hosts. Fails unless every rollout met its constraint and the final bytes are equal."""

from __future__ import annotations

import argparse
import functools
import importlib
import json
import os
import shutil
import sys
import tempfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from local_fleet import CommandError, termination_as_exit
from measuring import targets
from real_engines.install import install
from real_engines.launch import LaunchError, isolate, quick_start

from patchswarm.daemon.errors import DaemonError
from patchswarm.daemon.route.haproxy import find_haproxy

from .cluster import ADAPTER, ADAPTER_STREAM, run_cluster
from .outages import plan
from .outages.cluster import run_replaceable_cluster

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
MIN_STEPS: Final = 5


@dataclass(frozen=True)
class Trainer:
    """A choice of --trainer. `run` names a class like `run.Run`.

    With `moe`, the model is always a tiny MoE. With `tools`, it is always a tiny model that has learned to call a tool.
    With `vision`, it is always a tiny vision model. With `outages`, the head fails instead of a host.
    With `adapter`, one host serves an adapter of the model.
    """

    run: str
    moe: bool = False
    tools: bool = False
    vision: bool = False
    outages: bool = False
    adapter: bool = False


TRAINERS: Final = {
    "trl": Trainer("run.Run"),
    "trl-tools": Trainer("tool_run.SyncRun", tools=True),
    "trl-async": Trainer("tool_run.AsyncRun", tools=True),
    "verl": Trainer("verl_run.SyncRun"),
    "verl-async": Trainer("verl_run.AsyncRun", moe=True),
    "verl-vision": Trainer("verl_run.VisionRun", vision=True),
    "verl-centering": Trainer("verl_run.CenteringRun"),
    "verl-lora": Trainer("verl_adapter.AdapterRun", adapter=True),
}
OUTAGE_RUNS: Final = {"trl": "outages.runs.TrlRun", "verl": "outages.runs.VerlRun"}


def download() -> Path:
    """Return the model's folder in the Hugging Face cache."""
    from huggingface_hub import snapshot_download

    files = ["config.json", "generation_config.json", "model.safetensors", "tokenizer*.json"]
    return Path(snapshot_download(MODEL, allow_patterns=files))


def demo(root: Path, trainer: Trainer, model: Path | None, steps: int) -> Any:
    """Run the loop, with a tiny model if `model` is None. Returns the finished run."""
    from real_engines.models import HEAD, write_model
    from real_engines.vision_model import write_vision_model

    module, name = trainer.run.rsplit(".", 1)
    if trainer.tools:
        from .tool_task import teach, write_tool_model

        teach(model := write_tool_model(root / "model"))
    if trainer.vision:
        model = write_vision_model(root / "model")
    if trainer.adapter and model is None:  # vLLM's LoRA on a CPU needs query and key projections of one size
        model = write_model(root / "model", hidden=HEAD)
    model = model or write_model(root / "model", moe=trainer.moe)
    hosts = "a vLLM host" if trainer.outages or trainer.adapter else "two vLLM hosts"
    print(f"starting a head node, a router and {hosts}; logs are in {root}", flush=True)
    start: Any = run_replaceable_cluster if trainer.outages else run_cluster
    if trainer.adapter:
        start = functools.partial(run_cluster, options=["--lora", f"{ADAPTER}={ADAPTER_STREAM}"], names=["east"])
    with start(root) as cluster:
        for variable in [variable for variable in os.environ if variable.startswith("PATCHSWARM_")]:
            del os.environ[variable]
        os.environ.update(PATCHSWARM_HOME=str(cluster.head.home), PATCHSWARM_GATEWAY_TOKEN=cluster.token)
        run = getattr(importlib.import_module(f".{module}", __package__), name)(cluster, model, steps, root / "output")
        run.train()
    return run


def main() -> int:
    parser = argparse.ArgumentParser(prog="demo_rl", description=__doc__)
    parser.add_argument("--trainer", choices=TRAINERS, default="trl")
    parser.add_argument("--tiny", action="store_true", help=f"use a small random model instead of {MODEL}")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--steps", type=int, default=6)
    length.add_argument("--outages", action="store_true", help="restart, power off and replace the head")
    parser.add_argument("--json", type=Path, metavar="FILE")
    arguments = parser.parse_args()
    if arguments.steps < MIN_STEPS:
        parser.error(f"a host needs at least {MIN_STEPS} steps to die and rejoin")
    trainer, steps = TRAINERS[arguments.trainer], arguments.steps
    if arguments.outages:
        if arguments.trainer not in OUTAGE_RUNS:
            parser.error(f"--outages needs --trainer {' or '.join(OUTAGE_RUNS)}")
        trainer, steps = replace(trainer, run=OUTAGE_RUNS[arguments.trainer], outages=True), plan.STEPS
    quiet = ("HF_HUB_DISABLE_TELEMETRY", "HF_HUB_DISABLE_PROGRESS_BARS", "TRL_EXPERIMENTAL_SILENCE")
    os.environ.update(dict.fromkeys(quiet, "1"), TRANSFORMERS_VERBOSITY="error")
    if arguments.tiny and not arguments.outages:  # those have targets for their times
        os.environ.update(quick_start())
    find_haproxy()
    install("vllm")
    model = None if arguments.tiny or trainer.moe or trainer.tools or trainer.vision else download()
    isolate()
    root = Path(tempfile.mkdtemp(prefix="patchswarm-"))
    try:
        with termination_as_exit():
            run = demo(root, trainer, model, steps)
    finally:
        for home in root.glob("*/config.toml"):  # a failure keeps the logs, but not the checkpoints
            shutil.rmtree(home.parent, ignore_errors=True)
    code = _conclude(run, trainer, arguments.json)
    if not code:
        shutil.rmtree(root)
    return code


def _conclude(run: Any, trainer: Trainer, json_path: Path | None) -> int:
    """Print and save the results, and return the exit code."""
    for failure in run.failures:
        print(f"FAILED: {failure}", file=sys.stderr)
    document = {"steps": [asdict(each) for each in run.steps], "failures": run.failures}
    if trainer.outages:
        if not run.failures:
            print("ok: no sample was lost, no number was signed twice, and the host has the trainer's BF16 weights")
        document["recoveries"] = [asdict(each) for each in run.recoveries]
        code = targets.close(document, plan.targets_of(run.recoveries), json_path)
        return 1 if run.failures else code
    if json_path is not None:
        json_path.write_text(json.dumps(document))
    if trainer.adapter and not run.failures:
        print("ok: every rollout has the logprobs that peft computes for its version of the adapter")
    elif not run.failures:
        print("ok: every rollout met its constraint; both hosts' files and engines equal the trainer's BF16 weights")
    return int(bool(run.failures))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (CommandError, DaemonError, LaunchError) as error:
        sys.exit(f"error: {error}")
