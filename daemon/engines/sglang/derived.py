"""Keep what SGLang's models derive from their weights current, where a delta bypasses SGLang's loader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import torch

_VISION_GRAPHS: Final = ("_vision_graphs", "_ocr2_vision_graphs")


def refreshers(model: torch.nn.Module) -> list[Callable[[], None]]:
    """Return the functions to call after any update. They keep CUDA graphs valid.

    These are SGLang's hooks for direct writes, with which Qwen3-VL drops its interpolated position embeddings, for
    example. The others refill copies that a module makes in a forward pass, and that SGLang's reload leaves stale too.
    """
    return [hook for each in model.modules() for hook in _refreshers_of(each)]


def _refreshers_of(module: Any) -> Iterator[Callable[[], None]]:
    if hook := getattr(module, "_refresh_after_direct_weight_update", None):
        yield hook
    if type(module).__name__ == "Gemma4Router":
        yield partial(_fuse_scale, module)
    if hasattr(module, "_mix_up_weight_padded"):
        yield partial(_pad_mix, module)
    if hasattr(module, "_hpc_q_norm_w_fp32"):
        yield partial(_widen_norms, module)
    if getattr(getattr(module, "topk_config", None), "correction_bias", None) is not None:
        yield partial(_widen_bias, module.topk_config)


def _fuse_scale(router: Any) -> None:
    """Gemma 4. Its own method needs `scale` on the GPU, where an offloaded layer has it only in a forward pass."""
    if router._scale_fused:  # noqa: SLF001
        _refill(router.norm.weight, router.scale.detach().to(router.root_size.device) * router.root_size)


def _pad_mix(module: Any) -> None:
    """Qwen4-Exp on Blackwell."""
    if (copy := module._mix_up_weight_padded) is not None:  # noqa: SLF001
        from sglang.kernels.ops.gemm.hc_mix_splitk import permute_pad_up_weight

        _refill(copy, permute_pad_up_weight(module.input_mix_weight_up.weight, module.hc_count))


def _widen_norms(module: Any) -> None:
    """Hunyuan V3 with FP8 attention from HPC-Ops."""
    if module._hpc_q_norm_w_fp32 is not None:  # noqa: SLF001
        _refill(module._hpc_q_norm_w_fp32, module.q_norm.weight)  # noqa: SLF001
        _refill(module._hpc_k_norm_w_fp32, module.k_norm.weight)  # noqa: SLF001


def _widen_bias(config: Any) -> None:
    """A router whose bias has another dtype than its logits. SGLang's own test for a change misses a loader's write."""
    if (copy := getattr(config, "_correction_bias_dtype_cache", None)) is not None:
        _refill(copy, config.correction_bias)


def _refill(copy: torch.Tensor, source: torch.Tensor) -> None:
    with torch.inference_mode():  # a forward pass may have made the copy in that mode
        copy.copy_(source)


def copies_problem(model: torch.nn.Module) -> str:
    """Return which copies of the weights neither an update nor `refreshers` can change, or ""."""
    if any(getattr(each, "_tlx_decode_moe", None) is not None for each in model.modules()):
        variables = "SGLANG_USE_TLX_TP_MOE and SGLANG_USE_TLX_ATTN_BOUNDARY_ROUTE"
        return f"the TLX kernels keep copies of weights that updates do not change; unset {variables}"
    if any(map(_packs_mix_weights, model.modules())):
        return "Qwen4-Exp's FlyDSL kernels keep copies of weights that updates do not change; uninstall flydsl"
    if any(getattr(each, "_fused_qkv_index", None) is not None for each in model.modules()):
        return "MiniMax-M3 has merged its QKV and index projections, and SGLang cannot load them again; use vLLM"
    return ""


def _packs_mix_weights(module: Any) -> bool:
    return getattr(module, "_fused_hc_ok", False) or (hasattr(module, "_mix_flydsl_ok") and module._flydsl_mix_ok())  # noqa: SLF001


def drop_vision_graphs(model: torch.nn.Module) -> None:
    """Make the OCR models encode images without CUDA graphs, which their loader would capture again during a trace."""
    for name in _VISION_GRAPHS:
        if getattr(model, name, None) is not None:
            setattr(model, name, None)
