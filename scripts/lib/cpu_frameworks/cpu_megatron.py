"""Run megatron-core and megatron-bridge on a CPU, for tests and benchmarks. Importing this module patches the process.

Their files are not changed. Packages that exist only for CUDA are replaced by placeholders where an import has no
guard, and requests for a CUDA device get the CPU. Models use Megatron's own layers instead of Transformer Engine's.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import contextlib
import importlib
import logging
import os
import typing
import warnings
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import typing_extensions

from .cpu_cuda import placeholders, redirect


def _load() -> None:
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    logging.disable(logging.INFO)
    vars(typing).setdefault("override", typing_extensions.override)
    with placeholders("megatron"), warnings.catch_warnings(action="ignore"):
        engine: Any = importlib.import_module("megatron.core.extensions.transformer_engine")
        engine.TEDotProductAttention = type("TEDotProductAttention", (torch.nn.Module,), {})  # a mock is no base class
        for name in ("bridge", "core.optimizer", "core.pipeline_parallel"):
            importlib.import_module(f"megatron.{name}")
    redirect()
    rotary: Any = importlib.import_module("megatron.core.models.common.embeddings.rotary_pos_embedding")
    rotary.torch = SimpleNamespace(**vars(torch) | {"device": lambda *_: torch.device("cpu")})
    tracker = importlib.import_module("megatron.core.tensor_parallel.random").CudaRNGStatesTracker
    tracker.fork = lambda *_, **__: contextlib.nullcontext()


_load()


def build(base: Path, **settings: Any) -> list[Any]:
    """Start Megatron's process groups, and return this rank's BF16 chunks of a random model like `base`.

    `settings` are fields of Megatron's configuration, such as `tensor_model_parallel_size`.
    """
    from megatron.bridge import AutoBridge
    from megatron.bridge.models.gpt_provider import local_layer_spec
    from megatron.core import parallel_state
    from megatron.core.process_groups_config import ProcessGroupCollection
    from megatron.core.transformer.module import Float16Module

    bridge = AutoBridge.from_hf_pretrained(str(base))
    provider = bridge.to_megatron_provider(load_weights=False)
    vars(provider).update({name: False for name in vars(provider) if name.endswith("_fusion")})
    vars(provider).update(
        transformer_layer_spec=local_layer_spec,
        use_cpu_initialization=True,
        should_pad_vocab=True,
        make_vocab_size_divisible_by=32,
        bf16=True,
        params_dtype=torch.bfloat16,
        pipeline_dtype=torch.bfloat16,
        moe_grouped_gemm=False,
        moe_shared_expert_overlap=False,
        moe_token_dispatcher_type="allgather",  # noqa: S106
        persist_layer_norm=False,
        batch_p2p_comm=False,
    )
    vars(provider).update(settings)
    provider.finalize()
    parallel_state.destroy_model_parallel()
    parallel_state.initialize_model_parallel(
        provider.tensor_model_parallel_size,
        provider.pipeline_model_parallel_size,
        provider.virtual_pipeline_model_parallel_size,
        expert_model_parallel_size=provider.expert_model_parallel_size,
        expert_tensor_parallel_size=provider.expert_tensor_parallel_size,
    )
    provider._pg_collection = ProcessGroupCollection.use_mpu_process_groups()  # noqa: SLF001
    stages = range(count) if (count := provider.virtual_pipeline_model_parallel_size) else [None]
    torch.manual_seed(parallel_state.get_pipeline_model_parallel_rank())
    return [Float16Module(provider, provider.provide(vp_stage=stage)) for stage in stages]


def with_optimizer(chunks: list[Any], **settings: Any) -> tuple[list[Any], Any]:
    """Return the chunks in Megatron's data-parallel wrapper, and its Adam. `settings` configure both."""
    from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
    from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer

    wrapped = [DistributedDataParallel(each.config, DistributedDataParallelConfig(**settings), each) for each in chunks]
    config = OptimizerConfig(lr=1e-3, bf16=True, params_dtype=torch.bfloat16, clip_grad=0, **settings)
    return wrapped, get_megatron_optimizer(config, wrapped)


def train(chunks: list[Any], optimizer: Any, seed: int) -> None:
    """Take one step on random tokens, through Megatron's pipeline schedule."""
    from megatron.core import parallel_state
    from megatron.core.distributed import finalize_model_grads
    from megatron.core.pipeline_parallel import get_forward_backward_func

    length, config = 16, chunks[0].config
    generator = torch.Generator().manual_seed(1000 * seed + parallel_state.get_data_parallel_rank())
    tokens = torch.randint(config.vocab_size, (1, length), generator=generator)
    mask = torch.ones(1, 1, length, length, dtype=torch.bool).triu(1)

    def forward(_: object, model: Any) -> tuple[Any, Any]:
        losses = model(tokens, torch.arange(length)[None], mask, labels=tokens.roll(-1))
        return losses, lambda each: (each.float().mean(), {})

    config.finalize_model_grads_func = finalize_model_grads
    for chunk in chunks:
        chunk.eval()  # in training mode, experts with tensor parallelism demand a layer norm that needs CUDA
        chunk.zero_grad_buffer()
    optimizer.zero_grad()
    get_forward_backward_func()(
        forward_step_func=forward,
        data_iterator=[None] * len(chunks),
        model=chunks,
        num_microbatches=2,
        seq_length=length,
        micro_batch_size=1,
        forward_only=False,
    )
    for name, parameter in (each for chunk in chunks for each in chunk.named_parameters()):
        if config.num_moe_experts and ("norm" in name or "router" in name):  # as sequence parallelism would
            torch.distributed.all_reduce(parameter.main_grad, group=parallel_state.get_tensor_model_parallel_group())
    optimizer.step()
