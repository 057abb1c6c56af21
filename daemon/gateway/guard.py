"""Refuse a request before it has any effect: if it is meant for another gateway, or lacks a key or a right.

One middleware covers every route. A route of the gateway or a known route of the engine is a control call unless it is
listed here as harmless, so that a new one is safe by default.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import time
from collections.abc import Awaitable, Callable, Collection
from enum import Enum, auto
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from ...protocol.ids import digest
from .access import CLUSTER_HEADER, CREDENTIALS, STREAM_HEADER, is_preflight
from .control.control_right import ControlRight
from .drivers.limits import EngineLimits
from .drivers.routes import SGLANG, UPDATES, VLLM, RouteKind, Routes
from .errors import EngineUnavailableError, UnauthorizedError, WrongGatewayError

_STATUS: Final = frozenset(
    {"/health", "/server_info", "/patchswarm/status", "/patchswarm/metrics", "/is_paused", "/get_weight_version"}
)
_HARMLESS: Final = Routes(
    passive="""
        / /docs /docs/oauth2-redirect /redoc /openapi.json /health /health_generate /ready /readyz /liveness /ping
        /metrics /load /v1/loads /version /server_info /get_server_info /model_info /get_model_info /weight_info
        /get_weight_version /get_world_size /tokenizer_info /kv_event_sources /v1/models /v1/models/{name} /api/show
        /api/tags /is_paused /is_sleeping /is_scaling_elastic_ep /checkpoint/status /v1/fault_tolerance/status
        /list_external_corpora /get_hicache_l3_cache_layout /remote_instance_transfer_engine_info
        /get_remote_instance_transfer_engine_info /tokenize /detokenize /v1/tokenize /v1/detokenize
        /v1/messages/count_tokens /parse_function_call /separate_reasoning /open_session /close_session /{route}/render
    """
)
"""The routes that run no model, and change nothing for other callers."""
_PROBE_S: Final = 5.0
_RETRY_S: Final = 0.25
_REMEMBERED_KEYS: Final = 256


class Need(Enum):
    """The credentials that a caller needs, besides the gateway's token."""

    NOTHING = auto()
    """No credentials. The response is the gateway's status, or the engine does its own check."""
    KEY = auto()
    """The engine's API key, if it has one."""
    RIGHT = auto()
    """That key, and the right to control generation."""


def need_of(request: web.Request, routes: Routes) -> Need:
    """Classify a request to a gateway whose engine has these routes."""
    path, is_read = request.path, request.method in {"GET", "HEAD", "OPTIONS"}
    is_own = "path" not in request.match_info  # the proxy's route is /{path}
    if is_own and path in _STATUS:
        return Need.NOTHING
    if not is_own and routes.kind(path) is RouteKind.BLOCKED:
        return Need.KEY  # the proxy refuses it to everybody
    # An engine of kind "openai" may be either of these.
    kinds = {each.kind(path) for each in (routes, VLLM, SGLANG)}
    if (is_own or kinds & {RouteKind.PASSIVE, RouteKind.BLOCKED}) and _HARMLESS.kind(path) is None:
        return Need.RIGHT
    runs_model = kinds & {RouteKind.SALTED, RouteKind.UNSALTED} and not is_preflight(request)
    enters_gate = runs_model or not is_read or request.body_exists
    is_constrained = any(name.lower().startswith("x-weight-version") for name in request.headers)
    return Need.KEY if enters_gate or is_constrained else Need.NOTHING


class EngineKey:
    """Checks a caller's credentials. `keys` are the gateway's own, and `accepts` asks the engine.

    An update call waits up to the load limit for an engine that is starting, as it does for its weights.
    """

    def __init__(
        self, keys: Collection[str], accepts: Callable[[web.Request], Awaitable[bool]], limits: EngineLimits
    ) -> None:
        self._keys = [f"Bearer {key}".encode() for key in keys]
        self._accepts = accepts
        self._limits = limits
        self._accepted: set[bytes] = set()
        self._asking = asyncio.Lock()

    async def check(self, request: web.Request, need: Need) -> None:
        """Raise UnauthorizedError. A control call raises EngineUnavailableError if its key cannot be checked."""
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if any(hmac.compare_digest(given, key) for key in self._keys):  # SGLang's admin key fails the engine's check
            return
        name = digest("\n".join(request.headers.get(each, "") for each in CREDENTIALS).encode(errors="replace"))
        if not await (self._may_control if need is Need.RIGHT else self._may_pass)(request, name):
            raise UnauthorizedError(
                f"{request.path[:200]} needs the engine's API key", remedy="send it as 'Authorization: Bearer KEY'"
            )

    async def _may_control(self, request: web.Request, name: bytes) -> bool:
        deadline_s = time.monotonic() + (self._limits.load_s if request.path in UPDATES else 0)
        while True:
            try:
                return await self._ask(request, name)
            except EngineUnavailableError:
                if self._is_known(name):
                    return True
                if time.monotonic() >= deadline_s:
                    raise
            await asyncio.sleep(_RETRY_S)

    async def _may_pass(self, request: web.Request, name: bytes) -> bool:
        """Return False only if the engine rejects the caller's key.

        The engine checks these requests again. So an accepted key is remembered, and a key passes on a timeout.
        """
        if not self._is_known(name):
            with contextlib.suppress(EngineUnavailableError, TimeoutError):
                async with asyncio.timeout(_PROBE_S), self._asking:
                    return self._is_known(name) or await self._ask(request, name)
        return True

    def _is_known(self, name: bytes) -> bool:
        """Return whether the engine has accepted this key. If the gateway has no key, the engine needs none."""
        return not self._keys or name in self._accepted

    async def _ask(self, request: web.Request, name: bytes) -> bool:
        if not await self._accepts(request):
            self._accepted.discard(name)
            return False
        if name not in self._accepted and len(self._accepted) >= _REMEMBERED_KEYS:
            self._accepted.pop()
        self._accepted.add(name)
        return True


def guard(routes: Routes, key: EngineKey | None, right: ControlRight) -> Middleware:
    """Return the middleware that checks the key and the right. `key` is None if the gateway's token replaces it."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        need = need_of(request, routes)
        if key is not None and need is not Need.NOTHING:
            await key.check(request, need)
        if need is Need.RIGHT:
            await right.check(request)
        return await handler(request)

    return check


def addressed_to(streams: Collection[str], right: ControlRight | None) -> Middleware:
    """Return the middleware that refuses requests meant for another gateway that had this address before."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        named = request.headers.get(CLUSTER_HEADER)
        if named and right and (await right.cluster() or named) != named:
            raise WrongGatewayError("this gateway belongs to another cluster")
        if (stream := request.headers.get(STREAM_HEADER)) and stream not in streams:
            raise WrongGatewayError(f"this gateway does not serve stream {stream[:80]!r}")
        return await handler(request)

    return check
