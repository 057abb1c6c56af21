"""End a preempted request with the engine's own abort, so that it returns the tokens that it has.

`AdmissionGate.preempt` selects the requests, and cuts those that the engine does not end in time.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from functools import partial
from typing import Final

import msgspec
import structlog
from aiohttp import web

from ..access import PARTIAL_HEADER
from ..admission import PARTIAL_S, Admission, AdmissionGate
from ..drivers.base import Engine, EngineError, member
from ..errors import InvalidRequestError
from ..response_stamp import Members
from .proxy import Proxy
from .request import ProxiedRequest
from .router_stop import TAG_HEADER

_log: Final = structlog.get_logger(__name__)

_VLLM_IDS: Final = {
    "/inference/v1/generate": ("generate-tokens-{id}", ""),
    "/v1/completions": ("", "cmpl-{id}-{item}"),
    "/v1/chat/completions": ("chatcmpl-{id}", ""),
    "/v1/chat/completions/batch": ("", "chatcmpl-{id}_{item}"),
}
"""By route, how vLLM names a request, or each of its prompts."""
_ROUTES: Final = {"vllm": _VLLM_IDS.keys(), "sglang": {"/generate", "/v1/completions", "/v1/chat/completions"}}
"""The routes that have the finish reason `abort`. /v1/messages would report a normal end."""
_ID_HEADER: Final = "X-Request-Id"
_DROPPED: Final = b'"routed_experts":""'
"""Marks SGLang's answer to a queued request without routed experts. It has no tokens, and slime fails on it."""
_REPEAT_S: Final = 0.5
_MAX_IDS: Final = 1024
"""The most engine IDs that are aborted for one request. Each takes a call on SGLang."""
_FEW_IDS: Final = 32
"""If all requests are preempted and have more IDs than this, one call aborts them all.

Thousands of calls would outlast PARTIAL_S.
"""


class PartialResults:
    """Marks the requests that want a partial result, and aborts them when they are preempted. `run` is its task."""

    def __init__(self, engine: Engine, gate: AdmissionGate, proxy: Proxy, *, by_default: bool) -> None:
        self._engine = engine
        self._gate = gate
        self._proxy = proxy
        self._by_default = by_default

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Proxy a generation request. Raises GatewayError."""
        admission = None

        def admitted(exchange: ProxiedRequest) -> None:
            nonlocal admission
            admission = exchange.admission
            self._mark(exchange)

        response = await self._proxy.handle(request, admitted)
        body = response.body if isinstance(response, web.Response) else None
        if admission and admission.preempted and isinstance(body, bytes) and _DROPPED in body:
            raise admission.preempted
        return response

    def _mark(self, exchange: ProxiedRequest) -> None:
        """Record the details needed to abort a request. Raises InvalidRequestError for a malformed header."""
        request, admission, sent = exchange.request, exchange.admission, exchange.sent
        is_default = self._by_default and TAG_HEADER not in request.headers  # a router repeats the request instead
        choice = request.headers.get(PARTIAL_HEADER, str(is_default)).lower()
        if choice not in {"true", "false"}:
            raise InvalidRequestError(f"{PARTIAL_HEADER} is {choice[:40]!r}", remedy="send true or false")
        path = request.path.rstrip("/")
        if admission is None or sent is None or path not in _ROUTES.get(self._engine.name, ()):
            return
        admission.wants_partial = choice == "true"
        if self._engine.name == "sglang":
            admission.engine_ids = partial(_sglang_ids, sent)
            return
        name = request.headers.get(_ID_HEADER, member(sent, "request_id"))
        if name is None and admission.wants_partial:
            name = uuid.uuid4().hex
            exchange.added_headers = {**exchange.added_headers, _ID_HEADER: name}
        if isinstance(name, str):
            admission.engine_ids = partial(_vllm_ids, sent, path, name)

    async def run(self) -> None:
        """Abort until cancelled. An abort is repeated, because it misses a request that is on its way to the engine."""
        while True:
            await self._gate.preempting.wait()
            self._gate.preempting.clear()
            is_repeat = False
            while preempted := [each for each in self._gate.running if each.preempted and not each.cut]:
                try:
                    async with asyncio.timeout(PARTIAL_S):
                        await self._abort(preempted, is_repeat=is_repeat)
                except (EngineError, TimeoutError) as error:
                    _log.warning(
                        "cannot abort the preempted requests", reason=str(error) or "the engine did not answer"
                    )
                is_repeat = True
                await asyncio.sleep(_REPEAT_S)

    async def _abort(self, preempted: list[Admission], *, is_repeat: bool) -> None:
        others = [each for each in self._gate.running if not (each.preempted or each.cut)]
        # Clients can choose IDs, and one must not end another's request by choosing the same.
        names = _ids(preempted) - _ids(others)
        if others or not (is_repeat or len(names) > _FEW_IDS):
            await self._engine.abort_ids(names)
            return
        # SGLang gives the samples of a request with n > 1 random IDs, so only this call reaches them.
        with self._gate.held():
            await self._engine.abort_all()


def _ids(admissions: list[Admission]) -> set[str]:
    return {name for each in admissions for name in each.engine_ids()[:_MAX_IDS] if name.isprintable()}


def _vllm_ids(sent: Members, path: str, name: str) -> list[str]:
    whole, each = _VLLM_IDS[path]
    if whole:
        return [whole.format(id=name)]
    return [each.format(id=name, item=item) for item in range(batch_size(sent, "prompt", "messages") or 1)]


def _sglang_ids(sent: Members) -> list[str]:
    with contextlib.suppress(InvalidRequestError):
        rid = member(sent, "rid")
        if isinstance(rid, list):
            return [each for each in rid if isinstance(each, str)]
        if isinstance(rid, str):
            return [rid, *(f"{rid}_{item}" for item in range(batch_size(sent, "text", "input_ids", "prompt")))]
    return []


def batch_size(sent: Members, *fields: str) -> int:
    """Return the number of prompts in the first of these fields that has a list of them, or 0."""
    for field in fields:
        if field in sent and b"".join(bytes(memoryview(sent[field])[:64]).split()).startswith((b"[[", b'["')):
            with contextlib.suppress(msgspec.DecodeError):
                return len(msgspec.json.decode(sent[field], type=list[msgspec.Raw]))
    return 0
