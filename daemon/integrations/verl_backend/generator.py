"""Generate one turn on the fleet, and label it with verl's steps."""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from ...errors import BadInputError
from ..endpoint import Answer, Endpoint, RolloutError
from .engines import Request, SglangResponse, Tokens, VllmResponse
from .options import Options

_SESSIONS: Final = 100_000
_ABORTS: Final = 10


class Steps(Protocol):
    """The reading side of a `Ledger`."""

    def oldest_version(self) -> Awaitable[int]:
        """See `Ledger.oldest_version`."""

    def step_of(self, version: int) -> Awaitable[int | None]:
        """See `Ledger.step_of`."""


@dataclass(frozen=True)
class Policy:
    """What verl's rollout and model configurations say about every request.

    `sampling` holds defaults. `routing` is (layers, experts per token) if the routed experts are wanted.
    """

    prompt_length: int
    response_length: int
    max_model_len: int
    sampling: Mapping[str, Any]
    routing: tuple[int, int] | None = None


class Generator:
    """Serves the agent loops of one process. All turns of a trajectory come from one process."""

    def __init__(self, options: Options, policy: Policy, steps: Steps) -> None:
        self._options = options
        self._policy = policy
        self._ledger = steps
        self._endpoint = Endpoint.of(options.endpoint, None, options.ca_file, options.timeout_s)
        self._steps: dict[int, int] = {}
        self._reached: OrderedDict[str, int] = OrderedDict()
        # Ray limits an actor's concurrent calls, so waiting calls could shut out the call that they wait for.
        self._asking_oldest, self._asking_step = asyncio.Lock(), asyncio.Lock()

    async def generate(self, session: str, prompt_ids: list[int], sampling: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fields of verl's TokenOutput. Raises RolloutError or BadInputError."""
        request = self._request(prompt_ids, sampling)
        async with self._asking_oldest:
            oldest = await self._ledger.oldest_version()
        # verl takes a trajectory's range of steps from its first and last turn, so versions must not go back.
        oldest = max(oldest, self._reached.get(session, oldest))
        answer, tokens = await self._complete(session, request, oldest)
        answer.turn(len(tokens.token_ids), oldest, answer.end)
        first, last = await self._step_of(answer.start), await self._step_of(answer.end)
        self._reached[session] = answer.end
        self._reached.move_to_end(session)
        if len(self._reached) > _SESSIONS:
            self._reached.popitem(last=False)
        return {
            "token_ids": tokens.token_ids,
            "log_probs": tokens.log_probs if request.logprobs else None,
            "routed_experts": tokens.routed_experts if request.routed_experts else None,
            "stop_reason": "completed",
            "extra_fields": {
                "global_steps": last,
                "min_global_steps": first,
                "max_global_steps": last,
                "num_cached_tokens": tokens.cached_tokens,
                "weight_version": answer.start,
                "weight_version_end": answer.end,
                "gateway": answer.gateway,
            },
        }

    def _request(self, prompt_ids: list[int], given: Mapping[str, Any]) -> Request:
        policy, sampling = self._policy, {**self._policy.sampling, **given}
        if sampling.get("prompt_logprobs") is not None or sampling.get("n", 1) != 1:
            raise BadInputError("the patchswarm rollout returns one sample and no prompt logprobs: remove that option")
        room = policy.max_model_len - len(prompt_ids) - (self._options.engine == "sglang")
        if room < 1:
            raise BadInputError(
                f"a prompt of {len(prompt_ids)} tokens fills the context of {policy.max_model_len}",
                remedy="lower data.max_prompt_length or raise rollout.max_model_len",
            )
        limits = [sampling.pop(name) for name in ("max_tokens", "max_new_tokens") if name in sampling]
        budget = policy.response_length + min(0, policy.prompt_length - len(prompt_ids))
        limit = next((each for each in limits if each is not None), budget)
        logprobs = bool(sampling.pop("logprobs", False))
        # vLLM hosts start from the same seed, and would repeat each other's samples.
        seed = secrets.randbits(63)
        return Request(prompt_ids, sampling, max(1, min(limit, room)), seed, logprobs, policy.routing is not None)

    async def _complete(self, session: str, request: Request, oldest: int) -> tuple[Answer[Any], Tokens]:
        kind: type[VllmResponse | SglangResponse] = VllmResponse if self._options.engine == "vllm" else SglangResponse
        body = kind.body(request) | {"weight_version": {"min_version": oldest}}
        body |= {"model": self._options.model} if self._options.model else {}
        async with self._endpoint.connect() as connection:
            for _ in range(_ABORTS):
                answer = await connection.generate(kind.PATH, lambda: body, kind, session)
                tokens = answer.body.tokens(self._policy.routing or (1, 1))
                if not tokens.aborted:
                    break
            else:
                raise RolloutError(f"{answer.gateway} aborted a request {_ABORTS} times", remedy="see the engine's log")
        if request.logprobs and len(tokens.log_probs or ()) != len(tokens.token_ids):
            raise RolloutError(
                f"{answer.gateway} did not return a logprob for each token", remedy="see the engine's log"
            )
        if request.routed_experts and tokens.routed_experts is None:
            raise RolloutError(
                f"{answer.gateway} returned no routed experts",
                remedy="start every engine with --enable-return-routed-experts",
            )
        return answer, tokens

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
