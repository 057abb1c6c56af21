"""Model one machine: its disk, its RAM folder, its processes and its power."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from random import Random
from typing import Final, TypeVar

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.errors import DaemonError
from patchswarm.daemon.ipc.schemas import StreamStatus
from patchswarm.daemon.node.replica.building import relative_steps
from patchswarm.storage import ram_folder

from . import programs
from .scenario import STREAM
from .scheduler import Host, Process
from .world import World

T = TypeVar("T")
_PLENTY_BYTES: Final = 1 << 36


class Role(StrEnum):
    """What a machine is for."""

    HEAD = "head"
    HOST = "host"
    TRAINER = "trainer"


class Machine:
    """A machine that is on and empty."""

    def __init__(self, world: World, role: Role, address: str = "") -> None:
        number = len(list(world.folder.glob("*-ram"))) + 1
        self.role, self.name = role, f"{role}{number}"
        self.host = Host(self.name, address or f"127.0.1.{number}", enter=self._enter)
        self.capacity_bytes = _PLENTY_BYTES
        """The disk's size, of which other programs may take some."""
        self.disk = world.disks.add(world.folder / self.name, self.capacity_bytes)
        ram_bytes = _PLENTY_BYTES if world.scenario.has_ram or role is Role.HOST else 0
        self.ram = world.disks.add(world.folder / f"{self.name}-ram", ram_bytes, in_memory=True)
        self.home = self.disk.root / "home"
        self.options: list[object] = []
        """Those of its `daemon` command."""
        self.stream = STREAM
        """The stream of the format that it serves."""
        self.is_on_demand = False
        self.is_scheduled = False
        """Whether its daemon runs only under `train`."""
        self.failure = ""
        """Why the last call failed."""
        self._world = world
        world.network.hosts[self.host.address] = self.host

    def __str__(self) -> str:
        return self.name

    @property
    def address(self) -> str:
        """Where its daemon listens for peers, unless `train` runs it."""
        return f"{self.host.address}:7340"

    @property
    def socket(self) -> Path:
        """The socket of its daemon's API."""
        return self.home / "patchswarm.sock"

    @property
    def is_up(self) -> bool:
        """Whether its daemon runs."""
        return self.process("daemon") is not None

    def process(self, name: str) -> Process | None:
        """Return its running process of this name."""
        return programs.find(self._world, self.host, name)

    def command(self, *arguments: object) -> Process:
        """Run a `patchswarm` command on its home, to the end."""
        process = programs.command(self._world, self.host, [*arguments, "--home", self.home], {})
        if not self._world.scheduler.join(process, 600):
            self._world.fail("progress", f"{arguments[0]} on {self} does not end")
        return process

    def ask(self, call: Callable[[Client], T], timeout_s: float = 120.0) -> T | None:
        """Call its daemon from a process of this machine. Return None if that fails."""
        if not self.is_up:
            self.failure = "its daemon is down"
            return None
        result: T | None = self.wait(
            self._world.spawn(self.host, "client", lambda: call(Client(self.socket))), timeout_s
        ).result
        return result

    def wait(self, process: Process, timeout_s: float) -> Process:
        """Wait for a client of the daemon, and kill it after the timeout."""
        has_ended = self._world.scheduler.join(process, timeout_s)
        self._world.scheduler.end(process)
        if process.error is not None and not isinstance(process.error, DaemonError):
            self._world.crash("crash", f"a {process.name} on {self}", process.error)
        if process.code:
            self.failure = str(process.error or ("it was killed" if has_ended else f"no answer in {timeout_s:g} s"))
        return process

    @property
    def promises_files(self) -> bool:
        """Whether it is a host that rebuilds at each step."""
        return self.role is Role.HOST and not self.is_on_demand

    def status(self, stream: str = "") -> StreamStatus | None:
        """Return what its daemon says of a stream, by default its own."""
        return self.ask(lambda client: client.status(stream or self.stream))

    def start(self) -> None:
        """Turn it on, and start its daemon unless that runs or is left to `train`."""
        self.host.is_on = True
        if not self.is_up:
            self._free_locks()  # a stop that has timed out ends with SIGKILL too
        if not (self.is_up or self.is_scheduled):
            daemon = programs.command(self._world, self.host, ["daemon", "--home", self.home, *self.options], {})
            self._world.until(lambda: daemon.code is not None or self.ask(Client.streams) is not None, 60)
            self.failure = str(daemon.error or "")

    def kill(self) -> None:
        """Send SIGKILL to its daemon."""
        if daemon := self.process("daemon"):
            self._world.scheduler.end(daemon)
            self._free_locks()

    def _free_locks(self) -> None:
        for database in self.disk.databases:  # closing would write
            database.rollback()

    def cut_power(self, *, lose_all: bool) -> None:
        """Turn it off. It loses its RAM, and some or all of the writes that were not synced."""
        self._turn_off()
        self.disk.restore(self.disk.capture(Random(self._world.random.random()), lose_all=lose_all))  # noqa: S311

    def destroy(self) -> None:
        """Turn it off, and erase its disk."""
        self._turn_off()
        self.disk.wipe()

    def _turn_off(self) -> None:
        self.host.is_on = False
        self.host.boots += 1
        for process in [each for each in self._world.processes if each.host is self.host]:
            self._world.scheduler.end(process)
        self.disk.after(0, None)
        self.ram.after(0, None)
        self.ram.wipe()

    def _enter(self) -> None:
        vars(ram_folder)["MEMORY"] = vars(relative_steps)["MEMORY"] = self.ram.root
