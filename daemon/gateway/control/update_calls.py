"""Answer slime's and prime-rl's weight update calls by waiting until the engine serves that version.

Both tell each engine to pause, load a folder and resume. Behind a gateway the weights arrive through the stream,
labelled with the folder's name, so no load call reaches the engine. `generation_control` serves the pause.

A resumed run may name a folder that was published long ago. The fleet's reports carry such a call to `watch`, which
publishes the folder again.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

import msgspec
import structlog
from aiohttp import web

from ....protocol.wire.reports import MAX_TEXT, UpdateCall
from ...ipc.errors import LocalError
from ...runtime.threads import within
from ..admission import AdmissionGate
from ..core import planning
from ..drivers.limits import EngineLimits
from ..drivers.routes import CHECKER, PAUSES, RESUMES, UPDATES
from ..errors import EngineUnavailableError, GatewayError, GatewayStoppingError, InvalidRequestError
from ..proxy.request_body import read_call
from ..proxy.trainer_numbers import PRIME, SLIME, step_of, trainer_number
from ..stream_names import StreamNames
from ..update.checks.verifier import EngineVerifier
from ..update.follower import LOOK_S, Follower
from ..version_policy import Applied, Order, identity
from .generation_control import GenerationControl
from .weights_checker import WeightsChecker

_log: Final = structlog.get_logger(__name__)

_REPORT_AFTER_S: Final = 3.0
"""How long a call waits before it is reported to the fleet.

By then, abandoned calls are cancelled and many others are answered.
"""
PREVIOUS_HEADER: Final = "X-Patchswarm-Previous-Update"
"""The label of the trainer's previous call. A router sends it, for the gateways that have started since."""
CONFIRMED_HEADER: Final = "X-Patchswarm-Confirmed"
"""EPOCH.VERSION with which another gateway has answered this call for an adapter.

A stuck gateway may then decline it.
"""


class UpdateTimeoutError(GatewayError):
    """The version that an update call names was not served in time."""

    remedy = "check that the trainer's hook or 'patchswarm watch' publishes to this stream"
    status = 503
    retry_after_s = 1


class _Call(msgspec.Struct):
    """The fields that name a version: slime's first, then prime-rl's."""

    target_version: int | None = None
    weight_version: int | str | None = None
    source_dir: str | None = None
    model_path: str | None = None
    weight_dir: str | None = None
    lora_path: str | None = None
    lora_name: str = ""

    @property
    def label(self) -> str:
        version = self.weight_version if self.target_version is None else self.target_version
        if version is not None:
            return SLIME + str(version).zfill(6) if str(version).isdecimal() else str(version)
        return self._path.name

    @property
    def folder(self) -> str:
        """The version's folder as the trainer sees it, or only its name. A long path loses its beginning."""
        path = str(self._path if self._path.name == self.label else PurePosixPath(self.source_dir or "", self.label))
        return path if len(path) <= MAX_TEXT else path[-MAX_TEXT:].partition("/")[2]

    @property
    def _path(self) -> PurePosixPath:
        return PurePosixPath(self.model_path or self.weight_dir or self.lora_path or "")


@dataclass(frozen=True, slots=True)
class _Waiting:
    """A waiting update call, its router's label of the previous call, and the latest version at its arrival."""

    follower: Follower
    call: _Call
    previous: str
    latest: Order
    began_s: float


