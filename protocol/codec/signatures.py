"""List every kernel of the codec that Python calls, with the argument types for which it is compiled.

A kernel that only other kernels call is compiled into them, and is not listed.
"""

from __future__ import annotations

from typing import Any

import numba
from numba import types

from .decode import batches, chunk_index, merge, moving, stepping, steps
from .encode.differences import list_differences
from .encode.events import Events
from .encode.joining import copy_parts
from .encode.sparse import OpenChunk, encode_ranges, write_records
from .format import planes, ulp
from .format.plane_coder import code_planes, decode_planes
from .hashing.element_sum import sum_changes, sum_ranges
from .hashing.leaf_sum import sum_each
from .hashing.ranges import hash_each

_numba: Any = numba
_I64 = types.int64
_WIDTHS = (types.uint8, types.uint16, types.uint32, types.uint64)


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return (kernel, argument types) pairs. A kernel that works on elements has one for each width."""

    def given(dtype: Any, ndim: int = 1) -> Any:
        return types.Array(dtype, ndim, "C", readonly=True)

    def scratch(dtype: Any, ndim: int = 1) -> Any:
        return types.Array(dtype, ndim, "C")

    u8, _, u32, u64 = (scratch(w) for w in _WIDTHS)
    i64 = scratch(_I64)
    rows = scratch(types.uint32, 2)
    pairs = scratch(_I64, 2)
    queued = _numba.types.Tuple((u32, u64, pairs, rows))
    chunk, events = _numba.typeof(OpenChunk.allocate(1, 1)), _numba.typeof(Events.allocate(1, 1))
    out: list[tuple[Any, tuple[Any, ...]]] = [
        (hash_each, (i64, i64, _I64, _I64)),
        (sum_each, (i64, i64, scratch(types.uint64), scratch(types.uint64, 2))),
        (sum_ranges, (pairs, scratch(types.uint64))),
        (sum_changes, (pairs, _I64, given(types.uint32), _I64, _I64, scratch(types.uint64))),
        (ulp.spread_nibbles, (given(types.uint8), u8)),
        (ulp.join_nibbles, (given(types.uint8), u8)),
        (planes.count_bytes, (given(types.uint8), u32, i64)),
        (planes.assign_lengths, (i64, u8)),
        (planes.assign_codes, (u8, u32)),
        (planes.pair_codes, (u32, u32)),
        (planes.write_plane, (given(types.uint8), u32, u32, i64, u8, i64)),
        (code_planes, (_I64, _I64, _I64, _I64, u8, scratch(types.uint8, 2), i64)),
        (decode_planes, (i64, i64, _I64, _I64, scratch(types.uint8, 2), u8)),
        (copy_parts, (pairs, _I64)),
        (list_differences, (pairs, _I64, _I64, _I64)),
        (chunk_index.read_framing, (given(types.uint8), pairs, pairs, u8, rows)),
        (batches.take_segments, (pairs, pairs, pairs)),
        (batches.place_segments, (pairs, i64, i64, i64, pairs)),
        (merge.list_changes, (pairs, pairs, pairs, pairs, i64)),
        (merge.list_steps, (pairs, pairs, pairs, pairs, i64)),
        (merge.split_runs, (pairs, _I64, _I64, _I64, _I64, pairs)),
        (moving.place_records, (given(types.uint8), pairs, pairs, rows, pairs, pairs, pairs, scratch(_I64, 3), i64)),
        (moving.list_records, (pairs, pairs, pairs)),
        (moving.move_sparse, (pairs, pairs, pairs, u8, rows, queued)),
        (moving.move_dense, (i64, _I64, _I64, pairs, queued)),
        (moving.empty_queues, (pairs, rows)),
        (moving.read_elements, (_I64,) * 5),
        (steps.keep_steps, (pairs, pairs, pairs)),
        (steps.take_batch, (pairs, pairs, _I64, _I64, pairs, pairs)),
        (stepping.count_falls, (_I64, i64, i64, i64)),
        (stepping.move_rows, (pairs, scratch(types.uint64))),
        (write_records, (chunk, events)),
        (encode_ranges, (chunk, events, pairs, _I64, _I64)),
    ]
    for w in _WIDTHS:
        old, own = given(w), scratch(w)
        out += [
            (
                batches.decode_events,
                (given(types.uint8), pairs, pairs, i64, u8, rows, _I64, w, w, w, w, u8, u32, own, own, types.boolean),
            ),
            (batches.write_events, (pairs, i64, _I64, given(types.uint32), old)),
            (steps.read_steps, (given(types.uint8), pairs, rows, _I64, u32, own)),
            (ulp.zigzag_steps, (old, old, w, _I64, own)),
            (ulp.unzigzag_steps, (old, own, w, _I64, own)),
        ]
    return out
