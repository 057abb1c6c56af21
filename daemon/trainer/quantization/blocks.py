"""Split a part of a matrix into the blocks that share a scale, and find their largest magnitudes.

A part may have leading dimensions, for a batch of parts that lie alike in their blocks.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import torch

from ....protocol.dtypes import TORCH
from ..tensors.arrays import Raw
from ..tensors.boxes import Box

_CACHE_ELEMENTS: Final = 1 << 18
_DEVICE_ELEMENTS: Final = 1 << 24
"""How many elements are converted to FP32 at once: few enough for a core's cache, or enough to keep a GPU busy."""


def torch_dtype(dtype: str) -> torch.dtype:
    """Return the torch dtype that has this safetensors name."""
    found: torch.dtype = getattr(torch, TORCH[dtype])
    return found


def as_torch(tensor: Any) -> torch.Tensor:
    """Return a torch tensor, numpy array or `Raw` as a torch tensor without gradients."""
    if not isinstance(tensor, Raw):
        return torch.as_tensor(tensor).detach()
    data = memoryview(tensor.data).cast("B")
    flat = torch.frombuffer(bytearray(data) if data.readonly else data, dtype=torch_dtype(tensor.dtype))
    return flat.reshape(tensor.shape)


def elements_at_once(tensor: Any) -> int:
    """Return how many elements may be converted to FP32 at once on a tensor's device."""
    return _CACHE_ELEMENTS * torch.get_num_threads() if getattr(tensor, "is_cpu", True) else _DEVICE_ELEMENTS


def trimmed(box: Box, block: tuple[int, int]) -> tuple[Box, tuple[int, int]]:
    """Return an equivalent box and block that need no padding in a dimension where the box lies within one block."""
    (row, rows), (column, columns) = (
        (0, size) if count == 1 else (first, side)
        for first, size, side, count in zip(box.start, box.shape, block, box.blocks(block).shape, strict=True)
    )
    return Box.at((row, column), box.shape), (rows, columns)


def padded_columns(box: Box, block: tuple[int, int]) -> int:
    """Return the length of a row in `bands_of`."""
    return box.blocks(block).shape[1] * trimmed(box, block)[1][1]


def peaks_of(part: torch.Tensor, box: Box, block: tuple[int, int], dtype: torch.dtype) -> torch.Tensor:
    """Return the largest magnitude that a part of a matrix has in each block that it touches, once cast to `dtype`."""
    box, block = trimmed(box, block)
    tiles = _in_blocks(part, box, block, -1)
    peaks = torch.maximum(tiles.amax(-1).abs(), tiles.amin(-1).abs())  # without a copy of the part
    if block[0] > 1:
        peaks = _in_blocks(peaks, box, block, -2).amax(-2)
    return peaks.to(dtype).float()  # rounding keeps the order of values


def bands_of(
    part: torch.Tensor, box: Box, block: tuple[int, int], dtype: torch.dtype
) -> Iterator[tuple[tuple[Any, ...], torch.Tensor]]:
    """Yield the index of a few rows of a part at a time, and their FP32 copy after a cast to `dtype`.

    The copy has the shape (..., rows, blocks, columns of a block). Zeros fill the blocks that the part cuts.
    """
    box, block = trimmed(box, block)
    step = max(elements_at_once(part) * box.shape[0] // part.numel(), 1)
    for first in range(0, box.shape[0], step):
        rows = ..., slice(first, first + step), slice(None)
        band = part[rows].to(dtype).to(torch.float32, copy=True, memory_format=torch.contiguous_format)
        yield rows, _in_blocks(band, box, block, -1)


def unpadded(tiles: torch.Tensor, box: Box, block: tuple[int, int]) -> torch.Tensor:
    """Return the part's own columns of a tensor that has the shape of a band."""
    box, block = trimmed(box, block)
    return tiles.flatten(-2).narrow(-1, box.start[1] % block[1], box.shape[1])


def _in_blocks(matrix: torch.Tensor, box: Box, block: tuple[int, int], axis: int) -> torch.Tensor:
    """Split the dimension -1 or -2 of a part into blocks, and pad the partial blocks at its ends with zeros."""
    side = block[axis]
    padding = box.start[axis] % side, -box.stop[axis] % side
    if any(padding):
        matrix = torch.nn.functional.pad(matrix, padding if axis == -1 else (0, 0, *padding))
    return torch.unflatten(matrix, axis, (-1, side))
