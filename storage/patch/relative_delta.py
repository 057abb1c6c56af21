"""Decode steps straight into the memory that a relative delta's readers map.

A tensor whose steps were decoded in one piece stays where it is. The others are merged behind them: those that span
chunks or patches, and those with dense or packed records.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec
import numpy as np
from numpy.typing import NDArray

from ...protocol import mapped_delta
from ...protocol.codec.decode import merge
from ...protocol.codec.decode.batches import Batch
from ...protocol.codec.decode.merge import ELEMENT_BITS, EVENTS, OFFSET, POSITIONS, SIZE, VALUES
from ...protocol.codec.kernels.memory import address_of
from ...protocol.dtypes import BITS
from ...protocol.wire.layout import Layout
from ..errors import LoadInFullError
from ..memory_map import shows_zeros
from .delta_buffer import DeltaBuffer
from .delta_file import delta_file_bytes
from .logged_delta import Listing, Tiles
from .tensor_delta import tensor_regions, tensors_of

_Ints = NDArray[np.int64]


class StepLog:
    """The decoded steps of one patch that leads to `layout`. Any thread may append."""

    def __init__(self, layout: Layout, buffer: DeltaBuffer) -> None:
        self.layout = layout
        self.buffer = buffer
        self._runs = [np.empty((0, 8), np.int64)]

    def append(self, batch: Batch) -> None:
        """Add a batch from `decode_steps` whose arrays lie in the buffer. Its positions are changed."""
        runs = np.empty((len(batch.segments), 8), np.int64)
        positions = 0 if batch.positions is None else address_of(batch.positions)
        merge.split_runs(batch.segments, BITS[batch.kind], positions, address_of(batch.new), batch.new.size, runs)
        self._runs.append(runs)

    def runs(self) -> _Ints:
        """Return each segment's region, followed by the columns of its run."""
        return np.concatenate(self._runs)


def _tiles(tensors: Layout) -> Tiles:
    return Tiles(tensors, relative=True)


def _described(tensors: Layout) -> bytes:
    return msgspec.msgpack.encode([(each.name, (each.dtype, each.shape)) for each in tensors.files[0].regions])


class RelativeDelta(Listing):
    """The sum of the steps in `logs`, which lie in `buffer` and lead on from a version with `layout`.

    `sums` has the signed table of the first version and that of the last. `finish` raises LoadInFullError if they
    differ for a tensor without steps, since no reader would check that one. `last` is the last version's layout, if the
    last log was undone.
    """

    def __init__(
        self,
        layout: Layout,
        buffer: DeltaBuffer,
        logs: Sequence[StepLog],
        sums: Sequence[NDArray[np.uint64]],
        threads: int = 1,
        last: Layout | None = None,
    ) -> None:
        tiles = tensors_of(layout).derived(_tiles)
        if (wrong := tiles.bits > 8 * tiles.table.widths[1]).any():
            raise LoadInFullError(f"tensor {tiles.names[wrong.argmax()]!r} is encoded in larger units than its dtype")
        super().__init__(layout, tiles, [(log.layout, log.runs()) for log in logs], threads)
        ends = layout, last or (logs[-1].layout if logs else layout)
        self._sums = [table[tensor_regions(layout, end)] for table, end in zip(sums, ends, strict=True)]
        self.buffer = buffer
        self.size_bytes = 0
        """The size of the file that `write` returns, once the delta is finished."""

    def finish(self, words: Mapping[str, str], check: Callable[[], None] = lambda: None) -> None:
        """Make the buffer a `mapped_delta`. Raises LoadInFullError, NoSpaceError, OSError and what `check` raises."""
        buffer, table = self.buffer, self._tiles.table
        counts, addresses, scattered = self._in_place()
        tiles = self._tiles.rows[scattered[self._tiles.rows[:, 0]]]
        in_tiles = self._count(tiles, check)
        np.add.at(counts, tiles[:, 0], in_tiles)
        self.size_bytes = delta_file_bytes(table, counts, {**words, **self._words(counts)})

        sizes = -(-counts * scattered * table.widths // 8) * 8
        starts = address_of(buffer.allocate(int(sizes.sum()))) + sizes.cumsum().reshape(sizes.shape) - sizes
        addresses[:, scattered] = starts[:, scattered]
        targets = np.ascontiguousarray(self._places(tiles, in_tiles, starts).T)
        self._spread(
            lambda some: self._list(tiles[some], targets[some], in_tiles[some]), tiles[:, 2] - tiles[:, 1], check
        )

        (indices_at, values_at), sums = addresses - address_of(buffer.data), [s.view("<i8") for s in self._sums]
        columns = np.arange(len(counts)), counts, indices_at, table.widths[0], values_at, self._tiles.kinds, *sums
        rows = np.column_stack(columns).astype("<i8", copy=False)[counts > 0].tobytes()
        header = mapped_delta.Header(dict(words), self.size_bytes, tensors_of(self._start).derived(_described), rows)
        text = msgspec.msgpack.encode(header)
        (out := buffer.allocate(len(text)))[:] = np.frombuffer(text, np.uint8)
        at = address_of(out) - address_of(buffer.data)
        mapped_delta.PREFIX.pack_into(buffer.data.data, 0, mapped_delta.MAGIC, at, len(text))
        buffer.trim()
        self._check_source()

    def _in_place(self) -> tuple[_Ints, _Ints, NDArray[np.bool_]]:
        """Return the counts and the (2, n) addresses of the tensors that need no merging, and which ones do need it."""
        runs, (index_widths, widths) = self._runs.T, self._tiles.table.widths
        firsts, ends = self._tensors[:, merge.FIRST_RUN], self._tensors[:, merge.END_RUN]
        owners = np.repeat(np.arange(len(firsts)), ends - firsts)
        fits = (runs[POSITIONS] != 0) & (runs[ELEMENT_BITS] == 8 * widths[owners]) & (index_widths[owners] == 4)
        follows = np.diff(runs[OFFSET]) >= runs[SIZE, :-1]
        follows &= np.diff(runs[POSITIONS]) == 4 * runs[EVENTS, :-1]
        follows &= np.diff(runs[VALUES]) == (widths[owners] * runs[EVENTS])[:-1]
        fits[1:] &= follows | (np.diff(owners) > 0)
        scattered, addresses = np.zeros(len(firsts), bool), np.zeros((2, len(firsts)), np.int64)
        scattered[owners[~fits]] = True
        before = np.concatenate(([0], runs[EVENTS].cumsum()))
        counts = (before[ends] - before[firsts]) * ~scattered
        addresses[:, counts > 0] = runs[[POSITIONS, VALUES]][:, firsts[counts > 0]]
        return counts, addresses, scattered

    def _list(self, tiles: _Ints, targets: _Ints, counts: _Ints) -> None:
        merge.list_steps(tiles, self._tensors, self._runs, targets, counts)

    def _words(self, counts: _Ints) -> dict[str, str]:
        (before, after), changed = self._sums, counts > 0
        if (wrong := (before != after) & ~changed).any():
            name = self._tiles.names[wrong.argmax()]
            raise LoadInFullError(f"the signed sum of tensor {name!r} has changed, but no patch changes the tensor")
        columns = {"kinds": self._tiles.kinds, "from_sums": before.astype(">u8"), "to_sums": after.astype(">u8")}
        return {key: column[changed].tobytes().hex() for key, column in columns.items()}

    def _check_source(self) -> None:
        if shows_zeros(self.buffer.data):
            raise LoadInFullError(f"the decoded steps in {self.buffer.folder} cannot be read: load the version in full")
