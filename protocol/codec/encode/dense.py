"""Encode dense records as compressed byte planes, for ranges that have no parent or changed too much for positions.

STEPS planes hold the zigzagged ULP differences to the parent. VALUES planes hold the values themselves, with floats
rotated by one bit so that the exponent fills a byte of its own. Plane b holds byte b of every element. Each plane is
compressed separately, or stored if that does not help, as with mantissa bytes.

With one band, a range with old bytes always gets STEPS, so that the whole patch can be applied as a relative delta.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import lz4.block
import numpy as np
import zstandard
from numpy.typing import NDArray

from ...dtypes import Kind, width_bytes
from ..format.plane_coder import PROBE_BYTES, STORE, UNDECIDED, WORTH, code_planes, rotates
from ..format.planes import huffman_parts, plan_lengths
from ..format.record import (
    HUFFMAN,
    LZ4,
    MAX_OVERHEAD,
    RAW,
    STEPS,
    STORED,
    VALUES,
    ZSTD,
    check_of,
    varint,
    write_segments,
)
from ..format.ulp import Order, bytes_of, frozen, order_of, pack_nibbles, zigzag_steps
from ..kernels.memory import address_of
from .joining import gathered
from .spans import CodecOptions, SpanGroup

_NEAR: Final = 1.03  # a Huffman code may be this much larger than zstd or lz4, because it is several times faster
_SAMPLE_ELEMENTS: Final = 32768


class DenseRecord(NamedTuple):
    """The bytes of a record, and the counts that it adds to an `EncodedChunk`."""

    body: bytes | memoryview
    elements: int
    changed: int
    raw_bytes: int
    payload_bytes: int


def dense_records(group: SpanGroup, options: CodecOptions, max_size: int) -> Iterator[DenseRecord]:
    """Yield records of at most `max_size` bytes for a group, halving it as needed. Unchanged halves get none."""
    if group.size + MAX_OVERHEAD <= max_size:
        if not group.changed:
            return
        head, payload = encode_record(group, options)
        if len(head) + total_size(payload) <= group.size + MAX_OVERHEAD:
            body = gathered([head, *payload])
            yield DenseRecord(body, group.new.size, group.changed, group.size, total_size(payload))
            return
    for half in group.halves():  # a single element always fits
        yield from dense_records(half, options, max_size)


def encode_record(group: SpanGroup, options: CodecOptions) -> tuple[bytes, list[bytes | memoryview]]:
    """Return the framing of one record for a whole group, and its payload as parts to be joined."""
    kind, old, new, order = group.kind, group.old, group.new, order_of(group.kind)
    head = bytes((kind,)) + write_segments(group.segments, width_bytes(kind))
    check = check_of(new).to_bytes(4, "little")
    relative = options.bands == 1
    best = VALUES if old is None else STEPS if relative else _cheapest(_sample(old), _sample(new), kind, options)[0]
    if best == STEPS and old is not None:
        payload = _encode(steps_of(old, new, order), order, options, rotated=False)
        if relative or total_size(payload) < group.size:
            return bytes((STEPS,)) + head + check_of(old).to_bytes(4, "little") + check, payload
    if best == VALUES:
        payload = _encode(new, order, options, rotated=rotates(kind))
        if total_size(payload) < group.size:
            return bytes((VALUES,)) + head + check, payload
    return bytes((RAW,)) + head + check, [bytes_of(new, order).data]


def is_dense_smaller(group: SpanGroup, options: CodecOptions) -> bool:
    """Estimate from a sample whether a dense record for a group is smaller than a sparse one."""
    if group.old is None:
        return True
    old, new, order = _sample(group.old), _sample(group.new), order_of(group.kind)
    differ = old != new
    share = float(np.mean(differ)) if differ.size else 0.0
    if share == 0.0:
        return False
    moves = steps_of(old, new, order)[differ] >> order.dtype.type(order.step_shift)
    step_bits = float(np.mean(np.log2(moves.astype(np.float64) + 1.0))) + 1.0
    mask_bits = 0.0 if share == 1.0 else -share * np.log2(share) - (1 - share) * np.log2(1 - share)
    return bool(_cheapest(old, new, group.kind, options)[1] < new.size * (mask_bits + share * step_bits) / 8)


def steps_of(old: NDArray[Any], new: NDArray[Any], order: Order) -> NDArray[Any]:
    """Return the zigzagged step from each old element to the new one."""
    steps = np.empty(new.size, order.dtype)
    zigzag_steps(frozen(old), frozen(new), order.flip, order.step_shift, steps)
    return steps


def _sample(values: NDArray[Any]) -> NDArray[Any]:
    start = max(0, (values.size - _SAMPLE_ELEMENTS) // 2)
    return values[start : start + _SAMPLE_ELEMENTS]


def _cheapest(old: NDArray[Any], new: NDArray[Any], kind: Kind, options: CodecOptions) -> tuple[int, int]:
    """Return the permitted record type that encodes a sample in the fewest bytes, and that size."""
    order = order_of(kind)
    steps = total_size(_encode(steps_of(old, new, order), order, options, rotated=False))
    if options.bands == 1:
        return STEPS, steps
    sizes = {
        RAW: new.nbytes >> (order.step_shift // 4),
        VALUES: total_size(_encode(new, order, options, rotated=rotates(kind))),
        STEPS: steps,
    }
    return min(sizes.items(), key=lambda item: item[1])


def _encode(values: NDArray[Any], order: Order, options: CodecOptions, *, rotated: bool) -> list[bytes | memoryview]:
    """Return the compressed planes of elements (n,), as parts to be joined."""
    values = pack_nibbles(values) if order.step_shift else np.ascontiguousarray(values)
    method, level = (LZ4, 0) if options.fast_dense else (ZSTD, options.zstd_level)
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


def write_planes(planes: list[NDArray[np.uint8]], method: int, level: int) -> list[bytes | memoryview]:
    """Encode planes as parts to be joined. A sample of each decides between `method`, Huffman and storing it."""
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


def _compress(data: memoryview, method: int, level: int) -> bytes:
    if method == LZ4:
        return bytes(lz4.block.compress(data, store_size=False))
    return zstandard.ZstdCompressor(level=level, write_checksum=False, write_content_size=False).compress(data)


def _coded(plane: NDArray[np.uint8]) -> list[bytes | memoryview]:
    """Return a plane's Huffman body as parts, or no parts if it would not be smaller than the plane."""
    lengths, size = plan_lengths(plane)
    return huffman_parts(plane, lengths) if size < plane.size else []


def total_size(parts: Sequence[bytes | memoryview]) -> int:
    """Return the bytes of all parts together."""
    return sum(len(part) for part in parts)
