"""Serve the calls that abort, pause and resume generation.

The gateway makes these calls itself, with its own key. `guard` has checked the caller before. A pause or a resume can
also arrive as a record in any request; see `pause_state`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Literal

import msgspec
import structlog
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from ....protocol.errors import ProtocolError
from ....protocol.wire.control import PauseMode, PauseState, peek_pause
from ...runtime.threads import within
from ..admission import AdmissionGate
from ..core import events
from ..core.state import RUNNING, Pause
from ..drivers.base import Engine, EngineError
from ..drivers.routes import PAUSES, RESUMES, RouteKind
from ..errors import EngineUnavailableError, GatewayError, GatewayStoppingError, InvalidRequestError, RetryableError
from ..proxy.partial_results import PartialResults, batch_size
from ..proxy.proxy import Proxy
from ..proxy.request_body import find_constraint, read_call
from ..response_stamp import assemble, members
from ..stream_names import StreamNames
from ..update.pause import PauseControl
from .control_right import ControlRight
from .pause_state import NO_RECORD, PAUSE_CALL_HEADER, PAUSE_HEADER, PauseFile, left_s, now_ms

_log: Final = structlog.get_logger(__name__)

_ABORT_S: Final = 30.0
"""How long the engine gets to end aborted requests before the gateway cancels them."""
_REPEAT_S: Final = 0.5


class RequestAbortedError(GatewayError):
    """An abort call ended the request. Routers retry 502 and 503, so it has neither status."""

    remedy = "send it again if you still need it"
    status = 499


class PauseNotFollowedError(RetryableError):
    """A request comes from a paused router, whose record the gateway cannot check."""

    remedy = "try again, and check that this host's daemon runs"


class CallSupersededError(GatewayError):
    """A pause or a resume arrived after a later one."""

    remedy = "if it was the trainer's last call, check the clocks of the routers' hosts, and send it again"
    status = 409


class _Abort(msgspec.Struct, omit_defaults=True):
    """SGLang's body. `prefix` is from miles's fork."""

    rid: str | None = None
    abort_all: bool = False
    prefix: bool = False


class _VllmAbort(msgspec.Struct):
    request_ids: list[str] | None = None


class _Pause(msgspec.Struct):
    mode: Literal["abort", "retract", "in_place"] = "abort"


class _VllmPause(msgspec.Struct):
    mode: Literal["abort", "wait", "keep"] = "abort"
    clear_cache: bool = True


class _Fields(msgspec.Struct):
    """The fields of a generation request that an abort needs."""

    rid: str | list[str] | None = None
    request_id: str | None = None
    stream: bool | None = None


@dataclass(eq=False, slots=True)
class _Generation:
    """A request that waits or runs."""

    body: bytes = b""
    dismissed: GatewayError | None = None

    @property
    def fields(self) -> _Fields | None:
        """The body's fields that an abort needs, or None for a batch or a body that cannot be decoded."""
        try:
            body = members(self.body)  # it also reads NaN and Infinity
            known = {name: body[name] for name in _Fields.__struct_fields__ if name in body} if body else {}
            is_batch = batch_size(body or {}, "text", "input_ids")
            return None if body is None or is_batch else msgspec.json.decode(assemble(known), type=_Fields)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return None

    @property
    def name(self) -> str:
        fields = self.fields or _Fields()
        return fields.rid if isinstance(fields.rid, str) else fields.request_id or ""


