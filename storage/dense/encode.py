"""Encode ranges that have no old bytes as one chunk, in one call without the GIL."""

# mypy: allow-untyped-decorators
from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.encode.dense import write_planes
from ...protocol.codec.encode.events import KIND, SIZE
from ...protocol.codec.encode.spans import CodecOptions
from ...protocol.codec.encode.sparse import put_segments, put_varint
from ...protocol.codec.format.plane_coder import PROBE_BYTES, STORE, UNDECIDED, code_plane, code_planes
from ...protocol.codec.format.record import HUFFMAN, LZ4, MAGIC, MAX_OVERHEAD, RAW, STORED, VALUES, VERSION, ZSTD
from ...protocol.codec.kernels.bits import kernel, store_word
from ...protocol.codec.kernels.memory import array_at, copy_bytes, frozen_at, start_of
from .callbacks import call_back
from .decode import KIND_BITS, TURNS, are_adjacent, check_at

SOURCE: Final = SIZE + 1
"""The column of a range that has the address of its bytes."""

RECORD_BYTES: Final = 3 << 20
"""The size limit for adding a range to a record. In a larger record, rare values would lengthen all other codes."""

_HEADER: Final = MAGIC + bytes((VERSION, 0))
_HEADER_WORD: Final = np.uint64(int.from_bytes(_HEADER, "little"))
_HEADER_BYTES: Final = len(_HEADER)
_SEGMENT_BYTES: Final = 24  # three varints, at most
_PLANE_BYTES: Final = 16  # by which a plane may exceed its bytes, while it is written

_MINOR: Final = 128
"""In a record of at most 1/_MINOR of its chunk, planes that are too short for a probe are not tried with zstd or lz4.

Those are the norms and scales among large tensors. Calling Python for them would save about 100 bytes each.
"""


def scratch_bytes(size: int) -> int:
    """Return the scratch space that `encode_values` needs for ranges of `size` bytes."""
    return 3 * size + 8 * _PLANE_BYTES


def chunk_room(size: int, ranges: int) -> int:
    """Return the room that `encode_values` needs for the chunk of so many ranges with `size` bytes."""
    return size + ranges * (_SEGMENT_BYTES + MAX_OVERHEAD) + 8 * _PLANE_BYTES


def compress_into(options: CodecOptions, _: int, plane: NDArray[np.uint8], out: NDArray[np.uint8]) -> int:
    """Write a plane with its method and size, and return those bytes. With `options`, it is a kernel's callback."""
    at = 0
    for part in write_planes([plane], *((LZ4, 0) if options.fast_dense else (ZSTD, options.zstd_level))):
        out[at : at + len(part)] = np.frombuffer(part, np.uint8)
        at += len(part)
    return at


@kernel
def _put_planes(out: Any, at: int, values: int, size: int, kind: int, total: int, scratch: int, compressor: int) -> int:
    """Write the planes of the `size` bytes at `values`, and return the next index, or -1 if the callback raised."""
    width = max(1, KIND_BITS[kind] >> 3)
    count, sizes = size // width, np.empty(width, np.int64)
    bodies = array_at(scratch + size, width * (count + 8), np.uint8).reshape(width, count + 8)
    code_planes(values, count, width, TURNS[kind], array_at(scratch, size, np.uint8), bodies, sizes)
    for b in range(width):
        plane = values if width == 1 else scratch + b * count
        if count < PROBE_BYTES and size * _MINOR <= total:
            sizes[b] = code_plane(frozen_at(plane, count, np.uint8), bodies[b])
        if sizes[b] == UNDECIDED:
            length = call_back(compressor, 0, plane, count, start_of(out) + at, count + _PLANE_BYTES)
            if length < 0:
                return -1
        else:
            out[at], length = (STORED, count) if sizes[b] == STORE else (HUFFMAN, sizes[b])
            at = put_varint(out, at + 1, length)
            copy_bytes(start_of(out) + at, plane if sizes[b] == STORE else start_of(bodies[b]), length)
        at += length
    return at


@kernel
def encode_values(ranges: Any, scratch: Any, out: Any, compressor: int) -> int:
    """Write a chunk to `out`, in which consecutive `ranges` of one kind share a record. Returns its size.

    Rows of `ranges` begin with region, kind, offset, size and SOURCE. `compressor` is a `Callback` of `compress_into`,
    and the result is -1 if it has raised.
    """
    store_word(out, 0, _HEADER_WORD)
    at, end, total = np.int64(_HEADER_BYTES), 0, np.int64(0)
    for row in ranges:
        total += row[SIZE]
    while end < len(ranges):
        first, end, kind, size = end, end + 1, ranges[end, KIND], ranges[end, SIZE]
        while end < len(ranges) and ranges[end, KIND] == kind and size + ranges[end, SIZE] <= RECORD_BYTES:
            size += ranges[end, SIZE]
            end += 1
        own, values = ranges[first:end], ranges[first, SOURCE]
        if not are_adjacent(own[:, SOURCE], own[:, SIZE]):
            values = to = start_of(scratch) + scratch.size - size
            for row in own:
                copy_bytes(to, row[SOURCE], row[SIZE])
                to += row[SIZE]
        start, payload = at, put_segments(out, at + 2, own, max(1, KIND_BITS[kind] >> 3)) + 4
        out[start], out[start + 1] = VALUES, kind
        store_word(out, payload - 4, np.uint64(check_at(values, size, KIND_BITS[kind])))
        at = _put_planes(out, payload, values, size, kind, total, start_of(scratch), compressor)
        if at < 0:
            return -1
        if at >= payload + size:
            out[start], at = RAW, payload + size
            copy_bytes(start_of(out) + payload, values, size)
    return at  # type: ignore[return-value]
