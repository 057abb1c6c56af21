"""Let the HTTP clients of slime and miles wait out an outage of the router.

Their calls have no timeout, so they would hang on a dead connection. Control calls are never retried, and rollouts for
only a minute. The router's control calls may be repeated.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from ..client.keepalive import CONNECT_S, SOCKET_OPTIONS
from ..trainer.outage import PAUSE_S, Outage, outage_limit_s
from .settings import global_rank

_UNREACHED: Final = ("call_upstream_request_error", "call_upstream_connection_failed")


def protect_engines(args: Any, engines: Iterable[Any]) -> None:
    """Protect the control calls to external engines. A Ray actor runs this before the caller's next call."""
    addresses = getattr(args, "rollout_external_engine_addrs", None)
    if not addresses or global_rank() != 0:
        return
    for engine in engines:
        if hasattr(engine, "__ray_call__"):
            engine.__ray_call__.remote(_protect_engine, outage_limit_s())
    module: Any = sys.modules.get("miles.utils.http_utils")  # later releases call from the trainer's process
    provider = getattr(module, "GeneralHttpClientProvider", None)
    if provider is not None and not hasattr(provider, "unprotected_client"):
        provider.unprotected_client = provider.client
        provider.client = staticmethod(lambda: _protected(provider.unprotected_client(), module.httpx, addresses))


def _protect_engine(engine: Any, limit_s: float) -> None:
    for kind in type(engine).__mro__:
        module: Any = sys.modules.get(kind.__module__)
        if "requests" in sys.modules and getattr(module, "requests", None) is sys.modules["requests"]:
            module.requests = _Requests(module.requests, limit_s)


class _Requests:
    """Replaces the library `requests` in one module."""

    def __init__(self, requests: Any, limit_s: float) -> None:
        self._requests = requests
        self._limit_s = limit_s
        self.get, self.post = partial(self._send, "GET"), partial(self._send, "POST")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._requests, name)

    def _send(self, method: str, url: str, *, timeout: Any = None, **options: Any) -> Any:
        requests, errors = self._requests, self._requests.exceptions
        if timeout is not None:  # a health check must stay able to fail
            return requests.request(method, url, timeout=timeout, **options)
        transient = errors.ConnectionError, errors.Timeout, errors.ChunkedEncodingError, errors.HTTPError

        def attempt() -> Any:
            with requests.Session() as session:
                session.get_adapter(url).init_poolmanager(1, 1, socket_options=SOCKET_OPTIONS)
                response = session.request(method, url, timeout=(CONNECT_S, None), **options)
            if _is_unavailable(response):
                raise errors.HTTPError(f"HTTP {response.status_code}: {response.text[:500]}", response=response)
            return response

        return Outage(f"the router at {url}", self._limit_s).retry(attempt, lambda error: isinstance(error, transient))


def protect_rollouts(args: Any, framework: str = "slime") -> None:
    """Protect the httpx client with which this process of slime or miles generates and aborts."""
    module: Any = sys.modules.get(f"{framework}.utils.http_utils")
    if (client := getattr(module, "_http_client", None)) is not None:
        _protected(client, module.httpx, [f"{args.sglang_router_ip}:{args.sglang_router_port}"])


def _protected(client: Any, httpx: Any, addresses: Iterable[str]) -> Any:
    if not isinstance(original := client._transport, _Transport):  # noqa: SLF001
        client._transport = _Transport(original, httpx, addresses)  # noqa: SLF001
    return client


def _is_unavailable(response: Any) -> bool:
    """A router that has just started knows no host. The sglang-router of miles says when it cannot reach ours."""
    if response.status_code in {500, 502}:
        return response.headers.get("X-SMG-Error-Code") in _UNREACHED
    return bool(response.status_code == 503 and response.headers.get("X-Should-Retry") != "false")


class _Transport:
    """An httpx transport. Requests to other addresses, and those with a timeout, go to the `original` one."""

    def __init__(self, original: Any, httpx: Any, addresses: Iterable[str]) -> None:
        self._original = original
        self._transient = httpx.TransportError
        self._own = httpx.AsyncHTTPTransport(limits=httpx.Limits(), socket_options=SOCKET_OPTIONS, trust_env=False)
        urls = (httpx.URL(each if "://" in each else f"http://{each}") for each in addresses)
        self._outages = {url.netloc: Outage(f"the router at {url}", outage_limit_s()) for url in urls}

    async def handle_async_request(self, request: Any) -> Any:
        outage, timeouts = self._outages.get(request.url.netloc), request.extensions.get("timeout", {})
        if outage is None or timeouts.get("read") is not None:
            return await self._original.handle_async_request(request)
        request.extensions["timeout"] = {**timeouts, "connect": CONNECT_S}
        attempts = itertools.count()

        def may_retry(failure: str) -> bool:  # a request that always fails must end, although others get through
            return outage.allows_retry(failure) and next(attempts) * PAUSE_S < outage.limit_s

        while True:
            try:
                response = await self._own.handle_async_request(request)
                await response.aread()
            except self._transient as error:
                if not may_retry(repr(error)):
                    raise
            else:
                if not _is_unavailable(response):
                    outage.end()
                    return response
                if not may_retry(f"HTTP {response.status_code}: {response.text[:500]}"):
                    return response
            await asyncio.sleep(PAUSE_S)

    async def aclose(self) -> None:
        await self._own.aclose()
        await self._original.aclose()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
