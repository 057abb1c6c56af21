"""Find the gateway for a request that not every gateway can serve.

Such a request needs a response or a session that one engine has stored, a version at which some are held, a format, or
a stream that some gateways have refused. HAProxy sends one of its attempts here. The answer is a 503 that names the
server or the format for the next attempt, so the tokens do not pass through this process. A request is forwarded from
here only if HAProxy cannot repeat it, or lacks its gateway.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import time
import zlib
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Final
from urllib.parse import quote

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler

from ...protocol.ids import digest
from ..gateway.access import BOUND_HEADER, CREDENTIALS, UNREADY_HEADER, attempts
from ..gateway.constraint import Constraint
from ..gateway.drivers.base import member
from ..gateway.errors import WRONG_FORMAT_HEADER, GatewayError, InvalidRequestError
from ..gateway.proxy.request_body import find_constraint
from ..gateway.sessions import SessionTable, owner_of, session_of
from ..ipc.errors import LocalError
from ..ipc.holds import HELD_HEADER, HELD_STREAM_HEADER
from .config import (
    ANYWHERE,
    ATTEMPTS,
    BODY_HEADER,
    DEMANDS,
    PASSED,
    PLACE_HEADER,
    POOL_HEADER,
    PREFER_HEADER,
    held_pattern,
)
from .fan_out import FanOut, NoGatewayError, Target
from .formats import Formats, Wants, pool_id
from .forwarding import HeldRequest, Spool, has_passed
from .haproxy import Haproxy, server_name
from .holds import Holds
from .outages import WAIT_S
from .workers import Gateway, WorkerSelector

RETURN_S: Final = 5.0
"""How long a request waits for a gateway that the fleet does not list, as after a restart of it or of the router."""
_POLL_S: Final = 0.25
_ASK_S: Final = 5.0
_VOTERS: Final = 3
"""How many gateways a search asks first. It ends if they all refuse the client's credentials."""
_HELD_TRIES: Final = 3
_FORMAT_TRIES: Final = 3
_SEARCH_WIDTH: Final = 32
_LOOKUPS: Final = 256
"""How many gateways all searches together ask at a time."""
_SURVEY_S: Final = 1.0
_SURVEYS_PER_S: Final = 100
_SINGLE_S: Final = 30.0
"""How often a gateway without adapters is asked again."""


class HostGoneError(GatewayError):
    """The engine that stored a response or a session has left the fleet. Engines answer an unknown ID with 404 too."""

    remedy = "send the whole conversation again, without that ID"
    status = 404


