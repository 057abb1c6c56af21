"""Cut an engine's delta from the change logs of recent steps, in time proportional to what changed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import IO, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode import merge
from ...protocol.codec.decode.batches import Batch
from ...protocol.codec.kernels.memory import address_of
from ...protocol.dtypes import BITS, Kind
from ...protocol.wire.layout import Layout
from ..checkpoint.mapped_files import MappedFiles
from ..errors import LoadInFullError
from ..files import Files, write_at
from ..parallel import for_each
from ..slots.change_log import ChangeLog, Changes
from .delta_file import TensorTable, delta_file
from .tensor_delta import common_tensors, tensor_regions, tensors_of

WORK_BYTES: Final = 1 << 30
"""The most bytes of tensors that one call of the kernel covers."""

_BUFFER_BYTES: Final = 6 << 20
"""About the most that one call writes. This bounds a thread's memory."""

_Ints = NDArray[np.int64]


def needs_slot(layout: Layout) -> bool:
    """Whether a delta needs bytes that no log has: a packed nibble's neighbour, or a complex number's other half."""
    return bool(tensors_of(layout).derived(_Tiles).partial.any())


class _Tiles:
    """The result of `tensors_of`, cut into rows of (tensor, first byte, end byte)."""

    def __init__(self, layout: Layout, *, relative: bool = False) -> None:
        tensors = common_tensors(layout, layout)
        self.names = [tensor.name for tensor in tensors]
        self.table = TensorTable(tensors, relative=relative)
        self.kinds = np.array([region.kind for file in layout.files for region in file.regions], np.uint8)
        self.bits = np.array([BITS[kind] for kind in Kind])[self.kinds]
        self.partial = self.bits != 8 * self.table.widths[1]
        counts = -(-self.table.sizes // merge.TILE_BYTES)
        self.firsts = np.concatenate(([0], np.cumsum(counts)))
        owners = np.repeat(np.arange(len(counts)), counts)
        starts = (np.arange(len(owners)) - self.firsts[owners]) * merge.TILE_BYTES
        self.rows = np.column_stack((owners, starts, np.minimum(starts + merge.TILE_BYTES, self.table.sizes[owners])))


def _relative_tiles(layout: Layout) -> _Tiles:
    return _Tiles(layout, relative=True)


class _Listing:
    """Lists what some logs change in the tensors of `start`, tile by tile, and writes that as a delta."""

    def __init__(self, start: Layout, tiles: _Tiles, logs: Sequence[ChangeLog], threads: int) -> None:
        self._start = start
        self._tiles = tiles
        self._threads = threads
        self._logs = logs
        runs = np.concatenate([np.empty((0, 8), np.int64), *map(self._runs_of, logs)])
        runs = runs[runs[:, 0].argsort(kind="stable")]
        bounds = np.searchsorted(runs[:, 0], np.arange(len(tiles.names) + 1))
        self._runs = np.ascontiguousarray(runs[:, 1:])
        index_widths, widths = tiles.table.widths
        self._tensors = np.column_stack((widths, index_widths, bounds[:-1], bounds[1:], 0 * widths, 0 * widths))

    def _runs_of(self, log: ChangeLog) -> _Ints:
        """Return a log's runs in tensors, in order of offset. Each row begins with the tensor's number."""
        described = np.empty((len(log), 4), np.int64)

        def describe(number: int) -> None:
            batch: Batch = log.batch(number)
            positions = 0 if batch.positions is None else address_of(batch.positions)
            described[number] = BITS[batch.kind], positions, address_of(batch.new), batch.new.size

        for_each(describe, range(len(log)), self._threads)
        regions, rows = tensor_regions(self._start, log.layout), log.segments()
        numbers = np.full(max(regions.max(initial=0), rows[:, 0].max(initial=0)) + 1, -1)
        numbers[regions] = np.arange(len(regions))
        batches = described[rows[:, 3]]
        runs = np.column_stack((numbers[rows[:, 0]], rows[:, 1:3], rows[:, 4] * 8 // batches[:, 0], batches))
        runs = runs[(runs[:, 0] >= 0) & (batches[:, 3] > 0)]
        return runs[runs[:, 1].argsort(kind="stable")]

    def _list(self, tiles: slice, targets: _Ints, counts: _Ints) -> None:
        merge.list_changes(self._tiles.rows[tiles], self._tensors, self._runs, targets, counts)

    def _words(self, counts: _Ints) -> dict[str, str]:  # noqa: ARG002
        """Return more metadata, given how many elements of each tensor have changed."""
        return {}

    def _spread(self, work: Callable[[slice], None], weights: _Ints, check: Callable[[], None]) -> None:
        """Call `work` in threads, for runs of tiles that weigh up to about WORK_BYTES."""
        each = max(int(weights.sum()) // self._threads, WORK_BYTES // 16)
        groups = (np.cumsum(weights) - weights) // min(each, WORK_BYTES)
        bounds = [0, *(np.flatnonzero(groups[1:] != groups[:-1]) + 1).tolist(), len(weights)]

        def run(bound: tuple[int, int]) -> None:
            check()
            work(slice(*bound))

        for_each(run, pairwise(bounds), self._threads)

    def write(self, folder: Path, words: Mapping[str, str], check: Callable[[], None] = lambda: None) -> IO[bytes]:
        """Return the delta as `write_delta` does. `check` is called between steps, and may raise to end the work."""
        rows, firsts, table = self._tiles.rows, self._tiles.firsts, self._tiles.table
        counts, nowhere = np.empty(len(rows), np.int64), np.empty((0, 2), np.int64)
        self._spread(lambda tiles: self._list(tiles, nowhere, counts[tiles]), rows[:, 2] - rows[:, 1], check)
        before = np.concatenate(([0], np.cumsum(counts)))
        changed = np.diff(before[firsts])
        with delta_file(table, changed, folder, {**words, **self._words(changed)}) as (out, starts):
            widths = table.widths[:, rows[:, 0]]
            offsets = starts[:, rows[:, 0]] + (before[:-1] - before[firsts[rows[:, 0]]]) * widths
            sizes = counts * widths
            weights = np.maximum(rows[:, 2] - rows[:, 1], sizes.sum(axis=0) * (WORK_BYTES // _BUFFER_BYTES))
            self._spread(partial(self._write_tiles, out.fileno(), offsets, sizes), weights, check)
            for log in self._logs:
                log.check()
            return out

    def _write_tiles(self, descriptor: int, offsets: _Ints, sizes: _Ints, tiles: slice) -> None:
        """Gather the indices and values of some tiles in the file's order, and write each contiguous part."""
        order = offsets[:, tiles].ravel().argsort(kind="stable")
        places, lengths = offsets[:, tiles].ravel()[order], sizes[:, tiles].ravel()[order]
        ends = np.cumsum(lengths)
        if not lengths.any():
            return
        buffer, targets = np.empty(ends[-1], np.uint8), np.empty_like(ends)
        targets[order] = address_of(buffer) + ends - lengths
        self._list(tiles, np.ascontiguousarray(targets.reshape(2, -1).T), np.empty(len(ends) // 2, np.int64))
        for first, end in pairwise([0, *(np.flatnonzero(np.diff(places - ends + lengths)) + 1).tolist(), len(ends)]):
            write_at(Files(), descriptor, buffer[ends[first] - lengths[first] : ends[end - 1]].data, int(places[first]))


class LoggedDelta(_Listing):
    """The elements that `changes` write. `old` and `new` are the two versions' slots, which the caller holds.

    `new` is read only if `needs_slot` says so. Without `old`, the delta also lists elements that were written but ended
    up unchanged. Raises LoadInFullError if a step changed the tensors' names, dtypes or shapes, or a log is damaged.
    If `compared` names some tensors, only those are read from `old`.
    """

    def __init__(
        self,
        changes: Changes,
        old: MappedFiles | None,
        new: MappedFiles | None,
        threads: int = 1,
        compared: Collection[str] | None = None,
    ) -> None:
        layout = changes.source.layout
        super().__init__(layout, tensors_of(layout).derived(_Tiles), changes.logs, threads)
        self._owners: list[object] = []
        is_partial = self._tiles.partial
        if new is None and is_partial.any():
            raise ValueError("a delta of packed or complex tensors needs the later version's slot")
        self._tensors[:, merge.OLD] = self._addresses(old)
        if old is not None and compared is not None:
            self._tensors[:, merge.OLD] *= np.array([name in compared for name in self._tiles.names], bool)
        self._tensors[:, merge.NEW] = self._addresses(new if is_partial.any() else None) * is_partial

    def _addresses(self, files: MappedFiles | None) -> _Ints:
        sizes = self._tiles.table.sizes
        if files is None:
            return np.zeros_like(sizes)
        addresses, owner = files.addresses(
            np.column_stack((tensor_regions(self._start, files.layout), 0 * sizes, sizes))
        )
        self._owners.append(owner)
        return addresses


class RelativeDelta(_Listing):
    """The sum of the steps in `logs`, which come from `decode_steps` and lead on from a version with `layout`.

    `sums` has the signed table of the first version and that of the last. Writing raises LoadInFullError if they differ
    for a tensor without steps, since no reader would check that one.
    """

    def __init__(
        self, layout: Layout, logs: Sequence[ChangeLog], sums: Sequence[NDArray[np.uint64]], threads: int = 1
    ) -> None:
        tiles = tensors_of(layout).derived(_relative_tiles)
        if (wrong := tiles.bits > 8 * tiles.table.widths[1]).any():
            raise LoadInFullError(f"tensor {tiles.names[wrong.argmax()]!r} is encoded in larger units than its dtype")
        super().__init__(layout, tiles, logs, threads)
        ends = layout, logs[-1].layout if logs else layout
        self._sums = [table[tensor_regions(layout, end)] for table, end in zip(sums, ends, strict=True)]

    def _list(self, tiles: slice, targets: _Ints, counts: _Ints) -> None:
        merge.list_steps(self._tiles.rows[tiles], self._tensors, self._runs, targets, counts)

    def _words(self, counts: _Ints) -> dict[str, str]:
        (before, after), changed = self._sums, counts > 0
        if (wrong := (before != after) & ~changed).any():
            name = self._tiles.names[wrong.argmax()]
            raise LoadInFullError(f"the signed sum of tensor {name!r} has changed, but no patch changes the tensor")
        columns = {"kinds": self._tiles.kinds, "from_sums": before.astype(">u8"), "to_sums": after.astype(">u8")}
        return {key: column[changed].tobytes().hex() for key, column in columns.items()}
