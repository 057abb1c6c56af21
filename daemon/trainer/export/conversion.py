"""Map a transformers model's tensors to its checkpoint's, for example fused MoE experts to one tensor per expert.

`save_pretrained` does this with `revert_weight_conversion`, which copies every tensor it splits. Here that function
runs on meta tensors instead. Most of its results are views of one input, and are later read in place.
"""

from __future__ import annotations

import importlib
import re
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from math import prod
from typing import Any, Final

import torch
from torch.overrides import TorchFunctionMode

from ..errors import BadTensorError
from ..layout_check import Known
from ..tensors.description import Group, View

_LAYER: Final = re.compile(r"(?:.*?\.[0-9]+\.)?")

_Revert = Callable[[dict[str, Any]], dict[str, Any]]


class _KeepViews(TorchFunctionMode):
    """Make `contiguous()` a no-op, so that a result's offset and strides still locate it in its input."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return args[0] if func is torch.Tensor.contiguous else func(*args, **(kwargs or {}))


def checkpoint_groups(model: Any, state: Mapping[str, Any]) -> tuple[list[Group], dict[str, Any]]:
    """Return the groups that convert `state`, and a meta tensor with each output's shape and dtype.

    The groups need the model, but hold no strong reference to it.
    """
    revert, shared_view = _reverter(model), cache(View)
    with torch.inference_mode(False):  # inference tensors do not track their base
        inputs = {name: torch.empty(each.shape, dtype=each.dtype, device="meta") for name, each in state.items()}
        try:
            with _KeepViews():
                outputs = revert(dict(inputs))
        except RuntimeError:  # a conversion really needs contiguous memory
            outputs = revert(dict(inputs))
    views: defaultdict[int, dict[str, View]] = defaultdict(dict)
    for name, output in outputs.items():
        source = output if output._base is None else output._base  # noqa: SLF001
        if source.dtype == output.dtype:
            views[id(source)][name] = shared_view(output.storage_offset(), tuple(output.shape), output.stride())

    groups = []
    layers: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    for name, tensor in state.items():
        parts = views[id(inputs[name])]
        if parts and sum(prod(view.shape) for view in parts.values()) == prod(tensor.shape):
            groups.append(Group.of_views(name, tensor, parts))
        else:  # concatenated or permuted: converted for real, one layer at a time
            layers[_LAYER.findall(name)[0]][name] = tensor
    convert = partial(_convert, revert)
    groups += [Group(layer, list(revert({name: inputs[name] for name in layer})), convert) for layer in layers.values()]
    planned = [name for group in groups for name in group.outputs]
    if sorted(planned) != sorted(outputs):
        raise BadTensorError(
            f"{type(model).__name__} converts weights across layers", remedy="publish what save_pretrained writes"
        )
    return groups, {name: outputs[name] for name in planned}


def oriented(groups: list[Group], outputs: dict[str, Any], served: Known) -> tuple[list[Group], dict[str, Any]]:
    """Transpose fused experts back to the shape that they have in `served`.

    transformers loads some in either orientation and saves them in its own. Engines know only the original one.
    """
    result, outputs = [], dict(outputs)
    for group in groups:
        views = dict(group.views or {})
        for name, view in views.items():
            if len(view.shape) == 3 and ".experts." in name and name in served and served[name][1] != view.shape:
                turned = View(view.offset, *((each[0], each[2], each[1]) for each in (view.shape, view.stride)))
                if turned.shape == served[name][1]:
                    views[name], outputs[name] = turned, outputs[name].mT
        changed = views and views != group.views
        result.append(Group.of_views(*next(iter(group.inputs.items())), views) if changed else group)
    return result, outputs


def named(groups: list[Group], outputs: dict[str, Any], served: Known) -> tuple[list[Group], dict[str, Any]]:
    """Restore the names in `served` for tensors that transformers renames by mistake when it saves.

    Kimi K2.5 renames its vision tower's `blocks` to `layers` on loading, and so saves its decoder's `layers` as
    `blocks`. A word is put back only if the live tensor has it, and the result names a tensor that would be missing.
    """
    missing = {name: shape for name, (_, shape) in served.items() if name not in outputs}
    lost_words = {word for name in missing for word in name.split(".") if not word.isdecimal()}
    result, renamed = [], {}
    for group in groups:
        views = {}
        for name, view in (group.views or {}).items():
            parts = name.split(".")
            words = () if name in served else lost_words.intersection(next(iter(group.inputs)).split(".")) - set(parts)
            guesses = (".".join((*parts[:at], word, *parts[at + 1 :])) for word in words for at in range(len(parts)))
            found = [each for each in guesses if missing.get(each) == view.shape]
            if len(found) == 1:
                renamed[name] = found[0]
                del missing[found[0]]
            views[renamed.get(name, name)] = view
        changed = views and views != group.views
        result.append(Group.of_views(*next(iter(group.inputs.items())), views) if changed else group)
    return result, {renamed.get(name, name): each for name, each in outputs.items()}


def conversion_rules(model: Any) -> object:
    """Return the rules by which transformers would convert a model on saving, in a form that can be compared."""
    if _reverter(model) is dict:
        return None
    if (rules := getattr(model, "_weight_conversions", None)) is not None:
        return True, list(map(_settings, rules))
    defaults = importlib.import_module("transformers.conversion_mapping").get_model_conversion_mapping
    return False, list(map(_settings, defaults(model, add_legacy=False)))


def _settings(rule: Any) -> object:
    """Return the class and the attributes of a rule or of one of its operations."""
    slots = (name for each in type(rule).__mro__ for name in getattr(each, "__slots__", ()))
    values = {name: getattr(rule, name, None) for name in (*slots, *getattr(rule, "__dict__", ()))}
    return type(rule), list(map(_settings, values.pop("operations", None) or ())), repr(values)


def _convert(revert: _Revert, whole: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    yield from revert(dict(whole)).items()


def _reverter(model: Any) -> _Revert:
    try:
        loading = importlib.import_module("transformers.core_model_loading")
    except ModuleNotFoundError:  # transformers 4 fuses nothing, but renames the tensors of some vision models
        if getattr(model, "_checkpoint_conversion_mapping", None):
            raise BadTensorError(
                f"{type(model).__name__} renames its tensors on saving",
                remedy="upgrade to transformers 5, or publish what save_pretrained writes",
            ) from None
        return dict
    live = weakref.ref(model)
    return lambda state: loading.revert_weight_conversion(live(), state)