class Placement:
    """Places the requests of one router. Call `sync` after each selection, and before HAProxy's list changes."""

    def __init__(self, stream: str, selector: WorkerSelector, fan_out: FanOut, holds: Holds) -> None:
        self._holds = holds
        self._stream = stream
        self._selector = selector
        self._fan_out = fan_out
        self._router: Haproxy | None = None
        self._entrance = ""
        self._owners: dict[str, Gateway] = {}
        self._found: SessionTable[str] = SessionTable()
        """The gateway found for each response or session ID that does not encode its owner."""
        self._spool = Spool()
        self.formats = Formats(stream, lambda: list(filter(self._is_pooled, selector.gateways)))
        self._lookups = asyncio.Semaphore(_LOOKUPS)
        self._able: dict[int, tuple[str, dict[int, Gateway]]] = {}
        """The results of `_find_able` since the last poll."""

    async def sync(self, router: Haproxy) -> None:
        """Apply the last selection of gateways to HAProxy's variables and tables. Raises RouterError."""
        self._able.clear()
        gateways = self._selector.gateways
        self._owners = {name: each for each in gateways for name in each.own_ids}
        self._router, self._entrance = router, await router.entrance()
        states = {state for each in gateways if each.is_used for state in each.streams.items()}
        states |= {(self._stream, each.listed) for each in gateways if each.is_used}
        is_uneven = len(states) > len(dict(states))
        await router.separate_streams(self._selector.floor(), is_uneven=is_uneven, has_held=self._holds.exist)
        await router.divert_held(held_pattern(self._holds.passed))

    def extend(self, app: web.Application) -> None:
        """Take the requests that HAProxy sends here, and survey the gateways while `app` runs."""

        @web.middleware
        async def place(request: web.Request, handler: Handler) -> web.StreamResponse:
            if PLACE_HEADER not in request.headers:
                return await handler(request)
            async with self._spool.held(request) as waiting:
                return await self._place(waiting)

        async def lifetime(_app: web.Application) -> AsyncIterator[None]:
            task = asyncio.create_task(self._keep_surveying())
            yield
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

        app.middlewares.append(place)
        app.cleanup_ctx.append(lifetime)

    async def _place(self, waiting: HeldRequest) -> web.StreamResponse:
        request = waiting.request
        try:
            made, stream_crc, refuser = map(int, request.headers[PLACE_HEADER].split())
        except ValueError:
            raise InvalidRequestError(f"{PLACE_HEADER} is not three numbers") from None
        is_repeated = attempts(request) > 1 and made < ATTEMPTS - 1
        is_passed = request.headers.get(BOUND_HEADER) == PASSED
        wants = self.formats.read(waiting)
        if BOUND_HEADER in request.headers and made:
            await asyncio.sleep(_POLL_S)  # the selector may not know yet why the last attempt failed
        if BOUND_HEADER in request.headers and (gateway := await self._owner(waiting, wants)):
            if is_repeated and (server := self._server(gateway)):
                return _placed(server, {BOUND_HEADER: "true"})
            return await self._forward(waiting, gateway)
        is_ours = stream_crc in (0, zlib.crc32(self._stream.encode()))  # an adapter's versions have their own numbers
        if (BOUND_HEADER in request.headers or wants.constraint.formats) and (is_ours or _wants_held(request)):
            response = await self._to_held(waiting, made, is_passed=is_passed)
            if response is not None and (is_repeated or response.prepared or _wants_held(request)):
                return response
        waiting.headers.popall(BOUND_HEADER, None)
        wants = wants if is_ours else replace(wants, constraint=Constraint(formats=wants.constraint.formats))
        if is_repeated:
            wants = replace(wants, wish=await self.formats.choose(wants, made, attempts(request)))
            others = await self._until_served(waiting, wants, stream_crc, refuser) if stream_crc else []
            return _placed(next(filter(None, map(self._server, others)), ANYWHERE), self._pool(wants.wish))
        return await self._only_attempt(waiting, wants, made)

    async def _only_attempt(self, waiting: HeldRequest, wants: Wants, made: int) -> web.StreamResponse:
        """Forward a request that HAProxy will not retry, and try again if it reaches a gateway that cannot serve it."""
        if wants.constraint.formats:  # so that HAProxy sends the client's next large bodies here too
            waiting.headers[BODY_HEADER] = DEMANDS
        for tried in range(_FORMAT_TRIES):  # HAProxy turns to any format if it finds a host gone
            if tried:
                await asyncio.sleep(2 * _POLL_S)
            name = await self.formats.choose(wants, made, attempts(waiting.request))
            response = await waiting.through_haproxy(self._entrance, self._pool(name))
            if response.prepared or WRONG_FORMAT_HEADER not in response.headers:
                break
        if stream := response.headers.get(UNREADY_HEADER):
            for gateway in self._serving(wants, zlib.crc32(stream.encode(errors="replace")), 0):
                response = await self._forward(waiting, gateway)
                if UNREADY_HEADER not in response.headers:
                    break
        if not response.prepared and has_passed(response.status, response.headers):
            held = await self._to_held(waiting, made, is_passed=True)
            return response if held is None else held
        return response

    def _pool(self, name: str) -> dict[str, str]:
        """Return the header that tells HAProxy a request's format, with "" for any."""
        return {POOL_HEADER: str(pool_id(name) if name else ANYWHERE)} if self.formats.known else {}

    def _server(self, gateway: Gateway) -> int:
        """Return the ID of a gateway's server, or 0 unless that is up."""
        worker = gateway.worker
        return self._router.up_ids.get(server_name(worker), 0) if self._router and worker else 0

    def _is_pooled(self, gateway: Gateway) -> bool:
        return bool(self._router and (server := self._server(gateway)) and self._router.is_pooled(server))

    def _is_up(self, gateway: Gateway) -> bool:
        """Return whether a gateway passes its checks. HAProxy may have begun to use it since the last selection."""
        up = self._router.up_ids if self._router else {}
        return any(each in gateway.working or server_name(each) in up for each in gateway.paths)

    async def _forward(self, waiting: HeldRequest, gateway: Gateway) -> web.StreamResponse:
        if (worker := gateway.worker) is None:
            raise NoGatewayError("the gateway that this request needs cannot be reached")

        def is_registered() -> bool:  # one whose daemon is absent stays known, and its whole host may be frozen
            return gateway.id in self._owners and gateway.vanished_s == -math.inf

        return await waiting.to_gateway(self._fan_out, worker, is_registered)

    # -- held versions ----------------------------------------------------------------------------------------

    async def _to_held(self, waiting: HeldRequest, made: int, *, is_passed: bool) -> web.StreamResponse | None:
        """Forward a request to a gateway whose hold it names, or return None for the others. Raises GatewayError."""
        request, is_required = waiting.request, _wants_held(waiting.request)
        try:
            constraint = find_constraint(request, waiting.fields)
        except GatewayError:  # any gateway can refuse it
            return None
        if is_required and not constraint.names(constraint.first_from(0) or 0):
            raise InvalidRequestError(f"{HELD_HEADER} needs a version", remedy="add X-Weight-Version-Exact")
        began_s = time.monotonic()
        while True:
            is_named = False
            with contextlib.suppress(LocalError):  # a caller without the token must not learn which streams exist
                holds = await self._holds.of(request.headers.get(HELD_STREAM_HEADER) if is_required else None)
                is_named = holds.is_named(constraint)
                if not is_required and (not is_named or holds.prefers_others(constraint, made, is_passed=is_passed)):
                    return None
                wish = request.headers.get(PREFER_HEADER, "").strip().lower()
                named = holds.named_by(constraint, session_of(request.headers), made, wish)
                if (response := await self._first_to_accept(waiting, named[:_HELD_TRIES])) is not None:
                    return response
            # This router may have yet to hear of a hold, if another has set it or a daemon has restarted.
            wait_s = WAIT_S if constraint.wait_s is None else constraint.wait_s
            if time.monotonic() >= began_s + wait_s / attempts(request):
                raise NoGatewayError(f"no {'reachable ' if is_named else ''}host is held at {constraint}")
            await asyncio.sleep(_POLL_S)

    async def _first_to_accept(self, waiting: HeldRequest, gateways: list[Gateway]) -> web.StreamResponse | None:
        """Return the first accepting response, or else the last refusal, or None if no gateway can be reached."""
        response, waiting.headers[BOUND_HEADER] = None, "true"
        for gateway in gateways:
            with contextlib.suppress(NoGatewayError), self._holds.running(gateway):
                if (response := await self._forward(waiting, gateway)).prepared:
                    break
        return response

    # -- stored responses and sessions ------------------------------------------------------------------------

    async def _owner(self, waiting: HeldRequest, wants: Wants) -> Gateway | None:
        """Return the gateway with the state that a request names, or None if any will do. Raises GatewayError."""
        request, name = waiting.request, _stored_name(waiting)
        if not name:
            return None
        if owner := owner_of(name):
            return await self._reach(owner, name, WAIT_S / attempts(request))
        if session_of(request.headers):  # that keeps it on its host
            return None
        key = [name.encode()]
        known = self._owners.get(self._found.update(key, lambda owner: owner or ""))
        if request.path.startswith("/v1/responses"):
            gateway = await self._search(request, name, known)
        elif known is None or (request.path.rstrip("/") == "/open_session" and not known.listed):
            # No call finds a session. Routers with the same list make the same choice.
            listed = (each for each in self._selector.gateways if each.listed and self._is_up(each))
            listed = (each for each in listed if wants.constraint.allows(each.format))
            gateway = max(listed, key=lambda each: digest(f"{each.id} {name}".encode()), default=None)
        else:
            gateway = known
        self._found.update(key, lambda owner: gateway.id if gateway else owner or "")
        return gateway

    async def _reach(self, owner: str, name: str, tunnel_s: float) -> Gateway:
        """Wait for a gateway to be in the fleet, and up to `tunnel_s` for a path to it. Raises GatewayError."""
        began_s = time.monotonic()
        while True:
            gateway, waited_s = self._owners.get(owner), time.monotonic() - began_s
            if gateway and (gateway.worker or waited_s >= tunnel_s):
                return gateway
            if not self._owners and waited_s >= min(tunnel_s, RETURN_S / ATTEMPTS):
                raise NoGatewayError("no gateway is known")
            if gateway is None and waited_s >= RETURN_S:
                raise HostGoneError(f"the host that stored {name[:100]!r} has left the fleet")
            await asyncio.sleep(_POLL_S)

    async def _search(self, request: web.Request, name: str, likely: Gateway | None) -> Gateway | None:
        """Ask the gateways for a response, with the client's credentials. Raises NoGatewayError if that is in doubt."""
        headers = {each: request.headers[each] for each in CREDENTIALS if each in request.headers}
        path, unanswered = f"/v1/responses/{quote(name, safe='')}", []

        async def ask(gateway: Gateway) -> int:
            with contextlib.suppress(aiohttp.ClientError, OSError):
                if worker := gateway.worker:
                    async with (
                        self._lookups,
                        asyncio.timeout(_ASK_S),
                        self._fan_out.open(worker, "GET", path, headers) as reply,
                    ):
                        if reply.status not in {502, 503}:
                            return reply.status
            unanswered.append(gateway)
            return 503

        if likely and await ask(likely) == 200:
            return likely
        gateways = sorted(self._selector.gateways, key=lambda each: (not each.working, random.random()))  # noqa: S311
        width = _VOTERS
        while gateways:
            batch, gateways, width = gateways[:width], gateways[width:], _SEARCH_WIDTH
            if 200 in (statuses := await asyncio.gather(*map(ask, batch))):
                return batch[statuses.index(200)]
            if sum(each in {401, 403} for each in statuses) >= max(_VOTERS, len(batch) / 2):
                return None
        if any(map(self._server, unanswered)):
            raise NoGatewayError(f"a gateway that may have {name[:100]!r} did not answer")
        return None

    # -- streams ----------------------------------------------------------------------------------------------

    async def _until_served(self, waiting: HeldRequest, wants: Wants, stream_crc: int, refuser: int) -> list[Gateway]:
        """Wait for gateways that serve a request's stream, for as long as the request allows.

        They refuse it at once, because they cannot know whether another one is ready.
        """
        found, until_s = self._serving(wants, stream_crc, refuser), time.monotonic()
        with contextlib.suppress(GatewayError):  # any gateway can refuse it
            until_s += 0 if found else find_constraint(waiting.request, waiting.fields).wait_s or 0
        while not found and self._router and self._router.up_ids and (left_s := until_s - time.monotonic()) > 0:
            await asyncio.sleep(min(left_s, _POLL_S))
            found = self._serving(wants, stream_crc, 0)
        return found

    def _serving(self, wants: Wants, stream_crc: int, refuser: int) -> list[Gateway]:
        """Return a random selection of the gateways that may serve a stream.

        HAProxy passes only the CRC of its name.
        """
        if stream_crc not in self._able:
            self._able[stream_crc] = self._find_able(stream_crc)
        stream, able = self._able[stream_crc]
        if (gateway := able.pop(refuser, None)) and stream in gateway.streams:
            gateway.streams[stream] = False
        found = [each for each in able.values() if wants.constraint.allows(each.format)]
        found = [each for each in found if each.format == wants.wish] or found
        return random.sample(found, min(len(found), ATTEMPTS - 1))

    def _find_able(self, stream_crc: int) -> tuple[str, dict[int, Gateway]]:
        """Return a stream's name, and the gateways that may serve it by their servers' IDs."""
        up = {server: each for each in self._selector.gateways if (server := self._server(each))}
        names = {name for each in up.values() for name in each.streams} | {self._stream}
        stream = next((each for each in names if zlib.crc32(each.encode()) == stream_crc), "")
        if stream == self._stream:
            return stream, {
                server: each for server, each in up.items() if each.listed and each.streams.get(stream, True)
            }
        # A gateway of an earlier release names no streams, and is up only if all are ready.
        found = {server: each for server, each in up.items() if each.streams.get(stream)}
        return stream, found or {server: each for server, each in up.items() if not each.streams}

    async def _keep_surveying(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._able.clear()
                now_s = time.monotonic()
                due = [each for each in self._selector.gateways if each.paths and each.survey_due_s <= now_s]
                due.sort(key=lambda each: each.survey_due_s)
                # A configuration of an earlier release has no entrance, and cannot keep streams apart.
                for gateway in due[: round(_SURVEYS_PER_S * _POLL_S)] if self._entrance else ():
                    gateway.survey_due_s = now_s + _SINGLE_S
                    tasks.create_task(self._survey(gateway))
                await asyncio.sleep(_POLL_S)

    async def _survey(self, gateway: Gateway) -> None:
        """Ask which adapters' streams a gateway can serve. The fleet's listing covers only the router's own."""
        reply = None
        with contextlib.suppress(TimeoutError):
            if worker := gateway.worker:
                async with asyncio.timeout(_ASK_S):
                    reply = await self._fan_out.check(Target(worker, False, None), {}, "?held=ok")
        if reply is not None:
            health = reply.health()
            gateway.streams, gateway.serves_any = health.adapter_streams, health.ready
            self._holds.withhold(gateway)
        elif not gateway.is_used:  # no health check would find that its own address fails
            gateway.wants_tunnel = True
        if gateway.held_at is not None and not gateway.is_used:  # this stands in for HAProxy's check
            gateway.working = {worker} if worker and reply and reply.ok else set()
        if reply is None or gateway.streams or gateway.held_at is not None:
            gateway.survey_due_s = time.monotonic() + _SURVEY_S


def _wants_held(request: web.Request) -> bool:
    return request.headers.get(HELD_HEADER, "").lower() in {"true", "1"}


def _placed(server: int, headers: dict[str, str]) -> web.Response:
    error = NoGatewayError("the router did not repeat this request")
    return web.json_response(error.body, status=error.status, headers={PLACE_HEADER: str(server), **headers})


def _stored_name(waiting: HeldRequest) -> str:
    """Return the ID of the response or of the SGLang session that a request names, or ""."""
    path = waiting.request.path.rstrip("/")
    if path.startswith("/v1/responses/") and (name := path.split("/")[3]) not in {"compact", "input_tokens", "render"}:
        return name.encode(errors="replace").decode()
    try:
        body = waiting.fields
        if path.startswith("/v1/responses"):
            found = member(body, "previous_response_id")
        elif path in {"/open_session", "/close_session"}:
            found = member(body, "session_id")
        else:
            session = member(body, "session_params")
            found = session.get("id") if isinstance(session, dict) else None
    except GatewayError:  # any gateway can refuse it
        return ""
    return found if isinstance(found, str) else ""
