"""Decode a snapshot's records straight into memory, in one call without the GIL."""

# mypy: allow-untyped-decorators
from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode.chunk_index import ELEMENTS, END, FIRST, KIND, NEW, START, TYPE
from ...protocol.codec.decode.dense import expand
from ...protocol.codec.format.plane_coder import decode_planes, rotates
from ...protocol.codec.format.record import HUFFMAN, RAW, STORED, VALUES
from ...protocol.codec.format.ulp import spread_nibbles
from ...protocol.codec.hashing.xxh3 import xxh3_64
from ...protocol.codec.kernels.bits import kernel, leaf_kernel
from ...protocol.codec.kernels.memory import array_at, copy_bytes, frozen_at, start_of
from ...protocol.dtypes import BITS, Kind
from .callbacks import call_back

KIND_BITS: Final = np.array([BITS[kind] for kind in Kind], np.int64)
TURNS: Final = np.array([rotates(kind) for kind in Kind], np.int64)


def expand_into(method: int, body: NDArray[np.uint8], plane: NDArray[np.uint8]) -> int:
    """Decompress a plane with zstd or lz4, as the callback of `write_values`. Raises CodecError."""
    plane[:] = expand(body.data, method, plane.size)
    return 0


@kernel
def check_at(address: int, size: int, bits: int) -> Any:
    """Return the 32-bit check of the `size` bytes at `address`, whose elements have `bits` bits."""
    if bits > 4:
        return np.int64(xxh3_64(address, size) & np.uint64(0xFFFFFFFF))
    elements = np.empty(2 * size, np.uint8)
    spread_nibbles(frozen_at(address, size, np.uint8), elements)
    return _check_of(elements)


@leaf_kernel
def _check_of(data: Any) -> Any:
    """Return the check of an array of bytes. The call keeps the array alive, which its address would not."""
    return np.int64(xxh3_64(start_of(data), data.size) & np.uint64(0xFFFFFFFF))


@leaf_kernel
def are_adjacent(addresses: Any, sizes: Any) -> bool:
    """Return whether there are ranges, and each begins where the one before it ends."""
    gaps = 0
    for each in range(1, len(addresses)):
        gaps += addresses[each] != addresses[each - 1] + sizes[each - 1]
    return len(addresses) > 0 and gaps == 0


@leaf_kernel
def _number(data: Any, at: int) -> Any:
    """Read a varint that `read_framing` has accepted, and return it with the next position."""
    value = shift = 0
    while True:
        value |= (data[at] & 127) << min(shift, 62)
        at, shift = at + 1, shift + 7
        if data[at - 1] < 128:
            return value, at


@leaf_kernel
def _payload(data: Any, start: int) -> Any:
    """Return the position of the payload of the RAW or VALUES record at `start`."""
    count, at = _number(data, start + 2)
    for _ in range(count):
        head, at = _number(data, at)
        for _ in range((head & 1) + (~head >> 1 & 1)):
            at = _number(data, at)[1]
    return at + 4


@kernel
def _join_planes(data: Any, at: int, kind: int, planes: int, out: Any, expander: int) -> bool:
    """Decode the planes at data[at:] to `out`. `planes` must point to as many bytes of scratch space."""
    width = max(1, KIND_BITS[kind] >> 3)
    count, starts, sizes = out.size // width, np.empty(width, np.int64), np.empty(width, np.int64)
    for b in range(width):
        method = np.int64(data[at])
        length, at = _number(data, at + 1)
        starts[b], sizes[b] = start_of(data) + at, length if method == HUFFMAN else -1
        at += length
        if method == STORED:
            if length != count:
                return False
        elif method != HUFFMAN:
            if call_back(expander, method, starts[b], length, planes + b * count, count) < 0:
                return False
            starts[b] = planes + b * count
    scratch = array_at(planes, out.size, np.uint8).reshape(width, count)
    error: int = decode_planes(starts, sizes, count, TURNS[kind], scratch, out)
    return error == 0


@kernel
def write_values(data: Any, records: Any, segments: Any, addresses: Any, scratch: Any, expander: int) -> bool:
    """Write the records of a chunk that `read_framing` has accepted. `expander` is a `Callback` of `expand_into`.

    `addresses[i]` must point to the writable bytes of `segments[i]`. Returns False at a record that is malformed,
    needs old values, or covers more than half as many bytes as `scratch` has. Its segments may then hold anything.
    """
    for row in records:
        bits = KIND_BITS[row[KIND]]
        size, targets = row[ELEMENTS] * bits // 8, addresses[row[FIRST] : row[END]]
        if (row[TYPE] != RAW and row[TYPE] != VALUES) or 2 * size > scratch.size:
            return False
        at, sizes = _payload(data, row[START]), segments[row[FIRST] : row[END], 2]
        is_in_place = row[TYPE] == VALUES and are_adjacent(targets, sizes)
        values = start_of(data) + at if row[TYPE] == RAW else targets[0] if is_in_place else start_of(scratch) + size
        out = array_at(values, size, np.uint8)
        if row[TYPE] == VALUES and not _join_planes(data, at, row[KIND], start_of(scratch), out, expander):
            return False
        if check_at(values, size, bits) != row[NEW]:
            return False
        for each in range(0 if is_in_place else len(targets)):
            copy_bytes(targets[each], values, sizes[each])
            values += sizes[each]
    return True
