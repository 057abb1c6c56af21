"""Measure real daemons with real bytes on loopback: CPU per GiB of a step, and the time to join."""

from __future__ import annotations

import filecmp
import shutil
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from local_fleet import LocalFleet, Node
from measuring.processes import proc_bytes, wait_until_idle
from workloads.trainer import Tensor, write_safetensors

STREAM = "scale"
TENSOR_BYTES = 2 << 20
CHANGED = 0.0085
WAIT_S = 1800.0


class Trainer:
    """A BF16 checkpoint of Gaussian weights that is stepped in place."""

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self.directory, self.file = directory, directory / "model.safetensors"
        self._random = np.random.default_rng(1)
        count, elements = size_bytes // TENSOR_BYTES, TENSOR_BYTES // 2
        values = (self._random.normal(0, 0.02, 8 * elements).astype(np.float32).view(np.uint32) >> 16).astype(np.uint16)
        tensors = [Tensor("BF16", (elements,), each.view(np.uint8)) for each in np.split(values, 8)]
        write_safetensors(self.file, {f"layers.{at}.weight": tensors[at % 8] for at in range(count)}, {})
        header_bytes = self.file.stat().st_size - count * TENSOR_BYTES
        self._weights = np.memmap(self.file, np.uint16, "r+", header_bytes, (count, elements))

    def step(self, head: Node) -> int:
        """Change a share of the weights by one unit and publish them. Returns the version."""
        places = np.flatnonzero(self._random.random(self._weights.shape[1]) < CHANGED)
        for tensor in np.asarray(self._weights):
            tensor[places] ^= 1
        return head.client.publish(self.directory, stream=STREAM).version

    def check(self, host: Node, version: int) -> None:
        """Raise AssertionError unless the host gets the trainer's current bytes as `version`."""
        host.reach(STREAM, version, WAIT_S)
        with host.client.lease(STREAM, version) as lease:
            assert filecmp.cmp(self.file, lease.path / self.file.name, shallow=False), f"{host.name} has other bytes"


def step_cost(root: Path, size_bytes: int, slots: int) -> dict[str, float]:
    """Measure three steps, background work included, and then kill the host.

    Returns the median CPU seconds per GiB and step of the head and the host, the models that the host writes to its
    device per step, and the seconds from the kill until it grants a lease again.
    """
    trainer = Trainer(root / "trainer", size_bytes)
    with LocalFleet(root) as fleet:
        nodes = add(fleet, "head", slots), add(fleet, "host", slots)
        nodes[1].reach(STREAM, fleet.head.client.publish(trainer.directory, stream=STREAM).version, WAIT_S)
        readings = []
        for _ in range(5):  # the first two steps fill the other slots
            version = trainer.step(fleet.head)
            nodes[1].reach(STREAM, version, WAIT_S)
            cpu_s = wait_until_idle([node.pid for node in nodes], 1.0)
            readings.append([*cpu_s, proc_bytes(nodes[1].pid, "io", "write_bytes") / 2**30])
        began_s = time.monotonic()
        nodes[1].kill()
        nodes[1].start()
        nodes[1].reach(STREAM, version, WAIT_S)
        with nodes[1].client.lease(STREAM, version):
            restart_s = time.monotonic() - began_s
        trainer.check(nodes[1], version)
    head, host, written = np.median(np.diff(readings[1:], axis=0), axis=0) / (size_bytes / 2**30)
    return {"head": float(head), "host": float(host), "models_written": float(written), "restart_s": restart_s}


def join_times(root: Path, size_bytes: int, slots: int, *, by_blocks: bool, rounds: int) -> dict[str, float]:
    """Return the median seconds from a new host's ready signal until it serves the version that was latest then.

    Joins of an idle fleet alternate with joins during which a step is published every second.
    """
    trainer = Trainer(root / "trainer", size_bytes)
    times: dict[str, list[float]] = {"idle_s": [], "busy_s": [], "step_interval_s": []}
    with LocalFleet(root) as fleet, ThreadPoolExecutor(1) as pool:
        head = add(fleet, "head", slots)
        head.client.publish(trainer.directory, stream=STREAM, base=by_blocks)
        version = trainer.step(head)
        for number, kind in enumerate(["idle_s", "busy_s"] * rounds):
            wait_until_idle([head.pid], 1.0)
            host, joined = add(fleet, f"host{number}", slots), threading.Event()
            began_s = time.monotonic()
            training = (
                pool.submit(_train, trainer, head, joined, times["step_interval_s"]) if kind == "busy_s" else None
            )
            try:
                host.reach(STREAM, version, WAIT_S)
            finally:
                joined.set()
            times[kind].append(time.monotonic() - began_s)
            version = training.result() if training else version
            trainer.check(host, version)
            host.stop()
            shutil.rmtree(host.home)
    return {kind: statistics.median(values) for kind, values in times.items()}


def _train(trainer: Trainer, head: Node, stop: threading.Event, intervals: list[float]) -> int:
    while True:
        began_s = time.monotonic()
        version = trainer.step(head)
        intervals.append(max(time.monotonic() - began_s, 1.0))
        if stop.wait(began_s + 1.0 - time.monotonic()):
            return version


def add(fleet: LocalFleet, name: str, slots: int, *, start: bool = True) -> Node:
    """Add the head, or a host, that keeps `slots` slots."""
    return fleet.add(name, "a", start=start, config={"storage": {"slots": slots, "min_interval_s": 0}})
