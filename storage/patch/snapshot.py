"""Encode a snapshot with two calls without the GIL for each block: one reads and hashes it, and one makes its chunk.

A chunk is decoded into a slot or into scratch memory, and is handed out only if that gives the bytes that were read.
"""

# mypy: allow-untyped-decorators
from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import numpy as np
from numba import types as numba_types
from numpy.typing import NDArray

from ...protocol.codec.chunk import CodecOptions
from ...protocol.codec.decode.chunk_index import COUNTS, read_framing
from ...protocol.codec.encode.events import ELEMENT_BITS, KIND, KINDS, OFFSET, REGION, SIZE, WIDTH
from ...protocol.codec.format.record import MAX_BANDS
from ...protocol.codec.hashing.blake3 import blake3_at
from ...protocol.codec.hashing.element_sum import sum_ranges
from ...protocol.codec.hashing.xxh3 import xxh3_128
from ...protocol.codec.kernels.bits import kernel, leaf_kernel
from ...protocol.codec.kernels.memory import array_at, copy_bytes, frozen_at, start_of
from ...protocol.wire.layout import BLOCK_BYTES
from ..dense.callbacks import Callback
from ..dense.decode import expand_into, write_values
from ..dense.encode import (
    RECORD_BYTES,
    SOURCE,
    chunk_room,
    compress_into,
    encode_values,
    scratch_bytes,
)
from ..errors import StorageError
from ..slots.direct import prefault_ranges
from . import job
from .job import REQUEST_BYTES, STRADDLE, transfer

MOST_BYTES: Final = BLOCK_BYTES + STRADDLE
"""The most bytes that the ranges of one call may have."""

_ZERO, _ONE = np.int64(0), np.int64(1)

types: Any = numba_types
_memcmp = types.ExternalFunction("memcmp", types.int32(types.int64, types.int64, types.int64))


class NotReproducedError(StorageError):
    """A chunk does not decode to the bytes that it was made from."""


