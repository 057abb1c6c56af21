"""Turn an export into its quantized view, and quantize its weights whole or in parts.

A global scale keeps the value that it has in the served checkpoint while the weight fits it, because engines
fold it into other tensors. Otherwise it is multiplied by the least power of two that fits. It therefore depends only on
that checkpoint and the weights, and a restarted trainer finds the same one.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial, reduce
from itertools import chain
from operator import mod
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
from .batches import Job, download, in_batches, stacked, upload
from .block_fp8 import ROUNDS_TO_LARGEST, SMALLEST_TENSOR_SCALE, SPARE_EXPONENTS
from .blocks import as_torch, padded_columns, peaks_of, torch_dtype
from .row_groups import ServedGroups
from .served import ServedTensors
from .weights import NOT_FINITE, GlobalGains, Part, Weight

_NVFP4_LIMIT: Final = 7 * 448
"""The largest peak that fits. Clipping it to NVFP4's maximum, 6 * 448, is no worse than rounding 5 * 448."""
_UNKNOWN: Final = -(2**15)
"""The exponent that a rank reports for a family of which it holds no weights, or only zeros."""
_INTEGERS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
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
        self._exponents: Mapping[int, int] | None = None

    def view(self) -> Export:
        """Return the quantized export, whose groups are in the order of the source's. Raises BadTensorError."""
        specs: dict[str, Spec] = {}
        groups = []
        for group in self.source.groups:
            outputs = {key: spec for name in group.outputs for key, spec in self._specs(name).items()}
            specs |= outputs
            is_plain = not any(name in self.weights for name in group.outputs)
            groups.append(group if is_plain else self._group(group, list(outputs)))
        return replace(self.source, groups=groups, specs=specs, quantization=self)

    def rebound(self, view: Export, source: Export) -> Export:
        """Return this quantizer's `view` for a source that differs only in its live tensors.

        The result has a quantizer of its own, because global scales are fitted to the values of one publish.
        """
        own, groups = copy.copy(self), list(view.groups)
        own.source, own._exponents = source, None  # noqa: SLF001
        for at, (before, now) in enumerate(zip(self.source.groups, source.groups, strict=True)):
            is_plain = groups[at] is before
            groups[at] = now if is_plain else own._group(now, groups[at].outputs)  # noqa: SLF001
        return replace(view, groups=groups, quantization=own)

    # -- parts of a weight ------------------------------------------------------------------------------------

    def kept_scales(self, name: str) -> str | None:
        """Return the name of the served tensor that quantizing this one needs, if any."""
        weight = self.weights.get(name)
        return weight.scales if weight and weight.format.keeps_scales else None

    def served_scales(self, name: str, box: Box) -> Any:
        """Return the served scales of the blocks that a box touches, or None if the format keeps none."""
        if not self.kept_scales(name):
            return None
        return self.served.scales(self.weights[name], self.source.specs[name].shape, box)

    def peaks_per_block(self, name: str) -> int:
        """Return how many numbers `peaks` gives for each block."""
        return 1 + isinstance(self.weights[name].format, ServedGroups)

    def peaks(self, parts: Iterable[Part]) -> Iterator[NDArray[np.float32]]:
        """Yield the largest magnitudes that each part has in the blocks that it touches, as a flat array.

        Those of a whole block are the maximum of those of its parts.
        """

        def start(batch: Sequence[Part]) -> Callable[[], Any]:
            served = self._served(batch) if self.peaks_per_block(batch[0].name) > 1 else None
            peaks = download(self._peaks(batch[0], _matrices(batch), served, self._gains(batch)))
            return lambda: peaks.flatten(1).numpy()

        return in_batches(map(self._job, parts), start)

    def quantized(self, parts: Iterable[Part]) -> Iterator[tuple[NDArray[Any], ...]]:
        """Yield each part's stored values, and the scales of the blocks that it touches, if any.

        They are integers of the stored width, which numpy slices and copies in much less time than torch.
        Raises BadTensorError for values that the format cannot hold, possibly before it yields earlier parts.
        """
        return in_batches(map(self._job, parts), self._quantize)

    def _job(self, part: Part) -> Job[Part]:
        weight, values = self.weights[part.name], part.values
        box, elements = _placed(part.box, weight.format.block)
        kind: Any = weight.format, weight.global_scale is None, self.source.specs[part.name].dtype, box
        return Job((kind, values.dtype, values.device, part.peaks is None), part, values, elements)

    def _quantize(self, batch: Sequence[Part]) -> Callable[[], Iterable[tuple[NDArray[Any], ...]]]:
        """Launch the work on a batch, and return the function that checks and splits its results."""
        first, matrices, served, gains = batch[0], _matrices(batch), self._served(batch), self._gains(batch)
        form, names = self.weights[first.name].format, [each.name for each in batch]
        box, factors, scales, faults = _placed(first.box, form.block)[0], None, [], {}
        if self.weights[first.name].scales is not None:
            if first.peaks is None:
                peaks = self._peaks(first, matrices, served, gains)
            else:
                peaks = upload([torch.from_numpy(np.stack([each.peaks for each in batch]))], matrices.device)
                peaks = peaks.view(len(batch), *box.blocks(form.block).shape, -1).squeeze(-1)
            factors = form.factors(peaks, gains, served)
            faults = {text: download(mask.flatten(1).any(1)) for text, mask in form.faults(peaks, factors).items()}
            scales = [download(form.scales(factors))]
        values = download(form.values(matrices, box, self._dtype(first.name), factors, gains))

        def finish() -> Iterable[tuple[NDArray[Any], ...]]:
            for name, *found in zip(names, *(each.tolist() for each in faults.values()), strict=True):
                if any(found):
                    raise BadTensorError(f"tensor {name!r} {list(faults)[found.index(True)]}", remedy=_DIVERGED)
            return zip(*(each.view(_INTEGERS[each.itemsize]).numpy() for each in (values, *scales)), strict=True)

        return finish

    def _peaks(self, first: Part, matrices: torch.Tensor, served: Any, gains: GlobalGains | None) -> torch.Tensor:
        form, dtype = self.weights[first.name].format, self._dtype(first.name)
        peaks = peaks_of(matrices, first.box, form.block, dtype)
        if not isinstance(form, ServedGroups):
            return peaks
        return torch.stack([peaks, form.errors(matrices, first.box, dtype, served, gains)], -1)

    def _served(self, batch: Sequence[Part]) -> torch.Tensor | None:
        if not self.kept_scales(batch[0].name):
            return None
        return upload([self.served_scales(each.name, each.box) for each in batch], batch[0].values.device)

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
        """Return, for each family, the smallest power of two that makes its global scale fit these tensors or parts."""
        families = 1 + max(each.global_scale.family for each in self.weights.values() if each.global_scale)
        exponents = np.full(families, _UNKNOWN, np.int16)

        def jobs() -> Iterator[Job[tuple[str, torch.Tensor]]]:
            for name, part in parts:
                if name in self.weights and self.weights[name].global_scale:
                    values = as_torch(part)
                    kind = values.shape, values.dtype, values.device, self.source.specs[name].dtype
                    yield Job(kind, (name, values), values, values.numel())

        def start(batch: Sequence[tuple[str, torch.Tensor]]) -> Callable[[], Iterable[tuple[str, float]]]:
            names, values = [name for name, _ in batch], stacked([each for _, each in batch])
            rest = tuple(range(1, values.ndim))
            peaks = download(torch.maximum(-values.amin(rest), values.amax(rest)).to(self._dtype(names[0])))
            return lambda: zip(names, peaks.tolist(), strict=True)

        for name, peak in in_batches(jobs(), start):
            scale = self.weights[name].global_scale
            assert scale is not None
            is_fp8 = self.weights[name].scales is None
            if is_fp8 and not math.isfinite(peak):  # in NVFP4, `faults` has it
                raise BadTensorError(f"tensor {name!r} {NOT_FINITE}", remedy=_DIVERGED)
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

    def _gains(self, batch: Sequence[Part]) -> GlobalGains | None:
        scales = filter(None, (self.weights[each.name].global_scale for each in batch))
        gains = [math.ldexp(s.value if s.divides else 1 / s.value, -self._exponent(s.family)) for s in scales]
        if not gains:
            return None
        both = torch.tensor([gains, [1 / each for each in gains]], dtype=torch.float32, device="cpu")
        return GlobalGains(*upload([both], batch[0].values.device).view(2, -1, 1, 1).unbind())

    # -- whole weights ----------------------------------------------------------------------------------------

    def outputs(self, groups: Iterable[tuple[Group, Mapping[str, Any]]]) -> Iterator[tuple[str, Any]]:
        """Yield the outputs of groups of the `view`, given each group's whole inputs. Raises BadTensorError."""
        waiting: deque[tuple[str, Any, int | None]] = deque()
        """For each job, its name and either the unquantized tensor, or None and the number of its matrix."""

        def jobs() -> Iterator[Job[Part]]:
            for group, whole in groups:
                for name, tensor in (group.source or group).convert(whole):
                    if group.source is None or (weight := self.weights.get(name)) is None:
                        waiting.append((name, tensor, None))
                        yield Job(None, None, tensor, math.prod(tensor.shape))
                        continue
                    if kept := self.kept_scales(name):
                        self.served.tensor(kept)  # only whole tensors can pass to another rank
                    live = as_torch(tensor)
                    for at, matrix in enumerate((live.mT if weight.transposed else live) if weight.stacked else [live]):
                        waiting.append((name, None, at))
                        yield self._job(Part(name, matrix, Box.at((at * len(matrix), 0), matrix.shape)))

        stacks: list[NDArray[Any]] = []
        for stored in in_batches(jobs(), self._quantize):
            name, tensor, expert = waiting.popleft()
            if expert is None:
                yield name, tensor
                continue
            weight, shape = self.weights[name], self.source.specs[name].shape
            if weight.stacked:
                stacks = stacks or [np.empty((shape[0], *each.shape), each.dtype) for each in stored]
                for stack, each in zip(stacks, stored, strict=True):
                    stack[expert] = each
                if expert + 1 < shape[0]:
                    continue
            for key, each in zip(filter(None, (weight.values, weight.scales)), stacks or stored, strict=True):
                spec = weight.specs(shape)[key]
                yield key, torch.from_numpy(each.reshape(spec.shape)).view(torch_dtype(spec.dtype))
            stacks = []
            yield from self.small_tensors(name).items()

    def _group(self, source: Group, outputs: Sequence[str]) -> Group:
        return Group(source.inputs, outputs, partial(self._convert, source), source=source)

    def _convert(self, source: Group, whole: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        return self.outputs([(self._group(source, ()), whole)])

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


@lru_cache(4096)
def _placed(box: Box, block: tuple[int, int]) -> tuple[Box, int]:
    """Return the box moved into the first block at the same offset, and its number of elements with padding."""
    return Box.at(tuple(map(mod, box.start, block)), box.shape), box.shape[0] * padded_columns(box, block)


def _matrices(batch: Sequence[Part]) -> torch.Tensor:
    return stacked([each.values for each in batch]).flatten(2)
