"""Measure the CPU time and the log of a real engine without requests: alone, behind a gateway, and under `serve`."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path

from local_fleet import COMMAND, CommandError, LocalFleet, clean_environment, free_port, scratch
from local_fleet.local_servers import running
from local_fleet.polling import request
from measuring.processes import cpu_s, family, total
from measuring.targets import Target
from real_engines import models
from real_engines.install import install
from real_engines.launch import RealEngine, isolate, serve_with

STREAM, KEY = "bench", "engine-key-0123456789"
SETTLE_S = 5.0
"""Workers calibrate after their first version, and spin after their last work."""


def watch(pids: Sequence[int], log: Path, seconds: float) -> tuple[float, int]:
    """Return the CPU seconds per second of these process trees, and the number of lines that the log gains."""
    time.sleep(SETTLE_S)
    before_s, size = total(cpu_s, chain(*map(family, pids))), log.stat().st_size
    time.sleep(seconds)
    return (total(cpu_s, chain(*map(family, pids))) - before_s) / seconds, log.read_bytes()[size:].count(b"\n")


@contextlib.contextmanager
def serving(command: str, arguments: Sequence[str], environment: Mapping[str, str], log: Path) -> Iterator[int]:
    """Run `gateway` or `serve`, and yield its process ID once it is ready. It must still be ready afterwards."""
    port = free_port()
    listen = "--gateway-listen" if command == "serve" else "--listen"
    line = [str(COMMAND), command, listen, f"127.0.0.1:{port}", *arguments]
    with running(line, port, log, health="/health", environment=environment) as pid:
        yield pid
        if request(port, "/health")[0] != 200:
            raise CommandError(f"{command} is no longer ready:\n{log.read_text()[-4000:]}")


def measure(kind: str, ranks: int, seconds: float, *, plugin: bool) -> tuple[dict[str, float], list[Target]]:
    """Return the figures and targets. The CPU time includes the gateway's, but not the daemon's."""
    install(kind)
    isolate()
    parallel, cpus = ["--tensor-parallel-size", str(ranks)], sorted(os.sched_getaffinity(0))
    binding = {"SGLANG_CPU_OMP_THREADS_BIND": "|".join(map(str, (cpus * ranks)[:ranks]))}
    with scratch() as root, LocalFleet(root) as fleet:
        head, model = fleet.add_head(), models.write_model(root / "model")
        head.publish(model, STREAM)
        common = ["--stream", STREAM, "--socket", str(head.client.socket), "--home", str(root / "none")]
        with RealEngine(kind, model, root, key=KEY, plugin=plugin, arguments=parallel, environment=binding) as engine:
            assert engine.process is not None
            found = {"alone": watch([engine.process.pid], engine.log, seconds)}
            arguments = [*common, "--engine", kind, "--engine-url", engine.url]
            with serving("gateway", arguments, clean_environment() | {"PATCHSWARM_ENGINE_KEY": KEY}, engine.log) as pid:
                found["gateway"] = watch([engine.process.pid, pid], engine.log, seconds)
        arguments, environment = serve_with(kind, root)
        if not plugin:
            del environment["PYTHONPATH"]
        with serving("serve", [*common, *arguments, *parallel], environment | binding, root / "serve.log") as pid:
            found["serve"] = watch([pid], root / "serve.log", seconds)
    figures: dict[str, float] = {}
    targets = []
    for name, (cores, lines) in found.items():
        figures |= {f"cores_{name}": cores, f"log_lines_{name}": lines}
        if name != "alone":
            targets.append(Target(f"{name}: cores beyond the engine alone", cores - found["alone"][0], 0.05))
            if kind == "vllm":
                targets.append(Target(f"{name}: cores in all", cores, 0.1))
            if plugin or name == "serve":  # otherwise only the engine's own options can filter its log
                targets.append(Target(f"{name}: log lines per second", lines / seconds, 0.1))
    return figures, targets
