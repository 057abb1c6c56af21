"""Keep a program running as a service manager does, and make it fail."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from local_fleet import CommandError
from measuring.processes import children

from .relay import Address, dial

NOTICE_S: Final = 30.0
"""How long a process lives after SIGTERM."""
_RESTART_S: Final = 0.5
_START_S: Final = 240.0


class Process:
    """One program, which listens at `address` once it has started.

    `exits` holds the exit code of each end after that, unless a fault of its own has caused it. One that outlives its
    children is killed, and that counts too.
    """

    def __init__(
        self, line: Sequence[object], log: Path, environment: Mapping[str, str], address: Address | None
    ) -> None:
        self.log = log
        self.exits: list[int] = []
        self._line, self._environment = [str(each) for each in line], environment
        self._process: asyncio.subprocess.Process | None = None
        self._keeper: asyncio.Task[None] | None = None
        self._faulty = asyncio.Lock()
        self._address, self._is_up = address, asyncio.Event()

    async def start(self) -> None:
        """Start it, and start it again whenever it ends by itself."""
        self._is_up.clear()
        with self.log.open("a") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._line, stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment
            )
        self._keeper = asyncio.create_task(self._keep(self._process))

    async def _keep(self, process: asyncio.subprocess.Process) -> None:
        was_up = self._address is None
        while self._address is not None and not was_up and process.returncode is None:
            await asyncio.sleep(0.1)
            with contextlib.suppress(OSError):
                (await dial(self._address))[1].close()
                was_up = True
        if was_up:
            self._is_up.set()
        code = await process.wait()
        async with self._faulty:
            if process is self._process:
                self.exits += [code] if was_up else []  # route does not start without its daemon
                await asyncio.sleep(_RESTART_S)
                await self.start()

    async def until_up(self) -> None:
        """Wait until it listens. Raises CommandError."""
        try:
            await asyncio.wait_for(self._is_up.wait(), _START_S)
        except TimeoutError:
            raise CommandError(f"{self.log.stem} did not start:\n{self.log.read_text()[-4000:]}") from None

    async def close(self) -> None:
        """End it for good, also in the middle of a fault."""
        if self._keeper:
            self._keeper.cancel()
        self._signal(signal.SIGKILL, of_children=True)
        self._signal(signal.SIGKILL)
        if self._process:
            await self._process.wait()

    async def fail(self, way: str, for_s: float, *, of_children: bool = False) -> None:
        """Fail in one of the schedule's ways, until it listens again. The death of its children must end it too."""
        if way == "freeze":
            async with self.frozen(of_children=of_children):
                await asyncio.sleep(for_s)
            return
        async with self._faulty:
            assert self._process is not None
            self._signal(signal.SIGTERM if way == "SIGTERM" else signal.SIGKILL, of_children=of_children)
            try:
                await asyncio.wait_for(self._process.wait(), NOTICE_S)
            except TimeoutError:
                self.exits += [-signal.SIGKILL] if of_children else []
            self._signal(signal.SIGKILL)
            await self._process.wait()
            await asyncio.sleep(for_s)
            await self.start()
        await self.until_up()

    @contextlib.asynccontextmanager
    async def frozen(self, *, of_children: bool = False) -> AsyncIterator[None]:
        """Stop it with SIGSTOP for the duration of the context."""
        async with self._faulty:
            self._signal(signal.SIGSTOP, of_children=of_children)
            try:
                yield
            finally:
                self._signal(signal.SIGCONT, of_children=of_children)

    def _signal(self, number: signal.Signals, *, of_children: bool = False) -> None:
        if self._process and self._process.returncode is None:
            for pid in children(self._process.pid) if of_children else [self._process.pid]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
