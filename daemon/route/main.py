"""Run the loop that copies the fleet's gateways into the router, and tells the fleet which of them it reaches."""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final, TypeVar

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from ..client.aio_client import AsyncClient
from ..client.fleet_log import FleetLog
from ..config.home import Home
from ..errors import InUseError
from ..gateway.control.generation_control import pause_mode
from ..gateway.drivers.routes import PAUSES
from ..gateway.errors import InvalidRequestError
from ..gateway.proxy.router_stop import tag_of
from ..ipc.errors import ConnectionLostError, ForbiddenError, LocalError, UnknownRouteError, UnknownStreamError
from ..ipc.fleet import FleetStatus, RouterRegistration, Tunnels
from ..ipc.holds import ROUTER_HOLD_PATH
from ..runtime.delivery import until_acknowledged
from ..runtime.ports import require_free
from ..runtime.signals import on_stop
from ..runtime.threads import first, ungrouped, within
from ..serve.daemon import DaemonSupervisor
from ..serve.processes import Processes
from .api import FleetApi, Target
from .caller import Caller
from .config import METRICS_PATH, READY_PATH
from .formats import pool_table
from .haproxy import Haproxy, RouterConfig, RouterError, ServerRefusedError, SocketLostError, run_haproxy, server_name
from .holds import Holds
from .identity import identify
from .metrics import render_format_metrics, render_metrics
from .outages import Outages
from .placement import Placement
from .readiness import Readiness
from .steering import Steering
from .workers import AddressFilter, Gateway, Worker, WorkerSelector

_log: Final = structlog.get_logger(__name__)

T = TypeVar("T")

SYNC_S: Final = 0.25
_POLL_S: Final = 0.05
_RECHECK_S: Final = 1.0
_DAEMON_S: Final = 2.0
"""How long a silent daemon may hold up a trainer's call or the balancing. They then go on as if it were down."""
_RELEASE_S: Final = 10.0
_REUSE_S: Final = 1.0
"""How long a client may take to send its next request on a connection that it could not be told to close."""
_END_S: Final = 3.0
"""After the grace period, the time for the last requests to get their errors."""


