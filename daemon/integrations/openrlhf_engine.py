"""Stand in for OpenRLHF's `RolloutRayActor`: run its executors without a GPU, and generate on the fleet."""

from __future__ import annotations

import asyncio
import dataclasses
import secrets
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from ..errors import BadInputError
from ..trainer.sample_formats import label_of, names_in
from .completion import Completer
from .endpoint import Answer, RolloutError
from .engines import Request, Tokens

SAMPLE_VERSION: Final = "patchswarm_version"
"""The entry of an episode's `extra_logs` that has its oldest version, or -1. All samples must have the same entries."""
SAMPLE_FORMATS: Final = "patchswarm_formats"
"""The entry of `extra_logs` with an episode's formats. Entries must be numbers, so it is a bit mask."""
_TURNS: Final[ContextVar[list[Answer[None]]]] = ContextVar("turns")
_SESSION: Final[ContextVar[str]] = ContextVar("session", default="")

_ALWAYS_SENT: Final = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
"""Settings that are always sent, because the model's generation_config.json would otherwise supply them."""
_SENT: Final = frozenset(
    "seed presence_penalty frequency_penalty stop stop_token_ids ignore_eos min_tokens skip_special_tokens "  # noqa: SIM905
    "spaces_between_special_tokens include_stop_str_in_output logit_bias allowed_token_ids bad_words".split()
)
_NOT_SAMPLING: Final = frozenset(
    {"max_tokens", "logprobs", "output_kind", "output_text_buffer_length", "skip_clone", "skip_reading_prefix_cache"}
)


