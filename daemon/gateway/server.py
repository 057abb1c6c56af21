"""Assemble the gateway's HTTP server, for an engine or for a member of a multi-host group."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Literal

import msgspec
import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from ..client.aio_client import AsyncClient
from ..config.units import format_address, is_wildcard, parse_address
from ..errors import BadInputError, ConfigError, InUseError, reason
from ..ipc.errors import LocalError
from ..runtime.delivery import serve_http
from ..runtime.segments import limit_segments
from ..runtime.threads import together, within
from .access import HEALTH_HEADERS, ID_HEADER, Access, has_token
from .admission import PARTIAL_S, AdmissionGate
from .control.control_right import ControlRight
from .control.generation_control import GenerationControl
from .control.hold_control import HoldControl
from .control.pause_state import PauseFile
from .control.update_calls import UpdateCalls
from .core.profile import UpdateMode
from .core.state import RUNNING
from .drivers.base import Engine, EngineError
from .drivers.limits import STALL_S
from .drivers.openai import OpenAiEngine
from .drivers.sglang import SglangEngine
from .drivers.vllm import VllmEngine
from .errors import (
    ControlForbiddenError,
    EngineUnavailableError,
    GatewayError,
    GatewayStoppingError,
    InvalidRequestError,
    UnauthorizedError,
    WeightVersionNotReadyError,
)
from .format_choice import FormatChoice, watch_formats
from .guard import EngineKey, addressed_to, guard
from .load import delay_failure, report_load
from .metrics import render_metrics
from .proxy.partial_results import PartialResults
from .proxy.proxy import Proxy
from .proxy.request_body import read_call
from .proxy.router_stop import router_stop
from .proxy.trainer_numbers import TrainerNumbers
from .registration import keep_registered
from .response_stamp import assemble, encode, members
from .status import Status, is_unpublished
from .stream_names import StreamNames
from .traffic import TrafficMeter
from .update.discovery import Discovery
from .update.follower import Follower, Target
from .update.group_lease import (
    KEEP_PATH,
    PATH,
    SLOTS_PATH,
    Group,
    Hold,
    HoldBook,
    Keep,
    Member,
    Renewal,
    Restore,
    SlotQuery,
)
from .update.links import SOCKET, Links
from .update.loader import Loader
from .update.updater import WATCH_S, Updater
from .version_policy import Staleness

_log: Final = structlog.get_logger(__name__)

EngineKind = Literal["sglang", "vllm", "openai", "none"]

_ABORT_S: Final = 2.0
"""How long a stop waits for error events and aborts."""
_ANSWER_S: Final = PARTIAL_S + 1.0
"""How long a stop waits if requests return partial results."""
_HURRY_S: Final = 1.0
"""How long a stop waits after a second signal. That signal's 3 s must also suffice to resume the engine."""
_STOPPED: Final = "the gateway stopped before this request had finished"
_MIN_TOKEN: Final = 16


