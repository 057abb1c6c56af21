"""Run a private cluster on loopback: a head, and one host that is `patchswarm serve` with its defaults."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp

from ...storage.checkpoint.reader import Source
from ..client.aio_client import AsyncClient
from ..config.home import Home
from ..errors import DaemonError
from ..ipc.engine_settings import Declarable
from ..ipc.errors import LocalError
from ..ipc.schemas import PublishProgress
from ..runtime.threads import finish
from ..serve import daemon, engine
from ..serve.engine_command import HOST
from ..serve.processes import Process, Processes, child_environment
from . import head_home
from .host import POLL_S, Host, last_error
from .steps import Steps
from .workspace import temporary_folder

_STREAM: Final = "check"
_SITE: Final = "check"
_SHORT_PATH: Final = Path("/tmp")  # noqa: S108 -- it gets a private folder; a socket's path has at most 107 bytes
_STOP_S: Final = engine.STOP_S + daemon.STOP_S + 10


class Cluster:
    """The processes of one check. They write to `log`, and `show` gets the details of the progress."""

    def __init__(self, processes: Processes, folder: Path, source: Source, show: Callable[[str], None]) -> None:
        self.log = folder / "check.log"
        self.version = 0
        """The latest version."""
        self._processes, self._folder, self._source, self._show = processes, folder, source, show
        self._sockets, self._token = folder, ""

    @contextlib.asynccontextmanager
    async def head(self, engine_settings: Declarable | None = None) -> AsyncIterator[None]:
        """Run the head, with the model as version 1. Raises DaemonError."""
        with engine.reserve_port(0) as port, temporary_folder(_SHORT_PATH) as sockets:
            self._sockets, home = sockets, Home(self._folder / "head")
            socket = sockets / "head.sock"
            self._token = head_home.create(home, _SITE, f"{HOST}:{port}", socket)
            async with self._run("daemon", "--home", home.root) as process, AsyncClient(socket) as client:
                while await process.wait_for(POLL_S) is None:
                    with contextlib.suppress(LocalError):
                        await client.streams()
                        break
                else:
                    raise DaemonError(f"the head did not start: {last_error(self.log)}")
                base = await client.publish(
                    self._source.directory,
                    stream=_STREAM,
                    base=True,
                    progress=self._progress,
                    engine_settings=engine_settings,
                )
                self.version = base.version
                yield

    async def publish(self, steps: int) -> int:
        """Publish the model after `steps` synthetic steps, and return the version."""
        cancelled = threading.Event()

        def progress(done: PublishProgress) -> None:
            if cancelled.is_set():
                raise InterruptedError
            self._progress(done)

        publish = partial(Steps(self._source, steps).publish, self._sockets / "head.sock", _STREAM, progress)
        self.version = (await finish(asyncio.to_thread(publish), cancelled.set)).version
        return self.version

    @contextlib.asynccontextmanager
    async def host(self, arguments: Sequence[str], keys: Sequence[str], timeout_s: float) -> AsyncIterator[Host]:
        """Run `serve` with these extra arguments, and yield once it serves the latest version. Raises DaemonError."""
        headers = {"Authorization": f"Bearer {keys[0]}"} if keys else {}
        with engine.reserve_port(0) as port:
            options = {
                "home": self._folder / "host",
                "socket": self._sockets / "host.sock",
                "base": self._source.directory,
                "site": _SITE,
                "stream": _STREAM,
                "listen": "",
                "gateway-listen": f"{HOST}:{port}",
                "max-starts": 1,
                "start-timeout": f"{timeout_s:f}s",
            }
            words = [word for name, value in options.items() for word in (f"--{name}", value)]
            async with (
                self._run("serve", "--full-delta-check", *words, *arguments) as process,
                aiohttp.ClientSession(f"http://{HOST}:{port}", headers=headers) as session,
            ):
                host = Host(process, session, self.log, timeout_s, self._show)
                await host.started(self.version)
                yield host

    @contextlib.asynccontextmanager
    async def _run(self, *arguments: object) -> AsyncIterator[Process]:
        line = [sys.executable, "-P", "-m", "patchswarm.daemon", *map(str, arguments)]
        environment = child_environment() | {"PATCHSWARM_JOIN_TOKEN": self._token}
        with self.log.open("ab") as log:
            async with self._processes.run(line, environment, stop_s=_STOP_S, stdout=log, stderr=log) as process:
                yield process

    def _progress(self, done: PublishProgress) -> None:
        self._show(f"publishing, {done.done_bytes / max(done.total_bytes, 1):.0%}")
