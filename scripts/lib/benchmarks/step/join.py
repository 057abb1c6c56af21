"""Measure what a new host writes to its disk while it joins a stream whose trainer goes on.

Its files are synced every second, as the kernel does all the time with a model that is larger than the memory.
"""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

from local_fleet import LocalFleet, Node, scratch, sha256_of_files
from measuring.processes import wait_until_idle

from . import footprint, meter
from .fleet import STREAM, Figures, Setup, enrol
from .meter import Meter
from .model import Model

BACKLOG_STEPS = 24
_SYNC_S = 1.0
_STEP_S = 2.0
_AS_SERVE: dict[str, object] = {"slots": 1, "rebuild": "on_demand"}
_SOURCES = ("a snapshot", "blocks", "a base")

TARGETS: dict[str, tuple[float | None, str]] = {
    f"from {source}: {name}": target
    for source in _SOURCES
    for name, target in {
        "written": (2.2, " models"),
        "host CPU": (None, " s"),
        "peak heap": (None, " GB"),
        "written by a later rebuild": (None, " models"),
    }.items()
}


class _Trainer:
    """Publishes a model. A second one follows it, to compare the files of earlier versions with."""

    def __init__(self, head: Node, setup: Setup, folder: Path) -> None:
        self.model, self._follower = (Model(folder / name, setup.size_bytes, setup.share) for name in ("new", "old"))
        self._head = head
        self.version = self._followed = head.client.publish(self.model.file.parent, stream=STREAM).version

    def step(self) -> None:
        """Publish the next version."""
        self.model.step()
        self.version = self._head.client.publish(self.model.file.parent, stream=STREAM).version

    def check(self, host: Node, version: int) -> None:
        """Exit unless a host's files of a version are the published ones. Versions must not fall from call to call."""
        for _ in range(self._followed, version):
            self._follower.step()
        self._followed = version
        if not host.holds(STREAM, version, sha256_of_files(self._follower.file.parent)):
            raise SystemExit(f"{host.name} has other bytes than were published as version {version}")


def run(setup: Setup, steps: int) -> Figures:
    """Let a host join from each source in turn. Up to `steps` steps arrive during each join, and two after it."""
    with scratch(setup.folder) as memory, scratch(setup.disk) as disk, LocalFleet(disk) as nodes:
        head = enrol(nodes, "head", setup, {"slot_dir": f"{memory}/slots"}, memory)
        head.start()
        trainer = _Trainer(head, setup, memory)
        base = shutil.copytree(trainer.model.file.parent, Path(memory, "base"))
        for _ in range(BACKLOG_STEPS):
            trainer.step()
        figures: Figures = {"bytes": trainer.model.size_bytes}
        for number, source in enumerate(_SOURCES):  # the second host finds the first one's copy at its site
            host = enrol(nodes, f"host{number}", setup, _AS_SERVE)
            if source == "a base":
                host.configure({f"stream.{STREAM}": {"base": str(base)}})
            figures |= {f"from {source}: {name}": value for name, value in _join(host, trainer, steps).items()}
            log = host.log.read_text()
            found = "blocks" if "fetching blocks" in log else "a base" if "local base matches" in log else "a snapshot"
            if found != source:
                raise SystemExit(f"{host.name} joined from {found} instead of {source}:\n{log[-4000:]}")
        return figures


def _join(host: Node, trainer: _Trainer, steps: int) -> Figures:
    """Do what `serve` does: load the files as they are, and catch up by deltas. Then have the files rebuilt."""
    size_bytes, first = trainer.model.size_bytes, trainer.version
    host.start()
    used = Meter.of(host)
    began_s, write_back = used.read().cpu_s, partial(footprint.write_back, host.home, host.pid)
    with meter.repeating(write_back, _SYNC_S), meter.sampling(used.heap_bytes) as heap:
        with meter.repeating(lambda: trainer.step() if trainer.version < first + steps else None, _STEP_S):
            host.reach(STREAM, first)
        for _ in range(2):
            trainer.step()
        host.reach(STREAM, trainer.version)
        files = host.client.status(STREAM).files
        if files is None or files.version is None:
            raise SystemExit(f"{host.name} has no files that are rebuilt on demand")
        trainer.check(host, files.version)
        for version in range(files.version, trainer.version):
            host.client.delta(STREAM, version, version + 1, relative=True)
        wait_until_idle([used.pid], 0.5)
        figures = {
            "written": used.written_bytes() / size_bytes,
            "host CPU": used.read().cpu_s - began_s,
            "peak heap": max(heap) / 1e9,
        }
        trainer.check(host, trainer.version)
    return figures | {"written by a later rebuild": used.written_bytes() / size_bytes - figures["written"]}