@dataclass(frozen=True, kw_only=True)
class GatewayConfig:
    """Settings of one gateway. See the [gateway] section of config.toml."""

    engine: EngineKind
    """The kind of engine. "none" means a member of a multi-host group that has no engine API of its own."""
    engine_url: str = ""
    listen: tuple[str, int]
    socket: Path | str | None = None
    """The daemon's socket."""
    stream: str = ""
    """The stream of the model's own weights; "" when only adapters are followed."""
    adapters: dict[str, str] = field(default_factory=dict)
    """LoRA adapters, name to stream."""
    quiesce: bool = False
    """Let every request end before the weights change, not only those that the change would break."""
    staleness: Staleness = field(default_factory=Staleness)
    patience_s: float = 30.0
    drain_s: float = 120.0
    load_timeout_s: float = 600.0
    read_timeout_s: float = 14400.0
    """The longest time for which the engine may send no data during a response."""
    body_limit_bytes: int = 256 * 1024 * 1024
    reload_path: str = ""
    group: tuple[str, ...] = ()
    """HOST:PORT of the gateways on the other hosts of the engine."""
    token: str = ""
    """The shared token with which the hosts of a group authenticate each other."""
    members: tuple[Member, ...] = ()
    """Further hosts of the engine, each with a token of its own. They are dialled with `member_tls`."""
    member_tls: ssl.SSLContext | None = None
    links: Links | None = None
    """The symbolic links to this host's leased versions, if the hosts' slots are at different paths."""
    restore: Restore | None = None
    """The callback with which a member restores an older version for its engine to start on."""
    watch_s: float = WATCH_S
    update: UpdateMode = "auto"
    engine_keys: tuple[str, ...] = field(default=(), repr=False)
    """Bearer tokens for the gateway's own calls to the engine."""
    access: Access = field(default_factory=Access)
    wait_on_update_calls: bool = False
    pause_timeout_s: float = 300.0
    delta_check: bool = True
    """Compare the first delta with a reload."""
    full_delta_check: bool = field(default=False, kw_only=True)
    """Whether the delta check reloads the whole model instead of a sample of its layers."""
    verify_period_s: float = 3600.0
    """Time within which every element in the engine is compared with its version; 0 for never."""
    grace_s: float = 25.0
    """How long `RunningGateway.stop` lets running requests finish."""
    early: bool = False
    """The daemon is started after the gateway."""
    restart_percent: int = 25
    """Share of the stream's engines that may restart, or do a long reload, at a time."""
    stall_timeout_s: float = STALL_S
    """How long the engine may take for a call that loads nothing."""
    prefix_cache_age: int = 0
    """How many versions old a session's cached prefix may be. With 0, no prefix outlives an update."""
    warnings: tuple[str, ...] = ()
    """Logged at the start. They name settings that were given, but have no effect."""
    hold: int | None = None
    """The version at which the model is held from the start."""
    adapter_patterns: tuple[str, ...] = ()
    """Globs. Each stream that matches one is served as an adapter under its own name."""
    format: str = ""
    """Which of the formats of `stream` to serve. `with_format` turns the two into that format's stream."""

    @property
    def holder(self) -> str:
        """The name of this gateway's holds, which must be the same after a restart."""
        url = self.access.url(*self.listen) if self.listen[1] else self.engine_url
        return url.partition("://")[2].replace("/", "_")

    @property
    def streams(self) -> list[str]:
        """The adapters' streams and the model's."""
        return [*self.adapters.values(), *([self.stream] if self.stream else [])]

    def check(self) -> None:
        """Raise ConfigError if the settings are invalid or contradict each other."""
        if self.engine != "none" and not self.engine_url.startswith(("http://", "https://")):
            raise ConfigError(f"engine_url {self.engine_url!r}: give the engine's address, like http://127.0.0.1:30000")
        if self.engine != "none" and not (self.stream or self.adapters or self.adapter_patterns):
            raise ConfigError("the gateway needs a stream to follow: give stream, or adapters as NAME=STREAM")
        if (self.group or self.engine == "none") and len(self.token) < _MIN_TOKEN:
            raise ConfigError(
                f"a group needs a token file with at least {_MIN_TOKEN} characters, the same on each host: make one"
            )
        if self.hold is not None and (self.engine == "none" or not self.stream):
            raise ConfigError("--hold needs an engine and --stream: hold an adapter with 'patchswarm hold'")
        if self.format and (self.engine == "none" or not self.stream):
            raise ConfigError("--format needs an engine and --stream: name an adapter's format as STREAM.FORMAT")
        if len(set(self.streams)) != len(self.streams):
            raise ConfigError("give each stream once: it is either the model's weights or one adapter")
        if self.engine == "openai" and self.update == "delta":
            raise ConfigError("--update delta needs vllm or sglang: use --update auto")
        if self.engine == "openai" and (self.adapters or self.adapter_patterns):
            raise ConfigError("an engine of kind 'openai' does not support adapters: leave them out")


@dataclass(frozen=True)
class RunningGateway:
    """A listening gateway's address and status."""

    address: tuple[str, int]
    """The bound host and port."""
    status: Callable[[], Status]
    updater: Updater | None = None
    stop: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
    """Deregisters, refuses new requests, and gives running ones and an update `grace_s` to finish."""


@dataclass(frozen=True)
class _Role:
    """The parts that differ between a group's leader and a member. `finished` waits for the current work to end."""

    app: web.Application
    status: Callable[[], Status]
    finished: Callable[[], Awaitable[None]]
    updater: Updater | None = None
    calls: UpdateCalls | None = None
    meter: TrafficMeter | None = None


