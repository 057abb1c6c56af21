"""Measure a host whose slots are on disk: what it writes, what it keeps in RAM and on disk, and its CPU time."""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
from local_fleet import LocalFleet, Node, scratch
from measuring.processes import wait_until_idle

from patchswarm import Publisher
from patchswarm.daemon.client.applying import apply_delta
from patchswarm.daemon.client.client import Client
from patchswarm.daemon.client.delta import Delta
from patchswarm.daemon.trainer.tensors.arrays import Cast, Raw, Reader
from patchswarm.daemon.trainer.tensors.description import export_tensors
from patchswarm.daemon.trainer.transport.direct import DirectCheckpoint
from patchswarm.protocol.codec.hashing.element_sum import element_sum
from patchswarm.protocol.dtypes import Kind
from patchswarm.storage.files import Files

from . import fleet, footprint, meter
from .fleet import STREAM, Figures, Setup, enrol
from .meter import Meter
from .model import SHAPE, TENSOR_BYTES, Generator

_FILES = 4
_LONG_S = 3600.0
"""The time limit for anything that reads or writes the whole model."""


@dataclass
class _Totals:
    """What the steps of a fleet have cost its host so far."""

    steps: int = 0
    changes: int = 0
    cpu_s: float = 0.0
    """Until the reader had each delta."""
    publish_s: float = 0.0


class _Pair:
    """A head that publishes a generator's tensors from memory, and a host that has joined it."""

    def __init__(self, model: Generator, head: Node, host: Node, *, on_demand: bool) -> None:
        self.model, self.host, self.slots = model, host, host.home / "slots"
        self.totals = _Totals()
        self._on_demand = on_demand
        self._client = Client(host.client.socket, timeout_s=_LONG_S)
        tensors = {name: Raw("BF16", SHAPE, view) for name, view in model.views.items()}
        shard_bytes = model.size_bytes // _FILES
        self._publish = partial(Publisher(STREAM, client=head.client, shard_bytes=shard_bytes).publish, tensors)
        with scratch(host.home.parent) as base:  # it is gone before the host needs the space
            _write(DirectCheckpoint(export_tensors(tensors, Cast()), Reader(), shard_bytes), base)
            began = time.monotonic()
            self.version = head.client.publish(base, stream=STREAM, base=True).version
            self.base_s = time.monotonic() - began
        began = time.monotonic()
        host.start()
        host.reach(STREAM, self.version, _LONG_S)
        self.join_s = time.monotonic() - began
        self.meter = Meter.of(host)
        self._pids = [host.pid, head.pid]

    def step(self) -> Delta:
        """Publish a step, and return the delta that a waiting reader got. The host's files are written back."""
        self.model.step()
        start, before_s, began = self.version, self.meter.read().cpu_s, time.monotonic()

        def fetch() -> tuple[Delta, float]:
            delta = self.host.client.delta(STREAM, start, start + 1, wait_s=_LONG_S, relative=self._on_demand)
            return delta, self.meter.read().cpu_s

        reader = ThreadPoolExecutor(1)
        pending = reader.submit(fetch)
        reader.shutdown(wait=False)  # if the publish fails, the end of the host ends the reader
        self.version = self._publish()
        self.totals.publish_s += time.monotonic() - began
        delta, after_s = pending.result()
        self.host.reach(STREAM, self.version, _LONG_S)
        self.model.check(delta, relative=self._on_demand)
        self.totals.steps += 1
        self.totals.changes += delta.elements
        self.totals.cpu_s += after_s - before_s
        self.settle()
        return delta

    def settle(self) -> None:
        """Wait until the daemons are idle, and write the host's files back."""
        wait_until_idle(self._pids, 0.15)
        footprint.write_back(self.host.home, self.host.pid)

    def files_version(self) -> int | None:
        """Return the version in the slot of a host that rebuilds on demand."""
        files = self.host.client.status(STREAM).files
        if files is None:
            raise SystemExit("the host does not rebuild on demand")
        return files.version

    @contextlib.contextmanager
    def leased(self) -> Iterator[Path]:
        """Yield the folder of the latest version, which the host rebuilds if necessary."""
        with self._client.lease(STREAM, self.version, ttl_s=600) as lease:
            yield lease.path


def _write(checkpoint: DirectCheckpoint, folder: Path) -> None:
    """Write the files that a publish from memory describes, so that the later steps keep their layout."""
    buffer = memoryview(bytearray(TENSOR_BYTES))
    for number, file in enumerate(checkpoint.layout.files):
        with (folder / file.path).open("wb") as out:
            for offset in range(0, file.size, len(buffer)):
                checkpoint.read_into(number, offset, piece := buffer[: file.size - offset])
                out.write(piece)


@contextlib.contextmanager
def _running(setup: Setup, *, on_demand: bool, head_on_disk: bool) -> Iterator[_Pair]:
    """Run both daemons. The head's home is in RAM, where a snapshot of a model larger than that finds no room."""
    with scratch(setup.folder) as memory, scratch(setup.disk) as disk, LocalFleet(disk) as nodes:
        slot_dir = Path(disk if head_on_disk else memory, "head-slots")
        head = enrol(nodes, "head", setup, {"slots": 1, "slot_dir": str(slot_dir)}, memory)
        head.configure({f"stream.{STREAM}": {"anchor_every": 0}})
        head.start()
        host = enrol(nodes, "host", setup, {"slots": 1, "rebuild": "on_demand"} if on_demand else {"slots": 2})
        yield _Pair(Generator(setup.size_bytes, setup.share), head, host, on_demand=on_demand)


