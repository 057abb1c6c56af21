"""Pass a trainer's hold on to one host, and choose the held host for a request that names its version.

The hosts store their holds and report them, so every router knows them and none has anything to remember. A held
gateway is not an HAProxy server, because a session or a retry could lead to it. `placement` forwards its requests. One
that is held in another stream than the router's stays a server, and counts as unable to serve that stream.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import random
import statistics
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import msgspec
from aiohttp import web

from ...protocol.errors import MessageError
from ...protocol.ids import check_stream_name, digest
from ..config.units import format_names
from ..gateway.constraint import Constraint
from ..gateway.control.control_right import refuse_routers_guest
from ..gateway.control.hold_call import HOLD_PATH, HoldCall, HoldState
from ..gateway.errors import GatewayError, HoldRefusedError, InvalidRequestError
from ..gateway.proxy.request_body import read_call
from ..ipc import errors
from ..ipc.fleet import FleetHost, FleetStatus
from ..ipc.holds import HoldRequest, HostHold
from ..ipc.schemas import StreamFormat
from ..runtime.threads import within
from .fan_out import STRAGGLER_S, FanOut, NoGatewayError, Reply, Target
from .workers import Gateway, WorkerSelector

RETURN_S: Final = 20.0
"""How long hosts may be missing from the fleet's list after their daemon or the router's has restarted."""
ARRIVAL_S: Final = 2.0
"""The time that the last training requests get to reach a host before it is held.

HAProxy cannot repeat a large request.
"""
_REPORT_S: Final = 10.0
"""How long a call waits for the fleet's list to show what the gateway has confirmed."""
_POLL_S: Final = 0.05
GOSSIP_S: Final = 2.0
"""How long news, such as a version that was just published, may take to reach the router's daemon."""
_TRAINING_S: Final = 4 * 3600.0
"""A stream counts as being trained for so long after a version."""
_FRESH_S: Final = 0.25
"""How long the list of another stream's hosts is used."""
_IDLE_S: Final = 60.0
_HELD_ATTEMPTS: Final = 4
_VOTERS: Final = 3
_VOTE_S: Final = 5.0
_NAMED: Final = 10
_ID_DIGITS: Final = 6


class UnknownHostError(GatewayError):
    """No online host with an engine has this name."""

    remedy = "give a name, a node ID or a gateway's URL from 'patchswarm fleet'"
    status = 404


class UnknownStreamError(GatewayError):
    """The cluster has no such stream, or the host does not serve it."""

    remedy = "name the stream that the trainer publishes to, as in the host's --stream or --lora NAME=STREAM"
    status = 404


