"""Describe how a checkpoint stores a quantized weight. This module does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import prod
from typing import Any, Final, NamedTuple, Protocol

from ....protocol.dtypes import WIDTHS
from ..tensors.arrays import Raw, Spec, shared_spec
from ..tensors.boxes import Box

NOT_FINITE: Final = "has NaN or infinite values"


class Part(NamedTuple):
    """A box of a weight's matrix. The torch tensor with its values may have its columns in several dimensions."""

    name: str
    values: Any
    box: Box
    peaks: Any = None
    """The block peaks over all parts, from `Quantizer.peaks`, if other parts share this part's blocks."""


class GlobalGains(NamedTuple):
    """The reciprocals of a batch's global scales, and the scales. Each is FP32 in the shape (parts, 1, 1)."""

    gains: Any
    scales: Any


class Format(Protocol):
    """A number format in which each block of a matrix has one scale, which follows from the block's peak.

    A *peak* is a largest magnitude. Blocks start at the first row and column, so the last ones may be partial.
    The first dimension of each tensor numbers the parts of a batch. No method may wait for the device.
    """

    @property
    def block(self) -> tuple[int, int]:
        """The rows and columns that share a scale."""

    @property
    def packing(self) -> int:
        """How many neighbours in a row share a stored element."""

    @property
    def dtypes(self) -> tuple[str, str]:
        """The safetensors dtypes of the values and of the scales."""

    @property
    def keeps_scales(self) -> bool:
        """Whether `factors` needs the served checkpoint's scales."""

    def factors(self, peaks: Any, gains: GlobalGains | None, served: Any, /) -> Any:
        """Return the per-block input of `values` and `scales`, given the blocks' FP32 peaks and served scales."""

    def faults(self, peaks: Any, factors: Any, /) -> Mapping[str, Any]:
        """Return masks of the blocks that the format cannot represent, keyed by a description of the problem."""

    def values(self, part: Any, box: Box, dtype: Any, factors: Any, gains: GlobalGains | None, /) -> Any:
        """Quantize a part of a matrix after a cast to `dtype`. `factors` are those of the blocks that it touches."""

    def scales(self, factors: Any, /) -> Any:
        """Return the scales as the checkpoint stores them."""

    def decoded_values(self, values: Any, /) -> Any:
        """Return a matrix of stored values unpacked and in FP32."""

    def decoded_scales(self, scales: Any, /) -> Any:
        """Return stored scales in FP32."""


@dataclass(frozen=True, slots=True)
class GlobalScale:
    """The one scale of a whole weight in NVFP4 or per-tensor FP8, as the served checkpoint has it."""

    name: str
    shape: tuple[int, ...]
    value: float
    divides: bool
    """Whether weights are divided by the scale, as in compressed-tensors. ModelOpt multiplies by it."""
    family: int
    """The ID of the group of weights that must keep equal global scales, because engines fuse them."""
    dtype: str = field(default="F32", repr=False)  # ranks compare the repr, also with those of 0.4.0


@dataclass(frozen=True, slots=True)
class Weight:
    """The format of a quantized weight, and the names of the tensors that store it."""

    format: Format
    values: str
    scales: str | None
    """The name of the tensor with the block scales, or None if the weight has only a global scale."""
    global_scale: GlobalScale | None = None
    constants: Mapping[str, Raw] = field(default_factory=dict)
    """Tensors that training does not change, such as the calibrated scale of the layer's input."""
    stacked: bool = False
    """Whether the weight is a stack of experts. No block spans two of them."""
    transposed: bool = False
    """Whether such experts are stored transposed, with a dimension for the blocks."""
    scales_shape: tuple[int, ...] | None = None
    """The stored shape of the scales, if it differs from their grid by dimensions of size 1."""
    memo: dict[object, Any] = field(default_factory=dict, init=False, repr=False, compare=False)
    """Cached results, which every publish would otherwise compute again."""

    @property
    def stored_block(self) -> tuple[int, int]:
        """The rows and columns of the stored values that share a scale."""
        return self.format.block[0], self.format.block[1] // self.format.packing

    def matrix(self, shape: tuple[int, ...]) -> Box:
        """Return the box of a whole weight of this shape, with the rows of a stack's experts below each other."""
        *rows, columns = (shape[0], shape[2], shape[1]) if self.transposed else shape
        return Box.whole((prod(rows), columns))

    def unpacked(self, box: Box) -> Box:
        """Return the box of the weight's matrix that a box of the stored values holds."""
        return Box(*((row, column * self.format.packing) for row, column in box))

    def specs(self, shape: tuple[int, ...]) -> Mapping[str, Spec]:
        """Return all tensors that store a weight of this shape."""
        specs: Mapping[str, Spec] = self.memo.get(shape) or self.memo.setdefault(shape, self._specs(shape))
        return specs

    def _specs(self, shape: tuple[int, ...]) -> dict[str, Spec]:
        *experts, rows, columns = (shape[0], shape[2], shape[1]) if self.transposed else shape
        grid = *experts, *Box.whole((rows, columns)).blocks(self.format.block).shape
        values = (*grid, self.stored_block[1]) if self.transposed else (*experts, rows, columns // self.format.packing)
        specs = {self.values: _spec(self.format.dtypes[0], values)}
        if self.scales is not None:
            specs[self.scales] = _spec(self.format.dtypes[1], grid if self.scales_shape is None else self.scales_shape)
        if self.global_scale is not None:
            specs[self.global_scale.name] = _spec(self.global_scale.dtype, self.global_scale.shape)
        return specs | {name: _spec(each.dtype, each.shape) for name, each in self.constants.items()}


def _spec(dtype: str, shape: tuple[int, ...]) -> Spec:
    return shared_spec(dtype, shape, prod(shape) * WIDTHS[dtype], WIDTHS[dtype])
