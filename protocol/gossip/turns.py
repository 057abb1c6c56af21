"""Decide when an engine may restart for a new setup, which is a model's config and tokenizer.

There is no coordinator. Every engine states its phase in its node's record, and each one decides for itself from all
records: one engine tries the setup first, and then a share of them restarts at a time, in the order of their IDs.

An engine decides only after its own wish has had time to reach the others, and theirs to reach it. Two that want the
same place therefore see each other. Others' records can delay a turn or bring it forward, but cause no restart, and
every delay is limited by the deciding engine's own clock.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from ..ids import short
from ..wire.manifest import EngineState, Phase

SETTLE_S: Final = 2.0
"""Time for a record to reach all nodes and another to return, besides the delays with which nodes sign them."""
GONE_S: Final = 30.0
"""How long a node's engines count after they have vanished, which they also do when a daemon restarts."""
IDLE_S: Final = 30.0
"""How long a free place is kept for each engine that is ahead and does not take it."""
STOP_S: Final = 3600.0
"""How long one host's failure stops the others. Each further one doubles the time until the next engine tries."""
_FAILURES_PER_SUCCESS: Final = 2
"""A success outweighs so many broken hosts. It cannot outweigh all, because it may be a lie."""

Fleet = Mapping[bytes, Sequence[EngineState]]
"""The engines of one stream, by their online nodes."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The share of the engines that restart at a time, and how long one of them may keep its place."""

    percent: int
    restart_s: float

    def wave(self, engines: int) -> int:
        """Return how many of `engines` may restart at a time."""
        return max(engines * self.percent // 100, 1)


class TurnQueue:
    """One engine's wait for one turn, from `now_s` on. Call `delay` about once a second."""

    def __init__(self, limits: Limits, now_s: float) -> None:
        self._limits = limits
        self._began_s = self._last_s = now_s
        self._seen: dict[bytes, tuple[float, Sequence[EngineState]]] = {}
        self._restarted_s: defaultdict[bytes, float] = defaultdict(float)
        """For how long each node's engines have been restarting, added up."""
        self._setup = ""
        self._stopped_s = 0.0
        self._idle_s = 0.0
        """For how long a place has been free since an engine last took one."""
        self._was_free = False
        self._most_begun = 0

    def delay(self, own: EngineState, fleet: Fleet, lag_s: float, now_s: float) -> str:
        """Return what the engine `own` waits for, or "" if it may restart. `lag_s` is how late nodes sign a change."""
        elapsed_s, self._last_s = now_s - self._last_s, now_s
        if own.setup != self._setup:
            self._setup, self._stopped_s, self._idle_s, self._most_begun = own.setup, 0.0, 0.0, 0
        self._idle_s += elapsed_s if self._was_free else 0.0
        self._was_free = False
        others = self._others(own, fleet, now_s)
        if not others:
            return ""
        succeeded = {node for node, each in others if each.phase is Phase.RUNNING and each.setup == own.setup}
        failed = [(node, each) for node, each in others if each.failed == own.setup]
        excess = len({node for node, _ in failed}) - _FAILURES_PER_SUCCESS * len(succeeded)
        is_proven = bool(succeeded) and excess <= 0
        restarting = self._count_restarting(others, elapsed_s, is_proven=is_proven)
        waiting = "waits for its turn" if succeeded else "waits until one engine has tried it"
        if excess > 0 and own.failed != own.setup:  # an engine that has failed already risks nothing more
            node, first = max(failed, key=lambda each: bool(each[1].cause))
            waiting = f"that failed on node {short(node)}" + (f": {first.cause}" if first.cause else "")
            self._stopped_s += elapsed_s
            if self._stopped_s < STOP_S * (2 ** min(excess, 32) - 1):
                return waiting
        free = (self._limits.wave(len(others) + 1) if is_proven else 1) - restarting
        if free <= 0 or now_s < self._began_s + SETTLE_S + 2 * lag_s:
            return waiting
        self._was_free = True
        begun = sum(each.phase is not Phase.WAITING and own.setup in {each.setup, each.failed} for _, each in others)
        if begun > self._most_begun:
            self._most_begun, self._idle_s = begun, 0.0
        place = own.failed != own.setup, own.id
        ahead = sum(each.phase is Phase.WAITING and (each.failed != each.setup, each.id) < place for _, each in others)
        return "" if ahead < free + self._idle_s // (IDLE_S + 2 * lag_s) else waiting

    def _others(self, own: EngineState, fleet: Fleet, now_s: float) -> list[tuple[bytes, EngineState]]:
        self._seen = {node: last for node, last in self._seen.items() if now_s < last[0] + GONE_S}
        self._seen.update((node, (now_s, engines)) for node, engines in fleet.items() if engines)
        return [(node, each) for node, (_, engines) in self._seen.items() for each in engines if each.id != own.id]

    def _count_restarting(
        self, others: Sequence[tuple[bytes, EngineState]], elapsed_s: float, *, is_proven: bool
    ) -> int:
        """Count the restarting engines of the nodes that have time left.

        Time is per node, because IDs are free. A node has that of all its engines only once the setup is proven.
        """
        nodes = [node for node, each in others if each.phase is Phase.RESTARTING]
        for node in nodes:
            self._restarted_s[node] += elapsed_s
        turns = {node: len(self._seen[node][1]) if is_proven else 1 for node in nodes}
        return sum(self._restarted_s[node] < self._limits.restart_s * turns[node] for node in nodes)
