"""Run a trainer, real daemons on loopback and a reader that follows by deltas, and measure their steps."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from local_fleet import LocalFleet, Node
from workloads.rank_pool import RankPool

from patchswarm.daemon.client.delta import Delta
from patchswarm.daemon.client.schemas import PublishResult

from . import footprint, meter, ranks
from .meter import Meter, Usage
from .model import Model

STREAM = "bench"
TIMEOUT_S = 600.0
WARM_UP_STEPS = 2

Figures = dict[str, float]
"""Means per step. Times are seconds; "X GIL" is the part of the CPU time "X" under the GIL."""


@dataclass(frozen=True)
class Setup:
    """The conditions of one fleet."""

    size_bytes: int
    share: float
    slots: int
    count_gil: bool
    folder: Path
    python: tuple[str, ...] = (sys.executable, "-P")
    """The command line of the Python that runs the daemons."""
    trainers: int = 1
    """With more than one, the stream is sharded over so many nodes, each with one rank."""
    disk: Path = Path("/var/tmp")  # noqa: S108
    """The folder for whatever must be on a disk."""


class Fleet:
    """A head, further trainer nodes and one rollout host, with the model's first version everywhere."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._ranks: RankPool | None = None
        self._version = 0
        with contextlib.ExitStack() as stack:
            disk = setup.disk if setup.disk.is_dir() else None
            homes = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="step-", dir=disk)))
            self._memory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="step-", dir=setup.folder)))
            self._reader = stack.enter_context(ThreadPoolExecutor(1))
            self._fleet = stack.enter_context(LocalFleet(homes))
            self.model = Model(self._memory / "trainer", setup.size_bytes, setup.share)
            trainers = [self._add(f"trainer{n}" if n else "head") for n in range(setup.trainers)]
            self.host = self._add("host")
            if len(trainers) > 1:
                self._ranks = stack.enter_context(RankPool([node.home for node in trainers], ranks.PRELOAD))
                self._ranks.run(ranks.load, STREAM, self.model.file, self.model.count)
            self._publish()
            reach(self.host, self._version)
            self._resources = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self._resources.callback(self._check_files)
        self._resources.__exit__(kind, error, trace)

    def restart(self, names: list[str], **sections: dict[str, object]) -> None:
        """Restart daemons with other settings, given by section."""
        for name in reversed(names):
            self._fleet.nodes[name].stop()
        for name in names:
            for section, settings in sections.items():
                configure(self._fleet.nodes[name], section, settings)
            meter.start(self._fleet.nodes[name], count_gil=self._setup.count_gil)

    def steps(self, count: int) -> Figures:
        """Warm up, then measure steps. A daemon's time in all runs until it is idle after the last one."""
        for _ in range(WARM_UP_STEPS):
            self._step()
        self._settle(0.5)
        began = {name: each.read() for name, each in self._meters().items()}
        written_bytes = self._written_bytes()
        steps: defaultdict[str, list[float]] = defaultdict(list)
        for _ in range(count):
            for name, value in self._step().items():
                steps[name].append(value)
            steps["read"].append(self.model.read_s())  # the memory's speed drifts on a shared machine
        self._settle(1.0)
        figures = {
            name: (statistics.median if "wall" in name else statistics.fmean)(values) for name, values in steps.items()
        }
        for name, each in self._meters().items():
            figures |= spent(name, began[name], each.read(), count)
            figures[f"{name} heap MiB"] = each.heap_bytes() / 2**20
            folders = self._memory / name, self._fleet.nodes[name].home / "slots/.shares" / STREAM
            figures[f"{name} copies"] = sum(map(footprint.allocated_bytes, folders)) / self.model.size_bytes
        figures["written"] = (self._written_bytes() - written_bytes) / count / self.model.size_bytes
        return figures | {"bytes": self.model.size_bytes}

    def catch_up(self, missed: int) -> Figures:
        """Measure a host that was suspended for some steps, until it grants a lease of the latest version."""
        self._step()
        self._settle(0.5)
        host = Meter.of(self.host)
        with _suspended(self.host):
            for _ in range(missed):
                self.model.step()
                self._publish()
            self._settle(0.5)
            began = host.read()
        reach(self.host, self._version)
        with self.host.client.lease(STREAM, self._version):
            used = spent("host", began, host.read())
        return used | {"bytes": self.model.size_bytes, "read": statistics.fmean(self.model.read_s() for _ in range(5))}

    def _add(self, name: str) -> Node:
        storage: dict[str, object] = {"slots": self._setup.slots}
        if name == "host" or self._setup.trainers == 1:  # shares choose their own place
            storage["slot_dir"] = str(self._memory / name)
        node = enrol(self._fleet, name, self._setup, storage)
        meter.start(node, count_gil=self._setup.count_gil)
        return node

    def _meters(self) -> dict[str, Meter]:
        return {name: Meter.of(node) for name, node in self._fleet.nodes.items()}

    def _written_bytes(self) -> int:
        return sum(each.written_bytes() for name, each in self._meters().items() if name != "host")

    def _settle(self, quiet_s: float) -> None:
        meter.wait_until_idle(list(self._meters().values()), quiet_s)

    def _step(self) -> Figures:
        self.model.step()
        footprint.write_back(self._fleet.root)  # so that no two steps share a write
        self._settle(0.15)
        host = Meter.of(self.host)
        before, began = host.read(), time.time()
        pending = self._reader.submit(self._fetch_delta, self._version)
        result, published = self._publish()
        returned = time.time()
        delta, at_delta = pending.result()
        reach(self.host, self._version)
        figures = spent("host until delta", before, at_delta) | {
            "head wall": returned - began,
            "host wall": time.time() - returned,
            "commit wall": result.seconds.get("commit", 0.0),
            "join": result.seconds.get("join", 0.0),
            "changed": result.changed_fraction,
            "patch bytes": result.patch_bytes,
            "delta bytes": delta.body.size,
            "chunks": result.chunks,
        }
        if published:
            copied_at = max(each.copied_at for each in published)
            figures["rank"] = max(each.cpu_s for each in published)
            figures["downloaded early"] = _stored_bytes(self.host, began, copied_at) / result.patch_bytes
        self.model.check(delta)
        return figures

    def _publish(self) -> tuple[PublishResult, list[ranks.Published]]:
        published = self._ranks.run(ranks.publish) if self._ranks else []
        head = self._fleet.head.client
        result = published[0].result if published else head.publish(self.model.file.parent, stream=STREAM)
        self._version = result.version
        return result, published

    def _fetch_delta(self, start: int) -> tuple[Delta, Usage]:
        """Return the next delta, and the host's clocks on its arrival."""
        return self.host.client.delta(STREAM, start, start + 1, wait_s=TIMEOUT_S), Meter.of(self.host).read()

    def _check_files(self) -> None:
        with self.host.client.lease(STREAM, self._version) as lease:
            self.model.check_files(lease.path)


