"""Let the HTTP clients of slime and miles wait out an outage of the router, or go to another one.

Their calls have no timeout, so they would hang on a dead or frozen router. Control calls are never retried, and
rollouts for only a minute. A control call may be repeated at any router: each passes it to all gateways, which keep
the pause.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Iterable
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from ...protocol.text import shorten
from ..errors import BadInputError
from ..runtime.keepalive import CONNECT_S, SOCKET_OPTIONS
from ..trainer.outage import PAUSE_S
from .endpoint import MAX_SHOWN, Endpoint
from .patching import require
from .router_watch import RouterFrozenError, RouterWatch
from .settings import global_rank

_ROUTERS: Final = "PATCHSWARM_ROUTERS"
_UNREACHED: Final = ("call_upstream_request_error", "call_upstream_connection_failed")


def engine_endpoints(args: Any) -> list[Endpoint]:
    """Return an endpoint for each external engine. A single one also gets the routers in $PATCHSWARM_ROUTERS.

    Raises BadInputError, or RolloutError for a malformed address.
    """
    addresses, others = getattr(args, "rollout_external_engine_addrs", None) or (), os.environ.get(_ROUTERS, "")
    if others and len(addresses) != 1:  # one gateway's pause must not go to another
        raise BadInputError(
            f"{_ROUTERS} is set, but --rollout-external-engine-addrs has {len(addresses)} addresses",
            remedy="give that flag one router's address, and put the others in the variable",
        )
    return [_endpoint(each, others) for each in addresses]


def _endpoint(*addresses: str) -> Endpoint:
    return Endpoint.of(",".join(addresses), "", None, CONNECT_S)


def protect_engines(args: Any, engines: Iterable[Any]) -> None:
    """Protect the control calls to external engines. A Ray actor runs this before the caller's next call."""
    if global_rank() != 0 or not (endpoints := engine_endpoints(args)):
        return
    for engine in engines:
        if hasattr(engine, "__ray_call__"):
            engine.__ray_call__.remote(_protect_engine, endpoints)
    module: Any = sys.modules.get("miles.utils.http_utils")  # later releases call from the trainer's process
    provider = getattr(module, "GeneralHttpClientProvider", None)
    if provider is not None and not hasattr(provider, "unprotected_client"):
        provider.unprotected_client = provider.client
        provider.client = staticmethod(lambda: _protected(provider.unprotected_client(), endpoints))


def protect_rollouts(args: Any, framework: str = "slime") -> None:
    """Protect the httpx clients with which this process of slime or miles generates and aborts."""
    module: Any = sys.modules.get(f"{framework}.utils.http_utils")
    if module is not None:
        require(framework, (module, "_http_client"))
    client = getattr(module, "_http_client", None)
    if client is None or isinstance(client._transport, _Transport):  # noqa: SLF001
        return
    endpoints = engine_endpoints(args)  # aborts go there, past the framework's own router
    others = endpoints[0].urls[1:] if endpoints else ()  # rollouts may bypass it too, as ours is its only worker
    endpoints.append(_endpoint(f"{args.sglang_router_ip}:{args.sglang_router_port}", *others))
    _protected(client, endpoints)
    for actor in getattr(module, "_post_actors", ()):  # those of --use-distributed-post
        actor.__ray_call__.remote(_protect_poster, endpoints)


def _protect_engine(engine: Any, endpoints: list[Endpoint]) -> None:
    for kind in type(engine).__mro__:
        module: Any = sys.modules.get(kind.__module__)
        if "requests" in sys.modules and getattr(module, "requests", None) is sys.modules["requests"]:
            module.requests = _Requests(module.requests, endpoints)


def _protect_poster(actor: Any, endpoints: list[Endpoint]) -> None:
    _protected(actor._client, endpoints)  # noqa: SLF001


def _protected(client: Any, endpoints: list[Endpoint]) -> Any:
    if not isinstance(original := client._transport, _Transport):  # noqa: SLF001
        httpx = sys.modules[type(client).__module__.partition(".")[0]]
        client._transport = _Transport(original, httpx, endpoints)  # noqa: SLF001
    return client


def _is_unavailable(response: Any) -> bool:
    """Return whether a response says that no host is ready, or that miles's sglang-router cannot reach ours."""
    if response.status_code in {500, 502}:
        return response.headers.get("X-SMG-Error-Code") in _UNREACHED
    return bool(response.status_code == 503 and response.headers.get("X-Should-Retry") != "false")


def _origin(url: str) -> tuple[str | None, int]:
    parts = urlsplit(url)
    return parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)


class _Attempts:
    """Retries one request on one router after another.

    All requests share the endpoint's limit, because the frameworks repeat some failed calls 60 times.
    """

    def __init__(self, endpoint: Endpoint, url: str) -> None:
        self._endpoint = endpoint
        self._router = endpoint.url
        self._path = urlsplit(url)._replace(scheme="", netloc="").geturl()
        self._failures = 0

    @classmethod
    def of(cls, endpoints: list[Endpoint], url: str) -> _Attempts | None:
        return next((cls(each, url) for each in endpoints if _origin(url) in map(_origin, each.urls)), None)

    @property
    def url(self) -> str:
        return self._router + self._path

    @property
    def watch(self) -> RouterWatch:
        return self._endpoint.watch(self._router, self._path)

    def ends_with(self, response: Any) -> bool:
        if _is_unavailable(response):
            return not self.allows_retry(f"HTTP {response.status_code}: {shorten(response.text, MAX_SHOWN)}")
        self._endpoint.answered = self._router
        self._endpoint.outage.end()
        return True

    def allows_retry(self, failure: str) -> bool:
        endpoint, failed = self._endpoint, self._router
        self._router = endpoint.after(failed)
        self._failures += 1
        if (waits := self._failures - len(endpoint.urls)) >= 0:
            # A request that always fails must end, although others get through.
            return endpoint.outage.allows_retry(failure) and waits * PAUSE_S < endpoint.outage.limit_s
        if failed == endpoint.url:  # new requests need not find that out again
            endpoint.answered = self._router
            logging.getLogger("patchswarm").warning("%s: %s; trying the router at %s", failed, failure, self._router)
        return True


