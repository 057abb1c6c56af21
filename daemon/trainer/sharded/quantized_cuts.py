"""Quantize a rank's cuts in the order in which it needs them, with the peaks of the blocks that it shares."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from math import prod
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from ....protocol.sharding.records import padded
from ..quantization.weights import Part
from ..tensors.arrays import Raw
from ..tensors.boxes import Box
from .schedule import ROUND_BYTES, Cut

if TYPE_CHECKING:
    from ..quantization.quantizer import Quantizer

_Floats = NDArray[np.float32]
_Indexes = NDArray[np.int64]

_AHEAD_ELEMENTS: Final = 2 * ROUND_BYTES
"""The look-ahead limit. Values needed this much later than their scales are quantized twice, to save memory."""

_blocks: Final = lru_cache(4096)(Box.blocks)
_corners: Final = lru_cache(4096)(Box.corners)


class QuantizedCuts:
    """The cuts of quantized weights that one rank reads in one publish.

    Args:
        quantizer: The publish's quantizer.
        names: See `Parts.weights`.
        values: The unquantized values of the rank's cuts.
        borders: See `Schedule.borders`.

    Attributes:
        names: The tensors of values and of scales that `in_order` gives.
        sizes: By rank, the bytes of each shared boundary in the message with the peaks. Each is padded there.
    """

    def __init__(
        self,
        quantizer: Quantizer,
        names: Mapping[str, str],
        values: Mapping[Cut, Any],
        borders: Mapping[int, Sequence[tuple[Cut, Box]]],
    ) -> None:
        self._quantizer, self._names, self._values = quantizer, names, values
        self._weights = {key: quantizer.weights[name] for key, name in names.items()}
        self._scales: defaultdict[str, dict[Box, Cut]] = defaultdict(dict)
        """By name, the boxes of scales that this rank supplies, each with the cut of values that gives them."""
        for cut in values:
            if (weight := self._weights.get(cut.name)) and weight.scales:
                self._scales[weight.scales][_corners(cut.box, weight.stored_block)] = cut
        self.names = {*names, *self._scales}
        self._shared: dict[Cut, tuple[int, int, tuple[Box, int]]] = {}
        """For each cut with shared blocks: its range in `_peaks`, its blocks, and the numbers per block."""
        self._count = 0
        self._peaks: _Floats = np.empty(0, np.float32)
        self.sizes: dict[int, list[int]] = {}
        self._runs = {rank: self._locate(rank, each) for rank, each in borders.items()}

    def find_peaks(self) -> None:
        """Compute this rank's peaks in the cuts that share blocks with other cuts."""
        order = [cut for cut in self._values if cut in self._shared]
        self._peaks = np.empty(self._count, np.float32)
        for cut, peaks in zip(order, self._quantizer.peaks(map(self._part, order)), strict=True):
            first, end, _ = self._shared[cut]
            self._peaks[first:end] = peaks

    def message(self, rank: int) -> _Floats:
        """Return this rank's peaks in the blocks that it shares with a rank."""
        message = np.zeros(sum(map(padded, self.sizes[rank])) // 4, np.float32)
        for in_peaks, in_message in self._indexes(rank):
            message[in_message] = self._peaks[in_peaks]
        return message

    def merge(self, rank: int, message: _Floats) -> None:
        """Merge the peaks in another rank's `message` into this rank's."""
        for in_peaks, in_message in self._indexes(rank):
            with np.errstate(invalid="ignore"):
                np.maximum.at(self._peaks, in_peaks, message[in_message])

    def merge_own(self, rank: int) -> None:
        """Merge the peaks of the blocks that two cuts of this rank share. Such cuts are listed in pairs."""
        if sizes := self.sizes.get(rank):
            sides = np.split(self.message(rank), list(accumulate(padded(each) // 4 for each in sizes[:-1])))
            self.merge(rank, np.concatenate([sides[number ^ 1] for number in range(len(sides))]))

    def in_order(self, cuts: Sequence[Cut]) -> Iterator[tuple[Cut, Raw]]:
        """Yield cuts of values and of scales with their bytes. Raises BadTensorError."""
        jobs: list[tuple[Cut, list[Cut]]] = []
        latest: dict[Cut, tuple[int, list[Cut]]] = {}
        done = 0
        for cut in cuts:
            source = self._source(cut)
            if source not in latest or (source is cut and done - latest[source][0] > _AHEAD_ELEMENTS):
                latest[source] = done, []
                jobs.append((source, latest[source][1]))
            latest[source][1].append(cut)
            done += cut.box.elements
        parts = (self._part(source, is_merged=True) for source, _ in jobs)
        results, ready = zip(jobs, self._quantizer.quantized(parts), strict=True), {}
        for cut in cuts:
            if cut not in ready:
                (source, wanted), (values, *scales) = next(results)
                blocks = _blocks(source.box, self._weights[source.name].stored_block)
                for each in wanted:
                    whole, box = (values, source.box) if each.name == source.name else (scales[0], blocks)
                    ready[each] = whole if each.box == box else whole[each.box.within(box)]
            data = ready.pop(cut).ravel().view(np.uint8)
            yield cut, Raw("U8", data.shape, data)

    def _source(self, cut: Cut) -> Cut:
        """Return the cut of values whose quantization gives this cut."""
        if (boxes := self._scales.get(cut.name)) is None:
            return cut
        return boxes.get(cut.box) or next(source for box, source in boxes.items() if cut.box.overlap(box))

    def _part(self, cut: Cut, *, is_merged: bool = False) -> Part:
        shared = self._shared.get(cut) if is_merged else None
        peaks = self._peaks[shared[0] : shared[1]] if shared else None
        return Part(self._names[cut.name], self._values[cut], self._weights[cut.name].unpacked(cut.box), peaks)

    def _locate(self, rank: int, borders: Sequence[tuple[Cut, Box]]) -> list[tuple[_Indexes, _Indexes]]:
        """Group the boundaries shared with a rank by their position in their cuts, because there may be 70,000.

        Each group has a boundary's indexes in its cut's peaks, and each member's start in `_peaks` and in the message.
        """
        groups: dict[object, tuple[_Indexes, list[tuple[int, int]]]] = {}
        sizes, done = self.sizes.setdefault(rank, []), 0
        for cut, blocks in borders:
            first, _, grid = self._shared.get(cut) or self._add(cut)
            if (group := groups.get((grid, blocks))) is None:
                numbers = np.arange(grid[0].elements * grid[1]).reshape(*grid[0].shape, -1)
                group = groups[grid, blocks] = numbers[blocks.within(grid[0])].ravel(), []
            group[1].append((first, done // 4))
            sizes.append(size := 4 * len(group[0]))
            done += padded(size)
        return [(indexes, np.array(starts)) for indexes, starts in groups.values()]

    def _add(self, cut: Cut) -> tuple[int, int, tuple[Box, int]]:
        blocks = _blocks(cut.box, self._weights[cut.name].stored_block)
        per_block, first = self._quantizer.peaks_per_block(self._names[cut.name]), self._count
        self._count += prod(blocks.shape) * per_block
        return self._shared.setdefault(cut, (first, self._count, (blocks, per_block)))

    def _indexes(self, rank: int) -> Iterator[tuple[_Indexes, _Indexes]]:
        for indexes, starts in self._runs[rank]:
            yield (starts[:, :1] + indexes).ravel(), (starts[:, 1:] + np.arange(len(indexes))).ravel()
