"""Measure what each part of a cold start costs real daemons: CPU time, and how much of it is under the GIL."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from local_fleet import LocalFleet, Node

from ..step import meter
from .daemons import STREAM, WAIT_S, Trainer, enrol

Costs = dict[str, dict[str, float]]


def costs(root: Path, size_bytes: int, *, count_gil: bool) -> Costs:
    """Return the CPU seconds per GiB of each job, in all and under the GIL. Every daemon has one slot."""
    trainer = Trainer(root / "trainer", size_bytes)
    found: Costs = {}

    @contextmanager
    def measured(nodes: dict[str, Node]) -> Iterator[None]:
        meters = [meter.Meter.of(node) for node in nodes.values()]
        before = [each.read() for each in meters]
        yield
        meter.wait_until_idle(meters, 0.5)
        for job, each, early in zip(nodes, meters, before, strict=True):
            late, gib = each.read(), size_bytes / 2**30
            found[job] = {"cpu_s": (late.cpu_s - early.cpu_s) / gib, "gil_s": (late.gil_s - early.gil_s) / gib}

    def started(fleet: LocalFleet, name: str) -> Node:
        node = enrol(fleet, name, 1)
        meter.start(node, count_gil=count_gil)
        return node

    for way, first, serve in (("a snapshot", "encode", "send"), ("blocks", "register", "send")):
        (root / "fleet").mkdir()
        with LocalFleet(root / "fleet") as fleet:
            head = started(fleet, "head")
            with measured({f"{first} {'a base' if way == 'blocks' else way}": head}):
                version = head.client.publish(trainer.directory, stream=STREAM, base=way == "blocks").version
            if way == "blocks":
                version = trainer.step(head)
                meter.wait_until_idle([meter.Meter.of(head)], 0.5)
            with measured({f"{serve} {way}": head}):
                host = started(fleet, "host")
                with measured({f"join by {way}": host}):
                    host.client.wait(STREAM, version, WAIT_S)
            trainer.check(host, version)
            with measured({"verify a slot": host}):
                host.client.verify(STREAM)
        shutil.rmtree(root / "fleet")
    return found
