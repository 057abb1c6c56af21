"""Forward requests to the engine and label responses with the version that produced them."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from functools import partial
from typing import Any, Final, Self
from urllib.parse import quote

import aiohttp
import msgspec
import structlog
import yarl
from aiohttp import web
from multidict import CIMultiDict

from .. import access
from ..access import CREDENTIALS, attempts, is_preflight
from ..adapter_names import list_once, public_name
from ..admission import Admission, AdmissionGate
from ..constraint import Constraint
from ..core import events
from ..drivers.base import Engine, EngineError, member
from ..drivers.routes import CHECKER, PAUSES, RESUMES, UPDATES, RouteKind
from ..errors import (
    EngineTimeoutError,
    EngineUnavailableError,
    GatewayError,
    HostHeldError,
    InvalidConstraintError,
    InvalidRequestError,
    RouteBlockedError,
    TooManyRequestsError,
    WeightVersionMismatchError,
    WeightVersionNotReadyError,
    WrongFormatError,
)
from ..response_stamp import Mark, Members, StreamStamper, assemble, encode, members, stamp
from ..sessions import RankPins, session_of, stored_id
from ..status import stream_info
from ..stream_names import StreamNames
from ..update.follower import Follower
from ..update.updater import Updater
from ..version_policy import ANNOUNCE_S, Applied, Staleness, has_passed, patience_s
from .request import HOP_HEADERS, ProxiedRequest
from .request_body import (
    find_constraint,
    foreign_prefix,
    form_model,
    is_upload,
    parse_body,
    refuse_misplaced_formats,
    with_form_model,
)
from .trainer_numbers import REPORTING_ROUTES, TrainerNumbers

_log: Final = structlog.get_logger(__name__)

_INFO_S: Final = 30.0
_NAMING_ROUTES: Final = ("/v1/models", "/v1/responses", "/model_info", "/get_model_info")
_KEEP_ALIVE_S: Final = 4.0
"""How long an idle connection to the engine is kept.