def enrol(fleet: LocalFleet, name: str, setup: Setup, storage: dict[str, object], root: Path | None = None) -> Node:
    """Make a node's home below `root` or the fleet's folder, without starting its daemon."""
    node = fleet.nodes[name] = Node(root or fleet.root, name, "local")
    node.use((*setup.python, "-m", "patchswarm.daemon"))
    if name == "head":
        node.init()
    else:
        node.join(fleet.head.invite())
    configure(node, "storage", storage)
    return node


def reach(host: Node, version: int, timeout_s: float = TIMEOUT_S) -> None:
    """Wait until a host has committed a version."""
    if host.client.wait(STREAM, version, timeout_s) is None:
        raise SystemExit(f"the host did not reach version {version}:\n{host.log.read_text()[-4000:]}")


def spent(name: str, before: Usage, after: Usage, steps: int = 1) -> Figures:
    """Return the CPU time per step between two readings, and its part under the GIL."""
    return {name: (after.cpu_s - before.cpu_s) / steps, f"{name} GIL": (after.gil_s - before.gil_s) / steps}


def configure(node: Node, section: str, settings: dict[str, object]) -> None:
    """Set keys in one section of a node's config.toml."""
    config = node.home / "config.toml"
    text = re.sub(rf"(?m)^({'|'.join(settings)}) = .*\n", "", config.read_text())
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
    before, _, after = text.partition(f"\n[{section}]\n")
    config.write_text(f"{before}\n[{section}]\n{lines}{after}")


@contextlib.contextmanager
def _suspended(node: Node) -> Iterator[None]:
    os.kill(node.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(node.pid, signal.SIGCONT)


def _stored_bytes(node: Node, since: float, until: float) -> int:
    """Return the size of the chunks that a node stored between two Unix times."""
    files = footprint.files_in(node.home / "chunks").values()
    return sum(file.st_size for file in files if since <= file.st_mtime <= until)
