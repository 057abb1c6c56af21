"""Kill daemons and engines while they make one version from another, for `chaos_crash --events`.

Each event first runs undisturbed, which tells how much CPU time it costs its victim. A kill comes at a random share of
that time, so it falls anywhere in the work however busy the machine is. It counts only if the work was not finished.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from local_fleet import LocalFleet, Node
from local_fleet.polling import WAIT_S, until
from local_fleet.served_host import Served
from measuring.processes import cpu_s
from workloads.sharded_trainer import ShardedTrainer, flip_bit

from patchswarm.daemon.ipc.errors import LocalError

STREAM: Final = "chaos"
MODEL_MIB: Final = 24
EVENTS: Final = ("join", "repair", "share", "rollback", "start", "engine-start")
_EXTRA_TRIES: Final = 6
_LARGEST_PATCH: Final = 0.05
"""No event or kill justifies a patch of more than this share of the model."""


@dataclass
class EventReport:
    """How many kills fell into each event, and what was wrong afterwards."""

    seed: int
    kills: dict[str, int]
    checks: int = 0
    mismatches: list[str] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        """Whether every event had a kill, and nothing was wrong."""
        return all(self.kills.values()) and not self.mismatches


class _Cluster:
    """A head without a rank, two trainer nodes, and at another site a victim with two neighbours."""

    def __init__(self, stack: contextlib.ExitStack, root: Path, report: EventReport) -> None:
        self._stack, self._report = stack, report
        self._chance = random.Random(report.seed)  # noqa: S311 - a seed that can be given again
        self._thread = stack.enter_context(ThreadPoolExecutor(1))
        self._fleet = stack.enter_context(LocalFleet(root))
        self._head = self._fleet.add_head()
        self._trainer = stack.enter_context(ShardedTrainer(root / "trainer", STREAM, MODEL_MIB, report.seed))
        self._trainer.start([self._add_trainer_node() for _ in range(2)])
        self._trainer.step()
        *self._neighbours, self._victim = (self._add_host() for _ in range(3))
        self._event = ""
        self._cpu_s: dict[str, float] = {}
        self._step()

    def play(self, event: str) -> None:
        """Play one of EVENTS while the files of all three hosts are at different old versions, and check the result."""
        self._event = event
        for host in self._neighbours:
            self._step()
            self._check_files(host)
        self._step()
        starts = partial(self._start, kills_engine=False), partial(self._start, kills_engine=True)
        (self._join, self._repair, self._share, self._rollback, *starts)[EVENTS.index(event)]()
        self._step()
        self._check_files(self._victim)

    def _join(self) -> None:
        self._victim.stop()
        host = self._victim = self._add_host()
        self._interrupt(host, partial(self._reach, host), partial(_has_weights, host.home / "slots"))

    def _repair(self) -> None:
        def repair() -> bool:
            checks = self._victim.client.verify(STREAM, repair=True)
            return bool(checks) and not any(each.left or each.problem for each in checks)

        for _ in range(4):
            flip_bit(self._victim, STREAM, self._chance)
        self._interrupt(self._victim, repair)

    def _share(self) -> None:
        kept, lost = self._trainer.nodes
        lost.kill()
        self._trainer.start([kept, new := self._add_trainer_node()])
        self._trainer.rewind(self._trainer.version - 2)
        self._interrupt(new, self._publish, partial(_has_weights, new.home / "slots"))
        self._publish()

    def _rollback(self) -> None:
        roll_back = partial(self._trainer.roll_back, self._head, self._trainer.version - 3)
        self._interrupt(self._head, roll_back)
        self._check(
            roll_back().patch_bytes < _LARGEST_PATCH * self._trainer.size_bytes, "the rollback is a small patch"
        )
        self._check_files(self._victim)

    def _start(self, *, kills_engine: bool) -> None:
        self._reach(self._victim)
        engine, before = Served(self._victim, STREAM, "--no-delta-check"), self._trainer.version
        self._stack.callback(engine.stop)

        def serve() -> None:
            label, token = engine.answer(0)
            self._check(label.start >= before, "the engine catches up before its first answer")
            self._check(self._trainer.made(label, token), f"the first answer has the weights of version {label.start}")

        engine.hold.touch()
        until(lambda: engine.noted("start"), "the engine has its files")
        self._step()
        engine.hold.unlink()
        self._interrupt(engine.noted("start")[-1] if kills_engine else self._victim, serve)
        self._check(self._trainer.made(*engine.answer(self._trainer.version)), "the engine has the newest weights")
        engine.stop()

    def _interrupt(
        self, victim: Node | int, work: Callable[[], object], has_begun: Callable[[], bool] = lambda: True
    ) -> None:
        """Kill a node's daemon during `work` and start it again, or kill a process. The first time, only measure."""
        pid = victim if isinstance(victim, int) else victim.pid
        future = self._thread.submit(work)
        while not (future.done() or has_begun()):
            time.sleep(0.002)
        began_s, limit_s = cpu_s(pid), self._cpu_s.get(self._event, float("inf")) * self._chance.uniform(0.05, 0.95)
        while not future.done() and cpu_s(pid) - began_s < limit_s:
            time.sleep(0.001)
        if future.done():
            future.result()
            self._cpu_s[self._event] = cpu_s(pid) - began_s
            return
        self._report.kills[self._event] += 1
        if isinstance(victim, int):
            os.kill(victim, signal.SIGKILL)
        else:
            victim.kill()
            victim.start()
        with contextlib.suppress(LocalError, RuntimeError):  # the caller's and the ranks' reports of the kill
            future.result()

    def _step(self) -> None:
        self._trainer.train()
        self._publish()

    def _publish(self) -> None:
        result = self._trainer.publish()
        self._check(
            result.patch_bytes < _LARGEST_PATCH * result.full_bytes, f"version {result.version} is a small patch"
        )

    def _reach(self, host: Node) -> None:
        host.reach(STREAM, self._trainer.version, WAIT_S)

    def _check_files(self, host: Node) -> None:
        self._reach(host)
        (is_equal,) = until(lambda: [self._trainer.is_on(host)], f"{host.name} gives a lease")
        self._check(is_equal, f"{host.name} has the bytes of version {self._trainer.version}")

    def _check(self, holds: bool, claim: str) -> None:
        self._report.checks += 1
        if not holds:
            self._report.mismatches.append(f"{self._event}: it is not true that {claim}")

    def _add_trainer_node(self) -> Node:
        node = Node(self._fleet.root, f"trainer{len(self._fleet.nodes)}", self._head.site)
        self._fleet.enrol(node, token=self._head.invite("--publish", STREAM)).start()
        return node

    def _add_host(self) -> Node:
        return self._fleet.add(f"host{len(self._fleet.nodes)}", "eu-west/b", "--rebuild", "on-demand")


def _has_weights(folder: Path) -> bool:
    """Return whether a daemon has made a file for a slot or a share."""
    with contextlib.suppress(FileNotFoundError):
        return any(path.stat().st_size >= 1 << 20 for path in folder.rglob("*"))
    return False


def run_events(events: Sequence[str], kills: int, seed: int, root: Path) -> EventReport:
    """Divide the kills between the events. Each gets at least one."""
    report = EventReport(seed, {event: 0 for event in EVENTS if event in events})
    each = max(1, kills // len(report.kills))
    with contextlib.ExitStack() as stack:
        cluster = _Cluster(stack, root, report)
        for event in report.kills:
            for _ in range(2 * each + _EXTRA_TRIES):
                if report.kills[event] < each:
                    cluster.play(event)
    return report
