"""Keep the released low-level functions of the codec that its kernels no longer need, mostly as plain NumPy."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numba.core.caching import FunctionCache as FunctionCache  # noqa: PLC0414
from numpy.typing import NDArray

from ...protocol.codec.decode.dense import plane_bodies, read_elements
from ...protocol.codec.encode.bands import TABLE_BITS, best_cuts
from ...protocol.codec.encode.dense import steps_of
from ...protocol.codec.format.huffman import gap_bucket, step_class
from ...protocol.codec.format.plane_coder import fill_planes, rotates
from ...protocol.codec.format.record import HUFFMAN, STORED
from ...protocol.codec.format.tiles import band_tile
from ...protocol.codec.format.ulp import LEVELS, Order, frozen, pack_nibbles, step_between
from ...protocol.codec.kernels.bits import LANES
from ...protocol.dtypes import Kind

BAND_SHIFT: Final = 28
SAMPLE_WINDOW: Final = 1024
MOST_TABLES: Final = 3


def _levels(values: Any, mask: Any, low: Any, shift: Any) -> Any:
    return (((values & mask) - low) >> shift).astype(np.uint8)


def sample_levels(
    old: Any, new: Any, mask: Any, low: Any, level_shift: Any, stride: int, phase: int, present: Any, changed: Any
) -> None:
    """Add the elements of every `stride`-th window, from window `phase` on, to the counts of their levels."""
    for start in range(phase * SAMPLE_WINDOW, old.size, stride * SAMPLE_WINDOW):
        window = slice(start, start + SAMPLE_WINDOW)
        levels = _levels(old[window], mask, low, level_shift)
        present += np.bincount(levels, minlength=LEVELS)
        changed += np.bincount(levels[old[window] != new[window]], minlength=LEVELS)


def alike(present: NDArray[np.int64], changed: NDArray[np.int64], scale: float, bands: int) -> list[NDArray[np.int64]]:
    """Sort records into at most three groups whose members change at similar rates.

    `present` and `changed` (records, 256) are sampled counts by level. A group is split where the bits that this saves,
    by Poisson's log-likelihood, pay for another table.
    """
    rates = changed.sum(axis=0) / np.maximum(1, present.sum(axis=0))
    expected = present @ rates
    counted = changed.sum(axis=1).astype(np.float64)
    order = np.argsort(counted / np.maximum(expected, 1e-9), kind="stable")
    groups = [order]
    price = 8.0 + bands * TABLE_BITS / scale
    while len(groups) < MOST_TABLES:
        parts = [_best_part(counted[group], expected[group]) for group in groups]
        best = max(range(len(groups)), key=lambda i: parts[i][0])
        gain, cut = parts[best]
        if gain <= price:
            break
        groups[best : best + 1] = [groups[best][:cut], groups[best][cut:]]
    return [np.sort(group) for group in groups if group.size]


def _best_part(counted: NDArray[np.float64], expected: NDArray[np.float64]) -> tuple[float, int]:
    """Return the most bits that a separate rate for the first records saves, and the number of those records."""
    left_counted, left_expected = np.cumsum(counted)[:-1], np.cumsum(expected)[:-1]
    if left_counted.size == 0:
        return 0.0, 0

    def fit(count: NDArray[np.float64] | float, expect: NDArray[np.float64] | float) -> NDArray[np.float64]:
        return np.asarray(count * np.log2(np.maximum(count, 1e-9) / np.maximum(expect, 1e-9)))

    total_counted, total_expected = float(counted.sum()), float(expected.sum())
    gains = fit(left_counted, left_expected) + fit(total_counted - left_counted, total_expected - left_expected)
    cut = int(np.argmax(gains))
    return float(gains[cut] - fit(total_counted, total_expected)), cut + 1


def plan_cuts(present: NDArray[np.int64], changed: NDArray[np.int64], elements: int, bands: int) -> NDArray[np.uint8]:
    """Return the levels (uint8, from 0) at which bands start, given the counts of a sample of `elements`."""
    seen = int(present.sum())
    if bands <= 1 or seen == 0 or int(changed.sum()) < 16:
        return np.zeros(1, np.uint8)
    scale = elements / seen
    cuts = np.empty(bands, np.int64)
    found = best_cuts(present * scale, changed * scale, bands, cuts)
    return np.concatenate([np.zeros(1, np.uint8), cuts[:found].astype(np.uint8)])


def scan_plain(old: Any, new: Any, seen: Any, marks: Any, values: Any, found: int) -> int:
    """Run `scan_bands` with one band."""
    return scan_bands(old, new, 0, 0, 0, np.zeros(1, np.uint8), seen, marks, values, found)


def scan_bands(
    old: Any, new: Any, mask: Any, low: Any, shift: Any, cuts: Any, seen: Any, marks: Any, values: Any, found: int
) -> int:
    """Write band << 28 | gap to `marks`, and (old, new) to `values`, for each change from index `found` on.

    `seen` (bands, 2) carries each band's elements, and the rank after its last event, from call to call. Returns the
    next free index, or -1 if `marks` is too short.
    """
    bands, places = cuts.searchsorted(_levels(old, mask, low, shift), "right") - 1, np.flatnonzero(old != new)
    end = found + places.size
    if end > marks.size:
        return -1
    values[found:end] = np.column_stack((old[places], new[places]))
    for band, state in enumerate(seen):
        members, own = np.flatnonzero(bands == band), bands[places] == band
        ends = np.append(state[1], state[0] + members.searchsorted(places[own]) + 1)
        marks[found:end][own] = np.diff(ends) - 1 | band << BAND_SHIFT
        state[:] = state[0] + members.size, ends[-1]
    return end


def arrange(
    marks: Any, values: Any, flip: Any, step_shift: int, counts: Any, gaps: Any, steps: Any, olds: Any, news: Any,
    gap_counts: Any, step_counts: Any,
) -> None:  # fmt: skip
    """Sort the events of `scan_bands` by band into the other arrays, and add their symbols to the histograms."""
    counts[:] = np.bincount(marks >> BAND_SHIFT, minlength=counts.size)
    for to, event in enumerate(np.argsort(marks >> BAND_SHIFT, kind="stable")):
        band, gap = divmod(int(marks[event]), 1 << BAND_SHIFT)
        gaps[to], (olds[to], news[to]) = gap, values[event]
        step = step_between(olds[to], news[to], flip, step_shift, values.itemsize)
        steps[to] = step % (1 << 8 * steps.itemsize)
        gap_counts[band, gap_bucket(gap)] += 1
        step_counts[band, step_class(step)] += 1


def differ_tile(
    old: Any, new: Any, base: int, size: int, mask: Any, low: Any, shift: Any, cuts: Any, levels: Any, flags: Any,
    counts: Any, words: Any,
) -> None:  # fmt: skip
    """Run `band_tile` on `old`, and set bit t of words[q] where element 64 q + t differs from that of `new`."""
    band_tile(old, base, size, mask, low, shift, cuts, levels, flags, counts)
    differ = np.pad(old[base : base + size] != new[base : base + size], (0, -size % LANES))
    words[: differ.size // LANES] = np.packbits(differ, bitorder="little").view(np.uint64)


def differ_tail(old: Any, new: Any, base: int, size: int) -> int:
    """Return the bits of the elements that differ in a tile's last, incomplete word."""
    tail = slice(base + size // LANES * LANES, base + size)
    return sum(1 << int(place) for place in np.flatnonzero(old[tail] != new[tail]))


def list_places(words: Any, count: int, places: Any) -> int:
    """Write the indices of the set bits of `words[:count]` to `places`, and return their number."""
    found = np.flatnonzero(np.unpackbits(words[:count].view(np.uint8), bitorder="little"))
    places[: found.size] = found
    return found.size


def split_planes(values: NDArray[Any], *, rotated: bool = False) -> list[NDArray[np.uint8]]:
    """Return one array for each byte of the elements, lowest first."""
    if values.itemsize == 1:
        return [values.view(np.uint8)]
    planes = np.empty(values.nbytes, np.uint8)
    fill_planes(frozen(values), int(rotated), planes)
    return np.split(planes, values.itemsize)


def step_planes(old: NDArray[Any], new: NDArray[Any], order: Order) -> list[NDArray[np.uint8]]:
    """Return the planes of a STEPS record."""
    steps = steps_of(old, new, order)
    return [pack_nibbles(steps)] if order.step_shift else split_planes(steps)


def value_planes(new: NDArray[Any], kind: Kind, order: Order) -> list[NDArray[np.uint8]]:
    """Return the planes of a VALUES record."""
    if order.step_shift:
        return [pack_nibbles(new)]
    return split_planes(new, rotated=rotates(kind))


def put_plane(plane: Any, b: int, turn: int, out: Any) -> None:
    """Set byte b of every out[i] to plane[i], for b from 0 on. Then rotate right by `turn` bits."""
    out[:] = plane if b == 0 else out | plane.astype(out.dtype) << 8 * b
    if b and turn:
        out[:] = out >> turn | out << 8 * out.itemsize - turn


def join_planes(planes: list[NDArray[np.uint8]], dtype: np.dtype[Any], *, rotated: bool = False) -> NDArray[Any]:
    """Return the elements that `split_planes` was given."""
    if len(planes) == 1:
        return planes[0].view(dtype)
    if len(planes) != dtype.itemsize:
        raise ValueError(f"{dtype} has {dtype.itemsize} planes, not {len(planes)}")
    return read_elements(
        [(STORED, np.ascontiguousarray(plane).data) for plane in planes], planes[0].size, rotated=rotated
    ).view(dtype)


def read_planes(payload: memoryview, count: int, size: int) -> list[NDArray[np.uint8]]:
    """Return the `count` planes of `size` bytes in a payload. Raises CodecError if it holds anything else."""
    return [read_elements([body], size, rotated=False) for body in plane_bodies(payload, count)]


def expand_huffman(body: memoryview, size: int) -> NDArray[np.uint8]:
    """Return the `size` bytes of a Huffman body. Raises CodecError if it holds anything else."""
    return read_elements([(HUFFMAN, body)], size, rotated=False)
