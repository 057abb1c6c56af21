"""Hold a few blocks of a version in memory, to verify chunks where there is no slot to apply them to."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np

from ...protocol.codec.chunk import apply_chunk
from ...protocol.errors import BaseMismatchError, CodecError
from ..checkpoint.mapped_files import Bytes, RegionTable
from ..verify import Block
from .job import STRADDLE


class Scratch:
    """The bytes of some consecutive blocks of a new version. Put the parent's in with `fill` where it has any.

    They start as zeros, or as `memory` if that is given, for blocks of one file.
    """

    def __init__(self, blocks: Sequence[Block], table: RegionTable, memory: Bytes | None = None) -> None:
        self._table = table
        self._starts: list[tuple[int, int]] = []  # (file, first byte) of each run of blocks in one file
        self._runs: list[Bytes] = []
        ends: dict[int, int] = {}
        for file, offset, size in blocks:
            ends[file] = offset + size
            if not self._starts or self._starts[-1][0] != file:
                self._starts.append((file, offset))
        sizes = (ends[file] - offset + STRADDLE for file, offset in self._starts)
        self._runs = [np.zeros(size, np.uint8) if memory is None else memory[:size] for size in sizes]

    def fill(self, region: int, offset: int, data: Bytes) -> None:
        """Copy in the parent's bytes of a region."""
        self._resolve(region, offset, len(data))[:] = data

    def try_apply(self, contents: bytes) -> bool:
        """Apply a chunk's contents, or return False if they were encoded against other bytes. Raises CodecError."""
        try:
            apply_chunk(contents, self._resolve)
        except BaseMismatchError:
            return False
        return True

    def region(self, number: int, offset: int, size: int) -> Bytes:
        """Bytes of a region as they are now."""
        return self._resolve(number, offset, size)

    def _resolve(self, region: int, offset: int, size: int) -> Bytes:
        return self.view(*self._table.place(region, offset, size), size)

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """Bytes of a file as they are now."""
        at = bisect_right(self._starts, (file, offset)) - 1
        if at >= 0 and self._starts[at][0] == file:
            begin = offset - self._starts[at][1]
            if begin + size <= len(self._runs[at]):
                return self._runs[at][begin : begin + size]
        raise CodecError(f"a chunk writes bytes {offset} to {offset + size} of file {file}, outside its job")
