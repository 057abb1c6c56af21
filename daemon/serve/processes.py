"""Start each child under a `keeper` process, which kills all its descendants when the child or this process ends."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import IO, Final

from ..runtime.threads import finish, within
from . import keeper
from .engine_output import Tail, find_cause
from .patience import WaitLimit

_POLL_S: Final = 0.1
_FOR_SERVE_ONLY: Final = ("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC")


def child_environment() -> dict[str, str]:
    """Return this process's environment without its own settings, which include tokens, and without systemd's."""
    return {
        name: value
        for name, value in os.environ.items()
        if name == "PATCHSWARM_DEBUG" or not (name.startswith("PATCHSWARM_") or name in _FOR_SERVE_ONLY)
    }


def describe_exit(code: int) -> str:
    """Say how a command ended, from its keeper's exit code."""
    with contextlib.suppress(ValueError):
        if not 0 <= code <= 128:
            return f"was killed by {signal.Signals(-code if code < 0 else code - 128).name}"
    return f"exited with code {code}"


class Process:
    """A running command."""

    def __init__(self, child: subprocess.Popen[bytes]) -> None:
        self._keeper = child
        self._tail = Tail(child.stdout, child.stderr) if child.stdout and child.stderr else None

    async def cause(self, secrets: Iterable[str] = ()) -> str:
        """Return the error line in the output of a command that was run with `tail`, or ""."""
        if self._tail is None:
            return ""
        if self._keeper.poll() is not None:
            await self.drain()
        return await asyncio.to_thread(find_cause, self._tail.text(), secrets)

    async def drain(self) -> None:
        """Pass on the last output of a command that has ended."""
        if self._tail is not None:
            await asyncio.to_thread(self._tail.drain)

    def reload(self) -> None:
        """Send SIGHUP to the command."""
        self._keeper.send_signal(signal.SIGHUP)

    async def wait(self) -> int:
        """Return the command's exit code once all of its processes have ended."""
        while (code := self._keeper.poll()) is None:  # noqa: ASYNC110 -- gVisor and old kernels have no pidfd
            await asyncio.sleep(_POLL_S)
        return code

    async def wait_for(self, timeout_s: float) -> int | None:
        """Like `wait`, but return None after this time."""
        return await within(timeout_s, self.wait())


class Processes:
    """Starts all children of this process. If a keeper is killed, this process adopts its orphans and kills them."""

    def __init__(self) -> None:
        keeper.adopt_orphans()
        self._spared = keeper.children()
        """The children that are not orphans: the keepers, and any that a shell started before it ran `exec`."""

    def reap_beside(self, pid: int) -> None:
        """Reap the orphans that have ended. `pid` is a child that the caller has started, and is never killed here."""
        self._spared.add(pid)
        with contextlib.suppress(ChildProcessError):
            ended = os.WEXITED | os.WNOHANG | os.WNOWAIT
            while (child := os.waitid(os.P_ALL, 0, ended)) and child.si_pid not in self._spared:
                os.waitpid(child.si_pid, 0)

    @contextlib.asynccontextmanager
    async def run(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        stop_s: float,
        stdout: IO[bytes] | None = None,
        stderr: IO[bytes] | None = None,
        tail: bool = False,
    ) -> AsyncIterator[Process]:
        """Run a command during the context. Leaving sends it SIGTERM, and SIGKILL after `stop_s`.

        With `tail`, its output passes through this process, which keeps the end of it for `Process.cause`.
        """
        child = subprocess.Popen(  # noqa: S603, ASYNC220 -- the event loop's own child watcher would race with `_end`
            [sys.executable, "-I", "-S", keeper.__file__, str(stop_s), *command],
            env={"PYTHONUNBUFFERED": "1", **environment} if tail else environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if tail else stdout,
            stderr=subprocess.PIPE if tail else stderr,
            start_new_session=True,  # Ctrl-C must reach only this process, which stops its children in order
        )
        self._spared.add(child.pid)
        process = Process(child)
        try:
            yield process
        finally:
            await finish(self._end(child, process))

    async def _end(self, child: subprocess.Popen[bytes], process: Process) -> None:
        child.terminate()
        patience, stuck = WaitLimit(), "a process survives SIGKILL, as in a hung GPU driver or mount; reboot this host"
        while (code := await process.wait_for(1.0)) is None:
            patience.note(stuck)
        self._spared.discard(child.pid)
        assert child.stdin is not None
        child.stdin.close()
        while code < 0 and keeper.kill_children(self._spared):
            patience.note(stuck)
            await asyncio.sleep(_POLL_S / 10)
        await process.drain()