def steps(setup: Setup, count: int, most: int, *, on_demand: bool) -> Figures:
    """Measure `count` steps that a reader applies. On demand, go on until a rebuild, for at most `most` steps in all.

    Sizes are shares of the model's.
    """
    import torch

    with _running(setup, on_demand=on_demand, head_on_disk=False) as pair:
        model, size_bytes = pair.model, pair.model.size_bytes
        held = {name: view.reshape(SHAPE).copy() for name, view in model.views.items()}
        parameters = {name: torch.from_numpy(each).view(torch.bfloat16) for name, each in held.items()}
        with pair.leased() as folder:
            model.check_files(folder)
        pair.settle()
        figures = {"model pages in RAM after the first load": footprint.cached_bytes(pair.slots) / size_bytes}
        footprint.evict(pair.slots)

        def step() -> None:
            apply_delta(parameters, pair.step())

        for _ in range(fleet.WARM_UP_STEPS):
            step()
        totals = pair.totals = _Totals()
        start_bytes = pair.meter.written_bytes()

        def written() -> float:
            return (pair.meter.written_bytes() - start_bytes) / totals.steps / size_bytes

        for _ in range(count):
            step()
        figures |= {
            "bytes": size_bytes,
            "changed": 2 * totals.changes / count / size_bytes,
            "written per step, between rebuilds": written(),
            "model pages in RAM": footprint.cached_bytes(pair.slots) / size_bytes,
            "copies on disk": footprint.allocated_bytes(pair.slots) / size_bytes,
            "host CPU per change": 1e9 * totals.cpu_s / totals.changes,
        }
        if on_demand:
            figures |= _until_rebuild(pair, step, most)
            figures["written per step, over a whole cycle"] = written()
        model.check_tensors(held)
        with pair.leased() as folder:
            model.check_files(folder)
    return figures


def _until_rebuild(pair: _Pair, step: Callable[[], None], most: int) -> Figures:
    """Take steps until the host has rebuilt its slot. After `most` steps, a lease has it rebuilt."""
    if pair.files_version() != 1:
        raise SystemExit(f"the host has rebuilt already: {pair.host.client.status(STREAM).files}")
    home = partial(footprint.allocated_bytes, pair.host.home, pair.host.pid)
    size_bytes, home_bytes = pair.model.size_bytes, home()
    with meter.sampling(partial(footprint.allocated_bytes, pair.slots)) as slot_bytes:
        while not (rebuilt := pair.files_version() != 1) and pair.totals.steps < most:
            home_bytes = home()
            step()
        with contextlib.nullcontext() if rebuilt else pair.leased():
            pair.settle()
    return {
        "long chain": rebuilt,
        "cycle steps": pair.totals.steps,
        "model pages in RAM after a rebuild": footprint.cached_bytes(pair.slots) / size_bytes,
        "copies on disk, peak during a rebuild": max(slot_bytes) / size_bytes,
        "the whole home before a rebuild": home_bytes / size_bytes,
    }


def large(setup: Setup, count: int) -> Figures:
    """Publish, join, follow `count` steps by relative deltas and rebuild, with two copies of the model on disk."""
    _check_room(setup)
    with _running(setup, on_demand=True, head_on_disk=True) as pair, meter.sampling(pair.meter.heap_bytes) as heap:
        model, size_bytes, host = pair.model, pair.model.size_bytes, pair.meter
        pair.settle()
        sums, start_bytes = _sums(model), host.written_bytes()
        for _ in range(count):
            delta = pair.step()
            before, sums = sums, _sums(model)
            for signed, own in (delta.columns.start_sums, before), (delta.columns.end_sums, sums):
                if not np.array_equal(signed, np.array([own[name] for name in delta], np.uint64)):
                    raise SystemExit(f"the signed sums in the delta to version {delta.version} are not the trainer's")
        if pair.files_version() != 1:
            raise SystemExit(f"the host has rebuilt already: {pair.host.client.status(STREAM).files}")
        footprint.evict(pair.slots)
        read_bytes, written_bytes, began = host.read_bytes(), host.written_bytes(), time.monotonic()
        with pair.leased() as folder:
            rebuild_s = time.monotonic() - began
            pair.settle()
            figures = {
                "bytes": size_bytes,
                "publishing the base": pair.base_s,
                "joining": pair.join_s,
                "publishing a step": pair.totals.publish_s / count,
                "host CPU per change": 1e9 * pair.totals.cpu_s / pair.totals.changes,
                "written per step": (written_bytes - start_bytes) / count / size_bytes,
                "the rebuild": rebuild_s,
                "read by the rebuild": (host.read_bytes() - read_bytes) / size_bytes,
                "written by the rebuild": (host.written_bytes() - written_bytes) / size_bytes,
            }
            model.check_files(folder)
    return figures | {"the host's peak heap": max(heap) / 1e9}


def _check_room(setup: Setup) -> None:
    if (free_bytes := shutil.disk_usage(setup.disk).free) < 2.05 * setup.size_bytes:
        raise SystemExit(f"{setup.disk} has {free_bytes / 1e9:.1f} GB free, and two copies of the model do not fit")
    if Files().memory_bytes() / 2 < setup.size_bytes < shutil.disk_usage(setup.folder).free:
        raise SystemExit(f"the head's snapshot would fill the memory: choose a model larger than {setup.folder}")


def _sums(model: Generator) -> dict[str, int]:
    return {name: element_sum(Kind.BF16, view) for name, view in model.views.items()}