class Holds:
    """The holds of one router's stream. Call `note` after each selection of gateways. `resync` triggers a selection.

    `fleet` lists the hosts of any other stream.
    """

    def __init__(
        self,
        stream: str,
        selector: WorkerSelector,
        fan_out: FanOut,
        resync: Callable[[], Awaitable[None]],
        fleet: Callable[[str], Awaitable[FleetStatus]],
    ) -> None:
        self._fleet = fleet
        self._others: dict[str, _OtherHolds] = {}
        self._latest: int | None = None
        self._advanced_s = -math.inf
        """When the stream was last seen to get another version."""
        self._stream = stream
        self._selector = selector
        self._fan_out = fan_out
        self._resync = resync
        self._hosts: list[FleetHost] = []
        self._nameless: set[str] = set()
        self._complete_s = -math.inf
        """The monotonic time from which the fleet's host list counts as complete."""
        self._held: dict[int, list[Gateway]] = {}
        self._held_in: set[tuple[int, str]] = set()
        """The version and the format of each hold."""
        self._served: list[tuple[int, str]] = []
        """The version and the format of each gateway in HAProxy's list."""
        self._formats: dict[str, StreamFormat] = {}
        self._leaving = selector.leaving
        self.routed: set[str] = set()
        """The gateways to which HAProxy may still send training requests."""
        self._requests: Counter[str] = Counter()

    @property
    def _gateways(self) -> list[Gateway]:
        return self._selector.gateways

    async def of(self, stream: str | None) -> Holds:
        """Return a stream's holds, or this object for None.

        Raises LocalError if the stream's hosts cannot be listed.
        """
        if not stream or stream in {self._stream, *(each.stream for each in self._formats.values())}:
            return self
        try:
            check_stream_name(stream)
        except MessageError as error:
            raise errors.UnknownStreamError(str(error)) from None
        self._others = {name: each for name, each in self._others.items() if each.is_in_use}
        other = self._others.get(stream) or _OtherHolds(
            stream, self._selector, self._fan_out, self._resync, self._fleet
        )
        self._others[stream], other._requests = other, self._requests  # noqa: SLF001
        await other.refresh(_FRESH_S)
        return other

    def withhold(self, gateway: Gateway) -> None:
        """Mark the other streams in which a gateway is about to be held, so that it gets none of their requests."""
        for other in self._others.values():
            other.withhold(gateway)

    def note(self, fleet: FleetStatus | None) -> None:
        """Record the host list that the last selection used, or None if the daemon has not answered."""
        nameless = {each.node for each in fleet.hosts if each.source != "report"} if fleet else set()
        if nameless - self._nameless or (fleet is None and self._hosts):
            self._complete_s = time.monotonic() + RETURN_S
        if fleet is None:
            return
        if self._latest not in {None, fleet.latest}:
            self._advanced_s = time.monotonic()
        self._hosts, self._nameless, self._latest = fleet.hosts, nameless, fleet.latest
        self._formats = {each.name: each for each in fleet.formats}
        holds = [(each.held_at, host.format) for host in fleet.hosts if host.online for each in host.gateways]
        holds += [(each.held_at, each.format) for each in self._gateways]
        self._held_in = {(version, name) for version, name in holds if version is not None}
        self._held = {version: [] for version, _ in self._held_in}  # also while the gateway is down
        for gateway in self._gateways:
            if gateway.held_at is not None:
                self._held[gateway.held_at].append(gateway)
        self._served = sorted((each.serving[1], each.format) for each in self._gateways if each.listed and each.serving)

    # -- requests ---------------------------------------------------------------------------------------------

    @property
    def exist(self) -> bool:
        """Whether a gateway is held."""
        return bool(self._held)

    @property
    def passed(self) -> list[int]:
        """The held versions that most other gateways have moved beyond, in ascending order."""
        usual = statistics.median_low(self._served)[0] if self._served else math.inf  # no single host decides it
        return sorted(each for each in self._held if each < usual)

    def prefers_others(self, constraint: Constraint, attempt: int, *, is_passed: bool) -> bool:
        """Return whether a request should go to the gateways that are not held.

        `is_passed` says that one has refused it.

        A synchronous trainer names one version too. Its batch must not land on one host while most others can serve
        it, nor fail with that host while any other can.
        """
        versions = [version for version, name in self._served if _allows(constraint, name)]
        if not versions or (is_passed and attempt < _HELD_ATTEMPTS):
            return False
        version = min(versions) if attempt >= _HELD_ATTEMPTS else statistics.median_low(versions)
        return constraint.first_from(version) is not None

    def is_named(self, constraint: Constraint) -> bool:
        """Return whether a constraint names any host's hold."""
        return any(constraint.names(version) and _allows(constraint, name) for version, name in self._held_in)

    def named_by(self, constraint: Constraint, session: bytes, attempt: int, wish: str = "") -> list[Gateway]:
        """Return the gateways whose hold a constraint names, in the order in which this attempt tries them."""
        named = [each for version, held in self._held.items() if constraint.names(version) for each in held]
        named = [each for each in named if _allows(constraint, each.format)]
        able = [each for each in named if each.working and _serves(each, each.held_at)]
        if session and able and all(each.format != wish for each in able):
            wish = min(able, key=lambda each: digest(each.id.encode() + session)).format
        if attempt:  # one that fails at once has the fewest requests
            able.sort(key=lambda each: each.id)
            first = attempt % max(len(able), 1)
            able = able[first:] + able[:first]
        elif session:
            able.sort(key=lambda each: digest(each.id.encode() + session))
        else:
            able.sort(key=lambda each: (self._requests[each.id], random.random()))  # noqa: S311
        if attempt < _HELD_ATTEMPTS:
            able.sort(key=lambda each: each.format != wish)
        return able or random.sample(named, len(named))

    def running(self, gateway: Gateway) -> contextlib.AbstractContextManager[None]:
        """Count a request at a gateway while the context lasts."""
        return _counted(self._requests, [gateway.id])

    # -- the trainer's call -----------------------------------------------------------------------------------

    async def handle(self, request: web.Request) -> web.Response:
        """Set, move or release the hold of all engines of one host. Raises GatewayError."""
        refuse_routers_guest(request)
        call = await read_call(request, HoldRequest)
        await self._resync()
        if refusal := await self._refusal_of_caller(request):
            return refusal.response()
        host, gateways = self._find(call.host)
        until_s = time.monotonic() + GOSSIP_S
        while True:
            is_last = time.monotonic() >= until_s
            try:
                holds, chosen, is_sure = await self._choose(call, host, gateways)
                if is_sure or is_last:
                    break
            except (UnknownStreamError, HoldRefusedError):
                if is_last:
                    raise
            await asyncio.sleep(_FRESH_S)
        return await holds._change(request, call, host, chosen)  # noqa: SLF001

    async def _choose(
        self, call: HoldRequest, host: FleetHost, gateways: list[Gateway]
    ) -> tuple[Holds, list[Gateway], bool]:
        """Return the holds of the call's stream, and those of the gateways that serve it. Raises GatewayError.

        The flag is False if the call may be meant for an adapter's version that the router has not learned of yet.
        """
        try:
            holds = await self.of(call.stream)
        except errors.UnknownStreamError as error:
            raise UnknownStreamError(error.detail) from None
        except errors.LocalError as error:
            raise NoGatewayError(f"the hosts of stream {call.stream} cannot be listed: {error.detail}") from None
        ids, latest = {each.id for each in gateways}, holds._latest  # noqa: SLF001
        formats = holds._formats if holds is self else {}  # noqa: SLF001
        if further := [name for name, each in formats.items() if self._stream != each.stream == call.stream]:
            ids = {each.id for each in gateways if each.format in further}
        if not (chosen := [each for each in holds._gateways if each.id in ids]):  # noqa: SLF001
            raise self._final(UnknownStreamError(f"{host.name} does not serve stream {call.stream or self._stream}"))
        # Refusing a repeated call would not end the hold.
        if call.version is None or call.future or all(each.held_at == call.version for each in chosen):
            return holds, chosen, True
        remedy = "to wait for that version, add --future (future=True)"
        for own in (formats[each.format] for each in chosen if each.format in formats):
            if own.version < call.version and (own.dropped or call.version <= (latest or 0)):
                problem = f"{host.name} serves the format {own.name}, which has no version {call.version}: "
                problem += f"{'it was dropped after' if own.dropped else 'its latest is'} {own.version}"
                raise HoldRefusedError(problem, remedy=f"hold a host of another format; {remedy}")
        if latest is not None and call.version <= latest:
            return holds, chosen, True
        problem = f"stream {call.stream or self._stream} has no version {call.version}"
        problem += "" if latest is None else f": its latest is {latest}"
        if call.stream:
            raise HoldRefusedError(problem, remedy=remedy)
        # Programs of 0.5.0 name future versions without saying so. It is a mistake only for an adapter's version
        # on a base that is not being trained.
        if time.monotonic() < self._advanced_s + _TRAINING_S:
            return holds, chosen, True
        streams = set[str]().union(*await asyncio.gather(*map(self._adapter_streams, chosen)))
        if self._stream not in streams and (meant := await self._having(streams, call.version)):
            others = format_names(meant, _NAMED)
            raise HoldRefusedError(problem, remedy=f"for a version of {others}, add --stream (stream=); {remedy}")
        return holds, chosen, not streams or self._stream in streams

    async def _having(self, streams: set[str], version: int) -> list[str]:
        """Return those of `streams` that have reached a version. Raises NoGatewayError."""
        found = []
        for stream in sorted(streams):
            try:
                found += [stream] if ((await self._fleet(stream)).latest or 0) >= version else []
            except errors.UnknownStreamError:
                continue
            except errors.LocalError as error:
                raise NoGatewayError(f"the versions of stream {stream} cannot be listed: {error.detail}") from None
        return found

    async def _adapter_streams(self, gateway: Gateway) -> set[str]:
        """Ask a gateway with several streams for those of its adapters. Raises NoGatewayError."""
        target = Target(gateway.worker, False, None) if gateway.worker else None
        if target is None or (reply := await within(_VOTE_S, self._fan_out.check(target, {}, "?held=ok"))) is None:
            raise NoGatewayError(f"the gateway {gateway.url} does not answer")
        return set(reply.health().adapter_streams)

    async def _change(
        self, request: web.Request, call: HoldRequest, host: FleetHost, gateways: list[Gateway]
    ) -> web.Response:
        ids = [each.id for each in gateways]
        in_use = [
            each
            for each in gateways
            if call.version is not None
            and (each.id in self.routed or (each.held_at is None and each.id in self._leaving))
        ]
        for trial in await asyncio.gather(*(self._try(each, request) for each in in_use)):
            if trial is None or trial.status != InvalidRequestError.status:  # it stays in use if it would refuse
                if refusal := self._refusal(host, [trial]):
                    return refusal.response()
                _state(host, trial, call)
        if call.version is not None and not call.force and any(each.held_at is None for each in gateways):
            self._require_other(host, ids)
        with _counted(self._leaving, [] if call.version is None else ids):
            await self._resync()
            if call.version is not None and not self.routed.isdisjoint(ids):
                raise NoGatewayError(f"this router cannot take {host.name} out of HAProxy's server list yet")
            if in_use:
                await asyncio.sleep(ARRIVAL_S)
            replies = await asyncio.gather(*(self._send(each, request, call) for each in gateways))
            if refusal := self._refusal(host, replies):
                return refusal.response()
            states = [_state(host, each, call) for each in replies]
            reached = all(each.reached for each in states)
            reason = next((each.reason for each in states if not each.reached), "")
            if (reached or not call.wait_s) and not await self._is_reported(ids, call.version, is_served=reached):
                raise NoGatewayError(f"{host.name} does not report the change yet" + (reason and f": {reason}"))
        result = HostHold(
            stream=self._stream,
            host=host.name,
            node=host.node,
            version=call.version,
            reached=reached,
            reason=reason,
            also_held=tuple(sorted({name for each in states for name in each.also_held})),
        )
        return web.Response(body=msgspec.json.encode(result), content_type="application/json")

    def _refusal(self, host: FleetHost, replies: list[Reply | None]) -> Reply | None:
        """Return the first refusal by a gateway that knows holds. Raises NoGatewayError if it may be transient."""
        for reply in replies:
            if reply is not None and not reply.ok and reply.status not in {404, 405}:
                if reply.status == 403 and b"signature" in reply.body and time.monotonic() < self._complete_s:
                    raise NoGatewayError(f"{host.name} does not accept this router's signature yet")
                return reply
        return None

    async def _try(self, gateway: Gateway, request: web.Request) -> Reply | None:
        """Test the caller's credentials with an empty call.

        A gateway that accepts them answers that the call is invalid.
        """
        return await within(_VOTE_S, self._post(gateway, request, b"{}"))

    async def _refusal_of_caller(self, request: web.Request) -> Reply | None:
        """Have a few gateways vote on the caller's token, before any answer depends on the host that it names.

        The router knows no token. A gateway checks it before the body, and an empty call changes nothing.
        """
        reachable = (each for each in self._gateways if each.worker)
        voters = sorted(reachable, key=lambda each: (not each.working, random.random()))[:_VOTERS]  # noqa: S311
        trials = await asyncio.gather(*(self._try(each, request) for each in voters))
        votes = [each for each in trials if each and each.status < 500]
        if not votes:
            raise NoGatewayError(f"no gateway of stream {self._stream} answers yet")
        refusals = [each for each in votes if each.status == 401]
        return refusals[0] if 2 * len(refusals) > len(votes) else None

    def _find(self, name: str) -> tuple[FleetHost, list[Gateway]]:
        """Return the named host and its gateways. Node IDs match first, since hosts choose their names and URLs."""
        found = [each for each in self._hosts if len(name) >= _ID_DIGITS and each.node.startswith(name)]
        found = found or [each for each in self._hosts if name == each.name or _urls(each, name)]
        found = [each for each in found if each.online] or sorted(found, key=lambda each: each.last_contact_s)[:1]
        found = [each for each in found if each.gateways] or found  # such as the head's daemon on the same machine
        if not found:
            if not any(each.online and each.gateways for each in self._hosts):
                raise NoGatewayError(f"no host serves stream {self._stream} yet")
            raise self._final(UnknownHostError(f"stream {self._stream} has no host {name!r}"))
        urls = {url for each in found for url in _urls(each, name)}
        found = list({each.node: each for each in found}.values())  # one with several formats is listed for each
        if len(found) > 1:
            nodes = format_names([each.node[:10] for each in found], _NAMED)
            raise InvalidRequestError(f"{name!r} names {len(found)} hosts", remedy=f"give one of the node IDs {nodes}")
        host = found[0]
        if not host.online and host.last_contact_s > RETURN_S:
            raise self._final(UnknownHostError(f"{host.name} is offline", remedy="start it, or choose another host"))
        gateways = [each for each in self._gateways if each.node == host.node]
        if gateways := [each for each in gateways if not urls or each.url in urls]:
            return host, gateways
        problem = f"{host.name} has no gateway for stream {self._stream}"
        raise NoGatewayError(problem) if host.role == "rollout" else self._final(UnknownHostError(problem))

    def _require_other(self, host: FleetHost, ids: list[str]) -> None:
        others = (each for each in self._gateways if each.id not in ids and each.id not in self._leaving)
        if not any(each.held_at is None and each.paths and (each.ready or each.restarting) for each in others):
            problem = f"holding {host.name} would leave no host for training"
            raise self._final(HoldRefusedError(problem, remedy="start or release another host, or force the hold"))

    def _final(self, error: GatewayError) -> GatewayError:
        """Return the error, or a retryable one while the fleet's host list may be incomplete."""
        return NoGatewayError(error.args[0], remedy=error.remedy) if time.monotonic() < self._complete_s else error

    async def _send(self, gateway: Gateway, request: web.Request, call: HoldRequest) -> Reply | None:
        body = msgspec.json.encode(HoldCall(stream=self._stream, version=call.version, wait_s=call.wait_s))
        return await within(call.wait_s + STRAGGLER_S, self._post(gateway, request, body))

    async def _post(self, gateway: Gateway, request: web.Request, body: bytes) -> Reply | None:
        if worker := gateway.worker:
            return await self._fan_out.send(Target(worker, False, None, gateway.node), request, HOLD_PATH, {}, body)
        return None

    async def _is_reported(self, ids: list[str], version: int | None, *, is_served: bool) -> bool:
        """Wait for the fleet's list, because the caller's next request or barrier must find the change there."""
        until_s = time.monotonic() + _REPORT_S
        while time.monotonic() < until_s:
            shown = [each for each in self._gateways if each.id in ids and each.held_at == version]
            if is_served and version is not None:
                shown = [each for each in shown if _serves(each, version)]
            if len(shown) == len(ids):
                await self._resync()
                return True
            await self._until_next_list()
        return False

    async def _until_next_list(self) -> None:
        await asyncio.sleep(_POLL_S)


