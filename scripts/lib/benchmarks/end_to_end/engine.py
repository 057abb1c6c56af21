"""Time a step from the trainer's tensors to the first token of real vLLM, beside vLLM's own `sparse_disk` backend.

The two take the same steps one after the other. If their logprobs differ, a fresh engine decides. Our side has the
defaults of `init` and `serve`, and all files are on a disk unless those defaults move them.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
import urllib.request
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
from local_fleet import COMMAND, LocalFleet, free_port, scratch
from local_fleet.local_servers import running
from measuring.processes import cpu_s, family, proc_bytes, total
from measuring.targets import Target
from real_engines import models
from real_engines.install import install
from real_engines.launch import ROOT, RealEngine, engine_environment, python_path, serve_with

from benchmarks.step import footprint
from benchmarks.step.meter import Meter
from patchswarm.daemon.node.replica.upkeep.maintenance import RETENTION_S
from patchswarm.storage.chunk_store import IDLE_S

from . import engine_trainer

SHARE: Final = 0.002
WARM_UP_STEPS: Final = 2
"""Their first update builds a copy of the model, and our first ones are compared with a reload of some layers."""

_REST_S: Final = 3.0
"""The time between two steps, in which background work counts too, and vLLM's worker stops spinning."""
_HOST_MEMORY: Final = "host memory without the page cache, GB"
_FIRST: Final = ("first token, s", "host CPU until then, s", "pause, s", "reloaded", "rebuilt")
_TIMEOUT_S: Final = 1800.0

Figures = dict[str, float]


class _Trainer:
    """A process of `engine_trainer`."""

    def __init__(self, stack: contextlib.ExitStack, side: str, model: Path, place: Path) -> None:
        python = sys.executable if side == "patchswarm" else install("vllm") / "bin/python"
        program = python, "-P", engine_trainer.__file__
        environment = engine_environment() | {
            "PYTHONPATH": python_path(ROOT / ".tooling"),
            "VLLM_LOGGING_LEVEL": "ERROR",
        }
        line, pipe = [*map(str, (*program, side, model, place, SHARE))], subprocess.PIPE
        self._process = stack.enter_context(subprocess.Popen(line, stdin=pipe, stdout=pipe, text=True, env=environment))
        stack.callback(self._process.kill)
        self._answer()
        self.meter = Meter(self._process.pid, model / "none")
        self.own_bytes = self.meter.heap_bytes()

    def do(self, command: str) -> int:
        print(command, file=self._process.stdin, flush=True)
        return self._answer()

    def _answer(self) -> int:
        assert self._process.stdout is not None
        if not (answer := self._process.stdout.readline()):
            raise SystemExit("the trainer has ended")
        return int(answer)


@dataclass(frozen=True)
class _Side:
    """One way to update an engine. `update(step)` returns what a request needs to get that step."""

    trainer: _Trainer
    daemons: list[Meter]
    folder: Path
    """The files on the trainer's node."""
    url: str
    host_pid: int
    update: Callable[[int], dict[str, Any]]
    pause_s: Callable[[], float]
    first_check: Callable[[], Figures] = dict
    settled_s: float = 0.0
    """When the first version has left the page cache."""


def _call(url: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})  # noqa: S310 -- on loopback
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=_TIMEOUT_S) as answer:
        return json.loads(answer.read() or "null")


def _logprobs(url: str, constraint: dict[str, Any]) -> object:
    body = {"prompt": "a", "max_tokens": 1, "temperature": 0, "logprobs": 5, "cache_salt": uuid.uuid4().hex}
    return _call(f"{url}/v1/completions", body | constraint)["choices"][0]["logprobs"]


def _memory_bytes(pid: int) -> int:
    """Return the memory of a process and its descendants that no file on a disk backs."""
    return int(total(lambda each: proc_bytes(each, "smaps_rollup", "Pss_Anon", "Pss_Shmem"), family(pid)))


