"""The GPU weight layouts whose conversion runs on a CPU."""

from typing import NamedTuple


class Case(NamedTuple):
    engine: str
    format: str
    """A format that `checkpoints.write_versions` knows."""
    experts: str
    """The MoE backend, as the engine's source names it."""
    gpu: str = "h100"
    """DeepGEMM's scale layout depends on it, and on "mi300" the engines convert FP8 to FNUZ."""
    family: str = "qwen3_moe"
    dispatcher: str = ""
    """The all-to-all backend. It dispatches tokens before each command, and between the passes of a probe."""
    linear: str = ""
    """The kernel of dense layers in MXFP8 or 4 bits, as the engine's source names it."""

    @property
    def name(self):
        return "-".join(filter(None, self)).lower()

    @property
    def requantizes(self):
        """Whether the engine rounds the checkpoint's scales to powers of two. SGLang does so only on Blackwell."""
        return self.format == "fp8" and self.gpu in ({"h100", "b200"} if self.engine == "vllm" else {"b200"})


CASES = [
    *(Case("vllm", "bf16", each) for each in ("TRITON", "FLASHINFER_CUTLASS", "FLASHINFER_CUTEDSL")),
    Case("vllm", "bf16", "FLASHINFER_TRTLLM", "b200"),
    Case("vllm", "bf16_odd", "FLASHINFER_TRTLLM", "b200"),
    Case("vllm", "bf16", "FLASHINFER_CUTEDSL", family="gpt_oss"),
    *(Case("vllm", "fp8_rounded", each) for each in ("TRITON", "FLASHINFER_CUTLASS", "DEEPGEMM")),
    *(Case("vllm", "fp8_rounded", each, "b200") for each in ("FLASHINFER_TRTLLM", "DEEPGEMM")),
    Case("vllm", "fp8_rounded", "DEEPGEMM", family="deepseek_v3"),
    Case("vllm", "fp8", "FLASHINFER_TRTLLM", "no_deepgemm"),
    *(Case("vllm", each, "DEEPGEMM") for each in ("fp8", "fp8_like")),
    Case("vllm", "fp8", "HPC", "no_deepgemm"),
    *(Case("vllm", each, "TRITON", "mi300") for each in ("fp8", "fp8_tensor")),
    Case("vllm", "fp8", "TRITON", "mi300", "deepseek_v3", "mori"),
    Case("vllm", "fp8_rounded", "DEEPGEMM", dispatcher="deepep_ht"),
    *(Case("vllm", "fp8_rounded", "BATCHED_TRITON", dispatcher=each) for each in ("deepep_ll", "nixl_ep")),
    Case("vllm", "fp8_online", "TRITON", "no_deepgemm"),
    Case("vllm", "mxfp8_modelopt", "FLASHINFER_TRTLLM", "b200", linear="FlashInferCutedslMxfp8"),
    Case("vllm", "mxfp8_modelopt", "DEEPGEMM", "b200", linear="FlashInferCutlassMxfp8"),
    Case("vllm", "mxfp8_modelopt", "MARLIN", linear="MarlinMxfp8"),
    Case("vllm", "nvfp4", "VLLM_CUTLASS", "b200", linear="CutlassNvFp4"),
    Case("vllm", "nvfp4", "FLASHINFER_CUTLASS", "b200", linear="FlashInferTrtllmNvFp4"),
    *(
        Case("vllm", each, "FLASHINFER_TRTLLM", "b200", linear="FlashInferCuteDslNvFp4")
        for each in ("nvfp4", "nvfp4_recomputed", "nvfp4_unshared")
    ),
    *(Case("vllm", each, "MARLIN", linear="MarlinNvFp4") for each in ("nvfp4", "nvfp4_compressed", "nvfp4_headroom")),
    Case("vllm", "mxfp4", "CUTLASS_MXFP4_MXFP4", "b200", linear="FlashInferMxFp4"),
    Case("vllm", "mxfp4", "MARLIN", linear="MarlinMxFp4"),
    Case("vllm", "mxfp4_stacked", "FLASHINFER_TRTLLM_MXFP4_BF16", "b200", "gpt_oss"),
    Case("vllm", "mxfp4_stacked", "MARLIN", family="gpt_oss"),
    Case("vllm", "int4", "TRITON", linear="TritonW4A16"),
    Case("vllm", "int4", "MARLIN", linear="Marlin"),
    Case("vllm", "int4", "FLASHINFER_TRTLLM", "b200", linear="Marlin"),
    # These delete their global scales after loading.
    Case("sglang", "nvfp4_compressed", "marlin", linear="marlin"),
    Case("sglang", "nvfp4_a16", "marlin", family="llama", linear="marlin"),
    *(Case("sglang", "bf16", each) for each in ("triton", "triton_interleaved", "flashinfer_cutlass", "deep_gemm")),
    Case("sglang", "bf16", "flashinfer_trtllm", "b200"),
    Case("sglang", "bf16_odd", "flashinfer_trtllm", "b200"),
    *(Case("sglang", "fp8", each) for each in ("triton", "deep_gemm", "cutlass", "hpc_ops")),
    *(Case("sglang", "fp8_rounded", each, "b200") for each in ("deep_gemm", "flashinfer_trtllm")),
    *(Case("sglang", each, "deep_gemm", "b200") for each in ("fp8", "fp8_like")),
    *(Case("sglang", each, "deep_gemm", "b200", "deepseek_v3") for each in ("fp8_rounded", "fp8_mixed")),
    *(Case("sglang", each, "triton", family="deepseek_v3") for each in ("bf16", "fp8")),
    *(Case("sglang", each, "triton", "mi300") for each in ("fp8", "fp8_tensor")),
    Case("sglang", "fp8", "triton", "mi300", "deepseek_v3"),
    Case("sglang", "fp8_rounded", "deep_gemm", "b200", dispatcher="deepep"),
    Case("sglang", "mxfp8", "flashinfer_trtllm", "b200", linear="flashinfer_trtllm"),
    Case("sglang", "mxfp8", "cutlass", "b200", linear="flashinfer_cutlass"),
    Case("sglang", "mxfp8", "deep_gemm", "b200", linear="deep_gemm"),
    Case("sglang", "nvfp4", "flashinfer_cutlass", "b200", linear="flashinfer_trtllm"),
    *(
        Case("sglang", each, "flashinfer_trtllm", "b200", linear="flashinfer_cutedsl")
        for each in ("nvfp4", "nvfp4_recomputed", "nvfp4_unshared")
    ),
    Case("sglang", "nvfp4", "marlin", linear="marlin"),
    Case("sglang", "mxfp4", "marlin", family="llama"),  # its Qwen3-MoE does not load these experts
    Case("sglang", "mxfp4_stacked", "flashinfer_mxfp4", "b200", "gpt_oss"),
    Case("sglang", "mxfp4_stacked", "marlin", family="gpt_oss"),
    *(Case("sglang", "int4", each) for each in ("marlin", "triton")),
    Case("sglang", "int4", "flashinfer_trtllm", "b200"),
]
