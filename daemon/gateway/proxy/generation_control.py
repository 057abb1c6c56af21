"""Serve the calls that abort, pause and resume generation.

The gateway makes these calls itself, with its own key. `guard` has checked the caller before.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeVar

import msgspec
import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from ..admission import AdmissionGate
from ..drivers.base import Engine, EngineError
from ..drivers.routes import PAUSES, RESUMES, Kind
from ..errors import EngineUnavailableError, GatewayError, GatewayStoppingError, InvalidRequestError
from ..response_stamp import assemble, members
from ..update.pause import PauseControl
from .partial_results import PartialResults, batch_size
from .proxy import Proxy
from .request_body import find_constraint

_log: Final = structlog.get_logger(__name__)

_ABORT_S: Final = 30.0
"""Requests that the engine has not ended after this long are cut."""
_REPEAT_S: Final = 0.5

T = TypeVar("T")


class RequestAbortedError(GatewayError):
    """An abort call ended the request. Routers retry 502 and 503, so it has neither status."""

    remedy = "send it again if you still need it"
    status = 499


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
    """What an abort needs to know of a generation request."""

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
        """None for a batch, and for a body that is not JSON."""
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
    """Owns the trainer's pause. `run` is its task, and `forward` wraps the proxy's handler.

    A pause ends by itself `timeout_s` after the trainer's last call.
    """

    def __init__(
        self,
        engine: Engine,
        gate: AdmissionGate,
        pauses: PauseControl,
        proxy: Proxy,
        partials: PartialResults,
        *,
        stream: str,
        timeout_s: float,
    ) -> None:
        self._engine = engine
        self._gate = gate
        self._pauses = pauses
        self._stream = stream
        self._proxy = proxy
        self._partials = partials
        self._timeout_s = timeout_s
        self._generations: dict[asyncio.Task[Any], _Generation] = {}
        self._hold = contextlib.ExitStack()
        self._paused = asyncio.Event()
        self._switching = asyncio.Lock()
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
            router.add_post(path, _reporting(handler))

    # -- requests that wait -----------------------------------------------------------------------------------

    async def forward(self, request: web.Request) -> web.StreamResponse:
        """Proxy a request, so that an abort also reaches it while it waits at the gate."""
        if self._engine.routes.kind(request.path) is not Kind.SALTED:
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
        call = await _body(request, _Abort)
        if call.abort_all:
            await self._abort_all()
        elif rid := call.rid:
            self._dismiss(_aborted(), lambda name: name.startswith(rid) if call.prefix else name == rid)
            for each in (rid, *self._proxy.lengthened(rid)):  # SGLang ignores an ID that no request has exactly
                await self._engine.call("POST", "/abort_request", msgspec.structs.replace(call, rid=each))
        return _ok("aborted")

    async def _abort_vllm(self, request: web.Request) -> web.Response:
        call = await _body(request, _VllmAbort)
        if names := call.request_ids:
            self._dismiss(_aborted(), names.__contains__)
            await self._engine.call("POST", "/abort_requests", call)
        elif request.path == "/abort_requests":
            await self._abort_all()
        else:
            raise InvalidRequestError(f"{request.path} needs request_ids")
        return _ok("aborted")

    async def _abort_all(self) -> None:
        """Return when every request that came before has ended. Later ones wait, so that none is hit."""
        with self._gate.held():
            self._dismiss(_aborted())
            await self._end_running()

    async def _end_running(self) -> None:
        """Repeat the abort, because it misses a request that is still on its way to the engine."""
        await self._engine.abort_all()
        if self._gate.active:
            await self._pauses.thaw()  # a paused engine ends nothing
        deadline_s = time.monotonic() + (_ABORT_S if self._engine.pauses else 0)
        while self._gate.active and time.monotonic() < deadline_s:
            try:
                async with asyncio.timeout(_REPEAT_S):
                    await self._emptied()
            except TimeoutError:
                await self._engine.abort_all()
        self._gate.cut_all(_aborted())

    async def _emptied(self) -> None:
        while self._gate.active:
            await self._gate.changes().wait()

    # -- pausing ----------------------------------------------------------------------------------------------

    async def _pause(self, request: web.Request) -> web.Response:
        mode = await _pause_mode(request)
        if self._gate.stopping and mode != "abort":  # frozen requests could not finish
            raise GatewayStoppingError("the gateway is stopping")
        with self.trainer_waits():
            async with self._switching:
                if not self._paused.is_set():
                    self._hold.enter_context(self._gate.held())
                    self._paused.set()
                if self._gate.active and mode == "abort":
                    await self._end_running()
                elif self._gate.active and mode == "wait":
                    await self._pauses.thaw()
                elif self._gate.active:
                    await self._pauses.freeze(retract=mode == "retract")
            while mode == "wait" and self._gate.active and self._paused.is_set():
                await self._gate.changes().wait()
        return _ok("new requests wait until generation is resumed", timeout_s=self._timeout_s)

    async def _resume(self, request: web.Request) -> web.Response:
        """A router names the version that it expects. If this host is behind, its waiting requests go elsewhere."""
        constraint = find_constraint(request, {})
        applied = self._gate.applied(self._stream)
        if not constraint.is_empty and (applied is None or not constraint.satisfied_by(applied.version)):
            self._dismiss(EngineUnavailableError("this host has not loaded the trainer's last update yet"))
        await self._release()
        return _ok("resumed")

    async def _is_paused(self, _request: web.Request) -> web.Response:
        return web.json_response({"is_paused": self._paused.is_set()})

    async def _release(self) -> None:
        async with self._switching:
            await self._pauses.thaw()
            self._hold.close()
            self._paused.clear()

    @contextlib.contextmanager
    def trainer_waits(self) -> Iterator[None]:
        """Keep a pause from expiring during one of the trainer's calls."""
        self._calls += 1
        try:
            yield
        finally:
            self._calls -= 1
            self._expires_s = time.monotonic() + self._timeout_s

    async def run(self) -> None:
        """End the pause of a trainer that has gone, until cancelled."""
        while True:
            await self._paused.wait()
            left_s = self._timeout_s if self._calls else self._expires_s - time.monotonic()
            if left_s > 0:
                await asyncio.sleep(left_s)
            elif self._paused.is_set():
                _log.warning("pause expired without a call to resume", timeout_s=self._timeout_s)
                try:
                    await self._release()
                except EngineError as error:
                    _log.warning("engine not resumed", reason=str(error))
                    await asyncio.sleep(1)


def _reporting(handler: Handler) -> Handler:
    async def reporting(request: web.Request) -> web.StreamResponse:
        try:
            return await handler(request)
        except EngineError as error:
            raise EngineUnavailableError(str(error)) from None

    return reporting


async def _pause_mode(request: web.Request) -> str:
    """Return SGLang's name for the mode, or "wait"."""
    if request.path == "/pause_generation":
        return (await _body(request, _Pause)).mode
    try:
        call = msgspec.convert(dict(request.query), _VllmPause, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"{request.path}: {error}") from None
    return call.mode if call.mode != "keep" else "retract" if call.clear_cache else "in_place"


async def _body(request: web.Request, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(await request.read() or b"{}", type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequestError(f"{request.path}: {error}") from None


def _ok(message: str, **fields: object) -> web.Response:
    return web.json_response({"success": True, "status": "ok", "message": message, **fields})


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
