"""A vLLM plugin for tests: add the two collectives that a data-parallel MoE needs and vLLM's CPU backend lacks."""

from __future__ import annotations

import importlib
from typing import Any

import torch
import torch.distributed as dist


def register() -> None:
    """Implement them with gloo."""
    communicator = importlib.import_module("vllm.distributed.device_communicators.cpu_communicator").CpuCommunicator
    communicator.all_gatherv, communicator.reduce_scatterv = _all_gatherv, _reduce_scatterv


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
    return parts[group.rank_in_group].to(tensor.dtype)
