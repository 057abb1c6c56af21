"""Run a trainer, real daemons on loopback and a reader that follows by deltas, and measure their steps."""

from __future__ import annotations

import contextlib
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from local_fleet import LocalFleet, Node, scratch
from measuring.processes import wait_until_idle
from workloads.rank_pool import RankPool

from patchswarm.daemon.client.delta import Delta
from patchswarm.daemon.ipc.schemas import PublishResult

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


@contextlib.contextmanager
def training(setup: Setup) -> Iterator[Training]:
    """Run the daemons and the ranks, and check the host's files in the end."""
    with contextlib.ExitStack() as stack:
        yield (run := Training(stack, setup))
        with run.host.client.lease(STREAM, run.version) as lease:
            run.model.check_files(lease.path)


class Training:
    """Steps from a head and further trainer nodes to one rollout host, which starts with the first version."""

    def __init__(self, stack: contextlib.ExitStack, setup: Setup) -> None:
        self._setup = setup
        self._ranks: RankPool | None = None
        self.version = 0
        homes = stack.enter_context(scratch(setup.disk if setup.disk.is_dir() else None))
        self._memory = stack.enter_context(scratch(setup.folder))
        self._reader = stack.enter_context(ThreadPoolExecutor(1))
        self._fleet = stack.enter_context(LocalFleet(homes))
        self.model = Model(self._memory / "trainer", setup.size_bytes, setup.share)
        trainers = [self._add(f"trainer{n}" if n else "head") for n in range(setup.trainers)]
        self.host = self._add("host")
        if len(trainers) > 1:
            self._ranks = stack.enter_context(RankPool([node.home for node in trainers], ranks.PRELOAD))
            self._ranks.run(ranks.load, STREAM, self.model.file, self.model.count)
        self._publish()
        self.host.reach(STREAM, self.version)

    def restart(self, names: list[str], **sections: dict[str, object]) -> None:
        """Restart daemons with other settings, given by section."""
        for name in reversed(names):
            self._fleet.nodes[name].stop()
        for name in names:
            self._fleet.nodes[name].configure(sections)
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
        with self.host.suspended():
            for _ in range(missed):
                self.model.step()
                self._publish()
            self._settle(0.5)
            began = host.read()
        self.host.reach(STREAM, self.version)
        with self.host.client.lease(STREAM, self.version):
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
        wait_until_idle([node.pid for node in self._fleet.nodes.values()], quiet_s)

    def _step(self) -> Figures:
        self.model.step()
        footprint.write_back(self._fleet.root)  # so that no two steps share a write
        self._settle(0.15)
        host = Meter.of(self.host)
        before, began = host.read(), time.time()
        pending = self._reader.submit(self._fetch_delta, self.version)
        result, published = self._publish()
        returned = time.time()
        delta, at_delta = pending.result()
        self.host.reach(STREAM, self.version)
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
        self.version = result.version
        return result, published

    def _fetch_delta(self, start: int) -> tuple[Delta, Usage]:
        """Return the next delta, and the host's clocks on its arrival."""
        return self.host.client.delta(STREAM, start, start + 1, wait_s=TIMEOUT_S), Meter.of(self.host).read()


def enrol(
    fleet: LocalFleet,
    name: str,
    setup: Setup,
    storage: dict[str, object],
    root: Path | None = None,
    site: str = "local",
) -> Node:
    """Make a node's home below `root` or the fleet's folder, without starting its daemon."""
    node = Node(root or fleet.root, name, site)
    node.use((*setup.python, "-m", "patchswarm.daemon"))
    return fleet.enrol(node, config={"storage": storage})


def spent(name: str, before: Usage, after: Usage, steps: int = 1) -> Figures:
    """Return the CPU time per step between two readings, and its part under the GIL."""
    return {name: (after.cpu_s - before.cpu_s) / steps, f"{name} GIL": (after.gil_s - before.gil_s) / steps}


def _stored_bytes(node: Node, since: float, until: float) -> int:
    """Return the size of the chunks that a node stored between two Unix times."""
    files = footprint.files_in(node.home / "chunks").values()
    return sum(file.st_size for file in files if since <= file.st_mtime <= until)
