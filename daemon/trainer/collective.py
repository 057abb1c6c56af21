"""Run a step on rank 0 of torch.distributed and give its outcome to every rank. torch is never imported here."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from ..errors import BadInputError, DaemonError

T = TypeVar("T")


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
    an error, so that none is left waiting.
    """
    if world_size() == 1:
        return step()
    outcome: list[Any] = [None, None]
    failure = None
    if distributed().get_rank() == 0:
        try:
            outcome[0] = step()
        except Exception as error:  # raised below, once the other ranks know
            failure, outcome[1] = error, f"{type(error).__name__}: {error}"
    for _ in gathers:
        pass
    distributed().broadcast_object_list(outcome, src=0)
    if outcome[1] is not None:
        raise failure or DaemonError(f"publishing failed on rank 0: {outcome[1]}", remedy="see that rank's log")
    result: T = outcome[0]
    return result
