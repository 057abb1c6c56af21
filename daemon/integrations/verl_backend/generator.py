"""Generate one turn on the fleet, and label it with verl's steps."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import io
import secrets
import weakref
from array import array
from collections import OrderedDict
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

import numpy as np

from ...errors import BadInputError
from ...trainer.sample_formats import LABELS, joined_labels
from ..completion import Completer
from ..endpoint import Endpoint, RolloutError, Turn
from ..engines import Experts, Images, Request, SglangResponse, TopLogprobs, VllmResponse
from .options import Options

_SESSIONS: Final = 100_000
_BANNED: Final = -100.0
"""The lowest logit bias that vLLM takes."""
MAX_BIASES: Final = 1024
"""The most logit biases in a request. vLLM's worker raises an error for more."""


class Steps(Protocol):
    """The reading side of a `Ledger`."""

    def oldest_version(self) -> Awaitable[int]:
        """See `Ledger.oldest_version`."""

    def step_of(self, version: int) -> Awaitable[int | None]:
        """See `Ledger.step_of`."""


@dataclass(frozen=True)
class Policy:
    """The settings from verl's rollout and model configurations that apply to every request.

    `sampling` holds defaults. `routing` is (layers, experts per token) if the routed experts are wanted.
    `placeholders` are a vision model's tokens for an image and a video. A sampled one would crash the actor.
    `banned` tokens are never sampled. `seeds` has the seed of each of verl's replicas, if requests get a fixed one.
    `is_async` stands for verl's FullyAsyncLLMServerClient, which has another budget and other stop reasons.
    `completed` are the finish reasons of vLLM that verl calls "completed". `ends` are added to the stop tokens.
    """

    prompt_length: int
    response_length: int
    max_model_len: int
    sampling: Mapping[str, Any]
    routing: tuple[int, int] | None = None
    image_token_id: int | None = None
    placeholders: tuple[int, ...] = ()
    banned: tuple[int, ...] = ()
    seeds: tuple[int, ...] = ()
    is_async: bool = False
    completed: tuple[str, ...] = ("stop", "length")
    ends: tuple[int, ...] = ()


class _Turns(list[Turn]):
    """A trajectory's turns. The list grows in place, because verl's tool loop keeps only the first turn's fields."""

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


@dataclass(frozen=True, slots=True)
class _LastTurn:
    """A trajectory's latest version, its routed experts, and a digest of the input that these belong to.

    verl does not say when a trajectory ends, so its experts and turns last only while its agent loop keeps them.
    """

    version: int
    experts: weakref.ref[Experts] | None = None
    digest: bytes = b""
    turns: weakref.ref[_Turns] | None = None

    def experts_for(self, request: Request) -> Experts | None:
        """Return the experts if the prompt continues this turn. A loop may edit its history, or reuse an ID."""
        experts = self.experts() if self.experts else None
        if experts is None or len(request.prompt_ids) <= len(experts):
            return None
        return experts if _digest(request.prompt_ids[: len(experts)], request.images) == self.digest else None


def _digest(ids: list[int], images: Images | None) -> bytes:
    """Hash tokens and the images among them. Images of one size have the same tokens."""
    urls = images.urls[: images.collapsed(ids).count(images.token_id)] if images else ()
    return hashlib.sha256(array("q", ids).tobytes() + "".join(urls).encode()).digest()


def _data_url(image: Any) -> str:
    """Encode a PIL image without loss. The engines would blend transparency and apply EXIF, unlike the actor."""
    if not hasattr(image, "convert"):
        raise BadInputError(f"an image is a {type(image).__name__}", remedy="pass PIL images in image_data")
    pixels, file = image.convert("RGB"), io.BytesIO()
    pixels.info = {}
    pixels.save(file, "PNG", compress_level=1)
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"


def _without(banned: tuple[int, ...], request: Request) -> Request:
    """Add logit biases that ban these tokens, as many as fit beside the request's own biases."""
    biases = {str(token): bias for token, bias in (request.sampling.get("logit_bias") or {}).items()}
    biases |= dict.fromkeys(map(str, banned[: max(0, MAX_BIASES - len(biases))]), _BANNED)
    return replace(request, sampling={**request.sampling, "logit_bias": biases})


