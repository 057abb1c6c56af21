"""Train with the example script, kill and restart a host, and check every step."""

from __future__ import annotations

import runpy
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
import transformers
from safetensors.torch import load_file

from patchswarm.daemon.config.units import format_size
from patchswarm.daemon.integrations.trl import PatchswarmCallback

from .cluster import STREAM, Cluster

EXAMPLE: Final = Path(__file__).parents[2] / "examples" / "train_grpo.py"
KILL_STEP: Final = 2
REJOIN_STEP: Final = 4
_TIMEOUT_S: Final = 600.0


@dataclass
class Step:
    """One optimizer step. `served_s` runs from the end of the optimizer's update until all online hosts serve it."""

    step: int
    reward: float
    version: int
    changed_fraction: float
    patch_bytes: int
    served_s: float
    methods: list[str]
    rollouts: dict[str, int]


class Run(transformers.TrainerCallback):
    """Observes the example's trainer. `failures` lists the checks that did not hold."""

    def __init__(self, cluster: Cluster, model: Path, steps: int, output: Path) -> None:
        self.steps: list[Step] = []
        self.failures: list[str] = []
        self._cluster = cluster
        self._victim = cluster.hosts[-1]
        make_trainer = runpy.run_path(str(EXAMPLE))["make_trainer"]
        self._trainer = trainer = make_trainer(str(model), STREAM, cluster.endpoint, steps, str(output))
        callbacks = trainer.callback_handler.callbacks
        self._publisher = next(each for each in callbacks if isinstance(each, PatchswarmCallback)).publisher
        self._generate, trainer.rollout_func = trainer.rollout_func, self._rollout
        for printer in (transformers.ProgressCallback, transformers.PrinterCallback):
            trainer.remove_callback(printer)
        trainer.add_callback(self)
        self._rollouts: Counter[str] = Counter()
        self._stepped_s = 0.0

    def train(self) -> None:
        """Train, then compare every host with the trainer."""
        self._trainer.train()
        name = self._victim.node.name
        if not any(name in source for step in self.steps[REJOIN_STEP - 1 :] for source in step.rollouts):
            self.failures.append(f"{name} generated nothing after it rejoined")
        if not any(step.changed_fraction for step in self.steps):
            self.failures.append("training changed no weight")
        self._compare_weights()

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        """Start the step's clock."""
        self._stepped_s = time.monotonic()

    def on_log(self, *_: Any, **details: Any) -> None:
        """Wait until the step is served, and print it."""
        if "reward" not in details["logs"]:
            return
        self._publisher.wait_fleet(timeout_s=_TIMEOUT_S)
        served_s, last = time.monotonic() - self._stepped_s, self._publisher.last
        assert last is not None
        methods = [each.method for host in self._publisher.fleet().hosts if host.online for each in host.gateways]
        number, reward, changed = self._trainer.state.global_step, details["logs"]["reward"], last.changed_fraction
        self.steps.append(
            Step(number, reward, last.version, changed, last.patch_bytes, served_s, methods, dict(self._rollouts))
        )
        sources = ", ".join(f"{count} x {source}" for source, count in sorted(self._rollouts.items()))
        print(
            f"step {number}  reward {reward:.3f}  v{last.version}: {changed:.3%} changed, patch "
            f"{format_size(last.patch_bytes)}, served after {served_s:.2f} s ({', '.join(methods)})  "
            f"rollouts: {sources}",
            flush=True,
        )
        if set(methods) != {"delta"}:
            self.failures.append(f"step {number} was not loaded as a delta on every host")

    def _rollout(self, prompts: list[Any], trainer: Any) -> Any:
        step, hosts = trainer.state.global_step + 1, self._cluster.hosts
        if step == REJOIN_STEP:
            print(f"restarting {self._victim.node.name}", flush=True)
            self._victim.start()
        if step in {1, REJOIN_STEP}:
            for host in hosts:
                host.engine.wait_ready()
            print(f"both hosts serve v{self._publisher.wait_fleet(hosts=2, timeout_s=_TIMEOUT_S).version}", flush=True)
            self._cluster.wait_routed()
        done = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            killing = pool.submit(self._kill_while_busy, done) if step == KILL_STEP else None
            try:
                batch = self._generate(prompts, trainer)
            finally:
                done.set()
        if killing is not None:
            killing.result()
        names = {host.address: host.node.name for host in hosts}
        pairs = zip(batch["weight_version"], batch["gateway"], strict=True)
        self._rollouts = Counter(f"v{version} on {names[gateway]}" for version, gateway in pairs)
        # Version 1 holds the initial weights, so step N must sample from version N.
        if (versions := {*batch["weight_version"], *batch["weight_version_end"]}) != {step}:
            self.failures.append(f"step {step} got rollouts from versions {sorted(versions)}")
        return batch

    def _kill_while_busy(self, done: threading.Event) -> None:
        active = 0
        while not active and not done.wait(0.01):
            active = self._victim.ask("GET", "/patchswarm/status")["active_requests"]
        self._victim.kill()
        print(
            f"killed {self._victim.node.name}'s daemon, gateway and engine with {active} rollouts running", flush=True
        )

    def _compare_weights(self) -> None:
        weights, version = dict(self._trainer.model.named_parameters()), self.steps[-1].version
        for host in self._cluster.hosts:
            with host.node.client.lease(STREAM, version) as lease:
                held = {
                    name: each for file in lease.path.glob("*.safetensors") for name, each in load_file(file).items()
                }
                if held.keys() != weights.keys() or not all(
                    torch.equal(held[name].view(torch.uint8), weight.detach().cpu().bfloat16().view(torch.uint8))
                    for name, weight in weights.items()
                ):
                    self.failures.append(f"{host.node.name}'s checkpoint differs from the trainer's weights")
            engine = host.ask("POST", "/patchswarm/verify")
            is_whole = all(rank["checked"] and not rank["unchecked"] for rank in engine.get("ranks", []))
            if not (engine.get("match") and engine["version"] == version and is_whole):
                self.failures.append(f"{host.node.name}'s engine does not hold its checkpoint: {engine}")
