"""Plan a checkpoint without the trainer's tensors, so that later publishes can use the plan again.

A *template* is an export whose inputs are placeholders. Each publish binds it to the state dict that it has just read.
So a template can neither publish a tensor that the trainer has replaced, nor keep one in memory.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from ..tensors.description import Export, Group


class Placeholder(NamedTuple):
    """A tensor's description without its data. Planning may use nothing else of the tensor."""

    shape: tuple[int, ...]
    library: type
    """The class of `dtype`. It is compared first, because numpy's dtypes try to convert those of torch."""
    dtype: Any


def placeholders(state: Mapping[str, Any]) -> dict[str, Placeholder]:
    """Describe the tensors of a state dict."""
    return {name: Placeholder(tuple(each.shape), type(each.dtype), each.dtype) for name, each in state.items()}


def traits_of(model: Any) -> object:
    """Return the properties of a transformers model that planning reads, besides its tensors, in a comparable form."""
    from .conversion import conversion_rules

    layers = [(name, type(each), bool(getattr(each, "has_bias", False))) for name, each in model.named_modules()]
    in_fp32 = [list(getattr(model, f"_keep_in_fp32_modules{suffix}", None) or ()) for suffix in ("", "_strict")]
    return weakref.ref(model), repr(model.config.to_dict()), layers, in_fp32, conversion_rules(model)


def bound(template: Export, state: Mapping[str, Any], model: Any) -> Export:
    """Return the export that reads the tensors in `state`. It shares everything but its groups with the template."""
    if quantizer := template.quantization:
        view: Export = quantizer.rebound(template, bound(quantizer.source, state, model))
        return view

    def bind(group: Group) -> Group:
        convert = partial(_convert, model, group) if group.views is None else group.convert
        return Group({name: state[name] for name in group.inputs}, group.outputs, convert, group.views)

    return replace(template, groups=list(map(bind, template.groups)))


def _convert(_model: Any, group: Group, whole: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    """Convert a group. The unused `_model` argument keeps the model alive during a background publish."""
    return group.convert(whole)
