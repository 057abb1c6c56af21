"""List the rollout settings of the tested verl releases, and find those that a later one adds."""

from __future__ import annotations

import dataclasses
import importlib.resources
from collections.abc import Iterator, Mapping
from typing import Any, Final

from omegaconf import OmegaConf

from ..known_settings import Setting, fields_of, framework_class

_APPLIED: Final = """
    name engine_kwargs temperature top_k top_p repetition_penalty ignore_eos full_determinism seed dtype logprobs_mode
    prompt_length response_length max_model_len calculate_log_probs topk_log_probs enable_rollout_routing_replay
"""
_REPORTED: Final = "quantization_config_file qat skip_tokenizer_init router_config_path limit_images"
"""The settings that `Setup` or the actor refuses, or reports as differing on the fleet."""
_OF_VERL: Final = """
    mode n do_sample over_sample_rate log_prob_micro_batch_size log_prob_micro_batch_size_per_gpu
    log_prob_use_dynamic_bsz log_prob_max_token_len_per_gpu moe_load_balance_metrics_interval custom trace
    checkpoint_manager_class checkpoint_engine
"""
"""The settings that verl's trainer and agent loops apply with any backend."""
_OF_HOSTS: Final = """
    nnodes n_gpus_per_node data_parallel_size expert_parallel_size tensor_model_parallel_size
    pipeline_model_parallel_size moe_tensor_parallel_size gpu_memory_utilization standalone_gpu_memory_utilization
    enforce_eager cudagraph_capture_sizes free_cache_engine enable_sleep_mode multi_stage_wake_up max_num_seqs
    max_num_batched_tokens scheduling_policy ray_actor_max_concurrency enable_chunked_prefill enable_prefix_caching
    external_kv_cache_invalidation prefix_cache_namespace load_format layered_summon layer_name_map sglang_engine_mode
    disable_log_stats prometheus profiler server disaggregation
"""
"""The settings for the placement, speed and monitoring of verl's own engines. They do not change samples."""
_SECTIONS: Final = {
    "val_kwargs": "temperature top_k top_p do_sample n",
    "quantization": "linear moe moe_activation ignore config_file",
    "agent": "num_workers default_agent_loop agent_loop_config_path custom_async_server agent_loop_manager_class",
    "multi_turn": """
        enable max_assistant_turns max_user_turns max_parallel_calls tool_config_path function_tool_path format
        max_tool_response_length tool_response_truncate_side use_inference_chat_template num_repeat_rollouts
        tokenization_sanity_check_mode
    """,
    "mtp": """
        enable enable_train enable_rollout detach_encoder mtp_loss_scaling_factor method num_speculative_tokens
        speculative_algorithm speculative_num_steps speculative_eagle_topk speculative_num_draft_tokens
    """,
}
KNOWN: Final = frozenset(f"{_APPLIED} {_REPORTED} {_OF_VERL} {_OF_HOSTS}".split()) | {
    f"{section}.{name}" for section, names in _SECTIONS.items() for name in names.split()
}
"""The settings of the tested releases, below `rollout`. A section's name stands for all that it holds."""


def unknown(config: Any, prefix: str = "rollout.") -> Iterator[Setting]:
    """Yield each setting that is not `KNOWN` in one of verl's dataclasses, starting from its RolloutConfig."""
    for name, value, default in fields_of(framework_class("verl", config), config, prefix):
        path = name.removeprefix("rollout.")
        if path in KNOWN or path.endswith("_target_"):
            continue
        if path in _SECTIONS or dataclasses.is_dataclass(value):
            yield from unknown(value, f"{name}.")
        else:
            yield Setting(name, _plain(value), _plain(_default(name, default)))


def _default(name: str, of_class: Any) -> Any:
    """Return a setting's default value. verl's YAML takes precedence over its dataclasses."""
    text = (importlib.resources.files("verl.trainer.config") / "_generated_ppo_trainer.yaml").read_text()
    return OmegaConf.select(OmegaConf.create(text), f"actor_rollout_ref.{name}", default=of_class)


def _plain(value: Any) -> Any:
    if OmegaConf.is_config(value):
        value = OmegaConf.to_container(value, resolve=True)
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items()}
    return list(map(_plain, value)) if isinstance(value, list | tuple) else value
