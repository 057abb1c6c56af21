"""Translate token-in, token-out requests to the HTTP APIs of vLLM and SGLang."""

from __future__ import annotations

import base64
import io
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from typing import Any, ClassVar, Final

import msgspec
import numpy as np

from ..errors import BadInputError

Experts = np.ndarray[Any, Any]

_VLLM_DEFAULTS: Final = {
    "temperature": 1.0,
    "top_p": 1.0,
    "top_k": -1,
    "min_p": 0.0,
    "skip_special_tokens": True,
    "repetition_penalty": 1.0,
    "presence_penalty": 0.0,
    "frequency_penalty": 0.0,
}
"""The defaults of SamplingParams that /v1/completions would replace by those of the model's generation_config.json."""
_COMMON_FIELDS: Final = """
    n temperature top_p top_k min_p presence_penalty frequency_penalty repetition_penalty repetition_detection seed stop
    stop_token_ids ignore_eos max_tokens min_tokens logprobs prompt_logprobs logprob_token_ids skip_special_tokens
    spaces_between_special_tokens include_stop_str_in_output structured_outputs logit_bias allowed_token_ids bad_words
    thinking_token_budget watermarking stream_interval routed_experts_prompt_start cache_salt
"""
"""The settings that both of vLLM's routes apply. A route ignores those that it does not know."""
_COMPLETION_FIELDS: Final = """
    vllm_xargs response_format truncate_prompt_tokens use_beam_search echo suffix prompt_embeds model
"""
"""The other fields of CompletionRequest, which /v1/completions takes."""
_TOKENS_FIELDS: Final = "extra_args prompt_logprob_token_ids prompt_logprob_start trace_decode_token_ids"
"""The other fields of SamplingParams, which /inference/v1/generate takes."""
_HARMLESS_FIELDS: Final = """
    detokenize flat_logprobs output_kind output_text_buffer_length skip_clone skip_reading_prefix_cache
    add_special_tokens length_penalty truncation_side priority user request_id session_id stream_options mm_payload
    kv_transfer_params ec_transfer_params return_token_ids return_tokens_as_token_ids return_token_offsets
    return_weight_versions return_mm_kwargs
"""
"""Fields of either class that by themselves change no sample of a prompt of tokens, so a route may ignore them."""
_NEUTRAL: Final = {
    "use_beam_search": False,
    "best_of": 1,
    "echo": False,
    "stream": False,
    "response_format": {"type": "text"},
}
"""Values that leave a setting without effect."""
_VLLM_MINUS_INF: Final = -9999.0
"""What vLLM writes for the logprob of a token that it cannot sample, since JSON has no infinity."""


@dataclass(frozen=True)
class Images:
    """A prompt's images as data URLs. In the prompt, each is a run of `token_id`, as the model reads it."""

    urls: tuple[str, ...]
    token_id: int
    processor_kwargs: Mapping[str, Any]

    def collapsed(self, ids: list[int]) -> list[int]:
        """Return the prompt with one token for each image, which the engines expand again."""
        return [each for before, each in itertools.pairwise([-1, *ids]) if not before == each == self.token_id]


@dataclass(frozen=True)
class Request:
    """One turn. `sampling` has the names of vLLM's SamplingParams, without the token limit and `logprobs`.

    `routing` is (layers, experts per token) if routed experts are wanted, for the tokens from `experts_start` on.
    Without `max_tokens`, the turn may fill the context. `top_logprobs` is how many of the likeliest tokens are wanted
    at each position. It needs `logprobs`.
    """

    prompt_ids: list[int]
    sampling: Mapping[str, Any]
    max_tokens: int | None
    seed: int
    logprobs: bool
    routing: tuple[int, int] | None = None
    experts_start: int = 0
    images: Images | None = None
    top_logprobs: int = 0