Both engines use uvicorn, which closes one after 5 s. A request that is sent at that moment would fail.
"""
_CONNECT_S: Final = 5.0
_LARGE_BYTES: Final = 1 << 20
_BETWEEN_LARGE_S: Final = 0.002
"""How long the loop serves others before it labels a large answer, which takes it a few milliseconds."""
_SAFE: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_RUNS_MODEL: Final = frozenset({RouteKind.SALTED, RouteKind.UNSALTED})
_STORING: Final = {"/v1/responses": ("request_id", "resp_"), "/open_session": ("session_id", "")}
"""By route, the field that names what vLLM or SGLang stores, and the prefix that the name needs."""
_UNGUESSABLE: Final = 32
"""The length of a UUID."""


def _longer_ids(body: Members, path: str, chosen: dict[str, str]) -> Members:
    """Return the members that replace short request IDs, and note in `chosen` which ID each new one stands for.

    If a client disconnects, SGLang aborts every request whose ID starts with that client's.
    """

    def lengthen(name: object) -> object:
        if not isinstance(name, str) or len(name) >= _UNGUESSABLE:
            return name
        longer = f"{name}-{secrets.token_hex(16)}"
        chosen[longer] = name
        return longer

    changes: Members = {}
    for field in ("rid", "request_id"):
        if names := member(body, field):
            changes[field] = encode(list(map(lengthen, names)) if isinstance(names, list) else lengthen(names))
    if path == "/vertex_generate" and (nested := members(body.get("parameters", b""))):
        changes["parameters"] = msgspec.Raw(assemble(nested | _longer_ids(nested, "", chosen)))
    return changes


class Proxy:
    """Handles every route that is not the gateway's own. Use it as an async context manager."""

    def __init__(
        self,
        url: str,
        engine: Engine,
        gate: AdmissionGate,
        mover: Updater,
        followers: dict[str, Follower],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        *,
        patience_s: float,
        read_timeout_s: float,
        numbers: TrainerNumbers | None = None,
        may_control: Callable[[web.Request], bool] = lambda _request: True,
        staleness: Staleness | None = None,
    ) -> None:
        self.await_adapters: Callable[[Collection[str], float], Awaitable[str]] | None = None
        """Waits for adapters whose names match a pattern, and returns the name of one that has not appeared."""
        self._staleness = staleness or Staleness()
        self._may_control = may_control
        self._numbers = numbers
        self._url = url.rstrip("/")
        self._engine = engine
        self._gate = gate
        self._mover, self._monitor, self._health = mover, mover.monitor, mover.health
        self._streams, self._followers = StreamNames(followers), followers
        self._prefixes, self._pins = mover.switch.prefixes, RankPins()
        self._spawn = spawn
        self._patience_s = patience_s
        self._read_timeout_s = read_timeout_s
        self._session: aiohttp.ClientSession | None = None
        self._large_answers = asyncio.Lock()
        self._handlers: dict[asyncio.Task[Any], dict[str, str]] = {}
        """For each request, a map from the lengthened IDs that the engine got to the caller's own IDs."""

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=_KEEP_ALIVE_S),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S),
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding", "Content-Type"),
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._session is not None
        await self._session.close()

    async def until_answered(self) -> None:
        """Wait until the responses to the current requests have been written."""
        if self._handlers:
            await asyncio.wait(self._handlers)

    def lengthened(self, rid: str) -> list[str]:
        """Return the IDs that the engine has for running requests whose callers chose this short one."""
        return [longer for chosen in self._handlers.values() for longer, own in chosen.items() if own == rid]

    async def handle(
        self, request: web.Request, admitted: Callable[[ProxiedRequest], None] = lambda _exchange: None
    ) -> web.StreamResponse:
        """Answer one request, which `admitted` sees before the engine. Raises GatewayError for a refusal."""
        chosen: dict[str, str] = {}
        if task := asyncio.current_task():  # aiohttp writes the returned response in the same task
            self._handlers[task] = chosen
            task.add_done_callback(lambda done: self._handlers.pop(done, None))
        kind = self._engine.routes.kind(request.path)
        if kind is RouteKind.BLOCKED:
            why = f"{request.path[:200]} controls the engine: only the gateway may call it"
            if self._numbers is None and request.path in (*PAUSES, *RESUMES, *UPDATES, CHECKER):
                why += "; for slime, miles or prime-rl, start the gateway with --update-calls wait"
            raise RouteBlockedError(why)
        runs_model = kind in _RUNS_MODEL and not is_preflight(request)
        body: Members | None = None
        fields: Members = {}
        if not request.body_exists or (is_upload(request) and not runs_model):
            exchange = ProxiedRequest(request, request.content if request.body_exists else None)
        else:
            data = await request.read()
            body = parse_body(data, strict=runs_model)
            fields = form_model(data) if body is None else body
            exchange = ProxiedRequest(request, data, versioned=runs_model and body is not None)
        constraint = find_constraint(request, body or {})
        is_free = constraint.is_empty and constraint.formats is None
        if request.method in _SAFE and is_free and not runs_model:
            return await self._forward(exchange)
        if kind is RouteKind.STORED:
            if not is_free:
                raise InvalidConstraintError("a version constraint cannot apply to the output of an earlier request")
            return await self._forward(exchange)
        path = request.path.rstrip("/")
        named = self._engine.adapters(fields, path, request.headers)
        await self._require_known(request, named, constraint)
        follower = self._follower(named, constraint)
        self._check_format(constraint, follower)
        if runs_model and self._format(follower):
            refuse_misplaced_formats(request, body or {})
        adapters = {name: self._followers[name] for name in sorted(named) if name and name in self._followers}
        changes: Members = {}
        if runs_model and follower is not None and follower.target.adapter:
            selection = self._engine.select_adapter(fields, path, follower.target.adapter)
            changes, exchange.added_headers = selection.fields, selection.headers
        field, prefix = _STORING.get(path, ("", ""))
        own_id = request.app.get(access.HEALTH_HEADERS, {}).get(access.ID_HEADER)
        if field and own_id and self._engine.name in {"vllm", "sglang"} and member(fields, field) is None:
            changes = changes | {field: encode(prefix + stored_id(own_id))}
        is_in_trouble = self._gate.blocked and not self._gate.state.awaits_first_check
        if request.headers.get(access.STREAM_HEADER) and len(self._followers) > 1 and not is_in_trouble:
            for each in adapters.values():
                self._check_adapter(request, each)
        stream = follower.target.stream if follower else ""

        used = [self._followers[name] for name in sorted(named & self._followers.keys())]

        def vet() -> None:
            if gone := [name for name, each in adapters.items() if self._followers.get(name) is not each]:
                raise InvalidRequestError(f"the stream of adapter {gone[0]} has been deleted", remedy="")
            self._check_format(constraint, follower)
            if not runs_model:
                return
            self._check_hold(request, stream, constraint)
            # An update call may go on without this gateway while the request waits, as in a pause.
            for each in used:
                if request.headers.get(access.STREAM_HEADER) and self._is_outdated(each):
                    self._check_adapter(request, each)

        try:
            exchange.admission = await self._gate.enter(
                stream,
                constraint,
                lambda asked, applied: self._patience(asked, applied, follower) / attempts(request),
                attempts=attempts(request),
                also=[each.target.stream for each in used],
                vet=vet,
            )
        except TimeoutError:
            raise await self._refusal(constraint, follower) from None
        try:
            exchange.format = self._format(follower, confirmed=True)
            exchange.device_kind = exchange.format and self._engine.device_kind
            if not constraint.allows(exchange.format):
                raise EngineUnavailableError("the engine has no confirmed weights, so their format is not known")
            if runs_model and body and self._engine.name == "sglang" and not self._may_control(request):
                changes = changes | _longer_ids(body | changes, path, chosen)
            if adapters:
                changes = changes | self._name_versions(exchange, fields | changes, adapters, is_form=body is None)
            self._rewrite(exchange, body, changes, kind, mixed=len(named) > 1)
            if adapters and body and member(body, "background"):
                self._mover.adapters.keep_for(exchange.admission, str(member(body, "request_id")))
            admitted(exchange)
            return await self._forward(exchange)
        except asyncio.CancelledError:
            exchange.broken = True
            cut = exchange.admission.cut
            if cut is None:
                raise  # the client has gone, or the gateway stops
            exchange.admission.task.uncancel()
            return await exchange.refuse(cut)
        except (GatewayError, ConnectionError):
            exchange.broken = True
            raise
        finally:
            exchange.counts.close()
            if not exchange.broken or exchange.sent is None:
                self._gate.leave(exchange.admission)
            else:
                # It may run on in the engine: it is out only when it has been ended there.
                self._spawn(self._abort(exchange.sent, exchange.admission))

    async def engine_info(self, request: web.Request) -> Members:
        """Return the engine's /server_info, or {} if it is unavailable.

        The request carries the client's credentials, never the gateway's key: the response may contain secrets.
        """
        assert self._session is not None
        if self._gate.state.unavailable:
            return {}
        headers = ProxiedRequest(request, b"", versioned=True).request_headers()
        url = yarl.URL(self._url + request.raw_path, encoded=True)
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, msgspec.DecodeError):
            async with asyncio.timeout(_INFO_S), self._session.get(url, headers=headers) as response:
                if response.status == 200:
                    return members(await response.read()) or {}
        return {}

    async def accepts(self, request: web.Request) -> bool:
        """Return whether the engine takes the client's own credentials. Raises EngineUnavailableError."""
        assert self._session is not None
        headers = {name: request.headers[name] for name in CREDENTIALS if name in request.headers}
        try:
            async with asyncio.timeout(_INFO_S), self._session.get(f"{self._url}/v1/models", headers=headers) as reply:
                if reply.status >= 500:
                    raise EngineUnavailableError(
                        f"the engine answered {reply.status} when asked about the client's key"
                    )
                return reply.status not in {401, 403}
        except (aiohttp.ClientError, TimeoutError) as error:
            raise EngineUnavailableError(f"the engine is not responding ({str(error) or 'timed out'})") from None

    async def _require_known(self, request: web.Request, named: set[str], constraint: Constraint) -> None:
        """Refuse a model name for which the engine would use other weights than the response's label names."""
        for name in named - self._followers.keys():
            if public_name(name) != name and (self.await_adapters or any(self._followers)):
                raise InvalidRequestError(
                    f"{name[:200]!r} is the engine's own name for a version of an adapter",
                    remedy="name the adapter, and send a version constraint",
                )
        wait_s = max((constraint.wait_s or 0.0) / attempts(request), ANNOUNCE_S)
        if self.await_adapters and (missing := await self.await_adapters(named, wait_s)):
            if access.FLOOR_HEADER in request.headers and re.fullmatch(r"[\w.-]{1,128}", missing, re.ASCII):
                request[access.ADAPTER_STREAM] = missing
            why = f"adapter {missing[:200]!r} is not loaded: this host knows no such stream, or it was deleted"
            raise EngineUnavailableError(why, remedy="publish it, or check the name")

    def _name_versions(
        self, exchange: ProxiedRequest, fields: Members, adapters: dict[str, Follower], *, is_form: bool
    ) -> Members:
        """Make a request select the versions of its adapters that it was admitted with. Return the changed fields."""
        assert exchange.admission is not None
        uses = exchange.admission.uses
        names = {name: used.name for name, each in adapters.items() if (used := uses[each.target.stream])}
        selection = self._engine.rename_adapters(fields, exchange.request_headers(), names)
        exchange.added_headers, exchange.hides_versions = {**exchange.added_headers, **selection.headers}, True
        if is_form and isinstance(exchange.body, bytes) and (model := member(selection.fields, "model")):
            exchange.body = with_form_model(exchange.body, model)
        return selection.fields

    def _rewrite(
        self, exchange: ProxiedRequest, body: Members | None, changes: Members, kind: RouteKind | None, *, mixed: bool
    ) -> None:
        """Remove the constraint from an admitted request, apply `changes`, and key its caches by the weights.

        A batch of `mixed` adapters is admitted under one stream, and has no session.
        """
        assert exchange.admission is not None
        model = self._gate.state.model.name
        weights = self._gate.all_applied([model, *exchange.admission.uses])
        if exchange.start is not None:
            exchange.cache_version = exchange.start.version
        if body is not None:
            constrained = body.pop("weight_version", None) is not None
            body |= changes
            if kind is RouteKind.SALTED:
                path = exchange.request.path.rstrip("/")
                weights = self._follow_session(exchange, body, path, mixed=mixed) or weights
                exchange.sent = self._engine.prepare(body, weights if exchange.stream else [], path)
                exchange.body = assemble(exchange.sent)
                # /invocations also serves embeddings, which take no cache key.
                takes_key = path != "/invocations" or "messages" in body or "prompt" in body
                # An unknown model is drained too, or the engine would label the request with the next version.
                is_known = exchange.start is not None or not exchange.stream or exchange.stream != model
                if weights and is_known and takes_key and not self._engine.bypasses_cache_key(body):
                    return
            elif constrained or changes:
                exchange.body = assemble(body)
        if kind is not RouteKind.PASSIVE:
            self._gate.dispatch(events.cached([exchange.stream]))

    def _follow_session(self, exchange: ProxiedRequest, body: Members, path: str, *, mixed: bool) -> list[Applied]:
        """Send a request to its session's rank. Return the weights at which the session began, or []."""
        assert exchange.admission is not None
        headers, engine = exchange.request.headers, self._engine
        session, is_foreign = session_of(headers), bool(foreign_prefix(body))
        ranks = engine.ranks
        if ranks > 1 and not is_foreign:  # whoever pairs two engines also chooses their ranks
            chosen = engine.chosen_rank(body, headers)
            if session if chosen is None else chosen in range(ranks):
                rank = exchange.counts.enter_context(self._pins.running(session, ranks, chosen))
                selection = engine.select_rank(path, rank)  # a client may have named it where this route does not look
                body |= selection.fields
                exchange.added_headers = {**exchange.added_headers, **selection.headers}
        if self._prefixes.max_age and engine.has_media(body):
            exchange.counts.enter_context(self._prefixes.using_media())
        if began := {} if mixed else self._prefixes.weights(exchange.admission, session, body):
            exchange.cache_version = began[exchange.stream].version
        if is_foreign:
            exchange.cache_version = 0
        return list(began.values())

    def _follower(self, named: set[str], constraint: Constraint) -> Follower | None:
        """Return the follower of the adapter that a request names, or of the base model."""
        base = self._followers.get("")
        found = {self._followers.get(name, base) for name in named}
        if len(found) == 1:
            return found.pop()
        if not constraint.is_empty:
            raise InvalidConstraintError("a batch with a version constraint must use one adapter, or none")
        return base

    async def _abort(self, sent: Members, admission: Admission) -> None:
        try:
            await self._engine.abort(sent)
        except EngineError as error:
            _log.warning("cannot abort a request in the engine", reason=str(error))
        finally:
            self._gate.leave(admission)

    # -- waiting and refusing -------------------------------------------------------------------------------

    def _format(self, follower: Follower | None, *, confirmed: bool = False) -> str:
        """Return the format of the model, or else of an adapter. Without weights, it is the one that will be loaded."""
        for each in filter(None, (self._followers.get(""), follower)):
            applied = self._gate.applied(each.target.stream)
            if name := applied.format if applied else "" if confirmed else each.view.format:
                return name
        return ""

    def _check_format(self, constraint: Constraint, follower: Follower | None) -> None:
        """Refuse a demand for formats that this engine cannot meet."""
        if constraint.formats is None or constraint.allows(own := self._format(follower)):
            return
        if follower and not own and (applied := self._gate.applied(follower.target.stream)):
            may_come = not follower.view.format or constraint.allows(follower.view.format)
            if may_come and not constraint.satisfied_by(applied.version):
                return  # the version for which it waits may be the first that has a format
        views = [each.view for each in (self._followers.get(""), follower) if each]
        asked = f"the request asks for {' or '.join(constraint.formats)}"
        if own or any(each.format for each in views):
            has = f"the format {own}" if own else "a version from before its stream had formats"
            raise WrongFormatError(f"the engine has {has}, and {asked}")
        if any(each.head is None for each in views):
            raise EngineUnavailableError(f"{asked}, and this host knows no version yet", remedy="try again")
        raise InvalidConstraintError(
            f"{asked}, but this stream has no formats",
            remedy="leave formats out, name them on the trainer, or upgrade this host's daemon if it runs 0.5.0",
        )

    def _check_hold(self, request: web.Request, stream: str, constraint: Constraint) -> None:
        """Refuse a routed request that does not name the held version. Its router may not know of the hold yet."""
        state = self._gate.state
        own = state.streams.get(stream) or state.model
        is_shared = len(state.streams) > 1 and self._streams.routed(request) == stream
        if is_shared and access.FLOOR_HEADER in request.headers and self._gate.refusal(stream):
            # The gate's refusal, like a hold, concerns only this stream.
            request[access.ADAPTER_STREAM] = self._streams.named(request, stream)
        held = state.model if own.hold is None else own
        if held.hold is None or not request.headers.get(access.STREAM_HEADER):
            return
        if held is not own or not constraint.names(held.hold):
            if access.FLOOR_HEADER in request.headers:
                request[access.ADAPTER_STREAM] = self._streams.named(request, own.name)
            raise HostHeldError(f"this engine is held at version {held.hold} of {held.name}")

    def _check_adapter(self, request: web.Request, follower: Follower) -> None:
        """Refuse a routed request for an unready adapter. A router keeps this gateway while any stream is ready."""
        info, headers = stream_info(follower, self._mover, self._staleness), request.headers
        if floor := re.fullmatch(r"(\d{1,20})\.(\d{1,20})", headers.get(access.FLOOR_HEADER, "")):
            request[access.ADAPTER_STREAM] = self._streams.named(request, info.stream)
            applied = self._gate.applied(info.stream)
            is_old = applied and follower.view.is_below(applied.order, (int(floor[1]), int(floor[2])))
            if is_old and info.hold is None and info.stream == self._streams.routed(request):
                info.reasons.append(f"stream {info.stream}: its version is too old for the router")
        if info.reasons and (access.BOUND_HEADER not in headers or self._is_outdated(follower)):
            raise EngineUnavailableError("; ".join(info.reasons), remedy="try again, and see patchswarm fleet")

    def _is_outdated(self, follower: Follower) -> bool:
        return follower.is_outdated(self._gate.applied(follower.target.stream))

    def _patience(self, constraint: Constraint, applied: Applied | None, follower: Follower | None) -> float:
        if follower is None or not self._engine.loads:
            return 0.0
        if follower.view.hold is not None:
            default_s = self._patience_s if constraint.satisfied_by(follower.view.hold) else 0.0
            return default_s if constraint.wait_s is None else constraint.wait_s
        order = None if applied is None else applied.order
        return patience_s(constraint, order, follower.view.head, self._patience_s)

    async def _refusal(self, constraint: Constraint, follower: Follower | None) -> GatewayError:
        stream = follower.target.stream if follower else ""
        applied, update = self._gate.applied(stream), self._gate.updates.get(stream)
        delay = self._gate.delay(running) if (running := update or self._gate.loading) else ""
        if follower is not None:
            await follower.glance()
        have = "no confirmed weights" if applied is None else f"version {applied.version}"
        order = None if applied is None else applied.order
        is_leaving = applied is not None and constraint.satisfied_by(applied.version)
        passed = has_passed(
            constraint, update.order if update and is_leaving else order, follower.view.head if follower else None
        )
        hold = follower.view.hold if follower else None
        if hold is not None:
            passed = constraint.first_from(hold) is None
        on_its_way = None if follower is None or passed or hold is not None else follower.view.on_its_way()
        if hold is not None:
            why = f"it is {'on its way to its hold' if constraint.satisfied_by(hold) else 'held'} at version {hold}"
        elif passed:
            why = f"that version is being superseded: {delay}" if is_leaving else "that version has been superseded"
        elif follower is None:
            why = "this gateway follows no stream for the requested model"
        elif not self._engine.loads:
            why = "this engine cannot be updated without --reload-path"
        elif delay:
            why = delay
        elif not (known := self._gate.state.stream(stream)).adapter and (behind := self._mover.delay()):
            why = behind
        elif known.failure:
            why = f"the last update failed: {known.failure.why}"
        elif on_its_way is not None:
            why = f"version {on_its_way['version']} is being fetched"
        elif known.target is None and (refused := self._mover.refusal(follower)):
            why = refused
        elif follower.view.current is not None and (order is None or follower.view.current > order):
            why = f"version {follower.view.current[1]} is on this host, and its update is being prepared"
        elif follower.view.failure:
            why = f"newer versions are unknown: {follower.view.failure}"
        else:
            why = "nothing newer has been announced"
        start = 0 if applied is None or passed or hold is not None else applied.version + 1
        return WeightVersionNotReadyError(
            f"the engine has {have}, the request asks for {constraint}: {why}",
            target=constraint.first_from(start),
            applied=None if applied is None else applied.version,
            on_its_way=on_its_way,
            passed=passed,
        )

    # -- passing on -----------------------------------------------------------------------------------------

    async def _forward(self, exchange: ProxiedRequest) -> web.StreamResponse:
        assert self._session is not None, "enter the proxy's context first"
        request = exchange.request
        path = self._engine.own_path(request.raw_path)
        if request.path.endswith("/") and self._engine.routes.kind(request.path) in _RUNS_MODEL:
            # After a trailing slash, the engine would redirect the client to its own address.
            route, mark, query = path.partition("?")
            path = route.rstrip("/") + mark + query
        if self._engine.renamed and request.path.startswith(_NAMING_ROUTES):
            original, current = exchange.renamed = self._engine.renamed
            if request.path == f"/v1/models/{original}":
                path = f"/v1/models/{quote(current)}"
        if request.path.startswith(_NAMING_ROUTES) and (self.await_adapters or any(self._followers)):
            exchange.hides_versions = True
            named = self._followers.get(request.path.removeprefix("/v1/models/"))
            if named and (applied := self._gate.applied(named.target.stream)) and applied.name:
                path = f"/v1/models/{quote(applied.name)}"
        try:
            with exchange.listening(self._read_timeout_s):
                async with self._session.request(
                    request.method,
                    yarl.URL(self._url + path, encoded=True),
                    headers=exchange.request_headers(),
                    data=exchange.body,
                    allow_redirects=False,
                ) as upstream:
                    return await self._answer(exchange, upstream)
        except EngineTimeoutError as error:  # says nothing about the engine's health
            return await exchange.refuse(error)
        except (aiohttp.ClientError, TimeoutError) as error:
            if exchange.client_has_gone:
                raise ConnectionResetError("the client disconnected") from None
            if isinstance(error, OSError) and error.errno in {errno.EMFILE, errno.ENFILE}:
                raise TooManyRequestsError("the gateway has too many open files to reach the engine") from None
            self._monitor.mistrust(f"a connection to it failed ({type(error).__name__})")
            failure = EngineUnavailableError(f"the engine is not responding ({str(error) or type(error).__name__})")
            if isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError):
                raise failure from None  # it never ran
            return await exchange.refuse(failure)

    async def _answer(self, exchange: ProxiedRequest, upstream: aiohttp.ClientResponse) -> web.StreamResponse:
        if upstream.status >= 500 and exchange.admission and (why := await self._health.diagnose()):
            return await exchange.refuse(EngineUnavailableError(why))  # the engine's fault, so another may answer
        kind = upstream.headers.get("Content-Type", "").partition(";")[0].strip().lower()
        stamped = (
            exchange.versioned
            and upstream.status == 200
            and exchange.start is not None
            and "Content-Encoding" not in upstream.headers
        )
        renumbered = stamped or (self._numbers is not None and exchange.request.path in REPORTING_ROUTES)
        if (renumbered or exchange.is_renamed) and upstream.status == 200 and kind == "application/json":
            body = await upstream.read()
            if exchange.hides_versions and exchange.request.path.rstrip("/") == "/v1/models":
                body = list_once(body, self._mover.adapters.retired())
            body = exchange.restore_name(body)
            if len(body) >= _LARGE_BYTES:
                async with self._large_answers:  # dozens that end together would hold up tokens and short requests
                    await asyncio.sleep(_BETWEEN_LARGE_S)
            await self._gate.until_cleared(exchange.admission)
            if stamped:
                body = stamp(body, lambda label: self._judge(exchange, label))
            if renumbered:
                body = self._renumber(exchange, body)
            return web.Response(status=200, body=body, headers=self._response_headers(exchange, upstream, ended=True))
        response = web.StreamResponse(
            status=upstream.status, reason=upstream.reason, headers=self._response_headers(exchange, upstream)
        )
        if not stamped and (length := upstream.headers.get("Content-Length")) is not None:
            response.headers["Content-Length"] = length
        await self._gate.until_cleared(exchange.admission)
        await response.prepare(exchange.request)
        if exchange.request.method == "HEAD":
            return response
        exchange.response = response
        if stamped and kind == "text/event-stream":
            return await self._stream(exchange, upstream, response)
        async for chunk in upstream.content.iter_any():
            exchange.heard_s = time.monotonic()
            await self._gate.until_cleared(exchange.admission)
            await response.write(chunk)
        await response.write_eof()
        return response

    async def _stream(
        self, exchange: ProxiedRequest, upstream: aiohttp.ClientResponse, response: web.StreamResponse
    ) -> web.StreamResponse:
        stamper = StreamStamper(lambda label: self._judge(exchange, label))
        try:
            async for chunk in upstream.content.iter_any():
                exchange.heard_s = time.monotonic()
                if chunk.startswith(b'data: {"error"'):
                    self._health.suspect()
                if self._gate.state.doubters or self._gate.has_stalled:
                    await self._gate.until_cleared(exchange.admission)
                stamped = stamper.feed(chunk)
                if stamped:
                    await response.write(self._renumber(exchange, exchange.restore_name(stamped)))
            if rest := stamper.rest():
                await response.write(self._renumber(exchange, rest))
        except GatewayError as error:
            return await exchange.refuse(error)
        await response.write_eof()
        return response

    def _renumber(self, exchange: ProxiedRequest, data: bytes) -> bytes:
        return self._numbers.rewrite(data, exchange.request.path, exchange.start) if self._numbers else data

    def _end_of(self, exchange: ProxiedRequest, start: Applied) -> Applied:
        """Return the weights that a request runs on now. It stays on the version of an adapter that it began with."""
        return start if start.name else self._gate.applied(exchange.stream) or start

    def _judge(self, exchange: ProxiedRequest, label: str | None) -> Mark:
        """Return the `Mark` for a response that ends now. Raises WeightVersionMismatchError if `label` conflicts."""
        start = exchange.start
        assert start is not None
        mark = partial(
            Mark, start.version, cache=exchange.cache_version, format=exchange.format, device_kind=exchange.device_kind
        )
        now = self._end_of(exchange, start)
        follower = self._followers.get("")
        if label is None or follower is None or follower.target.stream != exchange.stream:
            return mark(now.version)  # the engine's label is that of the model's own weights
        if label == str(start.version):
            return mark(start.version)
        if label.isdecimal() and min(start.version, now.version) <= int(label) <= max(start.version, now.version):
            return mark(int(label))
        why = f"the engine labelled a response with version {label[:40]!r}, expected {now.version}"
        self._monitor.mistrust(why)
        raise WeightVersionMismatchError(why)

    def _response_headers(
        self, exchange: ProxiedRequest, upstream: aiohttp.ClientResponse, *, ended: bool = False
    ) -> CIMultiDict[str]:
        dropped = HOP_HEADERS | {"content-length"}
        headers = CIMultiDict((name, value) for name, value in upstream.headers.items() if name.lower() not in dropped)
        if exchange.start is not None:
            start = str(exchange.start.version)
            headers["X-Weight-Version"] = headers["X-Weight-Version-Start"] = start
            headers["X-Weight-Version-Cache"] = str(exchange.cache_version)
            labels = {"X-Weight-Format": exchange.format, "X-Device-Kind": exchange.device_kind}
            headers.update({name: value for name, value in labels.items() if value})
            if ended:
                headers["X-Weight-Version-End"] = str(self._end_of(exchange, exchange.start).version)
        return headers