class _OtherHolds(Holds):
    """The holds of another stream than the router's, such as an adapter's. Its hosts are listed only on demand."""

    def __init__(
        self,
        stream: str,
        selector: WorkerSelector,
        fan_out: FanOut,
        resync: Callable[[], Awaitable[None]],
        fleet: Callable[[str], Awaitable[FleetStatus]],
    ) -> None:
        super().__init__(stream, selector, fan_out, self._resync_both, fleet)
        self._resync_router, self._leaving = resync, Counter()
        self._seen: list[Gateway] = []
        self._listed_s, self._listing = -math.inf, asyncio.Lock()

    @property
    def is_in_use(self) -> bool:
        """Whether a call or a request has needed these holds recently."""
        return bool(self._leaving) or self._listing.locked() or time.monotonic() < self._listed_s + _IDLE_S

    @property
    def _gateways(self) -> list[Gateway]:
        """Copies of the router's gateways that serve this stream, with their state in it."""
        return self._seen

    def withhold(self, gateway: Gateway) -> None:
        """Mark this stream as one that a gateway cannot serve, if it is about to be held in it."""
        if gateway.id in self._leaving and self._stream in gateway.streams:
            gateway.streams[self._stream] = False

    async def refresh(self, age_s: float) -> None:
        """List the hosts, unless the last list is at most this old. The last list is kept while the daemon is down."""
        oldest_s = time.monotonic() - age_s
        async with self._listing:
            if self._listed_s >= oldest_s:
                return
            try:
                fleet = await self._fleet(self._stream)
            except errors.LocalError as error:
                if isinstance(error, errors.UnknownStreamError) or not self._seen:
                    raise
                self._listed_s = time.monotonic()
                return
            self._listed_s = time.monotonic()
            reported = {(host.node, each.url): each for host in fleet.hosts if host.online for each in host.gateways}
            self._seen = [
                dataclasses.replace(
                    each,
                    ready=state.ready,
                    restarting=state.restarting,
                    held_at=state.held_at,
                    serving=None if state.serving is None else (fleet.epoch or 0, state.serving),
                )
                for each in self._selector.gateways
                if (state := reported.get((each.node, each.url)))
            ]
            self.note(fleet)
            free = (each for each in self._seen if each.is_used and each.held_at is None)
            self.routed = {each.id for each in free if each.id not in self._leaving}

    async def _resync_both(self) -> None:
        for gateway in self._selector.gateways:
            self.withhold(gateway)
        await self._resync_router()
        await self._until_next_list()

    async def _until_next_list(self) -> None:
        await asyncio.sleep(_POLL_S)
        try:
            await self.refresh(0)
        except errors.LocalError as error:
            raise NoGatewayError(f"the hosts of stream {self._stream} cannot be listed: {error.detail}") from None


