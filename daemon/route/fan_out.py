"""Repeat one HTTP call on many gateways, without letting a dead or slow host hold up the caller."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import aiohttp
import msgspec
import structlog
import yarl
from aiohttp import web
from multidict import CIMultiDict

from ...protocol.wire.control import request_digest
from ..config.units import format_address
from ..gateway.access import CREDENTIALS
from ..gateway.control.pause_state import PAUSE_HEADER
from ..gateway.errors import GatewayError
from ..gateway.version_policy import Order
from ..ipc.router_answers import is_no_gateway
from ..runtime.threads import within
from ..runtime.trust import client_tls
from .caller import Caller
from .workers import Worker

_log: Final = structlog.get_logger(__name__)

STRAGGLER_S: Final = 30.0
"""How long the other listed gateways get for a command or an update, once half of them have accepted it."""
_PATIENCE: Final = 4.0
UNLISTED_S: Final = 2.0
"""How long a call waits for gateways that get no new requests. They may still run earlier ones."""
_REMIND_S: Final = 1.0
"""How long gateways get to answer before a reminder is sent. Prompt ones are spared the second call."""
_REPORT_S: Final = 3.0
"""The time limit for collecting reports. prime-rl and miles give up a scrape after 5 s."""
_CONNECT_S: Final = 3.0
_POLL_S: Final = 0.25
_MAX_REPLY_BYTES: Final = 4 * 1024 * 1024
_HEALTH_BYTES: Final = 256 * 1024

T = TypeVar("T")


class NoGatewayError(GatewayError):
    """No gateway is known, or none has answered."""

    remedy = "see patchswarm fleet"
    status = 503
    retry_after_s = 1


@dataclass(frozen=True, slots=True)
class Target:
    """A reachable gateway. `listed`: the router sends it requests. `serving`: its version in the fleet's report."""

    worker: Worker
    listed: bool
    serving: Order | None
    node: str = ""
    kept: bool = False
    """Whether the gateway gets requests only for other streams.

    Calls wait for it, except updates of the router's stream.
    """
    stuck: bool = False
    """Whether its host reports a reason for not loading the next version.

    A confirmed update then does not wait for it.
    """
    starved: bool = False
    """Whether the gateway is stuck because its daemon lacks the latest version, and not just waiting for its turn."""
    newest: Order | None = None
    """The latest version of its format, if the stream has formats."""
    dropped: bool = False
    """Whether the trainer no longer publishes its format."""


class Health(msgspec.Struct):
    """A gateway's answer to a router's health check. `adapter_streams` is empty unless it has several streams."""

    ready: bool = False
    adapter_streams: dict[str, bool] = {}


