"""Make synthetic training steps of a checkpoint while it is being read, so that none of them takes space."""

from __future__ import annotations

import contextlib
import itertools
from bisect import bisect_right
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.dtypes import ALL_DTYPES, FLOAT_FIELDS, Kind, width_bytes
from ...protocol.wire.layout import Region, Role
from ...storage.checkpoint.reader import Source
from ..ipc.messages import Done, Progress, Publish
from ..ipc.schemas import PublishProgress, PublishResult
from ..trainer.transport.channel import Channel

PERIOD: Final = 499
"""A step changes one in this many elements. It is a prime, so the changes fall into all rows, columns and shards."""
_SHIFT: Final = 191
_MAX_WIDTH: Final = 8


class _Change(NamedTuple):
    """The `bit` that a step flips in an element of `width` bytes. The exponent and mantissa sizes are for floats."""

    width: int
    bit: int
    exponent_bits: int = 0
    mantissa_bits: int = 0


class Steps:
    """A checkpoint after `count` steps. Equal tensors stay equal, as tied ones must."""

    def __init__(self, source: Source, count: int) -> None:
        self._source, self._count = source, count
        self._ends = [list(itertools.accumulate(each.size for each in file.regions)) for file in source.layout.files]

    def read_into(self, number: int, offset: int, out: memoryview) -> None:
        """Fill `out` with bytes of the layout's file `number`. Raises SourceChangedError."""
        file, ends = self._source.layout.files[number], self._ends[number]
        low, high = max(0, offset - _MAX_WIDTH), min(file.size, offset + len(out) + _MAX_WIDTH)  # whole elements
        data = self._source.read(number, low, high - low)
        for index in range(bisect_right(ends, low), min(bisect_right(ends, high) + 1, len(ends))):
            region = file.regions[index]
            if change := _change_of(region):
                start, width = ends[index] - region.size, change.width
                first, end = max(0, -((start - low) // width)), (min(high, ends[index]) - start) // width
                if first < end:
                    own = data[start + first * width - low : start + end * width - low]
                    self._apply(change, own, first, region.size // width)
        out[:] = data[offset - low :][: len(out)].data

    def _apply(self, change: _Change, data: NDArray[np.uint8], first: int, size: int) -> None:
        """Apply the steps to part of a tensor of `size` elements. The part begins at element `first`."""
        elements = data.view(f"<u{change.width}")
        unsigned = elements.dtype.type
        for step in range(self._count):
            chosen = elements[(step * _SHIFT % min(size, PERIOD) - first) % PERIOD :: PERIOD]
            allowed = np.ones(chosen.size, bool)
            if top := (1 << change.exponent_bits) - 1:  # zeros, NaNs and the largest values of an FP8 block stay
                exponents = chosen >> unsigned(change.mantissa_bits) & unsigned(top)
                allowed = (exponents >= 2) & (exponents <= top - 2)
            chosen[allowed] ^= unsigned(1 << change.bit)

    def publish(self, socket: Path, stream: str, progress: Callable[[PublishProgress], None]) -> PublishResult:
        """Publish these weights as a trainer would, through shared memory. Raises LocalError."""
        request = Publish(self._source.layout.encode(), f"step {self._count}", None, False)
        with (
            Channel(socket, stream, None) as channel,
            contextlib.closing(channel.serve(request, self.read_into)) as said,
        ):
            while True:
                match next(said):
                    case Progress(done):
                        progress(done)
                    case Done(result):
                        return result


def changes_anything(source: Source) -> bool:
    """Return whether a checkpoint has a tensor that steps change."""
    return any(_change_of(region) for file in source.layout.files for region in file.regions)


def _change_of(region: Region) -> _Change | None:
    """Return how a tensor changes, or None for what training leaves alone, such as indices and global scales.

    Weights move far more than in a real step, so that a lost change stands out from the kernels' rounding.
    Block scales are doubled or halved, so that powers of two remain so.
    """
    if region.role is not Role.TENSOR or region.dtype not in ALL_DTYPES or "rotary_emb." in region.name:
        return None
    kind, name, is_matrix = ALL_DTYPES[region.dtype].kind, region.name.rpartition(".")[2], len(region.shape) > 1
    if is_scale := "scale" in name:
        is_per_channel = name == "weight_scale" and region.shape > (1,)
        if not (is_matrix or is_per_channel) or name.endswith(("global_scale", "scale_2", "input_scale")):
            return None
        kind = Kind.F8_E8M0 if kind is Kind.U8 else kind
    if kind in FLOAT_FIELDS and kind is not Kind.F4:
        exponent_bits, mantissa_bits = FLOAT_FIELDS[kind]
        bit = mantissa_bits if is_scale else max(mantissa_bits - 1, 0)
        return _Change(width_bytes(kind), bit, exponent_bits, mantissa_bits)
    return _Change(1, 0) if is_matrix and name.endswith(("weight", "_packed", "_blocks", "_proj")) else None
