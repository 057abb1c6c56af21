"""Make vLLM's reloads correct for layers that run on Humming's kernels.

In several formats, vLLM's direct reload converts such a layer a second time, so the layerwise one is used. Humming
picks a variant of its kernel by the weights' values, while CUDA graphs keep the variant that they have captured.
"""

from __future__ import annotations

import contextlib
import importlib
from typing import Any, Final

from ..placement.module_state import held_tensors

UNSUITED: Final = (
    "Humming's layouts depend on the weights' values and vLLM's direct reload fails on them; "
    "to keep it, give --moe-backend humming or --linear-backend humming"
)
_VARIANT: Final = ("b_dtype", "bs_dtype", "weight_scale_type", "weight_scale_2_type", "use_fused_e8m0_scale")
"""The fields of Humming's `LayerConfig` that the weights' values can decide."""
_KERNEL_DEPTH: Final = 6


def keep_integers() -> None:
    """Stop Humming from recoding an integer matrix that lacks the lowest value. The next version may contain it."""
    with contextlib.suppress(ImportError, OSError):
        kind = importlib.import_module("humming.schema").HummingWeightSchema
        kind.convert_symmetric_integer_weight = lambda schema, tensors, **_: (schema, tensors)


def variants(model: Any) -> dict[str, list[str]]:
    """Return the variant of the kernel for each module that runs on Humming."""
    found = {}
    for name, module in model.named_modules():
        layers = list(vars(module).get("humming_configs", {}).values())
        if "weight_schema" in vars(module):
            methods = [getattr(module, each, None) for each in ("quant_method", "scheme")]
            kernels = [kernel for each in methods for kernel in getattr(each, "__dict__", {}).values()]
            layers += [module.weight_schema, *(each.layer_config for each in kernels if hasattr(each, "layer_config"))]
        if layers:
            found[name] = [str(getattr(each, field, None)) for each in layers for field in _VARIANT]
    return found


def locks(model: Any) -> list[Any]:
    """Return the kernels' locks, which must stay allocated. A reload replaces them, but CUDA graphs still use them."""
    return [each for key, each in held_tensors(model, _KERNEL_DEPTH).items() if key.attribute.endswith(".locks")]


def refusal(model: Any, *, layerwise: bool) -> str:
    """Return why a model's Humming layers cannot be reloaded, or "". `layerwise` says if that mode is available."""
    methods = {type(getattr(each, "quant_method", None)).__name__ for each in model.modules()}
    if methods & {"HummingLinearMethod", "HummingMoEMethod"}:
        return "vLLM converts these weights for Humming only at its start; leave out --quantization humming"
    direct = (_reloads_directly(model.get_submodule(name), each) for name, each in variants(model).items())
    if not (layerwise or all(direct)):
        return "vLLM's direct reload fails on Humming's kernels; leave out VLLM_RELOAD_MODE=direct"
    return ""


def _reloads_directly(module: Any, variant: list[str]) -> bool:
    """Return whether a direct reload is exact: in FP8 per channel, MXFP8, dense INT4 and most FP4 experts."""
    if variant[0] == "float8e4m3":
        return "WeightScaleType.CHANNEL" in variant or "float8e8m0" in variant
    if "humming_configs" not in vars(module):
        return variant[0] == "uint4"
    return variant[0] == "float4e2m1" and "CompressedTensors" not in type(module.quant_method).__name__


def confirm(model: Any, captured: dict[str, list[str]]) -> None:
    """Raise RuntimeError if a reload has left a module with another variant than the `captured` one."""
    current = variants(model) if captured else {}
    if name := next((name for name, each in captured.items() if current.get(name) != each), None):
        raise RuntimeError(f"Humming needs another kernel for the new values of {name}; restart the engine on them")
