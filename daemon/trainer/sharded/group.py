"""Run the phases of a publish in lockstep over torch.distributed, so that all ranks share one outcome.

The ranks use a gloo group of their own: it carries CPU objects whatever the training backend is, and a failure in it
leaves the training group alone. They talk point to point with one root, because a collective cannot say who is missing.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import pickle
import socket
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any, Final, TypeVar

from ...errors import BadInputError, DaemonError
from ..collective import distributed
from ..retry import TRANSIENT
from .errors import DaemonUnavailableError, LeaderLostError, ShardedPublishError

T = TypeVar("T")
R = TypeVar("R")

_GRACE_S: Final = 2.0
"""Lets a rank report its daemon's timeout before the others time out on the rank."""


class RankGroup:
    """All ranks of the job. Creating it is a collective call, which raises ShardedPublishError."""

    def __init__(self, timeout_s: float) -> None:
        self._torch, self._dist = sys.modules["torch"], distributed()
        self.rank: int = self._dist.get_rank()
        self.size: int = self._dist.get_world_size()
        self.root = 0
        self.timeout_s = timeout_s
        self._world = weakref.ref(self._dist.group.WORLD)
        try:
            group = self._dist.new_group(backend="gloo", timeout=dt.timedelta(seconds=timeout_s))
        except RuntimeError as error:
            raise ShardedPublishError(
                f"not every rank called publish_model within {timeout_s:g} s",
                remedy="call it on every rank, or raise timeout_s",
            ) from error
        self._group = weakref.ref(group)  # torch owns it, so destroy_process_group really closes its sockets
        self._close = weakref.finalize(self, _destroy, self._dist, self._group)
        self._close.atexit = False

    @property
    def usable(self) -> bool:
        """Whether the group has neither failed nor outlived the job's process group."""
        return self._close.alive and self._group() is not None and self._world() is self._dist.group.WORLD

    def phase(self, doing: str, work: Callable[[], T], decide: Callable[[list[T]], R]) -> R:
        """Call `work` on every rank, then `decide` on the root with the results. Every rank returns the decision.

        If either raises, all ranks do. Bad input keeps its class; anything else becomes a ShardedPublishError.
        """
        cause: Exception | None = None

        def attempt(call: Callable[[], object]) -> Any:
            nonlocal cause
            try:
                return call()
            except Exception as error:  # raised below, once the other ranks know
                cause = error
                return self._shared(error, doing)

        own = attempt(work)
        if self.rank == self.root:
            results, lost = self._collect(own, doing)
            failure = lost or next((each for each in results if isinstance(each, DaemonError)), None)
            outcome, broken = failure or attempt(lambda: decide(results)), lost is not None
            self._broadcast((outcome, broken))
        else:
            outcome, broken = self._ask(own, doing)
        if broken:
            self._close()
        if isinstance(outcome, DaemonError):
            raise outcome from (None if cause is outcome else cause)
        decision: R = outcome
        return decision

    def _shared(self, error: Exception, doing: str) -> DaemonError:
        if isinstance(error, BadInputError | ShardedPublishError):
            return error
        kind = DaemonUnavailableError if isinstance(error, TRANSIENT) else ShardedPublishError
        reason = error if isinstance(error, DaemonError) else f"{type(error).__name__}: {error}"
        return kind(f"nothing was published: rank {self.rank} on {socket.gethostname()} failed while {doing}: {reason}")

    def _collect(self, own: object, doing: str) -> tuple[list[Any], DaemonError | None]:
        results, lost, deadline = [], [], time.monotonic() + self.timeout_s + _GRACE_S
        for rank in range(self.size):
            try:
                results.append(own if rank == self.rank else self._receive(rank, deadline))
            except RuntimeError:
                lost.append(rank)
        if not lost:
            return results, None
        # After a timeout gloo closes every connection, so only the first failure says anything.
        return results, ShardedPublishError(
            f"nothing was published: {self._silent(lost[0], doing)}", remedy="check that rank, then publish again"
        )

    def _broadcast(self, value: object) -> None:
        data, deadline = pickle.dumps(value), time.monotonic() + self.timeout_s
        for rank in range(self.size):
            if rank != self.rank:
                with contextlib.suppress(RuntimeError):  # the next phase reports it, if the rank is still needed
                    self._send(data, rank, deadline)

    def _ask(self, own: object, doing: str) -> Any:
        deadline = time.monotonic() + self.timeout_s + 2 * _GRACE_S
        try:
            self._send(pickle.dumps(own), self.root, deadline)
            return self._receive(self.root, deadline)
        except RuntimeError:
            remedy = "it leads the publish, so if it is alive, its error names the rank that it waited for"
            return LeaderLostError(self._silent(self.root, doing), remedy=remedy), True

    def _silent(self, rank: int, doing: str) -> str:
        return f"rank {rank} died or did not answer within {self.timeout_s:g} s while {doing}"

    def _send(self, data: bytes, rank: int, deadline: float) -> None:
        for part in (len(data).to_bytes(8, "little"), data):
            self._transfer(self._dist.isend, bytearray(part), rank, deadline)

    def _receive(self, rank: int, deadline: float) -> Any:
        size = int.from_bytes(self._transfer(self._dist.irecv, bytearray(8), rank, deadline), "little")
        data = self._transfer(self._dist.irecv, bytearray(size), rank, deadline)
        return pickle.loads(data)  # noqa: S301 - as torch's own object collectives do between ranks

    def _transfer(self, operation: Any, data: bytearray, rank: int, deadline: float) -> bytearray:
        request = operation(self._torch.frombuffer(data, dtype=self._torch.uint8), rank, group=self._group())
        request.wait(dt.timedelta(seconds=max(deadline - time.monotonic(), 0.1)))
        return data


def _destroy(dist: Any, reference: Callable[[], object]) -> None:
    if (group := reference()) is not None:
        with contextlib.suppress(ValueError):  # it ended with the job's process group
            dist.destroy_process_group(group)
