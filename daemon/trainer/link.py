"""Connect all ranks of a torch.distributed job over gloo, beside the training group.

The link carries host memory whatever the training backend is, may be used from a background thread, and no watchdog
ends the job while a rank waits in it. torch does not know of it, so a background publish outlives
`destroy_process_group`.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import socket
import sys
import time
import weakref
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from .errors import ShardedPublishError
from .pickling import loads
from .tensors.boxes import named_ranks

_OBJECTS: Final = 0
_TENSORS: Final = 1
_NEVER_SENT: Final = 2
_BEATS: Final = 3
"""Message tags. They keep the leftover messages of a failed exchange apart from the report of the failure."""

_WAITS: Final = "+"
"""The first character of a rank's roll-call entry. Earlier releases write ":", and ignore that character."""
_INTERFACE: Final = "set GLOO_SOCKET_IFNAME on each node to a network interface that the other trainer nodes can reach"


class Link:
    """Point-to-point connections between all ranks. Creating it is a collective call that raises ShardedPublishError.

    A deadline is a value of `time.monotonic`. After a missed one, gloo closes all of that rank's connections.

    Attributes:
        waits_together: False if a rank runs 0.4.0 or earlier, which has none of the exchanges that wait out an outage.
        knows_beats: False if a rank runs 0.5.0 or earlier, which neither gives nor takes the beats of a `Pulse`.
    """

    waits_together: bool
    knows_beats = False

    def __init__(self, timeout_s: float) -> None:
        self._torch = sys.modules["torch"]
        self._dist = dist = self._torch.distributed
        self.rank: int = dist.get_rank()
        self.size: int = dist.get_world_size()
        self._world = weakref.ref(dist.group.WORLD)
        self._store = _job_store(dist)
        self._beats: dict[int, tuple[bytearray, list[Any]]] = {}
        """For each rank, the buffer for its next beat, and the requests that gloo may still use."""
        timeout = dt.timedelta(seconds=timeout_s)
        store = self._call_roll(timeout)
        try:
            self._group = dist.ProcessGroupGloo(store, self.rank, self.size, timeout)
        except RuntimeError as error:
            raise ShardedPublishError(
                f"all ranks are there, but rank {self.rank} on {socket.gethostname()} cannot connect to the others "
                f"over gloo: {error}",
                remedy=_INTERFACE,
            ) from error

    @property
    def usable(self) -> bool:
        """Whether the link is open and belongs to the job's current process group."""
        world = self._world()
        return self._group is not None and world is not None and world is self._dist.group.WORLD

    def close(self) -> None:
        """Close the connections."""
        self._group, self._beats = None, {}  # a request keeps them open too

    def send(self, data: bytes | memoryview, rank: int, deadline: float) -> None:
        """Send an object that `pickling` has serialized. Raises RuntimeError if the rank is dead or late."""
        for part in (len(data).to_bytes(8, "little"), data):
            writable = bytearray(part) if isinstance(part, bytes) else part  # torch warns of other buffers
            _wait(self._start(self._group.send, writable, rank, _OBJECTS), deadline)

    def trade_beat(self, rank: int, beat: int) -> int:
        """Return a rank's next byte and answer it with `beat`, or return 0 if none has come. This never waits.

        Only the first call sends `beat` without having received one. So no backlog builds up, and each received byte
        confirms that the second-to-last sent one has arrived.
        """
        arriving, requests = self._beats.get(rank, (bytearray(1), []))
        if (theirs := arriving[0]) or not requests:
            arriving, requests = bytearray(1), requests[-2:]
            self._beats[rank] = arriving, requests
            with contextlib.suppress(RuntimeError):  # a dead rank is silent
                requests.append(self._start(self._group.recv, arriving, rank, _BEATS))
                requests.append(self._start(self._group.send, bytearray([beat]), rank, _BEATS))
        return theirs

    def receive(self, rank: int, deadline: float) -> Any:
        """Return a rank's next object. Raises RuntimeError if the rank is dead or late."""
        _wait(self._start(self._group.recv, size := bytearray(8), rank, _OBJECTS), deadline)
        data = np.empty(int.from_bytes(size, "little"), np.uint8).data  # not zeroed, and on huge pages
        _wait(self._start(self._group.recv, data, rank, _OBJECTS), deadline)
        return loads(data)

    def swap(self, sends: Mapping[int, Any], receives: Mapping[int, Any], deadline: float) -> list[int]:
        """Send and fill buffers, by rank, all at once. Return the ranks that are dead or late.

        An entry may be a list of buffers. The other rank must then list buffers of the same sizes.
        """
        requests, lost = [], []
        for operation, buffers in ((self._group.recv, receives), (self._group.send, sends)):
            for rank, buffer in buffers.items():
                try:
                    for each in buffer if isinstance(buffer, list) else [buffer]:
                        requests.append((rank, self._start(operation, each, rank, _TENSORS)))  # noqa: PERF401
                except RuntimeError:
                    lost.append(rank)
        for rank, request in requests:
            try:
                _wait(request, deadline)
            except RuntimeError:
                lost.append(rank)
        return lost

    def give_up(self, rank: int, deadline: float) -> None:
        """Make gloo mark a dead or late rank as failed too, so that no later call waits for it again."""
        with contextlib.suppress(RuntimeError):
            _wait(self._start(self._group.recv, bytearray(1), rank, _NEVER_SENT), deadline)

    def _start(self, operation: Any, buffer: Any, rank: int, tag: int) -> Any:
        return operation([self._torch.frombuffer(buffer, dtype=self._torch.uint8)], rank, tag)

    def _call_roll(self, timeout: dt.timedelta) -> Any:
        """Wait for all ranks, and return a fresh store for them. gloo's own errors do not say who is missing or why."""
        dist, problem = self._dist, ""
        try:
            dist.ProcessGroupGloo(dist.HashStore(), 0, 1, timeout)
        except (RuntimeError, ValueError) as error:
            problem = f"rank {self.rank} on {socket.gethostname()} cannot use gloo: {error}"
        job, counter = dist.distributed_c10d._get_default_store(), f"patchswarm/links/{self.rank}"  # noqa: SLF001
        prefix = f"patchswarm/{job.add(counter, 1)}"
        keys = [f"{prefix}/rank/{rank}" for rank in range(self.size)]
        job.set(f"{keys[self.rank]}/beats", "")
        job.set(keys[self.rank], f"{_WAITS}{problem}")
        try:
            job.wait(keys, timeout)
        except RuntimeError as error:
            if missing := [rank for rank, key in enumerate(keys) if not job.check([key])]:
                job.delete_key(keys[self.rank])  # so that the next call meets the ranks that missed this one
                job.add(counter, -1)
                raise ShardedPublishError(
                    f"not every rank called publish_model within {timeout.total_seconds():g} s: "
                    f"{named_ranks(missing)} did not",
                    remedy="call it on every rank, next time with a new label, or raise timeout_s",
                ) from error
        answers = job.multi_get(keys)
        self.waits_together = all(answer[:1].decode() == _WAITS for answer in answers)
        self.knows_beats = job.check([f"{key}/beats" for key in keys])
        for answer in answers:
            if answer[1:]:
                raise ShardedPublishError(answer[1:].decode(), remedy=_INTERFACE)
        return dist.PrefixStore(prefix, self._store)


def _wait(request: Any, deadline: float) -> None:
    request.wait(dt.timedelta(seconds=max(deadline - time.monotonic(), 0.1)))


def _job_store(dist: Any) -> Any:
    """Return a store that forwards to the job's.

    A direct reference to the job's store would keep its port open after the job.
    """

    def forward(name: str) -> Any:
        return lambda _, *arguments: getattr(dist.distributed_c10d._get_default_store(), name)(*arguments)  # noqa: SLF001

    return type("JobStore", (dist.Store,), {name: forward(name) for name in ("set", "get", "add", "wait", "check")})()
