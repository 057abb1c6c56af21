"""Keep the released names of storage/patch that today's code does not use."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from ...protocol.codec.decode import merge
from ...storage.checkpoint.mapped_files import Bytes, MappedFiles
from ...storage.patch.job import STRADDLE
from ...storage.patch.logged_delta import LoggedDelta
from ...storage.patch.tensor_delta import Tensor, Work
from ...storage.slots.change_log import Changes


def from_logs(tensors: Sequence[Tensor], changes: Changes, old: MappedFiles | None, new: MappedFiles) -> Iterator[Work]:
    """Yield a `LoggedDelta` as work for `write_delta`. `tensors` are those that both versions have."""
    delta = LoggedDelta(changes, old, new)
    for tile in range(sum(-(-tensor.size_bytes // merge.TILE_BYTES) for tensor in tensors)):
        yield partial(delta.changes, tile)


class ScratchMembers:
    """The released member of `Scratch` that the encoder no longer needs."""

    def begin(self: Any, file: int, offset: int, data: Bytes) -> None:
        """Copy a block's first bytes, which may belong to an element that begins in the block before."""
        self.view(file, offset, min(STRADDLE, len(data)))[:] = data[:STRADDLE]
