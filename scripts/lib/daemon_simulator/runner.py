"""Run each seed in a fork of a process that has loaded the product."""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import os
import pickle
import select
import shutil
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from . import seams, story
from .bucket import Store
from .fleet import Fleet
from .scenario import Scenario
from .world import Outcome, World

ENVIRONMENT: Final = {"PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1", "NUMPY_MADVISE_HUGEPAGE": "0"}
"""What the interpreter must start with. The first makes runs repeatable, and the others make them cheaper."""
_LIMIT_S: Final = 600
"""In real time, for one run."""
_MEMORY: Final = Path("/dev/shm")  # noqa: S108


@dataclass(frozen=True)
class Run:
    """One run. `prepare` is called first in its process, and may put a bug into the product."""

    seed: int
    prepare: Callable[[], object] = lambda: None
    scenario: Scenario | None = None
    """With `tell`, it replaces what the seed would choose."""
    tell: Callable[[Fleet], None] = story.tell


def run_all(runs: Iterable[Run], jobs: int = 1) -> Iterator[Outcome]:
    """Yield the outcomes as the runs end."""
    seams.load()
    gc.collect()
    gc.freeze()
    waiting, running = iter(runs), dict[int, tuple[Run, int, Path]]()
    try:
        while True:
            while len(running) < jobs and (run := next(waiting, None)):
                folder = Path(tempfile.mkdtemp(prefix="daemons-", dir=_MEMORY if _MEMORY.is_dir() else None))
                reading, writing = os.pipe()
                if not (pid := os.fork()):
                    _run(run, folder, writing)
                os.close(writing)
                running[reading] = run, pid, folder
            if not running:
                return
            poll = select.poll()
            for reading in running:
                poll.register(reading, select.POLLIN)
            ready, _ = poll.poll()[0]
            yield _collect(ready, *running.pop(ready))
    finally:
        for reading, (_, pid, folder) in running.items():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            os.close(reading)
            shutil.rmtree(folder, ignore_errors=True)


def _collect(reading: int, run: Run, pid: int, folder: Path) -> Outcome:
    with os.fdopen(reading, "rb") as pipe:
        data = pipe.read()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    shutil.rmtree(folder, ignore_errors=True)
    if code:
        cause = f"took more than {_LIMIT_S} real seconds" if code == -signal.SIGALRM else f"ended with code {code}"
        return Outcome(run.seed, "simulator", f"simulator: the run {cause}")
    outcome: Outcome = pickle.loads(data)  # noqa: S301 -- from our own child
    return outcome


def _run(run: Run, folder: Path, writing: int) -> NoReturn:
    def report(outcome: Outcome) -> NoReturn:
        outcome.cpu_s = time.process_time()
        with os.fdopen(writing, "wb") as pipe:
            pickle.dump(outcome, pipe)
        os._exit(0)

    try:
        gc.disable()  # the story collects, at points that do not depend on the parent's history
        faulthandler.register(signal.SIGALRM, 2, chain=True)
        signal.alarm(_LIMIT_S)
        _stay_on_one_core()
        world = World(run.seed, run.scenario or Scenario.of(run.seed), folder, report)
        world.note("**", str(world.scenario))
        try:
            seams.install(world, store := Store(world))
            run.prepare()
            run.tell(Fleet(world, store))
        except Exception as error:
            world.crash("simulator", "the story", error)
        world.finish()
    finally:
        os.write(2, traceback.format_exc().encode())
        os._exit(1)


def _stay_on_one_core() -> None:
    """Make it cheap to pass from thread to thread: the next one waits on this core until this one has blocked."""
    os.sched_setaffinity(0, {ctypes.CDLL(None).sched_getcpu()})
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
