"""Measure a trainer whose ranks all run on the head, with the defaults of `init` and its home on a disk."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path

from local_fleet import LocalFleet
from rank_pool import RankPool

from . import footprint, meter, ranks
from .fleet import STREAM, WARM_UP_STEPS, Figures, Setup, enrol
from .meter import Meter
from .model import Model

RANKS = 2
TARGETS: dict[str, tuple[float | None, str]] = {
    "written per step": (0.02, "models"),
    "daemon per step": (None, "CPU s per GiB"),
    "written for a lease after the steps": (None, "models"),
    "daemon for a lease after the steps": (None, "CPU s per GiB"),
}
RATIOS = {"daemon per step": 0.4}


def run(setup: Setup, steps: int) -> Figures:
    """Publish steps that nothing reads on the head, and then lease the last one there and compare its bytes."""
    with contextlib.ExitStack() as stack:
        homes, memory = (
            Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="step-", dir=folder)))
            for folder in (setup.disk, setup.folder)
        )
        head = enrol(stack.enter_context(LocalFleet(homes)), "head", setup, {})
        meter.start(head, count_gil=False)
        daemon, model = Meter.of(head), Model(memory / "trainer", setup.size_bytes, setup.share)
        pool = stack.enter_context(RankPool([head.home] * RANKS, ranks.PRELOAD))
        pool.run(ranks.load, STREAM, model.file, model.count)

        def used() -> tuple[float, float]:
            meter.wait_until_idle([daemon], 0.5)
            return daemon.written_bytes() / model.size_bytes, daemon.read().cpu_s * 2**30 / model.size_bytes

        def publish(count: int) -> tuple[float, float]:
            for _ in range(count):
                model.step()
                pool.run(ranks.publish)
                footprint.write_back(homes)  # so that no two steps share a write
            return used()

        before, after = publish(1 + WARM_UP_STEPS), publish(steps)
        with head.client.lease(STREAM) as lease:
            model.check_files(lease.path)
        per_step = ((late - early) / steps for early, late in zip(before, after, strict=True))
        for_lease = (late - early for early, late in zip(after, used(), strict=True))
        return dict(zip(TARGETS, (*per_step, *for_lease), strict=True))
