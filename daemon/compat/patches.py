"""Keep the released names of storage/patch and of the undo record that today's code does not use."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from ...protocol.codec.decode import merge
from ...protocol.codec.decode.apply import Views
from ...protocol.codec.kernels.memory import address_of
from ...storage.checkpoint.mapped_files import Bytes, MappedFiles
from ...storage.patch.delta_file import Tensor
from ...storage.patch.job import STRADDLE
from ...storage.patch.logged_delta import LoggedDelta
from ...storage.patch.tensor_delta import Change, Work
from ...storage.slots.change_log import Changes


def from_logs(tensors: Sequence[Tensor], changes: Changes, old: MappedFiles | None, new: MappedFiles) -> Iterator[Work]:
    """Yield a `LoggedDelta` as work for `write_delta`. `tensors` are those that both versions have."""
    delta = LoggedDelta(changes, old, new)
    for tile in range(sum(-(-tensor.size_bytes // merge.TILE_BYTES) for tensor in tensors)):
        yield partial(_changes_in, delta, tile)


def _changes_in(delta: LoggedDelta, tile: int) -> list[Change]:
    tiles = delta._tiles  # noqa: SLF001
    number, first, end = tiles.rows[tile].tolist()
    index_width, width = tiles.table.widths[:, number].tolist()
    indices, values = np.empty(end - first, f"i{index_width}"), np.empty(end - first, f"u{width}")
    count = np.empty(1, np.int64)
    rows = tiles.rows[tile : tile + 1]
    delta._list(rows, np.array([(address_of(indices), address_of(values))]), count)  # noqa: SLF001
    return [Change(number, indices[: count[0]], values[: count[0]])]


class ScratchMembers:
    """The released member of `Scratch` that the encoder no longer needs."""

    def begin(self: Any, file: int, offset: int, data: Bytes) -> None:
        """Copy a block's first bytes, which may belong to an element that begins in the block before."""
        self.view(file, offset, min(STRADDLE, len(data)))[:] = data[:STRADDLE]


class UndoMembers:
    """The released member of `Undo` that a share no longer needs."""

    def restore(self: Any, batch: Bytes) -> None:
        """Write the values back, given the one file that all ranges lie in."""
        self.changes().write(Views(lambda _, offset, size: batch[offset : offset + size]))
