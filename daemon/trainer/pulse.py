"""Wait for other ranks for as long as they make progress.

While a step lasts, each rank regularly tells all others in one byte, a *beat*, whether it has advanced or waits for a
rank. One that does neither is *stalled*, whether it is absent, frozen or stuck. A short step sends no beat.
A `StandingPulse` also beats between steps, so that a late rank can be told from a frozen one.

gloo can neither extend a wait nor reliably end it. So waits run in another thread, which may be left behind.
"""

from __future__ import annotations

import contextlib
import math
import queue
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from ..runtime.progress import Progress

if TYPE_CHECKING:
    from .link import Link

T = TypeVar("T")

LONGEST_WAIT_S: Final = 7 * 86400.0
"""gloo takes no infinite timeout."""

_STILL: Final = 1
_WAITING: Final = 2
_ADVANCED: Final = 3

_BEATS_PER_LIMIT: Final = 20
_LONGEST_TICK_S: Final = 10.0
_LATE_TICKS: Final = 2
"""The ticks that a beat may take to arrive: it is sent at one rank's next tick, and read at the other's."""
_UNWIND_S: Final = 1.0


class StalledError(RuntimeError):
    """A wait was abandoned because a rank stalled. The `Link` cannot be used afterwards."""

    def __init__(self, rank: int) -> None:
        super().__init__(f"rank {rank} makes no progress")
        self.rank = rank


def _next(items: queue.SimpleQueue[T], timeout_s: float) -> T | None:
    try:
        return items.get(timeout=timeout_s)
    except queue.Empty:
        return None


class _Waiter:
    """The thread that runs a pulse's blocking calls."""

    def __init__(self) -> None:
        self.calls: queue.SimpleQueue[Callable[[float], Any] | None] = queue.SimpleQueue()
        """The queue of calls to run. None ends the thread."""
        self._outcomes: queue.SimpleQueue[tuple[Any, BaseException | None]] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="patchswarm-wait", daemon=True).start()

    def outcome(self, timeout_s: float) -> tuple[Any, BaseException | None] | None:
        """Return the next call's result and error, or None if it still waits."""
        return _next(self._outcomes, timeout_s)

    def _run(self) -> None:
        while call := self.calls.get():
            outcome: tuple[Any, BaseException | None]
            try:
                outcome = call(time.monotonic() + LONGEST_WAIT_S), None
            except BaseException as error:  # raised in the waiting thread
                outcome = None, error
            del call  # it holds the link, and freeing that in this thread while Python exits would abort the process
            self._outcomes.put(outcome)
            del outcome