@contextlib.asynccontextmanager
async def serve_gateway(
    config: GatewayConfig, *, updater_type: type[Updater] = Updater
) -> AsyncIterator[RunningGateway]:
    """Serve as long as the context lasts. Raises ConfigError, or InUseError when the address is taken.

    Leaving ends the running requests with an error, aborts them in the engine, and resumes it.
    """
    config.check()
    config = await with_format(config)
    async with contextlib.AsyncExitStack() as stack:
        listener = stack.enter_context(listening(*config.listen))
        client = await stack.enter_async_context(AsyncClient(config.socket))
        gate, listeners, guest_port = AdmissionGate(), [listener], 0
        if config.engine == "none":
            book = HoldBook(client, config.links, config.restore)
            stack.push_async_callback(book.close)
            role = _member(config, book, gate)
        else:
            listeners.append(stack.enter_context(listening(_tunnel_host(listener), 0)))
            guest_port = listeners[1].getsockname()[1]
            followers: dict[str, Follower] = {}
            right = ControlRight(client, StreamNames(followers), config.access, guest_port)
            saved = PauseFile(client.socket, f"gateway {listener.getsockname()[:2]} {config.streams}")
            stack.push_async_callback(saved.until_saved)
            role = await _leader(config, client, gate, right, followers, saved, stack, updater_type)
        delivered = await stack.enter_async_context(serve_http(role.app, listeners, config.access.tls, role.finished))
        stack.push_async_callback(_end_requests, gate)
        for warning in config.warnings:
            _log.warning(warning)
        url = config.access.url(*listener.getsockname()[:2])
        tasks = await stack.enter_async_context(_tasks())
        # If a platform ends TLS for this gateway, a router would speak TLS to the plain port through a tunnel.
        is_as_advertised = url.startswith("https:") == (config.access.tls is not None)
        local = format_address(*listener.getsockname()[:2]) if is_as_advertised else ""
        identified = partial(role.app[HEALTH_HEADERS].__setitem__, ID_HEADER)
        registered = tasks.create_task(
            keep_registered(
                client,
                url,
                role.status,
                gate,
                local,
                guest_port=guest_port,
                early=config.early,
                identified=identified,
                calls=role.calls.unpublished if role.calls else list,
                meter=role.meter,
            )
        )

        async def stop() -> None:
            _log.info("gateway stopping", requests=gate.active, grace_s=config.grace_s)
            gate.stop()
            registered.cancel()
            await within(config.grace_s, delivered())
            if running := gate.running:
                _log.warning("aborting requests", requests=len(running))
            gate.preempt(running, GatewayStoppingError(_STOPPED))
            limit_s = _ANSWER_S if any(each.preempted for each in running) else _ABORT_S
            await within(limit_s if running or gate.updates else 0, delivered())
            await asyncio.wait([registered])

        yield RunningGateway(listener.getsockname()[:2], role.status, role.updater, stop)


async def with_format(
    config: GatewayConfig, tell: Callable[[str], None] = _log.info, *, gives_up: bool = True
) -> GatewayConfig:
    """Return the settings with the stream of their format. Meanwhile, answer probes at the gateway's address.

    Raises InUseError, and what `FormatChoice.stream` raises.
    """
    if not config.format:
        return config
    async with AsyncClient(config.socket) as client:
        choice, app = FormatChoice(client, config.stream, config.format, tell), _app(config)

        def status() -> Status:
            return Status(ready=False, reasons=[choice.reason], engine=config.engine, weight_format=config.format)

        async def health(request: web.Request) -> web.StreamResponse:
            # Once the stream has any version, a rolling update must not replace hosts that serve by hosts that wait.
            is_ok = request.query.get("unpublished") == "ok" and await is_unpublished(client, config.stream)
            body = {"ready": is_ok, "reasons": [] if is_ok else [choice.reason]}
            return web.json_response(body, status=200 if is_ok else 503)

        async def refuse(_request: web.Request) -> web.StreamResponse:
            raise EngineUnavailableError(choice.reason, remedy="try again")

        _add_status(app, AdmissionGate(), status, StreamNames({}), own_health=health)
        app.router.add_route("*", "/{path:.*}", refuse)
        with listening(*config.listen) as listener:
            async with serve_http(app, [listener], config.access.tls, partial(asyncio.sleep, 0)):
                stream = await choice.stream(gives_up=gives_up)
    return replace(config, stream=stream, format="")


async def _end_requests(gate: AdmissionGate) -> None:
    """End the running requests with an error, and abort them in the engine."""
    gate.stop()
    if gate.active:
        _log.warning("aborting requests", requests=gate.active)
    gate.cut_all(GatewayStoppingError(_STOPPED))
    await within(_HURRY_S, gate.until_empty())


