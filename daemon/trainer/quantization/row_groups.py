"""Quantize to the formats with one scale per group of neighbours in a row, with compressed-tensors' quantizer.

| format | values | group | scale |
|---|---|---|---|
| MXFP8 | E4M3 | 32 | a power of two, as a biased exponent |
| MXFP4 | E2M1, two to a byte | 32 | the same |
| NVFP4 | E2M1, two to a byte | 16 | E4M3, times a global scale |
| INT4 | eight to an int32, offset by 8 | any | a float |
"""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import torch

from ...errors import BadInputError
from ..tensors.boxes import Box
from .block_fp8 import fits_fp8
from .blocks import bands_of, device_of, torch_dtype

_LIBRARY: Final = "compressed_tensors"
_FORMATS: Final = {
    "MXFP8": ("MXFP8A16", "mxfp8-quantized", 1),
    "MXFP4": ("MXFP4A16", "mxfp4-pack-quantized", 2),
    "NVFP4": ("NVFP4A16", "nvfp4-pack-quantized", 2),
    "INT4": ("W4A16", "pack-quantized", 8),
}
"""The library's preset and compressor for each format, and the values in a stored element."""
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
"""Less than half the distance between two NVFP4 scales, so a peak that was served as 6 always has its fresh scale."""


@dataclass(frozen=True)
class RowGroups:
    """A `Format` whose factors are the stored scales. Creating it raises BadInputError without the library."""

    name: str
    size: int
    dtypes: tuple[str, str]
    int4_peak: float = 7.5
    """The INT4 value to which a group's peak is scaled."""
    keeps_scales = False

    def __post_init__(self) -> None:
        try:
            _ = self._scheme, self._compressor
        except (ImportError, LookupError, AttributeError) as error:
            raise BadInputError(
                f"quantizing to {self.name} needs a recent compressed-tensors: {error}",
                remedy="install patchswarm[quantize] where the weights are published",
            ) from error

    @property
    def block(self) -> tuple[int, int]:
        """The rows and columns that share a scale."""
        return 1, self.size

    @property
    def packing(self) -> int:
        """How many neighbours in a row share a stored element."""
        return _FORMATS[self.name][2]

    def factors(self, peaks: torch.Tensor, global_gain: float | None, _: Any = None, /) -> torch.Tensor:
        """Return the scales of the groups that have these peaks. Raises ArithmeticError unless all are finite."""
        if not peaks.isfinite().all():
            raise ArithmeticError(f"has NaN or infinite values, which {self.name} cannot hold")
        dtype = torch_dtype(self.dtypes[1])
        if self.name == "INT4":
            return (peaks / self.int4_peak).clamp(_SMALLEST_INT4_SCALE).to(dtype)
        peaks, gain = peaks.clamp(_SMALLEST_PEAK), _on_device(global_gain, peaks)
        calculate = importlib.import_module(f"{_LIBRARY}.quantization.utils").calculate_qparams
        with device_of(peaks):
            scales: torch.Tensor = calculate(-peaks, peaks, self._scheme.weights, gain)[0].float()
        if self.name == "NVFP4":
            return scales.to(dtype)
        return (scales.view(torch.int32) >> 23).to(torch.uint8).view(dtype)  # E8M0 is the exponent field of FP32

    def values(
        self, part: torch.Tensor, box: Box, dtype: torch.dtype, scales: torch.Tensor, global_gain: float | None, /
    ) -> torch.Tensor:
        """Quantize a part of a matrix, given the scales of the groups that it touches."""
        left, columns = box.start[1] % self.size // self.packing, box.shape[1] // self.packing
        values = part.new_empty((box.shape[0], columns), dtype=torch_dtype(self.dtypes[0]))
        common = {} if global_gain is None else {"weight_global_scale": _on_device(global_gain, part)}
        for band, groups in bands_of(part, box, self.block, dtype):
            state = self._state(groups, self.decoded_scales(scales[band]), global_gain) | common
            with device_of(part):
                stored = self._compressor.compress(state, self._scheme)
            values[band] = stored.get("weight_packed", stored.get("weight")).view(values.dtype)[
                :, left : left + columns
            ]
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

    def _state(self, groups: torch.Tensor, scales: torch.Tensor, _: float | None, /) -> dict[str, Any]:
        return {"weight": groups.flatten(1), "weight_scale": scales}

    @cached_property
    def _scheme(self) -> Any:
        library = importlib.import_module(f"{_LIBRARY}.quantization")
        scheme = library.preset_name_to_scheme(_FORMATS[self.name][0], ["Linear"])
        scheme.weights.group_size = self.size
        return scheme

    @cached_property
    def _compressor(self) -> Any:
        compressors = importlib.import_module(f"{_LIBRARY}.compressors")
        _ = compressors.PackedQuantizationCompressor.can_compress  # older releases have another interface
        return compressors.BaseCompressor.get_value_from_registry(_FORMATS[self.name][1])


@dataclass(frozen=True)
class ServedGroups(RowGroups):
    """Groups that keep their served scales while they fit. Each peak comes paired with the group's `errors`.

    The peak alone cannot tell: GPTQ and searched scales leave it anywhere, and INT4 reaches -8 but only 7. Trainers
    imitate FP4, and INT4 without -8, with fresh scales. There, only weights that still are the served ones fit.
    """

    keeps_scales = True

    def errors(
        self, part: torch.Tensor, box: Box, dtype: torch.dtype, served: torch.Tensor, global_gain: float | None
    ) -> torch.Tensor:
        """Return the largest rounding error that its served scale gives each group of a part, in a format of 4 bits."""
        errors = part.new_zeros(served.shape, dtype=torch.float32)
        for band, groups in bands_of(part, box, self.block, dtype) if self.packing > 1 else ():
            scales = self.decoded_scales(served[band])[..., None] * (1 / (global_gain or 1))
            scaled = groups / scales.where(scales != 0, 1.0)
            rounded = scaled.round_().clamp_(-8, 7) if self.name == "INT4" else _round_to_e2m1(scaled)
            errors[band] = groups.sub_(rounded.mul_(scales).to(dtype)).abs_().amax(2)
        return errors

    def factors(self, pairs: torch.Tensor, global_gain: float | None, served: Any = None, /) -> torch.Tensor:
        """Return the scales of the groups with these peaks and errors. Raises ArithmeticError unless all are finite."""
        peaks, errors = pairs.unbind(2)
        fresh = super().factors(peaks, global_gain)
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

    def _state(self, groups: torch.Tensor, scales: torch.Tensor, global_gain: float | None, /) -> dict[str, Any]:
        scales = scales.where(scales != 0, 1.0)
        if self.name != "INT4":  # the library drops the sign of a zero, but not that of a number which rounds to zero
            tiny = scales[..., None] * (2.0**-16 / (global_gain or 1))
            groups = torch.maximum(groups.abs(), tiny).copysign_(groups)
        return super()._state(groups, scales, global_gain)


def _round_to_e2m1(values: torch.Tensor) -> torch.Tensor:
    powers = (values.clamp_(-6, 6).view(torch.int32) & (0xFF << 23)).view(torch.float32)
    spacing = powers.clamp_(min=1).mul_(0.5)
    return values.div_(spacing).round_().mul_(spacing)


def _coarse(scales: torch.Tensor) -> torch.Tensor:
    """Round FP32 scales to three bits of mantissa, so that they rarely change."""
    return ((scales.view(torch.int32) + (1 << 19)) & -(1 << 20)).view(torch.float32)


def _on_device(gain: float | None, like: torch.Tensor) -> torch.Tensor | None:
    return None if gain is None else like.new_full((1,), gain, dtype=torch.float32)
