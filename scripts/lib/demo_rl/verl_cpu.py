"""Let verl train on a CPU, with gloo. verl imports this through VERL_USE_EXTERNAL_MODULES.

This is a workaround for testing: verl has no CPU platform.
"""

from __future__ import annotations

import functools
import sys
import types
from typing import Any

import torch
from verl.plugin.platform import set_platform
from verl.plugin.platform.platform_cuda import PlatformCUDA


def _nothing(*_: Any, **__: Any) -> int:
    return 0


_COUNTERS = ("memory_allocated", "memory_reserved", "max_memory_allocated", "max_memory_reserved")
_DEVICE = types.SimpleNamespace(
    **dict.fromkeys(("empty_cache", "synchronize", "set_device", "reset_peak_memory_stats", *_COUNTERS), _nothing),
    is_available=lambda: False,
    device_count=lambda: 0,
    get_device_name=lambda *_: "CPU",
    mem_get_info=lambda *_: (1, 1),
    manual_seed=torch.manual_seed,
    get_rng_state=torch.get_rng_state,
    set_rng_state=torch.set_rng_state,
)


class CpuPlatform(PlatformCUDA):
    """Ray still schedules workers on its "GPU" resource, which is only a count."""

    device_name = "cpu"
    device_module = _DEVICE
    set_device = synchronize = empty_cache = set_allocator_settings = _nothing

    def current_device(self) -> str:
        """Return what tensors are moved to."""
        return "cpu"

    def communication_backend_name(self) -> str:
        """Return the backend of collectives."""
        return "gloo"


def _on_gloo(init: Any) -> Any:
    """Make the process group on plain gloo. verl would name the CPU twice, as in "cpu:gloo,cpu:gloo"."""

    @functools.wraps(init)
    def init_process_group(backend: Any = None, **options: Any) -> Any:  # noqa: ARG001
        return init("gloo", **options)

    return init_process_group


set_platform(CpuPlatform())
torch.distributed.init_process_group = _on_gloo(torch.distributed.init_process_group)
# The project's own TRL is visible from verl's environment, and lacks a class that verl imports if it finds TRL.
sys.modules["trl"] = None  # type: ignore[assignment]
