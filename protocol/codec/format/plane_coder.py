"""Split elements into byte planes and Huffman-code them, or the reverse, in one call without the GIL."""

# ruff: noqa: ARG001 - numba needs only the types of an intrinsic's arguments
from __future__ import annotations

from typing import Any, Final

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types

from ...dtypes import Kind
from ..kernels.bits import LANES, cgutils, helper, intrinsic, kernel, load_word, plane64
from ..kernels.memory import array_at, frozen_at, load_at, start_of
from .planes import (
    HEAD_BYTES,
    STREAMS,
    assign_codes,
    assign_lengths,
    count_bytes,
    pair_codes,
    read_body,
    write_plane,
)

PROBE_BYTES: Final = 16384
"""A sample of this size from the middle of a plane decides how the plane is compressed."""

WORTH: Final = 0.97
"""A plane is stored unless its probe shrinks to this share."""

STORE, UNDECIDED = 0, -1

_HASH_BITS: Final = 12
_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)
_FEW_REPEATS: Final = PROBE_BYTES // 32


def rotates(kind: Kind) -> bool:
    """Return whether the VALUES planes of a kind hold values that are rotated left by one bit."""
    return kind in (Kind.F16, Kind.BF16, Kind.F32, Kind.F64)


@kernel
def fill_planes(values: Any, rotated: Any, planes: Any) -> None:
    """Fill planes[b * n + i] (width * n,) uint8 with byte b, lowest first, of values[i] rotated left by 0 or 1 bits."""
    n = values.size
    bits = np.uint64(8 * values.itemsize)
    turn = np.uint64(rotated)
    whole = n // LANES * LANES
    for i in range(0, whole, LANES):
        for b in range(values.itemsize):
            plane64(values, i, rotated, 8 * b, planes, b * n + i)
    for i in range(whole, n):
        value = np.uint64(values[i])
        value = (value << turn) | (value >> (bits - turn)) if turn else value
        for b in range(values.itemsize):
            planes[b * n + i] = (value >> np.uint64(8 * b)) & np.uint64(0xFF)


@helper
def _coded_size(counts: Any, lengths: Any) -> Any:
    """Choose code lengths for `counts`, and return an upper bound of the body's size."""
    assign_lengths(counts, lengths)
    bits = 0
    for symbol in range(256):
        bits += counts[symbol] * np.int64(lengths[symbol])
    return HEAD_BYTES + STREAMS + bits // 8


@helper
def _repeats(probe: Any, window_bytes: Any, seen: Any) -> Any:
    """Count the places at which the next `window_bytes` bytes have occurred shortly before."""
    seen[: 1 << _HASH_BITS] = 0
    unused, found = np.uint64(64 - 8 * window_bytes), 0
    for at in range(probe.size - 7):
        mixed = (load_word(probe, at) << unused) * _MULTIPLIER
        slot, mark = mixed >> np.uint64(64 - _HASH_BITS), np.uint32(mixed >> np.uint64(20))
        found += seen[slot] == mark
        seen[slot] = mark
    return found


@kernel
def code_plane(plane: Any, body: Any) -> Any:
    """Write a plane's Huffman body to `body`, which has 8 bytes more. Returns its size, or STORE for no gain."""
    counts, lengths = np.zeros(256, np.int64), np.empty(256, np.uint8)
    codes, pairs = np.zeros(256, np.uint32), np.zeros(1 << 16, np.uint32)
    starts, streams = np.empty(STREAMS, np.int64), np.empty(STREAMS, np.int64)
    count_bytes(plane, pairs, counts)
    if _coded_size(counts, lengths) >= plane.size:
        return STORE
    starts[:] = HEAD_BYTES
    assign_codes(lengths, codes)
    pair_codes(codes, pairs)
    write_plane(plane, codes, pairs, starts, body, streams)
    for at in range(128):
        body[at] = lengths[2 * at] | lengths[2 * at + 1] << 4
    size, listed = HEAD_BYTES, array_at(start_of(body) + 128, STREAMS, np.uint32)
    for k in range(STREAMS):
        listed[k] = streams[k]
        size += streams[k]
    return size


