"""Plan the publish of the largest open models, and trace them in vLLM and SGLang, at full size and without weights.

Needs 6 GB of memory and sparse temporary files. Installs the engines as scripts/suites/engines does.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from local_fleet import scratch
from measuring.options import Parser
from measuring.targets import Target, close
from real_engines.install import install, library_sources
from real_engines.launch import ROOT, engine_environment, isolate, python_path

from .catalog import MODELS, size_bytes

ENGINES = ("vllm", "sglang")
TRAINERS = ("fsdp2", "megatron", "quantize_like")
"""The last is FSDP2 again, with `quantize_like` in place of `fp8_block`."""
_LIMITS = {
    "first_plan_s": (60, " s"),  # a tenth of the time for which the other ranks wait
    "second_plan_s": (2, " s"),
    "later_plan_s": (0.28, " s"),
    "leader_peak_gb": (2, " GB"),
    "total_s": (120, " s"),
    "stop_s": (1, " s"),
    "kept_gb": (1, " GB"),
    "patched_percent": (99, "%"),
}


def run(part: str, plan: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Measure one part in a process of its own. Exits with the end of its log if it fails."""
    result, file = folder / f"{part}.json", folder / "plan.json"
    file.write_text(json.dumps(plan | {"part": part, "result": str(result)}))
    paths = python_path(ROOT / ".tooling", ROOT / "scripts/lib", ROOT / "tests/engines")
    environment = engine_environment() | {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    python = install(part) / "bin/python" if part in ENGINES else sys.executable
    module = "layouts.full_size" if part in ENGINES else f"{__package__}.publishing"
    command = [str(python), "-m", module, str(file)]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"error: {part} failed on {plan['model']}:\n{(done.stdout + done.stderr)[-6000:]}")
    figures: dict[str, Any] = json.loads(result.read_text())
    return figures


def targets_of(name: str, figures: dict[str, Any]) -> Iterator[Target]:
    for key, (limit, unit) in _LIMITS.items():
        if key in figures:
            yield Target(f"{name}: {key}", figures[key], limit, at_most=unit != "%", unit=unit)


def main() -> int:
    parser = Parser("bench models", __doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--only", nargs="+", choices=("publish", *ENGINES), default=["publish", *ENGINES])
    parser.add_argument("--layers", type=int, help="build only this many layers, for a quick run")
    options = parser.parse_args()
    if options.layers is not None and options.layers < 2:
        parser.error("--layers must be at least 2")
    engines = [each for each in ENGINES if each in options.only]
    for engine in engines:
        install(engine)
    sources = library_sources() if engines else {}
    isolate()
    document: dict[str, Any] = {}
    targets: list[Target] = []
    for name in options.models:
        model = MODELS[name].with_layers(options.layers) if options.layers else MODELS[name]
        tensors = model.tensors()
        found = document[name] = {"tensors": len(tensors), "gb": sum(size_bytes(*t) for t in tensors.values()) / 1e9}
        print(f"{name}: {found['tensors']} tensors, {found['gb']:.0f} GB", flush=True)
        with scratch() as folder:
            plan = {"model": name, "settings": model.settings, "ranks": model.engine_ranks, "tensors": tensors}
            plan |= {"full": str(model.write_config(folder / "full")), **sources}
            plan["short"] = str(model.with_layers(2).write_config(folder / "short"))
            trainers = TRAINERS if model.is_fp8 else TRAINERS[:-1]
            for part in (*(trainers if "publish" in options.only else ()), *engines):
                document[name][part] = figures = run(part, plan, folder)
                shown = (f"{key} {each:.4g}" for key, each in figures.items() if isinstance(each, int | float))
                print(f"  {part}: {', '.join(shown)}", flush=True)
                targets += targets_of(f"{name}, {part}", figures)
    return close({"models": document}, targets, options.json)
