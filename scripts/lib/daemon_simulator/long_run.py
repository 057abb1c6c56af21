"""Publish many versions to one host without faults, and see whether memory, files and CPU per step level off."""

from __future__ import annotations

import gc
import os
import sys
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

import targets

from . import experiments
from .disk import Disk, Disks
from .fleet import Fleet
from .machine import Machine
from .runner import Run, run_all
from .scenario import Scenario
from .scheduler import Process, Scheduler, Thread
from .trainer import Trainer
from .world import World

_SHARED: Final = (type, Disk, Disks, Process, Scheduler, Thread, World)
_INTERVALS: Final = 10
_SAMPLES: Final = 20
"""Files are counted so often in an interval, because they rise and fall with each snapshot."""
_STEP_S: Final = 1.0
_GROWTH: Final = {"cpu_ms": 1.25, "memory_mb": 1.1, "files": 1.25, "disk_mb": 1.25}
"""How much larger a figure may be in the last three intervals than in the third to fifth."""


def measure(versions: int, json_path: Path | None) -> int:
    """Print the figures for each tenth of the versions. Return 3 if one keeps growing, or a rule is broken."""
    scenario = Scenario(model_bytes=1 << 20, has_engines=True)
    (outcome,) = run_all([Run(0, scenario, partial(_tell, max(versions, _INTERVALS)), limit_s=0)])
    rows, held = outcome.figures, [targets.Target("broken rules", bool(outcome.rule), 0)]
    if outcome.rule:
        print(*outcome.trace, sep="\n")
    else:
        for name in list(rows[0])[1:]:
            growth = fmean(row[name] for row in rows[-3:]) / fmean(row[name] for row in rows[2:5])
            held.append(targets.Target(f"growth of {name}", growth, _GROWTH[name.partition("_")[2]], unit="x"))
    return targets.close({"versions": versions, "intervals": rows, "violation": outcome.violation}, held, json_path)


def _tell(versions: int, fleet: Fleet) -> None:
    world, trainer, history = fleet.world, Trainer(fleet), fleet.history
    host = fleet.join(on_demand=True) or world.fail("progress", "the host cannot join")
    machines, cpu_s = (fleet.head, host), _meter(world)
    for interval in range(_INTERVALS):
        steps = versions * (interval + 1) // _INTERVALS - versions * interval // _INTERVALS
        stored: dict[Machine, list[list[int]]] = {each: [] for each in machines}
        cpu_s.clear()
        for step in range(steps):
            trainer.model.step(0.002)
            if not (trainer.prepare() and trainer.publish()):
                world.fail("progress", f"a publish fails: {trainer.failure}")
            world.scheduler.sleep(_STEP_S)
            if label := history.acknowledged.get(history.latest - 100):
                history.weights[label], history.files[label] = {}, {}
            del world.outcome.trace[:-200]
            gc.collect(0)
            for each in machines if step % max(steps // _SAMPLES, 1) == 0 else ():
                stored[each].append([path.stat().st_size for path in each.home.rglob("*") if path.is_file()])
        gc.collect()
        row: dict[str, float] = {"versions": history.latest}
        for each in machines:
            row[f"{each.role}_cpu_ms"] = 1000 * cpu_s[each.name] / steps
            row[f"{each.role}_memory_mb"] = _memory_bytes(world, each) / 1e6
            row[f"{each.role}_files"] = fmean(map(len, stored[each]))
            row[f"{each.role}_disk_mb"] = fmean(map(sum, stored[each])) / 1e6
        world.outcome.figures.append(row)
        lines = ["  ".join(row)] * (interval == 0) + ["  ".join(f"{row[name]:{len(name)}.5g}" for name in row)]
        os.write(1, "".join(f"{line}\n" for line in lines).encode())
    experiments.expect(fleet, host, history.latest, "progress", "there was no fault")
    experiments.check_promise(fleet, trainer)


def _meter(world: World) -> dict[str, float]:
    """Return the CPU seconds of the daemons by machine, which are added up from now on."""
    cpu_s: dict[str, float] = defaultdict(float)
    before_s = time.process_time()

    def charge(process: Process) -> None:
        nonlocal before_s
        now_s = time.process_time()
        if process.name == "daemon":
            cpu_s[process.host.name] += now_s - before_s
        before_s = now_s

    world.scheduler.on_switch = charge
    return cpu_s


def _memory_bytes(world: World, machine: Machine) -> int:
    """Return the size of the Python objects that a daemon reaches. The daemons share a process, and so its RSS."""
    daemon = machine.process("daemon") or world.fail("crash", f"the daemon of {machine} has ended")
    seen, size_bytes = {id(vars(module)) for module in sys.modules.values()}, 0
    waiting: list[object] = list(daemon.signals.values())  # these lead to its event loop and its main task
    while waiting:
        each = waiting.pop()
        if id(each) not in seen and not isinstance(each, _SHARED):
            seen.add(id(each))
            size_bytes += sys.getsizeof(each)
            waiting += gc.get_referents(each)
    return size_bytes
