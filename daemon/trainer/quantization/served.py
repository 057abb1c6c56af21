"""Read parts of the served checkpoint's quantized weights. A stack of experts counts as one matrix."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace

import torch

from ..tensors.arrays import Raw
from ..tensors.boxes import Box
from ..tensors.stored import Stored, read
from .blocks import as_torch
from .weights import Weight


class ServedTensors:
    """The scales and carried tensors that this process has used. They stay in memory, so the files may be deleted.

    Attributes:
        whole: Those that it has whole, from the files or from another rank.
    """

    def __init__(self, stored: Mapping[str, Stored]) -> None:
        self.whole: dict[str, Raw] = {}
        self._stored = stored
        self._held: defaultdict[str, dict[Box, torch.Tensor]] = defaultdict(dict)

    def tensor(self, name: str) -> Raw:
        """Return a whole tensor. Raises BadInputError."""
        if name not in self.whole:
            self.whole.update(read({name: self._stored[name]}))
        return self.whole[name]

    def scales(self, weight: Weight, shape: tuple[int, ...], box: Box) -> torch.Tensor:
        """Return the stored scales of the blocks that a box of a weight touches. Raises BadInputError."""
        assert weight.scales is not None
        held, blocks = self._held[weight.scales], box.blocks(weight.format.block)
        if blocks not in held:
            grid = weight.matrix(shape).blocks(weight.format.block)
            if weight.scales in self.whole or blocks == grid:
                held[blocks] = as_torch(self.tensor(weight.scales)).view(grid.shape)[blocks.within(grid)]
            elif outer := next((each for each in held if each.overlap(blocks) == blocks), None):
                held[blocks] = held[outer][blocks.within(outer)]
            else:
                held[blocks] = _read_box(self._stored, weight.scales, grid.stop[1], blocks)
        return held[blocks]


def dequantized(weight: Weight, stored: Mapping[str, Stored], shape: tuple[int, ...], box: Box) -> torch.Tensor:
    """Return a box of a served weight that has this unquantized shape, in FP32. Raises BadInputError."""
    form, rows = weight.format, weight.matrix(shape).rows(box.start[0], box.stop[0])
    packed = rows.blocks((1, form.packing))
    values: torch.Tensor = form.decoded_values(_read_box(stored, weight.values, packed.stop[1], packed))[
        box.within(rows)
    ]
    if weight.scales is not None:
        row, column = (
            torch.arange(first, end, device="cpu") // side - first // side
            for first, end, side in zip(*box, form.block, strict=True)
        )
        values = values * form.decoded_scales(ServedTensors(stored).scales(weight, shape, box))[row][:, column]
    if (scale := weight.global_scale) is None:
        return values
    own = float(_read_box(stored, scale.name, 1, Box.whole((1, 1))))  # `scale` has the value of its family
    return values / own if scale.divides else values * own


def _read_box(stored: Mapping[str, Stored], name: str, columns: int, box: Box) -> torch.Tensor:
    """Read a box of a tensor, seen as a matrix with this many columns."""
    whole = stored[name]
    row_bytes = columns * whole.spec.width_bytes
    rows = read({name: replace(whole, offset=whole.offset + box.start[0] * row_bytes)}, box.shape[0] * row_bytes)
    return as_torch(rows[name]).view(-1, columns)[:, box.start[1] : box.stop[1]].clone()
