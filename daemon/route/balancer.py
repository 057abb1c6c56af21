"""Decide how many requests each gateway may have, which gateways get none for now, and how many sessions move.

HAProxy gives a request to the gateway with the fewest. That alone would split a burst evenly, whatever the hosts'
speeds. So each gateway is limited to a little more than its engine runs at once. The rest waits in HAProxy, and goes
to whichever gateway finishes a request. A session moves only among the gateways of its format.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from ..gateway.load import LoadReport
from .haproxy import ServerStats, Stats

UNLIMITED: Final = 1_000_000
"""The request limit of an unrestricted server. With no limit at all, it would take nothing from HAProxy's queue."""
FIRST_LIMIT: Final = 64
_SPARE: Final = 4
"""The least number of requests that may wait in an engine, so that it never waits for the router."""
_GROWTH: Final = 8
"""One report raises the limit to at most this multiple of its requests, because it may predate a burst.

Requests that the gateway holds back are in no report. They count once they have been there for two reports.
"""
_FAILURES: Final = 3
_FIRST_REST_S: Final = 1.0
_LAST_REST_S: Final = 16.0
_TRIAL_S: Final = 2.0
_FAILING_S: Final = 4.0
"""A format counts as failing once the back-off of all its gateways has grown to this."""
_MOVE_EVERY_S: Final = 1.0
_CROWD: Final = 8
"""An engine with fewer requests than this counts as overloaded only if some of them are waiting."""


@dataclass(slots=True)
class BalancePlan:
    """Changes to make: limits and weights by server name, and by server ID how many sessions may leave."""

    limits: dict[str, int] = field(default_factory=dict)
    weights: dict[str, int] = field(default_factory=dict)
    moves: dict[int, int] = field(default_factory=dict)
    avoided: set[int] = field(default_factory=set)
    """The servers that get no first attempts of requests for their format."""
    failing: set[str] = field(default_factory=set)
    """The formats all of whose servers are avoided."""


