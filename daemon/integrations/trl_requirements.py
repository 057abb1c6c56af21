"""What TRL's trainers on a fleet require of the engines, of TRL and of the model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from ..errors import BadInputError
from ..trainer.export.adapters import require_servable
from .endpoint import RolloutError

_VLLM_MAX_LOGPROBS: Final = 20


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


def check_overridden(names_by_owner: Mapping[Any, str]) -> None:
    """Raise BadInputError if TRL has renamed one of these names, whose override would silently stop applying."""
    missing = [name for owner, names in names_by_owner.items() for name in names.split() if not hasattr(owner, name)]
    if missing:
        raise BadInputError(f"this release of TRL has no {', '.join(missing)}", remedy="use TRL 1.21")


def check_adapter(model: Any, served_model: str | None) -> None:
    """A PEFT model publishes its adapter. Raise BadInputError unless engines can serve that, and requests name it."""
    if not served_model:
        raise BadInputError(
            "a PEFT model publishes its adapter, which requests must name",
            remedy="pass served_model=NAME, and start the gateways with --lora NAME=STREAM",
        )
    require_servable(model)
