"""Take the head away at a chosen moment, replace it, and bring the old one back."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Final

from patchswarm.daemon.trainer.tensors.shard_writer import SHARD_BYTES

from .. import experiments
from ..fleet import Fleet
from ..machine import Machine, Role
from ..moments import Moment, Trigger
from ..scheduler import Process
from ..stall import Sickness
from ..trainer import Trainer
from .hooks import HookedTrainer
from .signatures import Signatures

TARGET_S: Final = 30.0
"""From a new head's start until all hosts have its first step."""
CHAIN_WAIT_S: Final = 30.0
"""How long a host waits for a lost step before it copies blocks. It cannot tell that step from one that is late."""


class Loss(StrEnum):
    """What happens to the head."""

    STOPPED = "gets SIGTERM"
    KILLED = "gets SIGKILL"
    POWER = "loses power"
    DESTROYED = "is destroyed"
    CUT_OFF = "is cut off"
    NO_PEERS = "reaches only the store"
    SLOW = "has a slow store"
    FROZEN = "gets SIGSTOP"
    HUNG_DISK = "has a disk that hangs"


STALLS: Final = {Loss.FROZEN: Sickness.FROZEN, Loss.HUNG_DISK: Sickness.HUNG_DISK}
"""The losses that only seeds with stalls have."""


