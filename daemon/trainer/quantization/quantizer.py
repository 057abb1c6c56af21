"""Turn an export into its quantized view, and quantize its weights whole or in parts.

A global scale keeps the value that it has in the served checkpoint while the weight fits it, because engines
fold it into other tensors. Otherwise it is multiplied by the least power of two that fits. It therefore depends only on
that checkpoint and the weights, and a restarted trainer finds the same one.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial, reduce
from itertools import chain
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from ....protocol.dtypes import FLOAT_BYTES
from ..errors import BadTensorError
from ..tensors.arrays import Spec
from ..tensors.boxes import Box
from ..tensors.description import Export, Group, gathered
from .basis import BasisCheck
from .block_fp8 import ROUNDS_TO_LARGEST, SMALLEST_TENSOR_SCALE, SPARE_EXPONENTS
from .blocks import as_torch, peaks_of, torch_dtype
from .row_groups import ServedGroups
from .served import ServedTensors
from .weights import Weight

_NVFP4_LIMIT: Final = 7 * 448
"""The largest peak that fits. Clipping it to NVFP4's maximum, 6 * 448, errs no more than rounding 5 * 448 does."""
_UNKNOWN: Final = -(2**15)
"""The exponent of a family of which a rank holds nothing, or only zeros."""
_DIVERGED: Final = "check whether the training has diverged"


