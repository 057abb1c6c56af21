"""Set up a cluster with the commands that an operator would run, and add and remove its machines."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from . import engine, weights
from .audit import Audit
from .bucket import URL, Store
from .formats import stream_of
from .history import History
from .machine import Machine, Role
from .scenario import STREAM
from .scheduler import Process
from .seams import MARGIN_BYTES
from .stall import Sickness, Stall
from .world import World

_DOCUMENTED_MODELS: Final = 2.35
_RECORDS_BYTES: Final = 64 << 10
"""Room for signed records and journals, which vanish beside a real model."""


class Fleet:
    """A cluster with a running head. `machines` are those whose disks exist."""

    def __init__(self, world: World, store: Store) -> None:
        self.world, self.store, self.history = world, store, History(world)
        self.audit = Audit(world, self.history)
        vars(store)["objects"] = self.audit.mirror
        self.head = head = self.audit.watch(Machine(world, Role.HEAD))
        self.machines = [head]
        self.formats = world.scenario.formats
        """Those that the trainer names now."""
        self.is_untroubled = True
        """Whether nothing has happened yet that would excuse a failed publish."""
        self.backups: list[Path] = []
        self._joined_s: dict[Machine, float] = {}
        self._backed_up_s: dict[Path, float] = {}
        self._restored_backup_s = 0.0
        self._daemons_at_restore: dict[Machine, Process | None] = {}
        self.stalls: list[Stall] = []
        mirror = ["--mirror", URL] if world.scenario.is_fenced else []
        self.require(head, "init", "--site", "a", "--listen", head.address, *mirror)
        self._configure(head)
        self.token = self.require(head, "invite", "--uses", 1000).splitlines()[-1]  # a warning may precede it
        if world.scenario.has_documented_disk:
            fixed_bytes = head.disk.used_bytes + MARGIN_BYTES + _RECORDS_BYTES
            head.capacity_bytes = fixed_bytes + int(_DOCUMENTED_MODELS * world.scenario.model_bytes)
            head.disk.capacity_bytes = head.capacity_bytes
        head.start()

    @property
    def hosts(self) -> list[Machine]:
        """The rollout hosts."""
        return [each for each in self.machines if each.role is Role.HOST]

    @property
    def streams(self) -> list[str]:
        """The streams that the trainer publishes now."""
        return [stream_of(each) for each in self.formats] or [STREAM]

    @property
    def working_hosts(self) -> list[Machine]:
        """The rollout hosts of those streams that no stall has stopped."""
        stopped = [each.machine for each in self.stalls if each.is_on and each.sickness.stops_work]
        return [each for each in self.hosts if each not in stopped and each.stream in self.streams]

    def name_formats(self, names: Collection[str]) -> None:
        """Have new publishers name these formats."""
        before, self.formats = self.streams, tuple(each for each in self.world.scenario.formats if each in names)
        for stream in sorted({*before} ^ {*self.streams}):
            self.world.count("a format is dropped" if stream in before else "a format is added", stream)

    def anyone(self) -> Machine:
        """Choose a machine. The head is twice as likely as another."""
        return self.world.random.choice([self.head, *self.machines])

    def require(self, machine: Machine, *arguments: object) -> str:
        """Run a command that must succeed, and return its output."""
        process = machine.command(*arguments)
        if process.code:
            self.world.fail("progress", f"{arguments[0]} fails on {machine}: {process.error}")
        return process.output.strip()

    def join(
        self,
        role: Role = Role.HOST,
        *,
        on_demand: bool | None = None,
        settings: str = "",
        listens: bool = True,
        site: str = "",
        streams: Sequence[str] = (),
    ) -> Machine | None:
        """Enroll and start a machine, if the head answers. Most hosts get the storage settings of `serve`.

        `settings` are further lines for [storage]. A host takes the one of `streams` that has the fewest hosts.
        """
        world, machine = self.world, self.audit.watch(Machine(self.world, role))
        site = site or (world.random.choice("ab") if role is Role.HOST and world.scenario.has_two_sites else "a")
        machine.is_on_demand = role is Role.HOST and (world.chance(0.7) if on_demand is None else on_demand)
        if role is Role.HOST and world.scenario.formats:
            shuffled = world.random.sample(streams := streams or self.streams, len(streams))
            machine.stream = min(shuffled, key=[each.stream for each in self.hosts].count)
        options = ["--site", site, *(["--rebuild", "on_demand"] if machine.is_on_demand else [])]
        if machine.command("join", self.token, "--listen", machine.address if listens else "", *options).code:
            machine.destroy()
            del self.audit.of[machine]
            return None
        world.count(f"{role} joins{'' if listens else ' that only dials out'}", f"{machine} {' '.join(options)}")
        self._configure(machine, settings)
        self.machines.append(machine)
        self._joined_s[machine] = world.scheduler.now_s
        self.start(machine)
        return machine

    def start(self, machine: Machine) -> None:
        """Start whatever is not running on a machine."""
        if not machine.is_up and not machine.is_scheduled:
            self.world.count("daemon starts", machine)
        machine.start()
        is_serving = machine.role is Role.HOST and self.world.scenario.has_engines and machine.is_up
        if is_serving and not machine.process("engine"):
            self.world.spawn(machine.host, "engine", partial(engine.follow, self.world, self.history, machine))

    def stall(self, machine: Machine, sickness: Sickness) -> Stall:
        """Return a stall that has yet to begin."""
        self.stalls.append(stall := Stall(self.world, machine, sickness, self.machines))
        return stall

    def end_stalls(self, machine: Machine | None = None) -> None:
        """End the stalls of one machine, or of all."""
        for stall in [each for each in self.stalls if machine in (None, each.machine)]:
            stall.end()

    def heal(self) -> None:
        """End all faults."""
        self.world.note("**", "all faults end")
        self.end_stalls()
        self.world.network.isolated, self.store.failing = [], 0.0
        for machine in self.machines:
            machine.disk.capacity_bytes = machine.capacity_bytes
            self.start(machine)
            if not (machine.is_up or machine.is_scheduled):
                self.world.fail("progress", f"the daemon of {machine} does not start: {machine.failure}")

    def remove(self, machine: Machine) -> None:
        """Destroy a machine. This excuses no loss."""
        self.audit.forget(machine)
        machine.destroy()
        self.machines.remove(machine)
        self.history.forget(machine)
        if self.machines == [self.head]:
            self.world.count("only the head is left")

    def back_up(self) -> None:
        """Save the head's state outside the cluster."""
        path = self.world.folder / f"backup-{len(self.backups)}"
        if self.head.host.is_on and not self.head.command("backup", path, "--force").code:
            self.backups.append(path)
            self._backed_up_s[path] = self.world.scheduler.now_s
            self.world.count("backup" if self.history.weights else "backup before the first publish", path.name)

    def restore(self) -> None:
        """Make a new head at the address of the removed one, from any of the backups."""
        self.head = self.audit.watch(Machine(self.world, Role.HEAD, self.head.host.address))
        backup = self.world.random.choice(self.backups)
        self._restored_backup_s = self._backed_up_s[backup]
        self._daemons_at_restore = {each: each.process("daemon") for each in self.machines}
        self.machines.insert(0, self.head)
        self.require(self.head, "restore", backup)
        self.world.count("restore", f"{self.head} from {backup.name}")
        self.start(self.head)

    def has_only_new_hosts(self) -> bool:
        """Whether each node from before the restore is a restarted host, newer than the backup, without a version."""
        return bool(self._daemons_at_restore) and all(
            machine.role is Role.HOST
            and self._joined_s[machine] > self._restored_backup_s - 1  # certificates count whole seconds
            and machine.process("daemon") is not daemon
            and not self.history.observe(machine)
            for machine, daemon in self._daemons_at_restore.items()
        )

    def pull(self, machine: Machine, version: int | None = None, stream: str = "") -> int:
        """Read and check a version, by default the node's current one. Return its number, or 0 if that fails."""
        stream = stream or machine.stream
        shutil.rmtree(out := self.world.folder / "pulled", ignore_errors=True)
        if (found := machine.ask(lambda client: client.pull(stream, out, version), 60)) is None:
            if "differs from the published" in machine.failure and not self.audit.of[machine].is_damaged:
                self.world.fail("bytes", f"{machine}: {machine.failure}")  # the client has compared the digests
            return 0
        if version is None and stream == machine.stream:
            self.history.commit(machine, found.version)
        self.history.signed(version or found.version, found.manifest, stream)
        self.history.check_files(machine, found.version, found.label, weights.read(out), stream)
        self.world.count("pull by number" if version else "pull", f"{machine}, version {found.version}")
        return found.version

    def _configure(self, machine: Machine, settings: str = "") -> None:
        scenario, path = self.world.scenario, machine.home / "config.toml"
        text = path.read_text().replace("\n[storage]\n", f"\n[storage]\n{settings}")
        if scenario.retain_versions:
            text = text.replace("\n[storage]\n", f"\n[storage]\nretain_versions = {scenario.retain_versions}\n")
        if machine.role is Role.HOST and scenario.formats:
            self.world.note("**", f"{machine} follows only {machine.stream}")
            text = text.replace("\n[streams]\n", f'\n[streams]\nfollow = ["{machine.stream}"]\n')
        if machine.role is Role.HEAD:
            if scenario.has_mirror and not scenario.is_fenced:
                text = text.replace("\n[mirror]\n", f'\n[mirror]\nurl = "{URL}"\n')
            keys = {"anchor_every": scenario.anchor_every, "full_every": scenario.full_every}
            text += f"[stream.{STREAM}]\n" + "".join(f"{key} = {value}\n" for key, value in keys.items() if value)
        path.write_text(text)
        machine.disk.sync()