@dataclass(slots=True)
class _Host:
    seen: ServerStats
    limit: int = FIRST_LIMIT
    report: LoadReport | None = None
    requests_at_report: int = 0
    failures: int = 0
    """A running count of the gateway's failures minus its successes, which never falls below 0."""
    rest_s: float = 0.0
    rests_until_s: float = -math.inf
    trial_until_s: float = -math.inf
    was_overloaded: bool = False

    @property
    def own(self) -> int:
        """The number of this router's requests at the gateway, including retries."""
        return self.seen.requests + self.seen.retries

    @property
    def demand(self) -> int:
        """The number of all routers' requests at the gateway, plus those queued for it in this router."""
        return max(self.own, self.report.requests if self.report else 0) + self.seen.queued

    @property
    def has_backlog(self) -> bool:
        return bool(self.report and self.report.waiting)

    def observe(self, server: ServerStats, now_s: float) -> None:
        before, self.seen = self.seen, server
        if server.report and server.report != self.report:
            self._fit(server.report)
            self.requests_at_report = server.requests
        self.report = self.report if server.is_silent else server.report
        succeeded, failed = server.succeeded - before.succeeded, server.failed - before.failed
        if now_s < self.rests_until_s:
            return
        if succeeded > failed:
            self.pardon()
        elif now_s < self.trial_until_s and not (failed or server.requests):
            self.trial_until_s = now_s + _TRIAL_S  # it has not been tried yet
        self.failures = max(0, self.failures + failed - succeeded)
        if self.failures >= (1 if now_s < self.trial_until_s else _FAILURES):
            self.failures, self.rest_s = 0, min(max(2 * self.rest_s, _FIRST_REST_S), _LAST_REST_S)
            self.rests_until_s = now_s + self.rest_s
            self.trial_until_s = self.rests_until_s + _TRIAL_S

    def pardon(self) -> None:
        self.failures, self.rest_s = 0, 0.0
        self.rests_until_s = self.trial_until_s = -math.inf

    def _fit(self, report: LoadReport) -> None:
        """Double the limit until requests queue in the engine, then set it to this router's share of the capacity."""
        if not report.waiting:
            most = max(_GROWTH * report.requests, 2 * self.requests_at_report)
            self.limit = max(self.limit, min(2 * self.seen.requests, most))
            return
        spare = max(_SPARE, report.running // 4)
        share = min(self.own, report.requests) * (report.running + spare) / (report.running + report.waiting)
        fitting = max(math.ceil(share) - self.seen.retries, _SPARE)
        # Requests also wait for a moment while others are prefilled, so one report is not enough to lower it.
        is_full = report.waiting > spare and self.has_backlog
        self.limit = fitting if is_full else max(self.limit, fitting)


class Balancer:
    """Turns HAProxy's counters into changes of its settings. It does no I/O."""

    def __init__(self) -> None:
        self._hosts: dict[int, _Host] = {}
        self._moves_due_s = self._open_until_s = -math.inf
        self._leaving: set[int] = set()
        self.first_limit = 0
        """The limit for a server that is added now."""

    def open_until(self, until_s: float) -> None:
        """Lift the limits until `until_s`, so that no request waits in the router."""
        self._open_until_s = until_s

    def plan(self, stats: Stats, now_s: float, loading: Collection[str] = ()) -> BalancePlan:
        """Return what to change. The hosts of the `loading` formats may be refusing requests for the next version."""
        if stats.balance not in {"load", "leastconn"}:
            self.first_limit = 0
            return BalancePlan()
        self._hosts = {each.id: self._hosts.get(each.id) or _Host(each) for each in stats.servers}
        for server in stats.servers:
            self._hosts[server.id].observe(server, now_s)
        up = [each for each in self._hosts.values() if each.seen.is_up]
        failing = [each for each in up if now_s < each.trial_until_s]
        if len(failing) == len(up):  # the requests are to blame, as when they ask for a version that is on its way
            while failing:
                failing.pop().pardon()
        sound = {each.seen.format for each in up if now_s >= each.trial_until_s}
        others = sorted((each for each in failing if each.seen.format in sound), key=lambda each: -each.rest_s)
        failing = [each for each in failing if each.seen.format not in sound]  # a whole format may be at fault
        failing += others[: (len(up) - len(failing)) // 2]
        suspects = {each.seen.id for each in failing}
        resting = {each.seen.id for each in failing if now_s < each.rests_until_s}
        # A gateway that reports no load can have no limit, and would then get all that the others cannot take.
        is_open = now_s < self._open_until_s
        is_queueing = stats.balance == "load" and not is_open and all(each.report or each.seen.is_silent for each in up)
        self.first_limit = FIRST_LIMIT if is_queueing else UNLIMITED
        plan = BalancePlan(moves=self._moves([each for each in up if each.seen.id not in suspects], now_s))
        for name, hosts in _by_format([each for each in up if each.seen.format]).items():
            if name not in loading and all(each.seen.id in suspects and each.rest_s >= _FAILING_S for each in hosts):
                plan.failing.add(name)
            plan.avoided |= {each.seen.id for each in hosts} if name in plan.failing else _busier(hosts, resting)
        for number, host in self._hosts.items():
            server = host.seen
            limit = min(host.limit, UNLIMITED) if is_queueing else UNLIMITED
            if not is_queueing and stats.queued:  # or the first to lose its limit would take the whole queue
                limit = server.requests + server.queued + math.ceil(stats.queued / max(len(up) - len(resting), 1))
            elif number in suspects - resting and stats.queued:
                limit = min(limit, server.requests + 1)
            # HAProxy takes from its queue when a request ends or a limit is set, but not when a weight is.
            has_room = server.is_up and number not in resting and server.requests < limit
            if limit != server.limit or (has_room and (stats.queued or server.queued)):
                plan.limits[server.name] = limit
            if (weight := int(number not in resting)) != min(server.weight, 1):
                plan.weights[server.name] = weight
        return plan

    def _moves(self, hosts: list[_Host], now_s: float) -> dict[int, int]:
        if now_s < self._moves_due_s:
            return {}
        self._moves_due_s = now_s + _MOVE_EVERY_S
        moves = dict.fromkeys(self._leaving, 0)
        for own in _by_format(hosts).values():
            moves |= _moves_among(own)
        self._leaving = {number for number, count in moves.items() if count}
        return moves


def _by_format(hosts: list[_Host]) -> dict[str, list[_Host]]:
    found = defaultdict(list)
    for host in hosts:
        found[host.seen.format].append(host)
    return found


def _busier(hosts: list[_Host], resting: set[int]) -> set[int]:
    """Return the IDs of the gateways in back-off, unless all are, and of those that are busier than most others.

    HAProxy picks among the rest at random. Half of them remain, or a burst would land on a single one.
    """
    awake = [each for each in hosts if each.seen.id not in resting] or hosts
    loads = {each.seen.id: (each.was_overloaded, each.seen.queued, each.has_backlog) for each in awake}
    usual = sorted(loads.values())[(len(loads) - 1) // 2]
    return {each.seen.id for each in hosts} - {number for number, load in loads.items() if load <= usual}


def _moves_among(hosts: list[_Host]) -> dict[int, int]:
    """Return how many sessions should leave each overloaded gateway.

    This closes part of the gap, which is measured again a second later.
    """
    moves = {}
    calm = [each.demand for each in hosts if not each.has_backlog]
    least, mean = min(calm, default=math.inf), sum(each.demand for each in hosts) / max(len(hosts), 1)
    room = sum(max(mean - each, 0) for each in calm) / 2
    for host in sorted(hosts, key=lambda each: -each.demand):
        demand, was_overloaded = host.demand, host.was_overloaded
        host.was_overloaded = demand > 2 * least + 1 if host.has_backlog else demand >= max(_CROWD, 4 * least)
        if host.was_overloaded and was_overloaded and room > 0:
            share = (host.own + host.seen.queued) / demand  # the other routers move theirs
            moves[host.seen.id] = math.ceil(share * min((demand - least) / 4, room))
            room -= min((demand - least) / 4, room)
    return moves
