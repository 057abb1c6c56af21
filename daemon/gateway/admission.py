"""Admit requests to the engine and record the version that each one started with.

An update first drains the requests that conflict with it, while others still enter. It then closes the gate, and the
served version changes before the gate reopens. Several streams can drain at a time. The gate also carries out the
effects of the events in `core`. Everything runs on one event loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Final, Protocol

import structlog

from ..runtime.threads import within
from ..telemetry.phases import USUALLY_BRIEF_S, phase
from .constraint import Constraint
from .core import events
from .core.events import Cut, Event, Log, handle
from .core.state import RUNNING, Fault, GatewayState
from .errors import EngineSettingsError, EngineUnavailableError, GatewayError, GatewayStoppingError, UpdatePendingError
from .version_policy import Applied, Order

_log: Final = structlog.get_logger(__name__)

PARTIAL_S: Final = 2.5
"""How long the engine gets to end a preempted request. It must fit between a grace period and the platform's kill."""
_REPORT_S: Final = 5.0
"""How long a status report waits for the engine to be checked after a stall of the gateway."""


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
    """Why the gate cancelled the request's task, if it did."""
    wants_partial: bool = False
    """Whether its client continues a generation that ends with the finish reason `abort`."""
    preempted: GatewayError | None = None
    """The reason for aborting the request in the engine. It becomes the response if the abort returns nothing."""
    engine_ids: Callable[[], list[str]] = list
    """Returns the IDs by which the engine can abort it."""
    uses: Mapping[str, Applied | None] = field(default_factory=dict)
    """The versions that the request uses, by stream: `start`, and those of the other adapters in its batch."""


@dataclass(eq=False, slots=True)
class Update:
    """The update of `stream` to `order` that is draining requests, or has closed the gate."""

    stream: str
    order: Order
    drain: Drain
    drain_s: float
    began_s: float = field(default_factory=time.monotonic)
    closed_s: float | None = None
    """When the drain ended."""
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


class Screen(Protocol):
    """Refuses a stream's requests while the engine lacks the stream's declared settings."""

    def observe(self) -> None:
        """Take note of the state after an event."""

    def refusal(self, stream: str) -> EngineSettingsError | None:
        """Return the error for a stream's requests, if they must not run."""


