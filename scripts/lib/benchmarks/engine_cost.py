"""Measure what the plugin costs one of eight ranks in CPU time."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from local_fleet import Node
from measuring.targets import Target
from workloads.trainer import Tensor, write_safetensors

SHARES = (0.003, 0.003, 0.003, 0.01, 0.01)
"""The share of the elements that each step changes. A figure is the lowest of the steps with one share."""
KINDS = ("", "relative ")
"""What precedes the figures of absolute and of relative deltas."""
RANKS = 8


class Moe(NamedTuple):
    """A model's sizes."""

    layers: int
    experts: int
    hidden: int
    inner: int

    @property
    def elements(self) -> int:
        """The elements of all experts."""
        return 3 * self.layers * self.experts * self.hidden * self.inner


def models(scale: float, only: str | None = None) -> dict[str, Moe]:
    many, large = Moe(max(1, round(50 * scale)), 1000, 64, 32), Moe(max(1, round(16 * scale)), 16, 1024, 1376)
    named = {"many": (f"{3000 * many.layers:,} tensors", many), "large": (f"{large.elements / 2**29:.2g} GiB", large)}
    return dict(model for kind, model in named.items() if only in {None, kind})


class Rank:
    """A process of `engine_rank`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.pid = process.pid

    def send(self, kind: str, **fields: object) -> dict[str, Any]:
        """Run a command to its end."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(json.dumps({"type": kind, **fields}), file=self._process.stdin, flush=True)
        result: dict[str, Any] = json.loads(self._process.stdout.readline() or '{"reply": {"error": "it has ended"}}')
        if problem := result["reply"].get("error") or result["reply"].get("mismatched"):
            raise SystemExit(f"error: a rank failed at {kind}: {problem}")
        return result

    def stage(self, *, relative: bool, **fields: object) -> float:
        """Stage a delta that needs no reload, and return the CPU seconds."""
        staged = self.send("Stage", attempt="", keep=True, relative=relative, **fields)
        if staged["reply"].get("repacked"):
            raise SystemExit("error: the plugin would reload the experts instead of patching them")
        return float(staged["cpu_s"])


@contextlib.contextmanager
def started(command: Sequence[str]) -> Iterator[Rank]:
    """Run a process that serves as `engine_rank` does."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Rank(process)
        finally:
            process.kill()


def write(folder: Path, moe: Moe) -> np.ndarray[Any, Any]:
    """Write a checkpoint of random BF16 values, and return its elements as a writable mapping."""
    size, random = moe.hidden * moe.inner, np.random.default_rng(1)
    pool = (random.standard_normal(2 * size, np.float32).view(np.uint32) >> 16).astype(np.uint16)
    tensors = {"final_norm.weight": Tensor("BF16", (moe.hidden,), pool[: moe.hidden].view(np.uint8))}
    for layer, expert, part in np.ndindex(moe.layers, moe.experts, 3):
        shape, first = (moe.hidden, moe.inner) if part == 2 else (moe.inner, moe.hidden), random.integers(size)
        name = f"layers.{layer}.experts.{expert}.{('gate', 'up', 'down')[part]}_proj.weight"
        tensors[name] = Tensor("BF16", shape, pool[first : first + size].view(np.uint8))
    folder.mkdir()
    write_safetensors(file := folder / "model.safetensors", tensors, {})
    return np.memmap(file, np.uint16, "r+", file.stat().st_size - 2 * moe.elements)


def change(elements: np.ndarray[Any, Any], share: float, seed: int) -> int:
    """Flip the lowest bit of evenly drawn elements, which is the worst case for caches. Return their number."""
    places = np.random.default_rng(seed).geometric(share, int(elements.size * share)).cumsum()
    places = places[places < elements.size]
    elements[places] ^= 1
    return int(places.size)


def measure(head: Node, root: Path, moe: Moe) -> dict[str, float]:
    """Return the figures of one model by name."""
    stream, path = f"moe{moe.experts}", root / f"moe{moe.experts}"
    elements, version = write(path, moe), head.client.publish(path, stream=stream)
    figures: dict[str, float] = {}

    def note(figure: str, value: float) -> None:
        figures[figure] = min(value, figures.get(figure, value))

    with started([sys.executable, "-P", str(Path(__file__).with_name("engine_rank.py")), *map(str, moe)]) as rank:
        calls = [rank.send("Inspect", path=str(path), sliced=True)]
        note("full reload, ms", rank.send("reload", path=str(path))["cpu_s"] * 1e3)
        calls.append(rank.send("Loaded", path=str(path), manifest=version.manifest, sliced=True, keep=True))
        note("tracing and calibration, longest stop, s", max(call["longest_s"] for call in calls))
        note("tracing and calibration, in all, s", sum(call["cpu_s"] for call in calls))
        for number, (share, kind) in enumerate(product(SHARES, KINDS)):
            count, start = change(elements, share, number), version
            with head.client.lease(stream, start.version, ttl_s=600):
                version = head.client.publish(path, stream=stream)
                ends = {"start": start.version, "start_manifest": start.manifest, "end": version.version}
                where = {"socket": str(head.client.socket), "stream": stream, "path": "" if kind else str(path)}
                stage_s = rank.stage(relative=bool(kind), manifest=version.manifest, **ends, **where)
                note(f"{kind}staging at {share:.1%}, ns per change", stage_s * 1e9 / count)
                note(f"{kind}staging at {share:.1%}, s", stage_s)
                pause_s = rank.send("Commit", manifest=version.manifest, reload=False)["cpu_s"]
                note(f"{kind}pause at {share:.1%}, ms", pause_s * 1e3)
                verify_s = rank.send("Verify", path=str(path))["cpu_s"]
                note("verification, ns per element", verify_s * 1e9 / (moe.elements / RANKS))
                note("full reload, ms", rank.send("reload", path=str(path))["cpu_s"] * 1e3)
        note("verification, longest slice, s", rank.send("Compare", path=str(path), name="benchmark")["longest_s"])
    shutil.rmtree(path)
    return figures


def targets_of(model: str, figures: dict[str, float]) -> Iterator[Target]:
    for kind, share in product(KINDS, dict.fromkeys(SHARES)):
        ratio = figures[f"{kind}pause at {share:.1%}, ms"] / figures["full reload, ms"]
        yield Target(f"{model}: {kind}pause at {share:.1%} over a full reload", ratio, 0.1, unit="x")
    yield Target(f"{model}: longest stop", figures["tracing and calibration, longest stop, s"], 1, unit=" s")
    yield Target(f"{model}: verification per element", figures["verification, ns per element"], 0.5, unit=" ns")
