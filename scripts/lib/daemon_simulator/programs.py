"""Run the product's commands as simulated processes, and stand in for the ways in which they control each other."""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import threading
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.errors import DaemonError
from patchswarm.daemon.node.pki.term import ReplacedError

from .scheduler import Host, Process
from .world import World

_FULL_DISK: Final = re.compile("no space|is full", re.IGNORECASE)
SCRIPT: Final = "training script"


def command(world: World, host: Host, arguments: Sequence[object], environment: Mapping[str, str]) -> Process:
    """Start `patchswarm ARGUMENTS`. The process has the name of the command."""
    name, *rest = map(str, arguments)

    def run() -> None:
        with main.commands[name].make_context(name, rest) as context:
            context.command.invoke(context)

    def ended() -> None:
        error = process.error
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, DaemonError):
            process.code = int(error.exit)
        if error is not None and process.code:
            world.note(host.name, f"{name} exits with {process.code}: {error}")
            is_refusal = name != "daemon" and (isinstance(error, DaemonError) or hasattr(error, "exit_code"))
            is_replaced = world.scenario.loses_head and isinstance(error, ReplacedError)
            if not (is_refusal or is_replaced or _FULL_DISK.search(str(error))):
                world.crash("crash", f"{name} on {host.name}", error)

    process = world.spawn(host, name, run, **environment)
    process.at_exit.append(ended)
    return process


def find(world: World, host: Host, name: str) -> Process | None:
    """Return a machine's running process of this name."""
    return next((each for each in world.processes if each.host is host and each.name == name), None)


def stop(world: World, process: Process | None, timeout_s: float = 60.0) -> None:
    """Send SIGTERM, and SIGKILL after the timeout."""
    if process is not None and process.code is None:
        if handler := process.signals.get(signal.SIGTERM):
            with contextlib.suppress(RuntimeError):  # its event loop has closed
                handler()
            world.scheduler.join(process, timeout_s)
        world.scheduler.end(process)


class Script:
    """The `Popen` of the command under `train`. It only waits to be ended, and the story runs its publishes."""

    def __init__(self, world: World, _command: object, env: Mapping[str, str], **_: object) -> None:
        process = world.spawn(world.scheduler.process.host, SCRIPT, threading.Event().wait, **env)
        self.pid = 0
        self.poll = lambda: process.code
        self.terminate = lambda: world.scheduler.end(process)


class Supervised:
    """The `Processes` with which `train` runs its daemon, and that one process."""

    def __init__(self, world: World) -> None:
        self._world = world

    def reap_beside(self, _pid: int) -> None:
        """Do nothing, because simulated processes leave no orphans."""

    @contextlib.asynccontextmanager
    async def run(self, line: Sequence[str], environment: Mapping[str, str], stop_s: float) -> AsyncIterator[object]:
        """Run the daemon during the context."""
        world = self._world
        self._daemon = command(world, world.scheduler.process.host, line[line.index("daemon") :], environment)
        try:
            yield self
        finally:
            stop(world, self._daemon, stop_s)

    async def wait_for(self, timeout_s: float) -> int | None:
        """Return the daemon's exit code after this time, if it has one."""
        await asyncio.sleep(timeout_s)
        return self._daemon.code
