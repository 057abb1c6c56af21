"""Decide when an engine may do a long reload, or restart for a new setup, which is a model's config and tokenizer.

There is no coordinator. Every engine states its phase in its node's record, and each one decides for itself from all
records: one engine tries the setup first, and then a share of them restarts at a time, in the order of their IDs.
Reloads count towards the same limit, and need no first try.

An engine decides only after its own request for a turn has had time to reach the others, and theirs to reach it. Two
that want the same turn therefore see each other. Others' records can delay a turn or bring it forward, but cause no
restart, and every delay is limited by the deciding engine's own clock.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from ..ids import short
from ..text import shorten
from ..wire.manifest import MAX_CAUSE, EngineState, Phase, Reload
from ..wire.reports import Order

SETTLE_S: Final = 2.0
"""Time for a record to reach all nodes and another to return, besides the delays with which nodes sign them."""
GONE_S: Final = 30.0
"""How long a node's engines count after they have vanished, which they also do when a daemon restarts."""
IDLE_S: Final = 30.0
"""How long a free turn is reserved for each engine that is ahead in the queue and does not take it."""
STOP_S: Final = 3600.0
"""How long one host's failed restart blocks the other engines. Each further failure doubles that time."""
_FAILURES_PER_SUCCESS: Final = 2
"""One successful restart outweighs this many failed hosts. It cannot outweigh all, because it may be a false report."""
RETRY_S: Final = 600.0
"""An engine's wait after its second failure with one setup. Each further failure doubles it."""

LONG_S: Final = 30.0
"""A reload that is shorter than this many seconds needs no turn."""
UNUSED_S: Final = 30.0
_UNUSED_SHARE: Final = 0.25
"""An engine stops waiting for a turn once it has been idle for both UNUSED_S and this share of its reload time."""
_TURN_LOADS: Final = 3
"""A turn may last this many load times, because it also prepares the files and waits for requests."""
_LOAD_BYTES_PER_S: Final = 1e9
_START_SHARE: Final = 0.25
"""A guess at how much of a start is the load. The rest imports, compiles and captures graphs."""

Fleet = Mapping[bytes, Sequence[EngineState]]
"""The engines of one stream, by their online nodes."""