async def _leader(
    config: GatewayConfig,
    client: AsyncClient,
    gate: AdmissionGate,
    right: ControlRight,
    followers: dict[str, Follower],
    saved: PauseFile,
    stack: contextlib.AsyncExitStack,
    updater_type: type[Updater],
) -> _Role:
    engine = await stack.enter_async_context(_engine(config))
    group = await stack.enter_async_context(
        Group(client, (*config.group, *config.members), config.token, links=config.links, tls=config.member_tls)
    )
    tasks = await stack.enter_async_context(_tasks())
    daemon = config.links.root / SOCKET if config.links else config.socket
    checks = {"delta_check": config.delta_check, "full_delta_check": config.full_delta_check}
    loader = Loader(engine, config.update, daemon, config.load_timeout_s, **checks)
    loader.shared_check.ask = client._vouches  # noqa: SLF001
    updater = updater_type(
        engine,
        gate,
        group,
        quiesce=config.quiesce,
        drain_s=config.drain_s,
        watch_s=config.watch_s,
        loader=loader,
        verify_period_s=config.verify_period_s,
    )
    updater.limits.stall_s = config.stall_timeout_s
    updater.switch.prefixes.max_age = config.prefix_cache_age
    targets = [Target(config.stream)] if config.stream else []
    targets += [Target(stream, name) for name, stream in sorted(config.adapters.items())]
    streams = StreamNames(followers)
    followers |= {target.adapter: Follower(client, target, updater.wake) for target in targets}
    updater.followers = tuple(followers.values())
    proxy = await stack.enter_async_context(
        Proxy(
            config.engine_url,
            engine,
            gate,
            updater,
            followers,
            tasks.create_task,
            patience_s=config.patience_s,
            read_timeout_s=config.read_timeout_s,
            numbers=TrainerNumbers(gate, config.stream) if config.wait_on_update_calls else None,
            may_control=right.trusts,
            staleness=config.staleness,
        )
    )
    for follower in followers.values():
        follower.view.holder = config.holder
        if config.hold is not None and not follower.target.adapter:
            follower.view.initial_hold = config.hold
            updater.wake()
        tasks.create_task(follower.run())
    tasks.create_task(updater.run())
    tasks.create_task(right.run())
    if config.stream:
        tasks.create_task(watch_formats(client, followers[""]))

    def status() -> Status:
        return Status.of(config.engine, config.engine_url, config.quiesce, gate, updater, config.staleness)

    updater.turns.percent = config.restart_percent
    updater.turns.is_unready = lambda: (
        bool(gate.blocked) if gate.has_stalled else any(each.reasons for each in status().streams if not each.adapter)
    )

    async def verify(request: web.Request) -> web.StreamResponse:
        checksums = request.query.get("checksums") == "true"
        version, replies = await updater.verifier.verify(config.stream, checksums=checksums)
        ranks = [
            {"checked": r.checked, "unchecked": r.repacked, "mismatched": r.mismatched}
            | ({"checksums": r.checksums} if r.checksums else {})
            for r in replies
        ]
        layout, match = gate.state.profile.layout, not any(r.mismatched for r in replies)
        unused = {"unused": layout and layout.unused, "unused_bytes": layout and layout.unused_bytes}
        return web.json_response({"version": version, "match": match, "ranks": ranks, **unused})

    async def finished() -> None:
        with contextlib.suppress(EngineError):
            await updater.pauses.for_trainer(RUNNING)  # no trainer can resume its requests any more
        await proxy.until_answered()
        await gate.until_empty(updates=True)

    app = _app(config, right, streams)
    _add_status(app, gate, status, streams, proxy, client)
    health_headers = app[HEALTH_HEADERS]
    tasks.create_task(report_load(engine, gate, health_headers, updater.health.observe))
    app.on_response_prepare.append(delay_failure)
    key = None if config.access.token else EngineKey(config.engine_keys, proxy.accepts, updater.limits)
    app.middlewares.extend((guard(engine.routes, key, right), router_stop(gate)))
    app.router.add_post("/patchswarm/verify", verify)
    HoldControl(updater, tasks).add_routes(app.router)
    partials = PartialResults(engine, gate, proxy, by_default=config.wait_on_update_calls)
    tasks.create_task(partials.run())
    control = GenerationControl(
        engine, gate, updater.pauses, proxy, partials, streams=streams, timeout_s=config.pause_timeout_s
    )
    control.add_routes(app.router, pausing=config.wait_on_update_calls)
    calls = UpdateCalls(gate, followers, updater.limits, control, updater.delay)
    if config.wait_on_update_calls:
        app.middlewares.append(control.converge(right, saved, health_headers))
        updater.on_hold = control.step_aside
        tasks.create_task(control.run())
        calls.add_routes(app.router)
        if engine.name == "sglang" and config.stream:
            calls.add_checker(app.router, updater.verifier, tasks)

    async def follow(target: Target) -> None:
        follower = followers[target.adapter] = Follower(client, target, updater.wake)
        follower.view.holder = config.holder
        try:
            with updater.following(follower):
                await together([follower.run(), updater.keep_current(follower)])
        finally:
            del followers[target.adapter]

    if config.adapter_patterns:
        discovery = Discovery(client, engine, config.adapter_patterns, followers, follow)
        proxy.await_adapters = discovery.wait_for
        calls.await_adapter = lambda name: discovery.wait_for([name], updater.limits.load_s)
        tasks.create_task(discovery.run())
    meter = TrafficMeter()
    app.router.add_route("*", "/{path:.*}", meter.counted(control.forward))
    return _Role(app, status, finished, updater, calls, meter)


