"""Give an unmodified host two steps of the synthetic model, and have a reader and a rank take their relative deltas."""

from __future__ import annotations

import contextlib
import shutil
import socket
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
from local_fleet import LocalFleet, Node, scratch
from measuring.processes import wait_until_idle

from benchmarks import engine_cost
from benchmarks.engine_cost import Moe, Rank
from patchswarm.protocol.wire.layout import Layout
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.files import Files
from patchswarm.storage.slots.disk.integrity import SlotTree
from patchswarm.storage.slots.disk.state import Phase, SlotState, write_layout, write_state

from .. import footprint, meter
from ..fleet import STREAM, TIMEOUT_S, Figures, Setup, enrol, spent
from ..meter import Meter
from ..model import typical_steps
from . import head, synthetic
from .head import Made, Recipe

LAYER = Moe(layers=1, experts=128, hidden=3488, inner=1024)
"""365 such layers have 140,160 tensors and 1.00 TB."""

_MODULE = ("env", f"PYTHONPATH={Path(engine_cost.__file__).parents[1]}", sys.executable, "-P", "-m")
_QUIET_S = 0.5


class _Head:
    """The connection to a `SyntheticHead`."""

    def __init__(self, node: Node, connection: socket.socket, recipe: Recipe) -> None:
        self._node, self._connection = node, connection
        self.clocks = Meter.of(node)
        connection.connect(str(node.home / head.SOCKET))
        connection.sendall(msgspec.json.encode(recipe) + b"\n")

    def make(self) -> Made:
        """Have the next version encoded and stored."""
        self._connection.sendall(b"make\n")
        with self._connection.makefile("rb") as answers:
            if not (answer := answers.readline()):
                raise SystemExit(f"the head made no version:\n{self._node.log.read_text()[-4000:]}")
        return msgspec.json.decode(answer, type=Made)

    def announce(self) -> None:
        """Have that version signed and announced."""
        self._connection.sendall(b"announce\n")


def steps(setup: Setup, layers: int) -> list[Figures]:
    """Return the figures of two steps. The first includes what each process prepares once for a layout."""
    moe = LAYER._replace(layers=layers)
    with contextlib.ExitStack() as stack:
        root = stack.enter_context(scratch(setup.disk))
        fleet = stack.enter_context(LocalFleet(root))
        synthetic.write_zeros(zeros := root / "zeros", moe)
        with scan(zeros) as source:
            layout = source.layout
        recipe = Recipe(str(zeros), moe, setup.share, typical_steps(setup.share).tolist())
        changes = recipe.changes()

        enrol(fleet, "head", setup, {"slots": 1})
        preload = meter.counting_gil(fleet.head.log.with_suffix(".gil")) if setup.count_gil else ()
        fleet.head.daemon = (*preload, *_MODULE, head.__name__, "daemon")
        fleet.head.start()
        seeder = _Head(fleet.head, stack.enter_context(socket.socket(socket.AF_UNIX)), recipe)
        start = seeder.make()
        seeder.announce()
        host = enrol(fleet, "host", setup, {"slots": 1, "rebuild": "on_demand"})
        slot = _plant_slot(host, moe, layout, start)
        shutil.copytree(fleet.head.home / "chunks", host.home / "chunks", dirs_exist_ok=True)  # its metadata
        meter.start(host, count_gil=setup.count_gil)
        host.reach(STREAM, start.version)
        stack.enter_context(_untouched(slot, host))

        counter = root / "rank.gil"
        preload = meter.counting_gil(counter) if setup.count_gil else ()
        rank = stack.enter_context(engine_cost.started([*preload, *_MODULE, f"{__package__}.rank", *map(str, moe)]))
        rank.send("Loaded", path=str(zeros), manifest=start.manifest.hex(), keep=True)

        found = []
        for _ in range(2):
            end = seeder.make()
            figures = {"bytes": layout.size, "tensors": 3 * layers * moe.experts + 1, "changes": changes.count}
            figures |= {"patch bytes": end.patch_bytes, "chunks": end.chunks}
            of_host = _follow(host, seeder, end, changes)
            found.append(of_host | _stage(rank, Meter(rank.pid, counter), host, start, end) | figures)
            start = end
    return found


