"""Decode dense records, which hold every element of their segments as raw bytes or as compressed byte planes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import lz4.block
import numpy as np
import zstandard
from numpy.typing import NDArray

from ...errors import BaseMismatchError, CodecError
from ..format.plane_coder import decode_planes, rotates
from ..format.planes import BODY_ERRORS
from ..format.record import HUFFMAN, LZ4, RAW, STEPS, STORED, VALUES, ZSTD, Reader, Record, check_of
from ..format.ulp import elements_of, frozen, order_of, unpack_nibbles, unzigzag_steps
from ..kernels.memory import address_of


def decode_checked(record: Record, olds: Sequence[NDArray[np.uint8]]) -> NDArray[Any]:
    """Return a dense record's new elements. `olds` are the bytes of its segments, which only STEPS records need.

    Raises BaseMismatchError if the record was encoded against other values, and CodecError if it is malformed.
    """
    order = order_of(record.kind)
    old = np.empty(0, order.dtype)
    if record.type == STEPS and olds:
        old = elements_of(olds[0] if len(olds) == 1 else np.concatenate(olds), order)
        if check_of(old) != record.check_old:
            raise BaseMismatchError("a record was encoded against a different base")
    values = decode_dense(record, old)
    if check_of(values) != record.check_new:
        raise CodecError("a record's new values do not match its checksum")
    return values


def decode_dense(record: Record, old: NDArray[Any]) -> NDArray[Any]:
    """Return the new elements of a dense record, given the `old` ones, without checking either. Raises CodecError."""
    order = order_of(record.kind)
    size = record.size
    if record.type == RAW:
        data = np.frombuffer(record.payload, np.uint8)
        return unpack_nibbles(data) if order.step_shift else data.view(order.dtype)
    width, turned = order.dtype.itemsize, record.type == VALUES and rotates(record.kind)
    data = read_elements(plane_bodies(record.payload, width), size // width, rotated=turned)
    values = unpack_nibbles(data) if order.step_shift else data.view(order.dtype)
    if record.type == STEPS:
        out = np.empty(values.size, order.dtype)
        unzigzag_steps(frozen(old), values, order.flip, order.step_shift, out)
        return out
    return values


def plane_bodies(payload: memoryview, count: int) -> list[tuple[int, memoryview]]:
    """Return the method and the body of each of the `count` planes in a record's payload. Raises CodecError."""
    reader = Reader(payload)
    return [(reader.byte(), reader.take(reader.varint())) for _ in range(count)]


def read_elements(bodies: Sequence[tuple[int, memoryview]], count: int, *, rotated: bool) -> NDArray[np.uint8]:
    """Return the bytes of `count` elements from the method and body of each plane. Raises CodecError."""
    planes = [
        np.frombuffer(body, np.uint8) if method == HUFFMAN else expand(body, method, count) for method, body in bodies
    ]
    starts = np.array([address_of(plane) for plane in planes], np.int64)
    sizes = np.array([len(body) if method == HUFFMAN else -1 for method, body in bodies], np.int64)
    scratch, out = np.empty((len(planes), count), np.uint8), np.empty(len(planes) * count, np.uint8)
    if error := decode_planes(starts, sizes, count, int(rotated), scratch, out):
        raise CodecError(BODY_ERRORS[error])
    return out


def expand(body: memoryview, method: int, size: int) -> NDArray[np.uint8]:
    """Return the `size` bytes of a plane that is stored, or compressed with zstd or lz4. Raises CodecError."""
    if method == STORED:
        if len(body) != size:
            raise CodecError(f"a stored plane has {len(body)} bytes instead of {size}")
        return np.frombuffer(body, np.uint8)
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
    """Decompress at most `size` + 1 bytes of a frame. The size also bounds the window, and so the memory."""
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
