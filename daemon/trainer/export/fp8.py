"""Choose the linear layers that `fp8_block` quantizes, for the `quant_method: "fp8"` checkpoint format.

`NAME.weight` is float8_e4m3fn, and `NAME.weight_scale_inv` has one float32 per square block. With
`scale_fmt: "ue8m0"`, every scale is a power of two.

Loaders expect FP8 in every linear layer and block of experts that `modules_to_not_convert` does not name. transformers
matches that list against its own module names, by prefix and by suffix. vLLM looks for exact checkpoint names.
"""

from __future__ import annotations

import fnmatch
import itertools
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

import torch

from ....protocol.dtypes import FLOAT_BYTES
from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError
from ..quantization.block_fp8 import BlockFp8
from ..quantization.quantizer import Quantizer
from ..quantization.weights import Weight
from ..tensors.arrays import Spec
from ..tensors.description import SCALE, Export, Group
from .adapters import plain_modules
from .layers import ENCODER, LAYER

_ROUTER: Final = re.compile(r"\.(gate|router|shared_expert_gate)\.")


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
        return replace(
            Quantizer(export, self._weights, self.names - self.optional).view(),
            cast=replace(export.cast, keep=(*export.cast.keep, f"*{SCALE}")),
            warnings=[*export.warnings, *self.warnings],
        )

    @cached_property
    def _weights(self) -> dict[str, Weight]:
        fp8 = BlockFp8(self.block, self.power_of_two)
        return {name: Weight(fp8, name, name + SCALE) for name in self.names}


def check_request(model: Any, block: int) -> None:
    """Raise BadInputError for a bad block size or a model that is quantized already.

    Pass None as the model of a mapping.
    """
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
    """Return the outputs to quantize, and the projections that cannot be quantized, grouped by reason."""
    modules = {prefix[:-1]: module for prefix, _, module in plain_modules(model)}
    decoder = {id(each) for each in model.get_decoder().modules()}
    in_fp32 = tuple(getattr(model, "_keep_in_fp32_modules", None) or ())

    def is_projection(name: str) -> bool:
        """Return whether a live tensor is the weight of a linear layer, or of experts, in a decoder layer."""
        path, _, key = name.rpartition(".")
        module = modules.get(path)
        if id(module) not in decoder or not LAYER.search(name) or ENCODER.search(name) or _ROUTER.search(name):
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
                reasons[
                    "a dimension is not a multiple of the block size, which also leaves related layers unquantized"
                ].append(name)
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
    """Return the chosen outputs that must stay unquantized, because related tensors are not quantized."""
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
