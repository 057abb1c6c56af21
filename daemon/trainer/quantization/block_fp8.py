"""Quantize to FP8 E4M3 with one scale per block, row or tensor. A value times its scale is the weight.

Quantization starts from the 16-bit weights, not the masters: a block's scale then stays the same until its largest
16-bit value changes, which keeps patches small.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch

from ..tensors.boxes import Box
from .blocks import bands_of, peaks_of, torch_dtype, trimmed, unpadded
from .weights import NOT_FINITE

FP8: Final = "F8_E4M3"

_LARGEST: Final = 448.0
ROUNDS_TO_LARGEST: Final = 464.0
_SMALLEST_PEAK: Final = 1e-4
"""The lower bound on a block's peak, as in DeepGEMM's `per_block_cast_to_fp8`."""
SMALLEST_TENSOR_SCALE: Final = 2.0**-14
"""Engines pass per-tensor FP8 through FP16 when they load it, which changes the values under a smaller scale."""
SPARE_EXPONENTS: Final = 6
"""By how many powers of two a scale may be too large before the block's smaller FP8 values lose bits."""
_TOO_LARGE: Final = "has a value that is too large for scales in {}"


class _Fp8:
    packing = 1

    def decoded_values(self, values: torch.Tensor, /) -> torch.Tensor:
        """Return stored values in FP32."""
        return values.float()

    def decoded_scales(self, scales: torch.Tensor, /) -> torch.Tensor:
        """Return stored scales in FP32."""
        return (scales.view(torch.float8_e8m0fnu) if scales.dtype == torch.uint8 else scales).float()


@dataclass(frozen=True)
class BlockFp8(_Fp8):
    """A `Format` of square blocks with fresh scales. Its factors are *gains*: the reciprocals of the scales."""

    side: int
    power_of_two: bool = False
    scales_dtype: str = "F32"
    """The dtype of the scales. Any but F32 needs `power_of_two`, because it would round other scales."""
    keeps_scales = False

    @property
    def block(self) -> tuple[int, int]:
        """The rows and columns that share a scale."""
        return self.side, self.side

    @property
    def dtypes(self) -> tuple[str, str]:
        """The safetensors dtypes of the values and of the scales."""
        return FP8, self.scales_dtype

    def factors(self, peaks: torch.Tensor, /, *_: object) -> torch.Tensor:
        """Return the gains that map these peaks into FP8."""
        gain = _power_of_two_gain(peaks) if self.power_of_two else _LARGEST / peaks
        return gain.where(~gain.isinf(), 1.0)  # a block of zeros

    def faults(self, _: torch.Tensor, gain: torch.Tensor, /) -> dict[str, torch.Tensor]:
        """Return the blocks whose scale does not fit its dtype."""
        return {_TOO_LARGE.format("FP16"): self.scales(gain).isinf()} if self.scales_dtype == "F16" else {}

    def values(
        self, part: torch.Tensor, box: Box, dtype: torch.dtype, gain: torch.Tensor, _: object = None, /
    ) -> torch.Tensor:
        """Quantize a part of a matrix, given the gains of the blocks that it touches."""
        return _scaled(part, box, self.block, dtype, gain, torch.Tensor.mul_)

    def scales(self, gain: torch.Tensor, /) -> torch.Tensor:
        """Return the scales as the checkpoint stores them."""
        return _encoded(gain.reciprocal(), self.scales_dtype)


@dataclass(frozen=True)
class ServedFp8(_Fp8):
    """A `Format` whose blocks keep their served scales while they fit. Its factors are the scales in FP32.

    A scale that does not fit moves by a power of two, which leaves the block's other weights as they were.
    """

    block: tuple[int, int]
    scales_dtype: str = "F32"
    power_of_two: bool = False
    """Whether to keep only the scales that are powers of two."""
    keeps_scales = True

    @property
    def dtypes(self) -> tuple[str, str]:
        """The safetensors dtypes of the values and of the scales."""
        return FP8, self.scales_dtype

    def factors(self, peaks: torch.Tensor, _: object, served: torch.Tensor, /) -> torch.Tensor:
        """Return the scales of blocks with these peaks."""
        served = self.decoded_scales(served)
        mantissa = served.frexp().mantissa
        is_usable = mantissa == 0.5 if self.power_of_two else served.isfinite() & (served >= 0)
        mantissa = mantissa.where(is_usable & (served > 0), 1.0)
        moved = self.decoded_scales(self.scales(mantissa / _power_of_two_gain(peaks / mantissa)))
        return served.where(is_usable & fits_fp8(peaks, served), moved)

    def faults(self, peaks: torch.Tensor, scales: torch.Tensor, /) -> dict[str, torch.Tensor]:
        """Return the blocks whose peak or scale is not finite."""
        return {NOT_FINITE: ~(peaks < torch.inf), _TOO_LARGE.format(self.scales_dtype): scales.isinf()}

    def values(
        self, part: torch.Tensor, box: Box, dtype: torch.dtype, scales: torch.Tensor, _: object, /
    ) -> torch.Tensor:
        """Quantize a part of a matrix, given the scales of the blocks that it touches."""
        return _scaled(part, box, self.block, dtype, scales.where(scales != 0, 1.0), torch.Tensor.div_)

    def scales(self, factors: torch.Tensor, /) -> torch.Tensor:
        """Return the scales as the checkpoint stores them."""
        return _encoded(factors, self.scales_dtype)


