"""Hold a client's request in the router's own process, and forward it as HAProxy would."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from functools import cached_property
from typing import IO, Final

import aiohttp
import msgspec
import yarl
from aiohttp import web
from multidict import CIMultiDict

from ..config.units import format_address
from ..errors import reason
from ..gateway.access import BOUND_HEADER, STATUS_HEADER, UNREADY_HEADER
from ..gateway.errors import WRONG_FORMAT_HEADER, GatewayError
from ..gateway.proxy.request import HOP_HEADERS, ProxiedRequest
from ..gateway.proxy.request_body import parse_body
from ..gateway.response_stamp import Members
from ..ipc.router_answers import FROZEN_S
from .config import ATTEMPT_HEADER, PLACE_HEADER, POOL_HEADER, REQUEST_HEADER, SMALL_BUFFER_BYTES
from .fan_out import FanOut, NoGatewayError, Target, client_session
from .haproxy import server_name
from .workers import Worker

MAX_HELD_BYTES: Final = 4 * 1024**3
"""The limit for all held bodies together. Small bodies may exceed it, because HAProxy limits their number."""
_MAX_BODY_BYTES: Final = 1024**3
_PARSED_BYTES: Final = 16 * 1024**2
"""The largest body for the lenient JSON reader, which needs a multiple of its size. Larger ones must be strict JSON."""
_FIELD_BYTES: Final = 4096
_LOOK_S: Final = 2.0
_NOT_PASSED: Final = HOP_HEADERS | {"location", PLACE_HEADER.lower(), POOL_HEADER.lower(), BOUND_HEADER.lower()}


class GatewayLostError(GatewayError):
    """The connection broke after the request was sent, which HAProxy counts as a failed run."""

    remedy = "try again"
    status = 502
    retry_after_s = 1


class RequestNotHeldError(GatewayError):
    """The router cannot write a request's body to a temporary file."""

    remedy = "make room in the router's TMPDIR"
    status = 503
    retry_after_s = 1


class _Fields(msgspec.Struct):
    previous_response_id: msgspec.Raw = msgspec.Raw()
    session_id: msgspec.Raw = msgspec.Raw()
    session_params: msgspec.Raw = msgspec.Raw()
    weight_version: msgspec.Raw = msgspec.Raw()