@kernel
def code_planes(values: int, count: int, width: int, turn: int, planes: Any, bodies: Any, sizes: Any) -> None:
    """Split elements into byte planes, and Huffman-code the planes that have no repeated sequences.

    `values` must point to `count` elements of `width` bytes, which are rotated left by `turn` bits. `planes` has as
    many bytes, and stays unused if `width` is 1. `sizes[b]` becomes the size of the Huffman body in `bodies[b]`, which
    has `count` + 8 bytes. It becomes STORE for noise, and UNDECIDED for a plane that zstd or lz4 may compress better.
    """
    if width == 2:
        fill_planes(frozen_at(values, count, np.uint16), turn, planes)
    elif width == 4:
        fill_planes(frozen_at(values, count, np.uint32), turn, planes)
    elif width == 8:
        fill_planes(frozen_at(values, count, np.uint64), turn, planes)
    counts, lengths = np.empty(256, np.int64), np.empty(256, np.uint8)
    seen = np.empty(1 << _HASH_BITS, np.uint32)
    for b in range(width):
        sizes[b] = UNDECIDED
        if count < PROBE_BYTES:
            continue
        start = values if width == 1 else start_of(planes) + b * count
        probe = frozen_at(start + (count - PROBE_BYTES) // 2, PROBE_BYTES, np.uint8)
        counts[:] = 0
        for at in range(PROBE_BYTES):
            counts[probe[at]] += 1
        size = _coded_size(counts, lengths)
        # The window is long enough that independent bytes rarely repeat by chance.
        if _repeats(probe, 4 if 4 * size > 3 * PROBE_BYTES else 8, seen) > _FEW_REPEATS:
            continue
        is_noise = size >= WORTH * PROBE_BYTES + 32
        sizes[b] = STORE if is_noise else code_plane(frozen_at(start, count, np.uint8), bodies[b])


@intrinsic
def _join64(context: Any, starts: Any, index: Any, turn: Any, out: Any, like: Any) -> Any:
    """Join 64 elements of the numpy type `like` from the planes at the addresses `starts`, and rotate them right."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> None:
        bits = like.dtype.bitwidth
        octets, elements = ir.VectorType(ir.IntType(8), LANES), ir.VectorType(ir.IntType(bits), LANES)
        table = cgutils.create_struct_proxy(signature.args[0])(context, builder, args[0]).data
        value = elements(0)
        for b in range(bits // 8):
            address = builder.add(builder.load(cgutils.gep(builder, table, b)), args[1])
            plane = builder.load(builder.inttoptr(address, octets.as_pointer()), align=1)
            value = builder.or_(value, builder.shl(builder.zext(plane, elements), elements(8 * b)))
        turned = builder.or_(builder.lshr(value, elements(1)), builder.shl(value, elements(bits - 1)))
        value = builder.select(cgutils.is_not_null(builder, args[2]), turned, value)
        builder.store(value, builder.inttoptr(args[3], elements.as_pointer()), align=1)

    return types.void(starts, types.int64, types.int64, types.int64, like), generate


@kernel
def decode_planes(starts: Any, sizes: Any, count: int, turn: int, scratch: Any, out: Any) -> int:
    """Join byte planes into `count` elements in `out` (uint8), and rotate them right by `turn` bits.

    `starts[b]` must point to plane b: a Huffman body of `sizes[b]` bytes, or `count` stored bytes if that size is
    negative. `scratch` (width, count) and `starts` are overwritten. Returns 0, or the first error of `read_body`.
    """
    width = starts.size
    for b in range(width):
        if sizes[b] >= 0:
            error: int = read_body(array_at(starts[b], sizes[b], np.uint8), scratch[b])
            if error:
                return error
            starts[b] = start_of(scratch[b])
    whole = count // LANES * LANES
    for at in range(0, whole, LANES):
        to = start_of(out) + at * width
        if width == 1:
            _join64(starts, at, turn, to, np.uint8)
        elif width == 2:
            _join64(starts, at, turn, to, np.uint16)
        elif width == 4:
            _join64(starts, at, turn, to, np.uint32)
        else:
            _join64(starts, at, turn, to, np.uint64)
    for at in range(whole, count):
        for b in range(width):
            own, above = load_at(starts[b] + at, np.uint8), load_at(starts[(b + 1) % width] + at, np.uint8)
            out[at * width + b] = (own | above << np.uint64(8)) >> np.uint64(turn)
    return 0
