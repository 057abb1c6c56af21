"""Steer SGLang away from kernels that cannot be patched, unless the user has asked for them."""

from __future__ import annotations

import os
from typing import Any, Final

from ..placement.choice import (
    REQUANTIZES,
    Choice,
    announce,
    has_unrounded_scales,
    other_kernels,
    scheme_of,
    wants_rounded_scales,
)
from .releases import INVARIANT_KERNELS, drops_packed_experts

_DEEP_GEMM: Final = "SGLANG_ENABLE_JIT_DEEPGEMM"
_OPTIONS: Final = {
    "moe_runner_backend": "--moe-runner-backend",
    "fp8_gemm_runner_backend": "--fp8-gemm-backend",
    "fp4_gemm_runner_backend": "--fp4-gemm-backend",
}
_ROUNDING_MODELS: Final = ("bailingmoev2_5", "dots3", "deepseekv4", "ernie5")
"""Architectures whose own code packs scales for DeepGEMM, whichever kernel is chosen."""


def is_updatable() -> bool:
    """Return whether this engine may get updates.

    In a multi-node engine only the first node knows, and all must agree.
    """
    from sglang.srt.runtime_context import get_parallel, get_serving

    return bool(get_serving().admin_api_key or get_parallel().nnodes > 1)


def choose(model_config: Any) -> list[Choice]:
    """Change SGLang's defaults in this process, before it builds a model. Return and log the changes."""
    return announce(_fp8_linears(model_config) + _mxfp4_experts(model_config)) if model_config.quantization else []


def _mxfp4_experts(model_config: Any) -> list[Choice]:
    """Give Qwen3-MoE the method that SGLang uses for Granite, whose loader also keeps the names `weight_packed`."""
    if scheme_of(model_config).get("format") != "mxfp4-pack-quantized":
        return []
    import sglang
    from sglang.srt.layers.moe.fused_moe_triton import FusedMoE
    from sglang.srt.layers.moe.utils import get_moe_runner_backend
    from sglang.srt.utils import is_cuda

    is_affected = model_config.hf_config.model_type == "qwen3_moe" and drops_packed_experts(sglang.__version__)
    if not (is_affected and is_cuda() and get_moe_runner_backend().value in {"auto", "marlin"}):
        return []
    FusedMoE.serves_fused_mxfp4 = property(lambda _: False, lambda *_: None)
    return [Choice("Marlin for MXFP4 experts", "SGLang's default would leave this model's experts empty")]


def _fp8_linears(model_config: Any) -> list[Choice]:
    """Avoid DeepGEMM where it would requantize. Experts default to it only with all-to-all backends that need it."""
    from sglang.srt.layers import deep_gemm_wrapper
    from sglang.srt.layers.quantization import fp8_utils
    from sglang.srt.runtime_context import get_exec, get_spec

    if not (deep_gemm_wrapper.DEEPGEMM_SCALE_UE8M0 and fp8_utils.get_fp8_gemm_runner_backend().is_auto()):
        return []
    # A draft follows its target. Under another architecture's name, it may run the target's code that packs scales.
    if model_config.is_draft_model or _DEEP_GEMM in os.environ or _always_rounds(model_config):
        return []
    if not has_unrounded_scales(model_config.model_path, model_config, drafts=bool(get_spec().speculative_algorithm)):
        return []
    # FlashInfer is SGLang's own next choice, and Triton's results do not depend on the batch.
    is_fast = fp8_utils.is_flashinfer_available() and not get_exec().deterministic.enable_deterministic_inference
    backend = "flashinfer_trtllm" if is_fast else "triton"
    fp8_utils.FP8_GEMM_RUNNER_BACKEND = fp8_utils.Fp8GemmRunnerBackend(backend)
    return [Choice(f"--fp8-gemm-backend {backend}", REQUANTIZES)]


def refusal(model: Any) -> str:
    """Return why the kernels that were chosen for a model cannot be reloaded, or ""."""
    layers = (each for each in model.modules() if not getattr(each, "is_fallback", False))
    methods = [getattr(each, "quant_method", None) for each in layers]
    if any(getattr(each, "_bi_state", None) is not None for each in methods):  # a trace would change that state
        remedy = f"choose another, and set {INVARIANT_KERNELS}=0"
        return f"the MoE runner flashinfer_batch_invariant cannot be updated; {remedy}"
    if any("Humming" in type(each).__name__ for each in methods):
        options = "--quantization humming and --moe-runner-backend humming"
        return f"SGLang converts weights for Humming only at its start; leave out {options}"
    return ""


def remedies(arguments: Any, model_config: Any) -> tuple[str, str]:
    """Return `Repacker.flags` and `Repacker.rounding_flags` for a server with these arguments."""
    given = {option: getattr(arguments, name, "auto") for name, option in _OPTIONS.items()}
    own = [f"{option} {value}" for option, value in given.items() if value != "auto"]
    flags = other_kernels(own, "--moe-runner-backend, --fp8-gemm-backend or --fp4-gemm-backend")
    if _always_rounds(model_config):
        return flags, ""
    reasons = [each for each in own if "deep_gemm" in each] + ([_DEEP_GEMM] if _DEEP_GEMM in os.environ else [])
    if (backend := getattr(arguments, "moe_a2a_backend", "none")) != "none":
        reasons.append(f"--moe-a2a-backend {backend}")
    return flags, f"without {' and '.join(reasons)}" if reasons else "on this version"


def _always_rounds(model_config: Any) -> bool:
    names = getattr(model_config.hf_config, "architectures", None) or ()
    return wants_rounded_scales(model_config) or any(each.lower().startswith(_ROUNDING_MODELS) for each in names)