def _state(host: FleetHost, reply: Reply | None, call: HoldRequest) -> HoldState:
    if reply is None:
        raise NoGatewayError(f"the gateway of {host.name} does not answer")
    if not reply.ok or (state := reply.decode(HoldState)) is None:
        raise HoldRefusedError(f"the gateway of {host.name} is too old to be held", remedy="upgrade patchswarm there")
    if state.version != call.version:
        change = "released it" if state.version is None else f"held it at version {state.version}"
        raise HoldRefusedError(f"while this call waited for {host.name}, another call has {change}")
    return state


def _allows(constraint: Constraint, format_name: str) -> bool:
    """Return whether a format may meet a demand. If the stream has none, only a gateway can tell."""
    return not format_name or constraint.allows(format_name)


def _serves(gateway: Gateway, version: int | None) -> bool:
    return gateway.ready and gateway.serving is not None and gateway.serving[1] == version


def _urls(host: FleetHost, name: str) -> set[str]:
    return {each.url for each in host.gateways if name.rstrip("/") in (each.url, each.url.partition("://")[2])}


@contextlib.contextmanager
def _counted(counter: Counter[str], names: list[str]) -> Iterator[None]:
    counter.update(names)
    try:
        yield
    finally:
        counter -= Counter(names)  # in place, and without zeros
