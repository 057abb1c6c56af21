"""Show SGLang a GPU and the libraries of a default install. It looks at both while it is imported.

Tensors stay on the CPU. FlashInfer runs from its source. In the other libraries every name exists, and calling one
that has no stand-in fails the case.
"""

import importlib.machinery
import inspect
import os
import sys
from types import SimpleNamespace
from unittest import mock

import torch

from . import gpu_libraries

DEVICES = {
    "a100": ("NVIDIA A100-SXM4-80GB", (8, 0), 108, 80),
    "h100": ("NVIDIA H100 80GB HBM3", (9, 0), 132, 80),
    "b200": ("NVIDIA B200", (10, 0), 148, 180),
    "mi300": ("AMD Instinct MI300X", (9, 4), 304, 192),
}
"""The name, compute capability, number of multiprocessors and GiB of memory."""
CUDA_LIBRARIES = ("sgl_kernel", "deep_ep", "humming", "cutlass", "quack", "tilelang")
ROCM_LIBRARIES = ("sgl_kernel", "aiter", "petit_kernel")
ROCM_IMAGE = {"SGLANG_USE_AITER": "1", "SGLANG_MOE_PADDING": "1"}
"""SGLang is installed for AMD GPUs as a container image, which sets these."""

stand_ins = {}
"""Functions by their library and last name, such as `aiter.shuffle_weight`."""
gaps = []
"""What was called without a stand-in. SGLang may catch the exception, and choose another kernel."""


def install(gpu, sources):
    """Imitate a GPU for the rest of this process."""
    name, (major, minor), processors, gib = DEVICES[gpu]
    properties = SimpleNamespace(name=name, major=major, minor=minor, gcnArchName="gfx942" if gpu == "mi300" else name)
    vars(properties).update(multi_processor_count=processors, total_memory=gib << 30, is_integrated=False)
    answers = {"is_available": True, "device_count": 8, "current_device": 0, "get_device_properties": properties}
    answers |= {"get_device_capability": (major, minor), "get_device_name": name, "mem_get_info": (gib << 30,) * 2}
    answers |= dict.fromkeys(("synchronize", "set_device", "is_current_stream_capturing"))
    importlib.import_module("torch._dynamo")  # it must see the real functions
    for function, answer in answers.items():
        setattr(torch.cuda, function, lambda *_, answer=answer, **__: answer)
    torch.cuda.Stream = torch.cuda.Event = torch.cuda.current_stream = _Idle
    os.environ.pop("SGLANG_USE_CPU_ENGINE", None)
    os.environ["TVM_FFI_DISABLE_TORCH_C_DLPACK"] = "1"  # it would compile an extension for the device
    if gpu == "mi300":
        torch.version.cuda, torch.version.hip = None, "7.2.0"
        os.environ.update(ROCM_IMAGE)
    else:
        gpu_libraries.install(sources["flashinfer"], **_flashinfer_answers((major, minor)))
        for module in ("deep_gemm", "deep_gemm.utils.layout"):
            Libraries.exec_module(sys.modules[module])
    sys.meta_path.insert(0, Libraries(ROCM_LIBRARIES if gpu == "mi300" else CUDA_LIBRARIES))
    importlib.import_module("sgl_kernel.scalar_type").scalar_types = _scalar_types()
    for maker in ("nv", "amd"):  # these run the driver's tools
        mock.patch(f"sglang.srt.utils.device.get_{maker}gpu_memory_capacity", return_value=gib << 10).start()


def _flashinfer_answers(capability):
    """Return the functions of FlashInfer that ask the device or a compiled kernel while a model loads."""
    return {
        "AutoTuner": SimpleNamespace(get=object),
        "get_compute_capability": lambda _: capability,
        "mm_mxfp8": SimpleNamespace(is_backend_supported=lambda _, sm: sm == 100),
        "trtllm_fused_moe_workspace_size": lambda **_: 1,
    }


def _scalar_types():
    bits = {"uint4": 4, "uint4b8": 4, "float4_e2m1f": 4, "uint8": 8, "uint8b128": 8, "float8_e4m3fn": 8}
    return SimpleNamespace(**{name: type(name, (), {"size_bits": size}) for name, size in bits.items()})


class _Idle:
    """A stream or an event, which only a forward pass would use."""

    def __init__(self, *_, **__):
        pass

    def synchronize(self):
        pass


class _Name(type):
    """Something in a library. It is a class, so that annotations and base classes can name it."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        setattr(cls, name, member := _Name(f"{cls.__name__}.{name}", (), {}))
        return member

    def __getitem__(cls, _):
        return cls

    def __call__(cls, *args, **kwargs):
        if cls.__name__ in stand_ins:
            return stand_ins[cls.__name__](*args, **kwargs)
        if not inspect.currentframe().f_back.f_code.co_flags & inspect.CO_OPTIMIZED:  # a module defines its kernels
            return cls
        gaps.append(cls.__name__)
        raise NotImplementedError(f"{cls.__name__} is not imitated")


class Libraries:
    """Imports any module of these libraries."""

    def __init__(self, names):
        self._names = names

    def find_spec(self, name, *_):
        is_ours = name.partition(".")[0] in self._names
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if is_ours else None

    def create_module(self, _):
        pass

    @staticmethod
    def exec_module(module):
        library = _Name(module.__name__.partition(".")[0], (), {})
        module.__getattr__ = lambda name: _Name.__getattr__(library, name)
