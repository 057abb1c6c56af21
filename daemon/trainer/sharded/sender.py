"""Pack a rank's pieces into batches and stream them to its daemon."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from ....protocol.sharding.records import BATCH_BYTES, Batch, Extent, Mode, Numbering, padded
from ....protocol.wire.layout import Layout, Role
from ...ipc.messages import Encoded, Filled, Freed, Start
from ...ipc.schemas import PublishProgress
from ..tensors.arrays import Raw, Reader, Spec
from ..transport.channel import Channel
from ..transport.checkpoint import ALIGNMENT
from ..transport.ranges import copy_range
from .assignment import Piece

_BYTES: Final = Spec("U8", (), 1, 1)


class Supply(Protocol):
    """A source of pieces of the checkpoint, such as an `Exchange`."""

    @property
    def pieces(self) -> Sequence[Piece]:
        """The pieces, in the order in which they are sent."""

    def sources(self) -> Iterator[tuple[Piece, Any, int]]:
        """Yield the pieces, possibly split, each with the tensor that holds it and its byte offset in that tensor."""


class _Run(NamedTuple):
    """Batches that go into consecutive shared buffers and are handed to the daemon in one message."""

    batches: int
    copies: list[tuple[int, int]]
    """The start and end in those buffers of each contiguous copy."""
    done_bytes: int
    """The rank's bytes up to the end of this run."""


class SendPlan:
    """A rank's batches: each supply whose `owned` flag is set, and with `with_files` the headers and side files."""

    def __init__(self, layout: Layout, holdings: Sequence[Supply], owned: Sequence[int], *, with_files: bool) -> None:
        self.owned = owned
        placed = list(layout.placed())
        regions = {each.region.name: each.number for each in placed if each.region.role is Role.TENSOR}
        pieces = (piece for holding, mine in zip(holdings, owned, strict=True) if mine for piece in holding.pieces)
        self.batches = list(_pack((regions[name], offset, size) for name, offset, size in _joined(pieces)))
        self.paths: list[str] = []
        for each in placed:
            if with_files and each.region.role is not Role.TENSOR:
                # Batches of its own: a file that changes its size must not move any tensor to another batch.
                self.batches += _pack([(each.number, 0, each.region.size)])
                self.paths.append(layout.files[each.file].path)
        self._runs: dict[int, list[_Run]] = {}

    @classmethod
    def of_whole(cls, layout: Layout) -> SendPlan:
        """Return the plan of a rank that reads all of a checkpoint's files."""
        plan = cls(layout, [], [], with_files=True)
        tensors = (each for each in layout.placed() if each.region.role is Role.TENSOR)
        plan.batches[:0] = _pack((each.number, 0, each.region.size) for each in tensors)
        return plan

    def runs(self, at_once: int) -> list[_Run]:
        """Return the batches in runs of at most `at_once`."""
        if at_once not in self._runs:
            self._runs[at_once] = list(_runs(self.batches, at_once))
        return self._runs[at_once]


def _runs(batches: Sequence[Batch], at_once: int) -> Iterator[_Run]:
    done = 0
    for first in range(0, len(batches), at_once):
        run, previous = batches[first : first + at_once], -1
        copies: list[tuple[int, int]] = []
        for buffer, batch in enumerate(run):
            at = buffer * BATCH_BYTES
            for region, _, size in batch:
                continues = region == previous and copies[-1][1] == at
                copies.append((copies.pop()[0] if continues else at, at + size))
                at, done, previous = at + padded(size), done + size, region
        yield _Run(len(run), copies, done)


def _joined(pieces: Iterable[Piece]) -> list[Piece]:
    """Merge consecutive pieces that are adjacent in one tensor."""
    joined: list[Piece] = []
    for piece in pieces:
        last = joined[-1] if joined else None
        if last is not None and (last.name, last.offset + last.size) == (piece.name, piece.offset):
            joined[-1] = last._replace(size=last.size + piece.size)
        else:
            joined.append(piece)
    return joined


