"""Track the gateways on this host and what their engines serve."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec

from ....protocol.wire.manifest import MAX_ENGINES, CheckResult, EngineState, Reload
from ....protocol.wire.reports import MAX_GATEWAYS, MAX_TEXT, RELOAD, RESTART, GatewayReport, Order, UpdateCall
from ...config.units import parse_address
from ...ipc.errors import InvalidRequestError
from ...ipc.fleet import Registration
from ..tunnel.dialer import LocalGateway
from .fleet_views import shortened

RETURN_S: Final = 3.0
"""A running gateway registers within this time, also with a daemon that has just started."""
_LAST_WORDS_S: Final = 60.0
"""How long the failures of a gateway that has gone are still reported. `serve` ends if its engine cannot start."""
_MAX_COUNT: Final = 2**63 - 1
"""A peer would refuse a report with a larger number."""


@dataclass(frozen=True)
class _Gateway:
    expires_s: float
    worker: bool
    streams: dict[str, GatewayReport]
    refusals: dict[str, str]
    failures: dict[str, str]
    url: str
    local: LocalGateway | None
    engine: EngineState | None
    check: CheckResult | None
    calls: dict[str, UpdateCall]


class GatewayRegistry:
    """Registrations by name.

    `host` replaces a wildcard address in URLs. `since_commit_ms` returns the age of a version on this host.
    """

    def __init__(
        self,
        host: str,
        since_commit_ms: Callable[[str, Order], int | None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._host = host
        self._since_commit_ms = since_commit_ms
        self._clock = clock
        self._gateways: dict[str, _Gateway] = {}
        self._last_words: tuple[dict[str, str], float] = {}, 0.0
        self.traffic: tuple[int, int] | None = None
        """The bytes of rollouts that all gateways have received and sent, including those that have gone."""

    @property
    def is_unused(self) -> bool:
        """Whether no gateway runs here, and none has counted rollouts."""
        return self.traffic is None and not self._live()

    def put(self, name: str, registration: Registration | None) -> set[str]:
        """Store a registration, or remove it with None. Returns the affected streams; raises InvalidRequestError."""
        old = self._live().pop(name, None)
        before = old.streams if old else {}
        if registration is None:
            if old and old.failures:
                self._last_words = old.failures, self._clock() + _LAST_WORDS_S
            return set(before)
        if len(self._gateways) >= MAX_GATEWAYS:
            raise InvalidRequestError(f"this node already has {MAX_GATEWAYS} gateways", remedy="stop one of them")
        url = re.sub(r"^(https?://)(0\.0\.0\.0|\[::\])(?=[:/]|$)", lambda at: at[1] + self._host, registration.url)
        if len(url) > MAX_TEXT:
            raise InvalidRequestError(f"the gateway's URL is over {MAX_TEXT} characters", remedy="use a shorter one")
        streams = {}
        for stream, served in registration.streams.items():
            order = (served.epoch, served.version) if served else None
            last, load_ms = before.get(stream), None
            if order and last and last.serving:  # a first load measures the engine's start, not an update
                load_ms = last.load_ms if last.serving == order else self._since_commit_ms(stream, order)
            method = served.method if served else RESTART if registration.restarting else ""
            if served and registration.turn and registration.turn.reload is Reload.ASIDE:
                method = RELOAD
            problem = registration.problems.get(stream, registration.problem)
            settings, held_at = registration.settings.get(stream), registration.held.get(stream)
            streams[stream] = GatewayReport(url, order, shortened(problem), method, load_ms, settings, held_at)
        self._gateways[name] = _Gateway(
            self._clock() + registration.ttl_s,
            registration.worker,
            streams,
            registration.refusals,
            registration.failures,
            url,
            _local(registration),
            registration.turn.state if registration.turn else None,
            registration.check,
            {each.stream: each for each in registration.calls},
        )
        if registration.traffic:
            (received, sent), (more_received, more_sent) = self.traffic or (0, 0), registration.traffic
            self.traffic = min(received + more_received, _MAX_COUNT), min(sent + more_sent, _MAX_COUNT)
        return {*before, *streams}

    async def is_running(self, name: str) -> bool:
        """Wait until a gateway registers again, or its registration has ended."""
        before, until_s = self._live().get(name), self._clock() + RETURN_S
        while (found := self._live().get(name)) or self._clock() < until_s:
            if found and found is not before:
                return True
            await asyncio.sleep(RETURN_S / 30)
        return False

    def of(self, stream: str) -> tuple[GatewayReport, ...]:
        """Return the gateways that follow a stream."""
        return tuple(each.streams[stream] for _, each in sorted(self._live().items()) if stream in each.streams)

    def engines(self) -> tuple[EngineState, ...]:
        """Return the engines that restart in turns. Only one per stream keeps its `cause`, to keep the record small."""
        engines = [each.engine for _, each in sorted(self._live().items()) if each.engine][:MAX_ENGINES]
        telling = {each.stream: each for each in engines if each.cause}.values()
        return tuple(each if each in telling else msgspec.structs.replace(each, cause="") for each in engines)

    def checks(self) -> list[CheckResult]:
        """Return what the engines' own delta checks have found."""
        return [each.check for each in self._live().values() if each.check]

    def local(self) -> dict[str, LocalGateway]:
        """Return the gateways whose address on this host is known, by URL."""
        return {each.url: each.local for each in self._live().values() if each.local}

    def refusal(self, stream: str) -> str:
        """Return why a gateway refused the stream's newest version, or ""."""
        return next((each.refusals[stream] for each in self._live().values() if stream in each.refusals), "")

    def failure(self, stream: str) -> str:
        """Return why an engine has failed to load the stream's version, or ""."""
        found = [each.failures.get(stream, "") for each in self._live().values() if stream in each.streams]
        last, until_s = self._last_words
        return next(filter(None, found), "") if found or self._clock() >= until_s else last.get(stream, "")

    def call(self, stream: str) -> UpdateCall | None:
        """Return an update call that waits at one of the stream's gateways."""
        return next((each.calls[stream] for _, each in sorted(self._live().items()) if stream in each.calls), None)

    def problems(self) -> list[str]:
        """Return what is wrong with each gateway or its engine."""
        reports = (report for each in self._live().values() for report in each.streams.values())
        return sorted({f"gateway {report.url}: {report.problem}" for report in reports if report.problem})

    def has_worker(self) -> bool:
        """Return whether this host is part of an engine whose gateway runs elsewhere."""
        return any(each.worker for each in self._live().values())

    def _live(self) -> dict[str, _Gateway]:
        now_s = self._clock()
        self._gateways = {name: each for name, each in self._gateways.items() if each.expires_s > now_s}
        return self._gateways


def _local(registration: Registration) -> LocalGateway | None:
    """Return where this daemon reaches a gateway, if that is known. Raises InvalidRequestError."""
    try:
        host, port = parse_address(registration.listen or registration.url.partition("://")[2].rstrip("/"))
        ip = ipaddress.ip_address(host)
    except ValueError:
        if registration.listen:
            raise InvalidRequestError(f"listen: {registration.listen!r} is not IP:PORT", remedy="") from None
        return None
    if ip.is_unspecified:
        host = "127.0.0.1" if ip.version == 4 else "::1"
    elif not (registration.listen or ip.is_loopback):
        return None
    return LocalGateway((host, port), frozenset(registration.streams), ip.is_loopback, registration.guest_port)
