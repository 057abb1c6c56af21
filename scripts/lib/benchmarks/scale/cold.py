"""Measure what each part of a cold start costs real daemons: CPU time, and how much of it is under the GIL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from local_fleet import LocalFleet, Node, scratch
from measuring.processes import wait_until_idle

from ..step import meter
from .daemons import STREAM, WAIT_S, Trainer, add

_QUIET_S = 0.5

Costs = dict[str, dict[str, float]]


def costs(root: Path, size_bytes: int, *, count_gil: bool) -> Costs:
    """Return the CPU seconds per GiB of each job, in all and under the GIL. Every daemon has one slot."""
    trainer, gib = Trainer(root / "trainer", size_bytes), size_bytes / 2**30
    found: Costs = {}

    @contextmanager
    def measured(job: str, node: Node) -> Iterator[None]:
        clocks = meter.Meter.of(node)
        wait_until_idle([clocks.pid], _QUIET_S)
        before = clocks.read()
        yield
        wait_until_idle([clocks.pid], _QUIET_S)
        after = clocks.read()
        found[job] = {"cpu_s": (after.cpu_s - before.cpu_s) / gib, "gil_s": (after.gil_s - before.gil_s) / gib}

    for way in ("a snapshot", "blocks"):
        with scratch(root) as homes, LocalFleet(homes) as fleet:
            head = add(fleet, "head", 1, start=False)
            meter.start(head, count_gil=count_gil)
            with measured("register a base" if way == "blocks" else "encode a snapshot", head):
                version = head.client.publish(trainer.directory, stream=STREAM, base=way == "blocks").version
            host = add(fleet, "host", 1, start=False)
            # The host starts before it can reach the head, so that its start-up is not counted.
            with head.suspended():
                meter.start(host, count_gil=count_gil)
                joining = ExitStack()
                joining.enter_context(measured(f"send {way}", head))
                joining.enter_context(measured(f"join by {way}", host))
            with joining:
                host.client.wait(STREAM, version, WAIT_S)
            trainer.check(host, version)
            with measured("verify a slot", host):
                host.client.verify(STREAM)
    return found
