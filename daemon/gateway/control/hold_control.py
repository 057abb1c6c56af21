"""Hold the engine at a version: answer the calls, and store each hold with the daemons of all of the engine's hosts.

Invariant: the local daemon's record is the hold. The followers read it with the stream's status, so a new gateway knows
of it before it knows of any version to load. A hold that one host refuses changes nothing on any.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from functools import partial
from typing import Final

import msgspec
import structlog
from aiohttp import web

from ...errors import DaemonError
from ...ipc.errors import LocalError, UnknownRouteError, UnknownStreamError
from ...ipc.schemas import TRIAL_SUFFIX, HoldRequest
from ..errors import (
    EngineUnavailableError,
    GatewayError,
    GroupNotReadyError,
    GroupRefusedError,
    HoldRefusedError,
    InvalidRequestError,
)
from ..proxy.request_body import read_call
from ..stream_names import StreamNames
from ..update.follower import Follower
from ..update.group_lease import DAEMON_DOWN
from ..update.updater import Updater
from ..version_policy import Order
from .hold_call import HOLD_PATH, HoldCall, HoldState

_log: Final = structlog.get_logger(__name__)

ACCEPT_S: Final = 8.0
"""How long a call waits for the daemons, regardless of its `wait_s`. They take longer only to fetch or copy."""
_RETRY_S: Final = 1.0
_REPEAT_S: Final = 10.0
"""How often the holds are resent to the engine's other hosts, because one may have been replaced."""
_FAILURES: Final = (LocalError, GroupNotReadyError)


