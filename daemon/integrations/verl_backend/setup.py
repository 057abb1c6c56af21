"""Translate verl's configuration into the settings of engines and requests, and list what still differs from verl."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from verl.utils.tokenizer.tokenizer import get_processor_token_id
from verl.workers.rollout.utils import get_max_position_embeddings, get_vision_placeholder_token_ids

from ...client.client import Client
from ...errors import BadInputError
from ...ipc.engine_settings import Declaration
from ...trainer.publisher import Publisher, declarer_of
from ..host_settings import declare
from .generator import MAX_BIASES, Policy
from .options import OPT_IN, Options

_SGLANG_MARGIN: Final = 8
"""SGLang refuses a prompt within a few tokens of its context, which verl leaves at the model's."""


class Setup:
    """One job's settings, from verl's RolloutConfig and HFModelConfig. Raises BadInputError.

    Whatever would change the samples of a released script needs a binding declaration.
    """

    def __init__(self, rollout: Any, model: Any, options: Options) -> None:
        self._rollout, self._model, self._options = rollout, model, options
        self._is_vllm = options.engine == "vllm"
        self._context = rollout.max_model_len or get_max_position_embeddings(model.hf_config)
        rows = getattr(model.hf_config.get_text_config(), "vocab_size", 0)
        self._padding = range(len(model.tokenizer), rows) if self._is_vllm else range(0)
        self._placeholders = tuple(get_vision_placeholder_token_ids(model.processor))
        self._sampling = {"repetition_penalty": rollout.repetition_penalty, "ignore_eos": rollout.ignore_eos}
        self._loses_quantization = rollout.quantization and not (options.quantize_like or options.fp8_block)
        self.declaration = self._declared()
        if self._loses_quantization and self.declaration.binding:
            raise BadInputError(
                f"the hosts do not apply rollout.quantization={rollout.quantization}",
                remedy="set quantize_like or fp8_block in engine_kwargs.patchswarm",
            )

    def _declared(self) -> Declaration:
        rollout, options = self._rollout, self._options
        settings = {"dtype": rollout.dtype, "routed_experts": rollout.enable_rollout_routing_replay or None}
        if self._is_vllm:
            settings |= {"logprobs_mode": rollout.logprobs_mode, "deterministic": rollout.full_determinism or None}
            settings["max_model_len"] = self._context
        else:
            context = min(self._context + _SGLANG_MARGIN, get_max_position_embeddings(self._model.hf_config))
            # verl sends SGLang no seeds, so a deterministic host would return equal samples for a prompt.
            settings |= {"logprobs_mode": "processed_logprobs", "max_model_len": context, "deterministic": False}
        given: Mapping[str, Any] = rollout.engine_kwargs.get(options.engine) or {}
        given = {"trust_remote_code": self._model.trust_remote_code, **given}
        publisher = Publisher(options.stream, client=Client(options.socket))
        declare(publisher, options.engine_settings, settings, engine=options.engine, engine_kwargs=given)
        return declarer_of(publisher).declaration or Declaration()

    def policy(self, ranks: Sequence[int], *, is_async: bool = False) -> Policy:
        """Return what verl's servers with these replica ranks would add to each request. Raises BadInputError."""
        rollout, routing, text = self._rollout, None, self._model.hf_config.get_text_config()
        if rollout.enable_rollout_routing_replay:
            if not getattr(text, "num_experts_per_tok", None):
                raise BadInputError("enable_rollout_routing_replay needs a model with num_experts_per_tok: turn it off")
            routing = text.num_hidden_layers, text.num_experts_per_tok
        lengths = rollout.prompt_length, rollout.response_length, self._context
        vision = get_processor_token_id(self._model.processor, "image"), self._placeholders
        seeds = tuple(rollout.seed + rank for rank in ranks) if rollout.full_determinism else ()
        policy = Policy(*lengths, self._sampling, routing, *vision, seeds=seeds, is_async=is_async)
        if not self.declaration.binding:
            return replace(policy, seeds=(rollout.seed,) if seeds else ())
        if self._is_vllm:
            return replace(policy, banned=(*self._placeholders, *self._padding[:MAX_BIASES]))
        return replace(policy, sampling={}, seeds=())

    def differences(self, *, is_async: bool) -> Iterator[str]:
        """Yield each way in which this job's samples can differ from those of verl's own engines."""
        rollout, model = self._rollout, self._model
        if not self.declaration.binding:
            yield from (f"{each}; set {OPT_IN}" for each in self._without_binding())
        elif (extra := len(self._placeholders) + len(self._padding) - MAX_BIASES) > 0:
            yield f"the hosts can sample {extra} padding rows of the embedding, as a request bans {MAX_BIASES} at most"
        if self._loses_quantization:
            yield f"the hosts do not apply rollout.quantization={rollout.quantization}; set quantize_like"
        if (model.lora_rank > 0 or model.lora.get("rank", 0) > 0) and not model.lora.get("merge", False):
            yield "LoRA is merged into the weights and rounded with them, as with model.lora.merge=True"
        ends = getattr(model.generation_config, "eos_token_id", None)
        is_end = model.tokenizer.eos_token_id in (ends if isinstance(ends, list) else [ends])
        if not self._is_vllm and rollout.skip_tokenizer_init and not is_end:
            yield "the hosts also stop at the tokenizer's end token, as with rollout.skip_tokenizer_init=False"
        if is_async:
            yield "a turn keeps its KV cache through an update, unless the hosts have --commit-mode quiesce"
        if (is_async or self._options.max_lag) and rollout.enable_rollout_routing_replay:
            yield "earlier turns keep the routed experts of the weights that generated them"

    def _without_binding(self) -> Iterator[str]:
        if self._is_vllm and (count := len(self._padding) + len(self._placeholders)):
            yield f"the hosts can sample {count} padding rows and placeholder tokens"
        if not self._is_vllm and self._sampling != {"repetition_penalty": 1, "ignore_eos": False}:
            yield "SGLang gets rollout.ignore_eos and rollout.repetition_penalty"
        if self._rollout.full_determinism:
            yield "all requests have one seed, so the samples of a prompt are equal"
