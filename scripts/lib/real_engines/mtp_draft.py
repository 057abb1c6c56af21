"""Plugins for tests: with $MTP_TEST_DRAFT set, let the engines hold an MTP draft on a CPU, where they cannot run it.

The engines' own code builds the draft and shares the target's embedding and head with it, as on a GPU.
"""

from __future__ import annotations

import copy
import importlib
import os
from typing import Any

_SGLANG_KERNEL_SETUP = (
    "torch.cuda.synchronize",
    "sglang.srt.mem_cache.memory_pool.MHATokenToKVPool._init_kv_copy_and_warmup",
    "sglang.srt.speculative.draft_utils.DraftBackendFactory.create_decode_backend",
    "sglang.srt.speculative.draft_utils.DraftBackendFactory.create_draft_extend_backend",
)


def register() -> None:
    """Make vLLM load the draft, and add the RPC `draft_checksums`, which shows what it holds."""
    if not os.environ.get("MTP_TEST_DRAFT"):
        return
    workers = importlib.import_module("vllm.v1.worker.gpu_worker")  # the CPU worker is a subclass
    load_target = workers.Worker.load_model

    def load_model(worker: Any, **options: Any) -> None:
        load_target(worker, **options)
        if worker.get_draft_model() is not None:  # on a GPU
            return
        configs = importlib.import_module("vllm.config")
        eagle = importlib.import_module("vllm.v1.worker.gpu.spec_decode.eagle.utils")
        config = copy.copy(worker.vllm_config)
        worker.speculative_config = config.speculative_config = configs.SpeculativeConfig(
            method="mtp",
            num_speculative_tokens=1,
            target_model_config=config.model_config,
            target_parallel_config=config.parallel_config,
        )
        with configs.set_current_vllm_config(config):
            draft = eagle.load_eagle_model(worker.get_model(), config)
        worker.model_runner.get_draft_model = lambda: draft

    def draft_checksums(worker: Any) -> Any:
        return workers.compute_tensor_digests(worker.get_draft_model())

    workers.Worker.load_model, workers.Worker.draft_checksums = load_model, draft_checksums


def register_sglang() -> None:
    """Make SGLang start without the kernels for speculative decoding. It then cannot generate."""
    hooks = importlib.import_module("sglang.srt.plugins.hook_registry")
    for name in _SGLANG_KERNEL_SETUP if os.environ.get("MTP_TEST_DRAFT") else ():
        hooks.HookRegistry.register(name, lambda *_, **__: None, hooks.HookType.REPLACE)