class _Syncer:
    """Keeps one router's list current. While the daemon is down the list stays, and health checks still apply."""

    def __init__(self, client: AsyncClient, stream: str, selector: WorkerSelector, config: RouterConfig | None) -> None:
        self._client = client
        self.stream = stream
        self._selector = selector
        self._name = secrets.token_hex(8)
        self._tunnels = Tunnels()
        self._has_lost_tunnel = False
        self._workers: set[Worker] = set()
        self._up: set[Worker] = set()
        self._rechecked: set[Worker] = set()  # the workers that were up at a call since the last sync
        self._failures: dict[str, str] = {}
        self._syncing = asyncio.Lock()
        self._rechecking = asyncio.Lock()
        self._asked_s = math.inf
        """The time of the oldest call that the daemon has not answered."""
        self._fleet: FleetStatus | None = None
        self._fleet_log = FleetLog(stream, _log.warning)
        self._steering = Steering()
        self._readiness = Readiness()
        self.outages = Outages()
        self.secret = secrets.token_hex(16)
        self.router: Haproxy | None = None
        self._caller = Caller(stream, selector.me)
        self._caller.daemon = client
        ca_file, tls = (config.ca_file, config.tls_cert is not None) if config else (None, False)
        self.api = FleetApi(
            self._targets,
            self._resync,
            stream=stream,
            ca_file=ca_file,
            tls=tls,
            caller=self._caller,
            redial=self.outages.redial,
            recheck=self._recheck,
        )
        self._holds = Holds(stream, selector, self.api.fan_out, self._resync, client.fleet)
        self._placement = Placement(stream, selector, self.api.fan_out, self._holds)
        self._formats, self._pooling = self._placement.formats, asyncio.Lock()

    async def run(self, router: Haproxy, api_port: int = 0) -> None:
        """Sync until cancelled. Raises RouterError if HAProxy exits."""
        if self.router not in (None, router):  # a successor has no servers or counters yet
            self._steering, self._rechecked = Steering(), set()
            for gateway in self._selector.gateways:
                gateway.working = set()
        self.router = router
        async with self.outages.watching(router):
            while True:
                await self._steer(router, api_port)
                await first(self._sync_and_note(), self._steer_without_daemon(router, api_port))
                await asyncio.sleep(SYNC_S)

    async def _steer(self, router: Haproxy, api_port: int) -> None:
        router.check_running()
        if api_port:
            with self._warning("the router's own routes, such as /workers, are not served"):
                await router.point_api_at(api_port)
        with self._warning("requests are not balanced by load"):
            await self._steering.step(router, expects_tunnels=self.outages.is_waiting)
        await self._send_pools(router)

    async def _send_pools(self, router: Haproxy) -> None:
        async with self._pooling:
            formats, plan = self._formats, self._steering.plan
            formats.failing = plan.failing
            table = pool_table(formats.known, self._steering.stats.servers, plan.avoided) if formats.known else {}
            with self._warning("sessions do not keep to their formats, and a demand for one may be refused"):
                await router.separate_formats(
                    len(formats.known), formats.live, table, reads_bodies=formats.reads_bodies
                )
            formats.refresh()

    async def _steer_without_daemon(self, router: Haproxy, api_port: int) -> None:
        while True:
            await self._until_daemon_is_silent()
            await self._steer(router, api_port)
            await asyncio.sleep(SYNC_S)

    async def _sync_and_note(self) -> None:
        await self.sync()
        if self._readiness.obstacle:
            await self._note_readiness()

    async def _resync(self) -> None:
        """Sync for a trainer's call, unless the daemon is silent."""
        await first(self.sync(), self._until_daemon_is_silent())

    async def _until_daemon_is_silent(self) -> None:
        while (left_s := self._asked_s + _DAEMON_S - time.monotonic()) > 0:  # noqa: ASYNC110 -- silence has no event
            await asyncio.sleep(min(left_s, _DAEMON_S))

    async def _ask(self, call: Awaitable[T]) -> T:
        """Await a call to the daemon. If it is cancelled or unanswered, the daemon continues to count as silent."""
        self._asked_s = min(self._asked_s, time.monotonic())
        try:
            answer = await call
        except LocalError as error:
            self._asked_s = self._asked_s if isinstance(error, ConnectionLostError) else math.inf
            raise
        self._asked_s = math.inf
        return answer

    async def _note_readiness(self) -> None:
        with contextlib.suppress(LocalError):  # `sync` has logged it
            has_peer = any(each.connected for each in await self._ask(self._client.peers()))
            hosts = self._fleet.hosts if self._fleet else []
            self._readiness.note(hosts, self._selector.gateways, time.monotonic(), has_peer=has_peer)

    async def sync(self) -> None:
        """Sync once. The fleet hears of a gateway only after HAProxy has begun to use it."""
        async with self._syncing:
            if self.router is not None:
                answers = False
                with self._warning("server list not updated"):
                    await self.router.name_router(self._caller.headers)
                    if self._has_lost_tunnel:  # it may be back, with requests that an abort must reach
                        await self._register()
                    answers, outdated = True, self._rechecked
                    fleet, up = await self._ask(self._client.fleet(self.stream)), await self.router.up(self._workers)
                    for worker in up - self._up:
                        _log.info("gateway added", url=worker.url, path="tunnel" if worker.tunnel else "direct")
                    self._fleet, self._up = fleet, up
                    self._workers = await self._selector.select(fleet, self._tunnels, up, self.api.admits)
                    outdated.clear()  # a call during this sync has made another set, which stays
                    self._holds.note(fleet)
                    self._fleet_log.failures(fleet.hosts)
                    await self._note_formats(self.router, fleet)
                    await self._send_list(self.router)
                self._formats.refresh()
                if not answers:  # the registration then expires, so that barriers do not wait for a dead HAProxy
                    return
            await self._register()

    async def _note_formats(self, router: Haproxy, fleet: FleetStatus) -> None:
        gateways, had_formats = self._selector.gateways, bool(self._formats.known)
        self._formats.known = {each.name: each for each in fleet.formats if each.name}
        self._formats.refresh()
        router.formats = {server_name(path): each.format for each in gateways if each.format for path in each.paths}
        behind = (each for each in gateways if each.listed and each.serving and each.newest)
        self._steering.loading = {each.format for each in behind if each.serving != each.newest and not each.is_stuck}
        if self._formats.known and not had_formats:  # before the first host gets a request that demands another
            await self._send_pools(router)

    async def _register(self) -> None:
        router = RouterRegistration(
            stream=self.stream,
            reached=self._selector.reached(),
            tunnels=self._selector.wanted_tunnels(),
            key=self._caller.public_key,
        )
        registered, connected = None, set(self._tunnels.connected)
        with self._warning("cannot register this router, so it has no tunnels and barriers do not wait for it"):
            try:
                registering = self._client._register_router(self._name, router)  # noqa: SLF001
                registered = self._tunnels = await self._ask(registering)
            except (ForbiddenError, UnknownRouteError):
                self._tunnels = Tunnels()
                raise
            except LocalError:
                self._holds.note(None)
                raise
            self._caller.cluster, self._caller.signed_key = self._tunnels.cluster, self._tunnels.signed_key
        self._has_lost_tunnel = not connected.issubset(self._tunnels.connected)
        self.outages.note(self._selector.gateways, registered)

    async def _recheck(self) -> None:
        """Ask HAProxy which gateways are up.

        It uses a gateway as soon as its check passes, and a sync would need the daemon.
        """
        if self.router is not None:
            with contextlib.suppress(RouterError, TimeoutError):  # the call goes on with what the last sync found
                async with asyncio.timeout(_RECHECK_S), self._rechecking:
                    self._rechecked = await self.router.up(self._workers)

    def _is_up(self, gateway: Gateway) -> bool:
        return bool(gateway.working) or not self._rechecked.isdisjoint(gateway.paths)

    async def _send_list(self, router: Haproxy) -> None:
        listed = {each.id for each in self._selector.gateways if each.listed}
        self._holds.routed |= listed  # an update that fails may have added some, and removed none
        await self._placement.sync(router)
        try:
            await router.sync(self._workers, self._selector.unproven())
        except ServerRefusedError:  # one such host must not prevent every hold
            self._holds.routed = listed
            raise
        self._holds.routed = listed

    async def deregister(self) -> None:
        """Tell the daemon that this router is gone. Otherwise its registration expires."""
        with contextlib.suppress(LocalError, TimeoutError):
            async with asyncio.timeout(1):
                await self._client._register_router(self._name, None)  # noqa: SLF001

    def extend(self, app: web.Application) -> None:
        """Add the handlers for HAProxy's servers, queue and counters to the router's own routes."""

        @web.middleware
        async def release_queue(request: web.Request, handler: Handler) -> web.StreamResponse:
            if self.router is not None and await _aborts(request):
                with self._warning("cannot release the queued requests, so a pause or an abort will not reach them"):
                    await self._steering.release(self.router)
            return await handler(request)

        async def metrics(_request: web.Request) -> web.Response:
            listed = {name for name, each in self._targets().items() if each.listed}
            serving = Counter(each.format for each in self._selector.gateways if each.id in listed)
            body = render_metrics(self.stream, self._steering.stats, self._fleet, len(listed))
            body += render_format_metrics(self.stream, self._steering.stats, self._fleet, serving, self._formats)
            return web.Response(body=body, content_type="text/plain", charset="utf-8")

        async def ready(_request: web.Request) -> web.Response:
            why = self._readiness.obstacle
            return web.json_response({"ready": not why, "reasons": [why] if why else []}, status=503 if why else 200)

        self._placement.extend(app)
        app.middlewares.append(release_queue)
        app.router.add_get(METRICS_PATH, metrics)
        app.router.add_get(READY_PATH, ready)
        app.router.add_post(ROUTER_HOLD_PATH, self._holds.handle)

    async def end_requests(self) -> None:
        """Have all gateways end this router's requests."""
        await self.api.end_requests(self.secret, self._targets(held=True).values())

    def _targets(self, *, held: bool = False) -> dict[str, Target]:
        """Return the gateways that fleet-wide calls go to, or the held gateways, which those calls skip."""
        return {
            each.id: Target(
                worker=next((path for path in each.paths if path in self._rechecked), worker),
                listed=each.listed and each.ready and self._is_up(each),
                serving=each.serving,
                node=each.node,
                kept=each.is_kept and self._is_up(each),
                stuck=each.is_stuck,
                starved=each.is_starved,
                newest=each.newest,
                dropped=each.is_dropped,
            )
            for each in self._selector.gateways
            if (worker := each.worker) and held == (each.held_at is not None and not each.is_kept)
        }

    @contextlib.contextmanager
    def _warning(self, event: str) -> Iterator[None]:
        """Log a failure once, until it changes or ends."""
        try:
            yield
            self._failures.pop(event, None)
        except (LocalError, RouterError) as error:
            if self._failures.get(event) != str(error):
                if isinstance(error, UnknownStreamError) and self._fleet is None:  # a router starts before its trainer
                    _log.info("waiting for the stream's first version", stream=self.stream, reason=error.args[0])
                else:
                    _log.warning(event, reason=str(error))
            self._failures[event] = str(error)


