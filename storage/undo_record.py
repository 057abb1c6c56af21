"""Define the undo record: the values that an in-place update is about to overwrite.

A slot keeps these records in its journal, and a trainer node's share keeps them in its undo log. Both store them as
MessagePack arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import msgspec
import numpy as np

from ..protocol.codec.decode.apply import Resolve
from ..protocol.codec.decode.batches import Batch
from ..protocol.codec.format.record import Segment
from ..protocol.dtypes import Kind, width_bytes
from ..protocol.wire.layout import BLOCK_BYTES

_NIL: Final = b"\xc0"

Range = tuple[int, ...]
"""(file number, offset, size) in a slot, or (offset, size) in a share's batch, which is a single file."""


class Undo(msgspec.Struct, frozen=True, array_like=True):
    """The old values at `positions` (uint32 element numbers) of the joined ranges. Without positions, all the bytes."""

    kind: Kind
    ranges: list[Range]
    positions: memoryview | None
    values: memoryview

    def changes(self) -> Batch:
        """Return the changes that restore the values. Their segments name files instead of regions."""
        segments = [each if len(each) == 3 else (0, *each) for each in self.ranges]
        if self.positions is None:
            return Batch.unordered(Kind.BYTES, segments, None, None, np.frombuffer(self.values, np.uint8).copy())
        values = np.frombuffer(self.values, f"u{width_bytes(self.kind)}").copy()  # the copies are aligned
        return Batch.unordered(self.kind, segments, np.frombuffer(self.positions, np.uint32).copy(), None, values)

    def encoded(self) -> tuple[bytes | memoryview, ...]:
        """Return the MessagePack encoding in parts, of which the large ones are the fields themselves."""
        head = msgspec.msgpack.encode((self.kind, self.ranges, None, None))[:-2]
        if self.positions is None:
            return head + _NIL + bin_header(self.values.nbytes), self.values
        return head + bin_header(self.positions.nbytes), self.positions, bin_header(self.values.nbytes), self.values


def bin_header(size: int) -> bytes:
    """Return what precedes `size` bytes in MessagePack."""
    for marker, width in ((b"\xc4", 1), (b"\xc5", 2)):
        if size < 1 << 8 * width:
            return marker + size.to_bytes(width, "big")
    return b"\xc6" + size.to_bytes(4, "big")


def undo_of_segment(segment: Segment, place: Callable[[Segment], Range], resolve: Resolve) -> Iterator[Undo]:
    """Yield views of every byte of a segment, one block at a time."""
    for at in range(0, segment.size, BLOCK_BYTES):
        part = Segment(segment.region, segment.offset + at, min(BLOCK_BYTES, segment.size - at))
        yield Undo(Kind.BYTES, [place(part)], None, resolve(*part).data)
