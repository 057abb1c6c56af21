"""Decode a chunk into positions and steps, without the old values.

Sparse records with one band and STEPS records allow that. Their checksums are over values, so they cannot be checked
here: whoever takes the steps checks the element sums instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ...errors import CodecError
from ..format.bitstream import read_events
from ..format.record import SPARSE, STEPS, Reader
from ..format.ulp import frozen, order_of, unpack_nibbles, unzigzag_steps
from ..kernels.bits import kernel
from ..kernels.memory import copy_bytes, start_of
from .batches import MAX_EVENTS, Batch, take_segments
from .chunk_index import (
    BAND,
    BANDS,
    COUNTS,
    ELEMENTS,
    END,
    EVENTS,
    FIRST,
    KIND,
    LENGTH,
    PAYLOAD,
    SPLIT,
    START,
    TYPE,
    ChunkIndex,
    index_chunk,
)
from .dense import plane_bodies, read_elements

NO_TENSOR: Final = -1
"""The kind of a region whose changes are ignored."""

_MAX_ELEMENTS: Final = 1 << 31  # one more record still fits 32-bit positions

Allocate = Callable[[int], NDArray[np.uint8]]


def _on_heap(size_bytes: int) -> NDArray[np.uint8]:
    return np.empty(size_bytes, np.uint8)


class NeedsValuesError(CodecError):
    """A valid record does not give positions and steps. The message continues a sentence about the patch."""


def index_steps(contents: bytes | bytearray | memoryview, regions: NDArray[np.int64]) -> ChunkIndex:
    """Parse a chunk, and keep the records that change tensors. `regions` (n, 2) has each region's kind and size.

    Raises NeedsValuesError, and CodecError if the framing is malformed or a record does not fit its regions.
    """
    index = index_chunk(contents)
    records, (numbers, offsets, sizes) = index.records, index.segments.T
    if numbers.max(initial=-1) >= len(regions):
        raise CodecError(f"a record names region {numbers.max()} of {len(regions)}")
    kinds, room = regions[numbers].T
    owners = np.repeat(np.arange(len(records)), records[:, END] - records[:, FIRST])[kinds != NO_TENSOR]
    if (offsets > room - sizes).any() or (records[owners, KIND] != kinds[kinds != NO_TENSOR]).any():
        raise CodecError("a record does not have the kind or the size of its region")
    records = records[np.bincount(owners, minlength=len(records)) > 0]
    records = records[(records[:, TYPE] != SPARSE) | (records[:, EVENTS] > 0)]
    if (records[:, BANDS] > 1).any():
        raise NeedsValuesError("has several bands, which `bands = 1` on the head would avoid")
    if ((records[:, TYPE] != SPARSE) & (records[:, TYPE] != STEPS)).any():
        raise NeedsValuesError("replaces the values of a tensor")
    return replace(index, records=records)


def decode_steps(
    contents: bytes | bytearray | memoryview, regions: NDArray[np.int64], allocate: Allocate = _on_heap
) -> Iterator[Batch]:
    """Decode a chunk lazily into batches whose `new` has steps and whose `old` is None. Raises as `index_steps` does.

    A step is modulo the element's size. It is zero for an element of a dense batch that does not change.
    `allocate(size)` gives the aligned bytes for the positions and the steps.
    """
    index = index_steps(contents, regions)
    is_sparse = index.records[:, TYPE] == SPARSE
    for row in index.records[~is_sparse]:
        yield _dense(index, row, allocate)
    for kind in set(index.records[is_sparse, KIND].tolist()):
        own = index.records[is_sparse & (index.records[:, KIND] == kind)]
        groups = own[:, ELEMENTS].cumsum() // _MAX_ELEMENTS
        if allocate is _on_heap:  # any other keeps all batches, so small ones would save nothing
            groups += own[:, EVENTS].cumsum() // MAX_EVENTS
        for records in np.split(own, np.flatnonzero(groups[1:] != groups[:-1]) + 1):
            yield _sparse(index, Kind(kind), records, allocate)


def _dense(index: ChunkIndex, row: NDArray[np.int64], allocate: Allocate) -> Batch:
    record = Reader(index.data[row[START] :].data).record(())
    order = order_of(record.kind)
    width = order.dtype.itemsize
    data = read_elements(plane_bodies(record.payload, width), record.size // width, rotated=False)
    zigzag = unpack_nibbles(data) if order.step_shift else data.view(order.dtype)
    steps = allocate(zigzag.nbytes).view(zigzag.dtype)
    unzigzag_steps(frozen(np.zeros_like(zigzag)), zigzag, order.dtype.type(0), order.step_shift, steps)
    return Batch(record.kind, index.segments[row[FIRST] : row[END]], None, None, steps)


def _sparse(index: ChunkIndex, kind: Kind, records: NDArray[np.int64], allocate: Allocate) -> Batch:
    order, segments = order_of(kind), np.empty_like(index.segments)
    segments = segments[: take_segments(records, index.segments, segments)]
    positions = allocate(4 * int(records[:, EVENTS].sum())).view(np.uint32)
    steps = allocate(order.dtype.itemsize * positions.size).view(order.dtype)
    if not read_steps(index.data, records, index.entries, max(BITS[kind].bit_length(), 3), positions, steps):
        raise CodecError("a record's streams do not decode")
    if order.step_shift:
        steps *= 1 << order.step_shift
    return Batch(kind, segments, positions, None, steps, len(records))


@kernel
def read_steps(data: Any, records: Any, entries: Any, class_bits: Any, positions: Any, steps: Any) -> Any:
    """Decode sparse records with one band into arrays that have room for their events. Return whether all are valid."""
    done = origin = 0
    for row in records:
        ranks, own = positions[done : done + row[EVENTS]], steps[done : done + row[EVENTS]]
        stream = np.zeros(row[LENGTH] + 32, np.uint8)
        copy_bytes(start_of(stream), start_of(data) + row[PAYLOAD], row[LENGTH])
        counts, table = row[COUNTS : COUNTS + 1], entries[row[BAND] : row[BAND] + 1]
        if not read_events(stream, row[SPLIT], row[LENGTH], counts, table, class_bits, row[ELEMENTS], ranks, own):
            return False
        for j in range(ranks.size):
            ranks[j] += origin
        done, origin = done + ranks.size, origin + row[ELEMENTS]
    return True
