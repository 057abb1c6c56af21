"""Plugins for tests: add what the engines' CPU backends lack for the forward pass of a MoE on several ranks."""

from __future__ import annotations

import importlib
from typing import Any

import torch
import torch.distributed as dist


def register() -> None:
    """Implement two of vLLM's collectives with gloo, and make its kernel skip the experts of other ranks."""
    communicator = importlib.import_module("vllm.distributed.device_communicators.cpu_communicator").CpuCommunicator
    communicator.all_gatherv, communicator.reduce_scatterv = _all_gatherv, _reduce_scatterv
    experts = importlib.import_module("vllm.model_executor.layers.fused_moe.experts.cpu_moe").CPUUnquantizedExperts
    apply = experts.apply

    def apply_local(kernel: Any, **arguments: Any) -> None:
        chosen, expert_map = arguments["topk_ids"], arguments["expert_map"]
        local = chosen if expert_map is None else expert_map[chosen].to(chosen.dtype)
        arguments["topk_weights"] = arguments["topk_weights"].where(local >= 0, 0)
        apply(kernel, **arguments | {"topk_ids": local.clamp(0), "expert_map": None})

    experts.apply = apply_local


def register_sglang() -> None:
    """Tell SGLang's plain attention how to pad a batch, which data-parallel attention needs."""
    backend = importlib.import_module("sglang.srt.layers.attention.torch_native_backend").TorchNativeAttnBackend
    backend.get_cpu_graph_seq_len_fill_value = lambda _: 1


def _all_gatherv(group: Any, inputs: Any, dim: int = 0, sizes: list[int] | None = None) -> Any:
    del sizes
    single = isinstance(inputs, torch.Tensor)
    ranks: list[Any] = [None] * group.world_size
    dist.all_gather_object(ranks, [each.clone() for each in ([inputs] if single else inputs)], group.cpu_group)
    gathered = [torch.cat(parts, dim) for parts in zip(*ranks, strict=True)]
    return gathered[0] if single else gathered


def _reduce_scatterv(group: Any, tensor: torch.Tensor, dim: int = -1, sizes: list[int] | None = None) -> torch.Tensor:
    total = tensor.to(torch.float32, copy=True)
    dist.all_reduce(total, group=group.cpu_group)
    parts = total.split_with_sizes(sizes, dim) if sizes else total.chunk(group.world_size, dim)
    return parts[int(group.rank_in_group)].to(tensor.dtype)
