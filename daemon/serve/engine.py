"""Start the engine on the current version, hand it to the gateway, and start it again when that is needed."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import aiohttp
import structlog

from ...protocol.backoff import doubled
from ..client.aio_client import AsyncClient, AsyncLease
from ..client.errors import LocalError
from ..config.units import format_duration
from ..errors import BadInputError, DaemonError, Exit, InUseError
from ..gateway.drivers.base import EngineGoneError
from ..gateway.update.loader import VersionRefusedError
from ..gateway.update.startup_files import StartupFiles
from ..gateway.update.supervised import SupervisedUpdater
from ..runtime.threads import finish
from . import keeper, model_folder
from .engine_command import HOST, EngineCommand
from .nodes.others import OtherNodes
from .processes import Process, Processes, describe_exit
from .weights import Bars, lease_current

T = TypeVar("T")
_log: Final = structlog.get_logger(__name__)

STOP_S: Final = 15.0
_POLL_S: Final = 0.25
_HEALTH_S: Final = 60.0
_RESTART_S: Final = 1.0
_MAX_RESTART_S: Final = 60.0
_STABLE_S: Final = 600.0
"""An engine that has served for this long is restarted without the delay that earlier failures have built up."""
_PROGRESS_S: Final = 5.0
_HOPELESS: Final = (2, keeper.CANNOT_RUN)
"""Exit codes that another start would repeat. Both engines' argument parsers exit with 2."""


class EngineStartError(DaemonError):
    """The engine cannot start."""

    exit = Exit.ENGINE
    remedy = "the engine's output has the cause"


@dataclass(frozen=True, kw_only=True)
class EngineSettings:
    """What to start, and when to give up."""

    command: EngineCommand
    stream: str
    port: int
    """0 for any."""
    max_starts: int
    start_timeout_s: float
    hung_s: float
    """How long a running engine may serve nothing."""


@dataclass(frozen=True)
class _End:
    """Why one engine process is gone. `planned`: a version needed a new one."""

    why: str
    planned: bool = False
    hopeless: bool = False
    remedy: str = EngineStartError.remedy


