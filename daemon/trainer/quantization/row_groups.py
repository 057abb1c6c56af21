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
from .blocks import bands_of, torch_dtype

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


@dataclass(frozen=True)
class RowGroups:
    """A `Format` whose factors are the stored scales. Creating it raises BadInputError without the library."""

    name: str
    size: int
    dtypes: tuple[str, str]
    int4_peak: float = 7.5
    """The INT4 value to which a group's peak is scaled."""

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

    def factors(self, peaks: torch.Tensor, global_gain: float | None, /) -> torch.Tensor:
        """Return the scales of the groups that have these peaks. Raises ArithmeticError unless all are finite."""
        if not peaks.isfinite().all():
            raise ArithmeticError(f"has NaN or infinite values, which {self.name} cannot hold")
        dtype = torch_dtype(self.dtypes[1])
        if self.name == "INT4":
            return (peaks / self.int4_peak).clamp(_SMALLEST_INT4_SCALE).to(dtype)
        peaks, gain = peaks.clamp(_SMALLEST_PEAK), _on_device(global_gain, peaks)
        calculate = importlib.import_module(f"{_LIBRARY}.quantization.utils").calculate_qparams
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
            state = {"weight": groups.flatten(1), "weight_scale": self._as_floats(scales[band]), **common}
            stored = self._compressor.compress(state, self._scheme)
            values[band] = stored.get("weight_packed", stored.get("weight")).view(values.dtype)[
                :, left : left + columns
            ]
        return values

    def scales(self, factors: torch.Tensor, /) -> torch.Tensor:
        """Return the scales as the checkpoint stores them."""
        return factors

    def _as_floats(self, scales: torch.Tensor) -> torch.Tensor:
        if self.name.startswith("MX"):
            return (scales.view(torch.uint8).int() << 23).view(torch.float32)
        return scales.float()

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


def _on_device(gain: float | None, like: torch.Tensor) -> torch.Tensor | None:
    return None if gain is None else like.new_full((1,), gain, dtype=torch.float32)