class GenerationControl:
    """Holds the trainer's pause. `run` is its task, and `forward` wraps the proxy's handler.

    A pause ends by itself `timeout_s` after the trainer's last call. `_enter` sets the state and holds new requests at
    once. `_settle` then brings the running requests to it, and is repeated until it succeeds.
    """

    def __init__(
        self,
        engine: Engine,
        gate: AdmissionGate,
        pauses: PauseControl,
        proxy: Proxy,
        partials: PartialResults,
        *,
        streams: StreamNames,
        timeout_s: float,
    ) -> None:
        self._engine = engine
        self._gate = gate
        self._pauses = pauses
        self._streams = streams
        self._proxy = proxy
        self._partials = partials
        self._timeout_s = timeout_s
        self._generations: dict[asyncio.Task[Any], _Generation] = {}
        self._switching = asyncio.Lock()
        self._mode: PauseMode = ""
        self._unsettled = asyncio.Event()
        self._state: PauseState | None = None
        self._kept_s = 0.0
        self._report = {PAUSE_HEADER: NO_RECORD}
        self._file = PauseFile(None, "")
        self._direct_ms = 0
        """The time of the last pause or resume call that carried no pause record."""
        self._calls = 0
        self._expires_s = 0.0

    def add_routes(self, router: web.UrlDispatcher, *, pausing: bool) -> None:
        """Add SGLang's abort call. With `pausing`, also add the calls that only a trainer makes."""
        routes: dict[str, Handler] = {"/abort_request": self._abort} if self._engine.name == "sglang" else {}
        if pausing:
            routes |= dict.fromkeys(PAUSES, self._pause) | dict.fromkeys(RESUMES, self._resume)
            if self._engine.name == "vllm":
                routes |= dict.fromkeys(("/abort_requests", "/inference/v1/abort_requests"), self._abort_vllm)
            router.add_get("/is_paused", self._is_paused)
        for path, handler in routes.items():
            router.add_post(path, handler)

    # -- requests that wait -----------------------------------------------------------------------------------

    async def forward(self, request: web.Request) -> web.StreamResponse:
        """Proxy a request, so that an abort also reaches it while it waits at the gate."""
        if self._engine.routes.kind(request.path) is not RouteKind.SALTED:
            return await self._proxy.handle(request)
        task = asyncio.current_task()
        assert task is not None
        generation = self._generations[task] = _Generation(await request.read())
        try:
            return await self._partials.handle(request)
        except asyncio.CancelledError:
            if generation.dismissed is None or task.uncancel():
                raise
            is_abort = isinstance(generation.dismissed, RequestAbortedError)
            if is_abort and request.path == "/generate" and (fields := generation.fields):
                return _aborted_generation(generation.name, stream=bool(fields.stream))
            raise generation.dismissed from None
        finally:
            del self._generations[task]

    def _dismiss(self, why: GatewayError, named: Callable[[str], bool] | None = None) -> None:
        """End the requests that have not reached the engine: all, or those with a matching ID."""
        running = {each.task for each in self._gate.running}
        for task, generation in self._generations.items():
            if task not in running and generation.dismissed is None and (named is None or named(generation.name)):
                generation.dismissed = why
                task.cancel()

    # -- aborting ---------------------------------------------------------------------------------------------

    async def _abort(self, request: web.Request) -> web.Response:
        call = await read_call(request, _Abort)
        if call.abort_all:
            await self._abort_all()
        elif rid := call.rid:
            self._dismiss(_aborted(), lambda name: name.startswith(rid) if call.prefix else name == rid)
            for each in (rid, *self._proxy.lengthened(rid)):  # SGLang ignores an ID that no request has exactly
                await self._engine.call("POST", "/abort_request", msgspec.structs.replace(call, rid=each))
        return _ok("aborted")

    async def _abort_vllm(self, request: web.Request) -> web.Response:
        call = await read_call(request, _VllmAbort)
        if names := call.request_ids:
            self._dismiss(_aborted(), names.__contains__)
            await self._engine.abort_ids(names)
        elif request.path == "/abort_requests":
            await self._abort_all()
        else:
            raise InvalidRequestError(f"{request.path} needs request_ids")
        return _ok("aborted")

    async def _abort_all(self) -> None:
        """Return when all earlier requests have ended. Later requests wait, so that the abort does not hit them."""
        with self._gate.held():
            self._dismiss(_aborted())
            await self._end_running()

    async def _end_running(self) -> None:
        """Repeat the abort, because it misses a request that is still on its way to the engine."""
        await self._engine.abort_all()
        if self._gate.active:
            await self._pauses.for_trainer(RUNNING)  # a paused engine ends nothing
        deadline_s = time.monotonic() + (_ABORT_S if self._engine.pauses else 0)
        while self._gate.active and time.monotonic() < deadline_s:
            await within(_REPEAT_S, self._gate.until_empty())
            if self._gate.active:
                await self._engine.abort_all()
        self._gate.cut_all(_aborted())

    # -- pausing ----------------------------------------------------------------------------------------------

    async def _pause(self, request: web.Request) -> web.Response:
        mode = await pause_mode(request)
        if self._gate.stopping and mode != "abort":  # frozen requests could not finish
            raise GatewayStoppingError("the gateway is stopping")
        self._take_call(request, mode)
        with self.trainer_waits():
            await self._settle()
            while self._mode == "wait" and self._gate.active:
                await self._gate.wait()
        await self._file.until_saved()
        return _ok("new requests wait until generation is resumed", timeout_s=self._timeout_s)

    async def _resume(self, request: web.Request) -> web.Response:
        """Resume generation. If the engine lacks the version that the router names, refuse the waiting requests."""
        constraint = find_constraint(request, {})
        self._take_call(request, "")
        applied = self._gate.state.model.applied
        is_behind = applied is None or not (
            constraint.satisfied_by(applied.version) and constraint.allows(applied.format)
        )
        if is_behind and (constraint.formats or not constraint.is_empty) and not self._is_held:
            self._dismiss(_behind())
        await self._settle()
        await self._file.until_saved()
        return _ok("resumed")

    async def _is_paused(self, _request: web.Request) -> web.Response:
        return web.json_response({"is_paused": "trainer" in self._gate.state.holds})

    def _take_call(self, request: web.Request, mode: PauseMode) -> None:
        """Enter the mode of a pause or resume call. Raises CallSupersededError if a later call has arrived first."""
        if record := request.headers.get(PAUSE_CALL_HEADER):
            if self._is_held:
                return  # the router will have left this engine out by the time of its resume
            try:
                state = peek_pause(record)
            except ProtocolError as error:
                raise InvalidRequestError(f"{PAUSE_CALL_HEADER}: {error}") from None
            if (known := self._current) and state.serial < known.serial:
                raise CallSupersededError(f"{request.path} arrived after a later pause or resume")
            if known is None or state.order > known.order:
                self._keep(state, record)
        else:
            self._direct_ms = now_ms()
        self._enter(mode, self._timeout_s)

    def _enter(self, mode: PauseMode, for_s: float) -> None:
        self._mode = mode
        if mode and "trainer" not in self._gate.state.holds:
            self._gate.dispatch(events.held("trainer", RUNNING))
        self._unsettled.set()
        self._renew(for_s)

    def _renew(self, for_s: float) -> None:
        self._expires_s = time.monotonic() + for_s
        self._file.write(self._report[PAUSE_HEADER], self._mode, for_s, self._direct_ms)

    async def _settle(self) -> None:
        async with self._switching:
            if not self._unsettled.is_set():
                return
            self._unsettled.clear()
            try:
                if not self._mode:
                    await self._pauses.for_trainer(RUNNING)
                    if not self._mode:
                        self._gate.dispatch(events.held("trainer", None))
                elif self._gate.active and self._mode == "abort":
                    await self._end_running()
                elif self._gate.active and self._mode == "wait":
                    await self._pauses.for_trainer(RUNNING)
                elif self._gate.active and not self._gate.stopping:
                    await self._pauses.for_trainer(Pause("trainer", keep_cache=self._mode != "retract"))
            except (EngineError, asyncio.CancelledError):
                self._unsettled.set()
                raise

    @contextlib.contextmanager
    def trainer_waits(self) -> Iterator[None]:
        """Keep a pause from expiring during one of the trainer's calls."""
        self._calls += 1
        try:
            yield
        finally:
            self._calls -= 1
            if self._mode:
                self._renew(self._timeout_s)

    async def run(self) -> None:
        """Complete pending pauses and resumes, and end a pause whose trainer has gone. Runs until cancelled."""
        while True:
            wait_s = _REPEAT_S if self._calls else self._expires_s - time.monotonic()
            await within(wait_s if self._mode else math.inf, self._unsettled.wait())
            if self._mode and not self._calls and time.monotonic() >= self._expires_s:
                _log.warning("pause expired without a call to resume", timeout_s=self._timeout_s)
                self._enter("", self._timeout_s)
            try:
                await self._settle()
            except EngineError as error:
                _log.warning("engine not paused" if self._mode else "engine not resumed", reason=str(error))
                await asyncio.sleep(1)

    # -- converging -------------------------------------------------------------------------------------------

    def converge(self, right: ControlRight, file: PauseFile, health_headers: dict[str, str]) -> Middleware:
        """Restore the saved pause state, and return the middleware that applies the pause records in requests."""
        saved, self._report = file.read(), health_headers
        health_headers[PAUSE_HEADER] = NO_RECORD
        self._direct_ms = min(saved.direct_ms, now_ms())
        with contextlib.suppress(ProtocolError):
            self._keep(peek_pause(saved.record), saved.record)
        if saved.mode:
            _log.info("the trainer's pause continues")
            self._enter(saved.mode, min(self._timeout_s, (saved.expires_ms - now_ms()) / 1000))
        self._file = file
        self.step_aside()

        @web.middleware
        async def follow(request: web.Request, handler: Handler) -> web.StreamResponse:
            record = None if self._is_held else request.headers.get(PAUSE_HEADER)
            if record and PAUSE_CALL_HEADER not in request.headers:
                is_followed = record == self._report[PAUSE_HEADER] or await self._follow(record, right)
                if self._engine.routes.kind(request.path) in {RouteKind.SALTED, RouteKind.UNSALTED} and not self._mode:
                    if not is_followed:
                        raise PauseNotFollowedError(
                            "the router reports a pause, but this gateway cannot verify that the router may control "
                            "generation"
                        )
                    if self._is_behind():
                        raise _behind()
            return await handler(request)

        return follow

    @property
    def _is_held(self) -> bool:
        streams = self._gate.state.streams.values()
        return self._gate.state.model.hold is not None or {each.hold is None for each in streams} == {False}

    def step_aside(self) -> None:
        """Stop following the fleet's pause while the engine is held.

        After its release, the next record counts as new.
        """
        if self._is_held and (self._mode or self._state):
            self._state, self._report[PAUSE_HEADER] = None, NO_RECORD
            self._enter("", self._timeout_s)

    @property
    def _current(self) -> PauseState | None:
        """The last pause record, or None once a timeout has passed since it arrived.

        This bounds the harm of a wrong clock.
        """
        return self._state if time.monotonic() - self._kept_s < self._timeout_s else None

    def _keep(self, state: PauseState, record: str) -> None:
        self._state, self._kept_s, self._report[PAUSE_HEADER] = state, time.monotonic(), record

    def _is_news(self, state: PauseState) -> bool:
        return left_s(state, self._timeout_s) > 0 and (self._current is None or state.order > self._current.order)

    async def _follow(self, record: str, right: ControlRight) -> bool:
        """Apply a pause record if it is newer. Return False if it announces a pause that cannot be checked."""
        state = None
        try:
            state = peek_pause(record)
            if self._is_news(state):
                await right.check_pause(record)
        except ProtocolError as error:
            _log.debug("ignoring a pause record that cannot be verified", reason=str(error))
            is_known = state and self._state and state.serial == self._state.serial
            return bool(state is None or not state.mode or is_known)
        if self._is_news(state) and not self._is_held:  # another may have come meanwhile
            is_renewal = self._state is not None and (state.serial, state.mode) == (self._state.serial, self._mode)
            self._keep(state, record)
            if is_renewal or state.serial <= self._direct_ms:
                self._renew(max(left_s(state, self._timeout_s), self._expires_s - time.monotonic()))
            else:
                _log.info("following the trainer's pause" if state.mode else "following the trainer's resume")
                self._enter(state.mode, left_s(state, self._timeout_s))
                if not state.mode and self._is_behind():
                    self._dismiss(_behind())
        return True

    def _is_behind(self) -> bool:
        state = self._current
        own = self._gate.state.streams.get(self._streams.own(state.stream)) if state else None
        if not (state and state.floor and own and own.applied):
            return False
        return own.view.is_below(own.applied.order, state.floor) and own.hold is None