@contextlib.contextmanager
def reserve_port(port: int) -> Iterator[int]:
    """Keep a loopback port from being handed out while the engine is down. The engine can still bind it."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            holder.bind((HOST, port))
        except OSError as error:
            raise InUseError(f"{HOST}:{port}: {error.strerror}", remedy="choose another --engine-port") from None
        yield holder.getsockname()[1]


class EngineSupervisor:
    """Runs one engine on `port`, from `folder`. `report` gets a line on what is happening."""

    def __init__(
        self,
        settings: EngineSettings,
        processes: Processes,
        client: AsyncClient,
        updater: SupervisedUpdater,
        folder: Path,
        port: int,
        report: Callable[[str], None],
        bars: Bars | None,
        others: OtherNodes | None = None,
    ) -> None:
        self._others = others or OtherNodes()
        self._settings, self._processes, self._client, self._updater = settings, processes, client, updater
        self._folder, self._port, self._report, self._bars = folder, port, report, bars
        self._serving_since_s: float | None = None
        self._told = ""
        self._next_progress_s = 0.0

    async def run(self, stopping: asyncio.Event) -> None:
        """Keep an engine running until cancelled, or until it ends during `stopping`. Raises EngineStartError."""
        failures = failed_starts = 0
        while True:
            end = await self._run_once()
            if stopping.is_set():
                return
            since_s = self._serving_since_s
            failed_starts = failed_starts + 1 if since_s is None and not end.planned else 0
            if end.hopeless:
                raise EngineStartError(f"{self._settings.command.kind} cannot start: {end.why}")
            if failed_starts >= self._settings.max_starts:
                times = "" if failed_starts == 1 else f" {failed_starts} times in a row"
                raise EngineStartError(
                    f"{self._settings.command.kind} failed to start{times}: {end.why}", remedy=end.remedy
                )
            if not end.planned:
                failures = 1 if since_s is not None and time.monotonic() - since_s > _STABLE_S else failures + 1
                delay_s = doubled(_RESTART_S, failures - 1, _MAX_RESTART_S)
                _log.warning("restarting the engine", reason=end.why, delay_s=delay_s)
                await asyncio.sleep(delay_s)

    async def _run_once(self) -> _End:
        command, self._serving_since_s = self._settings.command, None
        async with contextlib.AsyncExitStack() as stack:
            holds = contextlib.AsyncExitStack()
            stack.push_async_callback(_release, holds)  # after the engine has stopped reading
            current = partial(lease_current, self._client, self._settings.stream, tell=self._tell, bars=self._bars)
            lease = await self._others.lease(current, holds, self._tell)
            try:
                await finish(asyncio.to_thread(model_folder.fill, self._folder, lease.path))
                files = await asyncio.to_thread(StartupFiles, self._folder)
            except BadInputError as error:
                raise _unfit(lease, error) from None
            except OSError as error:
                return _End(f"version {lease.version} could not be copied to {self._folder}: {error}")
            self._tell(f"starting {command.kind} on version {lease.version}")
            line = command.line(self._others.folder(self._folder), self._port)
            own = self._processes.run(line, command.environment(), stop_s=STOP_S)
            process = await stack.enter_async_context(self._others.beside(own, lease))
            end = await _first(self._other_node(), self._exit_of(process), self._attend(lease, files, holds))
            self._tell(f"stopping {command.kind}: {end.why}")
            return end

    async def _exit_of(self, process: Process) -> _End:
        code = await process.wait()
        return _End(f"it {describe_exit(code)}", hopeless=code in _HOPELESS and self._serving_since_s is None)

    async def _other_node(self) -> _End:
        end = await self._others.ended()
        hopeless = end.code in _HOPELESS and self._serving_since_s is None
        return _End(end.why, planned=end.code is None, hopeless=hopeless)

    async def _attend(self, lease: AsyncLease, files: StartupFiles, holds: contextlib.AsyncExitStack) -> _End:
        """Hand the engine to the gateway once it is up, and return when it has to be replaced."""
        try:
            async with asyncio.timeout(self._settings.start_timeout_s):
                await self._wait_until_healthy()
                await self._updater.engine_started(lease, files, holds, path=self._updater.context.group.path_of(lease))
        except TimeoutError:
            return _End(
                f"it was not ready within {format_duration(self._settings.start_timeout_s)}",
                remedy="raise --start-timeout",
            )
        except EngineGoneError as error:
            return _End(error.args[0])
        except VersionRefusedError as error:
            raise _unfit(lease, error) from None
        await _release(holds)
        if problem := self._updater.loader.plugin_problem:
            remedy = "install patchswarm in the engine's environment"
            _log.warning("every update will be a full reload", reason=problem, remedy=remedy)
        return await _first(self._outdated(), self._hung())

    async def _wait_until_healthy(self) -> None:
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_HEALTH_S)) as session:
            while True:
                with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                    async with session.get(f"http://{HOST}:{self._port}/health") as response:
                        if response.status == 200:
                            return
                await asyncio.sleep(_POLL_S)

    async def _outdated(self) -> _End:
        return _End(await self._updater.wait_outdated(), planned=True)

    async def _hung(self) -> _End:
        fine_s = time.monotonic()
        self._told = ""
        while True:
            if not (trouble := self._updater.trouble):
                fine_s = time.monotonic()
            elif time.monotonic() - fine_s > self._settings.hung_s:
                return _End(f"it has served nothing for {format_duration(self._settings.hung_s)}: {trouble}")
            if served := self._updater.served:
                self._serving_since_s = self._serving_since_s or time.monotonic()
            if (text := f"serving version {served.version}" if served else trouble) not in {"", self._told}:
                self._told = text
                self._report(text)
            await asyncio.sleep(_POLL_S)

    def _tell(self, text: str, is_progress: bool = False) -> None:
        """Say why nothing is served: to clients, to the service manager and in the log."""
        now_s = time.monotonic()
        if text == self._told or (is_progress and now_s < self._next_progress_s):
            return
        self._told = text
        self._updater.engine_stopped(text)
        self._report(text)
        if is_progress:
            self._next_progress_s = now_s + _PROGRESS_S
        if not (is_progress and self._bars):
            _log.info(text)


def _unfit(lease: AsyncLease, error: DaemonError) -> EngineStartError:
    problem = f"no engine can start on version {lease.version} of {lease.info.stream}: {error.args[0]}"
    return EngineStartError(problem, remedy=error.remedy)


async def _release(holds: contextlib.AsyncExitStack) -> None:
    with contextlib.suppress(LocalError):  # nothing that was read under the lease is served
        await holds.aclose()


async def _first(*works: Coroutine[Any, Any, T]) -> T:
    """Return the result of the work that ends first, after the others have been cancelled."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return next(task for task in tasks if task in done).result()
