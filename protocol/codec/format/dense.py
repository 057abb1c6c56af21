"""Encode dense records as compressed byte planes, for ranges that have no parent or changed too much for positions.

STEPS planes hold the zigzagged ULP differences to the parent, VALUES planes the values themselves (floats rotated by
one bit, so that the exponent fills a byte of its own). Plane b holds byte b of every element. Each is compressed by
itself, or stored when that does not help: mantissa bytes are noise.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import lz4.block
import numpy as np
import zstandard
from numpy.typing import NDArray

from ...dtypes import Kind, width_bytes
from ...errors import CodecError
from ..kernels.bits import kernel
from ..kernels.memory import address_of
from .pieces import SpanPiece
from .plane_coder import PROBE_BYTES, STORE, UNDECIDED, WORTH, code_planes, decode_planes
from .plane_coder import fill_planes as fill_planes  # noqa: PLC0414 - a released name
from .planes import BODY_ERRORS, expand_huffman, huffman_parts, plan_lengths
from .record import (
    HUFFMAN,
    LZ4,
    RAW,
    STEPS,
    STORED,
    VALUES,
    ZSTD,
    Reader,
    Record,
    Segment,
    check_of,
    varint,
    write_segments,
)
from .scan import ordered, step_between
from .spans import CodecOptions
from .ulp import Order, frozen, order_of, pack_nibbles, unpack_nibbles

_NEAR: Final = 1.03  # a Huffman code may be so much larger than the general method: it is several times faster


@kernel
def zigzag_steps(old: Any, new: Any, flip: Any, step_shift: Any, out: Any) -> None:
    """out[i] = zigzag(step from old[i] to new[i]), all (n,) of one unsigned dtype."""
    size = old.itemsize
    sign = np.int64(8 * size - 1)
    unit = np.int64(1) << step_shift
    for i in range(old.size):
        step = step_between(old[i], new[i], flip, step_shift, size) << step_shift
        out[i] = ((step << np.int64(1)) ^ (step >> sign)) & ~(unit - 1)


@kernel
def unzigzag_steps(old: Any, zigzag: Any, flip: Any, step_shift: Any, out: Any) -> None:
    """Inverse of `zigzag_steps`: out[i] is the value zigzag[i] away from old[i]."""
    size = old.itemsize
    sign = np.int64(1) << np.int64(8 * size - 1)
    bits = np.int64(-1) if size == 8 else (np.int64(1) << np.int64(8 * size)) - np.int64(1)
    unit = np.int64(1) << step_shift
    for i in range(old.size):
        z = np.int64(zigzag[i]) & bits
        half = np.int64(np.uint64(z) >> np.uint64(1))
        step = half & ~(unit - 1)
        if z & unit:
            step = ~half & ~(unit - 1)
        place = ordered(old[i], flip, size) + step
        if place & sign:
            place ^= np.int64(flip)
        out[i] = place


def rotates(kind: Kind) -> bool:
    """True for kinds whose VALUES planes are of values rotated left by one: floats with a sign and a full width."""
    return kind in (Kind.F16, Kind.BF16, Kind.F32, Kind.F64)


def split_planes(values: NDArray[Any], *, rotated: bool = False) -> list[NDArray[np.uint8]]:
    """Elements (n,) to their bytes, one array (n,) per byte, lowest first."""
    if values.itemsize == 1:
        return [values.view(np.uint8)]
    planes = np.empty(values.nbytes, np.uint8)
    fill_planes(frozen(values), int(rotated), planes)
    return np.split(planes, values.itemsize)


def put_plane(plane: Any, b: Any, turn: Any, out: Any) -> None:
    """Set byte b of every out[i] to plane[i], for b from 0 on; then rotate right by `turn` bits.

    Unused; kept for programs that import it.
    """
    out[:] = plane if b == 0 else out | plane.astype(out.dtype) << 8 * b
    if b and turn:
        out[:] = out >> turn | out << 8 * out.itemsize - turn


def join_planes(planes: list[NDArray[np.uint8]], dtype: np.dtype[Any], *, rotated: bool = False) -> NDArray[Any]:
    """Inverse of `split_planes`."""
    if len(planes) == 1:
        return planes[0].view(dtype)
    if len(planes) != dtype.itemsize:
        raise ValueError(f"{dtype} has {dtype.itemsize} planes, not {len(planes)}")
    return _decode(
        [(STORED, np.ascontiguousarray(plane).data) for plane in planes], planes[0].size, rotated=rotated
    ).view(dtype)


def _decode(bodies: Sequence[tuple[int, memoryview]], count: int, *, rotated: bool) -> NDArray[np.uint8]:
    """Return the bytes of `count` elements from the method and body of each plane. Raises CodecError."""
    planes = [
        np.frombuffer(body, np.uint8) if method == HUFFMAN else _expand(body, method, count) for method, body in bodies
    ]
    starts = np.array([address_of(plane) for plane in planes], np.int64)
    sizes = np.array([len(body) if method == HUFFMAN else -1 for method, body in bodies], np.int64)
    scratch, out = np.empty((len(planes), count), np.uint8), np.empty(len(planes) * count, np.uint8)
    if error := decode_planes(starts, sizes, count, int(rotated), scratch, out):
        raise CodecError(BODY_ERRORS[error])
    return out


def _encode(values: NDArray[Any], order: Order, method: int, level: int, *, rotated: bool) -> list[bytes | memoryview]:
    """Return the compressed planes of elements (n,), as parts to be joined."""
    values = pack_nibbles(values) if order.step_shift else np.ascontiguousarray(values)
    count, width = values.size, values.itemsize
    split, bodies = np.empty(values.nbytes * (width > 1), np.uint8), np.empty((width, count + 8), np.uint8)
    sizes = np.empty(width, np.int64)
    code_planes(address_of(values), count, width, int(rotated), split, bodies, sizes)
    planes = (split if width > 1 else values).data
    parts: list[bytes | memoryview] = []
    for b, size in enumerate(sizes.tolist()):
        plane = planes[b * count : (b + 1) * count]
        if size == UNDECIDED:
            parts += write_planes([np.frombuffer(plane, np.uint8)], method, level)
        elif size == STORE:
            parts += bytes((STORED,)) + varint(count), plane
        else:
            parts += bytes((HUFFMAN,)) + varint(size), bodies[b, :size].data
    return parts


def _compress(data: memoryview, method: int, level: int) -> bytes:
    if method == LZ4:
        return bytes(lz4.block.compress(data, store_size=False))
    return zstandard.ZstdCompressor(level=level, write_checksum=False, write_content_size=False).compress(data)


def write_planes(planes: list[NDArray[np.uint8]], method: int, level: int) -> list[bytes | memoryview]:
    """Planes as parts of bytes to be joined, each compressed by `method` where a sample says that it helps."""
    out: list[bytes | memoryview] = []
    for plane in planes:
        middle = max(0, (plane.size - PROBE_BYTES) // 2)
        probe = plane[middle : middle + PROBE_BYTES]
        size = len(_compress(probe.data, method, level)) if probe.size else 0
        chosen = method
        coded_size = plan_lengths(probe)[1]
        if coded_size <= _NEAR * size:
            chosen, size = HUFFMAN, coded_size
        body: list[bytes | memoryview] = []
        if size < WORTH * probe.size + 32:
            body = _coded(plane) if chosen == HUFFMAN else [_compress(plane.data, method, level)]
        if not body or total_size(body) >= plane.size:
            out += [bytes((STORED,)), varint(plane.size), plane.data]
        else:
            out += [bytes((chosen,)), varint(total_size(body)), *body]
    return out


def _coded(plane: NDArray[np.uint8]) -> list[bytes | memoryview]:
    """The plane in its own Huffman code, as parts; none when that does not help."""
    lengths, size = plan_lengths(plane)
    return huffman_parts(plane, lengths) if size < plane.size else []


def total_size(parts: Sequence[bytes | memoryview]) -> int:
    """Bytes of all parts together."""
    return sum(len(part) for part in parts)


def read_planes(payload: memoryview, count: int, size: int) -> list[NDArray[np.uint8]]:
    """`count` planes of `size` bytes each. CodecError when the payload holds anything else."""
    return [_expand(body, method, size) for method, body in _bodies(payload, count)]


def _bodies(payload: memoryview, count: int) -> list[tuple[int, memoryview]]:
    reader = Reader(payload)
    return [(reader.byte(), reader.take(reader.varint())) for _ in range(count)]


def _expand(body: memoryview, method: int, size: int) -> NDArray[np.uint8]:
    if method == STORED:
        if len(body) != size:
            raise CodecError(f"a stored plane has {len(body)} bytes instead of {size}")
        return np.frombuffer(body, np.uint8)
    if method == HUFFMAN:
        return expand_huffman(body, size)
    out: bytes | bytearray
    try:
        if method == ZSTD:
            out = _decompress_zstd(body, size)
        elif method == LZ4:
            out = lz4.block.decompress(bytes(body), uncompressed_size=size)
        else:
            raise CodecError(f"unknown plane method {method}")
    except (zstandard.ZstdError, lz4.block.LZ4BlockError, ValueError, MemoryError) as error:
        raise CodecError(f"a plane does not decompress: {error}") from error
    if len(out) != size:
        raise CodecError(f"a plane has {len(out)} bytes instead of {size}")
    return np.frombuffer(out, np.uint8)


def _decompress_zstd(body: memoryview, size: int) -> bytearray:
    """At most `size` + 1 bytes of the frame; its window, and so the memory it asks for, is bounded by the plane too."""
    window = 1 << max(10, (size - 1).bit_length())
    out = bytearray(size + 1)
    with zstandard.ZstdDecompressor(max_window_size=window).stream_reader(body) as stream:
        at = 0
        while at <= size:
            step = stream.readinto(memoryview(out)[at:])
            if step == 0:
                break
            at += step
    del out[at:]
    return out


def step_planes(old: NDArray[Any], new: NDArray[Any], order: Order) -> list[NDArray[np.uint8]]:
    """STEPS planes of elements (n,)."""
    steps = _steps(old, new, order)
    return [pack_nibbles(steps)] if order.step_shift else split_planes(steps)


def _steps(old: NDArray[Any], new: NDArray[Any], order: Order) -> NDArray[Any]:
    steps = np.empty(new.size, order.dtype)
    zigzag_steps(frozen(old), frozen(new), order.flip, order.step_shift, steps)
    return steps


def value_planes(new: NDArray[Any], kind: Kind, order: Order) -> list[NDArray[np.uint8]]:
    """VALUES planes of elements (n,)."""
    if order.step_shift:
        return [pack_nibbles(new)]
    return split_planes(new, rotated=rotates(kind))


def encode_dense(
    pieces: Sequence[SpanPiece], kind: Kind, options: CodecOptions
) -> tuple[list[bytes | memoryview], tuple[Segment, ...], int, int]:
    """One dense record of whole pieces: its parts, segments, changed elements and the size of its payload.

    The parts are to be joined; there are no segments when nothing changed.
    """
    order = order_of(kind)
    new = pieces[0].new if len(pieces) == 1 else np.concatenate([piece.new for piece in pieces])
    segments = tuple(segment for piece in pieces for segment in piece.segments)
    olds = [piece.old for piece in pieces if piece.old is not None]
    old = None if not olds else olds[0] if len(olds) == 1 else np.concatenate(olds)
    changed = new.size if old is None else int(np.count_nonzero(old != new))
    if changed == 0:
        return [], (), 0, 0
    head = bytes((kind,)) + write_segments(segments, width_bytes(kind))
    check = check_of(new).to_bytes(4, "little")
    method, level = (LZ4, 0) if options.fast_dense else (ZSTD, options.zstd_level)
    raw_bytes = sum(segment.size for segment in segments)
    best = VALUES if old is None else _cheapest(_window(old), _window(new), kind, method, level)[0]
    if best == STEPS and old is not None:
        payload = _encode(_steps(old, new, order), order, method, level, rotated=False)
        if total_size(payload) < raw_bytes:
            start = bytes((STEPS,)) + head + check_of(old).to_bytes(4, "little") + check
            return [start, *payload], segments, changed, total_size(payload)
    if best == VALUES:
        payload = _encode(new, order, method, level, rotated=rotates(kind))
        if total_size(payload) < raw_bytes:
            return [bytes((VALUES,)) + head + check, *payload], segments, changed, total_size(payload)
    data = pack_nibbles(new) if order.step_shift else new.view(np.uint8)
    return [bytes((RAW,)) + head + check, data.data], segments, changed, raw_bytes


def decode_dense(record: Record, old: NDArray[Any]) -> NDArray[Any]:
    """The new elements (n,) of a dense record whose segments now hold `old`. CodecError when it is malformed."""
    order = order_of(record.kind)
    size = record.size
    if record.type == RAW:
        data = np.frombuffer(record.payload, np.uint8)
        return unpack_nibbles(data) if order.step_shift else data.view(order.dtype)
    width, turned = order.dtype.itemsize, record.type == VALUES and rotates(record.kind)
    data = _decode(_bodies(record.payload, width), size // width, rotated=turned)
    values = unpack_nibbles(data) if order.step_shift else data.view(order.dtype)
    if record.type == STEPS:
        out = np.empty(values.size, order.dtype)
        unzigzag_steps(frozen(old), values, order.flip, order.step_shift, out)
        return out
    return values


def choose_dense(pieces: Sequence[SpanPiece], kind: Kind, options: CodecOptions) -> bool:
    """True when a dense record is likely smaller than a sparse one, by a sample of the largest piece."""
    largest = max(pieces, key=lambda piece: piece.new.size)
    old, new = _window(largest.old), _window(largest.new)
    if old is None or new is None:
        return True
    differ = old != new
    share = float(np.mean(differ)) if differ.size else 0.0
    if share == 0.0:
        return False
    order = order_of(kind)
    moves = _steps(old, new, order)[differ] >> order.dtype.type(order.step_shift)
    step_bits = float(np.mean(np.log2(moves.astype(np.float64) + 1.0))) + 1.0
    mask_bits = 0.0 if share == 1.0 else -share * np.log2(share) - (1 - share) * np.log2(1 - share)
    sparse_bytes = new.size * (mask_bits + share * step_bits) / 8
    method, level = (LZ4, 0) if options.fast_dense else (ZSTD, options.zstd_level)
    _, dense_bytes = _cheapest(old, new, kind, method, level)
    return dense_bytes < sparse_bytes


def _window(values: NDArray[Any] | None) -> NDArray[Any] | None:
    """Up to 32768 elements from the middle."""
    if values is None:
        return None
    start = max(0, (values.size - 32768) // 2)
    return values[start : start + 32768]


def _cheapest(
    old: NDArray[Any] | None, new: NDArray[Any] | None, kind: Kind, method: int, level: int
) -> tuple[int, int]:
    """The dense record type that encodes the sample in the fewest bytes, and how many those are."""
    if new is None or new.size == 0:
        return RAW, 0
    order = order_of(kind)
    sizes = {RAW: new.nbytes >> (order.step_shift // 4)}
    sizes[VALUES] = total_size(_encode(new, order, method, level, rotated=rotates(kind)))
    if old is not None:
        sizes[STEPS] = total_size(_encode(_steps(old, new, order), order, method, level, rotated=False))
    best = min(sizes, key=lambda name: sizes[name])
    return best, sizes[best]
