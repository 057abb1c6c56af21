"""SGLang's cases, and how their results differ from a model that is patched in full."""

from .cases import DENSE, GPUS, MOE, Case, defaults

MLA = "deepseek_v3"
DEEP_GEMM = {"moe_runner": "deep_gemm", "fp8_gemm": "deep_gemm"}


def _case(number_format, gpu, family=MOE, dispatcher="", **backends):
    flags = " ".join(f"--{option.replace('_', '-')}-backend={name}" for option, name in backends.items())
    return Case("sglang", number_format, gpu, family, flags, dispatcher)


CASES = [
    *defaults("sglang"),
    # Other checkpoints and models, on their default kernels
    *(_case(each, "b200") for each in ("bf16_odd", "fp8_ceil_later", "nvfp4_recomputed", "nvfp4_unshared")),
    *(_case(each, gpu) for each in ("fp8_static", "fp8_static_modelopt") for gpu in GPUS),
    *(_case("nvfp4_a16", gpu, DENSE) for gpu in ("h100", "b200")),
    _case("fp8_tensor", "mi300"),
    _case("bf16", "h100", MLA),
    _case("fp8_rounded", "b200", MLA),
    *(_case("fp8", gpu, MLA) for gpu in ("h100", "b200", "mi300")),
    # Kernels that a user may choose
    Case("sglang", "bf16", flags="SGLANG_OPT_FUSE_SWIGLU_INTERLEAVED=1"),
    *(_case("bf16", "h100", moe_runner=each) for each in ("flashinfer_cutlass", "deep_gemm")),
    *(_case("fp8", "h100", moe_runner=each) for each in ("deep_gemm", "cutlass", "hpc_ops")),
    _case("fp8", "mi300", moe_runner="triton", fp8_gemm="triton"),
    *(_case(each, "b200", **DEEP_GEMM) for each in ("fp8", "fp8_ceil", "mxfp8")),
    _case("fp8_mixed", "b200", MLA, **DEEP_GEMM),
    _case("fp8_rounded", "b200", dispatcher="deepep", **DEEP_GEMM),
    _case("fp8_tensor_like", "b200", moe_runner="triton"),
    _case("mxfp8", "b200", DENSE, fp8_gemm="flashinfer_trtllm"),
    _case("mxfp8", "b200", moe_runner="cutlass", fp8_gemm="flashinfer_cutlass"),
    _case("nvfp4", "b200", moe_runner="flashinfer_cutlass", fp4_gemm="flashinfer_trtllm"),
    _case("int4", "b200", moe_runner="flashinfer_trtllm"),
]
