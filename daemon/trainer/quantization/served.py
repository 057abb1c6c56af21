"""Read parts of the served checkpoint's quantized weights. A stack of experts counts as one matrix."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace

import torch

from ..tensors.boxes import Box
from ..tensors.stored import Stored, read
from .blocks import as_torch
from .weights import Weight


class ServedScales:
    """The served scales that this process has used. They stay in host memory, so that the files may be deleted."""

    def __init__(self, stored: Mapping[str, Stored]) -> None:
        self._stored = stored
        self._held: defaultdict[str, dict[Box, torch.Tensor]] = defaultdict(dict)

    def of(self, weight: Weight, shape: tuple[int, ...], box: Box) -> torch.Tensor:
        """Return the stored scales of the blocks that a box of a weight touches. Raises BadInputError."""
        assert weight.scales is not None
        held, blocks = self._held[weight.scales], box.blocks(weight.format.block)
        if blocks not in held:
            if outer := next((each for each in held if each.overlap(blocks) == blocks), None):
                held[blocks] = held[outer][blocks.within(outer)]
            else:
                columns = weight.matrix(shape).blocks(weight.format.block).stop[1]
                held[blocks] = _read_box(self._stored, weight.scales, columns, blocks)
        return held[blocks]


def dequantized(weight: Weight, stored: Mapping[str, Stored], shape: tuple[int, ...], box: Box) -> torch.Tensor:
    """Return a box of a served weight that has this unquantized shape, in FP32. Raises BadInputError."""
    form, rows = weight.format, weight.matrix(shape).rows(box.start[0], box.stop[0])
    packed = rows.blocks((1, form.packing))
    values = form.decoded_values(_read_box(stored, weight.values, packed.stop[1], packed))[box.within(rows)]
    if weight.scales is not None:
        row, column = (
            torch.arange(first, end, device="cpu") // side - first // side
            for first, end, side in zip(*box, form.block, strict=True)
        )
        values = values * form.decoded_scales(ServedScales(stored).of(weight, shape, box))[row][:, column]
    if (scale := weight.global_scale) is None:
        return values
    own = float(_read_box(stored, scale.name, 1, Box.whole((1, 1))))  # `scale.value` is that of its family
    return values / own if scale.divides else values * own


def _read_box(stored: Mapping[str, Stored], name: str, columns: int, box: Box) -> torch.Tensor:
    """Read a box of a tensor, seen as a matrix with this many columns."""
    whole = stored[name]
    row_bytes = columns * whole.spec.width_bytes
    rows = read({name: replace(whole, offset=whole.offset + box.start[0] * row_bytes)}, box.shape[0] * row_bytes)
    return as_torch(rows[name]).view(-1, columns)[:, box.start[1] : box.stop[1]].clone()
