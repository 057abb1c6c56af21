"""Translate verl's configuration into the settings of engines and requests, and list what still differs from verl."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import verl
from verl.utils.tokenizer.tokenizer import get_processor_token_id
from verl.workers.rollout.utils import get_max_position_embeddings, get_vision_placeholder_token_ids

from ...client.client import Client
from ...engines.release_range import numbers
from ...errors import BadInputError
from ...ipc.engine_settings import Declaration
from ...trainer.publisher import Publisher, declarer_of
from ..host_settings import declare
from ..known_settings import refuse_unknown
from ..settings import formats_for
from .actor import has_lora
from .generator import MAX_BIASES, Policy
from .options import OPT_IN, Options
from .rollout_settings import unknown

_SGLANG_MARGIN: Final = 8
"""SGLang refuses a prompt within a few tokens of its context, which verl leaves at the model's."""
_IS_OLDEST: Final = () < numbers(verl.__version__) < (0, 10)
"""Whether this is verl 0.9.

It calls a truncated answer completed, and sends SGLang neither `ignore_eos` nor the end tokens.
"""


def _quantization(rollout: Any) -> str:
    """Return the setting that asks for quantized engines, or "". It is a method's name in verl 0.9, then an object."""
    if isinstance(given := rollout.quantization, str):
        return given and f"rollout.quantization={given}"
    names = [name for name in ("linear", "moe", "config_file") if given and given.get(name)]
    return ", ".join(f"rollout.quantization.{name}={given[name]}" for name in names)


def _end_tokens(model: Any) -> tuple[int, ...]:
    """Return each end token that a model's configurations or its tokenizer name."""
    parts = model.hf_config, model.hf_config.get_text_config(), model.generation_config, model.tokenizer
    named = [getattr(each, "eos_token_id", None) for each in parts]
    return tuple(dict.fromkeys(token for each in named for token in ([each] if isinstance(each, int) else each or ())))