def check_top_logprobs(sampling: Mapping[str, Any], engine: str) -> None:
    """Raise BadInputError if the top logprobs would not describe the distribution that the engine samples from."""
    if sampling.get("temperature") == 0 or sampling.get("logprob_token_ids") is not None:
        raise BadInputError("rollout.topk_log_probs needs a temperature above 0, and no logprob_token_ids")
    is_cut = (sampling.get("top_p") or 1) < 1 or (sampling.get("top_k") or 0) > 0 or sampling.get("min_p")
    if is_cut and engine == "sglang":
        raise BadInputError(
            "SGLang's top logprobs ignore top_p, top_k and min_p, so rollout.topk_log_probs would get wrong ones",
            remedy="set rollout.top_p=1 and rollout.top_k=-1, or use vLLM hosts",
        )


def _centering_fields(top: TopLogprobs | None) -> dict[str, Any]:
    """Return what verl's score centering reads. A row that reaches -inf lists every token that could be sampled."""
    if top is None:
        return {}
    return {
        "response_topk_ids": top.ids,
        "response_topk_log_probs": top.log_probs,
        "response_support_complete": np.isneginf(top.log_probs[:, -1]),
    }


class Generator:
    """Serves the agent loops of one process. All turns of a trajectory come from one process.

    With `same_keys`, only a job that names formats gets labels, because the hosts of an adapter's base may differ.
    """

    def __init__(self, options: Options, policy: Policy, steps: Steps, same_keys: bool = False) -> None:
        self._options = options
        self._policy = policy
        self._ledger = steps
        self.endpoint = Endpoint.of(options.endpoint, None, options.ca_file, options.timeout_s)
        self._completer = Completer(
            self.endpoint, VllmResponse if options.engine == "vllm" else SglangResponse, options.model
        )
        self._steps: dict[int, int] = {}
        self._has_seen_images = False
        self._has_formats = bool(options.formats)
        self._same_keys = same_keys
        self._turns: OrderedDict[str, _LastTurn] = OrderedDict()
        # Ray limits an actor's concurrent calls, so waiting calls could shut out the call that they wait for.
        self._asking_oldest, self._asking_step = asyncio.Lock(), asyncio.Lock()

    async def generate(
        self, session: str, prompt_ids: list[int], sampling: Mapping[str, Any], **media: Any
    ) -> dict[str, Any]:
        """Return the fields of verl's TokenOutput. Raises RolloutError or BadInputError.

        `media` are the other arguments of verl's `generate`. `image_data` has the images of all turns so far.
        """
        policy = self._policy
        request, limit = self._request(session, prompt_ids, sampling)
        for name in ("video_data", "audio_data", "mm_processor_output"):
            if media.get(name) is not None and len(media[name]):
                raise BadInputError(f"the patchswarm rollout takes text and images, but no video or audio: got {name}")
        if (images := media.get("image_data")) is not None:
            images = images if isinstance(images, list | tuple) else [images]
            request = await self._with_images(request, images, media.get("mm_processor_kwargs") or {})
        # A released job with only text may use speculative decoding, which refused biases.
        if banned := policy.banned or policy.placeholders * self._has_seen_images:
            request = _without(banned, request)
        async with self._asking_oldest:
            oldest = await self._ledger.oldest_version()
        # verl takes a trajectory's range of steps from its first and last turn, so versions must not go back.
        before = self._turns.get(session, _LastTurn(oldest))
        oldest = max(oldest, before.version)
        answer = await self._completer.complete(session, request, oldest, before.experts_for(request))
        tokens, turn = answer.body, _LastTurn(answer.end)
        if tokens.routed_experts is not None:
            digest = _digest((prompt_ids + tokens.token_ids)[:-1], request.images)
            turn = _LastTurn(answer.end, weakref.ref(tokens.routed_experts), digest)
        labels: dict[str, Any] = {}
        turns = before.turns() if before.turns else None
        if self._has_formats or ((turns or answer.origin) and not self._same_keys):
            turns = turns or _Turns()
            turns.append(answer.turn(len(tokens.token_ids), answer.start, answer.end))
            turn = replace(turn, turns=weakref.ref(turns))
            # verl cannot join its workers' batches unless all have the same keys, and a host may name neither label.
            labels = {**dict.fromkeys(LABELS), **joined_labels(turns), "fleet_turns": turns}
        first, last = await self._step_of(answer.start), await self._step_of(answer.end)
        self._turns[session] = turn
        self._turns.move_to_end(session)
        if len(self._turns) > _SESSIONS:
            self._turns.popitem(last=False)
        reason = tokens.finish_reason
        if policy.is_async and len(tokens.token_ids) >= limit:
            reason = "length"
        elif self._options.engine == "vllm" and reason in policy.completed:
            reason = "completed"
        return {
            "token_ids": tokens.token_ids,
            "log_probs": (tokens.log_probs or []) if policy.is_async else tokens.log_probs,
            "routed_experts": tokens.routed_experts,
            "stop_reason": reason,
            "num_preempted": 0 if policy.is_async else None,
            "extra_fields": {
                "global_steps": last,
                "min_global_steps": first,
                "max_global_steps": last,
                "num_cached_tokens": tokens.cached_tokens,
                "weight_version": answer.start,
                "weight_version_end": answer.end,
                "gateway": answer.gateway,
                **labels,
                **_centering_fields(tokens.top_logprobs),
            },
        }

    def _request(self, session: str, prompt_ids: list[int], given: Mapping[str, Any]) -> tuple[Request, int]:
        """Return the request, and its token limit before it was capped at the context length."""
        policy, sampling = self._policy, {**self._policy.sampling, **given}
        if sampling.get("prompt_logprobs") is not None or sampling.get("n", 1) != 1:
            raise BadInputError("the patchswarm rollout returns one sample and no prompt logprobs: remove that option")
        if (room := policy.max_model_len - len(prompt_ids)) < 1:
            raise BadInputError(
                f"a prompt of {len(prompt_ids)} tokens fills the context of {policy.max_model_len}",
                remedy="lower data.max_prompt_length or raise rollout.max_model_len",
            )
        limits = [sampling.pop(name) for name in ("max_tokens", "max_new_tokens") if name in sampling]
        budget = policy.response_length + (0 if policy.is_async else min(0, policy.prompt_length - len(prompt_ids)))
        limit = next((each for each in limits if each is not None), budget)
        logprobs = bool(sampling.pop("logprobs", False))
        if top := (sampling.pop("topk_log_probs", 0) or 0) * logprobs:
            check_top_logprobs(sampling, self._options.engine)
        if policy.ends and not sampling.get("ignore_eos"):
            sampling["stop_token_ids"] = list(dict.fromkeys([*(sampling.get("stop_token_ids") or ()), *policy.ends]))
        if policy.seeds:  # verl's balancer picks the replica in this way
            sampling.setdefault("seed", policy.seeds[hash(session) % len(policy.seeds)])
        fitting = max(1, min(limit, room)) if self._options.engine == "vllm" else max(0, min(limit, room - 1))
        # vLLM hosts start from the same seed, and would repeat each other's samples.
        seed = secrets.randbits(63)
        routing = policy.routing if fitting else None
        return Request(prompt_ids, sampling, fitting, seed, logprobs, routing, top_logprobs=top), limit

    async def _with_images(self, request: Request, given: Sequence[Any], kwargs: Mapping[str, Any]) -> Request:
        if not given:
            return request
        if (token_id := self._policy.image_token_id) is None:
            raise BadInputError("a prompt has images, but verl found no image processor for the model")
        if kwargs and self._options.engine == "sglang":
            raise BadInputError(
                "SGLang would ignore data.mm_processor_kwargs",
                remedy="move these settings into the model's preprocessor_config.json",
            )
        images = Images(await asyncio.to_thread(tuple, map(_data_url, given)), token_id, kwargs)
        if (places := images.collapsed(request.prompt_ids).count(token_id)) != len(given):
            raise BadInputError(
                f"a prompt has {places} image placeholders, but {len(given)} images",
                remedy="pass the images of all turns, and do not truncate the prompt",
            )
        self._has_seen_images = True
        return replace(request, images=images)

    async def _step_of(self, version: int) -> int:
        if version not in self._steps:
            async with self._asking_step:
                step = self._steps[version] if version in self._steps else await self._ledger.step_of(version)
                if step is None:
                    raise RolloutError(
                        f"a rollout used version {version} of {self._options.stream!r}, which this job did not publish",
                        remedy="check that the endpoint serves this stream, and that nobody else publishes to it",
                    )
                self._steps[version] = step
        return self._steps[version]
