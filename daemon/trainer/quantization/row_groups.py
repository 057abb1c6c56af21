"""Quantize to the formats with one scale per group of neighbours in a row.

| format | values | group | scale |
|---|---|---|---|
| MXFP8 | E4M3 | 32 | a power of two, as a biased exponent |
| MXFP4 | E2M1, two to a byte | 32 | the same |
| NVFP4 | E2M1, two to a byte | 16 | E4M3, times a global scale |
| INT4 | eight to an int32, offset by 8 | any | a float |

The bytes are those of compressed-tensors. Its quantizer is not used, because it waits for the device at each call,
takes only one global scale, and has an INT4 kernel that does not compile for ROCm.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import torch

from ..tensors.boxes import Box
from .block_fp8 import fits_fp8
from .blocks import bands_of, torch_dtype, unpadded
from .weights import NOT_FINITE, GlobalGains

_PACKING: Final = {"MXFP8": 1, "MXFP4": 2, "NVFP4": 2, "INT4": 8}
_LARGEST_EXPONENT: Final = {"MXFP8": 8, "MXFP4": 2}
_LARGEST_FP8: Final = 448.0
_EMPTY_NVFP4_SCALE: Final = 0.125
"""The NVFP4 scale that replaces one that rounds to zero."""
_SMALLEST_PEAK: Final = 2.0**-100
"""Keeps the power-of-two scale of a group of zeros a normal FP32 number."""
_SMALLEST_INT4_SCALE: Final = 2.0**-24
"""The smallest number that every dtype of scales can hold."""
_E2M1: Final = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
_INT4_FITS: Final = 6.5, 8.0
"""The peaks, in units of the scale, between which a group's error is about that of a fresh scale."""
_INT4_ERROR: Final = 1 / 15
"""The largest error that a fresh scale gives, as a share of the peak."""
_FP4_ERROR: Final = 1 / 32
"""The largest error, as a share of the peak, at which a served FP4 scale is kept.

It is under half the distance between two NVFP4 scales, so a peak that was served as 6 always has its fresh scale.
"""


