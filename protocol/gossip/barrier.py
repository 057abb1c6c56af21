"""Decide whether enough hosts have committed or serve a version."""

from __future__ import annotations

import math
import re
from bisect import bisect
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from statistics import median
from typing import Final, Literal, Self

from ..wire.reports import Order, Role
from .fleet_table import HostState, RouterState, Source

Until = Literal["committed", "serving"]
ROUTER_START_S: Final = 10.0
PATIENCE_S: Final = 10.0
"""The least time by which a host may trail the first one before it is overdue."""
_OWN_PACE_LIMIT_S: Final = 300.0
"""Caps the extra time that a host gets because its last update was slow. That may have been its first download."""


@dataclass(frozen=True, slots=True)
class Quorum:
    """At least `count` hosts, and at least `share` of the online hosts."""

    count: int = 1
    share: Fraction = Fraction(0)
    spares_unfit: bool = False
    """Whether the share is taken only of the hosts that are not down, stuck or overdue."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse "all", "most", "90%" or "12". Raises ValueError."""
        word = text.strip().lower()
        if word == "all":
            return cls(share=Fraction(1))
        if word == "most":
            return cls(share=Fraction(9, 10), spares_unfit=True)
        if re.fullmatch(r"[0-9]{1,9}", word) and int(word):
            return cls(count=int(word))
        if (match := re.fullmatch(r"([0-9]{1,3}(\.[0-9]{1,20})?) *%", word)) and 0 < Fraction(match[1]) <= 100:
            return cls(share=Fraction(match[1]) / 100)
        raise ValueError(
            f"{text[:40]!r} is not a number of hosts; use 'all', 'most', a share such as '90%', or a count from 1"
        )

    def of(self, hosts: int) -> int:
        """Return how many of `hosts` are required. Never 0, so an empty fleet cannot succeed."""
        return max(self.count, math.ceil(self.share * hosts))


@dataclass(frozen=True, slots=True)
class Tally:
    """The hosts that count, split by whether they have the version."""

    required: int
    reached: list[HostState]
    stragglers: list[HostState]
    left_out: Mapping[bytes, str] = field(default_factory=dict)
    """The stragglers that the quorum does not wait for, by node, with the reason."""

    @property
    def met(self) -> bool:
        """Whether enough hosts have the version."""
        return len(self.reached) >= self.required


class AwaitedRouters:
    """Chooses the routers that must reach a stream's hosts.

    One that reaches nothing while another works gets ROUTER_START_S to start. After that, it is taken to be cut off.
    """

    def __init__(self) -> None:
        self._since_s: dict[str, dict[bytes, float]] = {}

    def of(self, stream: str, routers: Sequence[RouterState], now_s: float) -> Sequence[RouterState]:
        """Return those of the online `routers` that a barrier waits for."""
        before = self._since_s.pop(stream, {})
        idle = {each.node: before.get(each.node, now_s) for each in routers if not each.reached}
        if len(idle) in (0, len(routers)):
            return routers
        self._since_s[stream] = idle
        return [each for each in routers if now_s < idle.get(each.node, now_s) + ROUTER_START_S]


class Arrivals:
    """Remembers when the first host got each version that a stream's barriers have waited for."""

    def __init__(self) -> None:
        self._firsts: deque[tuple[Order, float]] = deque(maxlen=256)

    def note(self, version: Order, now_s: float) -> None:
        """Record that a host has a published version."""
        if not self._firsts or version > self._firsts[-1][0]:
            self._firsts.append((version, now_s))

    def trailing_s(self, has: Order | None, now_s: float) -> float:
        """Return how long other hosts have had a version later than `has`. With None, use the latest version.

        This spans barriers, so that a host that is stuck delays only the first of them.
        """
        at = len(self._firsts) - 1 if has is None else bisect(self._firsts, (has, math.inf))
        return now_s - self._firsts[at][1] if 0 <= at < len(self._firsts) else 0.0


def counts(host: HostState, until: Until) -> bool:
    """Return whether a barrier waits for this host. A publisher counts only if it also runs an engine."""
    roles = (Role.ROLLOUT,) if until == "serving" else (Role.ROLLOUT, Role.WORKER)
    return host.online and host.held_at is None and (host.report.role in roles or bool(host.report.gateways))


def tally(
    hosts: Iterable[HostState],
    target: Order,
    quorum: Quorum,
    until: Until,
    routers: Sequence[RouterState] = (),
    *,
    arrivals: Arrivals | None = None,
    now_s: float = 0.0,
) -> Tally:
    """Compare the hosts with `target`, or a later version. A host serves only if all `routers` reach its gateways.

    Pass `arrivals` only if `target` is published. The call updates it, and without it no host is overdue.
    """
    reached: list[HostState] = []
    stragglers: list[HostState] = []
    for host in hosts:
        if counts(host, until):
            is_there = (has := _version(host, until)) is not None and has >= target
            if is_there and until == "serving":
                is_there = all(each.reaches(host.node, one.url) for each in routers for one in host.report.gateways)
            (reached if is_there else stragglers).append(host)
    if reached and arrivals:
        arrivals.note(target, now_s)
    left_out = {}
    if reached and stragglers and quorum.spares_unfit:
        patience_s = max(PATIENCE_S, 2 * median(map(_update_s, reached)))
        for host in stragglers:
            trailing_s = arrivals.trailing_s(_version(host, until), now_s) if arrivals else 0.0
            if why := _hindrance(host, target, until):
                left_out[host.node] = why
            elif trailing_s > max(patience_s, min(2 * _update_s(host), _OWN_PACE_LIMIT_S)):
                left_out[host.node] = f"it has been behind the other hosts for {trailing_s:.0f} s"
    return Tally(quorum.of(len(reached) + len(stragglers) - len(left_out)), reached, stragglers, left_out)


def _version(host: HostState, until: Until) -> Order | None:
    if host.source is Source.PENDING:
        return None
    return host.serving if until == "serving" else host.report.committed


def _hindrance(host: HostState, target: Order, until: Until) -> str:
    """Return the reported problem that keeps a straggler from reaching `target`, or ""."""
    if until == "committed" or host.source is Source.PENDING:
        return host.report.problem
    if problem := next(filter(None, [host.report.problem, *(each.problem for each in host.report.gateways)]), ""):
        return problem
    if host.serving is None:
        return "it serves no version" if host.report.gateways else "it has no gateway"
    return "a router cannot reach it" if host.serving >= target else ""


def _update_s(host: HostState) -> float:
    """Return how long a host's last update took, from the announcement until its engines served it."""
    load_ms = max((each.load_ms or 0 for each in host.report.gateways), default=0)
    return ((host.report.download_ms or 0) + (host.report.rebuild_ms or 0) + load_ms) / 1000


def recheck_s(hosts: int) -> float:
    """Return the shortest pause between two tallies, so that a burst of reports does not cost quadratic time."""
    return hosts * 50e-6
