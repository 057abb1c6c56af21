"""Convert a LoRA adapter into the plain form that vLLM and SGLang both read, changing it only by rounding.

That form has one rank and one scaling, and for most models a pair of factors for each expert.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import torch

from ...engines.adapter_format import PREFIX, common_problem, method_problem, whole_tensors
from ..tensors.description import Group, View
from . import adapters
from .conversion import checkpoint_groups
from .template import Placeholder

_TRAINING_ONLY: Final = ("velora_config", "monteclora_config")
"""LoRA variants that affect only training, so engines can ignore them."""
_TRAINING_STATE: Final = re.compile(r"\.lora_(velora|monteclora)_")
_FUSED: Final = {"gate_up_proj": ".base_layer", "down_proj": ""}
"""The module names by which vLLM distinguishes the two parameters of fused experts."""
_FUSED_IN_VLLM: Final = ("gemma4", "gpt_oss", "interns1_pro", "llama4", "qwen3_5", "qwen3_omni", "qwen3_vl")
"""The model types for which vLLM accepts PEFT's fused factors, and one type with implicitly transposed experts."""
_SEPARATE_IN_VLLM: Final = "Qwen3_5MoeForCausalLM"
"""The only class of those model types for which vLLM needs separate factors."""
_TOWER: Final = re.compile(r"\.(visual|(vision|audio)_(tower|model)|multi_modal_projector)\.")


class Layer(NamedTuple):
    """One pair of factors: A is (experts * rank, in), and B is (out, rank * experts)."""

    module: str
    """The layer's name in PEFT's file."""
    rank: int
    scaling: float
    is_embedding: bool = False
    parameter: str = ""
    """The name of the model's parameter, for a layer of `target_parameters`."""
    experts: int = 1
    is_transposed: bool = False
    """Whether that parameter is (experts, in, out)."""
    beside: tuple[tuple[str, tuple[int, ...]], ...] = ()
    """The names and shapes of all parameters of the same experts module."""

    @property
    def names(self) -> tuple[str, str]:
        """The names of A and B."""
        pattern = "{}.lora_embedding_{}" if self.is_embedding else "{}.lora_{}.weight"
        return pattern.format(self.module, "A"), pattern.format(self.module, "B")


@dataclass(frozen=True)
class Conversion:
    """How to publish an adapter. The groups' inputs are placeholders."""

    groups: Sequence[Group]
    outputs: Mapping[str, Placeholder]
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The changes to the adapter's configuration."""
    warnings: Sequence[str] = ()


class _Part(NamedTuple):
    """A pair of output factors, for all experts of a layer or for some rows of one expert."""

    module: str
    expert: int | None = None
    rows: slice | None = None


def layers_of(model: Any, adapter: str, state: Mapping[str, Any]) -> list[Layer]:
    """Return the LoRA layers of a live model. Shapes come from its whole `state`, as FSDP1 flattens parameters."""
    found, prefix = [], adapters.missing_prefix(model)
    if method_problem(vars(model.peft_config[adapter])):
        return []
    stacked = defaultdict(list)
    for name, tensor in adapters.without_wrappers(state).items():
        if len(getattr(tensor, "shape", ())) == 3:
            holder, _, key = name.rpartition(".")
            owner = _owner(prefix + holder)
            stacked[owner].append((f"{owner}.{key}", tuple(tensor.shape)))
    for name, module in adapters.without_wrappers({f"{name}.": each for name, each in model.named_modules()}).items():
        if "lora_A" not in module._modules or adapter not in module.scaling:  # noqa: SLF001
            continue
        rank, scaling = module.r[adapter], float(module.scaling[adapter])
        layer = Layer(prefix + name.removesuffix("."), rank, scaling, adapter not in module.lora_A)
        if own := vars(module).get("parameter_name"):
            owner = _owner(layer.module)
            layer = layer._replace(
                parameter=f"{owner}.{own}",
                experts=module.num_experts,
                is_transposed=module.num_experts > 1 and not getattr(module, "_did_swap_in_out_features", False),
                beside=tuple(sorted(stacked[owner])),
            )
        found.append(layer)
    return found


def _owner(module: str) -> str:
    """Return the name that a module has without PEFT."""
    return re.sub(r"(\.base_layer)+$", "", module).removeprefix(PREFIX)