class Setup:
    """One job's settings, from verl's RolloutConfig and HFModelConfig. Raises BadInputError.

    `batch_invariant` says that a trainer's engine has that option, which verl also applies to vLLM. Any setting that
    would change the samples of an existing script applies only with a binding declaration.
    """

    def __init__(self, rollout: Any, model: Any, options: Options, *, batch_invariant: bool = False) -> None:
        refuse_unknown("verl", unknown(rollout), "")
        self._rollout, self._model, self._options = rollout, model, options
        self._batch_invariant = batch_invariant
        self._is_vllm = options.engine == "vllm"
        self._context = rollout.max_model_len or get_max_position_embeddings(model.hf_config)
        rows = getattr(model.hf_config.get_text_config(), "vocab_size", 0)
        self._padding = range(len(model.tokenizer), rows) if self._is_vllm else range(0)
        self._placeholders = tuple(get_vision_placeholder_token_ids(model.processor))
        self._sampling = {"repetition_penalty": rollout.repetition_penalty, "ignore_eos": rollout.ignore_eos}
        recipes = options.quantize_like, options.fp8_block, *formats_for(options.stream, options.formats).values()
        self._lost_quantization = "" if any(recipes) else _quantization(rollout)
        self._check_adapter()
        self.declaration = self._declared()
        # Only a job on verl 0.9, which names a method, may have been written when the setting was ignored.
        if self._lost_quantization and (self.declaration.binding or not isinstance(rollout.quantization, str)):
            raise BadInputError(
                f"the hosts do not apply {self._lost_quantization}",
                remedy="set quantize_like, fp8_block or formats in engine_kwargs.patchswarm",
            )

    def _check_adapter(self) -> None:
        if self._options.adapter is None:
            return
        remedy = "remove engine_kwargs.patchswarm.adapter to publish whole models"
        if not has_lora(self._model):
            raise BadInputError("the job trains no adapter", remedy=f"set model.lora_rank, or {remedy}")
        if self._options.quantize_like or self._options.fp8_block:
            raise BadInputError("an adapter cannot be quantized", remedy="publish a quantized base model instead")
        if self._model.lora.get("merge", False):
            raise BadInputError("model.lora.merge=True asks for merged weights", remedy=f"turn it off, or {remedy}")

    def _declared(self) -> Declaration:
        rollout, options = self._rollout, self._options
        settings = {"dtype": rollout.dtype, "routed_experts": rollout.enable_rollout_routing_replay or None}
        if self._is_vllm:
            settings["logprobs_mode"] = rollout.logprobs_mode
            settings["deterministic"] = rollout.full_determinism or self._batch_invariant or None
            settings["max_model_len"] = self._context
        else:
            context = min(self._context + _SGLANG_MARGIN, get_max_position_embeddings(self._model.hf_config))
            # verl sends SGLang no seeds, so a deterministic host would return equal samples for a prompt.
            settings |= {"logprobs_mode": "processed_logprobs", "max_model_len": context, "deterministic": False}
        given: Mapping[str, Any] = rollout.engine_kwargs.get(options.engine) or {}
        given = {"trust_remote_code": self._model.trust_remote_code, **given}
        publisher = Publisher(options.stream, client=Client(options.socket))
        choice, top = options.engine_settings, rollout.get("topk_log_probs") or 0
        declare(
            publisher, choice, settings, engine=options.engine, engine_kwargs=given, opt_in=OPT_IN, top_logprobs=top
        )
        return declarer_of(publisher).declaration or Declaration()

    def policy(self, ranks: Sequence[int], *, is_async: bool = False) -> Policy:
        """Return the `Policy` that verl's servers with these replica ranks would apply. Raises BadInputError."""
        rollout, routing, text = self._rollout, None, self._model.hf_config.get_text_config()
        if rollout.enable_rollout_routing_replay:
            if not getattr(text, "num_experts_per_tok", None):
                raise BadInputError("enable_rollout_routing_replay needs a model with num_experts_per_tok: turn it off")
            routing = text.num_hidden_layers, text.num_experts_per_tok
        lengths = rollout.prompt_length, rollout.response_length, self._context
        vision = get_processor_token_id(self._model.processor, "image"), self._placeholders
        seeds = tuple(rollout.seed + rank for rank in ranks) if rollout.full_determinism else ()
        policy = Policy(*lengths, self._sampling, routing, *vision, seeds=seeds, is_async=is_async)
        if not _IS_OLDEST:
            policy = replace(policy, completed=("stop",))
            if not self._is_vllm:
                ends = _end_tokens(self._model)
                return replace(policy, sampling={"ignore_eos": rollout.ignore_eos}, seeds=(), ends=ends)
        if not self.declaration.binding:
            return replace(policy, seeds=(rollout.seed,) if seeds else ())
        if self._is_vllm:
            return replace(policy, banned=(*self._placeholders, *self._padding[:MAX_BIASES]))
        return replace(policy, sampling={}, seeds=())

    def probe(self) -> dict[str, Any]:
        """Return the sampling settings of a one-token test request, which fails if all training rollouts would."""
        sampling = {"max_tokens": 1, "logprobs": True}
        if self._rollout.get("topk_log_probs"):
            sampling |= {name: self._rollout.get(name) for name in ("topk_log_probs", "temperature", "top_p", "top_k")}
        return sampling

    def differences(self, *, is_async: bool) -> Iterator[str]:
        """Yield each way in which this job's samples can differ from those of verl's own engines."""
        rollout, model = self._rollout, self._model
        if not self.declaration.binding:
            yield from (f"{each}; set {OPT_IN}" for each in self._without_binding())
        elif (extra := len(self._placeholders) + len(self._padding) - MAX_BIASES) > 0:
            yield f"the hosts can sample {extra} padding rows of the embedding, as a request bans {MAX_BIASES} at most"
        if self._lost_quantization:
            yield f"the hosts do not apply {self._lost_quantization}; set quantize_like"
        if has_lora(model) and not model.lora.get("merge", False) and self._options.adapter is None:
            yield "LoRA is merged into the weights and rounded with them; set engine_kwargs.patchswarm.adapter"
        if rollout.router_config_path:
            yield "patchswarm's router picks the host, so rollout.router_config_path is not used"
        if rollout.limit_images:
            yield "each host limits the images of a prompt by its own flags, not by rollout.limit_images"
        if rollout.mtp and rollout.mtp.get("enable") and rollout.mtp.get("enable_rollout"):
            yield "each host decodes speculatively only by its own flags, not by model.mtp.enable_rollout"
        ends = getattr(model.generation_config, "eos_token_id", None)
        is_end = model.tokenizer.eos_token_id in (ends if isinstance(ends, list) else [ends])
        if _IS_OLDEST and not self._is_vllm and rollout.skip_tokenizer_init and not is_end:
            yield "the hosts also stop at the tokenizer's end token, as with rollout.skip_tokenizer_init=False"
        if is_async:
            yield "a turn keeps its KV cache through an update, unless the hosts have --commit-mode quiesce"
        if (is_async or self._options.max_lag) and rollout.enable_rollout_routing_replay:
            yield "earlier turns keep the routed experts of the weights that generated them"

    def _without_binding(self) -> Iterator[str]:
        if self._is_vllm and (count := len(self._padding) + len(self._placeholders)):
            yield f"the hosts can sample {count} padding rows and placeholder tokens"
        if not (self._is_vllm or _IS_OLDEST):
            return
        if not self._is_vllm and self._sampling != {"repetition_penalty": 1, "ignore_eos": False}:
            yield "SGLang gets rollout.ignore_eos and rollout.repetition_penalty"
        if self._rollout.full_determinism:
            yield "all requests have one seed, so the samples of a prompt are equal"
