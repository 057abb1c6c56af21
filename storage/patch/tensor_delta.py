"""Write the elements that changed between two versions as one safetensors file, for an engine to apply.

For each tensor `NAME` that differs: `NAME.indices`, element numbers in row-major order, rising (int32, or int64 where
the tensor has more than 2^31 - 1 elements), and `NAME.values`, the new elements in the tensor's own dtype. Elements of
dtypes whose width is no whole number of bytes (F4, F6) are addressed by the byte: indices count bytes, values are U8.
The file's `__metadata__` has the caller's metadata and, as JSON under "tensors", dtype and shape of every tensor named.
"""

from __future__ import annotations

import itertools
import os
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, Final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ...protocol.codec.encode.differences import COLUMNS, COUNT, NEW, OLD, SIZE, list_differences
from ...protocol.codec.kernels.memory import address_of
from ...protocol.wire.layout import File, Layout, Role, intern_layout
from ..activity import TrackedPool
from ..checkpoint.mapped_files import MappedFiles
from ..errors import LoadInFullError
from .delta_file import Tensor, TensorTable, delta_file, storing

_TILE_BYTES: Final = 16 << 20
"""The bytes that are compared in one call. This bounds the memory that the differences take."""
_COPY_BYTES: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class Change:
    """Changed elements of one tensor: `positions` (k,) signed, rising; `values` (k,) unsigned, of its width."""

    tensor: int
    positions: NDArray[Any]
    values: NDArray[Any]


_Piece = tuple[int, Tensor, int, int]
"""A range of a tensor: its number, the tensor, and the first byte and size."""

Work = Callable[[], Sequence[Change]]
"""A function that finds the changes in one range. A delta's `Work` items are in order of tensor and element."""


def common_tensors(old: Layout, new: Layout) -> list[Tensor]:
    """The tensors of two versions, in the order of the old one.

    Their offsets and files may differ, as may everything besides the tensors. Raises LoadInFullError when a name,
    dtype or shape differs, or when a name is not unique.
    """
    return list(old.derived(_own_tensors)) if old == new else _matched(old, new)


def tensors_of(layout: Layout) -> Layout:
    """Return a layout's tensors as one file, so that what is derived from them outlasts a change of anything else."""
    return layout.derived(_tensors_and_regions)[0]


def tensor_regions(old: Layout, new: Layout) -> NDArray[np.int64]:
    """Return the region that each tensor of `old` has in `new`. Raises as `common_tensors` does."""
    tensors, regions = new.derived(_tensors_and_regions)
    if tensors is tensors_of(old):
        tensors.derived(_own_tensors)  # raises if a name repeats
        return regions
    return regions[[tensor.new for tensor in _matched(tensors_of(old), tensors)]]


def _tensors_and_regions(layout: Layout) -> tuple[Layout, NDArray[np.int64]]:
    regions = [region for file in layout.files for region in file.regions]
    is_tensor = [region.role is Role.TENSOR for region in regions]
    tensors = File("tensors", tuple(itertools.compress(regions, is_tensor)))
    return intern_layout(Layout((tensors,))), np.flatnonzero(is_tensor)


def _own_tensors(layout: Layout) -> list[Tensor]:
    return _matched(layout, layout)


def _matched(old: Layout, new: Layout) -> list[Tensor]:
    before, after = _by_name(old), _by_name(new)
    for name in before.keys() ^ after.keys():
        where = "gone from" if name in before else "new in"
        raise LoadInFullError(f"tensor {name!r} is {where} the later version: load it in full")
    tensors = []
    for name, (number, dtype, shape, size) in before.items():
        there, later_dtype, later_shape, _ = after[name]
        if (dtype, shape) != (later_dtype, later_shape):
            raise LoadInFullError(
                f"tensor {name!r} was {dtype} {list(shape)} and is {later_dtype} {list(later_shape)}: load in full"
            )
        tensors.append(Tensor(name, dtype, shape, size, number, there))
    return tensors


def _by_name(layout: Layout) -> dict[str, tuple[int, str, tuple[int, ...], int]]:
    found: dict[str, tuple[int, str, tuple[int, ...], int]] = {}
    for placed in layout.placed():
        region = placed.region
        if region.role is not Role.TENSOR:
            continue
        if region.name in found:
            raise LoadInFullError(f"tensor {region.name!r} is in more than one file: load in full")
        found[region.name] = (placed.number, region.dtype, region.shape, region.size)
    return found


def compare(tensors: Sequence[Tensor], old: MappedFiles, new: MappedFiles) -> Iterator[Work]:
    """Yield work that compares two slots. Hold both until it is done, and `check` them afterwards."""
    pieces: list[_Piece] = []
    room = _TILE_BYTES
    for number, tensor in enumerate(tensors):
        first = 0
        while first < tensor.size_bytes:
            size = min(room, tensor.size_bytes - first)
            pieces.append((number, tensor, first, size))
            first, room = first + size, (room - size) // 8 * 8
            if not room:
                yield partial(_compare_slots, pieces, old, new)
                pieces, room = [], _TILE_BYTES
    if pieces:
        yield partial(_compare_slots, pieces, old, new)


