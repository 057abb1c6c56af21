"""Start the engine on a version, hand it to the gateway, and start it again when that is needed."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import aiohttp
import structlog

from ...protocol.backoff import doubled
from ..client.aio_client import AsyncClient, AsyncLease
from ..config.units import format_duration
from ..errors import BadInputError, DaemonError, Exit, InUseError
from ..gateway.drivers.base import EngineGoneError
from ..gateway.update.loader import ForbiddenSetupError, PartlyLoadedError, VersionRefusedError
from ..gateway.update.startup_files import StartupFiles
from ..gateway.update.supervised import SupervisedUpdater
from ..gateway.update.turns import POLL_S as TURN_POLL_S
from ..gateway.version_policy import Applied
from ..ipc.engine_settings import declaration_of
from ..ipc.errors import LocalError
from ..runtime.threads import finish, first
from ..telemetry.phases import PhaseLog
from . import keeper, model_folder
from .adapter_room import AdapterRoom
from .declared import DeclaredStarts
from .engine_command import HOST, EngineCommand
from .older_copy import OlderCopy
from .other_nodes import NodeEnd, OtherNodes
from .processes import Process, Processes, describe_exit
from .starts import Failure, HostBrokenError, Starts
from .version_choice import VersionChoice, version_of
from .weights import Bars, release

_log: Final = structlog.get_logger(__name__)

STOP_S: Final = 15.0
_POLL_S: Final = 0.25
_HEALTH_S: Final = 60.0
_RESTART_S: Final = 1.0
_MAX_RESTART_S: Final = 60.0
_STABLE_S: Final = 600.0
"""After an engine has served for this long, the delay before a restart goes back to its minimum."""
_PROGRESS_S: Final = 5.0
_HOPELESS: Final = (2, keeper.CANNOT_RUN)
"""Exit codes that another start would only repeat. Both engines' argument parsers exit with 2."""


class EngineStartError(DaemonError):
    """The engine cannot start."""

    exit = Exit.ENGINE
    remedy = "the engine's output has the cause"


@dataclass(frozen=True, kw_only=True)
class SupervisorSettings:
    """The engine's command, and the limits on its starts."""

    command: EngineCommand
    stream: str
    port: int
    """The engine's port, or 0 to choose a free one."""
    max_starts: int
    start_timeout_s: float
    hung_s: float
    """How long a running engine may fail to serve before it is restarted."""
    adapters: int = 0
    """How many adapters the engine may have to serve."""


