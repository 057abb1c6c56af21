"""Publish a whole checkpoint as a job of one rank, without torch.

A node with a publish token has neither a key nor a copy to make an ordinary publish with. Its daemon therefore plays
this rank on its own tensor socket, for a directory or for the tensors of one process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import msgspec
import numpy as np

from ....protocol.sharding.records import Batch, SignedPart
from ....protocol.wire.layout import Placed
from ....protocol.wire.manifest import Format
from ....storage.checkpoint.reader import Source
from ...ipc import messages
from ...ipc.schemas import PublishProgress, PublishResult
from ..tensors.arrays import Reader
from ..transport.channel import Channel
from .group import RankGroup
from .publisher import Weights, publish_parts
from .sender import Sender, SendPlan

T = TypeVar("T")
R = TypeVar("R")


class _Alone(RankGroup):
    def __init__(self) -> None:
        self.rank, self.size, self.root = 0, 1, 0

    def phase(
        self, doing: str, work: Callable[[], T], decide: Callable[[list[T]], R], shrink: Callable[[T], T] | None = None
    ) -> R:
        del doing, shrink
        return decide([work()])


class LoneRank:
    """One publish of `source` under a job's name. `is_alive` returns whether the source's trainer still runs."""

    def __init__(
        self,
        source: Source,
        job: str,
        progress: Callable[[PublishProgress], None],
        is_alive: Callable[[], bool] = lambda: True,
    ) -> None:
        self._is_alive = is_alive
        self._source = source
        self._job = job
        self._progress = progress
        self._channel: Channel | None = None
        self._aborted = threading.Event()

    def abort(self) -> None:
        """Make `publish` fail soon, from another thread."""
        self._aborted.set()
        if self._channel is not None:
            self._channel.abort()

    def publish(
        self,
        api_socket: Path,
        stream: str,
        label: str,
        version: int | None,
        engine_settings: str | None = None,
        format: Format | None = None,
    ) -> PublishResult:
        """Return when the head has signed the version. Raises LocalError, or StorageError for the source."""
        layout, plan = self._source.layout, SendPlan.of_whole(self._source.layout)
        with Channel(api_socket, stream, None, job=self._job) as channel:
            self._channel, channel.is_alive = channel, self._is_alive
            if self._aborted.is_set():
                channel.abort()
            sender = Sender(channel, plan, Reader(), self._progress)

            def show(joined: messages.Joined, _: bool) -> None:
                self._fill(plan, sender.slots(joined.batches_at_once, is_encoded=False))

            def send(joined: messages.Joined, start: messages.Start) -> list[int] | None:
                self._fill(plan, sender.start(start, joined.batches_at_once))
                return channel.receive(messages.Encoded).counts

            def commit(parts: list[SignedPart], warnings: list[str]) -> PublishResult:
                self._source.check_unchanged()
                result = channel.call(messages.Commit(parts), messages.Done).result
                return msgspec.structs.replace(result, warnings=[*warnings, *result.warnings])

            nodes, weights = [channel.welcome.node], Weights(layout.encode(), layout.size, plan.batches, show, send)
            granted = channel.call(
                messages.Begin(weights.layout, label, nodes, version, engine_settings, format), messages.Granted
            )
            return publish_parts(_Alone(), channel, granted, nodes, weights, commit)

    def _fill(self, plan: SendPlan, slots: Iterator[memoryview]) -> None:
        source, placed, room = self._source, list(self._source.layout.placed()), memoryview(b"")
        for file, start, sizes in (run for batch in plan.batches for run in _adjacent(placed, batch)):
            # Such a read costs a thread. If it is left behind, it must not reach memory that later publishes share.
            own, at = None if source.files.lends_descriptors else source.read(file, start, sum(sizes)), 0
            for size in sizes:
                room = room or next(slots)
                if own is None:
                    source.read_into(file, start + at, np.frombuffer(room[:size], np.uint8))
                else:
                    np.frombuffer(room[:size], np.uint8)[:] = own[at : at + size]
                room, at = room[size:], at + size
        next(slots, None)


def _adjacent(placed: list[Placed], batch: Batch) -> list[tuple[int, int, list[int]]]:
    """Return the file, the first byte and the sizes of each run of extents that follow each other in a file."""
    runs: list[tuple[int, int, list[int]]] = []
    end = None
    for region, offset, size in batch:
        file, start = placed[region].file, placed[region].offset + offset
        if (file, start) != end:
            runs.append((file, start, []))
        runs[-1][2].append(size)
        end = file, start + size
    return runs
