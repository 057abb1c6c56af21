"""Keep a daemon running on the host's home, unless another process already runs one there."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import secrets
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

import structlog

from ...protocol.backoff import doubled
from ...protocol.gossip.formats import format_stream
from ...protocol.gossip.state import MAX_STREAMS
from ...storage import lookup
from ...storage.slots.disk.state import STATE_NAME
from ..client.aio_client import AsyncClient
from ..config.home import Home
from ..config.schema import Config
from ..errors import DaemonError, Exit, HomeError, InUseError, UnreachableError
from ..gateway.update.discovery import matching
from ..ipc.errors import ConnectionLostError, LocalError, NotRunningError
from ..ipc.fleet import Registration
from ..runtime import home_holder
from .base import Repository
from .patience import LIMIT_S, WaitLimit
from .processes import Process, Processes, child_environment, describe_exit

_log: Final = structlog.get_logger(__name__)

STOP_S: Final = 10.0
_POLL_S: Final = 1.0
_TAKE_OVER_S: Final = 15.0
"""How long another process's daemon must be gone before ours starts, so that systemd can restart that one first."""
_LEAVE_S: Final = 5.0
"""How long `leave` gets to lock the home after it has stopped the daemon."""
_HUNG_S: Final = 300.0
_FROZEN_S: Final = 60.0
"""A daemon that has answered, and then leaves two calls in a row unanswered, is replaced."""
_MAX_RESTART_S: Final = 30.0
_FIRST_STARTS: Final = 5
"""`serve` gives up after this many starts of a daemon that has never answered."""
_PERMANENT: Final[dict[int, type[DaemonError]]] = {Exit.HOME: HomeError, Exit.IN_USE: InUseError}
_SILENT_S: Final = 2.0
"""At shutdown, `serve` stops waiting for a daemon that is silent for this long. The daemon still drains its tunnels."""
_TUNNEL_POLL_S: Final = 0.05