class UpdateCalls:
    """The routes of `--update-calls wait`. `followers` maps adapter names to followers, with "" for the model.

    Without `control`, a pause is only acknowledged. `delay` says what keeps the engine from its next version.
    """

    def __init__(
        self,
        gate: AdmissionGate,
        followers: Mapping[str, Follower],
        limits: EngineLimits,
        control: GenerationControl | None = None,
        delay: Callable[[], str] = lambda: "",
    ) -> None:
        self._checker: WeightsChecker | None = None
        self._control, self._delay = control, delay
        self._gate = gate
        self._streams, self._followers = StreamNames(followers), followers
        self.await_adapter: Callable[[str], Awaitable[object]] = lambda _name: asyncio.sleep(0)
        """Waits briefly for the stream of an adapter whose name matches a pattern."""
        self._limits = limits
        self._answered: dict[str, tuple[str, Applied]] = {}  # stream -> the last label asked for, and what served it
        self._waiting: dict[str, _Waiting] = {}  # stream -> the last call that has arrived, while it waits
        self._missed: dict[str, Applied | None] = {}  # stream -> what it served when its last call ended unanswered

    def add_routes(self, router: web.UrlDispatcher) -> None:
        """Add the routes. Call this before adding the proxy's catch-all route."""
        for path in ("/flush_cache", *(() if self._control else PAUSES + RESUMES)):
            router.add_post(path, self._acknowledge)
        for path in UPDATES:
            router.add_post(path, self._update)
        router.add_get("/flush_cache", self._acknowledge)
        router.add_get("/get_weight_version", self._trainer_version)

    def add_checker(self, router: web.UrlDispatcher, verifier: EngineVerifier, tasks: asyncio.TaskGroup) -> None:
        """Answer SGLang's weights checker too."""
        self._checker = WeightsChecker(verifier, self._followers[""].target.stream, self._latest, tasks)
        router.add_post(CHECKER, self._checker.handle)

    def unpublished(self) -> list[UpdateCall]:
        """Return each stream's last update call, if the latest published version does not satisfy it.

        An earlier call may still wait, on the connection of a dead router or trainer. It must not take the fleet back.
        """
        due_s = asyncio.get_running_loop().time() - _REPORT_AFTER_S
        return [
            UpdateCall(stream, each.call.folder, latest.order)
            for stream, each in self._waiting.items()
            if each.began_s <= due_s and each.follower.view.known
            if not self._answers(each, latest := identity(each.follower.view.known[0]))
        ]

    async def _acknowledge(self, _request: web.Request) -> web.Response:
        message = "nothing to do: the gateway pauses the engine and separates its caches at each update"
        return web.json_response({"success": True, "status": "ok", "message": message})

    async def _trainer_version(self, _request: web.Request) -> web.Response:
        await self._gate.until_reportable()
        applied = self._gate.applied(self._follower("").target.stream)
        if applied is None or self._gate.has_stalled:
            raise EngineUnavailableError("the engine has no confirmed weights")
        return web.json_response({"weight_version": str(trainer_number(applied.label, applied.version))})

    async def _update(self, request: web.Request) -> web.Response:
        call = await read_call(request, _Call)
        if not call.label:
            raise InvalidRequestError(
                f"{request.path} names no version or folder", remedy="use the trainer's disk or filesystem transport"
            )
        await self.await_adapter(call.lora_name)
        follower = self._follower(call.lora_name)
        applied = None
        if follower.view.hold is None:
            with self._control.trainer_waits() if self._control else contextlib.nullcontext():
                found = re.fullmatch(r"(\d{1,20})\.(\d{1,20})", request.headers.get(CONFIRMED_HEADER, ""))
                confirmed = (int(found[1]), int(found[2])) if found and call.lora_name else None
                applied = await self._wait(follower, call, request.headers.get(PREVIOUS_HEADER, ""), confirmed)
        if applied is None or follower.view.hold is not None:
            message = f"nothing to do: the engine is held at version {follower.view.hold}"
            return web.json_response({"success": True, "status": "ok", "message": message, "held": follower.view.hold})
        if applied.label != call.label:
            _log.info(
                "answering an update call with a later step than it asked for",
                asked=call.label[:80],
                serving=applied.label,
            )
        if self._checker:
            self._checker.updated()
        name = self._streams.named(request, follower.target.stream)
        served = {"asked": call.label, "stream": name, "epoch": applied.epoch, "version": applied.version}
        if name != follower.target.stream:
            del served["epoch"]  # it is this format's own, so the router takes the one in the fleet's listing
        return web.json_response({"success": True, "status": "ok", "message": f"serving {applied.label}", **served})

    def _follower(self, adapter: str) -> Follower:
        if adapter not in self._followers:
            flag = f"--lora {adapter[:80]}=STREAM" if adapter else "--stream"
            raise InvalidRequestError(
                "this gateway follows no stream for these weights", remedy=f"start it with {flag}"
            )
        return self._followers[adapter]

    async def _latest(self) -> Applied:
        return await self._wait(self._follower(""), _Call(), "")

    @contextlib.contextmanager
    def _listed(self, waiting: _Waiting) -> Iterator[None]:
        stream = waiting.follower.target.stream
        if waiting.call.label:
            self._waiting[stream] = waiting
        try:
            with self._gate.wanting(stream):  # so that no reload waits for its turn
                yield
        except (asyncio.CancelledError, TimeoutError):
            self._missed[stream] = self._gate.applied(stream)
            raise
        finally:
            if self._waiting.get(stream) is waiting:
                del self._waiting[stream]

    async def _wait(self, follower: Follower, call: _Call, previous: str, confirmed: Order | None = None) -> Applied:
        """Wait until the engine serves the version with the call's label or, without a label, the latest version."""
        stream, label = follower.target.stream, call.label
        with contextlib.suppress(LocalError):  # the stream may not exist yet
            await follower.unless_silent(follower.look())
        # Labels repeat when a run restarts, so nothing older than the latest version can answer a call.
        latest = follower.view.head or (0, 0)
        applied, timeout_s = None, self._limits.load_s
        waiting = _Waiting(follower, call, previous, latest, asyncio.get_running_loop().time())
        with contextlib.suppress(TimeoutError), self._listed(waiting):
            async with asyncio.timeout(timeout_s):
                while True:
                    changed = self._gate.changes()
                    applied = None if self._gate.has_stalled else self._gate.applied(stream)
                    is_current = applied is not None and applied.order >= latest and not self._gate.blocked
                    if applied and ((is_current and not label) or follower.view.hold is not None):
                        return applied
                    if applied and is_current and self._answers(waiting, applied):
                        if not (refusal := self._gate.refusal(stream)):
                            self._answered[stream] = label, applied
                            self._missed.pop(stream, None)
                            follower.floor = 0, 0
                            return applied
                        if refusal.is_final:
                            raise refusal
                    if self._gate.stopping:
                        raise GatewayStoppingError("the gateway is stopping")
                    if confirmed and self._is_stuck(follower):
                        follower.floor = confirmed  # the router stops waiting, so the old adapter must serve no more
                        raise UpdateTimeoutError(
                            f"this host is stuck on an older version than {label[:80]!r}", remedy="see patchswarm fleet"
                        )
                    # The daemon's problems change nothing in the gate.
                    await (within(LOOK_S, changed.wait()) if confirmed else changed.wait())
        has = f"version {applied.version}, labelled {applied.label!r}" if applied else "no confirmed weights"
        late = f"{repr(label[:80]) if label else 'the latest version'} is not served after {timeout_s:.5g} s"
        late += f": the engine has {has}"
        if why := (self._gate.restarting and self._gate.blocked) or self._failure(stream) or self._delay():
            raise UpdateTimeoutError(f"{late}; {why}", remedy="try again, or see patchswarm fleet")
        if step_of(label, SLIME) == 0:
            raise UpdateTimeoutError(late, remedy=f"publish the trainer's --hf-checkpoint with --label {label[:80]}")
        raise UpdateTimeoutError(late)

    def _failure(self, stream: str) -> str:
        found = self._gate.state.streams.get(stream)
        return planning.failure(self._gate.state, found) if found else ""

    def _is_stuck(self, follower: Follower) -> bool:
        """Return whether a stream cannot load its next version, or has loaded nothing since it missed a call."""
        stream, status = self._gate.state.stream(follower.target.stream), follower.view.status
        if stream.name in self._missed and self._missed[stream.name] == stream.applied:
            return True
        is_starved = status and status.lag and status.last_error
        return bool(is_starved or stream.failure or planning.refusal(self._gate.state, stream))

    def _answers(self, waiting: _Waiting, applied: Applied) -> bool:
        """Return whether the applied version satisfies a waiting call.

        prime-rl's trainer runs ahead of its calls, so a later step counts, unless it may be an earlier run's.
        """
        label, last = waiting.call.label, self._answered.get(waiting.follower.target.stream)
        if applied.label == label or last == (label, applied):
            return True
        wanted, served = step_of(label, PRIME), step_of(applied.label, PRIME)
        if wanted is None or served is None or served < wanted:
            return False
        # The gateway may have missed calls, and so may a router that is one of several.
        steps = (step_of(each, PRIME) for each in (waiting.previous, last[0] if last else ""))
        before = max((each for each in steps if each is not None), default=wanted)
        if before > wanted:  # the run has gone back, and steps that it abandoned may still be arriving
            known = map(identity, waiting.follower.view.known)
            return any(each.label == label and waiting.latest <= each.order < applied.order for each in known)
        return before < wanted or applied.order > waiting.latest
