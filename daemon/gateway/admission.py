"""Admit requests to the engine and record the version that each one started with.

An update first drains the requests that conflict with it, while others still enter. It then closes the gate, and the
served version changes before the gate reopens. Everything runs on one event loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from .constraint import Constraint
from .errors import EngineUnavailableError, GatewayError, GatewayStoppingError, UpdatePendingError
from .version_policy import Applied, Order

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

PARTIAL_S: Final = 2.5
"""How long the engine gets to end a preempted request. It must fit between a grace period and the platform's kill."""
_LABELS: Final = 4096
"""More versions than any request runs through."""


class Drain(Enum):
    """Which requests an update waits for."""

    BROKEN = auto()
    """Requests that the new version would break."""
    STREAM = auto()
    """Every request that uses the weights which are replaced."""
    ALL = auto()


Patience = Callable[[Constraint, Applied | None], float]


@dataclass(eq=False, slots=True)
class Admission:
    """A running request, with its stream, constraint and starting version."""

    stream: str
    constraint: Constraint
    start: Applied | None
    task: asyncio.Task[object]
    cut: GatewayError | None = field(default=None)
    """Why the gate cancelled the request's task, when it did."""
    wants_partial: bool = False
    """Whether its client continues a generation that ends with the finish reason `abort`."""
    preempted: GatewayError | None = None
    """Why the engine is told to abort it, and its error if that returns nothing."""
    engine_ids: Callable[[], list[str]] = list
    """Returns the IDs by which the engine can abort it."""


@dataclass(eq=False, slots=True)
class Update:
    """The update of `stream` to `order` that is draining requests, or has closed the gate."""

    stream: str
    order: Order
    drain: Drain
    drain_s: float
    began_s: float = field(default_factory=time.monotonic)
    draining: bool = True
    closed_s: float = 0.0
    load_s: float = math.inf
    """The load's time limit."""

    def waits_for(self, stream: str, constraint: Constraint) -> bool:
        """Return whether such a request must end before the weights change."""
        if self.drain is Drain.ALL:
            return True
        return stream == self.stream and (self.drain is Drain.STREAM or self.breaks(stream, constraint))

    def breaks(self, stream: str, constraint: Constraint) -> bool:
        """Return whether the new version violates a request's constraint."""
        return stream == self.stream and not constraint.satisfied_by(self.order[1])


