"""Carry HTTP calls in memory, between aiohttp's client interface, aiohttp applications and the modeled engines."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partialmethod
from types import SimpleNamespace
from typing import Any, Final, Self

import aiohttp
import msgspec
import yarl
from aiohttp import web
from multidict import CIMultiDict, CIMultiDictProxy

from .loop import PROCESS

JSON: Final = "application/json"
EVENTS: Final = "text/event-stream"
ADDRESS: Final = ("127.0.0.1", 8000)


class Call:
    """One request and its response. To the caller, it is an `aiohttp.ClientResponse`."""

    reason = "simulated"

    def __init__(self, method: str, target: str, data: bytes | None, headers: Mapping[str, str] | None = None) -> None:
        self.method, self.target, self.data, self.request_headers = method, target, data or b"", headers or {}
        self.path, _, self.query = target.partition("?")
        self.status = 0
        self.headers: Mapping[str, str] = {}
        self.is_open = True
        self.on_hang_up: Callable[[], object] = lambda: None
        self._chunks: deque[bytes] = deque()
        self._is_broken = False
        self._waiter: asyncio.Future[None] | None = None

    def answer(self, status: int, body: object) -> None:
        """Send a whole response."""
        self.begin(status, {"Content-Type": JSON})
        self.send(body.encode() if isinstance(body, str) else msgspec.json.encode(body), is_last=True)

    def begin(self, status: int, headers: Mapping[str, str]) -> None:
        """Send the head of the response."""
        if self.is_open:
            self.status, self.headers = status, headers
            self._wake()

    def send(self, chunk: bytes, *, is_last: bool = False) -> None:
        """Send a part of its body."""
        if self.is_open:
            if chunk:
                self._chunks.append(chunk)
            self.is_open = not is_last
            self._wake()

    def abort(self) -> None:
        """Break the connection, from either side."""
        if self.is_open:
            self.is_open, self._is_broken = False, True
            self._wake()
            self.on_hang_up()

    async def __aenter__(self) -> Self:
        try:
            while not self.status:
                await self._wait()
        except asyncio.CancelledError:
            self.abort()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.abort()

    @property
    def content(self) -> Self:
        """The reader of the response's body."""
        return self

    async def read(self, _limit: int = -1) -> bytes:
        """Return the rest of the body."""
        while self.is_open or self._is_broken:
            await self._wait()
        data = b"".join(self._chunks)
        self._chunks.clear()
        return data

    def iter_any(self) -> AsyncIterator[bytes]:
        """Return the body's parts as they arrive."""
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        while not self._chunks:
            if not (self.is_open or self._is_broken):
                raise StopAsyncIteration
            await self._wait()
        return self._chunks.popleft()

    async def _wait(self) -> None:
        if self._is_broken:
            await asyncio.sleep(0.001)
            raise aiohttp.ServerDisconnectedError
        self._waiter = asyncio.get_running_loop().create_future()
        await self._waiter

    def _wake(self) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)


Servers = dict[str, Callable[[Call], None]]
"""What takes the calls, by host name."""


class Session:
    """Stands in for `aiohttp.ClientSession`."""

    def __init__(self, servers: Servers, **_options: object) -> None:
        self._servers = servers

    def request(self, method: str, url: object, *, data: bytes | None = None, headers: Any = None, **_: object) -> Call:
        """Send a request."""
        _scheme, _empty, host, target = str(url).split("/", 3)
        call = Call(method, f"/{target}", data, headers)
        if PROCESS.get().alive:
            self._servers[host](call)
        else:
            call.abort()
        return call

    get = partialmethod(request, "GET")
    post = partialmethod(request, "POST")

    async def close(self) -> None:
        """Do nothing."""


class _Connection:
    """What an aiohttp request needs of its protocol, transport, reader and writer."""

    ssl_context = length = None
    peername = sockname = ADDRESS
    output_size = total_bytes = 0

    def __init__(self, call: Call) -> None:
        self._call, self._unread = call, call.data
        self.transport, self.abort = self, call.abort

    def get_extra_info(self, name: str, default: object = None) -> object:
        return getattr(self, name, default)

    def is_closing(self) -> bool:
        return not self._call.is_open

    async def readany(self) -> bytes:
        data, self._unread = self._unread, b""
        return data

    async def write_headers(self, status_line: str, headers: Mapping[str, str]) -> None:
        self._call.begin(int(status_line.split()[1]), headers)

    async def write(self, chunk: bytes) -> None:
        self._call.send(chunk)

    async def write_eof(self, chunk: bytes = b"") -> None:
        self._call.send(chunk, is_last=True)

    def _ignore(self, *_: object) -> None:
        pass

    enable_chunking = send_headers = set_read_chunk_size = _ignore


async def handle(app: web.Application, call: Call) -> None:
    """Answer a call with an application's middlewares and handlers, as aiohttp's server would."""
    connection: Any = _Connection(call)
    message: Any = SimpleNamespace(
        method=call.method,
        path=call.target,
        url=yarl.URL(call.target),
        version=aiohttp.HttpVersion11,
        headers=CIMultiDictProxy(CIMultiDict(call.request_headers)),
        raw_headers=(),
        should_close=False,
    )
    task, body = asyncio.current_task(), connection if call.data else aiohttp.EMPTY_PAYLOAD
    assert task is not None
    request = web.Request(message, body, connection, connection, task, asyncio.get_running_loop())
    response = await app._handle(request)  # noqa: SLF001
    await response.prepare(request)
    await response.write_eof()
