"""Run a step on one rank of torch.distributed and give its outcome to every rank. torch is never imported here."""

from __future__ import annotations

import contextlib
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from ..errors import BadInputError, DaemonError
from ..ipc.errors import LocalError
from ..ipc.messages import NO_JOB
from .calls import calls_of
from .errors import LeaderLostError, ShardedPublishError
from .link import Link
from .outage import Patience, outage_limit_s
from .pickling import dumps
from .pulse import LONGEST_WAIT_S, StalledError, StandingPulse
from .transport.channel import Channel

T = TypeVar("T")

_JOIN_S: Final = 1800.0
"""How late a living rank may be for an exchange of values. It may have skipped the call, or be stuck."""
_FROZEN_S: Final = 600.0
"""How long to wait for a frozen rank. NCCL's watchdog would allow the same time."""
_SEE_LOG: Final = "see that rank's log"

_PULSES: Final[weakref.WeakKeyDictionary[Any, StandingPulse]] = weakref.WeakKeyDictionary()
"""The `Pulse` and `Link` of each process group. Like the group, they last for the whole process."""
_CLAIMS: Final[weakref.WeakKeyDictionary[Any, float]] = weakref.WeakKeyDictionary()
"""Each publisher's last result of `_claim`.

It is kept while the daemon is down, because only that rank knows what it has published.
"""


def distributed() -> Any:
    """Return torch.distributed if a process group is running, otherwise None."""
    module = getattr(sys.modules.get("torch"), "distributed", None)
    return module if module is not None and module.is_available() and module.is_initialized() else None


def world_size() -> int:
    """Return the number of ranks, which is 1 without a process group."""
    return int(module.get_world_size()) if (module := distributed()) else 1


def from_all_ranks(value: T) -> list[T]:
    """Return every rank's value, in rank order. This is a collective call."""
    return [value] if world_size() == 1 else _from_all_ranks(value)


def has_older_ranks() -> bool:
    """Return whether a rank runs 0.4.0 or earlier, and so takes part in no newer exchange. All ranks must call it."""
    return world_size() > 1 and not _pulse().link.waits_together


def all_know_formats() -> bool:
    """Return whether no rank runs 0.5.0 or earlier. Only the job's first call in this module is collective."""
    return world_size() == 1 or _pulse().link.knows_beats


def wait_for_ranks(timeout_s: float) -> None:
    """Wait for ranks that an outage delays. This avoids the training group, whose watchdog would end the job."""
    if world_size() > 1 and _pulse().link.waits_together:
        _from_all_ranks(None, timeout_s=min(timeout_s, LONGEST_WAIT_S))


def _from_all_ranks(value: T, check: Callable[[], None] = lambda: None, timeout_s: float = _JOIN_S) -> list[T]:
    pulse = _pulse()
    link, deadline = pulse.link, time.monotonic() + timeout_s
    try:
        if link.rank:
            pulse.wait_each(partial(link.send, dumps(value), deadline=deadline), [0])
        others = [] if link.rank else pulse.wait_each(partial(link.receive, deadline=deadline), pulse.others)
    except StalledError as error:
        pulse.close()
        raise ShardedPublishError(
            f"rank {error.rank} died, froze or did not answer within {timeout_s:g} s", remedy=_SEE_LOG
        ) from error

    def checked() -> list[T]:
        check()
        return [value, *others]

    return _on_rank(0, checked, ())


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
    return _on_rank(0, step, gathers)


def on_head(publisher: Any, step: Callable[[], T], gathers: Iterable[object] = (), label: str = "") -> T:
    """Like `on_rank_zero`, but on the first rank whose `Publisher` talks to the head or has a publish token.

    With `gathers`, every rank raises instead unless all are in the same call, which `label` names.
    """
    if world_size() == 1:
        return step()
    calls = calls_of(distributed(), publisher.stream)
    if gathers:
        calls.enter(label)
    claim = _claim(publisher)
    if gathers:
        calls.announce()
        heads = _from_all_ranks(claim, calls.check)
        calls.settle()
    else:
        heads = from_all_ranks(claim)
    return _on_rank(heads.index(max(heads)), step, gathers)


def _claim(publisher: Any) -> float:
    """Score this rank's fitness to publish. If no running daemon can publish, one that is down may be the head."""
    client = publisher.client
    with contextlib.suppress(LocalError), Channel(client.socket, publisher.stream, _JOIN_S / 2, job=NO_JOB) as channel:
        _CLAIMS[publisher] = 0.5 if channel.welcome.by_token else channel.welcome.is_head  # earlier releases: a bool
    if publisher in _CLAIMS:
        return _CLAIMS[publisher]
    return 0.25 if Patience(client, outage_limit_s()).expects_daemon() else 0.0


def _on_rank(root: int, step: Callable[[], T], gathers: Iterable[object]) -> T:
    if world_size() == 1:
        return step()
    outcome: list[Any] = [None, None]
    failure, pulse = None, _pulse()
    link = pulse.link
    pulse.add_root(root)
    try:
        if link.rank == root:
            try:
                outcome[0] = step()
            except Exception as error:  # raised below, once the other ranks know
                failure, outcome[1] = error, f"{type(error).__name__}: {error}"
        for _ in gathers:
            pass
        if link.rank == root:
            _tell_others(pulse, dumps(outcome), failure)
        else:
            outcome = _outcome_from(pulse, root)
    except BaseException:
        pulse.hang_up()  # this rank's beats would keep the others waiting
        raise
    if outcome[1] is not None:
        raise failure or DaemonError(f"publishing failed on rank {root}: {outcome[1]}", remedy=_SEE_LOG)
    result: T = outcome[0]
    return result


def _tell_others(pulse: StandingPulse, outcome: bytes, failure: Exception | None) -> None:
    link = pulse.link
    deadline = time.monotonic() + LONGEST_WAIT_S

    def send(rank: int) -> None:
        with contextlib.suppress(RuntimeError):  # the training group reports a dead rank
            link.send(outcome, rank, deadline)

    try:
        pulse.wait_each(send, pulse.others)
    except StalledError as error:
        raise ShardedPublishError(
            f"rank {link.rank} has finished its step, but rank {error.rank} died or froze", remedy=_SEE_LOG
        ) from failure or error


def _outcome_from(pulse: StandingPulse, root: int) -> Any:
    try:
        return pulse.wait_each(partial(pulse.link.receive, deadline=time.monotonic() + LONGEST_WAIT_S), [root])[0]
    except StalledError as error:
        raise LeaderLostError(
            f"rank {root} died, froze or gave up on another rank while publishing", remedy=_SEE_LOG
        ) from error


def _pulse() -> StandingPulse:
    world = distributed().group.WORLD
    if world not in _PULSES or not _PULSES[world].link.usable:
        _PULSES[world] = StandingPulse(Link(_JOIN_S), _FROZEN_S, world)
    return _PULSES[world]
