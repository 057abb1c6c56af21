"""Run the phases of a publish in lockstep over torch.distributed, so that all ranks share one outcome.

The ranks talk point to point with one root, because a collective cannot report which rank is missing. A phase may take
any time while its ranks make progress, which `Pulse` judges.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from ...errors import BadInputError, DaemonError
from ..errors import DaemonUnavailableError, LeaderLostError, ShardedPublishError
from ..link import Link
from ..outage import TRANSIENT
from ..pickling import dumps, dumps_with_views
from ..pulse import Pulse, StalledError
from .neighbours import Neighbours

T = TypeVar("T")
R = TypeVar("R")

_GRACE_S: Final = 2.0
"""Lets a rank report its daemon's timeout before the others time out on the rank."""
_CHECK: Final = "check that rank, then publish with a new label"


class PeerFailedError(ShardedPublishError):
    """A rank could not finish a phase because another rank failed. That rank's error names the cause."""


class _Scattered(NamedTuple):
    by_rank: Sequence[object]


class RankGroup:
    """All ranks of the job. Creating it is a collective call, which raises ShardedPublishError.

    A rank counts as failed after `timeout_s` without progress. If a rank sends no beats, `timeout_s` limits each wait
    instead.
    """

    def __init__(self, timeout_s: float) -> None:
        self._link = Link(timeout_s)
        self._neighbours = Neighbours(self._link)
        self._pulse = Pulse(self._link)
        self.rank, self.size = self._link.rank, self._link.size
        self.root = 0
        self.timeout_s = timeout_s
        self.root_wait_s = 0.0
        """How much longer the root may take if a rank sends no beats, because it may be waiting out an outage."""

    @property
    def usable(self) -> bool:
        """Whether the group has neither failed nor outlived the job's process group."""
        return self._link.usable

    @property
    def waits_together(self) -> bool:
        """As for `Link`."""
        return self._link.waits_together

    @property
    def knows_beats(self) -> bool:
        """As for `Link`."""
        return self._link.knows_beats

    def is_alive(self) -> bool:
        """As for `Pulse`."""
        return self._pulse.is_alive()

    def count_waits(self, longest_s: float) -> None:
        """Limit how long each of this rank's waits for its daemon counts as progress."""
        self._pulse.progress.longest_wait_s = longest_s

    def close(self) -> None:
        """Leave the group. The other ranks' current phase then fails."""
        self._link.close()
        self._neighbours.close()

    def phase(
        self, doing: str, work: Callable[[], T], decide: Callable[[list[T]], R], shrink: Callable[[T], T] | None = None
    ) -> R:
        """Call `work` on every rank, then `decide` on the root with the results. Every rank returns the decision.

        If either raises, all ranks do. Bad input keeps its class; anything else becomes a ShardedPublishError.
        The root calls `shrink` on each result as it arrives, and keeps only what that returns.
        """
        cause: Exception | None = None

        def attempt(call: Callable[[], object]) -> Any:
            nonlocal cause
            try:
                return call()
            except Exception as error:  # raised below, once the other ranks know
                cause = error
                return self._shared(error, doing)

        with self._pulse.beating(self.timeout_s):
            if self.rank == self.root:
                keep = (lambda each: attempt(partial(shrink, each))) if shrink else (lambda each: each)
                results, lost = self._collect(attempt(work), doing, keep)
                errors = (each for each in results if isinstance(each, DaemonError))
                failure = lost or min(errors, key=lambda each: isinstance(each, PeerFailedError), default=None)
                outcome, broken = failure or attempt(lambda: decide(results)), lost is not None
                outcome = self._broadcast(outcome, broken=broken)
            else:
                outcome, broken = self._ask(attempt(work), doing)
        if broken:
            self.close()
        if isinstance(outcome, DaemonError):
            raise outcome from (None if cause is outcome else cause)
        decision: R = outcome
        return decision

    def scatter(
        self,
        doing: str,
        work: Callable[[], T],
        decide: Callable[[list[T]], Sequence[R]],
        shrink: Callable[[T], T] | None = None,
    ) -> R:
        """Run a phase whose decision has an entry for each rank. Every rank returns its own."""
        own: Any = self.phase(doing, work, lambda results: _Scattered(decide(results)), shrink)
        decision: R = own
        return decision

    def outbox(self, neighbours: Iterable[int], size: int) -> Any:
        """Begin a swap. Return the array to lay out its messages in, or None if any memory will do."""
        try:
            return self._wait(partial(self._neighbours.outbox, neighbours, size))
        except StalledError:  # `swap` reports it
            return None

    def swap(self, sends: Mapping[int, Any], receives: dict[int, Any]) -> None:
        """Exchange arrays with other ranks, inside a phase. Raises ShardedPublishError if one is dead or stalled.

        An entry of `receives` may be replaced by a view of the sender's memory. The sender then waits for `release`.
        """
        try:
            lost = self._wait(partial(self._neighbours.swap, sends, receives))
        except StalledError as error:
            lost = [error.rank]
        if lost:
            raise self._lost(lost[0], "exchanging shards")

    def release(self) -> None:
        """End a swap. The received arrays are no longer valid."""
        self._neighbours.release()

    def _wait(self, call: Callable[[float], T]) -> T:
        """Wait for some ranks, but fail the phase if any rank of the job stalls."""
        return self._pulse.wait(call, self._pulse.others, self.timeout_s + _GRACE_S)

    def _shared(self, error: Exception, doing: str) -> DaemonError:
        if isinstance(error, BadInputError | ShardedPublishError):
            return error
        kind = DaemonUnavailableError if isinstance(error, TRANSIENT) else ShardedPublishError
        reason = error if isinstance(error, DaemonError) else f"{type(error).__name__}: {error}"
        return kind(f"nothing was published: rank {self.rank} on {socket.gethostname()} failed while {doing}: {reason}")

    def _collect(self, own: object, doing: str, keep: Callable[[Any], Any]) -> tuple[list[Any], DaemonError | None]:
        def gather(deadline: float) -> tuple[list[Any], list[int]]:
            results, lost = [], []
            for rank in range(self.size):
                try:
                    result = own if rank == self.rank else self._link.receive(rank, deadline)
                except RuntimeError:
                    lost.append(rank)
                else:
                    results.append(result if isinstance(result, DaemonError) else keep(result))
                    self._pulse.progress.advance()
            return results, lost

        try:
            results, lost = self._wait(gather)
        except StalledError as error:
            results, lost = [], [error.rank]
        if not lost:
            return results, None
        # After a timeout gloo closes every connection, so only the first failure names the lost rank.
        return results, self._lost(lost[0], doing)

    def _broadcast(self, outcome: object, *, broken: bool) -> Any:
        """Send every other rank its outcome, and return this one's."""
        own = outcome.by_rank if isinstance(outcome, _Scattered) else ()
        common = b"" if own else dumps((outcome, broken))
        for rank in self._pulse.others:
            with contextlib.suppress(RuntimeError):  # the next phase reports it, if the rank is still needed
                self._link.send(common or dumps((own[rank], broken)), rank, time.monotonic() + self.timeout_s)
            self._pulse.progress.advance()
        return own[self.rank] if own else outcome

    def _ask(self, own: object, doing: str) -> Any:
        data = dumps_with_views(own) if self.waits_together else dumps(own)

        def ask(deadline: float) -> Any:
            self._link.send(data, self.root, deadline)
            return self._link.receive(self.root, deadline)

        limit_s = self.timeout_s + 2 * _GRACE_S + (0 if self.knows_beats else self.root_wait_s)
        try:
            return self._pulse.wait(ask, [self.root], limit_s)
        except RuntimeError:
            remedy = "it leads the publish, so if it is alive, its error names the rank that it waited for"
            rank = self._pulse.blame(self.root)
            return LeaderLostError(self._silent(rank, doing), remedy=remedy if rank == self.root else _CHECK), True

    def _lost(self, rank: int, doing: str) -> ShardedPublishError:
        return ShardedPublishError(
            f"nothing was published: {self._silent(self._pulse.blame(rank), doing)}", remedy=_CHECK
        )

    def _silent(self, rank: int, doing: str) -> str:
        return f"rank {rank} died or did not answer within {self.timeout_s:g} s while {doing}"