def _theirs(stack: contextlib.ExitStack, root: Path, model: Path) -> _Side:
    (folder := root / "patches").mkdir()
    backend = "--weight-transfer-config", '{"backend": "sparse_disk"}'
    engine = stack.enter_context(RealEngine("vllm", model, root / "engine", plugin=False, arguments=backend))
    assert engine.process is not None
    _call(f"{engine.url}/init_weight_transfer_engine", {"init_info": {"patch_dir": str(folder)}})
    trainer, pauses = _Trainer(stack, "sparse_disk", model, folder), []
    trainer.do("publish")

    def update(step: int) -> dict[str, Any]:
        began_s = time.monotonic()
        for route in "pause?mode=keep", "start_weight_update", "update_weights", "finish_weight_update", "resume":
            _call(f"{engine.url}/{route}", {"update_info": {"version": step}} if route == "update_weights" else {})
        pauses.append(time.monotonic() - began_s)
        return {}

    return _Side(trainer, [], folder, engine.url, engine.process.pid, update, pauses.pop)


def _ours(stack: contextlib.ExitStack, root: Path, model: Path) -> _Side:
    head = stack.enter_context(LocalFleet(root)).add_head()
    trainer = _Trainer(stack, "patchswarm", model, head.home / "patchswarm.sock")
    trainer.do("publish")
    (arguments, environment), port, log = serve_with("vllm", root), free_port(), root / "host.log"
    address = f"127.0.0.1:{port}"
    line = [str(COMMAND), "serve", "--home", str(root / "host"), "--join", head.invite(), "--site", head.site]
    line += ["--listen", f"127.0.0.1:{free_port()}", "--stream", "policy", "--gateway-listen", address, *arguments]
    environment |= {"XDG_CACHE_HOME": str(root / "cache")}
    pid = stack.enter_context(running(line, port, log, health="/health", environment=environment))
    url = f"http://{address}"

    def update(step: int) -> dict[str, Any]:
        return {"weight_version": {"min_version": step + 1, "wait_s": 300}}

    def pause_s() -> float:
        return float(_call(f"{url}/patchswarm/status")["moves"][-1]["paused_s"])

    def first_check() -> Figures:
        move = _call(f"{url}/patchswarm/status")["moves"][-1]
        if not move["checked"]:
            raise SystemExit(f"the first update had no delta check: {move}")
        return {"reloaded": move["checked_share"], "rebuilt": float(bool(move["files_reason"]))}

    settled_s = time.monotonic() + IDLE_S + RETENTION_S
    return _Side(trainer, [Meter.of(head)], head.home, url, pid, update, pause_s, first_check, settled_s)


def _step(side: _Side, number: int) -> tuple[Figures, object]:
    meters = [side.trainer.meter, *side.daemons]

    def used() -> tuple[float, int]:
        return sum(each.read().cpu_s for each in meters), sum(each.written_bytes() for each in meters)

    side.trainer.do("step")
    (trainer_s, written), host_s, began_s = used(), total(cpu_s, family(side.host_pid)), time.monotonic()
    figures = {"patch, MB": side.trainer.do("publish") / 1e6, "publish, s": time.monotonic() - began_s}
    logprobs = _logprobs(side.url, side.update(number))
    figures["first token, s"] = time.monotonic() - began_s
    figures["host CPU until then, s"] = total(cpu_s, family(side.host_pid)) - host_s
    began_s = time.monotonic()
    _logprobs(side.url, {})
    figures["a token alone, s"] = time.monotonic() - began_s
    time.sleep(_REST_S)
    figures |= {"trainer CPU, s": used()[0] - trainer_s, "written, MB": (used()[1] - written) / 1e6}
    return figures | {"pause, s": side.pause_s()}, logprobs


def _trainer_bytes(side: _Side) -> int:
    """Return what publishing adds to the memory of the trainer's node, with the page cache."""
    folders = side.folder, *filter(Path.is_symlink, side.folder.glob("slots/*"))
    added_bytes = _memory_bytes(side.trainer.meter.pid) - side.trainer.own_bytes
    return added_bytes + sum(map(footprint.cached_bytes, folders)) + sum(each.heap_bytes() for each in side.daemons)


