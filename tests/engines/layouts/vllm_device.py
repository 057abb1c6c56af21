"""Make vLLM take this CPU for a GPU. Its own CUDA or ROCm platform runs, and tensors stay in host memory."""

import importlib
import os
import sys
import types
from types import SimpleNamespace
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget

from . import gpu_libraries, humming_library
from .sglang_device import Libraries

DEVICES = {
    "a100": ("NVIDIA A100-SXM4-80GB", 80, 108),
    "h100": ("NVIDIA H100 80GB HBM3", 90, 132),
    "b200": ("NVIDIA B200", 100, 148),
    "mi300": ("AMD Instinct MI300X", 94, 304),
}
"""The name, the compute capability and the number of multiprocessors."""
_EXTENSIONS = "_C_stable_libtorch", "_moe_C_stable_libtorch", *(f"vllm_flash_attn._vllm_fa{n}_C" for n in (2, 3))
_BUILT_FOR = {
    "cutlass_scaled_mm_supports_fp8": 89,
    "cutlass_scaled_mm_supports_block_fp8": 90,
    "cutlass_group_gemm_supported": 90,
    "cutlass_scaled_mm_supports_fp4": 100,
    "mxfp4_experts_quant_supported": 100,
}
"""The least capability for which each query of vLLM's CUDA extension says yes."""


def install(gpu, sources):
    """Imitate the device and the libraries of a default install. vLLM looks at both while it is imported."""
    name, capability, processors = DEVICES[gpu]
    is_amd, (major, minor) = gpu == "mi300", divmod(capability, 10)
    properties = SimpleNamespace(name=name, major=major, minor=minor, multi_processor_count=processors)
    vars(properties).update(total_memory=80 << 30, is_integrated=False, gcnArchName="gfx942")
    torch.cuda.get_device_properties = lambda *_, **__: properties
    target = GPUTarget("hip", "gfx942", 64) if is_amd else GPUTarget("cuda", capability, 32)
    triton.backends.backends["amd" if is_amd else "nvidia"].driver.is_active = lambda: True
    triton.runtime.driver.set_active(mock.MagicMock(get_current_target=lambda: target))
    sys.modules.update({f"vllm.{each}": types.ModuleType(each) for each in _EXTENSIONS})
    for query, least in _BUILT_FOR.items():
        setattr(torch.ops._C, query, lambda capability, least=least: not is_amd and capability >= least)
    if is_amd:  # only a forward pass calls these, and vLLM uses AITER only if it is told to
        sys.meta_path.append(Libraries(["quark", "flash_attn"]))
    else:
        gpu_libraries.install(sources["flashinfer"], get_compute_capability=lambda _: (major, minor))
        humming_library.install(sources["humming"], capability)
        sys.meta_path.append(Libraries(["cutlass", "cuda", "quack"]))  # they compile kernels for a forward pass
        os.environ["VLLM_HAS_FLASHINFER_CUBIN"] = "1"  # vLLM would otherwise ask NVIDIA's server for them

    os.environ["VLLM_TARGET_DEVICE"] = "rocm" if is_amd else "cuda"
    module = importlib.import_module(f"vllm.platforms.{os.environ['VLLM_TARGET_DEVICE']}")
    platform = module.RocmPlatform if is_amd else module.NonNvmlCudaPlatform
    platform.device_type, platform.dist_backend = "cpu", "gloo"
    platform.get_device_name = staticmethod(lambda *_, **__: name)
    platform.device_count = staticmethod(lambda: 64)
    platform.is_pin_memory_available = staticmethod(lambda: False)
    assert sys.modules["vllm.platforms"]._current_platform is None, "vLLM has looked for its device already"
    sys.modules["vllm.platforms"]._current_platform = platform()
    importlib.import_module("vllm.v1.worker.cpu.shm")  # replaces streams and events
    deep_gemm = importlib.import_module("vllm.utils.deep_gemm")
    deep_gemm._deep_gemm_nvcc_path, deep_gemm._nvcc_version = lambda: "nvcc", lambda _: (13, 0)