class Quantizer:
    """Quantizes the weights of one publish.

    Args:
        source: The export before quantization.
        weights: The whole model's quantized weights, including those of other ranks, by their names in `source`.
        required: The tensors that all ranks together must publish.
        reference: A hash of what `quantize_like` has read from its checkpoint. It is empty for `fp8_block`.
        served: That checkpoint's scales and carried tensors.
        basis: The comparison with that checkpoint's values, which must pass before anything is published.

    Attributes:
        has_global_scales: Whether ranks must call `exponents_for` and `fit` before they quantize their parts.
        stored_blocks: Each `Weight.stored_block` that occurs.
    """

    def __init__(
        self,
        source: Export,
        weights: Mapping[str, Weight],
        required: frozenset[str],
        reference: bytes = b"",
        served: ServedTensors | None = None,
        basis: BasisCheck | None = None,
    ) -> None:
        self.source = source
        self.weights = weights
        self.required = required
        self.reference = reference
        self.option = "quantize_like" if reference else "fp8_block"
        self.basis = basis
        self.served = served or ServedTensors({})
        self.has_global_scales = any(each.global_scale for each in weights.values())
        self.stored_blocks = {each.stored_block for each in weights.values()}
        self._uploaded: tuple[object, Any] = None, None
        self._exponents: Mapping[int, int] | None = None

    def view(self) -> Export:
        """Return the quantized export, whose groups are in the order of the source's. Raises BadTensorError."""
        specs: dict[str, Spec] = {}
        groups = []
        for group in self.source.groups:
            outputs = {key: spec for name in group.outputs for key, spec in self._specs(name).items()}
            specs |= outputs
            is_plain = not any(name in self.weights for name in group.outputs)
            groups.append(group if is_plain else Group(group.inputs, list(outputs), partial(self._convert, group)))
        return replace(self.source, groups=groups, specs=specs, quantization=self)

    def rebound(self, view: Export, source: Export) -> Export:
        """Return this quantizer's `view` for a source that differs only in its live tensors.

        The result has a quantizer of its own, because global scales are fitted to the values of one publish.
        """
        own, groups = copy.copy(self), list(view.groups)
        own.source, own._uploaded, own._exponents = source, (None, None), None  # noqa: SLF001
        for at, (before, now) in enumerate(zip(self.source.groups, source.groups, strict=True)):
            is_plain = groups[at] is before
            groups[at] = now if is_plain else Group(now.inputs, groups[at].outputs, partial(own._convert, now))  # noqa: SLF001
        return replace(view, groups=groups, quantization=own)

    # -- parts of a weight ------------------------------------------------------------------------------------

    def kept_scales(self, name: str) -> str | None:
        """Return the name of the served tensor that quantizing this one needs, if any."""
        weight = self.weights.get(name)
        return weight.scales if weight and weight.format.keeps_scales else None

    def served_scales(self, name: str, box: Box, device: torch.device | str = "cpu") -> Any:
        """Return the served scales of the blocks that a box touches, or None if the format keeps none."""
        if not self.kept_scales(name):
            return None
        key, scales = self._uploaded  # `peaks` and `factors` need the same ones in turn
        if key != (name, box, device):
            scales = self.served.scales(self.weights[name], self.source.specs[name].shape, box).to(device)
            self._uploaded = (name, box, device), scales
        return scales

    def peaks_per_block(self, name: str) -> int:
        """Return how many numbers `peaks` gives for each block."""
        return 1 + isinstance(self.weights[name].format, ServedGroups)

    def peaks(self, name: str, part: Any, box: Box) -> torch.Tensor | None:
        """Return the largest magnitudes that a part of a weight has in the blocks that it touches, if it has blocks.

        Those of a whole block are the maximum of those of its parts.
        """
        weight, dtype = self.weights[name], self._dtype(name)
        if weight.scales is None:
            return None
        peaks = peaks_of(part, box, weight.format.block, dtype)
        if not isinstance(weight.format, ServedGroups):
            return peaks
        served = self.served_scales(name, box, part.device)
        return torch.stack([peaks, weight.format.errors(part, box, dtype, served, self._global_gain(name))], 2)

    def factors(self, name: str, box: Box, peaks: torch.Tensor | None) -> Any:
        """Return the `Format.factors` of a box's blocks. Raises BadTensorError for values that it cannot hold."""
        if peaks is None:
            return None
        served = self.served_scales(name, box, peaks.device)
        try:
            return self.weights[name].format.factors(peaks, self._global_gain(name), served)
        except ArithmeticError as error:
            raise BadTensorError(f"tensor {name!r} {error}", remedy=_DIVERGED) from None

    def values(self, name: str, part: Any, box: Box, factors: Any) -> Any:
        """Return the stored values of a part of a weight."""
        return self.weights[name].format.values(part, box, self._dtype(name), factors, self._global_gain(name))

    def small_tensors(self, name: str, *, is_fitted: bool = True) -> dict[str, torch.Tensor]:
        """Return a weight's tensors other than its values and block scales, with or without the fitted global scale."""
        weight = self.weights[name]
        scale = weight.global_scale
        if (tensors := weight.memo.get("tensors")) is None:  # a large model has 100,000 of them
            tensors = weight.memo["tensors"] = {key: as_torch(each) for key, each in weight.constants.items()}
            if scale:
                own = torch.full(scale.shape, scale.value, dtype=torch_dtype(scale.dtype), device="cpu")
                tensors = weight.memo["tensors"] = {scale.name: own} | tensors
        if is_fitted and scale and (exponent := self._exponent(scale.family)):
            return {**tensors, scale.name: tensors[scale.name] * 2.0 ** (-exponent if scale.divides else exponent)}
        return dict(tensors)

    # -- global scales ----------------------------------------------------------------------------------------

    def exponents_for(self, parts: Iterable[tuple[str, Any]]) -> NDArray[np.int16]:
        """Return by family the least power of two that makes the global scale fit these tensors, or parts of them."""
        families = 1 + max(each.global_scale.family for each in self.weights.values() if each.global_scale)
        exponents = np.full(families, _UNKNOWN, np.int16)
        for name, part in parts:
            if name not in self.weights or (scale := self.weights[name].global_scale) is None:
                continue
            low, high = as_torch(part).aminmax()
            peak = float(torch.maximum(-low, high).to(self._dtype(name)))
            is_fp8 = self.weights[name].scales is None
            if is_fp8 and not math.isfinite(peak):  # in NVFP4, `factors` refuses it
                raise BadTensorError(f"tensor {name!r} has NaN or infinite values", remedy=_DIVERGED)
            if 0 < peak < math.inf:
                needed = max(peak / ROUNDS_TO_LARGEST, SMALLEST_TENSOR_SCALE) if is_fp8 else peak / _NVFP4_LIMIT
                exponent = math.ceil(math.log2(needed * scale.value if scale.divides else needed / scale.value))
                exponents[scale.family] = max(exponent, int(exponents[scale.family]))
        return exponents

    def fit(self, exponents: Mapping[int, int]) -> None:
        """Use the global scales that `changed_exponents` has chosen."""
        self._exponents = exponents

    @staticmethod
    def changed_exponents(by_rank: Sequence[NDArray[np.int16]]) -> dict[int, int]:
        """Merge the results of `exponents_for`, and return only the families that need another global scale."""
        merged = reduce(np.maximum, by_rank)
        changed = (merged > 0) | ((merged <= -SPARE_EXPONENTS) & (merged != _UNKNOWN))
        return {int(family): int(merged[family]) for family in np.flatnonzero(changed)}

    def _exponent(self, family: int) -> int:
        if self._exponents is None:  # this process has the whole model
            groups = (each for each in self.source.groups if any(name in self.weights for name in each.outputs))
            whole = (each.convert({key: gathered(live) for key, live in each.inputs.items()}) for each in groups)
            self._exponents = self.changed_exponents([self.exponents_for(chain.from_iterable(whole))])
        return self._exponents.get(family, 0)

    def _global_gain(self, name: str) -> float | None:
        if (scale := self.weights[name].global_scale) is None:
            return None
        return math.ldexp(scale.value if scale.divides else 1 / scale.value, -self._exponent(scale.family))

    # -- whole weights ----------------------------------------------------------------------------------------

    def _dtype(self, name: str) -> torch.dtype:
        return torch_dtype(self.source.specs[name].dtype)

    def _specs(self, name: str) -> Mapping[str, Spec]:
        spec = self.source.specs[name]
        if (weight := self.weights.get(name)) is None:
            return {name: spec}
        if spec.dtype not in FLOAT_BYTES or len(spec.shape) != 2 + weight.stacked:
            raise BadTensorError(
                f"{self.option} cannot quantize tensor {name!r}, which is {spec}",
                remedy="pass it unquantized, in the shape that the model's configuration gives it",
            )
        return weight.specs(spec.shape)

    def _convert(self, group: Group, whole: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        for name, tensor in group.convert(whole):
            if (weight := self.weights.get(name)) is None:
                yield name, tensor
                continue
            if kept := self.kept_scales(name):
                self.served.tensor(kept)  # only whole tensors can pass to another rank
            live, values, scales = as_torch(tensor), [], []
            for expert, matrix in enumerate((live.mT if weight.transposed else live) if weight.stacked else [live]):
                box = Box.at((expert * len(matrix), 0), matrix.shape)
                factors = self.factors(name, box, self.peaks(name, matrix, box))
                values.append(self.values(name, matrix, box, factors))
                scales += [weight.format.scales(factors)] if weight.scales else []
            specs = weight.specs(live.shape)
            for key, each in ((weight.values, values), (weight.scales, scales)):
                if key is not None:
                    yield key, (torch.stack(each) if weight.stacked else each[0]).reshape(specs[key].shape)
            yield from self.small_tensors(name).items()