def _measure(side: _Side, rounds: int, *, settle: bool) -> tuple[Figures, list[object]]:
    _logprobs(side.url, {})
    idle_bytes, first_bytes, rows, answers = _memory_bytes(side.host_pid), _trainer_bytes(side), [], []
    for number in range(1, WARM_UP_STEPS + rounds + 1):
        if number == WARM_UP_STEPS + 1:
            os.sync()  # the model's first copies
        row, logprobs = _step(side, number)
        print(f"step {number}:", "; ".join(f"{name} {value:.2f}" for name, value in row.items()), flush=True)
        rows.append(row | (side.first_check() if number == 1 else {}))
        answers.append(logprobs)
    figures = {name: statistics.median(row[name] for row in rows[WARM_UP_STEPS:]) for name in rows[-1]}
    figures |= {f"first update: {name}": rows[0][name] for name in _FIRST if name in rows[0]}
    figures["slowest first token, s"] = max(row["first token, s"] for row in rows[WARM_UP_STEPS:])
    for name in "trainer CPU, s", "written, MB":  # a median would hide periodic work
        figures[name] = statistics.fmean(row[name] for row in rows[WARM_UP_STEPS:])
    time.sleep(settle * max(side.settled_s - time.monotonic(), 0))
    figures |= {"trainer memory at first, GB": first_bytes / 1e9, "trainer memory, GB": _trainer_bytes(side) / 1e9}
    figures |= {_HOST_MEMORY: _memory_bytes(side.host_pid) / 1e9, "of that before any step, GB": idle_bytes / 1e9}
    return figures, answers


def _fresh_logprobs(root: Path, model: Path, steps: int) -> object:
    tensors, random = models.read_tensors(model), np.random.default_rng(0)
    for _ in range(steps):
        engine_trainer.step(tensors, SHARE, random)
    with RealEngine("vllm", models.write_variant(model, root / "last", tensors), root / "fresh", plugin=False) as fresh:
        return _logprobs(fresh.url, {})


def engine(kind: str, size_bytes: int, rounds: int, disk: Path, say: Callable[[str, object], None]) -> list[Target]:
    """Compare the two on a random Qwen3 of about this size, which is "dense" or a "moe"."""
    is_large = size_bytes >= 256 << 20
    hidden = (512 if kind == "moe" else 2048) if is_large else 128
    layers = max(1, round(size_bytes / hidden**2 / (388 if kind == "moe" else 16)))
    with scratch(disk) as root:
        found = []
        model = models.write_model(root / "model", moe=kind == "moe", hidden=hidden, layers=layers, experts=32)
        size_bytes = (model / "model.safetensors").stat().st_size
        for start in _theirs, _ours:
            with contextlib.ExitStack() as stack:
                found.append(_measure(start(stack, root, model), rounds, settle=is_large))
        (theirs, others), (ours, answers) = found
        expected = others[-1] if answers == others else _fresh_logprobs(root, model, len(answers))
    if answers[-1] != expected or answers[0] == answers[-1]:
        raise SystemExit(f"the logprobs are wrong, or the steps did not change them: {answers}, not {expected}")
    say(f"{kind}, sparse_disk: its logprobs are right too", others[-1] == expected)
    say(f"{kind}: model, GB", size_bytes / 1e9)
    for name in ours:
        if name in theirs:
            say(f"{kind}, sparse_disk: {name}", theirs[name])
        say(f"{kind}, patchswarm: {name}", ours[name])
    limits = {"first token, s": 0.5, "publish, s": 1, "trainer CPU, s": 1, "pause, s": 0.25, "patch, MB": 0.25}
    limits["first update: first token, s"] = 1
    added = [each[_HOST_MEMORY] - theirs["of that before any step, GB"] for each in (ours, theirs)]
    return [
        *(Target(f"{kind}: {n.split(',')[0]} / theirs", ours[n] / theirs[n], limits[n], unit="x") for n in limits),
        Target(f"{kind}: first update: reloaded", ours["first update: reloaded"], 0.1, unit=" models"),
        Target(f"{kind}: first update: rebuilt", ours["first update: rebuilt"], 0, unit=" models"),
        Target(f"{kind}: added host memory / theirs", added[0] / max(added[1], 1e-3), 0.25, unit="x"),
        Target(f"{kind}: trainer memory", 1e9 * ours["trainer memory, GB"] / size_bytes, 1.3, unit=" models"),
        Target(f"{kind}: written per step", 1e6 * ours["written, MB"] / size_bytes, 0.02, unit=" models"),
    ]
