"""Run a trainer script of slime or miles on a CPU, on a local Ray cluster of its own.

    python -m cpu_frameworks.cpu_slime SCRIPT ARGUMENTS...

No file of the framework or of Megatron-LM is changed. `prepare` runs in the driver and in each Ray worker. Ray still
schedules the ranks on its "GPU" resource, which is only a count.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import atexit
import importlib.util
import os
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import torch

from . import cpu_cuda


class _FusedAdam(torch.optim.Optimizer):
    """AdamW that counts steps per group, as Apex's does. Megatron cannot load a checkpoint into torch's own."""

    def __init__(self, params: Any, **defaults: Any) -> None:
        super().__init__(params, defaults)

    @torch.no_grad()
    def step(self, _: Any = None) -> Any:
        for group in self.param_groups:
            step = group["step"] = group.get("step", 0) + 1
            first, second = group["betas"]
            for weight in (each for each in group["params"] if each.grad is not None):
                state = self.state[weight]
                mean = state.setdefault("exp_avg", torch.zeros_like(weight)).lerp_(weight.grad, 1 - first)
                square = state.setdefault("exp_avg_sq", torch.zeros_like(weight)).lerp_(weight.grad**2, 1 - second)
                update = mean / (1 - first**step) / ((square / (1 - second**step)).sqrt() + group["eps"])
                weight.sub_(group["lr"] * (update + group["weight_decay"] * weight))


def prepare() -> None:
    """Patch this process."""
    placeholders = cpu_cuda.placeholders("megatron", "miles", "sglang", "slime")
    placeholders.__enter__()
    atexit.register(placeholders.__exit__, None, None, None)
    cpu_cuda.redirect()
    vars(torch.cuda).update(
        set_device=lambda _: None,
        ipc_collect=lambda: None,
        get_device_properties=lambda *_: SimpleNamespace(name="CPU", major=9, minor=0, total_memory=1 << 40),
        mem_get_info=lambda *_: (1 << 40, 1 << 40),
    )
    type.__setattr__(torch.cpu.Stream, "synchronize", lambda _: None)
    sys.modules["apex.optimizers"] = Mock(FusedAdam=_FusedAdam, FusedSGD=torch.optim.SGD)
    # SGLang's argument parser imports these, which need torchvision and Triton.
    sys.modules["sglang.srt.configs.utils"] = Mock()
    sys.modules["sglang.srt.layers.attention.fla.chunk_delta_h"] = Mock(CHUNK_SIZE=64)
    if importlib.util.find_spec("slime"):
        _select_accelerator()


def _select_accelerator() -> None:
    from slime.utils import accelerator

    overrides = {
        "device_type": "cpu",
        "communication_backend_name": "gloo",
        "is_available": lambda _: True,
        "current_device": lambda _: "cpu",
        "device_name": lambda *_: "cpu",
    }
    accelerator.set_accelerator(type("CpuAccelerator", (accelerator.CUDAAccelerator,), overrides)())


def main() -> None:
    """Start Ray, and run the script as `python SCRIPT` would."""
    import ray

    del sys.argv[0]
    ray.init(
        address="local",
        num_cpus=16,
        num_gpus=4,
        include_dashboard=False,
        object_store_memory=100_000_000,
        runtime_env={"worker_process_setup_hook": "cpu_frameworks.cpu_slime.prepare"},
        _node_ip_address="127.0.0.1",
        _temp_dir=str(Path(os.environ["HOME"]) / "ray"),
    )
    prepare()
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
