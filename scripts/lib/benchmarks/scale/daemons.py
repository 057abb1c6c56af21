"""Measure real daemons with real bytes on loopback: CPU per GiB of a step, and the time to join."""

from __future__ import annotations

import filecmp
import json
import shutil
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from local_fleet import LocalFleet, Node

from ..idle import cpu_s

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
        entries = {
            f"layers.{at}.weight": {
                "dtype": "BF16",
                "shape": [elements],
                "data_offsets": [at * TENSOR_BYTES, (at + 1) * TENSOR_BYTES],
            }
            for at in range(count)
        }
        header = json.dumps(entries).encode()
        header += b" " * (-len(header) % 8)
        values = (self._random.normal(0, 0.02, 8 * elements).astype(np.float32).view(np.uint32) >> 16).astype(np.uint16)
        directory.mkdir(parents=True)
        with self.file.open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            for at in range(count):
                file.write(values[at % 8 * elements :][:elements].tobytes())
        self._weights = np.memmap(self.file, np.uint16, "r+", 8 + len(header), (count, elements))

    def step(self, head: Node) -> int:
        """Change a share of the weights by one unit and publish them. Returns the version."""
        places = np.flatnonzero(self._random.random(self._weights.shape[1]) < CHANGED)
        for tensor in np.asarray(self._weights):
            tensor[places] ^= 1
        return head.client.publish(self.directory, stream=STREAM).version

    def check(self, host: Node, version: int) -> None:
        """Raise AssertionError unless the host gets the trainer's current bytes as `version`."""
        _wait(host, version)
        with host.client.lease(STREAM, version) as lease:
            assert filecmp.cmp(self.file, lease.path / self.file.name, shallow=False), f"{host.name} has other bytes"


def step_cost(root: Path, size_bytes: int, slots: int) -> dict[str, float]:
    """Measure three steps, background work included, and then kill the host.

    Returns the median CPU seconds per GiB and step of the head and the host, the models that the host writes to its
    device per step, and the seconds from the kill until it grants a lease again.
    """
    trainer = Trainer(root / "trainer", size_bytes)
    with LocalFleet(root) as fleet:
        nodes = _add(fleet, "head", slots), _add(fleet, "host", slots)
        _wait(nodes[1], fleet.head.client.publish(trainer.directory, stream=STREAM).version)
        readings = []
        for _ in range(5):  # the first two steps fill the other slots
            version = trainer.step(fleet.head)
            _wait(nodes[1], version)
            readings.append([*map(_cpu_when_idle, nodes), _written_bytes(nodes[1]) / 2**30])
        began_s = time.monotonic()
        nodes[1].kill()
        nodes[1].start()
        _wait(nodes[1], version)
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
        head = _add(fleet, "head", slots)
        head.client.publish(trainer.directory, stream=STREAM, base=by_blocks)
        version = trainer.step(head)
        for number, kind in enumerate(["idle_s", "busy_s"] * rounds):
            _cpu_when_idle(head)
            host, joined = _add(fleet, f"host{number}", slots), threading.Event()
            began_s = time.monotonic()
            training = (
                pool.submit(_train, trainer, head, joined, times["step_interval_s"]) if kind == "busy_s" else None
            )
            try:
                _wait(host, version)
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


def enrol(fleet: LocalFleet, name: str, slots: int) -> Node:
    """Add the head, or a host, that keeps `slots` slots. Its daemon is not started."""
    node = fleet.nodes[name] = Node(fleet.root, name, "a")
    if name == "head":
        node.init()
    else:
        node.join(fleet.head.invite())
    config = node.home / "config.toml"
    config.write_text(config.read_text().replace("[storage]\n", f"[storage]\nslots = {slots}\nmin_interval_s = 0\n"))
    return node


def _add(fleet: LocalFleet, name: str, slots: int) -> Node:
    node = enrol(fleet, name, slots)
    node.start()
    return node


def _wait(host: Node, version: int) -> None:
    if host.client.wait(STREAM, version, WAIT_S) is None:
        raise TimeoutError(f"{host.name} did not get version {version}")


def _written_bytes(node: Node) -> int:
    """Return the bytes of the pages that a daemon has dirtied on a block device (proc_pid_io(5))."""
    fields = dict(line.split(": ") for line in Path(f"/proc/{node.pid}/io").read_text().splitlines())
    return int(fields["write_bytes"])


def _cpu_when_idle(node: Node) -> float:
    while True:
        before_s = cpu_s(node.pid)
        time.sleep(1.0)
        if cpu_s(node.pid) - before_s < 0.025:
            return cpu_s(node.pid)
