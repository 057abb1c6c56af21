"""Quantize linear layers to block-scaled FP8, in the `quant_method: "fp8"` checkpoint format.

`NAME.weight` is float8_e4m3fn, and `NAME.weight_scale_inv` has one float32 per square block. Their product is the
weight. Quantization starts from the 16-bit weights, not the masters: a block's scale then stays the same until its
largest 16-bit value changes, which keeps patches small. With `scale_fmt: "ue8m0"`, every scale is a power of two.

Loaders expect FP8 in every linear layer and block of experts that `modules_to_not_convert` does not name. transformers
matches that list against its own module names, by prefix and by suffix. vLLM looks for exact checkpoint names.
"""

from __future__ import annotations

import fnmatch
import itertools
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import prod
from typing import Any, Final

import torch

from ....protocol.dtypes import FLOAT_BYTES, TORCH
from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError
from ..tensors.arrays import Spec, shared_spec
from ..tensors.boxes import Box
from ..tensors.description import SCALE, Export, Group, Quantization
from .adapters import plain_modules

ENCODER: Final = re.compile(r"vision|visual|image|video|audio|speech")
"""Matches the tensor names of encoders for inputs other than text, such as a vision tower."""

FP8: Final = "F8_E4M3"

_LARGEST: Final = 448.0
_ROUNDS_TO_LARGEST: Final = 464.0
_SMALLEST_PEAK: Final = 1e-4
"""DeepGEMM's `per_block_cast_to_fp8` scales a block with a smaller peak as if it had this one."""
_CACHE_ELEMENTS: Final = 1 << 18
_DEVICE_ELEMENTS: Final = 1 << 24
"""How many elements are converted to FP32 at once: few enough for a CPU's cache, or enough to keep a GPU busy."""
_LAYER: Final = re.compile(r"\.[0-9]+\.")
_ROUTER: Final = re.compile(r"\.(gate|router|shared_expert_gate)\.")


