"""Wait until the daemon has the stream's current version, and report the progress."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Final

from ..client.aio_client import AsyncClient, AsyncLease
from ..errors import Exit
from ..ipc.errors import LocalError, NotRunningError, UnknownStreamError
from ..ipc.first_format import misnamed_format
from ..ipc.progress_text import describe_pace, describe_progress
from ..ipc.schemas import Backlog, ClusterStream, Progress, StreamState, StreamStatus, VersionInfo, position
from .other_nodes import OtherNodes
from .patience import NODE_LIMIT_S, WaitLimit, require_member

Bars = Callable[[], AbstractContextManager[Callable[[str, int, int, str], None]]]
"""Opens a progress bar. Its callback takes a stage's name, the bytes done, the total bytes and the pace in words."""
Older = Callable[[Backlog, bool], Awaitable[VersionInfo | None]]
"""Returns the older version in the slot if the engine should start on it, or else None.

Its second argument says whether another reader's lease prevents a rebuild.
"""

_BUSY_S: Final = 3.0
"""A lease that lasts this long is assumed to be another engine's load, which is too slow to wait for."""
_POLL_S: Final = 0.25
_REPORT_S: Final = 1.0
_HEAR_S: Final = 5.0
"""How long to wait for a newly started daemon to hear of newer versions from its peers."""
_STALLED_S: Final = 60.0
_CONNECTION_PROBLEMS: Final = ("connections to node", "no other node can be reached")
_DOING: Final = {
    StreamState.FETCHING: "fetching",
    StreamState.REBUILDING: "rebuilding the files on the way to",
    StreamState.VERIFYING: "verifying the local files before updating to",
}
"""The status line for each stage. The daemon does not say which version it works on, which may not be the latest."""


async def lease_current(
    client: AsyncClient,
    stream: str,
    holds: contextlib.AsyncExitStack,
    tell: Callable[[str, bool], None],
    bars: Bars | None,
    others: OtherNodes,
    older: Older | None = None,
) -> AsyncLease:
    """Lease the stream's current version, or the `older` one, on all nodes, and add the leases to `holds`.

    `tell` receives status lines, each with a flag that marks frequent progress figures.

    A host that is behind first catches up with the version that was the latest when the wait began, and ignores later
    ones. It takes the version that it has if the download stalls, or if other readers leave no slot for the update.

    Raises DaemonError if no version can come: see `patience`.
    """
    goal, patience, absence = _Goal(), WaitLimit(), WaitLimit(NODE_LIMIT_S)
    with contextlib.ExitStack() as stack:
        display = _Display(stack, bars)
        while True:
            obstacle, is_empty = "", False
            try:
                status = await client.status(stream)
                awaited, backlog = None, await client._backlog(stream)  # noqa: SLF001
                is_busy = bool(backlog and backlog.busy)
                if goal.is_reached(status, is_busy=is_busy) and (current := status.current) and goal.order:
                    awaited = others.awaited(min(goal.order, (current.epoch, current.version)))
                    if not awaited and older and backlog and (files := await older(backlog, goal.is_blocked)):
                        return await holds.enter_async_context(others.holding(client, files))
                    if not awaited and current.on_demand and is_busy and not goal.is_blocked:
                        awaited = "waiting for another reader of the files", False
                    if not awaited:
                        if current.on_demand:
                            tell(f"rebuilding the files of version {current.version}", False)
                        elif not current.proven:
                            tell(f"verifying the files of version {current.version}", False)
                        async with _reporting(client, stream, tell, display):
                            return await holds.enter_async_context(others.holding(client, current))
            except UnknownStreamError:
                text, is_stuck = await _unheard(client, stream, goal)
                obstacle, is_empty = text if is_stuck else "", True
                tell(text + await _cut_off(client, goal), False)
            except NotRunningError as error:
                obstacle = str(error)
                tell("waiting for the daemon", False)
            except LocalError as error:
                obstacle = str(error) if error.exit in {Exit.REFUSED, Exit.BAD_INPUT} else ""
                tell(f"waiting for the weights: {error}", False)
            else:
                display.show(status.progress)
                is_empty = status.current is None and status.progress is None
                absence.note(awaited[0] if awaited and not others.is_complete else "")
                if status.state == StreamState.SEEDING:
                    obstacle = describe(status)
                if not (awaited or status.head or status.progress):
                    awaited = (await _unheard(client, stream, goal))[0], False
                text, is_frequent = awaited or (describe(status), status.progress is not None)
                tell(text + await _cut_off(client, goal), is_frequent)
            patience.note(obstacle)
            if is_empty:
                await require_member(client)
            await asyncio.sleep(_POLL_S)


