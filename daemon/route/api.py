"""Present the fleet to slime, miles and prime-rl as one engine behind one router.

These trainers have a fixed list of engine addresses, and fail when one of them is gone. So the router lists itself as
the only worker, and repeats each control call on the gateways that it knows at that moment.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from ...protocol.ids import Counter
from ..gateway.control.control_right import refuse_routers_guest
from ..gateway.control.update_calls import CONFIRMED_HEADER, PREVIOUS_HEADER
from ..gateway.control.weights_checker import WeightsCheckFailedError
from ..gateway.drivers.routes import CHECKER, PAUSES, RESUMES, UPDATES
from ..gateway.errors import GatewayError, InvalidRequestError
from ..gateway.proxy.router_stop import SECRET_HEADER
from ..gateway.version_policy import Order
from .caller import Caller
from .engine_metrics import merge_metrics
from .fan_out import FanOut, NoGatewayError, Replies, Reply, Target
from .fleet_pause import FleetPause

__all__ = ["PATHS", "FleetApi", "Target"]

_log: Final = structlog.get_logger(__name__)

_BROADCASTS: Final = (
    *("/abort_request", "/abort_requests", "/inference/v1/abort_requests"),
    *("/flush_cache", "/start_profile", "/stop_profile"),
)
_CONTROL: Final = (*PAUSES, *RESUMES, *UPDATES, CHECKER, *_BROADCASTS)
PATHS: Final = (
    *("/workers", "/list_workers", "/add_worker", "/remove_worker"),
    *("/get_server_info", "/v1/loads", "/metrics", "/engine_metrics"),
    *_CONTROL,
)
"""The paths that are served here, besides those below /workers/."""

_WORKER_ID: Final = "patchswarm"
_CHECK_FAILED: Final = WeightsCheckFailedError.status
_VOTE_S: Final = 2.0
"""How long the other gateways get to refuse new credentials, after the first has accepted them."""


class _Registration(msgspec.Struct):
    url: str
    worker_type: str = "regular"


class _Answer(msgspec.Struct):
    """A gateway's answer to an update. Older releases send only `version`."""

    asked: str = ""
    stream: str | None = None
    epoch: Counter | None = None
    version: Counter | None = None


class _Checked(msgspec.Struct):
    message: str