async def _aborts(request: web.Request) -> bool:
    """Return whether a call aborts requests, and so must release HAProxy's queue.

    Other pauses leave the queue alone, because releasing it splits it evenly, whatever the hosts' speeds.
    """
    with contextlib.suppress(InvalidRequestError):  # the gateways answer it
        return await pause_mode(request) == "abort" if request.path in PAUSES else "/abort_request" in request.path
    return False


@contextlib.asynccontextmanager
async def _serve_api(
    api: FleetApi, extend: Callable[[web.Application], None] = lambda _app: None
) -> AsyncIterator[int]:
    extend(app := api.application())
    runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, backlog=65535).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


async def _drain(router: Haproxy, syncer: _Syncer, syncing: asyncio.Task[None], config: RouterConfig) -> None:
    """Stop accepting requests, give the running ones the grace period, and abort the rest.

    The server list stays current during the grace period, because running requests may still be retried.
    """
    if delay_s := config.shutdown_delay_s:
        await router.shed_connections()
        _log.info("waiting for the load balancer to drop this router", delay_s=delay_s)
        await asyncio.sleep(delay_s)
        await router.release_port()
    else:
        await router.stop_accepting()
    _log.info("router stopping", requests=await router.running_requests(), grace_s=config.grace_s)
    await within(config.grace_s, (_until_quiet if delay_s else _until_idle)(router, config))
    if delay_s:
        await router.stop_accepting(has_port=False)
    if running := await router.running_requests():
        _log.warning("aborting requests", requests=running)
        syncer.outages.is_stopping = True
        await router.refuse_queued(refuse=True)  # first, or a request that finds no server would get NoGateway
    syncing.cancel()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_END_S):
            if running:
                await router.sync([])  # or the ended requests would be retried
                await syncer.end_requests()
                await _until_idle(router, config)
            await router.finish()


