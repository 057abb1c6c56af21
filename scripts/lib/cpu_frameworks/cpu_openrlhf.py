"""Let OpenRLHF train on a CPU, for tests. Ray calls `patch` in each worker; OpenRLHF's files are not changed.

DeepSpeed runs on gloo with torch's Adam. vLLM and FlashAttention are replaced by the few names that OpenRLHF imports.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import sys
import types
from typing import Any

import msgspec


class SamplingParams(msgspec.Struct):
    """The fields of vLLM's class that OpenRLHF sets or patchswarm always reads."""

    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    max_tokens: int | None = 16
    min_tokens: int = 0
    skip_special_tokens: bool = True
    logprobs: int | None = None
    seed: int | None = None
    ignore_eos: bool = False
    stop: list[str] | None = None
    include_stop_str_in_output: bool = False


class _OnImport:
    """Patches torch and DeepSpeed when a worker first imports OpenRLHF. Ray's other workers need not load them."""

    def find_spec(self, name: str, *_: Any) -> None:
        if name == "openrlhf":
            sys.meta_path.remove(self)
            _use_cpu()


def patch() -> None:
    """Prepare this process."""
    sys.meta_path.insert(0, _OnImport())


def _module(name: str, *empty: str, **values: Any) -> None:
    module = sys.modules[name] = types.ModuleType(name)
    vars(module).update(dict.fromkeys(empty), __spec__=importlib.machinery.ModuleSpec(name, None), **values)


def _use_cpu() -> None:
    torch: Any = importlib.import_module("torch")
    engine: Any = importlib.import_module("deepspeed").DeepSpeedEngine
    importlib.import_module("peft")  # before it can take the placeholders for real packages
    _module("vllm", SamplingParams=SamplingParams, __version__="0.35.0")
    _module("vllm.inputs", "TokensPrompt")
    _module("vllm.utils", "random_uuid")
    _module("flash_attn.bert_padding", "index_first_axis", "pad_input", "rearrange", "unpad_input")
    _module("flash_attn.utils.distributed", "all_gather")

    # Both would otherwise compile C++.
    vars(importlib.import_module("deepspeed.comm.torch"))["build_shm_op"] = lambda: None
    engine._configure_basic_optimizer = lambda self, groups: torch.optim.AdamW(groups, **self.optimizer_params())  # noqa: SLF001

    vars(torch.cuda).update(current_device=lambda: "cpu", set_device=lambda _: None, synchronize=lambda: None)
    meshes: Any = importlib.import_module("torch.distributed.device_mesh")
    make_mesh = meshes.init_device_mesh
    meshes.init_device_mesh = lambda _, *shape, **names: make_mesh("cpu", *shape, **names)
    buffers: Any = importlib.import_module("openrlhf.trainer.ppo_utils.replay_buffer")
    buffers.torch = types.SimpleNamespace(**vars(torch) | {"device": lambda _: torch.device("cpu")})
