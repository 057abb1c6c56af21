"""Rebuild MLA's absorbed projections, which SGLang derives from `kv_b_proj`, after that was patched in place.

SGLang's own hook computes them on a scratch copy of one attention module. At a load, it gets `kv_b_proj` before the
post-processing, and here it gets the result of that. So the hook is used only for layers where it reproduces the result
of a load.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import sys
from collections.abc import Collection, Iterable, Iterator
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import torch

from ..placement.probe import storages
from ..placement.repacker import Guard, replaced
from ..placement.tracing import as_integers
from ..slices import breathe

_log = logging.getLogger(__name__)
_LOADER: Final = "sglang.srt.models.deepseek_common.deepseek_weight_loader"
_OVERWRITTEN: Final = ("w_kc", "w_vc", "w_vc_bf16", "w_scale_k", "w_scale_v")
"""The attributes that the hook overwrites in place if they exist."""


class Attention(NamedTuple):
    """One layer's attention, and the model whose hook derives its absorbed projections."""

    model: Any
    module: Any

    def rebuild(self) -> None:
        """Bring the absorbed projections up to date, at their addresses."""
        with torch.inference_mode():
            for name, value in self._derive().items():
                if isinstance(value, torch.Tensor):
                    getattr(self.module, name).copy_(value)

    def is_reproduced(self) -> bool:
        """Return whether `rebuild` would change nothing."""
        try:
            with torch.inference_mode(), Guard(storages(self.module)):
                return all(_same(each, getattr(self.module, name)) for name, each in self._derive().items())
        except Exception as error:  # whatever the hook raises, the layer can still be reloaded
            _log.info("patchswarm: cannot rebuild MLA's absorbed projections: %s: %s", type(error).__name__, error)
            return False

    def _derive(self) -> dict[str, Any]:
        """Run the hook, and return the attributes that it sets."""
        projection, scratch = _untransposed(self.module.kv_b_proj), copy.copy(self.module)
        vars(scratch).update(dict.fromkeys(_OVERWRITTEN), _modules={"kv_b_proj": projection})
        vars(scratch).update(_parameters=dict(scratch._parameters), _buffers=dict(scratch._buffers))  # noqa: SLF001
        before = dict(vars(scratch))
        layers = SimpleNamespace(layers=[SimpleNamespace(self_attn=scratch)], start_layer=0, end_layer=1)
        owner = SimpleNamespace(model=layers, config=self.model.config, quant_config=self.model.quant_config)
        is_converted = projection.weight.dtype == torch.float8_e4m3fnuz  # the hook would do so again
        with replaced(sys.modules[_LOADER], "_is_fp8_fnuz", False) if is_converted else contextlib.nullcontext():
            type(self.model).post_load_weights(owner, weight_names=[_weight_name(0)])
        if derived := {name: each for name, each in vars(scratch).items() if each is not before.get(name)}:
            return derived
        raise RuntimeError("the model's hook has derived nothing from kv_b_proj")


def attentions(model: torch.nn.Module, projections: Collection[torch.nn.Module] | None = None) -> Iterator[Attention]:
    """Yield the layers that have one of these `kv_b_proj`, or any. A model with its own hook may derive more."""
    hook = getattr(_mixin(), "post_load_weights", None)
    for owner in model.modules() if hook and (projections is None or projections) else ():
        if getattr(type(owner), "post_load_weights", None) is hook:
            for module in _by_layer(owner).values():
                # A delta is staged between commands, while LoRA's wrappers are in place.
                if projections is None or getattr(own := module.kv_b_proj, "base_layer", own) in projections:
                    yield Attention(owner, module)


def reproduced(model: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """After a full load, yield each `kv_b_proj` whose absorbed projections can be rebuilt."""
    for each in list(attentions(model)):
        breathe()
        if each.is_reproduced():
            yield each.module.kv_b_proj


def skipping(idle: Collection[torch.nn.Module]) -> contextlib.AbstractContextManager[None]:
    """Skip the hook for the layers that a reload leaves out, because their `kv_b_proj` is already post-processed.

    Some models run it for all layers, whichever tensors they were given.
    """
    if (hook := getattr(_mixin(), "post_load_weights", None)) is None:
        return contextlib.nullcontext()

    def post_load_weights(owner: Any, is_nextn: bool = False, weight_names: Iterable[str] | None = None) -> None:
        if is_nextn and getattr(getattr(owner.model.decoder, "self_attn", None), "kv_b_proj", None) in idle:
            # For a draft, the hook ignores the names. This is all that it does besides.
            getattr(sys.modules[_LOADER], "_refresh_indexer_x_projections", lambda *_: None)(owner.model, is_nextn)
            return
        layers = _by_layer(owner)
        busy = [_weight_name(number) for number, each in layers.items() if each.kv_b_proj not in idle]
        hook(owner, is_nextn, busy if weight_names is None and len(busy) < len(layers) else weight_names)

    return replaced(_mixin(), "post_load_weights", post_load_weights)


def _untransposed(projection: Any) -> Any:
    """Undo, in a copy of a module, the transposed view that kernels take of FP8 per channel or per tensor."""
    if projection.weight.stride(0) != 1:
        return projection
    scratch = copy.copy(projection)
    vars(scratch)["_parameters"] = vars(projection)["_parameters"] | {"weight": projection.weight.data.t()}
    return scratch


def _weight_name(layer: int) -> str:
    return f"model.layers.{layer}.self_attn.kv_b_proj.weight"


def _mixin() -> Any:
    return getattr(sys.modules.get(_LOADER), "DeepseekV2WeightLoaderMixin", None)


def _by_layer(owner: Any) -> dict[int, Any]:
    """Return this rank's attention modules with MLA. A draft model has no list of layers."""
    layers = getattr(getattr(owner, "model", None), "layers", ())
    modules = enumerate(getattr(layer, "self_attn", None) for layer in layers)
    return {number: each for number, each in modules if hasattr(each, "kv_b_proj")}


def _same(new: Any, held: Any) -> bool:
    if not (isinstance(new, torch.Tensor) and isinstance(held, torch.Tensor)):
        return type(new) is type(held) and bool(new == held)
    return new.dtype == held.dtype and torch.equal(as_integers(new), as_integers(held))