class _Display:
    """Shows a bar while there is progress to show, if `bars` is given."""

    def __init__(self, stack: contextlib.ExitStack, bars: Bars | None) -> None:
        self._stack, self._bars = stack, bars
        self._show: Callable[[str, int, int, str], None] | None = None

    def show(self, progress: Progress | None) -> None:
        if self._bars and progress:
            self._show = self._show or self._stack.enter_context(self._bars())
            self._show(progress.stage, progress.done_bytes, progress.total_bytes, describe_pace(progress))
        else:
            self._stack.close()
            self._show = None


@contextlib.asynccontextmanager
async def _reporting(
    client: AsyncClient, stream: str, tell: Callable[[str, bool], None], display: _Display
) -> AsyncIterator[None]:
    """Report the build or the check that a lease waits for."""

    async def report() -> None:
        while True:
            await asyncio.sleep(_REPORT_S)
            with contextlib.suppress(LocalError):  # the lease reports it
                progress = (await client.status(stream)).progress
                progress = progress if progress and progress.stage != "fetch" else None
                display.show(progress)
                if progress:
                    tell(describe_progress(progress), True)

    task = asyncio.create_task(report())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def release(holds: contextlib.AsyncExitStack) -> None:
    """Release leases, and ignore those that were lost. Nothing that was read under a lost lease is served."""
    with contextlib.suppress(LocalError):
        await holds.aclose()


async def _unheard(client: AsyncClient, stream: str, goal: _Goal) -> tuple[str, bool]:
    """Return a status line for a stream without any known version, and whether only an operator can end the wait."""
    if goal.is_early():
        return f"asking the cluster for the latest version of stream {stream}", False
    known: dict[str, ClusterStream] = {}
    with contextlib.suppress(LocalError):
        cluster = await client.cluster_streams()
        if error := misnamed_format(cluster, stream):
            return str(error), False
        known = {each.stream: each for each in cluster.streams if not each.deleted}
    if (found := known.get(stream)) and found.version is not None:
        if not found.followed:
            return f"waiting for the daemon to follow stream {stream}; see streams.follow in its config.toml", True
        return f"waiting for the daemon to open stream {stream}; see 'patchswarm status'", True
    is_unknown = known and not found  # it may be misspelled
    others = f"; so far the cluster has only {', '.join(list(known)[:8])}" if is_unknown else ""
    return f"waiting for the first version of stream {stream}{others}", False


async def _cut_off(client: AsyncClient, goal: _Goal) -> str:
    """Return the daemon's connection problem as a suffix for a status line, or "" while the wait makes progress."""
    problems: Sequence[str] = ()
    if goal.is_idle():
        with contextlib.suppress(LocalError):
            problems = (await client.node()).problems
    return next((f"; {each}" for each in problems if each.startswith(_CONNECTION_PROBLEMS)), "")


class _Goal:
    def __init__(self) -> None:
        self.order: tuple[int, int] | None = None
        self._began_s = self._unheard_s = self._moved_s = self._busy_s = 0.0
        self.is_blocked = False
        self._seen: object = None

    def is_early(self) -> bool:
        """Return whether the daemon may not have heard from its peers yet. The first call starts the clock."""
        self._unheard_s = self._unheard_s or time.monotonic()
        return time.monotonic() - self._unheard_s < _HEAR_S

    def is_idle(self) -> bool:
        """Return whether the status has not changed for as long as a daemon needs to hear from its peers."""
        return time.monotonic() - (self._moved_s or self._unheard_s) >= _HEAR_S

    def is_reached(self, status: StreamStatus, *, is_busy: bool = False) -> bool:
        now_s = time.monotonic()
        self._began_s = self._began_s or now_s
        is_early = now_s - self._began_s < _HEAR_S
        self._busy_s = (self._busy_s or now_s) if is_busy else 0.0
        self.is_blocked = is_busy and now_s - self._busy_s >= _BUSY_S
        if (seen := (status.state, position(status.progress))) != self._seen:
            self._seen, self._moved_s = seen, now_s
        if status.current is None:
            return False
        current = status.current.epoch, status.current.version
        if self.order is None:
            if status.head_age_s is None and not status.publisher and is_early:
                return False
            self.order = (status.head.epoch, status.head.version) if status.head else current
        is_held_up = self.is_blocked and status.last_error is not None
        return current >= self.order or is_held_up or now_s - self._moved_s > _STALLED_S


def describe(status: StreamStatus) -> str:
    """Say what the daemon is doing about a stream's latest version."""
    if status.progress:
        return describe_progress(status.progress, status.head.version if status.head else 0)
    if status.head is None:
        return f"waiting for the first version of stream {status.stream}"
    if status.current and status.current.manifest == status.head.manifest:
        return f"checking whether version {status.current.version} is still the latest"
    if status.state == StreamState.SEEDING:
        return f"waiting for version {status.head.version}, which a trainer node downloads only with keep_replica"
    if (doing := _DOING.get(status.state)) and not status.last_error:
        return f"{doing} version {status.head.version}"
    return f"waiting for version {status.head.version}" + (f": {status.last_error.detail}" if status.last_error else "")
