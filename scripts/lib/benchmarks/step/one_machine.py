"""Measure a trainer whose ranks all run on the head, with the defaults of `init` and its home on a disk."""

from __future__ import annotations

import contextlib

from local_fleet import LocalFleet, scratch
from measuring.processes import wait_until_idle
from workloads.rank_pool import RankPool

from . import footprint, meter, ranks
from .fleet import STREAM, WARM_UP_STEPS, Figures, Setup, enrol
from .meter import Meter
from .model import Model

RANKS = 2
_CPU = " CPU s per GiB"
TARGETS: dict[str, tuple[float | None, str]] = {
    "written per step, alone": (0.02, " models"),
    "daemon per step, alone": (None, _CPU),
    "written for a lease after those steps": (None, " models"),
    "daemon for a lease after those steps": (None, _CPU),
    "written per step, with a host": (0.02, " models"),
    "daemon per step, with a host": (None, _CPU),
}
RATIOS = {"daemon per step, alone": 0.4, "daemon per step, with a host": 0.4}


def run(setup: Setup, steps: int) -> Figures:
    """Publish steps that nothing reads on the head, lease the last one there, and publish more for a host.

    The host rebuilds on demand, as under `serve`, so the patches then have one band instead of four.
    """
    with scratch(setup.disk) as homes, scratch(setup.folder) as memory, contextlib.ExitStack() as stack:
        head = enrol(fleet := stack.enter_context(LocalFleet(homes)), "head", setup, {})
        head.start()
        daemon, model = Meter.of(head), Model(memory / "trainer", setup.size_bytes, setup.share)
        pool = stack.enter_context(RankPool([head.home] * RANKS, ranks.PRELOAD))
        pool.run(ranks.load, STREAM, model.file, model.count)

        def used() -> tuple[float, float]:
            wait_until_idle([daemon.pid], 0.5)
            return daemon.written_bytes() / model.size_bytes, daemon.read().cpu_s * 2**30 / model.size_bytes

        def used_since(before: tuple[float, float], count: int = 1) -> list[float]:
            return [(late - early) / max(count, 1) for early, late in zip(before, used(), strict=True)]

        def publish(count: int) -> list[float]:
            before = used()
            for _ in range(count):
                model.step()
                pool.run(ranks.publish)
                footprint.write_back(homes)  # so that no two steps share a write
            return used_since(before, count)

        def lease() -> list[float]:
            before = used()
            with head.client.lease(STREAM) as leased:
                model.check_files(leased.path)
            return used_since(before)

        publish(1 + WARM_UP_STEPS)
        alone = publish(steps) + lease()
        meter.start(host := enrol(fleet, "host", setup, {"rebuild": "on_demand"}), count_gil=False)
        host.reach(STREAM, 1 + WARM_UP_STEPS + steps)
        publish(WARM_UP_STEPS)
        with_host = publish(steps)
        host.reach(STREAM, 1 + 2 * (WARM_UP_STEPS + steps))
        lease()
        return dict(zip(TARGETS, alone + with_host, strict=True))
