"""A plugin for tests: with $FULL_GPU set, give vLLM's CPU worker an extensible KV cache that fills a pretend device.

The cache, its buffer and the lending are vLLM's own code, and only the driver's calls are replaced. Attention does not
use this cache. `torch.empty_strided`, with which reloads and probes make a layer, fails beyond the free memory.
"""

from __future__ import annotations

import ctypes
import importlib
import mmap
import os
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch

CACHE_BYTES = 16 << 20
FREE_BYTES = 64 << 10
_LIBC = ctypes.CDLL(None)


class _Device:
    """The driver's virtual memory calls on host memory. Reading an unmapped address crashes, as it does on a GPU."""

    dlpack_device_type = 1

    def __init__(self) -> None:
        self.free_bytes, self.fraction = CACHE_BYTES + FREE_BYTES, 1.0
        self.loans = self.refusals = 0
        self.ensure_context = self.set_access = self.free_reserved = self.uint8_tensor = lambda *_: None
        self.granularity = lambda _: mmap.PAGESIZE

    def reserve(self, size: int) -> int:
        self._memory = mmap.mmap(-1, size)
        return ctypes.addressof(ctypes.c_char.from_buffer(self._memory))

    def create(self, size: int, *_: object) -> int:
        if self.refusals:
            self.refusals -= 1
            raise RuntimeError("cuMemCreate failed: out of memory")
        self.free_bytes -= size
        return size

    def release(self, size: int) -> None:
        self.free_bytes += size
        self.loans += 1

    def map(self, address: int, size: int, _: int) -> None:
        _LIBC.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(size), mmap.PROT_READ | mmap.PROT_WRITE)

    def unmap(self, address: int, size: int) -> None:
        _LIBC.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(size), 0)


def register() -> None:
    """Fill the device after the warm-up. The RPC `device_state` reports on it, and can make allocations fail."""
    if not os.environ.get("FULL_GPU"):
        return
    core = importlib.import_module("vllm.v1.engine.core").EngineCore
    worker = importlib.import_module("vllm.v1.worker.cpu_worker").CPUWorker
    tell_workers, warm_up, device = core._set_kv_cache_reclaimable, worker.compile_or_warm_up_model, _Device()  # noqa: SLF001

    def set_reclaimable(self: Any, reclaimable: bool) -> None:
        with mock.patch.object(self.model_executor.vllm_config.cache_config, "enable_extensible_kv_cache", True):
            tell_workers(self, reclaimable)

    def warm_up_and_fill(self: Any) -> Any:
        times = warm_up(self)
        self.model_runner.extensible_kv_cache = cache = _fill(device)
        self.get_model().model.layers[0].state = cache.buffer.full_view()  # as a layer's view of its own pages
        return times

    def device_state(self: Any, refusals: int = 0) -> dict[str, object]:
        device.refusals = int(refusals)
        mapped = self.model_runner.extensible_kv_cache.physical_bytes == CACHE_BYTES
        return {"loans": device.loans, "mapped": mapped, "capped": device.fraction < 1}

    if not hasattr(worker, "device_state"):
        core._set_kv_cache_reclaimable = set_reclaimable  # noqa: SLF001
        worker.compile_or_warm_up_model, worker.device_state = warm_up_and_fill, device_state


def _fill(device: _Device) -> Any:
    total_bytes, allocate = device.free_bytes, torch.empty_strided

    def empty_strided(*args: Any, **kwargs: Any) -> torch.Tensor:
        tensor = allocate(*args, **kwargs)
        if not tensor.is_meta and tensor.nbytes > min(device.free_bytes, device.fraction * total_bytes):
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {tensor.nbytes} bytes")
        return tensor

    for target, replacement in {
        "vllm.utils.extensible_tensor.get_vmm_driver": lambda: device,
        "vllm.platforms.current_platform.free_device_memory": lambda *_: device.free_bytes,
        "torch.accelerator.get_memory_info": lambda *_: (device.free_bytes, total_bytes),
        "torch.accelerator.memory_reserved": lambda *_: 0,
        "torch.accelerator.memory_allocated": lambda *_: 0,
        "torch.accelerator.synchronize": lambda *_: None,
        "torch.accelerator.empty_cache": lambda: None,
        "torch.cuda.set_per_process_memory_fraction": lambda fraction, _: setattr(device, "fraction", fraction),
        "torch.empty_strided": empty_strided,
    }.items():
        mock.patch(target, replacement).start()
    tensor = SimpleNamespace(host_resident=False, size=CACHE_BYTES, block_stride=CACHE_BYTES // 8)
    cache = importlib.import_module("vllm.v1.worker.extensible_kv_cache").ExtensibleKVCache(
        SimpleNamespace(kv_cache_tensors=[tensor], num_blocks=8),
        torch.device("cuda", 0),
        SimpleNamespace(is_block_outermost=True, is_block_compact=True),
    )
    cache.commit(8)
    cache.set_torch_memory_limit(FREE_BYTES)
    return cache
