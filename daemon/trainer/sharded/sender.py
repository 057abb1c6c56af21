"""Pack a rank's pieces into batches and stream them to its daemon."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from ....protocol.sharding.records import BATCH_BYTES, Batch, Extent, Mode, padded
from ....protocol.wire.layout import Layout, Role
from ...client.schemas import PublishProgress
from ..arrays import Raw, Reader, Spec
from ..transport.channel import Channel
from ..transport.messages import Encoded, Filled, Freed, Start
from ..transport.ranges import copy_range
from .holdings import Holding, Piece

ALIGNMENT: Final = 1024
"""The size of a BLAKE3 leaf. Nodes exchange the bytes of leaves that they share, so cuts avoid making such leaves."""

_BYTES: Final = Spec("U8", (), 1, 1)


class SendPlan:
    """A rank's batches: the holdings that it owns, and `with_files` also all headers and side files."""

    def __init__(self, layout: Layout, holdings: Sequence[Holding], owned: Sequence[int], *, with_files: bool) -> None:
        self.owned = owned
        placed = list(layout.placed())
        regions = {each.region.name: each.number for each in placed if each.region.role is Role.TENSOR}
        pieces = (piece for holding, mine in zip(holdings, owned, strict=True) if mine for piece in holding.pieces)
        self.batches = list(_pack((regions[name], offset, size) for name, offset, size in pieces))
        self.paths: list[str] = []
        for each in placed:
            if with_files and each.region.role is not Role.TENSOR:
                # Batches of its own: a file that changes its size must not move any tensor to another batch.
                self.batches += _pack([(each.number, 0, each.region.size)])
                self.paths.append(layout.files[each.file].path)


def _pack(extents: Iterable[Extent]) -> Iterator[Batch]:
    batch: Batch = []
    room = BATCH_BYTES
    for region, start, total in extents:
        offset, end = start, start + total
        while offset < end:
            size = end - offset if end - offset <= room else room // ALIGNMENT * ALIGNMENT
            batch.append((region, offset, size))
            offset, room = offset + size, room - padded(size)
            if room < ALIGNMENT:
                yield batch
                batch, room = [], BATCH_BYTES
    if batch:
        yield batch


class Sender:
    """Sends one publish's batches. `progress` is called after each, with this rank's own bytes."""

    def __init__(
        self, channel: Channel, plan: SendPlan, reader: Reader, progress: Callable[[PublishProgress], None] | None
    ) -> None:
        self._channel = channel
        self._plan = plan
        self._reader = reader
        self._progress = progress

    def send(
        self, mode: Mode, holdings: Sequence[Holding], specs: Mapping[str, Spec], files: Mapping[str, bytes]
    ) -> list[int] | None:
        """Send everything, wait until it is encoded, and return the node's chunk counts if they are final."""
        gathers = (holding.sources() for holding in holdings)

        def sources() -> Iterator[tuple[Piece, Any, int, Spec]]:
            for found, mine in zip(gathers, self._plan.owned, strict=True):
                for piece, tensor, start in found if mine else ():
                    yield piece, tensor, start, specs[piece.name]
            for path in self._plan.paths:
                yield Piece(path, 0, len(files[path])), Raw("U8", (), files[path]), 0, _BYTES

        try:
            self._channel.send(Start(mode))
            slots = self._slots()
            with self._reader.batch():
                for piece, tensor, start, spec in sources():
                    done = 0
                    while done < piece.size:
                        out = next(slots)
                        copy_range(self._reader, piece.name, tensor, spec, start + done, out)
                        done += len(out)
            next(slots, None)
        except Exception:
            for _ in gathers:  # the other ranks wait for this one in every remaining gather
                pass
            raise
        return self._channel.receive(Encoded).counts

    def _slots(self) -> Iterator[memoryview]:
        """Yield the shared memory for each extent in turn, and hand over each buffer when it is full."""
        channel, free = self._channel, list(range(len(self._channel.buffers)))
        done, total = 0, sum(size for batch in self._plan.batches for _, _, size in batch)
        for batch in self._plan.batches:
            buffer, at = free.pop() if free else channel.receive(Freed).buffer, 0
            for _, _, size in batch:
                yield channel.buffers[buffer][at : at + size]
                at, done = at + padded(size), done + size
            self._reader.flush()
            channel.send(Filled(buffer))
            if self._progress is not None:
                self._progress(PublishProgress(stage="encode", done_bytes=done, total_bytes=total))
        for _ in range(len(channel.buffers) - len(free)):
            channel.receive(Freed)