class SnapshotChunks:
    """One thread's buffers for making verified chunks of at most `max_size` bytes, from up to `most_ranges` at once.

    An input of more than `max_size` bytes is cut into equal pieces of at most `piece_bytes`.
    """

    def __init__(self, codec: CodecOptions, piece_bytes: int, max_size: int, most_ranges: int) -> None:
        self.ranges = np.empty((most_ranges, SOURCE + 1), np.int64)
        """Rows of region, kind, offset, size and address, which the caller fills."""
        self._piece_bytes = piece_bytes
        self._max_size = max_size
        self._scratch = np.empty(scratch_bytes(MOST_BYTES), np.uint8)
        self._decoded = np.empty(MOST_BYTES, np.uint8)  # it takes no memory if there is a slot
        self._out = np.empty(chunk_room(MOST_BYTES, most_ranges + 1), np.uint8)
        self._lent: Callable[[], object] = lambda: None  # a weak reference to the last chunk
        self._compressor, self._expander = Callback(partial(compress_into, codec)), Callback(expand_into)

    def encode(
        self, count: int, size: int, target: int = 0, ranges: NDArray[np.int64] | None = None, base: int = 0
    ) -> Iterator[tuple[memoryview, int]]:
        """Yield the chunks of the first `count` ranges, which have `size` bytes, each with its number of elements.

        The next chunk reuses the memory of the last if nobody holds that. If `target` is given, it must point to `size`
        writable bytes, which receive the ranges one after the other. Other `ranges` than this object's may have further
        columns, and addresses that count from `base`. Raises NotReproducedError.
        """
        ranges = self.ranges if ranges is None else ranges
        if count > min(len(ranges), len(self.ranges)) or size > MOST_BYTES:
            raise ValueError(f"{count} ranges of {size} bytes do not fit the buffers")
        parts = 1 if size <= self._max_size + STRADDLE else -(-size // self._piece_bytes)
        start, stops = 0, [size * part // parts for part in range(parts, 0, -1)]
        while stops:
            if self._lent() is not None:
                self._out = np.empty_like(self._out)
            length, elements = encode_part(
                ranges, count, start, stops[-1], target, self._decoded, self._scratch, self._out, self._max_size,
                self._compressor.address, self._expander.address, base,
            )  # fmt: skip
            if length < 0:
                self._compressor.check()
                self._expander.check()
                raise NotReproducedError("a chunk does not decode to the bytes that were read")
            if length > self._max_size:
                stops.append((start + stops[-1]) // 2)
                continue
            start = stops.pop()
            if elements:
                yield self._lend(length), elements

    def _lend(self, length: int) -> memoryview:
        chunk = self._out[:length]
        self._lent = weakref.ref(chunk)
        return chunk.data


@kernel
def encode_part(
    ranges: Any,
    count: int,
    start: int,
    stop: int,
    target: int,
    decoded: Any,
    scratch: Any,
    out: Any,
    max_size: int,
    compressor: int,
    expander: int,
    base: int,
) -> Any:
    """Encode the elements that begin from byte `start` up to `stop` of the joined ranges, and decode them again.

    Returns the chunk's size, or -1 if it is wrong, and the elements. A chunk of more than `max_size` is not decoded.
    """
    part, targets = np.empty((count + 1, SOURCE + 1), np.int64), np.empty(count + 1, np.int64)
    used = elements = 0
    for kind in range(len(KINDS)):
        width, at = KINDS[kind, WIDTH], 0
        for row in ranges[:count]:
            first, last = max(start - at, 0) + width - 1 & -width, min(stop - at + width - 1 & -width, row[SIZE])
            while row[KIND] == kind and first < last:
                size = last - first if last - first <= RECORD_BYTES else (last - first) // 2 & -width
                own, targets[used] = part[used], (target or start_of(decoded)) + at + first
                own[REGION], own[KIND], own[OFFSET] = row[REGION], kind, row[OFFSET] + first
                own[SIZE], own[SOURCE] = size, base + row[SOURCE] + first
                used, first, elements = used + 1, first + size, elements + size * 8 // KINDS[kind, ELEMENT_BITS]
            at += row[SIZE]
    length = encode_values(part[:used], scratch, out, compressor)
    if 0 <= length <= max_size and not _reproduces(out, length, part[:used], targets[:used], scratch, expander):
        length = -1
    return length, elements


@kernel
def _reproduces(out: Any, length: int, ranges: Any, targets: Any, scratch: Any, expander: int) -> bool:
    """Decode a chunk to `targets`, and return whether it has exactly `ranges`, and gives their bytes."""
    data = frozen_at(start_of(out), length, np.uint8)
    records, segments = np.empty((len(ranges), COUNTS + MAX_BANDS), np.int64), np.empty((len(ranges), 3), np.int64)
    count, listed, _ = read_framing(data, records, segments, np.empty(0, np.uint8), np.empty((0, 0), np.uint32))
    if not 0 <= count <= len(records) or listed != len(ranges):
        return False
    for each in range(len(ranges)):
        row, segment = ranges[each], segments[each]
        if segment[0] != row[REGION] or segment[1] != row[OFFSET] or segment[2] != row[SIZE]:
            return False
    prefault_ranges(targets, segments)
    if not write_values(data, records[:count], segments, targets, scratch, expander):
        return False
    wrong = 0
    for each in range(len(ranges)):
        wrong += _memcmp(targets[each], ranges[each, SOURCE], ranges[each, SIZE]) != 0
    return wrong == 0


@leaf_kernel
def read_block(
    shared: Any, number: int, read: int, ask: int, handle: int, base: int, data: int, buffer: int, ranges: Any
) -> int:
    """Read and hash a block, and list the elements that begin in it. Returns how many `ranges`, or -1 if unreadable.

    `read`, `ask`, `handle` and `base` are as `job` describes. `data` must point to MOST_BYTES that receive the block,
    or that hold it already if `read` is 0, and `buffer` to `job.BUFFER_BYTES` of scratch space.
    """
    block, regions = shared.blocks[number], shared.regions
    start, size = block[job.START], block[job.SIZE]
    if ask:
        copy_bytes(buffer, start_of(block), REQUEST_BYTES)
        if not (transfer(ask, handle, buffer, REQUEST_BYTES, _ZERO) and transfer(read, handle, buffer, _ONE, _ZERO)):
            return -1
        copy_bytes(data, base, size)  # the trainer could change its buffer after the hashing
    elif read and not transfer(read, handle, data, size + block[job.EXTRA], start):
        return -1
    if len(shared.digests):
        blake3_at(data, size, buffer, start_of(shared.digests[number]))
    xxh3_128(data, size, start_of(shared.checks[number]))
    count, summed = 0, array_at(buffer, 4, np.int64)
    for index in range(block[job.FIRST_REGION], len(regions)):
        region = regions[index]
        if region[job.FILE] != block[job.FILE] or region[job.START] >= start + size:
            break
        first, last = job.elements_in(region, start, start + size)
        if first < last:
            row, address = ranges[count], data + region[job.START] + first - start
            row[REGION], row[KIND], row[OFFSET] = index, region[job.KIND], first
            row[SIZE], row[SOURCE] = last - first, address
            count += 1
            if len(shared.sum_modes) and shared.sum_modes[index] == job.FROM_BYTES:
                summed[0], summed[1], summed[2], summed[3] = address, first, row[SIZE], KINDS[row[KIND], ELEMENT_BITS]
                sum_ranges(summed.reshape(1, 4), shared.sums[number + index : number + index + 1])
    return count


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    table, data = np.empty((0, 0), np.int64), np.empty(0, np.uint8)
    calls = [(encode_part, (table, *[0] * 4, data, data, data, *[0] * 4)), (read_block, (*[0] * 7, table))]
    encoding, reading = (tuple(map(function.typeof_pyval, arguments)) for function, arguments in calls)
    return [(encode_part, encoding), (read_block, (job.signatures()[0][1][0], *reading))]