class FleetApi:
    """Serves the router's own routes, and keeps requests away from hosts that missed a control call.

    `gateways` returns every reachable gateway that is not held, by its ID. `resync` returns once the router's list
    reflects `admits`. See `FanOut` for `redial` and `recheck`.
    """

    def __init__(
        self,
        gateways: Callable[[], Mapping[str, Target]],
        resync: Callable[[], Awaitable[None]],
        *,
        stream: str,
        ca_file: Path | None = None,
        tls: bool = False,
        caller: Caller | None = None,
        redial: Callable[[], Awaitable[bool]] | None = None,
        recheck: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._gateways = gateways
        self._resync = resync
        self._merging = asyncio.Lock()
        self._stream = stream
        self._scheme = "https" if tls else "http"
        caller = caller or Caller(stream)
        self.fan_out = FanOut(gateways, ca_file, caller, redial, recheck)
        self._pause = FleetPause(gateways, self.fan_out, caller)
        self._floor: Order | None = None
        """The version that the trainer's last update call waited for."""
        self._updated: frozenset[str] = frozenset()
        """The gateways that confirmed `_floor`. They do so before the fleet's reports show that version."""
        self._previous: dict[str, str] = {}
        """The header that identifies the trainer's last update call."""

    def admits(self, gateway: str, serving: Order | None) -> bool:
        """Return whether a gateway may get requests, given the version that the fleet reports for it."""
        if not self._pause.admits(gateway):
            return False
        return self._floor is None or gateway in self._updated or (serving is not None and serving >= self._floor)

    async def end_requests(self, secret: str, held: Iterable[Target] = ()) -> None:
        """Have the gateways end the requests that carry this secret's tag."""
        await self.fan_out.check_all({SECRET_HEADER: secret}, held)

    def application(self) -> web.Application:
        """Return the application. Serve it with `handler_cancellation`, so that a call ends with its caller."""
        app = web.Application(middlewares=[_answer_errors])
        app.cleanup_ctx.extend((self.fan_out.lifetime, self._pause.lifetime))
        app.router.add_get("/workers", self._workers)
        app.router.add_get("/workers/{id:.+}", self._worker)
        app.router.add_get("/list_workers", self._urls)
        for path in ("/workers", "/add_worker"):
            app.router.add_post(path, self._register)
        app.router.add_delete("/workers/{id:.+}", self._deregister)
        app.router.add_post("/remove_worker", self._deregister)
        app.router.add_get("/get_server_info", self._server_info)
        app.router.add_get("/v1/loads", self._loads)
        for path in ("/metrics", "/engine_metrics"):
            app.router.add_get(path, self._metrics)
        for paths, handler in (PAUSES + RESUMES, self._pause_or_resume), (UPDATES, self._update):
            for path in paths:
                app.router.add_post(path, handler)
        app.router.add_post(CHECKER, self._check_weights)
        for path in _BROADCASTS:
            app.router.add_route("*", path, self._broadcast)
        return app

    # -- the router's calls -----------------------------------------------------------------------------------

    def _describe(self, request: web.Request) -> dict[str, Any]:
        listed = sum(each.listed for each in self._gateways().values())
        url = f"{self._scheme}://{request.host}"
        return {"id": _WORKER_ID, "url": url, "worker_type": "regular", "is_healthy": listed > 0, "gateways": listed}

    async def _workers(self, request: web.Request) -> web.Response:
        return web.json_response({"workers": [self._describe(request)], "total": 1})

    async def _worker(self, request: web.Request) -> web.Response:
        if request.match_info["id"] != _WORKER_ID:
            raise web.HTTPNotFound(text=f"the only worker is '{_WORKER_ID}'")
        return web.json_response(self._describe(request))

    async def _urls(self, request: web.Request) -> web.Response:
        return web.json_response({"urls": [self._describe(request)["url"]]})

    async def _register(self, request: web.Request) -> web.Response:
        """Accept a worker's registration but ignore it, because only the fleet's gateways can get requests."""
        try:
            if request.query:
                worker = msgspec.convert(dict(request.query), _Registration)
            else:
                worker = msgspec.json.decode(await request.read(), type=_Registration)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidRequestError(f"{request.path}: {error}") from None
        if worker.worker_type != "regular":
            raise InvalidRequestError(
                f"this router cannot use a {worker.worker_type[:40]!r} worker",
                remedy="run the engines without prefill and decode disaggregation",
            )
        known = {self._describe(request)["url"], *(each.worker.url for each in self._gateways().values())}
        message = "the router takes its workers from the fleet, so this call changes nothing"
        if worker.url.rstrip("/") not in known:
            message = "this is not the address of the router or of a known gateway, so it gets no requests"
            _log.warning("worker ignored", url=ascii(worker.url[:200]), reason=message)
        return web.json_response({"status": "accepted", "worker_id": _WORKER_ID, "url": worker.url, "message": message})

    async def _deregister(self, _request: web.Request) -> web.Response:
        return web.json_response(
            {
                "status": "accepted",
                "message": "the router takes its workers from the fleet, so this call changes nothing",
            }
        )

    # -- reports ----------------------------------------------------------------------------------------------

    async def _server_info(self, request: web.Request) -> web.Response:
        """Return one engine's settings with the router's address, which miles compares with the one that it dialled."""
        reply = await self.fan_out.first(request)
        info = reply.decode(dict[str, msgspec.Raw]) if reply.ok else None
        if info is None:
            return reply.response()
        host, _, port = request.host.rpartition(":")
        address = {"host": host, "port": int(port)} if port.isdecimal() and len(port) < 6 else {}
        return web.Response(body=msgspec.json.encode(info | address), content_type="application/json")

    async def _loads(self, request: web.Request) -> web.Response:
        replies = await self.fan_out.report(request)
        if request.query.get("format") == "prometheus":
            return await self._merged(replies)
        bodies = [body for reply in replies.accepted.values() if (body := reply.decode(dict[str, Any]))]
        if not bodies:
            return replies.response()
        loads = [load for body in bodies if isinstance(body.get("loads"), list) for load in body["loads"]]
        return web.json_response(bodies[0] | {"loads": loads})

    async def _metrics(self, request: web.Request) -> web.Response:
        return await self._merged(await self.fan_out.report(request, "/metrics"))

    async def _merged(self, replies: Replies) -> web.Response:
        if not replies.accepted:
            return replies.response()

        def merge() -> bytes:
            texts = {name: reply.body.decode(errors="replace") for name, reply in replies.accepted.items()}
            return merge_metrics(texts).encode()

        async with self._merging:  # scrapes must not take all threads
            return web.Response(body=await asyncio.to_thread(merge), content_type="text/plain", charset="utf-8")

    # -- control ----------------------------------------------------------------------------------------------

    async def _broadcast(self, request: web.Request) -> web.Response:
        return (await self.fan_out.command(request)).response()

    async def _check_weights(self, request: web.Request) -> web.Response:
        """Pass if most gateways with a snapshot confirm it.

        A bad export fails everywhere, and two honest hosts outvote a dishonest one.
        """
        await self.fan_out.recheck()
        listed = {name for name, each in self._gateways().items() if each.listed}
        replies = await self.fan_out.long_command(request)
        listed -= {name for name, each in self._gateways().items() if each.starved}
        failed = {name: each for name, each in replies.refused.items() if each.status == _CHECK_FAILED}
        unable = {name for name, each in replies.refused.items() if each.status not in (403, 409)} | replies.silent
        passed, missing = len(replies.accepted), len((unable & listed) | failed.keys())
        if failed:
            _log.warning("weights check failed", gateways=sorted(failed)[:10], passed=passed)
            if missing >= passed:
                return replies.response(failed[min(failed)])
        if not passed:  # a gateway of 0.3.0 blocks the route, which says nothing about the others
            return replies.response(next((each for each in replies.refused.values() if each.status != 403), None))
        if missing >= passed:
            raise NoGatewayError(f"only {passed} of {passed + missing} gateways could check their weights")
        body = {"success": True, "message": f"confirmed by {passed} of {passed + missing} gateways"}
        if detail := next(iter(replies.accepted.values())).decode(_Checked):
            body["message"] = f"{detail.message}, {body['message']}"
        return replies.response(Reply(200, "application/json", msgspec.json.encode(body)))

    async def _pause_or_resume(self, request: web.Request) -> web.Response:
        replies = await self._pause.command(request, self._floor, pause=request.path in PAUSES)
        if replies.accepted:
            await self._resync()
        return replies.response()

    async def _update(self, request: web.Request) -> web.Response:
        """Send an update call, and wait for the listed gateways.

        A gateway need not answer if the fleet lists it at the version that another has confirmed.

        If the credentials are new, all gateways get time to refuse them. Otherwise the quickest would decide the vote.
        """
        replies, renewing = Replies(request.path), asyncio.create_task(self._pause.keep_renewed())
        is_known = self._pause.knows(request)
        voted_s = 0.0 if is_known else math.inf

        def confirmed(so_far: Replies) -> Order | None:
            nonlocal voted_s
            if so_far.accepted:
                voted_s = min(voted_s, time.monotonic() + _VOTE_S)
            return self._confirmed(so_far) if time.monotonic() >= voted_s else None

        try:
            replies = await self.fan_out.update(request, self._previous, confirmed, self._reminder)
        finally:
            renewing.cancel()
            is_allowed = not (replies.is_rejected if is_known and replies.accepted else replies.is_denied)
            if is_allowed:  # otherwise, the gateways have not renewed their pause
                self._pause.renew(self._confirmed(replies))
        if not is_known:
            self._pause.count_votes(request, replies)
        if is_allowed and (floor := self._confirmed(replies)) is not None:
            self._floor, self._updated = floor, frozenset(replies.accepted)
            asked = (next(iter(replies.accepted.values())).decode(_Answer) or _Answer()).asked
            self._previous = {PREVIOUS_HEADER: asked} if asked.isascii() and asked.isidentifier() else {}
            await self._resync()
        return replies.response()

    def _reminder(self, replies: Replies) -> dict[str, str]:
        """Return the header with the version that gateways have confirmed for another stream than the router's.

        The fleet's list lacks that stream.
        """
        answers = (reply.decode(_Answer) or _Answer() for reply in replies.accepted.values())
        others = (each for each in answers if each.stream not in (None, self._stream))
        orders = [(each.epoch, each.version) for each in others if each.epoch is not None and each.version is not None]
        return {CONFIRMED_HEADER: "{}.{}".format(*min(orders))} if orders else {}

    def _confirmed(self, replies: Replies) -> Order | None:
        """Return the oldest version of the router's stream with which a gateway has answered an update call."""
        orders = []
        gateways = self._gateways()
        for name, reply in replies.accepted.items():
            answer, target = reply.decode(_Answer) or _Answer(), gateways.get(name)
            epoch = answer.epoch
            if target and target.newest:  # each format has its own epochs
                epoch = target.newest[0]
            elif target and target.serving and epoch is None:
                epoch = target.serving[0]
            is_ours = answer.stream == self._stream if answer.stream else replies.path != "/load_lora_adapter"
            if is_ours and epoch is not None and answer.version is not None:
                orders.append((epoch, answer.version))
        return min(orders, default=None)


@web.middleware
async def _answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        if request.path in _CONTROL:
            refuse_routers_guest(request)
        return await handler(request)
    except GatewayError as error:
        return web.json_response(error.body, status=error.status, headers=error.headers)