async def _until_idle(router: Haproxy, config: RouterConfig) -> None:
    """Wait until no request is running and the clients have acknowledged all responses.

    HAProxy stops counting a request while the tail of its response is still in its own buffer or the kernel's.
    """
    while await router.running_requests():  # noqa: ASYNC110 -- HAProxy sends no events
        await asyncio.sleep(_POLL_S)
    await until_acknowledged([config.listen[1]])


async def _until_quiet(router: Haproxy, config: RouterConfig) -> None:
    """Wait until the router is idle, and is still idle `_REUSE_S` later.

    A response that began before the stop signal keeps its connection alive, so one more request may follow.
    """
    while True:
        await _until_idle(router, config)
        await asyncio.sleep(_REUSE_S)
        if not await router.running_requests():
            return await _until_idle(router, config)


async def _until_daemon_answers(client: AsyncClient) -> str:
    """Return its node's ID. Its supervisor limits the wait."""
    while True:
        with contextlib.suppress(LocalError):
            return (await client.node()).node
        await asyncio.sleep(_POLL_S)


async def _until_released(config: RouterConfig) -> None:
    """Wait for a stopping HAProxy to close its port. Raises InUseError."""
    for _ in range(round(_RELEASE_S / _POLL_S)):
        with contextlib.suppress(InUseError):
            return require_free(*config.listen, "--listen")
        await asyncio.sleep(_POLL_S)
    return require_free(*config.listen, "--listen")


