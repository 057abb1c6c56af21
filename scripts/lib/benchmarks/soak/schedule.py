"""Draw a repeatable schedule of faults from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

_PROCESS: Final = ("SIGTERM", "kill -9", "freeze", "restart")
_LINK: Final = ("reset", "refuse", "black hole", "slow", "cut")
WAYS: Final = {
    "engine": (*_PROCESS, "answers 500", "fails /health", "hangs", "other weights", "deadly request"),
    "gateway": _PROCESS,
    "host's daemon": (*_PROCESS, "copied home"),
    "head's daemon": _PROCESS,
    "route": _PROCESS,
    "HAProxy": _PROCESS,
    "trainer": _PROCESS,
    "client to router": _LINK,
    "router to daemon": _LINK,
    "router to gateway": _LINK,
    "tunnel": _LINK,
    "peer links": _LINK,
    "gateway to engine": _LINK,
    "gateway to daemon": _LINK,
}
"""How each process and each connection can fail."""

_SHARED: Final = {"head's daemon", "route", "HAProxy", "trainer", "client to router", "router to daemon"}
_INSTANT: Final = {"restart", "reset", "other weights", "deadly request"}
_PER_ROUND: Final = 4
_SPREAD_S: Final = 4.0
_SHORT_S: Final = (1.0, 8.0)
_LONG_S: Final = (26.0, 45.0)
"""Beyond a tunnel's limit on silence and the gateway's stall limit."""
_LONG_SHARE: Final = 0.15


@dataclass(frozen=True)
class Fault:
    """One fault. It begins `at_s` into its round, or in the trainer's next pause after that if `in_pause` is set.

    `host` is None if the fleet has only one such target, or if the router picks it.
    """

    target: str
    way: str
    host: int | None
    at_s: float
    for_s: float
    in_pause: bool

    def __str__(self) -> str:
        where = "" if self.host is None else f" of host{self.host}"
        length = f" for {self.for_s:g} s" if self.for_s else ""
        return f"at {self.at_s:g} s{', in a pause' * self.in_pause}: {self.target}{where}, {self.way}{length}"


def dials_out(host: int) -> bool:
    """Return whether a host accepts no connections."""
    return host % 2 == 1


def draw(seed: int, hosts: int) -> dict[int, list[Fault]]:
    """Return rounds of overlapping faults, numbered from 1. Every pair of a target and a way occurs once."""
    chance = random.Random(seed)  # noqa: S311 -- a repeatable schedule
    pairs = [(target, way) for target, ways in WAYS.items() for way in ways]
    chance.shuffle(pairs)
    faults = [_fault(chance, target, way, hosts) for target, way in pairs]
    rounds = (faults[first : first + _PER_ROUND] for first in range(0, len(faults), _PER_ROUND))
    return {number: sorted(each, key=lambda fault: fault.at_s) for number, each in enumerate(rounds, 1)}


def _fault(chance: random.Random, target: str, way: str, hosts: int) -> Fault:
    host: int | None
    if target in _SHARED or way == "deadly request":
        host = None
    elif target == "router to gateway":
        host = chance.choice([each for each in range(hosts) if not dials_out(each)])
    elif target == "tunnel" or way == "copied home":
        host = chance.choice([each for each in range(hosts) if dials_out(each)])
    else:
        host = chance.randrange(hosts)
    for_s = 0.0 if way in _INSTANT else chance.uniform(*(_LONG_S if chance.random() < _LONG_SHARE else _SHORT_S))
    return Fault(target, way, host, round(chance.uniform(0, _SPREAD_S), 1), round(for_s, 1), chance.random() < 0.5)