@dataclass(frozen=True)
class RowGroups:
    """A `Format` whose factors are the stored scales."""

    name: str
    size: int
    dtypes: tuple[str, str]
    int4_peak: float = 7.5
    """The INT4 value to which a group's peak is scaled."""
    keeps_scales = False

    @property
    def block(self) -> tuple[int, int]:
        """The rows and columns that share a scale."""
        return 1, self.size

    @property
    def packing(self) -> int:
        """How many neighbours in a row share a stored element."""
        return _PACKING[self.name]

    def factors(self, peaks: torch.Tensor, gains: GlobalGains | None, _: Any = None, /) -> torch.Tensor:
        """Return the scales of the groups that have these peaks."""
        dtype = torch_dtype(self.dtypes[1])
        if self.name == "INT4":
            return (peaks / self.int4_peak).clamp(_SMALLEST_INT4_SCALE).to(dtype)
        peaks = peaks.clamp(_SMALLEST_PEAK)
        if self.name == "NVFP4":
            scales = peaks.div_(peaks.new_full((1,), _E2M1[-1]))  # CUDA would multiply by a number's reciprocal
            scales = (scales.mul_(gains.gains) if gains else scales).clamp_(max=_LARGEST_FP8).to(dtype).float()
            return scales.masked_fill_(scales == 0, _EMPTY_NVFP4_SCALE).to(dtype)
        # E8M0 is the exponent field of FP32. A mantissa from 1.75 rounds up, and an overflow remains one.
        exponents = (peaks.view(torch.int32) + (1 << 21)) >> 23
        return exponents.where(exponents == 255, exponents - _LARGEST_EXPONENT[self.name]).to(torch.uint8).view(dtype)

    def faults(self, peaks: torch.Tensor, _: torch.Tensor, /) -> dict[str, torch.Tensor]:
        """Return the groups whose peak is not finite."""
        return {f"{NOT_FINITE}, which {self.name} cannot hold": ~(peaks < torch.inf)}

    def values(
        self, part: torch.Tensor, box: Box, dtype: torch.dtype, stored: torch.Tensor, gains: GlobalGains | None, /
    ) -> torch.Tensor:
        """Quantize a part of a matrix, given the scales of the groups that it touches."""
        values = part.new_empty((*part.shape[:-1], box.shape[1] // self.packing), dtype=torch_dtype(self.dtypes[0]))
        for band, groups in bands_of(part, box, self.block, dtype):
            scales = self.decoded_scales(stored[band])
            scales = scales.masked_fill(scales == 0, 1.0)
            scales = (scales / gains.gains if gains else scales)[..., None]
            if self.keeps_scales and self.name != "INT4":  # zeros keep their sign, as the served checkpoint's may
                torch.copysign(groups.abs().clamp_(min=scales * 2.0**-16), groups, out=groups)
            scaled = groups.div_(scales)
            if self.packing == 1:
                values[band] = unpadded(scaled.clamp_(-_LARGEST_FP8, _LARGEST_FP8), box, self.block)
                continue
            if self.name == "INT4":
                codes = scaled.clamp_(-8, 7).round_().add_(8).to(torch.uint8)
            else:
                signs = scaled < 0
                codes = _e2m1_codes(scaled.abs_()).add_(signs.view(torch.uint8), alpha=8)
            codes = unpadded(codes, box, self.block)
            torch.add(codes[..., ::2], codes[..., 1::2], alpha=16, out=values.view(torch.uint8)[band])
        return values

    def scales(self, factors: torch.Tensor, /) -> torch.Tensor:
        """Return the scales as the checkpoint stores them."""
        return factors

    def decoded_values(self, values: torch.Tensor, /) -> torch.Tensor:
        """Return a matrix of stored values unpacked and in FP32."""
        if self.packing == 1:
            return values.float()
        pairs = values.view(torch.uint8)
        codes = torch.stack([pairs & 15, pairs >> 4], -1).flatten(1)
        if self.name == "INT4":
            return codes.float() - 8
        return codes.new_tensor([*_E2M1, *(-each for each in _E2M1)], dtype=torch.float32)[codes.int()]

    def decoded_scales(self, scales: torch.Tensor, /) -> torch.Tensor:
        """Return stored scales in FP32."""
        if self.name.startswith("MX"):
            return (scales.view(torch.uint8).int() << 23).view(torch.float32)
        return scales.float()


@dataclass(frozen=True)
class ServedGroups(RowGroups):
    """Groups that keep their served scales while they fit. Each peak comes paired with the group's `errors`.

    The peak alone does not show whether a scale fits: GPTQ and searched scales leave it anywhere, and INT4 reaches -8
    but only 7. Trainers imitate FP4, and INT4 without -8, with fresh scales. In those formats, a scale is kept only
    while its weights equal the served ones.
    """

    keeps_scales = True

    def errors(
        self, part: torch.Tensor, box: Box, dtype: torch.dtype, served: torch.Tensor, gains: GlobalGains | None
    ) -> torch.Tensor:
        """Return the largest rounding error that its served scale gives each group of a part, in a format of 4 bits."""
        errors = part.new_zeros(served.shape, dtype=torch.float32)
        for band, groups in bands_of(part, box, self.block, dtype) if self.packing > 1 else ():
            scales = self.decoded_scales(served[band])
            scales = (scales * gains.scales if gains else scales)[..., None]
            scaled = groups / scales.masked_fill(scales == 0, 1.0)
            rounded = scaled.round_().clamp_(-8, 7) if self.name == "INT4" else _round_to_e2m1(scaled)
            errors[band] = groups.sub_(rounded.mul_(scales).to(dtype)).abs_().amax(-1)
        return errors

    def factors(self, pairs: torch.Tensor, gains: GlobalGains | None, served: Any = None, /) -> torch.Tensor:
        """Return the scales of the groups with these peaks and errors."""
        peaks, errors = pairs.unbind(-1)
        fresh = super().factors(peaks, gains)
        if self.name == "MXFP8":
            fits = fits_fp8(peaks, self.decoded_scales(served))
        elif self.name != "INT4":
            fits = errors <= peaks * _FP4_ERROR
        elif self.int4_peak == 7:
            fits = errors == 0
        else:
            ratios = peaks / served.float().abs()
            fits = (errors <= peaks * _INT4_ERROR) | (ratios == ratios.clamp(*_INT4_FITS))
            fresh = _coarse(fresh.float()).to(fresh.dtype)
        bits = torch.uint8 if fresh.itemsize == 1 else fresh.dtype  # torch has few operations for FP8
        return torch.where(fits, served.view(bits), fresh.view(bits)).view(fresh.dtype)

    def faults(self, pairs: torch.Tensor, scales: torch.Tensor, /) -> dict[str, torch.Tensor]:
        """Return the groups whose peak is not finite."""
        return super().faults(pairs[..., 0], scales)


def _e2m1_codes(magnitudes: torch.Tensor) -> torch.Tensor:
    """Return the index of the nearest entry of `_E2M1`, or the even one of two. This overwrites the argument.

    The entries are 0.5, 1 and then 2 apart, so the index is the least of three lines.
    """
    codes = magnitudes.clamp_(max=6).mul(2).round_()
    torch.minimum(codes, magnitudes.round().add_(2), out=codes)
    return torch.minimum(codes, magnitudes.mul_(0.5).round_().add_(4), out=codes).to(torch.uint8)


def _round_to_e2m1(values: torch.Tensor) -> torch.Tensor:
    powers = (values.clamp_(-6, 6).view(torch.int32) & (0xFF << 23)).view(torch.float32)
    spacing = powers.clamp_(min=1).mul_(0.5)
    return values.div_(spacing).round_().mul_(spacing)


def _coarse(scales: torch.Tensor) -> torch.Tensor:
    """Round FP32 scales to three bits of mantissa, so that they rarely change."""
    return ((scales.view(torch.int32) + (1 << 19)) & -(1 << 20)).view(torch.float32)
