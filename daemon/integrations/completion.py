"""Complete one turn on the fleet. If its host is preempted, another continues from the tokens so far."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np

from ..trainer.sample_formats import joined_labels
from .endpoint import Answer, Endpoint, RolloutError
from .engines import Experts, Request, SglangResponse, Tokens, TopLogprobs, VllmResponse, VllmTokensResponse

_ABORTS: Final = 10
_MINIMA: Final = ("min_tokens", "min_new_tokens")
_STATELESS: Final = frozenset(
    {"temperature", "top_p", "top_k", "min_p", "logit_bias", "ignore_eos", "stop_token_ids"}
    | {"skip_special_tokens", "include_stop_str_in_output"}
)
"""Sampling settings that act the same when generated tokens have become part of the prompt."""
_NEUTRAL: Final = {"repetition_penalty": 1, "presence_penalty": 0, "frequency_penalty": 0, "stop": [], "n": 1}


@dataclass(frozen=True)
class Completer:
    """Sends turns to an endpoint whose engines answer with `kind`. `model` is the served name, if one is needed."""

    endpoint: Endpoint
    kind: type[VllmResponse | SglangResponse]
    model: str | None = None
    _warned: set[str] = field(default_factory=set, init=False, compare=False)

    def warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning, unless one with this format has been logged."""
        if message not in self._warned:
            self._warned.add(message)
            logging.getLogger("patchswarm").warning(message, *arguments)

    async def complete(
        self,
        session: str,
        request: Request,
        oldest: int,
        experts: Experts | None = None,
        demand: Mapping[str, Any] | None = None,
    ) -> Answer[Tokens]:
        """Return a finished turn from version `oldest` or later ones. Raises RolloutError.

        The answer has the routed experts from `request.experts_start` on. `experts` are the first of these, if they are
        known, and the engines are asked only for the rest. The answer's text is None if the turn was continued, because
        a part can end inside a character. `demand` is the result of `demanded`.
        """
        parts: list[Answer[Tokens]] = []
        aborts, first = 0, request.experts_start
        while True:
            request = replace(request, experts_start=first + (0 if experts is None else len(experts)))
            constraint = {"min_version": parts[-1].end if parts else oldest, **(demand or {})}
            prefer = parts[-1].origin.get("weight_format") if parts else None
            answer = await self._ask(session, request, constraint, prefer)
            tokens = answer.body
            if not answer.is_partial:
                return _joined([*parts, answer], request, _all_experts(request, answer, experts))
            # The last token always comes from an answer that says why the turn ended.
            count = len(tokens.token_ids)
            kept = min(count - self.kind.UNCHECKED, (request.max_tokens or count) - 1)
            if kept <= 0 or _lacks_logprobs(request, tokens) or _lacks_top_logprobs(request, tokens):
                if (aborts := aborts + 1) == _ABORTS:
                    problem = f"{answer.gateway} aborted a request {_ABORTS} times"
                    raise RolloutError(problem, remedy="see the engine's log")
                continue
            if (found := _all_experts(request, answer, experts)) is not None:
                experts = found[: len(request.prompt_ids) + kept - 1 - first]
            tokens = replace(tokens, token_ids=tokens.token_ids[:kept], log_probs=(tokens.log_probs or [])[:kept])
            tokens = replace(tokens, top_logprobs=tokens.top_logprobs and tokens.top_logprobs.first(kept))
            parts.append(replace(answer, body=tokens))
            request, aborts = _continued(request, tokens.token_ids), 0

    async def _ask(
        self, session: str, request: Request, constraint: Mapping[str, Any], prefer: str | None
    ) -> Answer[Tokens]:
        k = request.top_logprobs
        kind = VllmTokensResponse if (request.images or k) and self.kind is VllmResponse else self.kind
        body = kind.body(request) | {"weight_version": constraint}
        body |= {"model": self.model} if self.model else {}
        async with self.endpoint.connect() as connection:
            partial = _can_continue(request.sampling)
            answer = await connection.generate(kind.PATH, lambda: body, kind, session, partial=partial, prefer=prefer)
        tokens = answer.body.tokens(request.routing or (1, 1))
        answer.turn(len(tokens.token_ids), constraint["min_version"], answer.end)
        if _lacks_logprobs(request, tokens) and not answer.is_partial:
            raise RolloutError(
                f"{answer.gateway} did not return a logprob for each token", remedy="see the engine's log"
            )
        if k and isinstance(answer.body, VllmTokensResponse | SglangResponse):
            tokens = replace(tokens, top_logprobs=await asyncio.to_thread(answer.body.top_logprobs, k))
        if _lacks_top_logprobs(request, tokens) and not answer.is_partial:
            raise RolloutError(
                f"{answer.gateway} did not return the top {k} logprobs of each token",
                remedy="use the tested engine release, and see the engine's log",
            )
        if request.images and not answer.is_partial and tokens.prompt_tokens != len(request.prompt_ids):
            raise RolloutError(
                f"{answer.gateway} made {tokens.prompt_tokens} tokens of a prompt with images, and the trainer made "
                f"{len(request.prompt_ids)}",
                remedy="give the engines the trainer's image processor settings, and use the tested engine release",
            )
        if tokens.finish_reason == "length" and len(tokens.token_ids) < (request.max_tokens or 0):
            self.warn_once(
                "%s cut a turn short at %d tokens with its prompt: check the engine's context length",
                answer.gateway,
                len(request.prompt_ids) + len(tokens.token_ids),
            )
        return Answer(tokens, answer.start, answer.end, answer.gateway, answer.is_partial, answer.origin)