async def _keep_haproxy(syncer: _Syncer, config: RouterConfig, api_port: int, stopping: asyncio.Event) -> None:
    """Run HAProxy until it has drained. One that loses a socket finishes its requests beside its successor."""

    async def run_one() -> None:
        await _until_released(config)
        async with run_haproxy(config) as router:
            try:
                await router.tag_requests(tag_of(syncer.secret))
                _log.info("router ready", stream=syncer.stream)
                async with asyncio.TaskGroup() as own:
                    syncing = own.create_task(syncer.run(router, api_port))
                    await stopping.wait()
                    await _drain(router, syncer, syncing, config)
            except* SocketLostError as errors:
                if not stopping.is_set():
                    _log.warning("starting haproxy again", reason=str(errors.exceptions[0]))
                    tasks.create_task(run_one())
                await first(router.finish(), grace_over())

    async def grace_over() -> None:
        await stopping.wait()
        await asyncio.sleep(config.grace_s)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run_one())


async def route(
    daemon: Path,
    stream: str,
    config: RouterConfig,
    admin_socket: Path | None,
    allows: AddressFilter,
    max_lag: int,
    *,
    home: Home | None = None,
    as_json: bool = False,
) -> None:
    """Manage the HAProxy at `admin_socket`, or start one, until SIGTERM or SIGINT. Raises DaemonError.

    An HAProxy that was started here finishes its requests first, unless a second signal comes. With `home`, this also
    runs that home's daemon, which stops last because it carries the tunnels.
    """
    task, stopping, can_drain = asyncio.current_task(), asyncio.Event(), False
    assert task is not None

    def stop() -> None:
        stopping.set()
        if not can_drain:
            task.cancel()

    async def supervise(supervisor: DaemonSupervisor) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, supervisor.reload)
        await supervisor.run()
        stop()  # the node has left the cluster

    if admin_socket is None:
        require_free(*config.listen, "--listen")
    on_stop(stop, task.cancel)
    with contextlib.suppress(asyncio.CancelledError), ungrouped():
        async with AsyncClient(daemon) as client, asyncio.TaskGroup() as tasks, contextlib.AsyncExitStack() as stack:
            if home:
                supervisor = DaemonSupervisor(Processes(), client, home, stream, None, as_json=as_json)
                stack.callback(tasks.create_task(supervise(supervisor)).cancel)
            me = await _until_daemon_answers(client) if home else (await client.node()).node
            selector = WorkerSelector(
                me, allows, max_lag=max_lag, require_tls=config.ca_file is not None, identify=identify
            )
            syncer = _Syncer(client, stream, selector, config)
            stack.push_async_callback(syncer.deregister)
            await syncer.sync()  # barriers wait for this router before it can answer 503
            api_port = await stack.enter_async_context(_serve_api(syncer.api, syncer.extend))
            if admin_socket:
                router = Haproxy(admin_socket, config.ca_file)
                await router.version()
                await router.servers()
                _log.info("router ready", stream=stream)
                await syncer.run(router, api_port)
            else:
                can_drain = True
                await _keep_haproxy(syncer, config, api_port, stopping)
