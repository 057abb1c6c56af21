"""Cut an engine's delta from the change logs of recent steps, in time proportional to what changed."""

from __future__ import annotations

from abc import ABC, abstractmethod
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
    return bool(tensors_of(layout).derived(Tiles).partial.any())


class Tiles:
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


class Listing(ABC):
    """Lists what some patches change in the tensors of `start`, tile by tile, and writes that as a delta.

    A patch is given as its layout and its runs, each of which begins with its region.
    """

    def __init__(self, start: Layout, tiles: Tiles, patches: Sequence[tuple[Layout, _Ints]], threads: int) -> None:
        self._start = start
        self._tiles = tiles
        self._threads = threads
        runs = np.concatenate([np.empty((0, 8), np.int64), *(self._in_tensors(*patch) for patch in patches)])
        runs = runs[runs[:, 0].argsort(kind="stable")]
        bounds = np.searchsorted(runs[:, 0], np.arange(len(tiles.names) + 1))
        self._runs = np.ascontiguousarray(runs[:, 1:])
        index_widths, widths = tiles.table.widths
        self._tensors = np.column_stack((widths, index_widths, bounds[:-1], bounds[1:], 0 * widths, 0 * widths))

    def _in_tensors(self, layout: Layout, runs: _Ints) -> _Ints:
        """Return a patch's runs in tensors, in order of offset. Each row begins with the tensor's number."""
        regions = tensor_regions(self._start, layout)
        numbers = np.full(max(regions.max(initial=0), runs[:, 0].max(initial=0)) + 1, -1)
        numbers[regions] = np.arange(len(regions))
        runs[:, 0] = numbers[runs[:, 0]]
        runs = runs[(runs[:, 0] >= 0) & (runs[:, 1 + merge.EVENTS] > 0)]
        return runs[runs[:, 1].argsort(kind="stable")]

    @abstractmethod
    def _list(self, tiles: _Ints, targets: _Ints, counts: _Ints) -> None:
        """Call a kernel of `merge`."""

    @abstractmethod
    def _check_source(self) -> None:
        """Raise LoadInFullError if the runs may have been read wrongly."""

    def _count(self, tiles: _Ints, check: Callable[[], None]) -> _Ints:
        counts, nowhere = np.empty(len(tiles), np.int64), np.empty((0, 2), np.int64)
        self._spread(lambda some: self._list(tiles[some], nowhere, counts[some]), tiles[:, 2] - tiles[:, 1], check)
        return counts

    def _places(self, tiles: _Ints, counts: _Ints, starts: _Ints) -> _Ints:
        """Return the (2, n) file offsets of each tile's indices and values. Those of its tensor begin at `starts`."""
        owners, before = tiles[:, 0], np.cumsum(counts) - counts
        before -= before[np.arange(len(tiles)) - tiles[:, 1] // merge.TILE_BYTES]
        places: _Ints = starts[:, owners] + before * self._tiles.table.widths[:, owners]
        return places

    def _words(self, counts: _Ints) -> dict[str, str]:  # noqa: ARG002
        """Return extra metadata for the header, given each tensor's number of changed elements.

        Subclasses override this.
        """
        return {}

    def _spread(self, work: Callable[[slice], None], weights: _Ints, check: Callable[[], None]) -> None:
        """Call `work` in threads on slices of the tiles, each with `weights` that total at most about WORK_BYTES."""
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
        counts = self._count(rows, check)
        changed = np.diff(np.concatenate(([0], np.cumsum(counts)))[firsts])
        with delta_file(table, changed, folder, {**words, **self._words(changed)}) as (out, starts):
            offsets, sizes = self._places(rows, counts, starts), counts * table.widths[:, rows[:, 0]]
            weights = np.maximum(rows[:, 2] - rows[:, 1], sizes.sum(axis=0) * (WORK_BYTES // _BUFFER_BYTES))
            self._spread(partial(self._write_tiles, out.fileno(), offsets, sizes), weights, check)
            self._check_source()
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
        rows = self._tiles.rows[tiles]
        self._list(rows, np.ascontiguousarray(targets.reshape(2, -1).T), np.empty(len(ends) // 2, np.int64))
        for first, end in pairwise([0, *(np.flatnonzero(np.diff(places - ends + lengths)) + 1).tolist(), len(ends)]):
            write_at(Files(), descriptor, buffer[ends[first] - lengths[first] : ends[end - 1]].data, int(places[first]))


class LoggedDelta(Listing):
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
        patches = [(log.layout, _runs_of(log, threads)) for log in changes.logs]
        super().__init__(layout, tensors_of(layout).derived(Tiles), patches, threads)
        self._logs = changes.logs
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

    def _list(self, tiles: _Ints, targets: _Ints, counts: _Ints) -> None:
        merge.list_changes(tiles, self._tensors, self._runs, targets, counts)

    def _check_source(self) -> None:
        for log in self._logs:
            log.check()


def _runs_of(log: ChangeLog, threads: int) -> _Ints:
    described = np.empty((len(log), 4), np.int64)

    def describe(number: int) -> None:
        batch: Batch = log.batch(number)
        positions = 0 if batch.positions is None else address_of(batch.positions)
        described[number] = BITS[batch.kind], positions, address_of(batch.new), batch.new.size

    for_each(describe, range(len(log)), threads)
    rows = log.segments()
    batches = described[rows[:, 3]]
    return np.column_stack((rows[:, :3], rows[:, 4] * 8 // batches[:, 0], batches))