@dataclass(frozen=True, slots=True)
class TurnLimits:
    """The share of the engines that may restart at a time, and how long one engine's turn may last."""

    percent: int
    restart_s: float

    def wave(self, engines: int) -> int:
        """Return how many of `engines` may restart at a time."""
        return max(engines * self.percent // 100, 1)


class _Queue:
    """One engine's wait for one turn, from `now_s` on. Call `delay` about once a second."""

    def __init__(self, limits: TurnLimits, now_s: float) -> None:
        self._limits = limits
        self._began_s = self._last_s = now_s
        self._seen: dict[bytes, tuple[float, Sequence[EngineState]]] = {}
        self._restarted_s: defaultdict[bytes, float] = defaultdict(float)
        """The total time for which each node's engines have held turns."""
        self._idle_s = 0.0
        """How long a turn has been available since an engine last took one."""
        self._was_free = False

    def _tick(self, now_s: float) -> float:
        """Return the time since the last call."""
        elapsed_s, self._last_s = now_s - self._last_s, now_s
        self._idle_s += elapsed_s if self._was_free else 0.0
        self._was_free = False
        return elapsed_s

    def _others(self, own: EngineState, fleet: Fleet, now_s: float) -> list[tuple[bytes, EngineState]]:
        self._seen = {node: last for node, last in self._seen.items() if now_s < last[0] + GONE_S}
        self._seen.update((node, (now_s, engines)) for node, engines in fleet.items() if engines)
        return [(node, each) for node, (_, engines) in self._seen.items() for each in engines if each.id != own.id]

    def _count_restarting(
        self, others: Sequence[tuple[bytes, EngineState]], elapsed_s: float, *, is_proven: bool
    ) -> int:
        """Count the restarting and reloading engines of the nodes that have not used up their time.

        The time budget is per node, because a node can invent engine IDs. It covers one restart until the setup is
        known to work, and then one for each of the node's engines.
        """
        nodes = [node for node, each in others if _has_place(each)]
        for node in nodes:
            self._restarted_s[node] += elapsed_s
        turns = {node: len(self._seen[node][1]) if is_proven else 1 for node in nodes}
        return sum(self._restarted_s[node] < self._limits.restart_s * turns[node] for node in nodes)


class TurnQueue(_Queue):
    """One engine's wait for its turn to restart."""

    def __init__(self, limits: TurnLimits, now_s: float) -> None:
        super().__init__(limits, now_s)
        self._setup = ""
        self._stopped_s = 0.0
        self._most_begun = 0

    def delay(self, own: EngineState, fleet: Fleet, lag_s: float, now_s: float) -> str:
        """Return what the engine `own` waits for, or "" if it may restart. `lag_s` is how late nodes sign a change."""
        elapsed_s = self._tick(now_s)
        if own.setup != self._setup:
            self._setup, self._stopped_s, self._idle_s, self._most_begun = own.setup, 0.0, 0.0, 0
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


class ReloadQueue(_Queue):
    """The wait for a reload of about `load_s` seconds. The oldest version goes first, so that no engine starves."""

    def __init__(self, limits: TurnLimits, load_s: float, now_s: float) -> None:
        super().__init__(TurnLimits(max(limits.percent, 1), max(limits.restart_s, _TURN_LOADS * load_s)), now_s)
        self.load_s = load_s
        self.is_covered = False
        """Whether another engine was serving at the last call of `delay`."""
        self._used_s = now_s
        self._admitted = 0
        self._ahead = 0

    def note_requests(self, admitted: int, running: int, now_s: float) -> None:
        """Note how many requests the engine has had, and how many it has now."""
        if running or admitted != self._admitted:
            self._admitted, self._used_s = admitted, now_s

    def is_in_demand(self, asking: int, running: int, now_s: float) -> bool:
        """Return whether more requests wait for a newer version than are running on the old one.

        One waiting request is not enough for an engine that was used recently, because a router retries it on each
        engine.
        """
        return asking > max(running, now_s < self._used_s + UNUSED_S)

    def delay(self, own: EngineState, fleet: Fleet, lag_s: float, now_s: float) -> str:
        """Return what the engine `own` waits for, or "" if it may reload. `lag_s` is how late nodes sign a change."""
        elapsed_s = self._tick(now_s)
        others = [(node, each) for node, each in self._others(own, fleet, now_s) if each.reload or _has_place(each)]
        self.is_covered = not all(_has_place(each) for _, each in others)
        wave = self._limits.wave(_credible_count(others) if len(self._seen) > 1 else len(others) + 1)
        is_overdue = now_s >= self._began_s + math.ceil(100 / self._limits.percent) * self._limits.restart_s
        is_unused = now_s >= self._used_s + max(UNUSED_S, _UNUSED_SHARE * self.load_s)
        if not others or is_overdue or is_unused or _is_from_old_daemon(own, fleet):
            return ""
        busy = self._count_restarting(others, elapsed_s, is_proven=True)
        place = own.serves, own.id
        ahead = sum(  # restarts come first, because their queue does not look at this one
            each.phase is Phase.WAITING or (each.reload is Reload.WAITING and (each.serves, each.id) < place)
            for _, each in others
        )
        if ahead < self._ahead:
            self._idle_s = 0.0
        self._ahead = ahead
        ahead -= max(sum(each.phase is Phase.WAITING for _, each in others) - wave, 0)  # restarts may all be stalled
        self._was_free = busy < wave and now_s >= self._began_s + SETTLE_S + 2 * lag_s
        is_next = ahead < wave - busy + self._idle_s // (IDLE_S + 2 * lag_s)
        return "" if self._was_free and is_next else "waits for its turn"


def _credible_count(others: Sequence[tuple[bytes, EngineState]]) -> int:
    """Count `others` plus this engine. A node may invent engines, so the top count is capped at the second plus one."""
    *rest, most = sorted([0, 1, *Counter(node for node, _ in others).values()])
    return sum(rest) + min(most, rest[-1] + 1)


def _is_from_old_daemon(own: EngineState, fleet: Fleet) -> bool:
    """Whether the list comes from a 0.3.0 daemon, which reports engines but neither reloads nor barriers."""
    engines = [each for listed in fleet.values() for each in listed]
    return any(each.id == own.id for each in engines) and not any(each.reload for each in engines)


def _has_place(engine: EngineState) -> bool:
    return engine.phase is Phase.RESTARTING or engine.reload in {Reload.BEGUN, Reload.ASIDE}


class ReloadTimes:
    """Predicts for how long a reload stops one engine. A `share` is the part of the model that it reads."""

    def __init__(self) -> None:
        self._whole_s: float | None = None
        self._part = 0.0, 0.0
        """The share of the model and the duration of the last partial reload."""

    def measured(self, share: float, load_s: float) -> None:
        """Note how long an update has stopped the engine."""
        if share >= 1:
            self._whole_s = load_s
        elif share:
            self._part = share, load_s

    def expected_s(self, share: float, size_bytes: int, start_s: float) -> float:
        """Return the duration of the last such reload, or else an estimate. `start_s` is a start's duration, or 0."""
        if share == self._part[0]:
            return self._part[1]
        guess_s = max(size_bytes / _LOAD_BYTES_PER_S, _START_SHARE * start_s)
        return share * (guess_s if self._whole_s is None else self._whole_s)


@dataclass(frozen=True, slots=True)
class Restart:
    """The newest version that needs a restart, the digest of its setup, and what it changes."""

    order: Order
    manifest: str
    setup: str
    change: str


@dataclass(frozen=True, slots=True)
class _Failure:
    restart: Restart
    cause: str
    count: int
    at_s: float


class Restarts:
    """Tracks the restart that one engine needs, and the outcome of its last restart.

    `refusal` returns why the engine did not start on a restart's version or a later one, or "".
    """

    def __init__(self, refusal: Callable[[Restart], str]) -> None:
        self.needed: Restart | None = None
        self._refusal = refusal
        self._setup = ""
        """The setup digest of the last engine that started."""
        self._unconfirmed: Restart | None = None
        """The restart for which that engine started, until its weights are confirmed. That may take a reload."""
        self._failure: _Failure | None = None

    def need(self, restart: Restart) -> None:
        """Note that a version needs a restart."""
        if self.needed is None or restart.order > self.needed.order:
            self.needed = restart

    def started(self, order: Order, setup: str, now_s: float) -> None:
        """Note how a restart has ended. An engine that starts on an older version than was needed has fallen back."""
        tried = self.needed or self._unconfirmed
        if tried and order < tried.order:
            self._fail(tried, self._refusal(tried) or "the engine did not start", now_s)
            tried = None
        self.needed, self._unconfirmed, self._setup = None, tried, setup

    def confirmed(self, order: Order) -> None:
        """Note which version the engine holds. A later one than was needed makes the restart needless."""
        self._unconfirmed = None
        if self._failure and self._failure.restart.setup == self._setup:
            self._failure = None
        if self.needed and order > self.needed.order:
            self.needed = None

    def state(self, stream: str, name: str, now_s: float, *, is_down: bool, is_suspended: bool) -> EngineState:
        """Return the restart state that the engine with the ID `name` announces to the other nodes."""
        needed, phase = self.needed or self._unconfirmed, Phase.RUNNING
        if needed and (is_down or not self.needed):
            phase = Phase.RESTARTING
            if cause := self._refusal(needed):
                self._fail(needed, cause, now_s)
        elif needed and not (is_suspended or self.back_off(now_s)):
            phase = Phase.WAITING
        setup = needed.setup if needed and phase is not Phase.RUNNING else self._setup
        failed, cause = (self._failure.restart.setup, self._failure.cause) if self._failure else ("", "")
        return EngineState(stream, name, phase, setup, failed, cause)

    def back_off(self, now_s: float) -> str:
        """Return the cause of the last failed restart while its back-off lasts, or "".

        A later version may fix the failure, so the first one is tried at once. Trying every version would keep the
        engine down.
        """
        if (last := self._failure) is None or self.needed is None or last.restart.setup != self.needed.setup:
            return ""
        doublings = last.count - (self.needed.order > last.restart.order)
        return last.cause if doublings > 0 and now_s < last.at_s + RETRY_S * 2 ** (doublings - 1) else ""

    def _fail(self, restart: Restart, cause: str, now_s: float) -> None:
        last = self._failure if self._failure and self._failure.restart.setup == restart.setup else None
        count = (last.count + (last.restart is not restart)) if last else 1
        text = "".join(each if each.isprintable() else " " for each in shorten(cause, MAX_CAUSE))
        self._failure = _Failure(restart, text, count, now_s)
