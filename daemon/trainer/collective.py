"""Run a step on rank 0 of torch.distributed and give its outcome to every rank. torch is never imported here."""

from __future__ import annotations

import contextlib
import pickle
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeVar

from ..errors import BadInputError, DaemonError
from ._link import Link
from .sharded.errors import LeaderLostError

T = TypeVar("T")

_JOIN_S: Final = 1800.0
_STEP_S: Final = 7 * 86400.0
"""Rank 0 may take as long as its step does. If it dies, its connections close, and the others stop waiting."""

_LINKS: Final[weakref.WeakKeyDictionary[Any, Link]] = weakref.WeakKeyDictionary()
"""The link of the job's process group, which torch also keeps for the whole process."""


def distributed() -> Any:
    """Return torch.distributed if a process group is running, otherwise None."""
    module = getattr(sys.modules.get("torch"), "distributed", None)
    return module if module is not None and module.is_available() and module.is_initialized() else None


def world_size() -> int:
    """Return the number of ranks, which is 1 without a process group."""
    return int(module.get_world_size()) if (module := distributed()) else 1


def from_all_ranks(value: T) -> list[T]:
    """Return every rank's value, in rank order. This is a collective call."""
    values = [value] * world_size()
    if len(values) > 1:
        distributed().all_gather_object(values, value)
    return values


def check_same_stream(streams: Sequence[str]) -> None:
    """Raise BadInputError unless all ranks name the same stream."""
    for rank, stream in enumerate(streams):
        if stream != streams[0]:
            raise BadInputError(
                f"nothing was published: rank 0 names the stream {streams[0]!r}, but rank {rank} names {stream!r}",
                remedy="use one stream on all ranks, or publish(state_dict) for a separate model on each",
            )


def on_rank_zero(step: Callable[[], T], gathers: Iterable[object] = ()) -> T:
    """Call `step` on rank 0, then return its result or raise its error on every rank.

    `gathers` is an iterator that `step` consumes and that makes collective calls. Every rank exhausts it, even after
    an error, so that none is left waiting. The others wait for the outcome outside the training group, whose watchdog
    would end the job.
    """
    if world_size() == 1:
        return step()
    outcome: list[Any] = [None, None]
    failure, link = None, _link()
    if link.rank == 0:
        try:
            outcome[0] = step()
        except Exception as error:  # raised below, once the other ranks know
            failure, outcome[1] = error, f"{type(error).__name__}: {error}"
    for _ in gathers:
        pass
    deadline = time.monotonic() + _STEP_S
    if link.rank:
        try:
            outcome = link.receive(0, deadline)
        except RuntimeError as error:
            raise LeaderLostError("rank 0 died while publishing", remedy="see that rank's log") from error
    for rank in () if link.rank else range(1, link.size):
        with contextlib.suppress(RuntimeError):  # the training group reports a dead rank
            link.send(pickle.dumps(outcome), rank, deadline)
    if outcome[1] is not None:
        raise failure or DaemonError(f"publishing failed on rank 0: {outcome[1]}", remedy="see that rank's log")
    result: T = outcome[0]
    return result


def _link() -> Link:
    world = distributed().group.WORLD
    if world not in _LINKS:
        _LINKS[world] = Link(_JOIN_S)
    return _LINKS[world]