@dataclass(frozen=True)
class _End:
    """Why an engine process has ended.

    A `planned` end does not count as a failure: a version needed a restart, or another node has left.
    """

    why: str
    planned: bool = False
    code: int | None = None
    cause: str = ""
    """The error line in the engine's output."""
    refused: bool = False
    """A check found that the version does not fit, and `why` names the version."""
    remedy: str = EngineStartError.remedy
    is_remote: bool = False
    partly_loaded: bool = False
    """The engine loaded only a part of the model. Its options may be at fault, and then no newer version helps."""

    @classmethod
    def of(cls, end: NodeEnd) -> _End:
        return cls(end.why, planned=end.code is None, code=end.code, cause=end.cause, is_remote=True)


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
    """Runs and restarts one engine on `port`, from `folder`. `report` receives status lines for systemd."""

    def __init__(
        self,
        settings: SupervisorSettings,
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
        self._phases = PhaseLog(_log.info)
        self._has_come_up = False
        self._next_progress_s = 0.0
        self._restart_cause = ""
        self._starts = Starts(settings.max_starts)
        self._declared = DeclaredStarts(settings.command.kind)
        self._room = AdapterRoom(settings.command.kind, settings.adapters)
        updater.adapters.rank_obstacle = lambda rank: self._room.obstacle(
            rank, updater.adapters.ranks.values(), self._fixed, time.monotonic()
        )
        self._excused: tuple[Applied, _End] | None = None
        """The version and the outcome of the last start, if it failed and the added options may be the cause."""
        self._is_up = False
        self._copy = OlderCopy(processes, client, settings.stream, folder, self._tell)
        self._choice = VersionChoice(
            self._starts,
            client,
            settings.stream,
            updater,
            self._copy,
            self._tell,
            bars,
            self._others,
            settings.command.has_plugin,
        )

    async def run(self, stopping: asyncio.Event) -> None:
        """Keep an engine running until cancelled, or until it ends during `stopping`. Raises EngineStartError."""
        failures, end = 0, _End("")
        async with self._copy:
            while not self._starts.gives_up:
                self._serving_since_s = None
                try:
                    end = await self._run_once()
                except HostBrokenError:
                    break
                if stopping.is_set():
                    return
                since_s: float | None = self._serving_since_s
                if not (end.planned or self._starts.gives_up):
                    is_versions = since_s is None and not self._starts.blames_host  # `Starts` has its own delays
                    is_stable = since_s is not None and time.monotonic() - since_s > _STABLE_S
                    failures = 1 if is_stable or is_versions else failures + 1
                    delay_s = doubled(_RESTART_S, failures - 1, _MAX_RESTART_S)
                    if not is_versions:
                        _log.warning("restarting the engine", reason=end.why, delay_s=delay_s)
                    await asyncio.sleep(delay_s)
        count = self._starts.host_failures
        failed = "failed to start" + ("" if count == 1 else f" {count} times in a row")
        failed = "cannot start" if end.code in _HOPELESS else failed
        raise EngineStartError(f"{self._settings.command.kind} {failed}: {end.why}", remedy=end.remedy)

    async def _run_once(self) -> _End:
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._phases.end)
            holds = contextlib.AsyncExitStack()
            stack.push_async_callback(release, holds)  # after the engine has stopped reading
            lease = await self._choice.lease(holds)
            try:
                await self._choice.check(lease)
                await finish(asyncio.to_thread(model_folder.fill, self._folder, lease.path))
                files = await asyncio.to_thread(StartupFiles, self._folder)
            except (BadInputError, RecursionError) as error:
                end = _End(f"version {lease.version} cannot be loaded: {error.args[0]}", refused=True)
            except OSError as error:
                end = _End(f"version {lease.version} could not be copied to {self._folder}: {error}")
            else:
                end = await self._run_on(lease, files, holds, stack)
                excused, self._excused = self._excused, None
                if self._serving_since_s is None and not end.planned:
                    if self._blames_options(end):
                        self._excused = (
                            excused if excused and excused[0] == version_of(lease) else (version_of(lease), end)
                        )
                        return replace(end, planned=True)
                    if excused and excused[0] == version_of(lease):  # the model may not fit without the settings
                        end = excused[1]
            if self._serving_since_s is None and not end.planned:
                await self._choice.failed(self._failure(lease, end))
            elif not end.planned:
                self._choice.ended(self._failure(lease, end))
            return end

    def _blames_options(self, end: _End) -> bool:
        """Record a failed start, and return whether the next one will lack options that may be the reason."""
        cause, hopeless = end.cause or end.why, end.code in _HOPELESS
        suspects: list[tuple[AdapterRoom | DeclaredStarts, str]]
        suspects = [(self._room, "room for its adapters"), (self._declared, "the declared settings")]
        for trials, what in sorted(suspects, key=lambda each: not each[0].is_retry):
            if trials.failed(cause, hopeless=hopeless):
                _log.error(f"the engine did not start with {what}", flags=trials.flags(trials.added), reason=end.why)
                return True
        return False

    async def _run_on(
        self, lease: AsyncLease, files: StartupFiles, holds: contextlib.AsyncExitStack, stack: contextlib.AsyncExitStack
    ) -> _End:
        """Run the engine in `stack` until it has ended or has to be replaced."""
        command, self._is_up = await self._declared_command(), False
        cause, self._restart_cause = self._restart_cause, ""
        self._tell(f"starting {command.kind} on version {lease.version}" + (cause and f", because {cause}"))
        line = command.line(self._others.folder(self._folder), self._port)
        own = self._processes.run(line, command.environment(), stop_s=STOP_S, tail=True)
        process = await stack.enter_async_context(self._others.beside(own, lease))
        end = await first(
            self._other_node(), self._exit_of(process), self._redeclared(), self._attend(lease, files, holds)
        )
        self._tell(f"stopping {command.kind}: {end.why}", planned=end.planned)
        if not (end.planned or end.refused or end.is_remote) and (other := await self._others.suspect()):
            end = _End.of(other) if other.code is None else end  # our rank exits when another node is lost
        if not (end.planned or end.refused) and (cause := end.cause or await process.cause(command.keys)):
            is_fatal = end.code is not None and self._serving_since_s is None
            cause = cause.replace(f"{self._folder}/", "")
            end = replace(end, why=f"{end.why}{': ' if is_fatal else '; its last error was '}{cause}", cause=cause)
        return end

    @property
    def _fixed(self) -> frozenset[str]:
        return self._settings.command.fixed | self._others.fixed

    async def _declared_command(self) -> EngineCommand:
        """Return the command with the declared settings and the room for adapters, which the other nodes get too."""
        with contextlib.suppress(LocalError):
            await self._updater.context.model.look()
        command = self._settings.command.named(self._updater.context.model.view.main_stream)
        command = await asyncio.to_thread(command.loading, self._folder)
        await self._updater.adapters.survey()
        if added := self._declared.choose(self._updater.settings.declaration(), self._fixed, time.monotonic()):
            _log.info("adding the stream's engine settings", flags=self._declared.flags(added))
        self._others.engine_settings = declaration_of(added).encode()
        if room := self._room.choose(self._updater.adapters.ranks.values(), self._fixed, time.monotonic()):
            _log.info("adding room for adapters", flags=self._room.flags(room))
        self._others.adapter_room = tuple((name, int(value)) for name, value in room.items())
        return command.declaring(added).with_room(room)

    async def _redeclared(self) -> _End:
        """Wait until the declared settings or an adapter's rank require a restart, and the engine may stop."""
        check, declared = self._updater.settings, self._declared
        while True:
            declaration, actual = check.declaration(), check.actual if self._is_up else None
            check.note = declared.problem(declaration, self._fixed)
            check.started_with = declaration if declared.covers(declaration, self._fixed) else None
            flags = "" if actual is None else declared.change(declaration, self._fixed, actual, time.monotonic())
            rank = self._room.change(self._updater.adapters.ranks.values(), self._fixed, time.monotonic())
            if self._is_up and await self._updater.may_restart_with(flags, rank):
                why = (
                    f"an adapter needs a restart with {rank}"
                    if rank
                    else f"the stream's engine settings need a restart with {flags}"
                )
                self._restart_cause = why
                await self._updater.gate.take_down(why, self._updater.switch.drain_s)
                return _End(why, planned=True)
            await asyncio.sleep(TURN_POLL_S if flags or rank else _POLL_S)

    def _failure(self, lease: AsyncLease, end: _End) -> Failure:
        why = re.sub(r"^it\b", self._settings.command.kind, end.why)
        return Failure(
            version=version_of(lease),
            why=why if end.refused else f"version {lease.version} cannot be loaded: {why}",
            certain=end.refused and not end.partly_loaded,
            hopeless=end.partly_loaded or end.code in _HOPELESS,
            unrunnable=end.code == keeper.CANNOT_RUN,
        )

    async def _exit_of(self, process: Process) -> _End:
        code = await process.wait()
        return _End(f"it {describe_exit(code)}", code=code)

    async def _other_node(self) -> _End:
        return _End.of(await self._others.ended())

    async def _attend(self, lease: AsyncLease, files: StartupFiles, holds: contextlib.AsyncExitStack) -> _End:
        """Hand the engine to the gateway once it is up, and return when it has to be replaced."""
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(self._settings.start_timeout_s):
                await self._wait_until_healthy()
                self._updater.limits.measured(time.monotonic() - began_s)
                kind = self._settings.command.kind
                self._tell(f"checking the weights in {kind} against version {lease.version}, to prepare for updates")
                await self._updater.engine_started(lease, files, holds, self._choice.least)
        except TimeoutError:
            return _End(
                f"it was not ready within {format_duration(self._settings.start_timeout_s)}",
                remedy="raise --start-timeout",
            )
        except EngineGoneError as error:
            return _End(error.args[0])
        except VersionRefusedError as error:
            # Once an engine has come up, a version's new config may be the cause instead of the flags.
            if isinstance(error, ForbiddenSetupError) and not self._has_come_up:
                why = (error.__cause__ or error).args[0]
                return _End(why, code=keeper.CANNOT_RUN, refused=True, remedy="")
            partly_loaded = isinstance(error, PartlyLoadedError)
            return _End(error.args[0], refused=True, remedy=error.remedy, partly_loaded=partly_loaded)
        self._phases.end()
        self._choice.came_up(lease, files)
        self._has_come_up = self._is_up = True
        await self._note_served()  # a newer version may take the engine down again at once
        await release(holds)
        if problem := self._updater.state.profile.plugin_problem:
            remedy = "use a supported release of the engine, with patchswarm in its environment"
            _log.warning("every update will be a full reload", reason=problem, remedy=remedy)
        return await first(self._outdated(), self._hung())

    async def _note_served(self) -> Applied | None:
        if served := self._updater.served:
            self._serving_since_s = self._serving_since_s or time.monotonic()
            self._declared.served(time.monotonic())
            self._room.served(time.monotonic())
            await self._choice.served(served)
        return served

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
            if not (trouble := self._updater.state.trouble):
                fine_s = time.monotonic()
            elif time.monotonic() - fine_s > self._settings.hung_s:
                return _End(f"it has served nothing for {format_duration(self._settings.hung_s)}: {trouble}")
            served = await self._note_served()
            if (text := f"serving version {served.version}" if served else trouble) not in {"", self._told}:
                self._told = text
                self._report(text)
            await asyncio.sleep(_POLL_S)

    def _tell(self, text: str, is_progress: bool = False, *, planned: bool = False) -> None:
        """Report why nothing is served to clients, to the service manager and in the log."""
        now_s = time.monotonic()
        if text == self._told or (is_progress and now_s < self._next_progress_s):
            return
        self._told = text
        self._updater.engine_stopped(text, planned=planned)
        self._report(text)
        if is_progress:
            self._next_progress_s = now_s + _PROGRESS_S
        if is_progress and self._bars:
            self._phases.end()
        else:
            self._phases.begin(text)