def _lacks_logprobs(request: Request, tokens: Tokens) -> bool:
    """Return whether requested logprobs are missing. A request for 0 tokens is exempt: SGLang may still return one."""
    return request.logprobs and request.max_tokens != 0 and len(tokens.log_probs or ()) != len(tokens.token_ids)


def _lacks_top_logprobs(request: Request, tokens: Tokens) -> bool:
    top = tokens.top_logprobs
    return bool(request.top_logprobs) and (top is None or len(top.ids) < len(tokens.token_ids))


def _can_continue(sampling: Mapping[str, Any]) -> bool:
    """Stop strings, penalties, grammars and a fixed seed depend on where the output began, so such a turn restarts."""
    return all(
        name in _STATELESS or name in _MINIMA or value in (None, _NEUTRAL.get(name)) for name, value in sampling.items()
    )


def _continued(request: Request, ids: list[int]) -> Request:
    """Return the request for the rest of a turn. With the same seed, it would reuse the first part's random numbers."""
    minima = {name: max(0, request.sampling[name] - len(ids)) for name in _MINIMA if request.sampling.get(name)}
    return replace(
        request,
        prompt_ids=request.prompt_ids + ids,
        sampling={**request.sampling, **minima},
        max_tokens=request.max_tokens and request.max_tokens - len(ids),
        seed=secrets.randbits(63),
    )


def _all_experts(request: Request, answer: Answer[Tokens], known: Experts | None) -> Experts | None:
    """Return the experts of the prompt and the answer. A partial answer may lack them; the next one then has them."""
    if request.routing is None:
        return None
    new, total = answer.body.routed_experts, len(request.prompt_ids) + len(answer.body.token_ids) - 1
    wanted = total - request.experts_start
    if new is not None and len(new) in {wanted, total}:  # older engines ignore the start
        new = new[len(new) - wanted :]
        return new if known is None else np.concatenate([known, new])
    if answer.is_partial:
        return None
    if new is None:
        raise RolloutError(
            f"{answer.gateway} returned no routed experts",
            remedy="start every engine with --enable-return-routed-experts",
        )
    raise RolloutError(
        f"{answer.gateway} returned routed experts for {len(new)} tokens instead of {wanted}",
        remedy="see the engine's log",
    )


def _joined(parts: list[Answer[Tokens]], request: Request, experts: Experts | None) -> Answer[Tokens]:
    first, last = parts[0], parts[-1]
    ids = [each for part in parts for each in part.body.token_ids]
    tops = [top for part in parts if (top := part.body.top_logprobs)]
    tokens = Tokens(
        ids,
        [each for part in parts for each in part.body.log_probs or ()][: len(ids)] if request.logprobs else None,
        experts,
        first.body.cached_tokens,
        last.body.finish_reason,
        last.body.text if len(parts) == 1 else None,
        top_logprobs=TopLogprobs.joined(tops).first(len(ids)) if tops else None,
    )
    return Answer(tokens, first.start, last.end, last.gateway, origin=joined_labels(each.origin for each in parts))