def _plant_slot(host: Node, moe: Moe, layout: Layout, version: Made) -> Path:
    """Give a stopped host the version of zeros as sparse files, with the state that it would have after joining."""
    files, slot = Files(), host.home / "slots" / STREAM / f"v{version.version}"
    synthetic.write_zeros(slot, moe)
    write_layout(files, slot, layout)
    identity = STREAM, version.epoch, version.version, version.manifest, "", layout.root(), files.boot_id()
    fingerprint = SlotTree(files, slot, layout).fingerprint()
    write_state(files, slot, SlotState(Phase.READY, *identity, proven=True, withdrawn=False, fingerprint=fingerprint))
    return slot


@contextlib.contextmanager
def _untouched(slot: Path, host: Node) -> Iterator[None]:
    """Kill a host that begins to rebuild its slot, before it fills the disk. Exit if it has used the slot."""
    before = footprint.cached_bytes(slot), footprint.allocated_bytes(slot)

    def watch() -> None:
        if not slot.exists():  # a slot is renamed before it is written
            try:
                raise SystemExit(f"the host began to rebuild: {host.client.status(STREAM).files}")
            finally:
                host.kill()

    with meter.repeating(watch, 0.01):
        yield
    if footprint.cached_bytes(slot) > before[0] or footprint.allocated_bytes(slot) > before[1]:
        raise SystemExit("the host has read or written its slot")


def _follow(host: Node, seeder: _Head, end: Made, changes: synthetic.Changes) -> Figures:
    """Announce a version, and measure the host while a reader waits for its delta."""
    clocks, versions = Meter.of(host), (STREAM, end.version - 1, end.version)
    wait_until_idle([clocks.pid], _QUIET_S)
    with meter.sampling(clocks.heap_bytes) as heap, meter.sampling(clocks.resident_bytes) as resident:
        before, began, began_cpu_s = clocks.read(), time.monotonic(), time.thread_time()
        system_s, seeded = clocks.system_s(), seeder.clocks.read()
        announcing = threading.Timer(_QUIET_S, seeder.announce)  # the reader waits first, as a gateway does
        announcing.start()
        delta = host.client.delta(*versions, wait_s=TIMEOUT_S, relative=True)
        figures = spent("host until delta", before, clocks.read()) | spent("seeder", seeded, seeder.clocks.read())
        figures["host system"] = clocks.system_s() - system_s
        figures |= {"wall": time.monotonic() - began - _QUIET_S, "reader": time.thread_time() - began_cpu_s}
        host.reach(STREAM, end.version)
        wait_until_idle([clocks.pid], _QUIET_S)
        figures |= spent("host", before, clocks.read())
    changes.check(delta)
    return figures | _peak("host heap", heap) | _peak("host resident", resident) | {"delta bytes": delta.body.size}


def _stage(rank: Rank, clocks: Meter, host: Node, start: Made, end: Made) -> Figures:
    """Measure the rank while it stages and commits a delta that the host has ready."""
    ends = {"start": start.version, "start_manifest": start.manifest.hex(), "end": end.version}
    where = {"socket": str(host.client.socket), "stream": STREAM, "path": ""}
    with meter.sampling(clocks.heap_bytes) as heap:
        before = clocks.read()
        rank.stage(manifest=end.manifest.hex(), relative=True, **ends, **where)
        staged = clocks.read()
        rank.send("Commit", manifest=end.manifest.hex(), reload=False)
        figures = spent("stage", before, staged) | spent("pause", staged, clocks.read())
    return figures | _peak("rank heap", heap)


def _peak(name: str, samples: list[int]) -> Figures:
    return {name: samples[0], f"{name} peak": max(samples)}
