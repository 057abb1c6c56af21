"""Plugins for tests: make the engines' own capture of routed experts work on a CPU."""

from __future__ import annotations

import importlib
from typing import Any


def register() -> None:
    """Connect vLLM's capture to its CPU model runner, if --enable-return-routed-experts is given."""
    config = importlib.import_module("vllm.config.vllm").VllmConfig
    unsupported = getattr(config, "_get_standalone_cpu_model_runner_unsupported_features", None)
    if unsupported is None:  # 0.33 has another runner
        return
    config._get_standalone_cpu_model_runner_unsupported_features = lambda self: [  # noqa: SLF001
        each for each in unsupported(self) if "routed-expert" not in each
    ]
    base = importlib.import_module("vllm.v1.worker.worker_base").WorkerBase
    init = base.__init__

    def init_worker(worker: Any, *arguments: Any, **options: Any) -> None:
        init(worker, *arguments, **options)
        if worker.vllm_config.aux_output_config.enabled:
            _connect(importlib.import_module("vllm.v1.worker.cpu.standalone_model_runner").StandaloneCPUModelRunner)

    base.__init__ = init_worker


def register_sglang() -> None:
    """Leave SGLang's host buffers unpinned, because pinning needs a GPU driver."""
    buffers: Any = importlib.import_module("sglang.srt.mem_cache.pool_host.common")
    buffers._cuda_host_register = lambda *_, **__: None  # noqa: SLF001


def _connect(kind: Any) -> None:
    connectors = importlib.import_module("vllm.distributed.aux_output_connector.worker")
    initialize, update, sample, finish = kind.initialize_kv_cache, kind.update_requests, kind.sample, kind.sample_tokens

    def initialize_kv_cache(runner: Any, kv_cache_config: Any, *arguments: Any, **options: Any) -> None:
        initialize(runner, kv_cache_config, *arguments, **options)
        runner.routing = connectors.get_aux_output_connector(runner.model, runner.vllm_config)
        runner.routing.initialize_output_storage(kv_cache_config)

    def update_requests(runner: Any, scheduled: Any) -> None:
        update(runner, scheduled)
        runner.routing.begin_step(scheduled.aux_output_connector_metadata)

    def sample_and_copy(runner: Any, hidden_states: Any, batch: Any, *arguments: Any) -> Any:
        output, sampled, rejected = sample(runner, hidden_states, batch, *arguments)
        runner.routed = None
        if pending := runner.routing.prepare_output(batch):
            pending.enqueue_cpu_copy(sampled.numpy(), rejected.numpy())
            runner.routed = pending.process_output()
        return output, sampled, rejected

    def sample_tokens(runner: Any, *arguments: Any, **options: Any) -> Any:
        if (output := finish(runner, *arguments, **options)) is not None:
            output.aux_output_connector_output = runner.routed
        return output

    kind.initialize_kv_cache, kind.update_requests = initialize_kv_cache, update_requests
    kind.sample, kind.sample_tokens = sample_and_copy, sample_tokens
