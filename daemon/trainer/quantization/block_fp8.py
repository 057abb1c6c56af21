"""Quantize to FP8 E4M3 with one scale per square block. The product of a value and its scale is the weight.

Quantization starts from the 16-bit weights, not the masters: a block's scale then stays the same until its largest
16-bit value changes, which keeps patches small.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch

from ..tensors.boxes import Box
from .blocks import bands_of, peaks_of, torch_dtype

FP8: Final = "F8_E4M3"

_LARGEST: Final = 448.0
_ROUNDS_TO_LARGEST: Final = 464.0
_SMALLEST_PEAK: Final = 1e-4
"""DeepGEMM's `per_block_cast_to_fp8` scales a block with a smaller peak as if it had this one."""


@dataclass(frozen=True)
class BlockFp8:
    """A `Format` whose factors are *gains*: the reciprocals of the scales."""

    side: int
    power_of_two: bool = False
    scales_dtype: str = "F32"
    """Any other needs `power_of_two`, because it would round other scales."""
    packing = 1

    @property
    def block(self) -> tuple[int, int]:
        """The rows and columns that share a scale."""
        return self.side, self.side

    @property
    def dtypes(self) -> tuple[str, str]:
        """The safetensors dtypes of the values and of the scales."""
        return FP8, self.scales_dtype

    def factors(self, peaks: torch.Tensor, _: float | None = None, /) -> torch.Tensor:
        """Return the gains that map these peaks into FP8. Raises OverflowError if a scale does not fit its dtype."""
        gain = _power_of_two_gain(peaks) if self.power_of_two else _LARGEST / peaks
        if self.scales_dtype == "F16" and self.scales(gain).isinf().any():
            raise OverflowError("has a value that is too large for scales in FP16")
        return gain.where(~gain.isinf(), 1.0)  # a block of zeros

    def values(
        self, part: torch.Tensor, box: Box, dtype: torch.dtype, gain: torch.Tensor, _: float | None = None, /
    ) -> torch.Tensor:
        """Quantize a part of a matrix, given the gains of the blocks that it touches."""
        (rows, columns), (above, left) = box.shape, (each % self.side for each in box.start)
        values = part.new_empty(box.shape, dtype=torch.float8_e4m3fn)
        by_row = gain.repeat_interleave(self.side, 0)[above : above + rows, :, None]
        for band, tiles in bands_of(part, box, self.block, dtype):
            values[band] = tiles.mul_(by_row[band]).clamp_(-_LARGEST, _LARGEST).flatten(1)[:, left : left + columns]
        return values

    def scales(self, gain: torch.Tensor, /) -> torch.Tensor:
        """Return the scales as the checkpoint stores them."""
        return gain.reciprocal().to(torch_dtype(self.scales_dtype))


def quantize(weight: torch.Tensor, block: int, *, power_of_two: bool = False) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the FP8 values and FP32 block scales of a matrix."""
    fp8, box, weight = BlockFp8(block, power_of_two), Box.whole(weight.shape), weight.detach()
    gain = fp8.factors(peaks_of(weight, box, fp8.block, weight.dtype))
    return fp8.values(weight, box, weight.dtype, gain), fp8.scales(gain)


def dequantize(values: torch.Tensor, scales: torch.Tensor, block: Sequence[int]) -> torch.Tensor:
    """Return the FP32 weight of FP8 values with one scale per `block`. Blocks at the edges may be partial."""
    scales = scales.float().repeat_interleave(block[0], -2).repeat_interleave(block[1], -1)
    return values.float() * scales[..., : values.shape[-2], : values.shape[-1]]


def _power_of_two_gain(peak: torch.Tensor) -> torch.Tensor:
    """Return the largest power of two under which each peak still rounds to an FP8 value.

    Engines derive DeepGEMM's scale from the rounded peak. A gain that merely kept the peak under 448 would round those
    between 224 and 232 to 224, and the engine would double that block's values.
    """
    peak = peak.clamp(_SMALLEST_PEAK)
    mantissa = peak.frexp().mantissa
    gain = mantissa / peak * 512  # exact, because they differ by a power of two
    return gain.where(mantissa * 512 <= _ROUNDS_TO_LARGEST, gain / 2)
