"""Run a trainer's command beside a daemon, on a node that a scheduler such as Slurm has allocated to the job."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import structlog

from ...storage.cleaners import protected
from ...storage.errors import StorageError
from ..client.aio_client import AsyncClient
from ..client.daemon_address import SOCKET_NAME
from ..client.train_notes import noted
from ..config.home import Home
from ..errors import DaemonError, Exit, HomeError, LocalError, UnreachableError, reason
from ..ipc.messages import NO_JOB, HandOff, Stranded
from ..trainer.outage import HEAD_S, TRANSIENT, outage_limit_s
from ..trainer.transport.channel import Channel, NoChannelError
from .daemon import DaemonSupervisor
from .patience import WaitLimit, require_member
from .processes import Processes

_log: Final = structlog.get_logger(__name__)

_UNUSED_S: Final = 7 * 86400.0
_POLL_S: Final = 0.1
_ASK_EVERY_S: Final = 1.0
_PASSED_ON: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


class StrandedError(DaemonError):
    """The node stops although it may have the only copy of a version's part."""

    exit = Exit.TIMEOUT


@dataclass(frozen=True)
class Seat:
    """One task's locks on a daemon's home.

    A job's first task on a node owns the home and runs its daemon. It holds an exclusive lock on the file `owner`,
    which contains the job's name until other nodes have all of the job's versions. The job's other tasks on the node
    are guests, and each holds a shared lock on the file `guests`.
    """

    home: Home
    is_owner: bool
    owner: IO[str]
    guests: IO[str]


@contextlib.contextmanager
def seat_in(folder: Path, name: str, job: str, is_usable: Callable[[Home], bool]) -> Iterator[Seat]:
    """Hold the job's home in `folder`, or else the first free one whose name begins with `name`. Raises HomeError."""
    with contextlib.ExitStack() as files:

        def seat(number: int, *, is_owner: bool) -> Seat:
            owner, guests = ((folder / f"{name}-{number}.{kind}").open("a+") for kind in ("owner", "guests"))
            owner.seek(0)
            return Seat(Home.at(folder / f"{name}-{number}"), is_owner, *map(files.enter_context, (owner, guests)))

        def choose() -> Seat:
            for number in range(len(list(folder.glob(f"{name}-*.owner")))):
                each = seat(number, is_owner=False)
                if _is_held(each.owner) and each.owner.read() == job and _lock(each.guests, fcntl.LOCK_SH):
                    return each
            seats = (seat(number, is_owner=True) for number in itertools.count())
            each = next(
                each for each in seats if not (_is_held(each.owner) or _is_held(each.guests)) and is_usable(each.home)
            )
            fcntl.flock(each.owner, fcntl.LOCK_EX)
            each.owner.truncate(0)
            print(job, end="", file=each.owner, flush=True)
            os.fsync(each.owner.fileno())
            return each

        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if folder.stat().st_uid != os.geteuid() or folder.lstat().st_uid not in (0, os.geteuid()):
                raise HomeError(f"{folder}: belongs to another user; choose another --dir")
            files.enter_context(protected(folder))
            with (folder / "train.lock").open("a") as choosing:
                patience = WaitLimit()
                while not _lock(choosing, fcntl.LOCK_EX):
                    patience.note(f"another task holds the lock {choosing.name}")
                    time.sleep(_POLL_S)
                chosen = choose()
                _delete_unused(folder)
        except OSError as error:
            raise HomeError(f"{folder}: cannot keep homes here: {reason(error)}") from None
        if notes := files.enter_context(noted(chosen.home.root, job)):
            files.enter_context(protected(notes))
        else:
            _log.warning("cannot write to /tmp, so other processes need PATCHSWARM_HOME", home=str(chosen.home.root))
        yield chosen


def free_memory(home: Home) -> None:
    """Move a stopped daemon's share of the weights from RAM to disk, since the node's next job may need the RAM."""
    for share in filter(Path.is_symlink, home.root.glob("slots/.shares/*")):
        from ...storage.shares.baseline import leave_ram  # brings numba

        try:
            with home.lock():
                leave_ram(share)
        except (DaemonError, StorageError, OSError) as error:
            _log.warning(
                "could not move this node's share of the weights from RAM to disk", path=str(share), reason=str(error)
            )


def _delete_unused(folder: Path) -> None:
    """Delete the homes on which no version depends, and which no job has taken for a long time."""
    for owner in folder.glob("train-*.owner"):
        home, found = Home.at(owner.with_suffix("")), owner.stat()
        if not found.st_size and time.time() > found.st_mtime + _UNUSED_S and home.root.exists():
            with contextlib.suppress(DaemonError, OSError), home.lock():
                _log.info("deleting an unused home", home=str(home.root))
                home.root.rename(owner.with_suffix(".deleted"))  # so that a kill leaves no partly deleted home
    for path in folder.glob("train-*.deleted"):
        shutil.rmtree(path, ignore_errors=True)