class AdmissionGate:
    """Tracks the running and waiting requests. `state` decides what is served, and `dispatch` changes it."""

    def __init__(self) -> None:
        self.state = GatewayState()
        self.updates: dict[str, Update] = {}
        self.stopping = False
        self.admitted = 0
        self.screen: Screen | None = None
        self._inside: set[Admission] = set()
        self._drains = 0
        self._waiting: dict[object, tuple[str, Constraint]] = {}
        self._changed, self._news = asyncio.Event(), asyncio.Event()
        self.wanted = asyncio.Event()
        """Set when a request begins to wait for other weights than are applied."""
        self.preempting = asyncio.Event()
        """Set when a request is preempted, and has to be aborted in the engine."""
        self.poll_due = asyncio.Event()
        self.watched_until_s = math.inf
        """The deadline for the monitor's next run. If it passes, the gateway has stalled."""

    def dispatch(self, event: Event, *, quiet: bool = False) -> None:
        """Apply an event to the state, and carry out its effects before any other task runs."""
        for effect in handle(self.state, event, time.monotonic()):
            match effect:
                case Cut(why, stream):
                    those = [each for each in self._inside if stream in {None, each.stream, *each.uses}]
                    self.cut(those, EngineUnavailableError(why))
                case Log(level, message, fields) if not quiet:
                    getattr(_log, level)(message, **fields)
                case "poll":
                    self.poll_due.set()
                case "admit" if self.blocked or not self.loading:  # waking thousands would lengthen the pause
                    self.changed()
                case "admit" | "wake":
                    self._wake_tasks()
        if self.screen:
            self.screen.observe()

    def applied(self, stream: str) -> Applied | None:
        """The weights of a stream that the engine has confirmed."""
        return found.applied if (found := self.state.streams.get(stream)) else None

    def refusal(self, *streams: str) -> EngineSettingsError | None:
        """Return the error for a request that uses these streams, if the engine's settings forbid it."""
        return next(filter(None, map(self.screen.refusal, streams)), None) if self.screen else None

    def all_applied(self, streams: Iterable[str] | None = None) -> list[Applied]:
        """Return the weights of these streams, or of all, in a fixed order."""
        names = self.state.streams if streams is None else set(streams)
        return [applied for stream in sorted(names) if (applied := self.applied(stream))]

    def label(self, stream: str, version: int) -> str:
        """Return the label of a version that the engine has served recently, or ""."""
        return found.labels.get(version, "") if (found := self.state.streams.get(stream)) else ""

    @property
    def running(self) -> tuple[Admission, ...]:
        """The admitted requests that have not ended."""
        return tuple(self._inside)

    @property
    def active(self) -> int:
        """The number of running requests."""
        return len(self._inside)

    @property
    def blocked(self) -> str:
        """Why no request is admitted, or ""."""
        return self.state.blocked

    @property
    def has_stalled(self) -> bool:
        """Whether the gateway has stalled, so that it may have missed an engine restart.

        This reads the clock, because any task may run first after a stall.
        """
        return self.state.stall is not None or time.monotonic() > self.watched_until_s

    @property
    def unserved(self) -> str:
        """Why no version may be reported as served, or ""."""
        return self.blocked or ("the gateway has stalled, and is checking the engine" if self.has_stalled else "")

    @property
    def restarting(self) -> bool:
        """Whether the gate is blocked for a start of the engine, for which requests may wait."""
        return Fault.DOWN in self.state.faults or self.state.model.catches_up

    @property
    def loading(self) -> Update | None:
        """The update that has closed the gate."""
        return next((each for each in self.updates.values() if each.closed_s is not None), None)

    def delay(self, update: Update) -> str:
        """Describe the update that is delaying requests."""
        what = f"the update of {update.stream} to version {update.order[1]}"
        if update.closed_s is not None:
            return f"{what} is being loaded"
        left_s = max(0.0, update.began_s + update.drain_s - time.monotonic())
        return f"{what} waits for {len(self._conflicting(update))} running request(s), for at most {left_s:.0f} s more"

    def waiting(self, stream: str) -> list[Constraint]:
        """Return the constraints of a stream's requests that wait for other weights than the applied ones."""
        return [constraint for name, constraint in self._waiting.values() if name == stream]

    @contextmanager
    def wanting(self, stream: str) -> Iterator[None]:
        """Count the caller as `waiting` for any newer version while the block runs."""
        self._waiting[key := object()] = stream, Constraint()
        try:
            yield
        finally:
            del self._waiting[key]

    def changes(self) -> asyncio.Event:
        """Return an event that is set at the next change in the served weights or the gate's state."""
        return self._changed

    def changed(self) -> None:
        """Wake the waiting requests, and all callers of `wait`."""
        self._wake_tasks()
        self._changed.set()
        self._changed = asyncio.Event()

    def _wake_tasks(self) -> None:
        self._news.set()
        self._news = asyncio.Event()

    async def wait(self, timeout_s: float = math.inf) -> None:
        """Wait for any change of the state, or for the end of a request that is awaited."""
        await within(timeout_s, self._news.wait())

    # -- entering -------------------------------------------------------------------------------------------

    async def enter(
        self,
        stream: str,
        constraint: Constraint,
        patience: Patience,
        *,
        attempts: int = 1,
        vet: Callable[[], None] | None = None,
        also: Sequence[str] = (),
    ) -> Admission:
        """Admit a request once the weights of `stream` satisfy its constraint, waiting up to its patience.

        Raises TimeoutError when they do not in time, EngineUnavailableError when the weights are unknown,
        GatewayStoppingError, or UpdatePendingError. `attempts` is how many times a router tries the request.
        `vet` is called after each change, and raises to refuse the request. Raises EngineSettingsError if the engine
        lacks the settings of `stream`, or of one that a batch `also` uses.
        """
        arrived_s, own_s, task = time.monotonic(), (constraint.wait_s or 0.0) / attempts, asyncio.current_task()
        assert task is not None
        screened_s, streams = math.inf, (stream, *also)
        try:
            while not self.stopping:
                if vet:
                    vet()
                applied, held_by = self.applied(stream), None
                if (why := self.blocked) and self.state.awaits_first_check and not constraint.is_empty:
                    # Without a constraint, it would only have waited for the engine's start-up weights.
                    self._waiting[task], limit_s = (stream, constraint), patience(constraint, None)
                elif why:
                    # Only a start is waited for. Without a version or a time, a request is better off elsewhere.
                    limit_s = (own_s if constraint.is_empty else patience(constraint, None)) if self.restarting else 0
                elif refusal := self.refusal(*streams):
                    screened_s = min(screened_s, time.monotonic())
                    if (left_s := screened_s + refusal.patience_s - time.monotonic()) <= 0:
                        raise refusal
                    await within(left_s, self._changed.wait())
                    continue
                elif self.state.holds_requests:
                    await self._changed.wait()
                    arrived_s = time.monotonic()  # a hold does not use up the request's patience
                    continue
                elif not (constraint.is_empty or (applied is not None and constraint.satisfied_by(applied.version))):
                    self._waiting[task], limit_s = (stream, constraint), patience(constraint, applied)
                    self.wanted.set()
                elif absent := next((each for each in map(self.state.stream, streams) if each.is_absent), None):
                    cause = absent.lost or (absent.failure and absent.failure.why)
                    limit_s = own_s if cause else patience(constraint, None)
                    why = f"adapter {absent.adapter} is not loaded" + (f": {cause}" if cause else " yet")
                elif (update := self.updates.get(stream)) and update.breaks(stream, constraint):
                    limit_s = patience(constraint, Applied(*update.order, ""))
                elif held_by := self.loading or self._awaiting(streams, constraint):
                    limit_s = _hold_limit_s(held_by, constraint, attempts, arrived_s)
                elif self.has_stalled:
                    await self._changed.wait()
                    continue
                else:
                    uses = {each: self.applied(each) for each in streams}
                    self._inside.add(admission := Admission(stream, constraint, applied, task, uses=uses))
                    self.admitted += 1
                    return admission
                if (left_s := arrived_s + limit_s - time.monotonic()) > 0:
                    await within(left_s, self._changed.wait())
                elif why:
                    is_starting = self.restarting or self.state.awaits_first_check
                    raise EngineUnavailableError(why, remedy="try again" if is_starting else None)
                else:
                    raise UpdatePendingError(self.delay(held_by)) if held_by else TimeoutError
            raise GatewayStoppingError("the gateway is stopping")
        finally:
            self._waiting.pop(task, None)

    def _awaiting(self, streams: Collection[str], constraint: Constraint) -> Update | None:
        updates = self.updates.values()
        return next((each for each in updates for stream in streams if each.waits_for(stream, constraint)), None)

    async def until_cleared(self, admission: Admission | None) -> None:
        """Hold back a request's output while the weights are in doubt. It is cancelled if they prove to be unknown."""
        while (self.state.doubters or self.has_stalled) and admission:
            await self.wait()

    async def until_reportable(self) -> None:
        """After a stall, wait briefly for the check of the engine, so that a healthy host is not reported unready."""
        until_s = time.monotonic() + _REPORT_S
        while self.has_stalled and not self.blocked and (left_s := until_s - time.monotonic()) > 0:
            await self.wait(left_s)

    def leave(self, admission: Admission) -> None:
        """Remove a request once it has ended both in the gateway and in the engine."""
        self._inside.discard(admission)
        has_emptied = not self._inside and (self.state.holds or self.stopping or self.blocked)
        if has_emptied or self._drains or self._awaiting(admission.uses, admission.constraint):
            self._wake_tasks()

    def stop(self) -> None:
        """Refuse new and waiting requests permanently, and abandon an update that is still draining."""
        self.stopping = True
        self.changed()

    async def until_empty(self, *, updates: bool = False) -> None:
        """While no request can enter, wait until no request is inside and, with `updates`, no update runs."""
        while self._inside or (updates and self.updates):
            await self.wait()

    async def take_down(self, why: str, timeout_s: float) -> None:
        """Block the gate for a restart, wait for the running requests, and then preempt the rest."""
        self.dispatch(events.diagnosed(Fault.DOWN, why))
        with phase(_log.info, "waiting for running requests before a restart", quiet_s=USUALLY_BRIEF_S):
            await within(timeout_s, self.until_empty())
        self.preempt(self.running, EngineUnavailableError(self.blocked))
        await within(PARTIAL_S, self.until_empty())

    @contextmanager
    def held(self) -> Iterator[None]:
        """Make new requests wait, without a timeout. Updates go on."""
        self.dispatch(events.held(token := object(), RUNNING))
        try:
            yield
        finally:
            self.dispatch(events.held(token, None))
            self.changed()

    # -- moving ---------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def closed(
        self,
        stream: str,
        order: Order,
        drain: Drain,
        *,
        drain_s: float,
        cut: GatewayError,
        load_s: float = math.inf,
        guard: Callable[[], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> AsyncIterator[None]:
        """Wait for the requests that `drain` selects, enter `guard`, and close the gate for an update to `order`.

        A flush needs an idle engine, so all requests are drained for one. Those that have had `drain_s` seconds to
        generate are preempted with the error `cut`. Raises GatewayStoppingError.
        """
        assert stream not in self.updates, "a stream has only one update at a time"
        while self.loading:
            await self.wait()
        try:
            while True:
                if self.state.needs_flush(stream):
                    drain = Drain.ALL
                update = self.updates[stream] = Update(stream, order, drain, drain_s, load_s=load_s)
                doing = "waiting for running requests before an update"
                with phase(_log.info, doing, quiet_s=USUALLY_BRIEF_S, stream=stream, version=order[1]):
                    await self._drain(update, partial(self._conflicting, update), cut)
                async with guard():
                    if not self.stopping and (drain is Drain.ALL or not self.state.needs_flush(stream)):
                        update.closed_s = time.monotonic()
                        yield
                        return
        finally:
            if (closed_s := self.updates.pop(stream).closed_s) is not None:
                for other in self.updates.values():
                    other.began_s += time.monotonic() - closed_s
            self.changed()

    def _conflicting(self, update: Update) -> list[Admission]:
        return [each for each in self._inside if any(update.waits_for(name, each.constraint) for name in each.uses)]

    async def drain(self, stream: str, those: Callable[[], list[Admission]], drain_s: float, cut: GatewayError) -> None:
        """Wait for `those` requests of older versions, and preempt them after `drain_s`. New ones enter meanwhile."""
        self._drains += 1
        try:
            await self._drain(Update(stream, (0, 0), Drain.STREAM, drain_s), those, cut)
        finally:
            self._drains -= 1

    async def _drain(self, update: Update, those: Callable[[], list[Admission]], cut: GatewayError) -> None:
        try:
            while not self.stopping:
                if not (inside := those()):
                    return
                self.dispatch(events.draining(update.stream, waits=not all(each.cut for each in inside)))
                left_s = math.inf if self.loading else update.began_s + update.drain_s - time.monotonic()
                if left_s <= 0:
                    self.preempt(inside, cut)
                await self.wait(left_s if left_s > 0 else math.inf)  # a cancelled request leaves by itself
        finally:
            self.dispatch(events.draining(update.stream, waits=False))
        raise GatewayStoppingError("the gateway is stopping")

    def preempt(self, those: Iterable[Admission], why: GatewayError) -> None:
        """Abort requests whose tokens so far are valid. Those that want a partial result get PARTIAL_S to return it."""
        spared = []
        for each in those:
            if not each.wants_partial:
                self.cut([each], why)
            elif each.preempted is None:
                each.preempted = why
                spared.append(each)
        if spared:
            self.preempting.set()
            loop = asyncio.get_running_loop()
            loop.call_later(PARTIAL_S, lambda: self.cut([each for each in spared if each in self._inside], why))

    def cut_all(self, why: GatewayError) -> None:
        """Cancel every running request, because its version can no longer be guaranteed."""
        self.cut(list(self._inside), why)

    def cut(self, those: list[Admission], why: GatewayError) -> None:
        """Cancel these requests, which then answer with the error `why`."""
        for each in those:
            if each.cut is None:
                each.cut = why
                each.task.cancel()


def _hold_limit_s(update: Update, constraint: Constraint, attempts: int, arrived_s: float) -> float:
    """Return how long an update may hold a request that both versions satisfy.

    A router's attempts together outlast the drain or the load, because every other gateway may be in one too.
    """
    if update.closed_s is not None:
        share_s = update.load_s / (attempts - 1) if attempts > 1 else math.inf
        return max(0.0, update.closed_s - arrived_s) + share_s
    if constraint.wait_s is not None:
        return constraint.wait_s / attempts
    return update.drain_s / (attempts - 1) if attempts > 1 else math.inf
