"""Kill and restart a host, and check every step. All trainers share these checks."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

import torch
from safetensors.torch import load_file

from patchswarm.daemon.config.units import format_size

from .cluster import STREAM, Cluster

KILL_STEP: Final = 2
REJOIN_STEP: Final = 4
TIMEOUT_S: Final = 600.0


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


class Checks:
    """Follows a training run. `failures` lists the checks that did not hold."""

    def __init__(self, cluster: Cluster) -> None:
        self.steps: list[Step] = []
        self.failures: list[str] = []
        self._cluster = cluster
        self._observer = cluster.head
        self._victim = cluster.hosts[-1]
        self._rollouts: Counter[str] = Counter()

    @contextlib.contextmanager
    def generating(self, step: int) -> Iterator[None]:
        """Enclose a step's rollouts. A host dies during those of KILL_STEP, and is back for those of REJOIN_STEP."""
        if step == REJOIN_STEP:
            print(f"restarting {self._victim.node.name}", flush=True)
            self._victim.start()
        if step in {1, REJOIN_STEP}:
            self.wait_for_hosts()
        with self.killing() if step == KILL_STEP else contextlib.nullcontext():
            yield

    @contextlib.contextmanager
    def killing(self) -> Iterator[None]:
        """Kill the last host once it has a request, or else when the context ends."""
        done = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            killing = pool.submit(self._kill_while_busy, done)
            try:
                yield
            finally:
                done.set()
        killing.result()

    def wait_for_hosts(self) -> None:
        """Wait until both hosts serve the latest version, and the router reaches them."""
        for host in self._cluster.hosts:
            host.wait_ready()
        version = self._cluster.head.client.wait_fleet(STREAM, hosts=2, timeout_s=TIMEOUT_S).version
        print(f"both hosts serve v{version}", flush=True)
        self._cluster.wait_routed()

    def count_rollouts(self, rollouts: Iterable[tuple[int, int, str]]) -> set[int]:
        """Note the (first version, last version, gateway) of a step's rollouts, and return the versions."""
        rows = list(rollouts)
        self._rollouts = Counter(f"v{start} on {self._cluster.name_of(gateway)}" for start, _, gateway in rows)
        return {version for start, end, _ in rows for version in (start, end)}

    def check_rollouts(self, step: int, rollouts: Iterable[tuple[int, int, str]]) -> None:
        """Count a step's rollouts, which must be on-policy."""
        # Version 1 holds the initial weights, so step N must sample from version N.
        if (versions := self.count_rollouts(rollouts)) != {step}:
            self.failures.append(f"step {step} got rollouts from versions {sorted(versions)}")

    def check_served(
        self, step: int, reward: float, version: int, changed: float, patch_bytes: int, stepped_s: float
    ) -> None:
        """Wait until a step is served, and print it. `stepped_s` is the monotonic time of the optimizer's update."""
        client = self._observer.client
        client.wait_fleet(STREAM, version, timeout_s=TIMEOUT_S)
        served_s = time.monotonic() - stepped_s
        methods = [each.method for host in client.fleet(STREAM).hosts if host.online for each in host.gateways]
        self.steps.append(Step(step, reward, version, changed, patch_bytes, served_s, methods, dict(self._rollouts)))
        sources = ", ".join(f"{count} x {source}" for source, count in sorted(self._rollouts.items()))
        print(
            f"step {step}  reward {reward:.3f}  v{version}: {changed:.3%} changed, patch "
            f"{format_size(patch_bytes)}, served after {served_s:.2f} s ({', '.join(methods)})  "
            f"rollouts: {sources}",
            flush=True,
        )
        if set(methods) != {"delta"}:
            self.failures.append(f"step {step} was not loaded as a delta on every host")

    def check_rejoined(self) -> None:
        """The host that was killed must have generated again."""
        name = self._victim.node.name
        if not any(name in source for step in self.steps[REJOIN_STEP - 1 :] for source in step.rollouts):
            self.failures.append(f"{name} generated nothing after it rejoined")

    def check_weights(self, weights: Mapping[str, torch.Tensor]) -> None:
        """Compare every host's files and engine with the trainer's final weights."""
        if not any(step.changed_fraction for step in self.steps):
            self.failures.append("training changed no weight")
        self.check_hosts(self.steps[-1].version, weights)

    def check_hosts(self, version: int, weights: Mapping[str, torch.Tensor]) -> None:
        """Every host's files and engine must have `weights` in BF16, as this version."""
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

    def _kill_while_busy(self, done: threading.Event) -> None:
        active = 0
        while not active and not done.wait(0.01):
            active = self._victim.ask("GET", "/patchswarm/status")["active_requests"]
        self._victim.kill()
        print(f"killed {self._victim.node.name}'s 'patchswarm serve' with {active} rollouts running", flush=True)