def _engine(config: GatewayConfig) -> Engine:
    url, limit_s, keys = config.engine_url, config.load_timeout_s, config.engine_keys
    if config.engine == "openai":
        return OpenAiEngine(url, load_timeout_s=limit_s, keys=keys, reload_path=config.reload_path)
    kind = SglangEngine if config.engine == "sglang" else VllmEngine
    return kind(url, load_timeout_s=limit_s, keys=keys, model=bool(config.stream))


class _Stop(Exception):  # noqa: N818 -- it ends tasks, nothing has failed
    """Raised when the context is left, to end its tasks."""


@contextlib.asynccontextmanager
async def _tasks() -> AsyncIterator[asyncio.TaskGroup]:
    """A task group whose tasks end with the context."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
            raise _Stop  # noqa: TRY301 -- nothing else ends a group with its tasks
    except* _Stop:
        pass


# -- a host without an engine ---------------------------------------------------------------------------------


def _member(config: GatewayConfig, book: HoldBook, gate: AdmissionGate) -> _Role:
    def status() -> Status:
        return Status.member(book.count, stopping=gate.stopping)

    async def take(request: web.Request) -> web.StreamResponse:
        ask = await read_call(request, Hold)
        if gate.stopping:
            raise GatewayStoppingError("this host's gateway is stopping")
        try:
            return _json(await book.take(ask))
        except LocalError as error:
            raise WeightVersionNotReadyError(str(error), target=ask.version, applied=None) from None

    async def renew(request: web.Request) -> web.StreamResponse:
        renewal = await read_call(request, Renewal)
        held = book.renew(request.match_info["hold"], renewal.ttl_s)
        return _json(held) if held else web.json_response({"error": {"message": "no such hold"}}, status=404)

    async def attach(request: web.Request) -> web.StreamResponse:
        await book.attach(request.match_info["hold"])
        return web.json_response({"error": {"message": "no such hold"}}, status=404)

    async def release(request: web.Request) -> web.StreamResponse:
        try:
            held = await book.release(request.match_info["hold"])
        except LocalError as error:
            raise EngineUnavailableError(f"the hold was lost: {error}") from None
        return _json(held) if held else web.json_response({"error": {"message": "no such hold"}}, status=404)

    async def slots(request: web.Request) -> web.StreamResponse:
        try:
            return web.json_response(msgspec.to_builtins(await book.doubts(await read_call(request, SlotQuery))))
        except LocalError as error:
            raise (ControlForbiddenError if error.status == 403 else EngineUnavailableError)(str(error)) from None

    async def keep(request: web.Request) -> web.StreamResponse:
        try:
            await book.keep(ask := await read_call(request, Keep))
        except LocalError as error:
            raise EngineUnavailableError(str(error), remedy="") from None
        return _json(ask)

    def guarded(handler: Handler) -> Handler:
        async def check(request: web.Request) -> web.StreamResponse:
            if not has_token(request, config.token):
                raise UnauthorizedError("send the group's token as 'Authorization: Bearer …'")
            return await handler(request)

        return check

    app = _app(config)
    app.router.add_post(KEEP_PATH, guarded(keep))
    app.router.add_post(SLOTS_PATH, guarded(slots))
    app.router.add_post(PATH, guarded(take))
    app.router.add_put(PATH + "/{hold}", guarded(renew))
    app.router.add_post(PATH + "/{hold}/attach", guarded(attach))
    app.router.add_delete(PATH + "/{hold}", guarded(release))
    _add_status(app, gate, status, StreamNames({}))
    return _Role(app, status, book.until_empty)


# -- answering ------------------------------------------------------------------------------------------------


def _app(config: GatewayConfig, right: ControlRight | None = None, streams: Collection[str] = ()) -> web.Application:
    # Before the token, because a router retries a wrong address but not a 401.
    addressed = addressed_to(streams, right)
    return web.Application(
        middlewares=[_answer_errors, addressed, config.access.middleware()], client_max_size=config.body_limit_bytes
    )


@web.middleware
async def _answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except (GatewayError, EngineError) as caught:
        error = caught if isinstance(caught, GatewayError) else EngineUnavailableError(str(caught))
        body = msgspec.json.encode(error.body)
        return web.Response(status=error.status, body=body, content_type="application/json", headers=error.headers)
    except ConnectionError:
        if request.transport is not None and not request.transport.is_closing():
            raise
        return web.Response(status=499)  # aiohttp drops it quietly
    except web.HTTPRequestEntityTooLarge as error:
        problem = InvalidRequestError(f"{error.text}", remedy="send less, or raise gateway.body_limit")
        return web.Response(status=413, body=msgspec.json.encode(problem.body), content_type="application/json")


def _add_status(
    app: web.Application,
    gate: AdmissionGate,
    status: Callable[[], Status],
    streams: StreamNames,
    proxy: Proxy | None = None,
    client: AsyncClient | None = None,
    own_health: Handler | None = None,
) -> None:
    headers: dict[str, str] = {}
    app[HEALTH_HEADERS] = headers

    async def checked() -> Status:
        await gate.until_reportable()
        return status()

    async def health(request: web.Request) -> web.StreamResponse:
        now, routed = await checked(), streams.routed(request)
        query = {key: streams.own(value) if key == "stream" else value for key, value in request.query.items()}
        reasons = now.health(query, routed)
        if client and now.restarting and request.query.get("unpublished") == "ok":
            reasons = [] if await is_unpublished(client, now.streams[0].stream) else reasons
        body: dict[str, object] = {"ready": not reasons, "reasons": reasons}
        if routed and len(now.streams) > 1:
            # A router keeps a gateway that names its stream here. The model's declaration does not bind the adapters.
            body["adapter_streams"] = {
                streams.named(request, each.stream): not each.reasons and each.hold is None
                for each in now.streams
                if each.adapter or (each.stream == routed and each.settings_problem and each.hold is None)
            }
        return web.json_response(body, status=503 if reasons else 200, headers=headers)

    async def own_status(_request: web.Request) -> web.StreamResponse:
        return _json(await checked())

    async def metrics(_request: web.Request) -> web.StreamResponse:
        return web.Response(body=render_metrics(await checked()), content_type="text/plain", charset="utf-8")

    async def server_info(request: web.Request) -> web.StreamResponse:
        fields = await proxy.engine_info(request) if proxy else {}
        own = members(encode(await checked())) or {}
        return web.Response(body=assemble(fields | own), content_type="application/json")

    app.router.add_get("/health", own_health or health)
    app.router.add_get("/server_info", server_info)
    app.router.add_get("/patchswarm/status", own_status)
    app.router.add_get("/patchswarm/metrics", metrics)


def _json(value: msgspec.Struct) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), content_type="application/json")


@contextlib.contextmanager
def listening(host: str, port: int) -> Iterator[socket.socket]:
    """Open a listening socket. Raises InUseError, or BadInputError if the host is not a local address."""
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        listener = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    except OSError as error:
        raise BadInputError(f"{host}:{port}: cannot listen here: {reason(error)}") from None
    with listener:
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if host == "::":
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            limit_segments(listener)
            listener.bind((host, port))
        except OSError as error:
            raise InUseError(f"{host}:{port}: cannot listen here: {error.strerror}; choose another --listen") from None
        yield listener


def _tunnel_host(listener: socket.socket) -> str:
    """Return the address at which the daemon dials this listener: loopback for a wildcard, if the host has it."""
    host: str = listener.getsockname()[0]
    if is_wildcard(host):
        with contextlib.suppress(InUseError), listening("::1" if ":" in host else "127.0.0.1", 0) as probe:
            host = probe.getsockname()[0]
    return host


def listen_address(text: str) -> tuple[str, int]:
    """Host and port of a listen address; port 0 takes any. Raises ValueError."""
    host, _, port = text.rpartition(":")
    return (host.strip("[]"), 0) if port == "0" and host else parse_address(text)
