"""Start child processes under a keeper, so that nothing is left of them however they or this process end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import IO, Final

from ..runtime.threads import finish
from . import keeper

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

    def reload(self) -> None:
        """Send it SIGHUP."""
        self._keeper.send_signal(signal.SIGHUP)

    async def wait(self) -> int:
        """Return its exit code once all of its processes have ended."""
        while (code := self._keeper.poll()) is None:  # noqa: ASYNC110 -- gVisor and old kernels have no pidfd
            await asyncio.sleep(_POLL_S)
        return code

    async def wait_for(self, timeout_s: float) -> int | None:
        """Like `wait`, but return None after this time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await self.wait()
        return None


class Processes:
    """Starts all children of this process. If a keeper is killed, its orphans come here and are killed too."""

    def __init__(self) -> None:
        keeper.adopt_orphans()
        self._spared = keeper.children()
        """The keepers, and children that a shell started before it became this process."""

    @contextlib.asynccontextmanager
    async def run(
        self, command: Sequence[str], environment: Mapping[str, str], *, stop_s: float, stdout: IO[bytes] | None = None
    ) -> AsyncIterator[Process]:
        """Run a command during the context. Leaving sends it SIGTERM, and SIGKILL after `stop_s`."""
        child = subprocess.Popen(  # noqa: S603, ASYNC220 -- the event loop's own child watcher would race with `_end`
            [sys.executable, "-I", "-S", keeper.__file__, str(stop_s), *command],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=stdout,
            start_new_session=True,  # Ctrl-C must reach only this process, which stops its children in order
        )
        self._spared.add(child.pid)
        try:
            yield Process(child)
        finally:
            await finish(self._end(child))

    async def _end(self, child: subprocess.Popen[bytes]) -> None:
        child.terminate()
        code = await Process(child).wait()
        self._spared.discard(child.pid)
        assert child.stdin is not None
        child.stdin.close()
        while code < 0 and keeper.kill_children(self._spared):  # noqa: ASYNC110 -- as above
            await asyncio.sleep(_POLL_S / 10)
