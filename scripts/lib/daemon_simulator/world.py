"""Hold what all parts of one run share: the clock, the network, the trace and the verdict."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NoReturn

from .disk import Disks
from .network import Network
from .scenario import Scenario
from .scheduler import Host, Process, Scheduler
from .slow_disks import LoopWait, SlowDisks


@dataclass
class Outcome:
    """What a run did. `rule` is empty unless it broke one."""

    seed: int
    rule: str = ""
    violation: str = ""
    trace: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    simulated_s: float = 0.0
    cpu_s: float = 0.0


class World:
    """One run, with its files in `folder`. Any thread may end it, by which `report` gets the outcome."""

    def __init__(self, seed: int, scenario: Scenario, folder: Path, report: Callable[[Outcome], NoReturn]) -> None:
        self.scenario = scenario
        self.folder = folder
        self.outcome = Outcome(seed)
        self.random = Random(f"story {seed}")  # noqa: S311
        self.scheduler = Scheduler(Random(f"threads {seed}"), self._spinning)  # noqa: S311
        self.network = Network(self.scheduler, scenario.delay_s)
        self.disks = Disks(scheduled=True)
        self.slow_disks = SlowDisks(self.scheduler)
        if scenario.has_stalls:
            self.slow_disks.on_loop_wait = self._loop_waits
        self.processes: list[Process] = []
        """Those that are running."""
        self.ready: list[Process] = []
        """The daemons whose API is open. Nobody depends on the event loop of one that starts or stops."""
        self.on_signature: list[Callable[[object], None]] = []
        self.between_formats: Callable[[str], None] = lambda _moment: None
        """Called when a rank has got the result of one format, and when the head signs a step's later format."""
        self._report = report

    def chance(self, probability: float) -> bool:
        """Return True with this probability."""
        return self.random.random() < probability

    def note(self, who: str, text: str) -> None:
        """Add a line to the trace."""
        self.outcome.trace.append(f"{self.scheduler.now_s:9.4f} {who:10} {text.replace(f'{self.folder}/', '')}")

    def count(self, what: str, detail: object = "") -> None:
        """Record that a fault, an operation or a check has happened."""
        self.outcome.counts[what] += 1
        self.note("**", f"{what}: {detail}" if detail != "" else what)

    def fail(self, rule: str, cause: str) -> NoReturn:
        """End the run, because it has broken a rule."""
        self.note("** BROKEN", f"{rule}: {cause}")
        self.outcome.rule, self.outcome.violation = rule, f"{rule}: {cause}".replace(f"{self.folder}/", "")
        self.finish()

    def crash(self, rule: str, who: str, error: BaseException) -> NoReturn:
        """End the run because of an exception."""
        self.note(who, "".join(traceback.format_exception(error)))
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        self.fail(rule, f"{who}: {error!r}")

    def finish(self) -> NoReturn:
        """End the run."""
        self.outcome.simulated_s = self.scheduler.now_s
        self._report(self.outcome)

    def spawn(self, host: Host, name: str, work: Callable[[], object], **environment: str) -> Process:
        """Start a process, which ends when `work` does."""
        process = Process(name, host, environment)

        def run() -> None:
            try:
                process.result, code = work(), 0
            except BaseException as error:
                process.error, code = error, int(getattr(error, "exit_code", getattr(error, "exit", 1)))
            self.scheduler.end(process, code)

        self.processes.append(process)
        process.at_exit.append(lambda: self.processes.remove(process))
        self.scheduler.start(process, run)
        return process

    def until(self, is_done: Callable[[], object], timeout_s: float, longest_pause_s: float = 5.0) -> bool:
        """Ask at growing intervals, and return whether it was done in time."""
        until_s, pause_s = self.scheduler.now_s + timeout_s, 0.05
        while not is_done():
            if self.scheduler.now_s > until_s:
                return False
            self.scheduler.sleep(pause_s := min(pause_s * 2, longest_pause_s))
        return True

    def _loop_waits(self, wait: LoopWait) -> None:
        if wait.process in self.ready:
            self.fail("stall", str(wait))

    def _spinning(self) -> None:
        self.fail("spin", f"{self.scheduler.process.host.name} keeps running while no time passes")
