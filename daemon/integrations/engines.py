"""Translate token-in, token-out requests to the HTTP APIs of vLLM and SGLang."""

from __future__ import annotations

import base64
import io
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import msgspec
import numpy as np

Experts = np.ndarray[Any, Any]


@dataclass(frozen=True)
class Request:
    """One turn. `sampling` has the names of vLLM's SamplingParams, without the token limit and `logprobs`.

    `routing` is (layers, experts per token) if routed experts are wanted, for the tokens from `experts_start` on.
    """

    prompt_ids: list[int]
    sampling: Mapping[str, Any]
    max_tokens: int
    seed: int
    logprobs: bool
    routing: tuple[int, int] | None = None
    experts_start: int = 0


@dataclass(frozen=True)
class Tokens:
    """What an engine generated. `routed_experts` has the shape [tokens, layers, experts per token].

    It has no row for the last token, which the model has not read.
    """

    token_ids: list[int]
    log_probs: list[float] | None
    routed_experts: Experts | None
    cached_tokens: int | None
    finish_reason: str | None
    text: str | None


class _VllmLogprobs(msgspec.Struct):
    token_logprobs: list[float]


class _VllmChoice(msgspec.Struct):
    token_ids: list[int]
    text: str | None = None
    finish_reason: str | None = None
    logprobs: _VllmLogprobs | None = None
    routed_experts: str | None = None


class _VllmDetails(msgspec.Struct):
    cached_tokens: int | None = None


class _VllmUsage(msgspec.Struct):
    prompt_tokens_details: _VllmDetails | None = None


class VllmResponse(msgspec.Struct):
    """The answer of vLLM's /v1/completions."""

    PATH: ClassVar[str] = "/v1/completions"
    UNCHECKED: ClassVar[int] = 0

    choices: tuple[_VllmChoice]
    usage: _VllmUsage | None = None

    @staticmethod
    def body(request: Request) -> dict[str, Any]:
        """Return the request's JSON. A setting that is left out would come from the model's generation_config.json."""
        return {
            "temperature": 1.0,
            "top_p": 1.0,
            "top_k": -1,
            "min_p": 0.0,
            "seed": request.seed,
            **request.sampling,
            "prompt": request.prompt_ids,
            "max_tokens": request.max_tokens,
            "logprobs": 0 if request.logprobs else None,
            "return_token_ids": True,
            **({"routed_experts_prompt_start": request.experts_start} if request.experts_start else {}),
        }

    def tokens(self, _routing: tuple[int, int]) -> Tokens:
        """Decode the answer."""
        (choice,), details = self.choices, self.usage.prompt_tokens_details if self.usage else None
        experts = choice.routed_experts
        return Tokens(
            choice.token_ids,
            choice.logprobs.token_logprobs if choice.logprobs else None,
            np.load(io.BytesIO(base64.b64decode(experts)), allow_pickle=False) if experts else None,
            details.cached_tokens if details else None,
            choice.finish_reason,
            choice.text,
        )


class _SglangReason(msgspec.Struct):
    type: str


class _SglangMeta(msgspec.Struct):
    finish_reason: _SglangReason | None = None
    output_token_logprobs: list[tuple[float, int, Any]] | None = None
    routed_experts: str | None = None
    cached_tokens: int | None = None


class SglangResponse(msgspec.Struct):
    """The answer of SGLang's /generate."""

    PATH: ClassVar[str] = "/generate"
    UNCHECKED: ClassVar[int] = 16
    """How many tokens at the end of an aborted answer may follow an end token.

    SGLang does not look for one in the step that aborts, and a step of speculative decoding adds several tokens.
    """

    meta_info: _SglangMeta
    output_ids: list[int] = []
    text: str | None = None

    @staticmethod
    def body(request: Request) -> dict[str, Any]:
        """Return the request's JSON."""
        sampling = {"sampling_seed" if name == "seed" else name: value for name, value in request.sampling.items()}
        return {
            "input_ids": request.prompt_ids,
            "sampling_params": sampling | {"max_new_tokens": request.max_tokens},
            "return_logprob": request.logprobs,
            "return_routed_experts": request.routing is not None,
            **({"routed_experts_start_len": request.experts_start} if request.experts_start else {}),
        }

    def tokens(self, routing: tuple[int, int]) -> Tokens:
        """Decode the answer. SGLang sends the experts without a shape; `routing` is (layers, experts per token)."""
        meta, experts = self.meta_info, None
        if meta.routed_experts:
            experts = np.frombuffer(bytearray(base64.b64decode(meta.routed_experts)), np.int32).reshape(-1, *routing)
        return Tokens(
            self.output_ids,
            None if meta.output_token_logprobs is None else [each[0] for each in meta.output_token_logprobs],
            experts,
            meta.cached_tokens,
            meta.finish_reason.type if meta.finish_reason else None,
            self.text,
        )
