"""Measure background publishes from one process, to a head with default settings whose home is on a disk."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
from local_fleet import LocalFleet, scratch
from measuring.processes import wait_until_idle
from numpy.typing import NDArray

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.trainer.publisher import Publisher

from . import footprint, meter
from .fleet import STREAM, WARM_UP_STEPS, Figures, Setup, enrol
from .model import SHAPE, Generator

TARGETS: dict[str, tuple[float | None, str]] = {
    "written per step": (0.02, " models"),
    "trainer CPU per GiB": (None, " s"),
    "trainer CPU per GiB, in the call": (None, " s"),
    "one bare copy per GiB": (None, " s"),
    "daemon CPU per GiB": (None, " s"),
}
RATIOS = {"trainer CPU per GiB": 0.4}


def run(setup: Setup, steps: int) -> Figures:
    """Return the means per step. The trainer and the daemon both run `setup.python`."""
    with scratch(setup.disk) as folder, LocalFleet(folder) as fleet:
        head = enrol(fleet, "head", setup, {})
        head.start()
        library, arguments = str(Path(__file__).parents[2]), (str(head.home), head.pid, setup.size_bytes, setup.share)
        code = f"import sys; sys.path.append({library!r}); from {__name__} import train; train(*{arguments}, {steps})"
        figures: Figures = json.loads(subprocess.check_output([*setup.python, "-c", code]))
        return figures


def train(home: str, daemon_pid: int, size_bytes: int, share: float, steps: int) -> None:
    """Publish steps of a state dict, check the last version, and print the figures."""
    import torch

    torch.set_num_threads(1)
    model, publisher = Generator(size_bytes, share), Publisher(STREAM, client=Client(Path(home) / "patchswarm.sock"))
    state = {name: torch.empty(SHAPE, dtype=torch.bfloat16) for name in model.views}
    trainer, daemon = (meter.Meter(pid, Path(os.devnull)) for pid in (os.getpid(), daemon_pid))
    gib = model.size_bytes / 2**30

    def read() -> Figures:
        return {
            "written per step": (trainer.written_bytes() + daemon.written_bytes()) / model.size_bytes,
            "trainer CPU per GiB": trainer.read().cpu_s / gib,
            "trainer CPU per GiB, in the call": time.thread_time() / gib,
            "daemon CPU per GiB": daemon.read().cpu_s / gib,
        }

    figures: Figures = defaultdict(float, bytes=model.size_bytes)
    for step in range(-WARM_UP_STEPS - 1, steps):
        model.step()
        for name, tensor in state.items():
            tensor.view(torch.uint16).numpy()[:] = model.views[name].reshape(SHAPE)
        footprint.write_back(Path(home))  # so that no two steps share a write
        before = read()
        version = publisher.publish_async(state).result()
        wait_until_idle([daemon.pid], 0.15)
        if step >= 0:
            for name, value in read().items():
                figures[name] += (value - before[name]) / steps
    with publisher.client.lease(STREAM, version) as lease:
        model.check_files(lease.path)
    figures["one bare copy per GiB"] = _copy_s([each.view(torch.uint16).numpy() for each in state.values()]) / gib
    json.dump(figures, sys.stdout)


def _copy_s(arrays: list[NDArray[np.uint16]]) -> float:
    """Return the CPU time of one copy into memory that is already mapped, which every background publish needs."""
    copies, began_s = [each.copy() for each in arrays], time.thread_time()
    for _ in range(3):
        for copy, array in zip(copies, arrays, strict=True):
            np.copyto(copy, array)
    return (time.thread_time() - began_s) / 3