class Heads:
    """The moves that seeds and drills share. `old` are the replaced heads that still have their disks."""

    def __init__(self, fleet: Fleet, trainer: Trainer) -> None:
        self.fleet, self.world, self.trainer = fleet, fleet.world, trainer
        self.signatures, self.hooks = Signatures(fleet), HookedTrainer(fleet, trainer)
        self.old: list[Machine] = []
        self._started_s = 0.0
        self.stranded: list[Machine] = []
        """The hosts that need a step which no machine and no mirror had when the head was replaced."""
        self._stranded_s = 0.0  # how long the run has waited for only those since then

    def step(self) -> int:
        """Publish a step that all hosts must get, and return its version."""
        self.hooks.begin()
        return self.finish()

    def finish(self) -> int:
        """Do the same for the step that has begun. A trainer that was lost with the head's machine starts again."""
        if not self.hooks.ranks:
            self.hooks.begin()
        version, hosts = self.hooks.finish(), self.fleet.working_hosts
        self._expect([each for each in hosts if each not in self.stranded], version)
        began_s = self.world.scheduler.now_s
        self._expect([each for each in hosts if each in self.stranded], version)
        self._stranded_s += self.world.scheduler.now_s - began_s
        return version

    def _expect(self, hosts: list[Machine], version: int) -> None:
        fleet = self.fleet
        self.world.until(
            lambda: min(map(fleet.history.observe, hosts), default=version) >= version, TARGET_S, longest_pause_s=1
        )
        for host in hosts:
            experiments.expect(fleet, host, version, "outage", "the trainer waits for its rollouts")

    def lose(self, loss: Loss) -> None:
        """Strike the head. This blocks only a head that it freezes."""
        fleet, head = self.fleet, self.fleet.head
        self.world.count(f"the head {loss}", head)
        if loss in (Loss.POWER, Loss.DESTROYED) and head in self.trainer.nodes:
            self.hooks.stop()
        if loss is Loss.STOPPED and (daemon := head.process("daemon")) and signal.SIGTERM in daemon.signals:
            daemon.signals[signal.SIGTERM]()
        elif loss in (Loss.STOPPED, Loss.KILLED):
            head.kill()
        elif loss is Loss.POWER:
            head.cut_power(lose_all=self.world.chance(0.5))
        elif loss is Loss.DESTROYED:
            fleet.remove(head)
        elif loss in STALLS:
            fleet.stall(head, STALLS[loss]).begin()
        if loss in (Loss.CUT_OFF, Loss.NO_PEERS):
            self.world.network.isolated.append(head.host)
        if loss in (Loss.NO_PEERS, Loss.SLOW):
            fleet.store.detours[head.host] = 2.0 if loss is Loss.SLOW else 0.02

    def lose_during(self, work: Callable[[], object], loss: Loss, moment: Moment, after: int = 0) -> None:
        """Begin some work, and strike after so many of the head's moments, or else after two seconds."""
        world, head = self.world, self.fleet.head
        trigger = Trigger(self.fleet, head, moment, after, lambda: self.lose(loss))
        if moment is Moment.SIGNATURE:
            self.signatures.on_version = trigger.count
        work()
        world.until(lambda: trigger.is_over, 2, longest_pause_s=0.1)
        if not trigger.disarm():
            self.lose(loss)
        if loss is Loss.STOPPED and not world.until(lambda: not head.is_up, 60):
            world.fail("progress", f"{head} does not stop")

    def provide(self, backup: Path, *, moves: bool) -> Machine:
        """Make an empty machine the head, without starting it. An old head that loses its address can still dial."""
        fleet, old = self.fleet, self.fleet.head
        if old in self.trainer.nodes:
            self.hooks.stop()
        if old in fleet.machines:
            fleet.machines.remove(old)
            fleet.history.forget(old)
            self.old.append(old)
            fleet.audit.of[old].signs_late = any(each.machine is old and each.is_on for each in fleet.stalls)
        fleet.head = head = fleet.audit.watch(Machine(self.world, Role.HEAD, "" if moves else old.host.address))
        fleet.machines.insert(0, head)
        head.options, self._started_s = ["--restore", backup], self.world.scheduler.now_s
        self.world.count(f"replacement at {'another' if moves else 'the same'} address", f"{head} from {backup.name}")
        patches = [patch for signed in self.signatures.patches.values() for patch in signed]
        self.stranded = [each for each in fleet.hosts if fleet.audit.is_stranded(each, fleet.machines, patches)]
        self._stranded_s = 0.0
        for host in self.stranded:
            self.world.count("a host needs a step that was lost", host)
        return head

    def check_first_step(self, version: int) -> None:
        """Check a new head's first version, which the hosts have just got."""
        world, took_s = self.world, self.world.scheduler.now_s - self._started_s
        if took_s - min(self._stranded_s, CHAIN_WAIT_S) > TARGET_S:
            world.fail("failover", f"the hosts got version {version} only {took_s:.1f} s after the new head's start")
        # A format with neither a host nor a mirror may have no earlier version left to make a step from.
        hosted = {each.stream for each in self.fleet.hosts}
        kept = [each for each in self.fleet.streams if world.scenario.has_mirror or each in hosted]
        for stream in sorted({each.stream for each in self.fleet.working_hosts} or kept):
            steps = (each for each in self.signatures.patches[version] if each.source and each.stream == stream)
            sizes = [sum(part.size for part in each.parts) for each in steps]
            if not sizes or min(sizes) > world.scenario.model_bytes / 8:
                world.fail(
                    "failover", f"version {version} of {stream} is no ordinary patch: its steps have {sizes} bytes"
                )
        world.count("checked: a new head's first step is small and on time", f"{took_s:.1f} s")

    def bring_back(self, head: Machine) -> None:
        """End a head's partition or stall, and start its daemon."""
        with contextlib.suppress(ValueError):
            self.world.network.isolated.remove(head.host)
        self.fleet.store.detours.pop(head.host, None)
        if head in self.old:
            self.world.count(f"an old head {'is reconnected' if head.is_up else 'restarts'}", head)
        self.fleet.end_stalls(head)
        head.start()

    def publish_on(self, old: Machine) -> Process:
        """Begin a publish on an old head. It must fail if the present one has signed anything."""
        label = self.fleet.history.attempt(weights := self.trainer.model.weights, self.fleet.streams)
        is_late = self.fleet.head.host in self.signatures.signers.values()

        def publish() -> None:
            version = self.trainer.publisher(old, SHARD_BYTES).publish(weights, label=label)
            if is_late:
                self.world.fail("order", f"{old} has published version {version} after its replacement had signed")

        self.world.count("publish on an old head", f"{old}, {label}")
        return self.world.spawn(old.host, "stray trainer", publish)

    def retire(self, old: Machine) -> None:
        """Check that an old head ends by itself once it is back, and the present one does not."""
        self.bring_back(old)
        if not self.world.until(lambda: not old.is_up, TARGET_S):
            self.world.fail("failover", f"{old} is replaced, and keeps running")
        if not self.fleet.head.is_up:
            self.world.fail("failover", f"{self.fleet.head} has ended, although it is the latest head")
        self.world.count("checked: an old head ends", old)
        self.old.remove(old)
        del self.fleet.audit.of[old]
