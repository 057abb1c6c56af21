"""A vLLM plugin for tests: give the CPU model runner an MTP draft, which it cannot run and so does not load.

With $MTP_TEST_DRAFT set, vLLM's own `load_eagle_model` builds the draft and shares the target's embedding and head with
it, as on a GPU. The draft never runs a forward pass. The RPC `draft_checksums` shows what it holds.
"""

from __future__ import annotations

import copy
import importlib
import os
from typing import Any


def register() -> None:
    """Wrap the worker's `load_model`."""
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