class HeldRequest:
    """A request whose body has arrived. A refusal is returned to the caller, who may send the request again."""

    def __init__(self, request: web.Request, body: IO[bytes]) -> None:
        self.request = request
        self._body = body
        self._size_bytes = body.seek(0, os.SEEK_END)
        self.headers = ProxiedRequest(request, b"").request_headers()
        for name in ATTEMPT_HEADER, PLACE_HEADER, POOL_HEADER, REQUEST_HEADER:
            self.headers.popall(name, None)
        if self._size_bytes:
            self.headers["Content-Length"] = str(self._size_bytes)

    @cached_property
    def fields(self) -> Members:
        """The members of the body that decide where it goes. A malformed one has none."""
        self._body.seek(0)
        data = self._body.read()
        try:
            if len(data) > _PARSED_BYTES:
                body = msgspec.structs.asdict(msgspec.json.decode(data, type=_Fields))
            else:
                body = parse_body(data, strict=True) or {}
        except (GatewayError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return {}
        names = _Fields.__struct_fields__
        return {name: body[name].copy() for name in names if 0 < len(body.get(name, b"")) <= _FIELD_BYTES}

    async def through_haproxy(self, entrance: str, pool: Mapping[str, str]) -> web.StreamResponse:
        """Make one attempt with these added headers, which HAProxy balances and queues. Raises GatewayError."""
        headers = self.headers.copy()
        headers.update({REQUEST_HEADER: uuid.uuid4().hex, "Host": self.request.host, **pool})
        url = yarl.URL(f"http://localhost{self.request.rel_url.raw_path_qs}", encoded=True)
        async with client_session(aiohttp.UnixConnector(entrance)) as session:
            sent = session.request(self.request.method, url, headers=headers, data=self._data(), allow_redirects=False)
            return await self._answer(sent, {}, asyncio.timeout(None))

    async def to_gateway(
        self, fan_out: FanOut, worker: Worker, is_registered: Callable[[], bool]
    ) -> web.StreamResponse:
        """Make one attempt at this gateway, which ends if it freezes or vanishes. Raises GatewayError."""
        request, limit = self.request, asyncio.timeout(FROZEN_S)

        async def watch() -> None:
            while True:
                await asyncio.sleep(_LOOK_S)
                is_alive = is_registered() or await fan_out.check(Target(worker, False, None), {})
                if is_alive and not limit.expired():
                    limit.reschedule(asyncio.get_running_loop().time() + FROZEN_S)

        name = format_address(worker.ip, worker.port) if ":" in server_name(worker) else server_name(worker)
        sent = fan_out.open(worker, request.method, request.rel_url.raw_path_qs, self.headers, self._data())
        watching = asyncio.create_task(watch())
        try:
            return await self._answer(sent, {"X-Patchswarm-Gateway": name}, limit)
        finally:
            watching.cancel()

    def _data(self) -> AsyncIterator[bytes] | None:
        async def chunks() -> AsyncIterator[bytes]:
            for position in range(0, self._size_bytes, SMALL_BUFFER_BYTES):
                self._body.seek(position)
                yield self._body.read(SMALL_BUFFER_BYTES)

        return chunks() if self._size_bytes else None

    async def _answer(
        self,
        sent: contextlib.AbstractAsyncContextManager[aiohttp.ClientResponse],
        added: dict[str, str],
        limit: asyncio.Timeout,
    ) -> web.StreamResponse:
        response = None
        try:
            async with limit, sent as reply:
                headers = CIMultiDict(each for each in reply.headers.items() if each[0].lower() not in _NOT_PASSED)
                headers.update(added)
                is_short = 0 < (reply.content_length or 0) <= SMALL_BUFFER_BYTES
                is_misplaced = WRONG_FORMAT_HEADER in headers or has_passed(reply.status, headers)
                if UNREADY_HEADER in headers or (is_short and is_misplaced):
                    size_bytes = min(int(headers.pop("Content-Length", 0)), SMALL_BUFFER_BYTES)
                    body = await reply.content.readexactly(size_bytes)
                    status = 503 if UNREADY_HEADER in headers else reply.status
                    return web.Response(status=status, headers=headers, body=body)
                response = web.StreamResponse(status=reply.status, headers=headers)
                await response.prepare(self.request)
                async for chunk in reply.content.iter_any():
                    await response.write(chunk)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError):
            raise NoGatewayError("the gateway that this request needs cannot be reached") from None
        except (aiohttp.ClientError, OSError, EOFError):
            if response is None:
                raise GatewayLostError("the connection to the gateway broke before it had answered") from None
            if self.request.transport is not None:  # so that the response does not look complete
                self.request.transport.close()
        return response


def has_passed(status: int, headers: Mapping[str, str]) -> bool:
    """Return whether a response says that its gateway has moved beyond the request's version."""
    return headers.get(STATUS_HEADER, str(status)) == "409" and "Retry-After" not in headers


class Spool:
    """Keeps the bodies of the held requests."""

    def __init__(self) -> None:
        self._held_bytes = 0

    @contextlib.asynccontextmanager
    async def held(self, request: web.Request) -> AsyncIterator[HeldRequest]:
        """Receive a request's body, into a file if it is large. Raises RequestNotHeldError, or answers 413."""
        size_bytes = 0
        try:
            with tempfile.SpooledTemporaryFile(SMALL_BUFFER_BYTES, buffering=0) as body:
                async for chunk in request.content.iter_any():
                    size_bytes += len(chunk)
                    self._held_bytes += len(chunk)
                    self._append(body, chunk, size_bytes)
                yield HeldRequest(request, body)
        finally:
            self._held_bytes -= size_bytes

    def _append(self, body: IO[bytes], chunk: bytes, size_bytes: int) -> None:
        if size_bytes > _MAX_BODY_BYTES:
            raise web.HTTPRequestEntityTooLarge(_MAX_BODY_BYTES, size_bytes)
        if size_bytes > SMALL_BUFFER_BYTES and self._held_bytes > MAX_HELD_BYTES:
            raise RequestNotHeldError("the router holds too many large requests", remedy="try again")
        try:
            body.write(chunk)
        except OSError as error:
            raise RequestNotHeldError(f"the router cannot hold this request: {reason(error)}") from None
        if body.seek(0, os.SEEK_END) < size_bytes:
            raise RequestNotHeldError("the router cannot hold this request: the disk is full")