class AdmissionGate:
    """Tracks running requests and served versions. Only the updater changes the versions."""

    def __init__(self) -> None:
        self._applied: dict[str, Applied] = {}
        self._inside: set[Admission] = set()
        self._waiting: list[tuple[str, Constraint]] = []
        self._labels: dict[tuple[str, int], str] = {}
        self._holds = 0
        self._blocked = ""
        self._changed = asyncio.Event()
        self.update: Update | None = None
        self.stopping = False
        self.restarting = False
        """Whether the gate is blocked for a start of the engine, for which requests may wait. Opening it ends that."""
        self.unsalted = False
        """Whether the engine may have cached a prefix without a version key since the last flush."""
        self.wanted = asyncio.Event()
        """Set when a request begins to wait for other weights than are applied."""
        self.preempting = asyncio.Event()
        """Set when a request is preempted, and has to be aborted in the engine."""

    def applied(self, stream: str) -> Applied | None:
        """The weights of a stream that the engine has confirmed."""
        return self._applied.get(stream)

    def all_applied(self) -> list[Applied]:
        """Every stream's weights in the engine, in a fixed order."""
        return [self._applied[stream] for stream in sorted(self._applied)]

    def label(self, stream: str, version: int) -> str:
        """Return the label of a version that the engine has served recently, or ""."""
        return self._labels.get((stream, version), "")

    @property
    def running(self) -> tuple[Admission, ...]:
        """The requests inside."""
        return tuple(self._inside)

    @property
    def active(self) -> int:
        """Requests inside."""
        return len(self._inside)

    @property
    def blocked(self) -> str:
        """Why nobody is let in, or ""."""
        return self._blocked

    @property
    def delay(self) -> str:
        """What the current update is doing, or ""."""
        if (update := self.update) is None:
            return ""
        what = f"the update of {update.stream} to version {update.order[1]}"
        if not update.draining:
            return f"{what} is being loaded"
        left_s = max(0.0, update.began_s + update.drain_s - time.monotonic())
        return f"{what} waits for {len(self._conflicting(update))} running request(s), for at most {left_s:.0f} s more"

    def waiting(self, stream: str) -> list[Constraint]:
        """What requests wait for that the applied weights do not give."""
        return [constraint for name, constraint in self._waiting if name == stream]

    def changes(self) -> asyncio.Event:
        """Return an event that is set at the next change."""
        return self._changed

    def changed(self) -> None:
        """Wake the waiting requests."""
        self._changed.set()
        self._changed = asyncio.Event()

    # -- entering -------------------------------------------------------------------------------------------

    async def enter(self, stream: str, constraint: Constraint, patience: Patience, *, attempts: int = 1) -> Admission:
        """Enter as soon as the weights of `stream` satisfy the constraint, within the patience for it, in seconds.

        Raises TimeoutError when they do not in time, EngineUnavailableError when the weights are unknown,
        GatewayStoppingError, or UpdatePendingError. `attempts` is how many times a router tries the request.
        """
        arrived_s = time.monotonic()
        with self._queued(stream, constraint) as queue:
            while True:
                if self.stopping:
                    raise GatewayStoppingError("the gateway is stopping")
                if self._blocked:
                    left_s = arrived_s + self._blocked_limit_s(constraint, patience, attempts) - time.monotonic()
                    if left_s <= 0:
                        raise EngineUnavailableError(self._blocked, remedy="try again" if self.restarting else None)
                    await self._wait(left_s)
                    continue
                if self._holds:
                    await self._wait(None)
                    arrived_s = time.monotonic()  # a hold does not use up the request's patience
                    continue
                applied, update = self._applied.get(stream), self.update
                is_held = False
                if not (constraint.is_empty or (applied is not None and constraint.satisfied_by(applied.version))):
                    queue()
                    limit_s = patience(constraint, applied)
                elif update is None or (update.draining and not update.waits_for(stream, constraint)):
                    return self._admit(stream, constraint, applied)
                elif update.breaks(stream, constraint):
                    limit_s = patience(constraint, Applied(*update.order, ""))
                else:
                    limit_s, is_held = _hold_limit_s(update, constraint, attempts, arrived_s), True
                left_s = arrived_s + limit_s - time.monotonic()
                if left_s <= 0:
                    raise UpdatePendingError(self.delay) if is_held else TimeoutError
                await self._wait(None if left_s == math.inf else left_s)

    def _blocked_limit_s(self, constraint: Constraint, patience: Patience, attempts: int) -> float:
        """Only a start is waited for. A request that names neither a version nor a time is better off elsewhere."""
        if not self.restarting:
            return 0.0
        return (constraint.wait_s or 0.0) / attempts if constraint.is_empty else patience(constraint, None)

    def leave(self, admission: Admission) -> None:
        """The request has ended, here and in the engine."""
        self._inside.discard(admission)
        is_awaited = self.update is not None and self.update.waits_for(admission.stream, admission.constraint)
        if is_awaited or ((self._holds or self.stopping or self._blocked) and not self._inside):
            self.changed()

    def stop(self) -> None:
        """Refuse new and waiting requests for good, and abandon an update that is still draining."""
        self.stopping = True
        self.changed()

    async def until_empty(self, *, updates: bool = False) -> None:
        """After `stop` or `block`, wait until no request is inside and, with `updates`, no update runs."""
        while self._inside or (updates and self.update):
            await self._wait(None)

    async def drain(self, timeout_s: float) -> None:
        """While the gate is blocked for a restart, wait for the running requests, and then preempt the rest."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.until_empty(), timeout_s)
        self.preempt(self.running, EngineUnavailableError(self._blocked or "the engine is restarting"))
        with suppress(TimeoutError):
            await asyncio.wait_for(self.until_empty(), PARTIAL_S)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Make new requests wait, without a timeout. Updates go on. `changes` tells when the last request has left."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1
            self.changed()

    def _admit(self, stream: str, constraint: Constraint, applied: Applied | None) -> Admission:
        task = asyncio.current_task()
        assert task is not None
        admission = Admission(stream, constraint, applied, task)
        self._inside.add(admission)
        return admission

    @contextmanager
    def _queued(self, stream: str, constraint: Constraint) -> Iterator[Callable[[], None]]:
        """Gives what enters the constraint among the waiting ones, once; it leaves with the context."""
        entry = (stream, constraint)
        queued = False

        def queue() -> None:
            nonlocal queued
            if not queued:
                queued = True
                self._waiting.append(entry)
                self.wanted.set()

        try:
            yield queue
        finally:
            if queued:
                self._waiting.remove(entry)

    async def _wait(self, timeout_s: float | None) -> None:
        changed = self._changed
        try:
            async with asyncio.timeout(timeout_s):
                await changed.wait()
        except TimeoutError:
            pass

    # -- moving ---------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def closed(
        self, stream: str, order: Order, drain: Drain, *, drain_s: float, cut: GatewayError, load_s: float = math.inf
    ) -> AsyncIterator[None]:
        """Wait for the requests that `drain` selects, then close the gate for an update of `stream` to `order`.

        Requests still running after `drain_s` seconds are preempted with the error `cut`. Raises GatewayStoppingError.
        """
        assert self.update is None, "one move at a time"
        try:
            update = await self._drain(Update(stream, order, drain, drain_s), cut)
            if self.unsalted:  # one that entered meanwhile may have made a flush necessary
                update = await self._drain(Update(stream, order, Drain.ALL, drain_s), cut)
            update.draining, update.load_s, update.closed_s = False, load_s, time.monotonic()
            yield
        finally:
            self.update = None
            self.changed()

    def must_drain(self, stream: str, order: Order, drain: Drain) -> bool:
        """Return whether such an update would wait for a running request."""
        return bool(self._conflicting(Update(stream, order, drain, 0.0)))

    def _conflicting(self, update: Update) -> list[Admission]:
        return [each for each in self._inside if update.waits_for(each.stream, each.constraint)]

    async def _drain(self, update: Update, cut: GatewayError) -> Update:
        self.update = update
        while not self.stopping:
            if not (inside := self._conflicting(update)):
                return update
            left_s = update.began_s + update.drain_s - time.monotonic()
            if left_s <= 0:
                self.preempt(inside, cut)
            await self._wait(left_s if left_s > 0 else None)  # a cancelled request leaves by itself
        raise GatewayStoppingError("the gateway is stopping")

    def preempt(self, those: Iterable[Admission], why: GatewayError) -> None:
        """End requests whose tokens are sound. Those that want a partial result get PARTIAL_S before they are cut."""
        partial = []
        for each in those:
            if not each.wants_partial:
                self.cut([each], why)
            elif each.preempted is None:
                each.preempted = why
                partial.append(each)
        if partial:
            self.preempting.set()
            loop = asyncio.get_running_loop()
            loop.call_later(PARTIAL_S, lambda: self.cut([each for each in partial if each in self._inside], why))

    def cut_all(self, why: GatewayError) -> None:
        """Cancel every running request, because its version can no longer be guaranteed."""
        self.cut(list(self._inside), why)

    def cut(self, those: list[Admission], why: GatewayError) -> None:
        """Cancel these requests, which then answer with the error `why`."""
        for each in those:
            if each.cut is None:
                each.cut = why
                each.task.cancel()

    def apply(self, stream: str, applied: Applied) -> None:
        """The engine has confirmed these weights."""
        self._applied[stream] = applied
        self._labels.pop((stream, applied.version), None)
        self._labels[stream, applied.version] = applied.label
        if len(self._labels) > _LABELS:
            del self._labels[next(iter(self._labels))]
        self.changed()

    def forget(self, *streams: str) -> None:
        """What the engine holds of these streams is not known any more."""
        for stream in streams:
            self._applied.pop(stream, None)
        self.changed()

    def block(self, why: str) -> None:
        """Refuse all requests with this reason, until called with ""."""
        self._blocked = why
        self.restarting &= bool(why)
        self.changed()


def _hold_limit_s(update: Update, constraint: Constraint, attempts: int, arrived_s: float) -> float:
    """Return how long an update may hold a request that both versions satisfy.

    A router's attempts together outlast the drain or the load, because every other gateway may be in one too.
    """
    if not update.draining:
        share_s = update.load_s / (attempts - 1) if attempts > 1 else math.inf
        return max(0.0, update.closed_s - arrived_s) + share_s
    if constraint.wait_s is not None:
        return constraint.wait_s / attempts
    return update.drain_s / (attempts - 1) if attempts > 1 else math.inf
