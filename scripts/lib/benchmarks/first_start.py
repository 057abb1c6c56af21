"""Measure a host's first start. It runs a copy of the package without compiled kernels, and its head has them."""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import time
from pathlib import Path

from local_fleet import LocalFleet, Node, scratch
from local_fleet.polling import until
from local_fleet.releases import ROOT, python_in
from measuring.options import Parser
from measuring.processes import children, cpu_s, total
from measuring.targets import Target, close, show

from .scale.daemons import STREAM, WAIT_S, Trainer, add

SLOTS = 2
NOISE_S = 0.05
"""The difference between two medians of a few steps that does not count as a delay."""
BEGAN, ENDED = "compiling kernels in the background", "background compiling ended"


def fresh_install(folder: Path) -> tuple[str, ...]:
    """Copy the package as pip leaves it, with bytecode and without kernels. Returns its `patchswarm` command."""
    package = folder / "patchswarm"
    for layer in ("protocol", "storage", "daemon"):
        shutil.copytree(ROOT / layer, package / layer, ignore=shutil.ignore_patterns("*.nb[ci]*", "*.pyc.*"))
    shutil.copy(ROOT / "__init__.py", package)
    python = ("env", "-u", "NUMBA_CACHE_DIR", f"XDG_CACHE_HOME={folder / 'cache'}", *python_in(folder))
    subprocess.run([*python, "-m", "compileall", "-q", package], check=True)
    return *python, "-m", "patchswarm.daemon"


def urgent_cpu_s(pid: int) -> float:
    """Return a compiler's CPU seconds, or 0 if it works in the background."""
    return cpu_s(pid) if os.getpriority(os.PRIO_PROCESS, pid) < 19 else 0.0


def wait(host: Node, version: int) -> float:
    """Wait until the host has committed a version. Returns the longest that it took to answer meanwhile, in seconds."""
    slowest_s, end_s = 0.0, time.monotonic() + WAIT_S
    while (asked_s := time.monotonic()) < end_s:
        streams = host.client.streams()
        slowest_s = max(slowest_s, time.monotonic() - asked_s)
        if streams and host.client.wait(STREAM, version, 0.1) is not None:
            return slowest_s
    raise TimeoutError(f"{host.name} did not get version {version}")


def step_s(trainer: Trainer, head: Node, host: Node, steps: int) -> float:
    """Return the median seconds from the beginning of a step until the host has committed it."""
    times = []
    for _ in range(steps):
        began_s = time.monotonic()
        wait(host, version := trainer.step(head))
        times.append(time.monotonic() - began_s)
        trainer.check(host, version)
    return statistics.median(times)


def measure(root: Path, size_bytes: int, steps: int) -> dict[str, float]:
    """Start a new host in a fleet that has a model, and return the figures."""
    trainer, figures = Trainer(root / "trainer", size_bytes), {}
    with LocalFleet(root) as fleet:
        head = add(fleet, "head", SLOTS)
        first = head.client.publish(trainer.directory, stream=STREAM).version
        host = add(fleet, "host", SLOTS, start=False)
        host.use(fresh_install(root / "install"))

        began_s = time.monotonic()
        host.start()
        figures["ready_cpu_s"] = cpu_s(host.pid)
        host.command("status")
        figures["status_s"] = time.monotonic() - began_s
        slowest_s = wait(host, first)
        figures["model_s"] = time.monotonic() - began_s
        figures["slowest_answer_s"] = max(slowest_s, wait(host, version := trainer.step(head)))
        figures["model_and_step_s"] = time.monotonic() - began_s
        figures["daemon_cpu_s"] = cpu_s(host.pid)
        figures["urgent_compilers_cpu_s"] = total(urgent_cpu_s, children(host.pid))
        trainer.check(host, version)

        figures["step_while_compiling_s"] = step_s(trainer, head, host, steps)
        if ENDED in host.log.read_text():
            print("The background ended before the steps did, so some of them ran after it.")
        until(lambda: BEGAN not in (log := host.log.read_text()) or ENDED in log, "all kernels are compiled", WAIT_S)
        figures["all_compiled_s"] = time.monotonic() - began_s
        figures["step_afterwards_s"] = step_s(trainer, head, host, steps)
    return figures


def main() -> int:
    parser = Parser("bench start", __doc__)
    parser.add_number("--size", 64, "size of the BF16 model in MiB")
    parser.add_number("--steps", 9, "steps during the background work, and after it")
    arguments = parser.parse_args()
    with scratch() as folder:
        figures = measure(folder, arguments.size << 20, arguments.steps)
    show(figures)
    delay_s = figures["step_while_compiling_s"] - figures["step_afterwards_s"]
    targets = [
        Target("status answers", figures["status_s"], 5, unit=" s"),
        Target("a model and one step are committed", figures["model_and_step_s"], 30, unit=" s"),
        Target("delay of a step by background compilation", delay_s, NOISE_S, unit=" s"),
    ]
    return close({"cores": len(os.sched_getaffinity(0)), "figures": figures}, targets, arguments.json)
