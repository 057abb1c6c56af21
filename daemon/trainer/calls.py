"""Check that all ranks of a job are in the same publish call, so that no version mixes weights of different steps.

A rank that times out on a late rank goes on to its next step, where the late rank then meets it. A rank that skips a
call looks the same, so neither waiting nor counting can pair the ranks again. Only a new label can. A retry with the
same weights is not a new step, so it is not counted.
"""

from __future__ import annotations

import contextlib
import json
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from .errors import OutOfStepError, ShardedPublishError


class Call(NamedTuple):
    """One rank's publish call. `number` counts the rank's calls with this label, and `total` counts all its calls."""

    label: str
    number: int
    total: int

    def matches(self, other: Call) -> bool:
        """Return whether another rank's call is the same one. A program may pass its label on some ranks only."""
        if self.label == other.label:
            return self.number == other.number
        return not (self.label and other.label) and self.total == other.total

    def __str__(self) -> str:
        return f"call {self.number} " + (f"with the label {self.label!r}" if self.label else "without a label")


def common_call(calls: Mapping[int, Call]) -> Call:
    """Return the call that all ranks are in, given each rank's call. Raises OutOfStepError if they differ."""
    first = max(calls, key=lambda rank: bool(calls[rank].label))
    for rank, call in calls.items():
        if not call.matches(calls[first]):
            raise OutOfStepError(
                f"nothing was published, because the ranks may hold different steps: rank {first} is in its "
                f"{calls[first]}, but rank {rank} in its {call}. To go on, bring all ranks to one step and "
                'publish it with a new label that is the same on all of them, such as label=f"step {step}"'
            )
    return calls[first]


class Calls:
    """One rank's publish calls for one stream. The rank announces each in the torch.distributed job's store."""

    def __init__(self, dist: Any, stream: str) -> None:
        self._dist = dist
        self._prefix = f"patchswarm/calls/{stream}"
        self._numbers: Counter[str] = Counter()
        self._current = Call("", 0, 0)
        self._settled = ""
        """The label of the last call that all ranks were in."""
        self._failed: tuple[str, bytes | None] | None = None
        """The label and fingerprint of the previous call, if it may be tried again."""

    @contextlib.contextmanager
    def counting(self, label: str, fingerprint: Callable[[], bytes | None]) -> Iterator[None]:
        """Count the call in the block, unless it retries a failed call with the same label and weights.

        A step may leave the weights unchanged, so a retry needs a label that can identify a step: neither an empty one,
        nor that of the last call that all ranks were in. `fingerprint` hashes this rank's weights, and is called only
        around failures. Only a call that raised ShardedPublishError before all ranks met in it can be retried.
        """
        weights = fingerprint() if self._failed and self._failed[0] == label else None
        self.enter(label, is_retry=weights is not None and self._failed == (label, weights))
        try:
            yield
        except ShardedPublishError:
            if label not in ("", self._settled):
                self._failed = label, weights or fingerprint()
            raise

    def enter(self, label: object, *, is_retry: bool = False) -> None:
        """Count a call. Do this before any part of the call can fail."""
        self._failed = None
        self._numbers[str(label)] += not is_retry
        self._current = Call(str(label), self._numbers[str(label)], self._current.total + 1)

    def announce(self) -> None:
        """Make the current call known. Do this before the message on which another rank calls `check`."""
        self._store().set(f"{self._prefix}/{self._dist.get_rank()}", json.dumps(self._current))

    def check(self) -> None:
        """Raise OutOfStepError unless all ranks have announced the same call. Ranks of 0.2.0 announce none."""
        store, keys = self._store(), {rank: f"{self._prefix}/{rank}" for rank in range(self._dist.get_world_size())}
        if not store.check(list(keys.values())):
            keys = {rank: key for rank, key in keys.items() if store.check([key])}
        announced = store.multi_get(list(keys.values()))
        common = common_call({rank: Call(*json.loads(each)) for rank, each in zip(keys, announced, strict=True)})
        store.set(f"{self._prefix}/common", json.dumps(common))

    def settle(self) -> None:
        """Reset this rank's counters to the call that `check` has accepted, so that all ranks agree again."""
        store, key = self._store(), f"{self._prefix}/common"
        if store.check([key]):
            self._current = Call(*json.loads(store.get(key)))
        self._numbers = Counter({self._current.label: self._current.number})
        self._settled = self._current.label

    def _store(self) -> Any:
        return self._dist.distributed_c10d._get_default_store()  # noqa: SLF001


_CALLS: Final[weakref.WeakKeyDictionary[Any, dict[str, Calls]]] = weakref.WeakKeyDictionary()
"""The call counters by process group and stream.

They outlive a `Publisher`, which a program may make anew at each step.
"""


def calls_of(dist: Any, stream: str) -> Calls:
    """Return this rank's calls in the running job of the module torch.distributed."""
    return _CALLS.setdefault(dist.group.WORLD, {}).setdefault(stream, Calls(dist, stream))