def _lock(file: IO[str], kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_held(file: IO[str]) -> bool:
    is_free = _lock(file, fcntl.LOCK_EX)
    fcntl.flock(file, fcntl.LOCK_UN)
    return not is_free


class Training:
    """Runs one task of a job. While its command runs, that gets the signals, and the daemon stays up for it."""

    def __init__(self, seat: Seat, stream: str, command: Sequence[str], linger_s: float) -> None:
        self._seat = seat
        self._stream = stream
        self._command = command
        self._linger_s = linger_s
        self._socket = seat.home.root / SOCKET_NAME
        self._child: subprocess.Popen[bytes] | None = None
        self._stopped_by = 0

    async def run(self, *, as_json: bool) -> int:
        """Return the command's exit code. Raises DaemonError."""
        for number in _PASSED_ON:
            if signal.getsignal(number) is not signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, self._signalled, number)
        processes = Processes()
        if not self._seat.is_owner:
            return await self._run_command(processes)
        async with AsyncClient(self._socket) as client, asyncio.TaskGroup() as tasks:
            supervisor = DaemonSupervisor(processes, client, self._seat.home, self._stream, None, as_json=as_json)
            daemon = tasks.create_task(supervisor.run())
            code = await self._run_command(processes)
            while not (self._stopped_by or _lock(self._seat.guests, fcntl.LOCK_EX)):  # noqa: ASYNC110 - flock has no event
                await asyncio.sleep(_POLL_S)
            if self._child is not None and (problem := await self._hand_off()):
                remedy = "keep a rollout host or a mirror running, or raise --linger"
                if not code:
                    raise StrandedError(f"{problem}; its chunks stay in {self._seat.home.root}", remedy=remedy)
                _log.error(problem, home=str(self._seat.home.root), remedy=remedy)
            elif self._child is not None and not self._stopped_by:
                self._seat.owner.truncate(0)
            daemon.cancel()
        return code

    def _signalled(self, number: int) -> None:
        if self._child is None:
            self._stopped_by = number
        elif self._child.poll() is None:
            if number != signal.SIGINT or not _is_in_foreground():  # a terminal sends Ctrl-C to the command too
                self._child.send_signal(number)
        elif number == signal.SIGINT:  # a scheduler's repeated SIGTERM must not cut the hand-off short
            self._stopped_by = number

    async def _run_command(self, processes: Processes) -> int:
        await self._until_entered()
        if self._stopped_by:
            return 128 + self._stopped_by
        own = {"HOME": self._seat.home.root, "SOCKET": self._socket, "STREAM": self._stream}
        environment = os.environ | {f"PATCHSWARM_{name}": str(value) for name, value in own.items()}
        environment.pop("PATCHSWARM_JOIN_TOKEN", None)
        # Inherited descriptors stay open, because MPI launchers pass one.
        self._child = subprocess.Popen(self._command, env=environment, close_fds=False)  # noqa: S603, ASYNC220
        try:
            while (code := self._child.poll()) is None:
                processes.reap_beside(self._child.pid)
                await asyncio.sleep(_POLL_S)
        finally:
            self._child.terminate()
        return code if code >= 0 else 128 - code

    async def _until_entered(self) -> None:
        """Wait until the daemon runs and the head has assigned the job its number. Raises the head's refusal."""
        limit_s, until_s, patience = max(outage_limit_s(), HEAD_S), None, WaitLimit()
        while not self._stopped_by:
            try:
                return await asyncio.to_thread(lambda: Channel(self._socket, self._stream, HEAD_S).close())
            except NoChannelError as error:
                if not self._seat.is_owner and not _is_held(self._seat.owner):
                    raise UnreachableError(
                        "the task that runs this node's daemon has ended", remedy="see its error"
                    ) from None
                if self._seat.is_owner and not self._seat.home.is_initialised():
                    raise HomeError(f"{self._seat.home.root}: the home was deleted", remedy="start again") from None
                if self._seat.is_owner:  # a guest ends with its owner, which may still be joining
                    patience.note(error.detail)
                await asyncio.sleep(_POLL_S)
            except TRANSIENT as error:
                patience.note("")
                if until_s is None:
                    until_s = time.monotonic() + limit_s
                    _log.warning("waiting for the head", reason=error.detail, limit_s=limit_s)
                if time.monotonic() >= until_s:
                    raise
                async with AsyncClient(self._socket) as client:
                    await require_member(client)
                await asyncio.sleep(_ASK_EVERY_S)
        return None

    async def _hand_off(self) -> str:
        """Wait until no version depends on this node. Return what may be lost if that does not happen in time."""

        def ask() -> str:
            try:
                with Channel(self._socket, self._stream, HEAD_S, job=NO_JOB) as channel:
                    left = channel.call(HandOff(), Stranded)
            except LocalError as error:
                return f"the daemon cannot say whether the last version has left this node: {error.detail}"
            name = f"version {left.version} of {self._stream}" + (
                f" in the format {left.format}" if left.format else ""
            )
            return "" if left.version is None else f"only this node has its part of {name}"

        until_s, told = time.monotonic() + self._linger_s, ""
        while (problem := await asyncio.to_thread(ask)) and time.monotonic() < until_s and not self._stopped_by:
            if problem != told:
                _log.info("waiting before the daemon stops", reason=(told := problem))
            await asyncio.sleep(_ASK_EVERY_S)
        return problem


def _is_in_foreground() -> bool:
    with contextlib.suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