@dataclass(frozen=True)
class TopLogprobs:
    """The k likeliest tokens at each position, likeliest first.

    `ids` is int32 and `log_probs` float32, both [tokens, k]. A token that top-k, top-p or min-p removed has -inf.
    """

    ids: np.ndarray[Any, Any]
    log_probs: np.ndarray[Any, Any]

    def first(self, count: int) -> TopLogprobs:
        """Return the first `count` positions."""
        return TopLogprobs(self.ids[:count], self.log_probs[:count])

    @staticmethod
    def joined(parts: Sequence[TopLogprobs]) -> TopLogprobs:
        """Concatenate the parts of a turn."""
        return TopLogprobs(
            np.concatenate([each.ids for each in parts]), np.concatenate([each.log_probs for each in parts])
        )


def _top_logprobs(
    rows: Sequence[msgspec.Raw], k: int, decode: Callable[[msgspec.Raw], list[tuple[int, float]]]
) -> TopLogprobs | None:
    """Return None unless every row has k tokens. A turn has millions, so only one row is decoded at a time."""
    top = TopLogprobs(np.empty((len(rows), k), np.int32), np.empty((len(rows), k), np.float32))
    for position, row in enumerate(rows):
        try:
            pairs = decode(row)
        except msgspec.DecodeError:
            return None
        if len(pairs) != k:
            return None
        top.ids[position], top.log_probs[position] = zip(*sorted(pairs, key=lambda pair: -pair[1]), strict=True)
    return top


@dataclass(frozen=True)
class Tokens:
    """An engine's output. `routed_experts` has the shape [tokens, layers, experts per token].

    It has no row for the last token, which the model has not read.
    """

    token_ids: list[int]
    log_probs: list[float] | None
    routed_experts: Experts | None
    cached_tokens: int | None
    finish_reason: str | None
    text: str | None
    prompt_tokens: int | None = None
    top_logprobs: TopLogprobs | None = None


def _vllm_sampling(request: Request) -> dict[str, Any]:
    """Return the fields of SamplingParams as JSON. Some, such as `structured_outputs`, are dataclasses."""
    given = {name: value for name, value in request.sampling.items() if value is not None}
    return {
        **_VLLM_DEFAULTS,
        "seed": request.seed,
        **{name: msgspec.to_builtins(value) if is_dataclass(value) else value for name, value in given.items()},
        "max_tokens": request.max_tokens,
        "logprobs": request.top_logprobs if request.logprobs else None,
        **({"routed_experts_prompt_start": request.experts_start} if request.experts_start else {}),
    }


def _refuse_ignored(sampling: Mapping[str, Any], fields: str, remedy: str) -> None:
    """Raise BadInputError for a setting that a route with these `fields` of its own would ignore."""
    unknown = sampling.keys() - f"{_COMMON_FIELDS} {_HARMLESS_FIELDS} {fields}".split()
    if lost := sorted(name for name in unknown if name not in _NEUTRAL or sampling[name] != _NEUTRAL[name]):
        raise BadInputError(f"the hosts would ignore the sampling setting {', '.join(lost)}", remedy=remedy)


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
    prompt_tokens: int | None = None
    prompt_tokens_details: _VllmDetails | None = None


class VllmResponse(msgspec.Struct):
    """The answer of vLLM's /v1/completions."""

    PATH: ClassVar[str] = "/v1/completions"
    UNCHECKED: ClassVar[int] = 0

    choices: tuple[_VllmChoice]
    usage: _VllmUsage | None = None

    @staticmethod
    def body(request: Request) -> dict[str, Any]:
        """Return the request's JSON. Raises BadInputError for a sampling setting that the route would ignore."""
        sampling = {
            "vllm_xargs" if name == "extra_args" else name: each for name, each in _vllm_sampling(request).items()
        }
        _refuse_ignored(sampling, _COMPLETION_FIELDS, "remove it, or upgrade patchswarm")
        return sampling | {"prompt": request.prompt_ids, "return_token_ids": True}

    def tokens(self, _routing: tuple[int, int]) -> Tokens:
        """Decode the answer."""
        (choice,), usage = self.choices, self.usage or _VllmUsage()
        experts, details = choice.routed_experts, usage.prompt_tokens_details
        return Tokens(
            choice.token_ids,
            choice.logprobs.token_logprobs if choice.logprobs else None,
            np.load(io.BytesIO(base64.b64decode(experts)), allow_pickle=False) if experts else None,
            details.cached_tokens if details else None,
            choice.finish_reason,
            choice.text,
            usage.prompt_tokens,
        )


