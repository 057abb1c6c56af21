"""Train a tiny model on TRL's own generation and on real vLLM hosts, and draw the learning curves.

Needs HAProxy, 10 GB of RAM and what scripts/suites/engines needs. The JSON file is written after each run.
The README's picture is docs/images/learning.svg.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median

import msgspec
from measuring import targets
from measuring.options import Parser
from real_engines.install import install
from real_engines.launch import ROOT, isolate

from patchswarm.daemon.route.haproxy import find_haproxy

from .picture import draw
from .results import MISMATCH, RUNS, STEPS, Results, Run, faults_of, reward, targets_of


def main() -> int:
    parser = Parser("bench learning", __doc__)
    parser.add_argument("--resume", action="store_true", help="keep the runs that the JSON file already has")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="draw the curves")
    parser.add_argument("--only", nargs="+", choices=RUNS, default=RUNS, metavar="RUN", help=", ".join(RUNS))
    arguments = parser.parse_args()
    results = Results()
    if arguments.resume:
        if arguments.json is None:
            parser.error("--resume needs --json")
        try:
            results = msgspec.json.decode(arguments.json.read_bytes(), type=Results)
        except (OSError, msgspec.DecodeError) as error:
            parser.error(f"cannot resume from {arguments.json}: {error}")
    if missing := [name for name in RUNS if name in arguments.only and name not in results.runs]:
        if not all(name.startswith("trl") for name in missing):
            find_haproxy()
            install("vllm")
        isolate()
        _train(missing, results, arguments.json)
    for name, run in results.runs.items():
        _describe(name, run)
    if arguments.svg is not None:
        arguments.svg.write_text(draw(results))
    return targets.close(msgspec.to_builtins(results), targets_of(results), arguments.json)


def _train(names: Sequence[str], results: Results, json_path: Path | None) -> None:
    """Add these runs to `results`. They share one fleet, because an engine is slow to start."""
    os.environ.update(HF_HUB_DISABLE_TELEMETRY="1", HF_HUB_DISABLE_PROGRESS_BARS="1", OMP_NUM_THREADS="1")
    from .fleet import FailingTraining, LaggingTraining, run_fleet
    from .training import Training

    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    root, cluster = Path(tempfile.mkdtemp(prefix="patchswarm-")), None
    print(f"logs are in {root}, and stay there after a failure", flush=True)
    with contextlib.ExitStack() as stack:
        for name in names:
            arm, seed = name.split("-")
            run = Run(arm, int(seed), commit)
            if arm == "trl":
                Training(run, root / name).train()
            else:
                cluster = cluster or stack.enter_context(run_fleet(root))
                (LaggingTraining if arm == "lag" else FailingTraining)(run, root / name, cluster).train()
            results.runs[name] = run
            if json_path is not None:
                json_path.write_bytes(msgspec.json.encode(results))
    if all(target.met for target in targets_of(results)):
        shutil.rmtree(root)


def _describe(name: str, run: Run) -> None:
    first, last = reward([run], slice(10)), reward([run], slice(-10, None))
    print(f"{name} on {run.commit}: reward {first:.3f} in the first ten steps and {last:.3f} in the last ten")
    print(f"  mean reward {reward([run]):.3f}, final held-out reward {run.held_out[STEPS]:.3f}")
    if run.arm == "trl":
        return
    ours = sorted({key for step in run.steps for key in step.log if key.startswith("patchswarm/")})
    for key in (MISMATCH, "sampling/frac_modified_importance_sampling_ratio", *ours):
        if "version" not in key and (values := run.logged(key)):
            spread = f"median {median(values):.3g}, from {min(values):.3g} to {max(values):.3g}"
            print(f"  {key}: mean {mean(values):.3g}, {spread}, in {len(values)} steps")
    methods = Counter(method for step in run.steps for method in step.methods.values())
    print(f"  the rollout hosts' loads: {', '.join(f'{count} x {method}' for method, count in methods.items())}")
    moves = (f"step {each.step} ({each.method}, {each.seconds:.1f} s) {each.reward:.2f}" for each in run.moves)
    print(f"  held host: {', '.join(moves)}")
    for each in run.comparisons:
        control = f"{each.different_from_other_step} for the other version"
        print(f"  step {each.step}: {each.different} of {each.count} logprobs differ from a fresh engine's ({control})")
    for fault in faults_of(run):
        print(f"  FAILED: {fault}")