def grid_of(shape: Sequence[int], block: int) -> tuple[int, ...]:
    """Return the shape of a matrix's scales. Blocks start at the first row and column, so the last may be partial."""
    return tuple(-(-side // block) for side in shape)


def quantize(weight: torch.Tensor, block: int, *, power_of_two: bool = False) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the FP8 values and block scales of a matrix."""
    box = Box.whole(weight.shape)
    tiles = _in_blocks(_in_blocks(weight.float(), box, block, 1).flatten(1), box, block, 0)
    tiles = tiles.reshape(len(tiles), block, -1, block)
    gain = gains(tiles.abs().amax(dim=(1, 3), keepdim=True), power_of_two=power_of_two)
    values = (tiles * gain).clamp_(-_LARGEST, _LARGEST).to(torch.float8_e4m3fn)
    return values.flatten(2).flatten(0, 1)[: box.stop[0], : box.stop[1]].contiguous(), gain.reciprocal()[:, 0, :, 0]


def gains(peak: torch.Tensor, *, power_of_two: bool) -> torch.Tensor:
    """Return each block's gain, the factor that maps its largest magnitude into FP8. Its scale is the reciprocal."""
    gain = _power_of_two_gain(peak) if power_of_two else _LARGEST / peak
    return gain.where(~gain.isinf(), 1.0)  # a block of zeros


def peaks_of_part(part: torch.Tensor, box: Box, block: int, dtype: str) -> torch.Tensor:
    """Return the largest magnitude that a part of a matrix has in each block that it touches, once cast to `dtype`."""
    tiles = _in_blocks(part, box, block, 1)
    by_row = torch.maximum(tiles.amax(2).abs(), tiles.amin(2).abs())  # without a copy of the part
    peaks = _in_blocks(by_row, box, block, 0).amax(1)
    return peaks.to(getattr(torch, TORCH[dtype])).float()  # rounding keeps the order of values


def quantize_part(part: torch.Tensor, box: Box, block: int, dtype: str, gain: torch.Tensor) -> torch.Tensor:
    """Quantize a part of a matrix as `quantize` would, given the gains of the blocks that the part touches."""
    (rows, columns), (above, left) = box.shape, (each % block for each in box.start)
    served, values = getattr(torch, TORCH[dtype]), part.new_empty(box.shape, dtype=torch.float8_e4m3fn)
    by_row = gain.repeat_interleave(block, 0)[above : above + rows, :, None]
    step = max((_CACHE_ELEMENTS if part.is_cpu else _DEVICE_ELEMENTS) // columns, 1)
    for first in range(0, rows, step):
        tiles = _in_blocks(part[first : first + step].to(served).to(torch.float32, copy=True), box, block, 1)
        tiles.mul_(by_row[first : first + step]).clamp_(-_LARGEST, _LARGEST)
        values[first : first + step] = tiles.flatten(1)[:, left : left + columns]
    return values


def _in_blocks(matrix: torch.Tensor, box: Box, block: int, axis: int) -> torch.Tensor:
    """Split one dimension of a part into blocks, and pad the partial blocks at its ends with zeros."""
    padding = box.start[axis] % block, -box.stop[axis] % block
    if any(padding):
        matrix = torch.nn.functional.pad(matrix, padding if axis else (0, 0, *padding))
    return matrix.reshape(*matrix.shape[:axis], -1, block, *matrix.shape[axis + 1 :])


def _power_of_two_gain(peak: torch.Tensor) -> torch.Tensor:
    """Return the largest power of two under which each peak still rounds to an FP8 value.

    Engines derive DeepGEMM's scale from the rounded peak. A gain that merely kept the peak under 448 would round those
    between 224 and 232 to 224, and the engine would double that block's values.
    """
    peak = peak.clamp(_SMALLEST_PEAK)
    mantissa = peak.frexp().mantissa
    gain = mantissa / peak * 512  # exact, because they differ by a power of two
    return gain.where(mantissa * 512 <= _ROUNDS_TO_LARGEST, gain / 2)


def dequantize(values: torch.Tensor, scales: torch.Tensor, block: Sequence[int]) -> torch.Tensor:
    """Return the FP32 weight of FP8 values with one scale per `block`. Blocks at the edges may be partial."""
    scales = scales.float().repeat_interleave(block[0], -2).repeat_interleave(block[1], -1)
    return values.float() * scales[..., : values.shape[-2], : values.shape[-1]]


@dataclass(frozen=True)
class Choice:
    """The weights of a whole model that are quantized, and the `quantization_config` for its config.json."""

    block: int
    power_of_two: bool
    names: frozenset[str]
    config: dict[str, Any]
    warnings: list[str]
    optional: frozenset[str] = frozenset()

    def applied_to(self, export: Export) -> Export:
        """Return the FP8 view of an export of the model, or of a part of it. Raises BadInputError."""
        specs: dict[str, Spec] = {}
        groups, quantizer = [], partial(quantize, block=self.block, power_of_two=self.power_of_two)
        for group in export.groups:
            outputs = {
                key: spec for name in group.outputs for key, spec in _specs(export, name, self.names, self.block)
            }
            specs |= outputs
            convert = partial(_convert, export, group, self.names, quantizer)
            groups.append(group if self.names.isdisjoint(outputs) else Group(group.inputs, list(outputs), convert))
        return replace(
            export,
            groups=groups,
            specs=specs,
            cast=replace(export.cast, keep=(*export.cast.keep, f"*{SCALE}")),
            warnings=[*export.warnings, *self.warnings],
            quantization=Quantization(self.block, self.power_of_two, self.names, export, self.optional),
        )


def check_request(model: Any, block: int) -> None:
    """Raise BadInputError for a bad block size or a model that is quantized already. None stands for a mapping."""
    if isinstance(block, bool) or block < 1:
        raise BadInputError(f"fp8_block={block!r} is not a block size", remedy="pass a number such as 128, or None")
    if model is not None and getattr(model.config, "quantization_config", None):
        raise BadInputError("fp8_block needs a model that is not quantized", remedy="publish it without fp8_block")


def choose(export: Export, model: Any, block: int, *, power_of_two: bool = False) -> Choice:
    """Decide what to quantize in the export of a whole model, which needs no weights.

    Raises BadInputError if the model is quantized already, or no layer can be quantized with this block size.
    """
    check_request(model, block)
    chosen, reasons = _choose(export, model, block)
    if not chosen:
        details = "".join(f"; {counted(names)}: {why}" for why, names in reasons.items())
        raise BadInputError(
            f"fp8_block={block}: the model has no linear layer that can be quantized{details}",
            remedy="choose a smaller block size, or none",
        )
    config = {
        "quant_method": "fp8",
        "fmt": "e4m3",
        "activation_scheme": "dynamic",
        "weight_block_size": [block, block],
        "modules_to_not_convert": sorted(_unconverted(export, chosen)),
    } | ({"scale_fmt": "ue8m0"} if power_of_two else {})
    warnings = [f"fp8_block={block} leaves {counted(names)} unquantized: {why}" for why, names in reasons.items()]
    return Choice(block, power_of_two, frozenset(chosen), config, warnings)


def _choose(export: Export, model: Any, block: int) -> tuple[set[str], dict[str, list[str]]]:
    """Return the outputs to quantize, and by reason the projections whose kind of layer or shape rules that out."""
    modules = {prefix[:-1]: module for prefix, _, module in plain_modules(model)}
    decoder = {id(each) for each in model.get_decoder().modules()}
    in_fp32 = tuple(getattr(model, "_keep_in_fp32_modules", None) or ())

    def is_projection(name: str) -> bool:
        """Return whether a live tensor is the weight of a linear layer, or of experts, in a decoder layer."""
        path, _, key = name.rpartition(".")
        module = modules.get(path)
        if id(module) not in decoder or not _LAYER.search(name) or ENCODER.search(name) or _ROUTER.search(name):
            return False
        if path.endswith(in_fp32):
            return False
        return key == "weight" if isinstance(module, torch.nn.Linear) else "expert" in path and "bias" not in key

    chosen: set[str] = set()
    reasons: defaultdict[str, list[str]] = defaultdict(list)
    for group in export.groups:
        inputs, outputs = _matrices(export, group)
        if not inputs or not all(map(is_projection, inputs)):
            continue
        owners = [modules[name.rpartition(".")[0]] for name in inputs]
        for name in outputs:
            if not all(_is_loadable(owner, name, export.specs[name]) for owner in owners):
                reasons[
                    "loaders do not all read block FP8 for fused 3-D experts or a model's own kinds of layer"
                ].append(name)
            elif any(side % block for side in export.specs[name].shape):
                reasons["a side is not a multiple of the block, which also holds back the layers beside them"].append(
                    name
                )
            elif not any(fnmatch.fnmatchcase(name, pattern) for pattern in export.cast.keep):
                chosen.add(name)
    projections = {
        name
        for group in export.groups
        if any(map(is_projection, _matrices(export, group)[0]))
        for name in _matrices(export, group)[1]
    }
    while withdrawn := _inconsistent(export, chosen, projections):
        chosen -= withdrawn
    return chosen, reasons


def _matrices(export: Export, group: Group) -> tuple[list[str], list[str]]:
    """Return a group's inputs and outputs that are floats of at least two dimensions."""
    specs = export.specs
    outputs = [name for name in group.outputs if len(specs[name].shape) >= 2 and specs[name].dtype in FLOAT_BYTES]
    return [name for name, tensor in group.inputs.items() if outputs and len(tensor.shape) >= 2], outputs


def _is_loadable(module: Any, name: str, spec: Spec) -> bool:
    """Return whether transformers would load this output of `module` correctly in FP8."""
    if len(spec.shape) != 2 or not name.endswith(".weight"):
        return False  # without an FP8 GPU, transformers loads fused 3-D experts and ignores their scales
    if isinstance(module, torch.nn.Linear):  # it leaves a model's own subclasses as they are
        return not any(each.__module__.startswith("transformers") for each in type(module).__mro__)
    return not getattr(module, "has_bias", False)


def _inconsistent(export: Export, chosen: set[str], projections: set[str]) -> set[str]:
    """Return the chosen outputs that a loader would expect unquantized, because related tensors are not chosen."""
    # Engines fuse sibling projections and a layer's experts, and need one format for all of them.
    unfit = {_parent(name) for name in projections - chosen}
    withdrawn = {name for name in chosen if _parent(name) in unfit}
    listed = _unconverted(export, chosen)
    for group in export.groups:
        if chosen.isdisjoint(group.outputs):
            continue
        inputs, outputs = _matrices(export, group)
        if not chosen.issuperset(outputs) or any(not listed.isdisjoint(_patterns(name)) for name in inputs):
            withdrawn |= chosen.intersection(outputs)
    return withdrawn


def _patterns(name: str) -> Iterator[str]:
    """Yield the entries of `modules_to_not_convert` that make transformers skip the module of a tensor."""
    parts = name.split(".")[:-1]
    for length in range(1, len(parts) + 1):
        yield from (".".join(parts[:length]), ".".join(parts[-length:]))


def _unconverted(export: Export, chosen: set[str]) -> set[str]:
    """Return `modules_to_not_convert`, in the names of both the live model and the checkpoint."""
    names = itertools.chain.from_iterable(
        itertools.chain(*_matrices(export, group)) for group in export.groups if chosen.isdisjoint(group.outputs)
    )
    # Any other parameter belongs to a module that may have quantized children.
    owned = (name for name in names if name.endswith(".weight") or "expert" in name.rpartition(".")[0])
    return {name.rpartition(".")[0] for name in owned if not name.endswith(SCALE)} | {"lm_head"}


def _parent(name: str) -> str:
    return name.partition(".experts.")[0] if ".experts." in name else name.rsplit(".", 2)[0]


def _specs(export: Export, name: str, chosen: frozenset[str], block: int) -> Iterator[tuple[str, Spec]]:
    spec = export.specs[name]
    if name in chosen:
        if spec.dtype not in FLOAT_BYTES or len(spec.shape) != 2:
            raise BadInputError(
                f"fp8_block={block} cannot quantize tensor {name!r}, which is {spec}",
                remedy="pass it unquantized, in the shape that the model's configuration gives it",
            )
        grid = grid_of(spec.shape, block)
        yield name, shared_spec(FP8, spec.shape, prod(spec.shape), 1)
        yield name + SCALE, shared_spec("F32", grid, 4 * prod(grid), 4)
    else:
        yield name, spec


def _convert(
    export: Export,
    group: Group,
    chosen: frozenset[str],
    quantizer: Callable[[Any], tuple[Any, Any]],
    whole: Mapping[str, Any],
) -> Iterator[tuple[str, Any]]:
    for name, tensor in group.convert(whole):
        if name in chosen:
            served = tensor.detach().to(getattr(torch, TORCH[export.specs[name].dtype]))
            yield from zip((name, name + SCALE), quantizer(served), strict=True)
        else:
            yield name, tensor