class DaemonSupervisor:
    """Runs the daemon of `home`. `base` is the base checkpoint of `stream`, or of its format `format_name`."""

    def __init__(
        self,
        processes: Processes,
        client: AsyncClient,
        home: Home,
        stream: str,
        base: Path | Repository | None,
        *,
        as_json: bool,
        format_name: str = "",
    ) -> None:
        self._processes, self._client, self._home = processes, client, home
        self._base = base
        self._streams = [format_stream(stream, format_name), stream] if format_name else [stream]
        """The streams that may hold the model.

        The base is offered to each, and the daemon checks it against the hashes.
        """
        self._options = ["--home", str(home.root), *(["--json"] if as_json else [])]
        self._process: Process | None = None
        self._has_answered, self._silence = False, WaitLimit()
        self.has_base = asyncio.Event()
        """Set once the daemon can start, because the base model is downloaded or not needed."""

    def reload(self) -> None:
        """Have our own daemon read config.toml again."""
        if self._process is not None:
            self._process.reload()

    async def run(self) -> None:
        """Restart the daemon until the host has left the cluster. Raises DaemonError if it cannot start."""
        failures = 0
        while True:
            await self._wait_until_free()
            if not self._home.is_initialised():
                _log.info("this host has left the cluster")
                return
            if isinstance(self._base, Repository):
                self._base = await self._base.download(self._processes, is_needed=not self._has_version())
                self._silence.note("")
                continue
            self.has_base.set()
            began_s = time.monotonic()
            code = await self._run_once()
            if _is_locked(self._home) or not self._home.is_initialised():
                continue  # another serve was faster, or `leave` is at work
            if code in _PERMANENT:
                raise _PERMANENT[code]("the daemon cannot start", remedy="its error is above")
            failures = failures + 1 if time.monotonic() - began_s < _HUNG_S else 1
            delay_s = _LEAVE_S if code == Exit.OK else doubled(0.5, failures - 1, _MAX_RESTART_S)
            why = "does not answer" if code is None else describe_exit(code)
            if not self._has_answered and failures >= _FIRST_STARTS:
                raise UnreachableError(f"the daemon failed to start {failures} times: it {why}", remedy="see its log")
            _log.warning("restarting the daemon", reason=f"it {why}", delay_s=delay_s)
            await asyncio.sleep(delay_s)

    def _has_version(self) -> bool:
        """Return whether the stream already has a slot on disk, so that the daemon needs no base checkpoint."""
        slots = Config.load(self._home).storage.slot_dir
        return any(any(lookup.glob(slots / each, f"*/{STATE_NAME}")) for each in self._streams)

    async def _wait_until_free(self) -> None:
        if not _is_locked(self._home):
            return
        tell_of_foreign_daemon(self._streams[0], self._base)
        self.has_base.set()
        seen_s = here_s = time.monotonic()
        while time.monotonic() - seen_s < _TAKE_OVER_S and self._home.is_initialised():
            await asyncio.sleep(_POLL_S)
            if await self._answers():
                seen_s = here_s = time.monotonic()
            elif _is_locked(self._home):
                holder = await asyncio.to_thread(home_holder.refuse_if_elsewhere, self._home.root)
                seen_s = time.monotonic()
                if holder and holder.is_here:
                    here_s = seen_s
                elif seen_s - here_s > _HUNG_S:  # an earlier release, or a dead machine whose lock the server keeps
                    where = holder.machine if holder else "another machine"
                    raise home_holder.ElsewhereError(
                        f"{self._home.root}: locked by a process that does not answer here, probably on {where}"
                    )

    async def _run_once(self) -> int | None:
        """Return the daemon's exit code, or None if it hung."""
        base = [word for each in self._streams if self._base for word in ("--base", f"{each}={self._base}")]
        line = [sys.executable, "-P", "-m", "patchswarm.daemon", "daemon", *self._options, *base]
        async with self._processes.run(line, child_environment(), stop_s=STOP_S) as process:
            left_s, asked_s = LIMIT_S, time.monotonic()  # a start may rebuild the catalog
            try:
                while (code := await process.wait_for(_POLL_S)) is None:
                    if await self._answers():
                        left_s, self._process = _FROZEN_S, process
                    else:  # a longer gap was a stall of this process
                        left_s -= min(time.monotonic() - asked_s, _FROZEN_S / 2)
                    if left_s <= 0 and self._has_answered:
                        break
                    asked_s = time.monotonic()
            finally:
                self._process = None
        return code

    async def _answers(self) -> bool:
        """Return whether the daemon answers. Raises GaveUpError if its first answer takes too long.

        Later silences do not raise, because an engine or a trainer may be running by then.
        """
        try:
            await self._client.streams()
        except LocalError as error:
            if not self._has_answered:
                self._silence.note(f"the daemon of {self._home.root} does not answer ({error.detail})")
            return self._has_answered and not isinstance(error, NotRunningError | ConnectionLostError)
        self._has_answered = True
        return True


async def keep_following(
    client: AsyncClient, streams: list[str], patterns: Collection[str] = (), model: str = ""
) -> None:
    """Keep the daemon following `streams`, and those that match `patterns`, until cancelled.

    A node above rank 0 has no gateway that registers them.
    """
    name, matched = f"node-{secrets.token_hex(8)}", list[str]()
    while True:
        with contextlib.suppress(LocalError):  # the daemon is restarting, or is of a release that follows a fixed list
            matched = await matching(client, patterns, matched, model)
        with contextlib.suppress(LocalError):
            await client.register_gateway(name, Registration(worker=True, holds=[*streams, *matched][:MAX_STREAMS]))
        await asyncio.sleep(_POLL_S)


def tell_of_foreign_daemon(stream: str, base: Path | Repository | None) -> None:
    """Log that `serve` uses a daemon that it did not start, and warn that `--base` then has no effect."""
    _log.info("using a daemon that runs already")
    if base is not None:
        _log.warning(
            "--base has no effect on a daemon that is already running",
            remedy=f"set stream.{stream}.base in its config.toml",
        )


def _is_locked(home: Home) -> bool:
    try:
        with home.lock_file.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        pass  # the daemon says what is wrong with its home
    return False


async def until_tunneled(daemon: AsyncClient) -> None:
    """Wait until the daemon's tunnels have delivered the stopped gateways' last responses, or the daemon is gone."""
    with contextlib.suppress(LocalError, TimeoutError):
        while True:
            async with asyncio.timeout(_SILENT_S):
                if not (await daemon.node()).draining_gateways:
                    return
            await asyncio.sleep(_TUNNEL_POLL_S)