class HoldControl:
    """One engine's holds. Its work runs in `tasks`, so it outlasts a caller that has gone."""

    def __init__(self, updater: Updater, tasks: asyncio.TaskGroup) -> None:
        self._streams = StreamNames(updater.context.followers)
        self._updater, self._gate, self._group, self._tasks = updater, updater.gate, updater.context.group, tasks
        self._changes: dict[str, tuple[int | None, asyncio.Task[GatewayError | None]]] = {}
        """By stream, the last call's version and task. An entry stays until a caller has received its outcome."""
        self._previous: dict[str, int | None] = {}
        """By stream, the hold to return to: the one before the changes that no caller has yet seen completed."""
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        tasks.create_task(self._keep_all_stored())

    def add_routes(self, router: web.UrlDispatcher) -> None:
        """Add the routes. Call this before adding the proxy's catch-all route."""
        router.add_get(HOLD_PATH, self._read)
        router.add_post(HOLD_PATH, self._call)

    async def _read(self, request: web.Request) -> web.Response:
        await self._gate.until_reportable()
        follower = self._follower(name := request.query.get("stream", ""))
        return self._answer(request, name, follower, follower.view.hold, self._delay(follower, follower.view.current))

    async def _call(self, request: web.Request) -> web.Response:
        if not self._updater.context.engine.loads:
            raise HoldRefusedError("this engine cannot be updated", remedy="start the gateway with --reload-path")
        call = await read_call(request, HoldCall)
        await self._gate.until_reportable()
        follower, until_s = self._follower(call.stream), time.monotonic() + call.wait_s
        if follower.view.status and follower.view.hold != call.version:
            if follower.view.hold is None or not self._delay(follower, None):
                self._previous.pop(follower.target.stream, None)
            self._previous.setdefault(follower.target.stream, follower.view.hold)
        if not await self._is_accepted(follower, call):
            return self._answer(
                request, call.stream, follower, call.version, "the host is fetching or copying the version"
            )
        latest = follower.view.current
        while follower.view.hold == call.version and self._follower(follower.target.stream) is follower:
            why = self._delay(follower, latest)
            if why and follower.view.hold_target and (refusal := self._updater.refusal(follower)):
                raise await self._undo(follower, refusal)
            if not why:
                self._previous.pop(follower.target.stream, None)
            if not why or self._gate.stopping or time.monotonic() >= until_s:
                return self._answer(request, call.stream, follower, call.version, why)
            await self._gate.wait(until_s - time.monotonic())
        raise _superseded()

    async def _undo(self, follower: Follower, refusal: str) -> HoldRefusedError:
        """Restore the previous hold after the engine has refused a new one, and describe the outcome."""
        if (version := self._previous.get(follower.target.stream, follower.view.hold)) != follower.view.hold:
            with contextlib.suppress(GatewayError):
                if await self._is_accepted(follower, HoldCall(version=version)):
                    outcome = "is not held" if version is None else f"stays held at version {version}"
                    return HoldRefusedError(f"{refusal}; the engine {outcome}", remedy="")
        return HoldRefusedError(refusal, remedy="move or release the hold")

    async def _is_accepted(self, follower: Follower, call: HoldCall) -> bool:
        """Begin or join a change, and return whether it has ended in time. Raises GatewayError if it has failed."""
        stream = follower.target.stream
        version, task = self._changes.get(stream, (None, None))
        is_stored = (
            follower.view.status
            and follower.view.is_hold_stored
            and not (follower.view.hold_problem or follower.view.failure)
        )
        if task is None and is_stored and follower.view.hold == call.version:
            return True
        if task is None or version != call.version:
            if task:
                task.cancel()
            task = self._tasks.create_task(self._change(follower, call.version))
            self._changes[stream] = call.version, task
        if not (await asyncio.wait([task], timeout=max(call.wait_s, ACCEPT_S)))[0]:
            return False
        if self._changes.get(stream) == (call.version, task):
            del self._changes[stream]
        if error := _superseded() if task.cancelled() else task.result():
            raise error
        return True

    async def _change(self, follower: Follower, version: int | None) -> GatewayError | None:
        try:
            async with self._locks[follower.target.stream]:
                await self._store(follower, version)
        except _FAILURES as error:
            return _refusal(error, version)
        return None

    async def _store(self, follower: Follower, version: int | None) -> None:
        """Set or release the hold on all of the engine's hosts.

        The other hosts first keep the version under a trial name, so that no host loses its current hold if one
        refuses.
        """
        stream, trial = follower.target.stream, follower.view.holder + TRIAL_SUFFIX
        try:
            if version is not None:
                await self._group.keep(stream, trial, version)
            else:  # once the local record has gone, a gateway that is killed would not know to tell them
                with contextlib.suppress(GroupNotReadyError):
                    await self._group.keep(stream, follower.view.holder, None)
            await follower.store_hold(HoldRequest(version=version, initial=follower.view.initial_hold))
            with contextlib.suppress(GroupNotReadyError):  # `_keep_stored` tries again
                await self._group.keep(stream, follower.view.holder, version)
        finally:
            if not self._gate.stopping:
                with contextlib.suppress(GroupNotReadyError):
                    await self._group.keep(stream, trial, None)

    async def _keep_all_stored(self) -> None:
        """Run `_keep_stored` for each stream while the gateway follows it. Adapters come and go."""
        keeping: dict[str, tuple[Follower, asyncio.Task[None]]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                followers = self._updater.context.followers
                for stream in [name for name, (each, _) in keeping.items() if followers.get(name) is not each]:
                    keeping.pop(stream)[1].cancel()
                    if change := self._changes.pop(stream, None):
                        change[1].cancel()
                    self._previous.pop(stream, None)
                    self._locks.pop(stream, None)
                for stream, follower in followers.items():
                    if stream not in keeping:
                        keeping[stream] = follower, tasks.create_task(self._keep_stored(follower))
                await self._gate.wait()

    async def _keep_stored(self, follower: Follower) -> None:
        """Store the hold with which the gateway was started, and keep the other hosts' holds equal to this one's."""
        stream, failure = follower.target.stream, ""
        while True:
            await follower.has_hold.wait()
            try:
                async with self._locks[stream]:
                    if not follower.view.is_hold_stored:
                        await self._store(follower, follower.view.hold)
                    await self._group.keep(stream, follower.view.holder, follower.view.hold)
                    await self._group.keep(stream, follower.view.holder + TRIAL_SUFFIX, None)
                    if follower.former_holder:
                        await self._group.keep(stream, follower.former_holder, None)
                        follower.former_holder = ""
                    if follower.view.hold is None:
                        follower.has_hold.clear()
                failure = ""
            except _FAILURES as error:
                refusal = _refusal(error, follower.view.hold)
                if failure != (failure := refusal.args[0]) and isinstance(refusal, HoldRefusedError):
                    _log.error("cannot store the hold", stream=stream, reason=failure)
                if not follower.view.is_hold_stored:
                    follower.view.hold_problem = failure
            await asyncio.sleep(_RETRY_S if failure else _REPEAT_S)

    def _follower(self, stream: str) -> Follower:
        followers = self._updater.context.followers
        if (found := followers.get(self._streams.own(stream) or self._gate.state.model.name)) is None:
            raise InvalidRequestError(
                f"this gateway does not serve stream {stream[:80]!r}", remedy=f"name one of {', '.join(followers)}"
            )
        return found

    def _delay(self, follower: Follower, latest: Order | None) -> str:
        """Return why the engine does not serve its held version or, without a hold, `latest`."""
        stream, target = self._gate.state.stream(follower.target.stream), follower.view.hold_target
        if follower.view.hold is not None and target is None:
            return follower.view.hold_problem or f"version {follower.view.hold} has not arrived"
        if self._gate.unserved:
            return self._gate.unserved
        if applied := stream.applied:
            if target is None and applied.order >= (latest or (0, 0)):
                return ""
            if target and applied.manifest == target.manifest and self._updater.is_settled(stream):
                return ""
        return f"the last update failed: {stream.failure.why}" if stream.failure else "the engine is being updated"

    def _answer(
        self, request: web.Request, asked: str, follower: Follower, version: int | None, why: str
    ) -> web.Response:
        """Describe the hold, with each stream under the name that the caller has for it."""
        applied = None if self._gate.unserved else self._gate.applied(follower.target.stream)
        serving = applied.version if applied else None
        stream, followers = follower.target.stream, self._updater.context.followers
        named = partial(self._streams.named, request)
        others = tuple(named(name) for name, each in followers.items() if name != stream and each.view.hold is not None)
        state = HoldState(
            stream=asked or named(stream),
            version=version,
            serving=serving,
            reached=not why,
            reason=why,
            also_held=others,
        )
        return web.json_response(msgspec.to_builtins(state))


def _superseded() -> GatewayError:
    return HoldRefusedError("a later call has changed the hold", remedy="")


def _refusal(error: DaemonError, version: int | None) -> GatewayError:
    what = "the hold cannot be released" if version is None else f"the engine cannot be held at version {version}"
    if isinstance(error, UnknownRouteError):
        return HoldRefusedError(f"{what}: this host's daemon is too old", remedy="upgrade it")
    is_away = isinstance(error, (*DAEMON_DOWN, UnknownStreamError, GroupNotReadyError))
    if is_away and not isinstance(error, GroupRefusedError):
        return EngineUnavailableError(f"{what} now: {error.args[0]}", remedy="try again")
    return HoldRefusedError(f"{what}: {error}", remedy="")