def _compare_slots(pieces: Sequence[_Piece], old: MappedFiles, new: MappedFiles) -> list[Change]:
    before, _old_mappings = _addresses(old, [(tensor.old, first, size) for _, tensor, first, size in pieces])
    after, _new_mappings = _addresses(new, [(tensor.new, first, size) for _, tensor, first, size in pieces])
    return _changes(pieces, before, after)


def _addresses(files: MappedFiles, segments: Sequence[tuple[int, int, int]]) -> tuple[NDArray[np.int64], object]:
    ranges = files.table.places(np.array(segments, np.int64))
    for file in set(ranges[:, 0].tolist()):
        files.view(file, 0, 0)  # raises if the file is not whole
    return files.file_addresses(ranges)


def changes_of(
    number: int, tensor: Tensor, first: int, before: NDArray[np.uint8], after: NDArray[np.uint8]
) -> list[Change]:
    """The elements that differ in a range of a tensor that begins at byte `first`, compared as integers."""
    before, after = np.ascontiguousarray(before), np.ascontiguousarray(after)
    if before.nbytes != after.nbytes or after.nbytes % tensor.width:
        raise ValueError(
            f"{before.nbytes} and {after.nbytes} bytes do not hold equally many elements of {tensor.name!r}"
        )
    return _changes([(number, tensor, first, after.nbytes)], address_of(before), address_of(after))


def _changes(pieces: Sequence[_Piece], before: ArrayLike, after: ArrayLike) -> list[Change]:
    """Compare pieces at their old and new addresses, in one call without the GIL."""
    rows = np.empty((len(pieces), COLUMNS), np.int64)
    rows[:, OLD], rows[:, NEW] = before, after
    rows[:, SIZE:COUNT] = [(size, each.width, first // each.width, each.index_width) for _, each, first, size in pieces]
    room, needed = -1, sum(piece[3] for piece in pieces) // 8  # enough unless 6% of 16-bit elements differ
    while needed > room:
        room = needed
        indices, values = np.empty(room, np.uint8), np.empty(room, np.uint8)
        needed = list_differences(rows, address_of(indices), address_of(values), room)
    return [
        Change(
            number,
            np.frombuffer(indices, f"i{tensor.index_width}", count, indices_at),
            np.frombuffer(values, f"u{tensor.width}", count, values_at),
        )
        for (number, tensor, _, _), (count, indices_at, values_at) in zip(pieces, rows[:, COUNT:].tolist(), strict=True)
        if count
    ]


def write_delta(
    tensors: Sequence[Tensor], works: Iterable[Work], folder: Path, words: Mapping[str, str], threads: int
) -> IO[bytes]:
    """Run the `works`, and return the delta as an unlinked file in `folder`. Its file position is undefined.

    Memory stays bounded; `folder` takes twice the delta for a moment. The widest entries come first, so that all are
    aligned. Raises LoadInFullError, NoSpaceError, and what the works raise.
    """
    table, counts, size_bytes = TensorTable(tensors), np.zeros(len(tensors), np.int64), 0
    with storing(folder), ExitStack() as stack:
        spools = defaultdict[tuple[int, str], IO[bytes]](lambda: stack.enter_context(TemporaryFile(dir=folder)))
        for change in itertools.chain.from_iterable(_in_order(works, threads)):
            counts[change.tensor] += change.positions.size
            indices = change.positions.astype(f"<i{tensors[change.tensor].index_width}", copy=False)
            table.check_size(size_bytes := size_bytes + indices.nbytes + change.values.nbytes)
            for what, data in ("indices", indices), ("values", change.values):
                spools[-data.itemsize, what].write(np.ascontiguousarray(data).data)
        with delta_file(table, counts, folder, words) as (out, _):
            for _key, spool in sorted(spools.items()):
                spool.flush()
                _append(out.fileno(), spool.fileno())
            return out


def _in_order(works: Iterable[Work], threads: int) -> Iterator[Sequence[Change]]:
    """Run a few `works` at a time, and yield their results in order."""
    source = iter(works)
    running: deque[Future[Sequence[Change]]] = deque()
    with TrackedPool(threads, thread_name_prefix="delta") as pool:
        try:
            for work in itertools.chain(source, [None] * 2 * threads):
                if work is not None:
                    running.append(pool.submit(work))
                if running and (work is None or len(running) > 2 * threads):
                    yield running.popleft().result()
        finally:
            for future in running:
                future.cancel()


def _append(out: int, source: int) -> None:
    """Append a whole file to another, within the kernel."""
    offset = 0
    while sent := os.sendfile(out, source, offset, _COPY_BYTES):
        offset += sent
