"""vLLM's cases: its defaults, other models and checkpoints, and the kernels that only a user's flag selects."""

import re

from .cases import DENSE, MOE, Case, defaults

MLA = "deepseek_v3_wide"


def _case(number_format, gpu, experts="", linear="", *, family=MOE, more="", dispatcher=""):
    flags = [experts and f"--moe-backend={experts}", linear and f"--linear-backend={linear}", more]
    return Case("vllm", number_format, gpu, family, " ".join(filter(None, flags)), dispatcher)


CASES = [
    *defaults("vllm"),
    _case("bf16_odd", "b200"),
    _case("bf16", "h100", family="gpt_oss"),
    *(_case("fp8", gpu, family=MLA) for gpu in ("h100", "b200")),
    _case("fp8_rounded", "b200", family=MLA),
    *(_case(each, "h100", family=MLA) for each in ("fp8_channel", "fp8_static")),
    _case("fp8_tensor", "mi300"),
    *(_case(each, gpu) for each in ("fp8_static", "fp8_static_modelopt") for gpu in ("h100", "b200")),
    *(_case(each, "b200") for each in ("nvfp4_recomputed", "nvfp4_unshared")),
    _case("nvfp4_headroom", "h100"),
    _case("bf16", "h100", "flashinfer_cutlass"),
    _case("fp8", "h100", "flashinfer_cutlass"),  # the default with expert parallelism
    _case("fp8", "h100", "hpc"),
    *(_case(each, gpu, "deep_gemm") for each in ("fp8_ceil_later", "fp8") for gpu in ("h100", "b200")),
    *(_case("fp8", "h100", more=f"VLLM_USE_DEEP_GEMM_E8M0={each}") for each in (0, 1)),
    _case("fp8_static", "h100", more="VLLM_RELOAD_MODE=layerwise"),
    _case("fp8_online", "h100", more="--quantization=fp8_per_block"),
    _case("mxfp8_modelopt", "b200", "deep_gemm", "flashinfer_cutlass"),
    _case("mxfp4_stacked", "h100", "triton", family="gpt_oss"),
    _case("nvfp4", "b200", "cutlass", "cutlass"),
    _case("nvfp4", "b200", "flashinfer_cutlass", "flashinfer_trtllm"),
    _case("nvfp4", "h100", linear="humming", family=DENSE),
    _case("mxfp4", "b200", "cutlass"),
    _case("mxfp4", "h100", "humming", "humming"),
    _case("int4", "b200", more="VLLM_USE_FLASHINFER_MOE_INT4=1"),
    *(_case("int4", "h100", "humming", more=each) for each in ("", "VLLM_RELOAD_MODE=direct")),
    _case("int4", "h100", more="VLLM_BATCH_INVARIANT=1"),
    _case("fp8_channel", "a100", more="VLLM_RELOAD_MODE=direct"),
    _case("int4", "h100", more="--quantization=humming"),
    _case("fp8_rounded", "h100", "deep_gemm", family=MLA, dispatcher="deepep_ht"),
    _case("fp8", "h100", more="--all2all-backend=deepep_low_latency", dispatcher="deepep_ll"),
    _case("fp8_rounded", "b200", more="--all2all-backend=nixl_ep", dispatcher="nixl_ep"),
    _case("fp8", "mi300", family=MLA, dispatcher="mori"),
    _case("bf16", "mi300", family=MLA, more="VLLM_ROCM_USE_AITER_FP8BMM=1"),
]
REFUSED = {
    "nvfp4_compressed mi300": "Marlin FP4 not available",
    "humming VLLM_RELOAD_MODE=direct": "leave out VLLM_RELOAD_MODE=direct",
    "--quantization=humming": "only at its start",
}
"""A part of the refusal, by a regex for the case's name."""
UNPATCHED = {
    "fp8 b200 .*deep_gemm": ([0.75] * 2, 48, "Publish power-of-two FP8 scales"),
    "fp8 h100 .*E8M0=1": ([0.12] * 2, 16, "Publish power-of-two FP8 scales"),
    "fp8_online": ([0.93] * 2, 34, "quantizes these weights while it loads"),
    f"fp8_static .*{MLA}": ([0, 0], 12, "keep them the same"),  # the experts' input scales
    "fp8_static": ([0, 0], 24, "keep them the same"),
    "fp8_tensor ": ([0.84] * 2, 60, "Publish with quantize_like"),
    "mxfp8_modelopt mi300 qwen3$": ([0.72] * 2, 28, "transforms these values"),  # vLLM dequantizes them at the load
    "mxfp8_modelopt mi300": ([0.87] * 2, 64, "transforms these values"),
    "mxfp4 h100 .*humming": ([0.11] * 2, 16, "without --linear-backend humming"),
    "mxfp4_stacked h100 .*triton": ([0.52] * 2, 4, "without --moe-backend triton"),
    "nvfp4_headroom": ([0.03, 0], 0, None),  # in version 2, vLLM multiplies two layers' block scales by another factor
    "nvfp4_unshared": ([0.34] * 2, 24, "keep them the same"),  # vLLM takes another branch for one layer's experts
    "int4.* qwen3$": ([0, 0], 14, None),  # the dense layers' `weight_shape`
    "int4": ([0, 0], 8, None),
}
"""The share that each step reloads, the number of tensors that cannot be verified, and a part of the only cause."""


def expectations(case):
    """Return how a case's result differs from a wholly patched one, and a part of its cause of reloads."""
    if refusal := _first(REFUSED, case):
        return {"refused": refusal}, None
    reloaded, unchecked, remedy = _first(UNPATCHED, case) or ([0, 0], 0, None)
    expected = {"reloaded": reloaded, "unchecked": unchecked}
    expected["fnuz"] = case.gpu == "mi300" and (case.format[:3] == "fp8" or "FP8BMM" in case.flags)
    expected["scales_changed"] = not case.format.startswith(("bf16", "fp8_online"))
    return expected | {"reload_keeps_tokens": False}, remedy  # a reload builds a new dispatcher


def _first(table, case):
    return next((value for pattern, value in table.items() if re.search(pattern, case.name)), None)