class Pulse:
    """Sends one rank's beats and tracks the others'.

    Time is counted in ticks, so this rank's own freeze does not count.
    """

    _waiter: _Waiter
    _is_beating = False

    def __init__(self, link: Link) -> None:
        self.progress = Progress()
        self._link = link
        self.others: Sequence[int] = [rank for rank in range(link.size) if rank != link.rank]
        self._limit_s = self._tick_s = math.inf
        self._is_waiting = False
        self._ticks = 0
        self._heard: dict[int, int] = {}
        """The last tick at which each rank was not stalled."""
        self._advanced = 0
        """The last tick at which any rank had advanced."""
        self._stalled: int | None = None

    def is_alive(self) -> bool:
        """Return False if this rank is stalled. Any thread may ask."""
        return self._is_waiting or time.monotonic() - self.progress.last_s < self._limit_s

    def blame(self, lost: int) -> int:
        """Return the rank to blame for the loss of `lost`, which may just have timed out first on a stalled rank."""
        quietest = min(self._heard, key=self._heard.__getitem__, default=lost)
        is_stalled = self._ticks and (self._ticks - self._heard[quietest]) * self._tick_s >= self._limit_s
        return quietest if is_stalled else lost

    @contextlib.contextmanager
    def beating(self, limit_s: float) -> Iterator[None]:
        """Run a step in which a rank may be stalled for `limit_s`. The calling thread's progress is tracked."""
        with self.progress.tracking(), self._start(limit_s, _LONGEST_TICK_S):
            yield

    def hang_up(self) -> None:
        """End all connections, so that every wait on either side fails, now and later."""
        for rank in self.others:  # the first that is still connected closes all connections
            self._link.give_up(rank, 0)

    def wait(self, call: Callable[[float], T], ranks: Sequence[int], limit_s: float) -> T:
        """Return `call(deadline)`, inside `beating`. Raises StalledError once one of `ranks` is stalled for `limit_s`.

        Without beats, as beside an older rank or while Python exits, the deadline is `limit_s` from now instead.
        """
        if self._stalled is not None:
            raise StalledError(self._stalled)
        self._is_waiting = True
        try:
            if not self._is_beating:
                return call(time.monotonic() + limit_s)
            return self._watch(call, ranks, math.ceil(limit_s / self._tick_s) + _LATE_TICKS)
        finally:
            self.progress.advance()
            self._is_waiting = False

    def _start(self, limit_s: float, longest_tick_s: float = math.inf) -> contextlib.ExitStack:
        """Send beats until the returned object is closed. A finalizer may close it, in any thread."""
        self._limit_s, self._tick_s = limit_s, min(limit_s / _BEATS_PER_LIMIT, longest_tick_s)
        self._ticks, self._advanced, self._heard = 0, 0, dict.fromkeys(self.others, 0)
        with contextlib.ExitStack() as stack:
            if self._link.knows_beats:
                self._waiter, ended = _Waiter(), queue.SimpleQueue[bool]()  # unlike an Event, it is reentrant
                stack.callback(self._waiter.calls.put, None)
                thread = threading.Thread(target=self._beat, args=[ended], name="patchswarm-beat", daemon=True)
                thread.start()
                stack.callback(lambda: None if thread is threading.current_thread() else thread.join())
                stack.callback(ended.put, True)
                self._is_beating = True
                stack.callback(setattr, self, "_is_beating", False)
            return stack.pop_all()

    def _watch(self, call: Callable[[float], T], ranks: Sequence[int], limit_ticks: int) -> T:
        outcome, began = None, self._ticks
        self._waiter.calls.put(call)
        try:
            while not (outcome := self._waiter.outcome(self._tick_s)):
                quietest = min(ranks, key=self._heard.__getitem__)
                is_deadlock = self._ticks - max(began, self._advanced) > 2 * limit_ticks  # all wait for each other
                if is_deadlock or self._ticks - max(began, self._heard[quietest]) > limit_ticks:
                    self._stalled = quietest
                    raise StalledError(quietest)
        finally:
            if not outcome:
                self.hang_up()
                self._waiter.outcome(_UNWIND_S)  # a thread that leaves gloo while Python exits would abort the process
        if error := outcome[1]:
            raise error
        result: T = outcome[0]
        return result

    def _beat(self, ended: queue.SimpleQueue[bool]) -> None:
        began_s = ticked_s = time.monotonic()
        told_s = defaultdict[int, float](lambda: began_s)
        while not _next(ended, self._tick_s):
            now_s, idle = time.monotonic(), _WAITING if self._is_waiting else _STILL
            tick, last_s = self._ticks + 1, self.progress.last_s
            if last_s >= ticked_s:
                self._advanced = tick
            for rank in self.others:
                if beat := self._link.trade_beat(rank, _ADVANCED if last_s >= told_s[rank] else idle):
                    told_s[rank] = now_s
                if beat >= _WAITING:
                    self._heard[rank] = tick
                if beat == _ADVANCED:
                    self._advanced = tick
            self._ticks, ticked_s = tick, now_s


class StandingPulse(Pulse):
    """A pulse that beats until the process group `world` is freed or Python exits.

    The program's own work cannot be judged, so a rank is stalled only if it runs no Python thread for `limit_s`: it is
    frozen, or one call holds the GIL for so long. The beats run beside the training, so they are rare, and
    pass only between a root and the others.
    """

    def __init__(self, link: Link, limit_s: float, world: object) -> None:
        super().__init__(link)
        self.link, self.others = link, []
        self.progress.is_waiting = True
        # This also runs at exit, before a thread that leaves gloo would abort the process.
        self._stop = weakref.finalize(world, self._start(limit_s).close)
        self.add_root(0)

    def add_root(self, root: int) -> None:
        """Exchange beats between `root` and all others from now on. Every rank must call it."""
        ranks = {*self.others, *(range(self.link.size) if root == self.link.rank else [root])} - {self.link.rank}
        for rank in ranks:
            self._heard.setdefault(rank, self._ticks)
        self.others = sorted(ranks)

    def wait_each(self, call: Callable[[int], T], ranks: Sequence[int]) -> list[T]:
        """Return `call(rank)` for each rank in turn. Raises StalledError if that rank stalls, or the call loses it.

        Without beats a frozen rank counts as late, so only the call's own deadline ends the wait.
        """
        awaited = [ranks[0]]  # one whose turn is over may have ended its program

        def call_each(_deadline: float) -> list[T]:
            results = []
            for rank in ranks:
                awaited[0] = rank
                try:
                    results.append(call(rank))
                except RuntimeError as error:
                    raise StalledError(rank) from error
            return results

        return self.wait(call_each, awaited, self._limit_s)

    def close(self) -> None:
        """Stop beating, and close the link."""
        self._stop()
        self.link.close()