class FleetEngine:
    """A Ray actor. Executors call `generate`, some of them from a thread with its own event loop.

    `max_logprobs` is the job's engine setting of that name, or 0. Executors get at most that many top logprobs.
    `formats` has the names of the job's formats.
    """

    def __init__(
        self,
        completer: Completer,
        max_length: int,
        make_executor: Callable[[], Any],
        max_logprobs: int = 0,
        formats: Sequence[str] = (),
    ) -> None:
        self.executor = make_executor()
        self._completer = completer
        self._max_length = max_length
        self._max_logprobs = max_logprobs
        self._formats = formats
        self._tokenizer: Any = None
        self._versions: list[int] = []
        self._update: Future[None] | None = None
        self._episodes = 0

    async def require(self, version: int) -> None:
        """Make later turns require at least this version, which the job has published."""
        self._versions.append(version)

    async def pause_generation(self) -> None:
        """Note that a publish begins.

        The fleet keeps generating, so it may answer with a version not yet known here.
        """
        self._update = self._update or Future()

    async def resume_generation(self) -> None:
        """Note that the publish has ended."""
        update, self._update = self._update, None
        if update:
            update.set_result(None)

    async def sleep(self, *_: Any, **__: Any) -> None:
        """Do nothing: the engines share no GPU with the trainer."""

    async def wake_up(self, *_: Any, **__: Any) -> None:
        """Do nothing."""

    async def get_num_unfinished_requests(self) -> int:
        """Return the number of running episodes, by which OpenRLHF balances its actors."""
        return self._episodes

    async def generate_responses(self, *, num_samples: int = 1, **episode: Any) -> list[Any]:
        """Run the executor `num_samples` times on one prompt. Each episode is a session of the router."""
        self._tokenizer = episode["hf_tokenizer"]

        async def run() -> Any:
            _SESSION.set(uuid.uuid4().hex)
            _TURNS.set([])
            self._episodes += 1
            try:
                result = await self.executor.execute(llm_engine=self, **episode)
            finally:
                self._episodes -= 1
            if isinstance(result, dict):
                labels = {SAMPLE_VERSION: min((each.start for each in _TURNS.get()), default=-1)}
                if self._formats:
                    used = {name for each in _TURNS.get() for name in names_in(each.origin.get("weight_format"))}
                    labels[SAMPLE_FORMATS] = sum(1 << at for at, name in enumerate(self._formats) if name in used)
                result["extra_logs"] = {**(result.get("extra_logs") or {}), **labels}
            return result

        return await asyncio.gather(*(run() for _ in range(num_samples)))

    async def generate(self, prompt_token_ids: list[int], sampling_params: Any, multi_modal_data: Any = None) -> Any:
        """Return the fields of vLLM's RequestOutput that executors read. Raises RolloutError or BadInputError."""
        if multi_modal_data:
            raise BadInputError("train_on_fleet takes text only: remove images from prompts and feedback")
        room = self._max_length - len(prompt_token_ids)
        if room < 1:
            raise BadInputError(
                f"a prompt of {len(prompt_token_ids)} tokens fills the context", remedy="raise --data.max_len"
            )
        request = Request(
            list(prompt_token_ids),
            _sampling(sampling_params),
            min(sampling_params.max_tokens or room, room),
            secrets.randbits(63),  # hosts start from the same seed, and would repeat each other's samples
            sampling_params.logprobs is not None,
            top_logprobs=self._top_logprobs(sampling_params.logprobs or 0),
        )
        answer = await self._completer.complete(_SESSION.get(), request, self._versions[-1])
        if answer.end > self._versions[-1] and (update := self._update):
            await asyncio.shield(asyncio.wrap_future(update))
        if foreign := {answer.start, answer.end}.difference(self._versions):
            raise RolloutError(
                f"a rollout used version {min(foreign)}, which this job did not publish",
                remedy="check that the endpoint serves this job's stream, and that nobody else publishes to it",
            )
        _TURNS.get([]).append(Answer(None, answer.start, answer.end, answer.gateway, origin=answer.origin))
        tokens, logprobs = answer.body, None
        if tokens.text is None:
            tokens = dataclasses.replace(tokens, text=self._text(tokens, sampling_params))
        if tokens.log_probs is not None:
            pairs = zip(tokens.token_ids, tokens.log_probs, strict=True)
            logprobs = [{token: SimpleNamespace(logprob=logprob)} for token, logprob in pairs]
            if top := tokens.top_logprobs:
                for row, ids, values in zip(logprobs, top.ids.tolist(), top.log_probs.tolist(), strict=True):
                    row.update({token: SimpleNamespace(logprob=each) for token, each in zip(ids, values, strict=True)})
        output = SimpleNamespace(
            token_ids=tokens.token_ids, text=tokens.text, finish_reason=tokens.finish_reason, logprobs=logprobs
        )
        return SimpleNamespace(prompt_token_ids=request.prompt_ids, outputs=[output], **answer.origin)

    def _top_logprobs(self, wanted: int) -> int:
        """Return how many top logprobs to ask for. Without the job's setting, its hosts may be unable to give them."""
        if wanted in {0, 1}:  # OpenRLHF asks for 1, and reads only the sampled token's
            return 0
        if wanted > 0 and (wanted <= self._max_logprobs or self._max_logprobs == -1):
            return wanted
        self._completer.warn_once(
            "an executor asks for logprobs=%d, but gets only those of the sampled tokens: for the top k, ask for k "
            "and set max_logprobs to at least k in engine_settings",
            wanted,
        )
        return 0

    def _text(self, tokens: Tokens, sampling: Any) -> str:
        """Detokenize as vLLM does: the text ends at its stop string, and has no stop token."""
        is_included, has_stopped = sampling.include_stop_str_in_output, tokens.finish_reason == "stop"
        decode = partial(self._tokenizer.decode, skip_special_tokens=sampling.skip_special_tokens)
        text: str = decode(tokens.token_ids)
        stops = sampling.stop or ()
        if has_stopped and (ends := [text.rfind(stop) + len(stop) * is_included for stop in stops if stop in text]):
            return text[: max(ends)]
        return decode(tokens.token_ids[:-1]) if has_stopped and not is_included else text


def format_in(bits: int, formats: Sequence[str]) -> str | None:
    """Return the `weight_format` for a value of `SAMPLE_FORMATS`."""
    return label_of(name for at, name in enumerate(formats) if bits >> at & 1) or None


def _sampling(given: Any) -> dict[str, Any]:
    """Return the request's fields for vLLM's SamplingParams. Raises BadInputError for one that would be lost."""
    default = type(given)()
    names = [name for name in given.__struct_fields__ if not name.startswith("_") and name not in _NOT_SAMPLING]
    changed = {name for name in names if getattr(given, name) != getattr(default, name)}
    if lost := changed.difference(_ALWAYS_SENT, _SENT):
        raise BadInputError(f"train_on_fleet cannot sample with {', '.join(sorted(lost))}: leave that at its default")
    return {name: getattr(given, name) for name in changed.union(_ALWAYS_SENT)}
