"""Track the power of two by which vLLM multiplies NVFP4's block scales for Marlin's kernels.

The *gain* puts the largest scale of a rank's parameter above 224 and at most at 448, and divides the global scale.
It stays the same while no scale outgrows that range and one scale remains in it. So a delta is checked by its own
values, and only one that may change the gain has the module reloaded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray

from ..slices import breathe
from .offloaded import at_rest
from .tracing import Field, Indices, Placement, units

_E4M3: Final = torch.arange(256, dtype=torch.uint8, device="cpu").view(torch.float8_e4m3fn)
_LARGEST: Final = 448
_SMALLEST_NORMAL: Final = 2**-6
_TOO_LARGE: Final = 0xFF
"""The code for a scale that the gain would raise above 448. The engine never stores this code."""


def _unsigned_e5m3(scales: torch.Tensor) -> torch.Tensor:
    return (scales.half() * 128).view(torch.int16) >> 7 & 255


UNSIGNED_E5M3: Final = Field(_E4M3.dtype, 0, 8, table=bytes(_unsigned_e5m3(_E4M3).tolist()))
"""Marlin's form of NVFP4's block scales."""
_HALF_CODE, _LARGEST_CODE = _unsigned_e5m3(torch.tensor([_LARGEST / 2, _LARGEST], device="cpu")).tolist()


@cache
def field_with(gain: int) -> Field:
    """Return Marlin's form as vLLM makes it: scales are multiplied by the gain, and subnormal results are cleared."""
    scales = _E4M3.float() * gain
    codes = _unsigned_e5m3(scales).masked_fill(scales < _SMALLEST_NORMAL, 0).where(scales <= _LARGEST, _TOO_LARGE)
    return UNSIGNED_E5M3._replace(table=bytes(codes.tolist()))


@dataclass(eq=False)
class Gain:
    """The gain of one parameter, as of the last load."""

    module: torch.nn.Module
    attribute: str
    """The module's tensor that holds the block scales."""
    parameter: str
    copies: list[Placement]
    """How the loader fills the parameter."""
    divided: frozenset[str]
    """The module's tensors that the gain divides."""
    value: int = 1
    previous: int = 1
    """The gain that applied when the host's copy of the global scales was last loaded."""
    witness: int | None = None
    """The offset of a scale that is held above 224, or None if there is none."""

    @property
    def tensors(self) -> set[str]:
        """The checkpoint tensors of the block scales."""
        return {each.tensor for each in self.copies}

    @property
    def held(self) -> torch.Tensor:
        """The bytes that the kernel reads."""
        return units(at_rest(self.module, self.attribute, getattr(self.module, self.attribute)), UNSIGNED_E5M3)

    def fit(self, checkpoint: Mapping[str, torch.Tensor]) -> None:
        """Compute the gain for a checkpoint. This reads all of the rank's scales for this parameter."""
        peak = float(_E4M3[max(0, *(_largest_byte(checkpoint[each.tensor], each) for each in self.copies))])
        self.value = 1 << int(_LARGEST // peak).bit_length() - 1 if peak > 0 else 1

    def choose_witness(self) -> None:
        """Choose the largest scale that the engine holds as the `witness`."""
        code, offset = map(int, self.held.max(0))
        self.witness = offset if _HALF_CODE < code <= _LARGEST_CODE else None


def _largest_byte(tensor: torch.Tensor, copy: Placement) -> int:
    """Return the bits of the largest scale that a loader copies. They are below 0 if all scales are negative."""
    breathe()
    flat = tensor.reshape(-1).view(torch.int8)[copy.source_offset :]
    return int(flat.as_strided([each.size for each in copy.axes], [each.source_stride for each in copy.axes]).amax())


def outgrown(gains: Sequence[Gain], writes: Iterable[tuple[Indices, NDArray[np.uint8]]]) -> list[Gain]:
    """Return the gains that a write may invalidate, given the new bytes and their addresses."""
    gains = sorted(gains, key=lambda each: each.held.data_ptr())
    places = [(each.held.data_ptr(), len(each.held), each.witness or 0) for each in gains]
    starts, sizes, witnesses = np.array(places, np.int64).T
    found: set[int] = set()
    for addresses, codes in writes:
        owners = (starts.searchsorted(addresses, "right") - 1).clip(0)
        offsets = addresses - starts[owners]
        too_large = (codes > _LARGEST_CODE) & (offsets >= 0) & (offsets < sizes[owners])
        found.update(np.unique(owners[too_large | (offsets == witnesses[owners]) & (codes <= _HALF_CODE)]).tolist())
    return [gains[each] for each in sorted(found)]