@dataclass(frozen=True)
class TensorFp8(ServedFp8):
    """A `Format` that has only a global scale, and so no factors."""

    block: tuple[int, int] = (1, 1)
    keeps_scales = False

    def values(self, part: torch.Tensor, box: Box, dtype: torch.dtype, _: Any, gains: Any, /) -> torch.Tensor:
        """Quantize a part of a matrix."""
        return _scaled(part, box, (box.stop[0], box.stop[1]), dtype, gains.scales, torch.Tensor.div_)


def fits_fp8(peaks: torch.Tensor, scales: torch.Tensor) -> torch.Tensor:
    """Return which scales neither clip their block's peak, nor are far too large for it."""
    limits = scales * ROUNDS_TO_LARGEST
    return (peaks <= limits) & ((peaks.clamp(_SMALLEST_PEAK) * 2**SPARE_EXPONENTS > limits) | (peaks == 0))


def quantize(weight: torch.Tensor, block: int, *, power_of_two: bool = False) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the FP8 values and FP32 block scales of a matrix."""
    fp8, box, weight = BlockFp8(block, power_of_two), Box.whole(weight.shape), weight.detach()
    gain = fp8.factors(peaks_of(weight, box, fp8.block, weight.dtype))
    return fp8.values(weight, box, weight.dtype, gain), fp8.scales(gain)


def dequantize(values: torch.Tensor, scales: torch.Tensor, block: Sequence[int]) -> torch.Tensor:
    """Return the FP32 weight of FP8 values with one scale per `block`. Blocks at the edges may be partial."""
    scales = scales.float().repeat_interleave(block[0], -2).repeat_interleave(block[1], -1)
    return values.float() * scales[..., : values.shape[-2], : values.shape[-1]]


def _encoded(scales: torch.Tensor, dtype: str) -> torch.Tensor:
    """Cast scales to a safetensors dtype, in which U8 stands for the bytes of E8M0."""
    return scales.to(torch_dtype("F8_E8M0" if dtype == "U8" else dtype)).view(torch_dtype(dtype))


def _scaled(
    part: torch.Tensor,
    box: Box,
    block: tuple[int, int],
    dtype: torch.dtype,
    factors: torch.Tensor,
    apply: Callable[[torch.Tensor, torch.Tensor], torch.Tensor],
) -> torch.Tensor:
    """Apply each block's factor to a part of a matrix, and round the result to FP8."""
    box, block = trimmed(box, block)
    values = part.new_empty(part.shape, dtype=torch.float8_e4m3fn)
    by_row = factors.repeat_interleave(block[0], -2).narrow(-2, box.start[0] % block[0], box.shape[0])
    for band, tiles in bands_of(part, box, block, dtype):
        values[band] = unpadded(apply(tiles, by_row[band][..., None]).clamp_(-_LARGEST, _LARGEST), box, block)
    return values


def _power_of_two_gain(peak: torch.Tensor) -> torch.Tensor:
    """Return the largest power of two under which each peak still rounds to an FP8 value.

    Engines derive DeepGEMM's scale from the rounded peak. A gain that merely kept the peak under 448 would round those
    between 224 and 232 to 224, and the engine would double that block's values.
    """
    peak = peak.clamp(_SMALLEST_PEAK)
    mantissa = peak.frexp().mantissa
    gain = mantissa / peak * 512  # exact, because they differ by a power of two
    return gain.where(mantissa * 512 <= ROUNDS_TO_LARGEST, gain / 2)
