"""Define the requirements that TRL's fleet trainers place on the engines, on TRL and on the model."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from ..errors import BadInputError
from ..trainer.export.adapters import require_servable
from .endpoint import RolloutError
from .known_settings import Setting, fields_of, framework_class, refuse_unknown

_VLLM_MAX_LOGPROBS: Final = 20
_ROLLOUT: Final = re.compile(r"vllm|generat|rollout|(?<!importance_)sampl(er|ing)|logprob", re.IGNORECASE)
KNOWN: Final = """
    temperature top_p top_k min_p repetition_penalty generation_kwargs chat_template_kwargs max_completion_length
    num_generations num_generations_eval generation_batch_size steps_per_generation max_tool_calling_iterations
    max_concurrent_rollouts max_staleness weight_sync_steps rollout_worker_timeout num_sampler_logprobs
    use_vllm vllm_mode vllm_server_base_url vllm_server_timeout vllm_model_impl vllm_max_model_length
    vllm_structured_outputs_regex vllm_importance_sampling_correction vllm_importance_sampling_mode
    vllm_importance_sampling_cap vllm_importance_sampling_clip_min vllm_importance_sampling_clip_max

    vllm_server_host vllm_server_port vllm_group_port vllm_enable_sleep_mode vllm_gpu_memory_utilization
    vllm_tensor_parallel_size ds3_gather_for_generation cache_implementation use_transformers_paged
    use_transformers_continuous_batching transformers_continuous_batching_config
"""
"""The rollout settings of the tested releases. Those after the empty line only tune TRL's own generation."""


def engine_settings_of(args: Any, *, sampling_mask: bool = False) -> dict[str, Any]:
    """Return the engine settings for a GRPOConfig or an AsyncGRPOConfig."""
    given = getattr(args, "__dict__", {}).get
    logprobs = args.num_sampler_logprobs if given("score_centering") else 0
    return {
        "logprobs_mode": "processed_logprobs",
        "max_logprobs": logprobs if logprobs > _VLLM_MAX_LOGPROBS else None,
        "sampling_defaults": "engine",
        "sampling_mask": sampling_mask or None,
        "dtype": "bfloat16" if given("bf16") else "float16" if given("fp16") else None,
        "fp32_head": given("cast_lm_head_to_fp32") or None,
        "max_model_len": given("vllm_max_model_length"),
        "model_impl": "transformers" if given("vllm_model_impl") == "transformers" else None,
    }


def ignored_defaults(args: Any, model: Any) -> list[str]:
    """Return the entries of generation_config.json that TRL's own server would apply, since TRL does not send them."""
    sent = getattr(args, "generation_kwargs", None) or {}
    names = [name for name in ("presence_penalty", "frequency_penalty") if name not in sent]
    if hasattr(args, "max_staleness") and args.min_p is None:  # only the async trainer leaves it out
        names.append("min_p")
    if sent.get("max_tokens", getattr(args, "max_completion_length", None)) is None:
        names.append("max_new_tokens")
    config = getattr(model, "generation_config", None)
    return [f"{name}={value}" for name in names if (value := getattr(config, name, None))]


def check_candidates(choice: Mapping[str, Any], gateway: str) -> None:
    """Raise RolloutError if an answer lacks the candidates over which TRL normalizes its logprobs."""
    if choice.get("sampling_mask") is None:
        raise RolloutError(
            f"{gateway} did not return the candidates of its tokens",
            remedy="start its engine with --return-sampling-mask",
        )


def rollout_settings(args: Any) -> Iterator[Setting]:
    """Yield the fields of TRL's configuration whose name, or whose heading in its docstring, concerns rollouts."""
    if kind := framework_class("trl", args, "GRPOConfig") or framework_class("trl", args, "AsyncGRPOConfig"):
        sections = re.findall(r"^ *> (Param.*)\n((?:(?! *> ).*\n)*)", kind.__doc__ or "", re.MULTILINE)
        listed = "".join(text for heading, text in sections if _ROLLOUT.search(heading))
        names = re.findall(r"^ *(\w+) \(`", listed, re.MULTILINE)
        for each in fields_of(kind, args):
            if each.name in kind.__annotations__ and (each.name in names or _ROLLOUT.search(each.name)):
                yield each


def check_known(args: Any) -> None:
    """Raise BadInputError for a rollout setting that is not `KNOWN`, unless it has its default."""
    refuse_unknown("trl", rollout_settings(args), KNOWN)


def check_adapter(model: Any, served_model: str | None) -> None:
    """Raise BadInputError unless engines can serve a PEFT model's adapter, and requests name that adapter."""
    if not served_model:
        raise BadInputError(
            "a PEFT model publishes its adapter, which requests must name",
            remedy="pass served_model=NAME, and start the gateways with --lora NAME=STREAM",
        )
    require_servable(model)