def plan(
    model: Any,
    layers: Sequence[Layer],
    tensors: Mapping[str, Placeholder],
    config: Mapping[str, Any],
    architectures: Sequence[str],
) -> Conversion:
    """Plan the conversion of the `tensors` that PEFT would save. An adapter that no engine serves is left unchanged.

    `architectures` are those of the base checkpoint, if it is known. An engine chooses its class by them.
    """
    kept = {name: each for name, each in tensors.items() if not _TRAINING_STATE.search(name)}
    if problem := common_problem(config, kept):
        return Conversion(_unchanged(tensors), tensors, warnings=[problem])
    settings: dict[str, Any] = {key: None for key in _TRAINING_ONLY if config.get(key)}
    if not whole_tensors(config, kept):  # vLLM would reject these options even so
        settings |= {"bias": "none", "modules_to_save": None} if config["modules_to_save"] else {"bias": "none"}
    warnings = []
    if towers := [each.module for each in layers if _TOWER.search(each.module)]:
        flag = "vLLM with --enable-tower-connector-lora"
        warnings.append(f"only {flag} serves LoRA outside the language model, as on {towers[0].removeprefix(PREFIX)}")
    if any(each.module.endswith((".gate", ".router")) for each in layers):
        warnings.append("SGLang has no LoRA on a MoE's router, nor has vLLM for Qwen or DeepSeek: leave the router out")
    factors = {name for name, each in kept.items() if ".lora_" in name and len(each.shape) == 2}
    if not layers or factors != {name for each in layers for name in each.names}:  # as with convolutions
        return Conversion(_unchanged(kept), kept, settings, warnings)
    rank = max(each.rank for each in layers)
    scaling = Counter(each.scaling for each in layers).most_common(1)[0][0]
    is_narrow = any(kept[name].dtype.itemsize == 2 for name in factors)
    if is_narrow and len({math.frexp(each.scaling)[0] for each in layers}) > 1:
        # vLLM multiplies B by the scaling in 16 bits. With a power of two, it gets the bits that the pattern gave it.
        scaling = math.ldexp(0.5, math.frexp(scaling)[1])
        warnings.append(
            "the layers' scalings are multiplied into their 16-bit factors, which rounds these as vLLM would: "
            "to avoid that, let the scalings differ only by powers of two"
        )
    settings |= {"r": rank, "use_rslora": False, "rank_pattern": {}, "alpha_pattern": {}}
    if not math.isclose(alpha := scaling * rank, config["lora_alpha"], rel_tol=1e-12):
        settings["lora_alpha"] = int(alpha) if alpha.is_integer() else alpha
    groups, outputs = [], dict[str, Placeholder]()
    views = _checkpoint_views(adapters.inner_model(model), layers, kept, architectures)
    for owned in _by_owner(layers):
        if owned[0].parameter or (owned[0].rank, owned[0].scaling) != (rank, scaling):
            inputs = {name: kept.pop(name) for each in owned for name in each.names}
            convert = partial(_convert, _parts(owned, views), rank, scaling)
            meta = {name: torch.empty(each.shape, dtype=each.dtype, device="meta") for name, each in inputs.items()}
            made = {name: Placeholder(tuple(each.shape), torch.dtype, each.dtype) for name, each in convert(meta)}
            groups.append(Group(inputs, list(made), convert))
            outputs |= made
    settings |= _targets(config, layers, outputs)
    return Conversion([*_unchanged(kept), *groups], kept | outputs, settings, warnings)


def _unchanged(tensors: Mapping[str, Placeholder]) -> list[Group]:
    return [Group.unchanged(name, each) for name, each in tensors.items()]


def _by_owner(layers: Sequence[Layer]) -> list[list[Layer]]:
    """Group the layers by the experts module that they adapt."""
    found = defaultdict(list)
    for each in layers:
        found[each.parameter.rpartition(".")[0] if each.experts > 1 else each.module].append(each)
    return list(found.values())


def _checkpoint_views(
    model: Any, layers: Sequence[Layer], tensors: Mapping[str, Placeholder], architectures: Sequence[str]
) -> dict[str, tuple[tuple[int, ...], Mapping[str, View]]]:
    """Return the shape of each targeted parameter and of its neighbours, and its parts by their checkpoint names."""
    shapes: dict[str, tuple[int, ...]] = {}
    for each in filter(lambda each: each.parameter, layers):
        first, second = (tensors[name].shape for name in each.names)
        sides = (first[1], second[0]) if each.is_transposed else (second[0], first[1])
        shapes |= {**dict(each.beside), each.parameter: (each.experts, *sides) if each.experts > 1 else sides}
    meta = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    groups = checkpoint_groups(model, meta)[0] if meta and hasattr(model, "save_pretrained") else []
    views = {next(iter(group.inputs)): group.views for group in groups if group.views}
    kind = str(getattr(getattr(model, "config", None), "model_type", ""))
    # The trainer may have loaded only the text model of a checkpoint that vLLM serves whole.
    classes = architectures or [each.__name__ for each in type(model).__mro__]
    stays_fused = kind.startswith(_FUSED_IN_VLLM) and _SEPARATE_IN_VLLM not in classes
    if not (stays_fused or any(each.is_transposed for each in layers)):
        fused = (name for name in shapes if name.rpartition(".")[2] in _FUSED and len(views.get(name, ())) == 1)
        views |= {name: _usual_views(name, shapes[name]) for name in fused}
    return {name: (shape, views.get(name, {})) for name, shape in shapes.items()}


