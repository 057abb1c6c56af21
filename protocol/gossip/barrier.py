"""Decide whether enough hosts have committed or serve a version."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Final, Literal, Self

from ..wire.reports import Order, Role
from .fleet_table import HostState, RouterState, Source

Until = Literal["committed", "serving"]
ROUTER_START_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Quorum:
    """At least `count` hosts, and at least `share` of the online hosts."""

    count: int = 1
    share: Fraction = Fraction(0)
    spares_one: bool = False
    """Whether the share leaves out one host that is out of service. In a small fleet it would round up to all hosts."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse "all", "most", "90%" or "12". Raises ValueError."""
        word = text.strip().lower()
        if word == "all":
            return cls(share=Fraction(1))
        if word == "most":
            return cls(share=Fraction(9, 10), spares_one=True)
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

    @property
    def met(self) -> bool:
        """Whether the barrier opens."""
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


def counts(host: HostState, until: Until) -> bool:
    """Return whether a barrier waits for this host. A publisher counts only if it also runs an engine."""
    roles = (Role.ROLLOUT,) if until == "serving" else (Role.ROLLOUT, Role.WORKER)
    return host.online and host.held_at is None and (host.report.role in roles or bool(host.report.gateways))


def tally(
    hosts: Iterable[HostState], target: Order, quorum: Quorum, until: Until, routers: Sequence[RouterState] = ()
) -> Tally:
    """Compare the hosts with `target`, or a later version. A host serves only if all `routers` reach its gateways."""
    reached: list[HostState] = []
    stragglers: list[HostState] = []
    is_one_out = False
    for host in hosts:
        if counts(host, until):
            has = host.serving if until == "serving" else host.report.committed
            is_known = host.source is not Source.PENDING
            is_there = is_known and has is not None and has >= target
            is_one_out |= until == "serving" and is_known and has is None
            if is_there and until == "serving":
                is_there = all(each.reaches(host.node, one.url) for each in routers for one in host.report.gateways)
                is_one_out |= not is_there
            (reached if is_there else stragglers).append(host)
    total = len(reached) + len(stragglers)
    return Tally(quorum.of(total - (quorum.spares_one and is_one_out)), reached, stragglers)


def recheck_s(hosts: int) -> float:
    """Return the shortest pause between two tallies, so that a burst of reports does not cost quadratic time."""
    return hosts * 50e-6