def _pack(extents: Iterable[Extent]) -> Iterator[Batch]:
    batch: dict[int, Extent] = {}
    room = BATCH_BYTES
    for region, start, total in extents:
        offset, end = start, start + total
        while offset < end:
            if room < ALIGNMENT or region in batch:  # a batch has at most one extent of a region
                yield list(batch.values())
                batch, room = {}, BATCH_BYTES
            size = end - offset if end - offset <= room else room // ALIGNMENT * ALIGNMENT
            batch[region] = region, offset, size
            offset, room = offset + size, room - padded(size)
    if batch:
        yield list(batch.values())


class Sender:
    """Sends one publish's batches. `progress` is called after each run of them, and counts only this rank's bytes."""

    def __init__(
        self, channel: Channel, plan: SendPlan, reader: Reader, progress: Callable[[PublishProgress], None] | None
    ) -> None:
        self._channel = channel
        self._plan = plan
        self._reader = reader
        self._progress = progress

    def send(
        self,
        mode: Mode,
        holdings: Sequence[Supply],
        specs: Mapping[str, Spec],
        files: Mapping[str, bytes],
        numberings: Sequence[Numbering] = (),
        batches_at_once: int = 1,
    ) -> list[int] | None:
        """Send all batches, wait until they are encoded, and return the node's chunk counts if they are final."""
        self._fill(self.start(Start(mode, list(numberings)), batches_at_once), holdings, specs, files)
        return self._channel.receive(Encoded).counts

    def start(self, start: Start, batches_at_once: int) -> Iterator[memoryview]:
        """Have the daemon begin to encode, and return the `slots` to fill."""
        self._channel.send(start)
        # A snapshot takes so long per batch that more of the daemon's threads matter more than fewer messages.
        return self.slots(batches_at_once if start.mode is Mode.INCREMENTAL else 1)

    def show(
        self, holdings: Sequence[Supply], specs: Mapping[str, Spec], files: Mapping[str, bytes], batches_at_once: int
    ) -> None:
        """Send all batches once before `send`, so that the nodes can recover their shares from them."""
        self._fill(self.slots(batches_at_once, is_encoded=False), holdings, specs, files)

    def _fill(
        self,
        slots: Iterator[memoryview],
        holdings: Sequence[Supply],
        specs: Mapping[str, Spec],
        files: Mapping[str, bytes],
    ) -> None:
        def sources() -> Iterator[tuple[Piece, Any, int, Spec]]:
            for holding, mine in zip(holdings, self._plan.owned, strict=True):
                found = holding.sources()
                for piece, tensor, start in found if mine else ():
                    yield piece, tensor, start, specs[piece.name]
            for path in self._plan.paths:
                yield Piece(path, 0, len(files[path])), Raw("U8", (), files[path]), 0, _BYTES

        room = memoryview(b"")
        with self._reader.batch():
            for piece, tensor, start, spec in sources():
                done = 0
                while done < piece.size:
                    room = room or next(slots)
                    size = min(len(room), piece.size - done)
                    copy_range(self._reader, piece.name, tensor, spec, start + done, room[:size])
                    room, done = room[size:], done + size
        next(slots, None)

    def slots(self, at_once: int, *, is_encoded: bool = True) -> Iterator[memoryview]:
        """Yield the shared memory for each copy in turn, and hand over each run of buffers when it is full."""
        channel, runs = self._channel, self._plan.runs(at_once)
        firsts = range(0, len(channel.buffers) - at_once + 1, at_once)
        free = list(firsts)
        for number, run in enumerate(runs):
            first = free.pop() if free else channel.receive(Freed).buffer
            memory = channel.buffers[first] if run.batches == 1 else channel.memory[first * BATCH_BYTES :]
            for start, end in run.copies:
                yield memory[start:end]
            self._reader.flush()
            channel.send(Filled(first, run.batches, number * at_once if is_encoded else None))
            if is_encoded and self._progress is not None:
                self._progress(
                    PublishProgress(stage="encode", done_bytes=run.done_bytes, total_bytes=runs[-1].done_bytes)
                )
        for _ in range(len(firsts) - len(free)):
            channel.receive(Freed)