def _usual_views(name: str, shape: tuple[int, ...]) -> dict[str, View]:
    """Split experts that the checkpoint fuses, but for which engines take only separate factors."""
    (owner, _, own), (experts, height, width) = name.rpartition("."), shape
    layers = ("gate_proj", "up_proj") if own == "gate_up_proj" else (own,)
    rows = height // len(layers)
    return {
        f"{owner}.{expert}.{layer}.weight": View((expert * height + at * rows) * width, (rows, width), (width, 1))
        for expert in range(experts)
        for at, layer in enumerate(layers)
    }


_Source = tuple[Layer, tuple[int, ...], Sequence[_Part]]
"""A layer, its parameter's shape, and its outputs. A layer of rank 0 stands for a parameter that is not trained."""


def _parts(owned: Sequence[Layer], views: Mapping[str, tuple[tuple[int, ...], Mapping[str, View]]]) -> list[_Source]:
    """Return one module's LoRA layers with their output parts. vLLM needs factors for all the parameters of experts."""
    first = owned[0]
    if first.experts == 1:
        stored = [name for name in views.get(first.parameter, ((), {}))[1] if name.endswith(".weight")]
        return [(first, (), [_Part(PREFIX + stored[0].removesuffix(".weight") if len(stored) == 1 else first.module)])]
    layers = {name: first._replace(parameter=name, rank=0) for name, _ in first.beside}
    layers |= {each.parameter: each for each in owned}
    separate: list[_Source] = [(each, views[name][0], _experts(*views[name])) for name, each in layers.items()]
    if all(parts for _, _, parts in separate):
        return separate
    owner = first.parameter.rpartition(".")[0]
    if layers.keys() != {f"{owner}.{key}" for key in _FUSED}:
        return [(each, (), [_Part(each.module)]) for each in owned]
    names = {f"{owner}.{key}": PREFIX + owner + suffix for key, suffix in _FUSED.items()}
    return [(layers[name], views[name][0], [_Part(module)]) for name, module in names.items()]


def _experts(shape: tuple[int, ...], views: Mapping[str, View]) -> list[_Part]:
    """Return the separate layers that a checkpoint has for a fused parameter, or nothing if it has none."""
    _, height, width = shape
    parts = []
    for name, view in views.items():
        if not name.endswith(".weight") or view.shape[1:] != (width,) or view.stride != (width, 1):
            return []
        expert, row = divmod(view.offset // width, height)
        parts.append(_Part(PREFIX + name.removesuffix(".weight"), expert, slice(row, row + view.shape[0])))
    return parts


def _convert(
    sources: Sequence[_Source], rank: int, scaling: float, whole: Mapping[str, Any]
) -> Iterator[tuple[str, Any]]:
    """Pad the factors with zeros to `rank`, and multiply B by the ratio of the layer's scaling to `scaling`."""
    for layer, shape, parts in sources:
        if layer.rank:
            first, second = (whole[name].detach() for name in layer.names)
        else:
            inputs, outputs = shape[1:] if layer.is_transposed else shape[:0:-1]
            like = next(iter(whole.values()))
            first, second = like.new_zeros(0, inputs), like.new_zeros(outputs, 0)
        if layer.scaling != scaling:
            second = second * (layer.scaling / scaling)
        missing = (0, 0, 0, rank - layer.rank)
        first = torch.nn.functional.pad(first.reshape(layer.experts, layer.rank, first.shape[1]), missing)
        second = torch.nn.functional.pad(second.reshape(second.shape[0], layer.rank, layer.experts), missing)
        left, right = second.permute(2, 0, 1), first  # their product is the change of the parameter
        if layer.is_transposed:
            left, right = right.mT, left.mT
        for part in parts:
            if part.expert is None:
                pair = first.flatten(0, 1), second.flatten(1)
            else:
                pair = right[part.expert], left[part.expert, part.rows]
            yield from zip(layer._replace(module=part.module).names, (each.contiguous() for each in pair), strict=True)


def _targets(config: Mapping[str, Any], layers: Sequence[Layer], outputs: Mapping[str, Any]) -> dict[str, Any]:
    """List the targets as SGLang needs them, and so that PEFT can load the result."""
    modules = config["target_modules"]
    if isinstance(modules, str):
        modules = [each.module.removeprefix(PREFIX) for each in layers if not each.parameter]
    fused = [each for each in layers if each.experts > 1]
    if not fused:
        return {"target_modules": modules}
    if any(name.endswith(".experts.lora_A.weight") for name in outputs):
        beside = {".".join(name.split(".")[-2:]) for each in fused for name, _ in each.beside}
        targeted = {".".join(each.parameter.split(".")[-2:]) for each in fused}
        return {"target_modules": modules, "target_parameters": {*config["target_parameters"], *beside - targeted}}
    plain = {name for each in layers if not each.parameter for name in each.names}
    added = {name.split(".")[-3] for name in outputs.keys() - plain}
    return {"target_modules": {*(modules or ()), *added}, "target_parameters": None}
