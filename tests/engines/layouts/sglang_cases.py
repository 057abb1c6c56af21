"""SGLang's cases, and how their results differ from a model that is patched in full."""

from .cases import DENSE, GPUS, MOE, Case, defaults

MLA = "deepseek_v3"
DEEP_GEMM = {"moe_runner": "deep_gemm", "fp8_gemm": "deep_gemm"}


def _case(number_format, gpu, family=MOE, dispatcher="", **backends):
    flags = " ".join(f"--{option.replace('_', '-')}-backend={name}" for option, name in backends.items())
    return Case("sglang", number_format, gpu, family, flags, dispatcher)


FOLDING = _case("nvfp4", "b200", moe_runner="flashinfer_cutlass", fp4_gemm="flashinfer_trtllm")
"""This runner multiplies block scales by the ratio of the gate's and the up projection's global scales."""
CASES = [
    *defaults("sglang"),
    # Other checkpoints and models, on their default kernels
    *(_case(each, "b200") for each in ("bf16_odd", "fp8_ceil_later", "nvfp4_recomputed", "nvfp4_unshared")),
    *(_case(each, gpu) for each in ("fp8_static", "fp8_static_modelopt") for gpu in GPUS),
    *(_case("nvfp4_a16", gpu, DENSE) for gpu in ("h100", "b200")),
    _case("fp8_tensor", "mi300"),
    _case("bf16", "h100", MLA),
    *(_case(each, "b200", MLA) for each in ("fp8_rounded", "fp8_mixed", "fp8_channel")),
    *(_case("fp8", gpu, MLA) for gpu in ("h100", "mi300")),
    # Kernels that a user may choose
    Case("sglang", "bf16", flags="SGLANG_OPT_FUSE_SWIGLU_INTERLEAVED=1"),
    *(_case("bf16", "h100", moe_runner=each) for each in ("flashinfer_cutlass", "deep_gemm")),
    *(_case("fp8", "h100", moe_runner=each) for each in ("deep_gemm", "cutlass", "hpc_ops")),
    _case("fp8", "mi300", moe_runner="triton", fp8_gemm="triton"),
    *(_case(each, "b200", **DEEP_GEMM) for each in ("fp8_ceil", "mxfp8")),
    _case("fp8_mixed", "b200", MLA, **DEEP_GEMM),
    _case("fp8_rounded", "b200", dispatcher="deepep", **DEEP_GEMM),
    _case("fp8", "b200", moe_a2a="deepep"),
    _case("mxfp8", "b200", DENSE, fp8_gemm="flashinfer_trtllm"),
    _case("mxfp8", "b200", DENSE, fp8_gemm="flashinfer_cutlass"),
    FOLDING,
    _case("int4", "b200", moe_runner="flashinfer_trtllm"),
]

_MERGED = "keep them the same"
_ROUNDED = "Publish power-of-two FP8 scales"
_NO_MARLIN = "name 'gptq_marlin_repack' is not defined"  # SGLang chooses Marlin, but imports it only for CUDA
_REFUSED_ON_MI300 = {
    "mxfp8": "serve: SGLang converts MX formats to FNUZ only at its start",
    "mxfp4_stacked": "Unknown quantization method: mxfp4",
    **dict.fromkeys(("nvfp4", "fp8_static_modelopt"), "not supported in ROCm"),
    **dict.fromkeys(("mxfp4", "nvfp4_llmcompressor", "nvfp4_compressed", "int4", "int4_128"), _NO_MARLIN),
}
_RELOADING = {
    _case("mxfp4_stacked", "a100", "gpt_oss"): (0.52, 8, "--moe-runner-backend"),  # Triton gets the experts in BF16
    FOLDING: (0.68, 64, (_MERGED, "without --moe-runner-backend")),
    _case("fp8", "b200", moe_a2a="deepep"): (0.75, 48, _ROUNDED),
    _case("fp8_mixed", "b200", MLA, **DEEP_GEMM): (0.62, 40, _ROUNDED),  # a `kv_b_proj` is patched beside a reload
    _case("fp8_tensor", "mi300"): (0.84, 60, "Publish with quantize_like"),
    _case("fp8_tensor_like", "mi300"): (0.37, 24, _MERGED),  # a scale changes in one layer's experts
    _case("fp8_static", "mi300"): (0.37, 40, _MERGED),
    _case("fp8", "mi300", MLA): (0.12, 4, "derives others from them"),  # AITER shuffles `kv_b_proj`
}
"""The share that each step reloads, the number of tensors that are not verified, and a part of the remedy."""


def expectations(case):
    """Return what a case reports besides the defaults, and a part of each cause of reloads."""
    if (case.format, case.gpu, case.family) == ("mxfp8", "mi300", MOE):
        return {"refused": "MXFP8 experts converted to block-FP8 at load"}, None
    if case.gpu == "mi300" and case.format in _REFUSED_ON_MI300:
        return {"refused": _REFUSED_ON_MI300[case.format]}, None
    if case.format == "mxfp8" and case.gpu != "b200":
        return {"refused": "Minimum capability: 100"}, None
    if (case.format, case.gpu) == ("fp8_static_modelopt", "a100"):
        return {"refused": "Minimum capability: 89"}, None
    is_quantized = "bf16" not in case.format
    own = {"fnuz": is_quantized and case.gpu == "mi300", "scales_changed": is_quantized}
    own["reload_keeps_tokens"] = bool(case.dispatcher)
    if case.family == MLA and (case.gpu == "mi300" or case.format == "fp8_channel"):  # a full reload replaces these
        own["moved"] = [f"model.layers.{layer}.self_attn.w_scale" for layer in (0, 1)]
    if case in _RELOADING:
        share, unchecked, remedy = _RELOADING[case]
        return own | {"reloaded": [share] * 2, "unchecked": unchecked}, remedy
    if case.format.startswith("int4"):  # the linear layers' `weight_shape`
        return own | {"unchecked": 14 if case.family == DENSE else 8}, None
    if case.family == MOE and case.format in {"nvfp4", "nvfp4_recomputed", "nvfp4_unshared"}:
        return own | {"unchecked": 16}, _MERGED  # gate and up load their input scales over each other
    if case.family == MOE and case.format.startswith("fp8_static"):
        return own | {"unchecked": 24}, _MERGED
    return own, None