class _VllmCandidate(msgspec.Struct):
    token_id: int
    logprob: float


class _VllmLogprob(msgspec.Struct):
    logprob: float
    top_logprobs: msgspec.Raw = msgspec.Raw(b"[]")


class _VllmContent(msgspec.Struct):
    content: list[_VllmLogprob] | None = None

    @property
    def token_logprobs(self) -> list[float]:
        return [each.logprob for each in self.content or ()]


class _VllmTokensChoice(_VllmChoice):
    logprobs: _VllmContent | None = None  # type: ignore[assignment]


class VllmTokensResponse(VllmResponse):
    """The answer of vLLM's /inference/v1/generate. It has no text.

    No other route takes token IDs with images, or returns the top logprobs without detokenizing each candidate.
    """

    PATH: ClassVar[str] = "/inference/v1/generate"

    choices: tuple[_VllmTokensChoice]

    @staticmethod
    def body(request: Request) -> dict[str, Any]:
        """Return the request's JSON. Raises BadInputError for a sampling setting that the route would ignore."""
        sampling = _vllm_sampling(request)
        _refuse_ignored(sampling, _TOKENS_FIELDS, "with images or top logprobs, use only the fields of SamplingParams")
        body = {"token_ids": request.prompt_ids, "sampling_params": sampling}
        if "cache_salt" in sampling:  # it belongs to the request
            body["cache_salt"] = sampling.pop("cache_salt")
        if images := request.images:
            body["token_ids"] = images.collapsed(request.prompt_ids)
            body["content_parts"] = [{"type": "image_url", "url": url} for url in images.urls]
            body |= {"mm_processor_kwargs": dict(images.processor_kwargs)} if images.processor_kwargs else {}
        return body

    def top_logprobs(self, k: int) -> TopLogprobs | None:
        """Decode the k likeliest tokens of each position, or return None if the answer lacks some."""

        def decode(row: msgspec.Raw) -> list[tuple[int, float]]:
            candidates = msgspec.json.decode(row, type=list[_VllmCandidate])
            if len(candidates) == k + 1:  # the sampled token comes first, even if it is not among the k
                del candidates[0]
            return [(each.token_id, each.logprob if each.logprob > _VLLM_MINUS_INF else -np.inf) for each in candidates]

        logprobs = self.choices[0].logprobs or _VllmContent()
        return _top_logprobs([each.top_logprobs for each in logprobs.content or ()], k, decode)


class _SglangReason(msgspec.Struct):
    type: str


class _SglangMeta(msgspec.Struct):
    prompt_tokens: int | None = None
    finish_reason: _SglangReason | None = None
    output_token_logprobs: list[tuple[float, int, Any]] | None = None
    output_top_logprobs: list[msgspec.Raw] | None = None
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
        images = request.images
        return {
            "input_ids": images.collapsed(request.prompt_ids) if images else request.prompt_ids,
            **({"image_data": list(images.urls)} if images else {}),
            "sampling_params": sampling | {"max_new_tokens": request.max_tokens},
            "return_logprob": request.logprobs,
            **({"top_logprobs_num": request.top_logprobs} if request.top_logprobs else {}),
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
            meta.prompt_tokens,
        )

    def top_logprobs(self, k: int) -> TopLogprobs | None:
        """Like `VllmTokensResponse.top_logprobs`. SGLang takes them before it applies top-k, top-p and min-p."""

        def decode(row: msgspec.Raw) -> list[tuple[int, float]]:
            candidates = msgspec.json.decode(row, type=list[tuple[float | None, int, Any]])
            return [(token, -np.inf if logprob is None else logprob) for logprob, token, _ in candidates]

        return _top_logprobs(self.meta_info.output_top_logprobs or (), k, decode)