class _Requests:
    """Replaces the library `requests` in one module."""

    def __init__(self, requests: Any, endpoints: list[Endpoint]) -> None:
        self._requests = requests
        self._endpoints = endpoints
        self.get, self.post = partial(self._send, "GET"), partial(self._send, "POST")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._requests, name)

    def _send(self, method: str, url: str, *, timeout: Any = None, **options: Any) -> Any:
        requests, errors, attempts = self._requests, self._requests.exceptions, _Attempts.of(self._endpoints, url)
        if attempts is None or timeout is not None:  # a health check must stay able to fail
            return requests.request(method, url, timeout=timeout, **options)
        while True:
            try:
                response = self._attempt(attempts, method, options)
            except (errors.ConnectionError, errors.Timeout, errors.ChunkedEncodingError) as error:
                if not attempts.allows_retry(str(error)):
                    raise
            else:
                if attempts.ends_with(response):
                    return response
            time.sleep(PAUSE_S)

    def _attempt(self, attempts: _Attempts, method: str, options: dict[str, Any]) -> Any:
        """Send a request once.

        Only the shutdown of its socket can end it early, so the socket is recorded on connect.
        """
        sockets: list[socket.socket] = []

        def noting(pool: Any) -> type:
            def connect(connection: Any) -> None:
                pool.ConnectionCls.connect(connection)
                sockets.append(connection.sock)

            noted = type(pool.ConnectionCls.__name__, (pool.ConnectionCls,), {"connect": connect})
            return type(pool.__name__, (pool,), {"ConnectionCls": noted})

        def cut() -> None:
            for each in sockets:
                socket.socket.shutdown(each, socket.SHUT_RDWR)  # that of a TLS socket is not safe during a read

        try:
            with self._requests.Session() as session, attempts.watch.cutting(cut):
                adapter = session.get_adapter(attempts.url)
                adapter.init_poolmanager(1, 1, socket_options=SOCKET_OPTIONS)
                pools = adapter.poolmanager.pool_classes_by_scheme
                adapter.poolmanager.pool_classes_by_scheme = {scheme: noting(pool) for scheme, pool in pools.items()}
                return session.request(method, attempts.url, timeout=(CONNECT_S, None), **options)
        except RouterFrozenError as error:
            raise self._requests.exceptions.ConnectionError(str(error)) from None


class _Transport:
    """An httpx transport. Requests to other addresses, and those with a timeout, go to the `original` one."""

    def __init__(self, original: Any, httpx: Any, endpoints: list[Endpoint]) -> None:
        self._original = original
        self._httpx = httpx
        self._endpoints = endpoints
        self._own = httpx.AsyncHTTPTransport(limits=httpx.Limits(), socket_options=SOCKET_OPTIONS, trust_env=False)

    async def handle_async_request(self, request: Any) -> Any:
        attempts, timeouts = _Attempts.of(self._endpoints, str(request.url)), request.extensions.get("timeout", {})
        if attempts is None or timeouts.get("read") is not None:
            return await self._original.handle_async_request(request)
        request.extensions["timeout"] = {**timeouts, "connect": CONNECT_S}
        while True:
            request.url = self._httpx.URL(attempts.url)
            request.headers["Host"] = request.url.netloc.decode()  # /workers answers with it, and aborts go there
            try:
                async with self._watched(attempts.watch):
                    response = await self._own.handle_async_request(request)
                    if response.is_error or "text/event-stream" not in response.headers.get("Content-Type", ""):
                        await response.aread()
                    else:
                        self._watch_stream(response, attempts.watch)
            except self._httpx.TransportError as error:
                if not attempts.allows_retry(repr(error)):
                    raise
            else:
                if attempts.ends_with(response):
                    return response
            await asyncio.sleep(PAUSE_S)

    @contextlib.asynccontextmanager
    async def _watched(self, watch: RouterWatch) -> AsyncIterator[None]:
        try:
            async with watch.cancelling():
                yield
        except RouterFrozenError as error:
            raise self._httpx.ReadError(str(error)) from None

    def _watch_stream(self, response: Any, watch: RouterWatch) -> None:
        """Make a streamed response break if its router freezes, as it would if that died."""
        stream = response.stream

        async def chunks(_: object) -> AsyncIterator[bytes]:
            parts = aiter(stream)
            while True:
                async with self._watched(watch):
                    chunk = await anext(parts, None)
                if chunk is None:
                    return
                yield chunk

        methods = {"__aiter__": chunks, "aclose": lambda _: stream.aclose()}
        response.stream = type("WatchedStream", (self._httpx.AsyncByteStream,), methods)()

    async def aclose(self) -> None:
        await self._own.aclose()
        await self._original.aclose()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
