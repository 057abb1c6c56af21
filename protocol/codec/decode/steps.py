"""Decode a chunk into positions and steps, without the old values.

Sparse records with one band and STEPS records allow that. Their checksums are over values, so they cannot be checked
here: the code that applies the steps checks the element sums instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ...errors import CodecError
from ..format.bitstream import read_events
from ..format.record import SPARSE, STEPS, Reader
from ..format.ulp import frozen, order_of, unpack_nibbles, unzigzag_steps
from ..kernels.bits import kernel, leaf_kernel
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
_TAKEN: Final = -1
_NO_REGION, _MISFIT, _BANDED, _REPLACED = range(-4, 0)

Allocate = Callable[[int], NDArray[np.uint8]]


def _on_heap(size_bytes: int) -> NDArray[np.uint8]:
    return np.empty(size_bytes, np.uint8)


class NeedsValuesError(CodecError):
    """A valid record cannot be decoded without old values. The message completes a sentence about the patch."""


def index_steps(contents: bytes | bytearray | memoryview, regions: NDArray[np.int64]) -> ChunkIndex:
    """Parse a chunk, and keep the records that change tensors. `regions` (n, 2) has each region's kind and size.

    Raises NeedsValuesError, and CodecError if the framing is malformed or a record does not fit its regions.
    """
    index = index_chunk(contents)
    kept = keep_steps(index.records, index.segments, np.ascontiguousarray(regions))
    if kept == _NO_REGION:
        raise CodecError(
            f"a record names region {index.segments[:, 0].max()}, but the layout has {len(regions)} regions"
        )
    if kept == _MISFIT:
        raise CodecError("a record does not match the element kind or the size of its region")
    if kept == _BANDED:
        raise NeedsValuesError("has several bands, which `bands = 1` on the head would avoid")
    if kept == _REPLACED:
        raise NeedsValuesError("replaces the values of a tensor")
    return ChunkIndex(index.data, index.records[:kept], index.segments, index.cuts, index.entries)


def decode_steps(
    contents: bytes | bytearray | memoryview, regions: NDArray[np.int64], allocate: Allocate = _on_heap
) -> Iterator[Batch]:
    """Decode a chunk lazily into batches whose `new` has steps and whose `old` is None. Raises as `index_steps` does.

    A step is modulo the element's size. It is zero for an element of a dense batch that does not change.
    `allocate(size)` gives the aligned bytes for the positions and the steps.
    """
    index = index_steps(contents, regions)
    # Any other allocator keeps all batches, so small ones would save nothing.
    most_events = MAX_EVENTS if allocate is _on_heap else 2 * _MAX_ELEMENTS
    records, segments, first = np.empty_like(index.records), np.empty_like(index.segments), 0
    while first < len(records):
        first, count, used, events = take_batch(index.records, index.segments, first, most_events, records, segments)
        if records.item(0, TYPE) == SPARSE:
            yield _sparse(index, records[:count], segments[:used], events, allocate)
        else:
            steps = _dense(index, records[0], allocate)
            yield Batch(Kind(records.item(0, KIND)), segments[:used], None, None, steps)
        segments = segments[used:]


def dense_steps(index: ChunkIndex, number: int) -> NDArray[Any]:
    """Return the step of every element of a STEPS record, as in a batch. Raises CodecError."""
    return _dense(index, index.records[number], _on_heap)


def _dense(index: ChunkIndex, row: NDArray[np.int64], allocate: Allocate) -> NDArray[Any]:
    record = Reader(index.data[row[START] :].data).record(())
    order = order_of(record.kind)
    width = order.dtype.itemsize
    data = read_elements(plane_bodies(record.payload, width), record.size // width, rotated=False)
    zigzag = unpack_nibbles(data) if order.step_shift else data.view(order.dtype)
    steps = allocate(zigzag.nbytes).view(zigzag.dtype)
    unzigzag_steps(frozen(np.zeros_like(zigzag)), zigzag, order.dtype.type(0), order.step_shift, steps)
    return steps


def _sparse(
    index: ChunkIndex, records: NDArray[np.int64], segments: NDArray[np.int64], events: int, allocate: Allocate
) -> Batch:
    order = order_of(kind := Kind(records.item(0, KIND)))
    positions = allocate(4 * events).view(np.uint32)
    steps = allocate(order.dtype.itemsize * events).view(order.dtype)
    if not read_steps(index.data, records, index.entries, max(BITS[kind].bit_length(), 3), positions, steps):
        raise CodecError("a record's streams do not decode")
    if order.step_shift:
        steps *= 1 << order.step_shift
    return Batch(kind, segments, positions, None, steps, len(records))


@leaf_kernel
def keep_steps(records: Any, segments: Any, regions: Any) -> Any:
    """Move the records that change tensors to the front. Return their number, or the lowest code of a problem."""
    kept = problem = 0
    for row in records:
        in_tensor = False
        for segment in segments[row[FIRST] : row[END]]:
            if segment[0] >= len(regions):
                return _NO_REGION
            kind, size = regions[segment[0], 0], regions[segment[0], 1]
            in_tensor |= kind != NO_TENSOR
            if segment[1] > size - segment[2] or (kind != NO_TENSOR and row[KIND] != kind):
                problem = _MISFIT
        if in_tensor and (row[TYPE] != SPARSE or row[EVENTS] > 0):
            if row[BANDS] > 1:
                problem = min(problem, _BANDED)
            if row[TYPE] != SPARSE and row[TYPE] != STEPS:
                problem = min(problem, _REPLACED)
            copy_bytes(start_of(records[kept]), start_of(row), row.nbytes)
            kept += 1
    return problem or kept


@leaf_kernel
def take_batch(records: Any, segments: Any, first: Any, most_events: Any, own: Any, own_segments: Any) -> Any:
    """Copy the record `first` to `own`, and if it is sparse, later ones of its kind. Mark them as taken in `records`.

    Returns the first record that is left, and the numbers of the batch's records, segments and events.
    """
    count = events = elements = 0
    type_, kind = records[first, TYPE], records[first, KIND]
    for row in records[first : len(records) if type_ == SPARSE else first + 1]:
        if row[TYPE] == type_ and row[KIND] == kind:
            if count and (events + row[EVENTS] > most_events or elements >= _MAX_ELEMENTS):
                break
            copy_bytes(start_of(own[count]), start_of(row), row.nbytes)
            count, events, elements, row[TYPE] = count + 1, events + row[EVENTS], elements + row[ELEMENTS], _TAKEN
    while first < len(records) and records[first, TYPE] == _TAKEN:
        first += 1
    return first, count, take_segments(own[:count], segments, own_segments), events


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