async def pause_mode(request: web.Request) -> PauseMode:
    """Return SGLang's name for the mode, or "wait". Raises InvalidRequestError."""
    if request.path == "/pause_generation":
        return (await read_call(request, _Pause)).mode
    try:
        call = msgspec.convert(dict(request.query), _VllmPause, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"{request.path}: {error}") from None
    return call.mode if call.mode != "keep" else "retract" if call.clear_cache else "in_place"


def _ok(message: str, **fields: object) -> web.Response:
    return web.json_response({"success": True, "status": "ok", "message": message, **fields})


def _behind() -> EngineUnavailableError:
    return EngineUnavailableError("this host has not loaded the trainer's last update yet")


def _aborted() -> RequestAbortedError:
    return RequestAbortedError("the request was aborted")


def _aborted_generation(rid: str, *, stream: bool) -> web.Response:
    """Answer as SGLang does for a request in its queue. slime and miles would send it again after an error."""
    meta = {
        "id": rid,
        "finish_reason": {"type": "abort", "message": "aborted while it waited at the gateway"},
        "prompt_tokens": 0,
        "completion_tokens": 0,
        "cached_tokens": 0,
        "output_token_logprobs": [],
    }
    body = msgspec.json.encode({"text": "", "output_ids": [], "meta_info": meta})
    if stream:
        return web.Response(body=b"data: %b\n\ndata: [DONE]\n\n" % body, content_type="text/event-stream")
    return web.Response(body=body, content_type="application/json")