@dataclass(frozen=True, slots=True)
class Reply:
    """One gateway's response."""

    status: int
    content_type: str
    body: bytes
    pause: str = ""
    """The gateway's pause record, in the answer to a health check."""

    @property
    def ok(self) -> bool:
        """Whether the gateway accepted the call."""
        return 200 <= self.status < 300

    def decode(self, kind: type[T]) -> T | None:
        """Return the JSON body, or None if it is something else."""
        try:
            return msgspec.json.decode(self.body, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return None

    def health(self) -> Health:
        """Parse this reply to a health check."""
        return (self.decode(Health) if len(self.body) <= _HEALTH_BYTES else None) or Health()

    def response(self) -> web.Response:
        """Return this reply as a response for the router's client."""
        return web.Response(status=self.status, body=self.body, content_type=self.content_type)


@dataclass(slots=True)
class Replies:
    """The outcome of one call, by gateway ID."""

    path: str
    accepted: dict[str, Reply] = field(default_factory=dict)
    refused: dict[str, Reply] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    """The gateways that have not answered. The call may have reached them."""

    @property
    def is_denied(self) -> bool:
        """Whether the caller lacked a key or a right."""
        return self.is_outvoted or (not self.accepted and any(each.status == 403 for each in self.refused.values()))

    @property
    def is_outvoted(self) -> bool:
        """Whether some gateways refused the caller's credentials, and no greater number accepted the call."""
        return self._unauthorized >= max(len(self.accepted), 1)

    @property
    def is_rejected(self) -> bool:
        """Whether a majority refused the credentials, even if all silent gateways would accept them."""
        return self._unauthorized > len(self.accepted) + len(self.silent)

    @property
    def _unauthorized(self) -> int:
        return sum(each.status == 401 for each in self.refused.values())

    def response(self, reply: Reply | None = None) -> web.Response:
        """Pass on `reply`, or an acceptance if there is one, or else a refusal. Raises NoGatewayError."""
        refusals = sorted(self.refused.values(), key=lambda each: each.status)  # the caller's own mistake comes first
        reply = reply or next(iter(self.accepted.values() or refusals), None)
        if reply is None:
            raise NoGatewayError(f"none of {len(self.silent)} gateways answered {self.path}")
        response = reply.response()
        asked = len(self.accepted) + len(self.refused) + len(self.silent)
        response.headers["X-Patchswarm-Gateways"] = f"{len(self.accepted)}/{asked}"
        return response


def client_session(connector: aiohttp.BaseConnector) -> aiohttp.ClientSession:
    """Return a client that leaves bodies as they are, keeps no cookies, and limits only the time to connect."""
    return aiohttp.ClientSession(
        connector=connector,
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=("Accept-Encoding", "Content-Type"),
    )


class FanOut:
    """Sends a caller's request, with the caller's own credentials, to every reachable gateway.

    A command or an update that none answers is repeated once if `redial`, which waits for lost tunnels, returns True.
    Each begins with `recheck`, which brings `listed` up to date.
    """

    def __init__(
        self,
        gateways: Callable[[], Mapping[str, Target]],
        ca_file: Path | None,
        caller: Caller,
        redial: Callable[[], Awaitable[bool]] | None = None,
        recheck: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._redial = redial
        self.recheck: Callable[[], Awaitable[None]] = recheck or (lambda: asyncio.sleep(0))
        self._caller = caller
        self._gateways = gateways
        self._session: aiohttp.ClientSession | None = None
        self._by_name = client_tls(ca_file)
        self._by_address = self._by_name
        if ca_file is not None:  # as in HAProxy, a private CA alone vouches for a gateway that has no name
            self._by_address = client_tls(ca_file)
            self._by_address.check_hostname = False

    async def lifetime(self, _app: web.Application) -> AsyncIterator[None]:
        """Keep the HTTP client open while the application runs."""
        async with client_session(aiohttp.TCPConnector(limit=0, force_close=True)) as self._session:
            yield

    async def first(self, request: web.Request) -> Reply:
        """Ask one gateway after another, the listed ones first, until one answers. Raises NoGatewayError."""
        targets, not_found = sorted(self._gateways().values(), key=lambda each: not each.listed), None
        for target in targets:
            try:
                async with asyncio.timeout(STRAGGLER_S):
                    reply = await self.send(target, request, request.raw_path, {})
            except TimeoutError:
                continue
            if reply is not None and reply.status == 404:  # another host may run a release that has the route
                not_found = reply
            elif reply is not None and reply.status < 500:
                return reply
        if not_found is not None:
            return not_found
        raise NoGatewayError(f"none of {len(targets)} gateways answered {request.path}")

    async def report(self, request: web.Request, path: str = "") -> Replies:
        """Collect the reports that arrive promptly."""
        return await self._gather(request, path or request.raw_path, {}, lambda _: None, limit_s=_REPORT_S)

    async def command(self, request: web.Request, headers: Mapping[str, str] | None = None) -> Replies:
        """Wait for the listed gateways, and briefly for the others."""
        return await self._call(request, headers or {}, lambda _: None, UNLISTED_S)

    async def long_command(self, request: web.Request) -> Replies:
        """Like `command`, for a call that reads the whole latest version, which a starved gateway cannot begin.

        The slower gateways get several times what half of them took.
        """
        return await self._call(request, {}, lambda _: None, UNLISTED_S, is_pass=True)

    async def update(
        self,
        request: web.Request,
        headers: Mapping[str, str],
        confirmed: Callable[[Replies], Order | None],
        reminder: Callable[[Replies], Mapping[str, str]],
    ) -> Replies:
        """Wait for the listed gateways that are neither stuck nor known to serve the version from `confirmed`.

        Once `reminder` returns headers, the silent gateways also get the call with those, and may answer either.
        """
        return await self._call(request, headers, confirmed, 0, reminder=reminder)

    async def _call(
        self,
        request: web.Request,
        headers: Mapping[str, str],
        confirmed: Callable[[Replies], Order | None],
        unlisted_s: float,
        *,
        is_pass: bool = False,
        reminder: Callable[[Replies], Mapping[str, str]] | None = None,
    ) -> Replies:
        await self.recheck()
        gather = partial(self._gather, request, request.raw_path, headers, confirmed)
        replies = await gather(unlisted_s=unlisted_s, is_pass=is_pass, reminder=reminder)
        if not (replies.accepted or replies.refused) and self._redial and await self._redial():
            await self.recheck()
            return await gather(unlisted_s=unlisted_s, is_pass=is_pass, reminder=reminder)
        return replies

    async def _gather(
        self,
        request: web.Request,
        path: str,
        headers: Mapping[str, str],
        confirmed: Callable[[Replies], Order | None],
        *,
        unlisted_s: float = math.inf,
        limit_s: float = math.inf,
        is_pass: bool = False,
        reminder: Callable[[Replies], Mapping[str, str]] | None = None,
    ) -> Replies:
        await request.read()
        targets, began_s = dict(self._gateways()), time.monotonic()
        if is_pass or reminder:  # these concern the latest version, and a dropped format has an earlier run's labels
            targets = {name: each for name, each in targets.items() if not each.dropped}
        deadline_s, patience = began_s + limit_s, _PATIENCE if is_pass else 0.0
        replies = Replies(request.path, silent=set(targets))
        arrived = asyncio.Event()
        pending = set(targets)

        def settle(name: str, reply: Reply | None) -> None:
            if reply is not None and name in pending:
                (replies.accepted if reply.ok else replies.refused)[name] = reply
                replies.silent.discard(name)
            pending.discard(name)
            arrived.set()

        async def ask(name: str) -> None:
            settle(name, await self.send(targets[name], request, path, headers))

        async def remind(name: str, added: Mapping[str, str]) -> None:
            await asyncio.sleep(_REMIND_S)
            if name in pending and (reply := await self.send(targets[name], request, path, {**headers, **added})):
                settle(name, reply)

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(ask(name)) for name in targets]
            while pending and (now_s := time.monotonic()) < deadline_s:
                known, floor = self._gateways(), confirmed(replies)
                if reminder and (added := reminder(replies)):
                    tasks += [group.create_task(remind(name, added)) for name in pending]
                    reminder = None
                # One that has begun to get requests since the call began must not prolong it.
                awaited = {
                    name: replace(known[name], listed=_matters(targets[name], floor) and _matters(known[name], floor))
                    for name in pending
                    if name in known and not (floor and known[name].stuck)
                }
                if is_pass:
                    awaited |= {name: replace(each, listed=False) for name, each in awaited.items() if each.starved}
                if replies.accepted or replies.refused:
                    if now_s >= began_s + unlisted_s:
                        awaited = {name: each for name, each in awaited.items() if each.listed or not replies.accepted}
                    awaited = {name: each for name, each in awaited.items() if not _serves(each, floor)}
                if not awaited:
                    break
                # A format that lacks the version may never get it, so its hosts are no part of the majority.
                voters = sum(each.listed and not _lacks(each, floor) for each in awaited.values())
                if replies.accepted and len(replies.accepted) >= voters:
                    deadline_s = min(deadline_s, now_s + STRAGGLER_S + patience * (now_s - began_s))
                arrived.clear()
                await within(_POLL_S, arrived.wait())
            for task in tasks:
                task.cancel()
        known, floor = self._gateways(), confirmed(replies)
        # The call does not wait for a gateway that already serves the version.
        unheard = [name for name in sorted(replies.silent) if not (name in known and _serves(known[name], floor))]
        if limit_s == math.inf and replies.accepted and (replies.refused or unheard):
            refusals = {targets[name].worker.url: reply.status for name, reply in list(replies.refused.items())[:10]}
            count = len(targets) - len(replies.refused) - len(unheard)
            _log.warning(
                "not every gateway confirmed a call",
                path=request.path,
                confirmed=f"{'only a minority, ' if 2 * count < len(targets) else ''}{count} of {len(targets)}",
                refused=refusals,
                silent=[targets[name].worker.url for name in unheard[:10]],
            )
        return replies

    async def check_all(self, headers: Mapping[str, str], held: Iterable[Target] = ()) -> None:
        """Send every gateway, and the `held` ones, a health check with these headers."""
        await asyncio.gather(*(self.check(each, headers) for each in (*self._gateways().values(), *held)))

    async def check(self, target: Target, headers: Mapping[str, str], query: str = "") -> Reply | None:
        """Send one gateway a health check. Return None if it does not answer."""
        return await self._exchange(target.worker, "GET", f"/health{query}", headers, b"")

    async def repeat(self, target: Target, request: web.Request, headers: Mapping[str, str]) -> Reply | None:
        """Send one gateway an earlier command again. Return None if it does not answer."""
        return await self.send(target, request, request.raw_path, headers)

    async def send(
        self, target: Target, request: web.Request, path: str, added: Mapping[str, str], body: bytes | None = None
    ) -> Reply | None:
        """Sign a call and send it to one gateway, by default with the caller's body. Return None without an answer."""
        headers = {name: request.headers[name] for name in (*CREDENTIALS, "Content-Type") if name in request.headers}
        body = await request.read() if body is None else body
        headers |= self._caller.sign(target.node, request_digest(request.method, path, body))
        return await self._exchange(target.worker, request.method, path, {**headers, **added}, body)

    def open(
        self,
        worker: Worker,
        method: str,
        path: str,
        headers: Mapping[str, str],
        data: bytes | AsyncIterator[bytes] | None = None,
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send one request to the address that was checked.

        `headers` override the router's, so a guest remains a guest.
        """
        assert self._session is not None, "the application has not started"
        url = f"{'https' if worker.tls else 'http'}://{format_address(worker.ip, worker.port)}{path}"
        named = CIMultiDict(self._caller.headers, Host=worker.url.partition("://")[2].rstrip("/"))
        named.update(headers)
        return self._session.request(
            method,
            yarl.URL(url, encoded=True),
            data=data or None,
            headers=named,
            allow_redirects=False,
            ssl=self._by_name if worker.is_named else self._by_address,
            server_hostname=worker.host if worker.tls else None,
        )

    async def _exchange(
        self, worker: Worker, method: str, path: str, headers: Mapping[str, str], data: bytes
    ) -> Reply | None:
        """Return None if the gateway does not answer."""
        try:
            async with self.open(worker, method, path, {**headers, **self._caller.headers}, data) as response:
                body = bytearray()
                async for chunk in response.content.iter_any():
                    body += chunk
                    if len(body) > _MAX_REPLY_BYTES:
                        return None
                reply = Reply(
                    response.status, response.content_type, bytes(body), response.headers.get(PAUSE_HEADER, "")
                )
                return None if is_no_gateway(reply.status, reply.body) else reply  # that is the tunnel's own answer
        except (aiohttp.ClientError, OSError):
            return None


def _matters(target: Target, floor: Order | None) -> bool:
    return target.listed or (target.kept and floor is None)


def _lacks(target: Target, floor: Order | None) -> bool:
    return floor is not None and target.newest is not None and target.newest < floor


def _serves(target: Target, floor: Order | None) -> bool:
    return floor is not None and target.serving is not None and target.serving >= floor
