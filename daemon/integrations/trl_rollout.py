"""Generate TRL's rollouts on the fleet, with the weights that the trainer last published."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import ssl
import time
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, Protocol

import aiohttp
import msgspec

from ..errors import BadInputError, Exit, InProcessError
from ..trainer import collective
from ..trainer.publisher import Publisher

_RETRIED: Final = frozenset({409, 429, 502, 503, 504})
_RETRY_S: Final = 0.5


class RolloutError(InProcessError):
    """A rollout was refused, timed out, or came from weights outside its constraint."""

    slug = "rollout-failed"
    title = "The rollout failed"
    exit = Exit.REFUSED


class _Callback(Protocol):
    @property
    def publisher(self) -> Publisher: ...


class _Logprobs(msgspec.Struct):
    token_logprobs: list[float]


class _Choice(msgspec.Struct):
    token_ids: list[int]
    logprobs: _Logprobs


class _Completion(msgspec.Struct):
    choices: tuple[_Choice]
    weight_version_start: int
    weight_version_end: int
    gateway: str = ""


class FleetRollout:
    """A `rollout_func` for GRPOTrainer that samples from vLLM's /v1/completions. Text only, single turn.

    Reward functions also get the columns `weight_version` (at the first token), `weight_version_end` and `gateway`.

    Args:
        endpoint: The URL of `patchswarm route`, or of one gateway.
        callback: The PatchswarmCallback that publishes the trainer's model.
        max_lag: Also accept this many versions before the last published one, but none from an earlier run.
        hosts: Before each batch, wait until so many hosts serve an accepted version ("all", "90%", a count), or None.
        model: The served model or adapter name. By default the engine uses its base model.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        concurrency: The most requests in flight per trainer process.
        timeout_s: The limit for the wait, and for each rollout with its retries.

    Attributes:
        waited_s: How long the last batch waited for the hosts.
    """

    def __init__(
        self,
        endpoint: str,
        callback: _Callback,
        *,
        max_lag: int = 0,
        hosts: int | str | None = "90%",
        model: str | None = None,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        concurrency: int = 256,
        timeout_s: float = 1800.0,
    ) -> None:
        if max_lag < 0 or concurrency < 1:
            raise BadInputError(f"{max_lag=}, {concurrency=}: give a max_lag from 0 and a concurrency from 1")
        self.waited_s = 0.0
        url = endpoint if "://" in endpoint else f"http://{endpoint}"
        self._url = url.rstrip("/").removesuffix("/v1") + "/v1/completions"
        self._callback = callback
        self._max_lag = max_lag
        self._hosts = hosts
        self._model = model
        self._token = os.environ.get("PATCHSWARM_GATEWAY_TOKEN", "") if token is None else token
        self._ca_file = ca_file
        self._concurrency = concurrency
        self._timeout_s = timeout_s
        self._first_version: int | None = None
        self._logged: set[str] = set()

    def __call__(self, prompts: list[Any], trainer: Any) -> dict[str, list[Any]]:
        """Return one completion per prompt; TRL's sampler has already repeated each prompt `num_generations` times.

        Raises RolloutError, BarrierTimeoutError or BadInputError.
        """
        if getattr(trainer, "tools", None) or trainer.args.use_vllm:
            raise BadInputError("with use_vllm or tools, TRL generates by itself: remove them to use FleetRollout")
        prompt_ids = [_tokenize(prompt, trainer) for prompt in prompts]
        start_s = time.monotonic()
        low, high = collective.on_rank_zero(self._wait_for_hosts)
        self.waited_s = time.monotonic() - start_s
        body = _sampling(trainer.args) | {"weight_version": {"min_version": low, "max_version": high}}
        body |= {"model": self._model} if self._model else {}
        done = _run(self._generate([body | {"prompt": ids} for ids in prompt_ids]))
        for each in done:
            if not low <= each.weight_version_start <= each.weight_version_end <= high:
                raise RolloutError(
                    f"a rollout used versions {each.weight_version_start} to {each.weight_version_end}, outside "
                    f"{low} to {high}",
                    remedy="check that the router forwards the weight_version field",
                )
        return {
            "prompt_ids": prompt_ids,
            "completion_ids": [each.choices[0].token_ids for each in done],
            "logprobs": [each.choices[0].logprobs.token_logprobs for each in done],
            "weight_version": [each.weight_version_start for each in done],
            "weight_version_end": [each.weight_version_end for each in done],
            "gateway": [each.gateway for each in done],
        }

    def _wait_for_hosts(self) -> tuple[int, int]:
        """Return the accepted range of versions once enough hosts serve one of them."""
        publisher = self._callback.publisher
        latest = publisher.flush()
        if latest is None:
            raise BadInputError("nothing is published yet: pass the same PatchswarmCallback in the trainer's callbacks")
        if self._first_version is None:
            self._first_version = latest
        oldest = max(latest - self._max_lag, self._first_version)
        if self._hosts is not None:
            publisher.client.wait_fleet(publisher.stream, oldest, hosts=self._hosts, timeout_s=self._timeout_s)
        return oldest, latest

    async def _generate(self, bodies: list[dict[str, Any]]) -> list[_Completion]:
        tls = ssl.create_default_context(cafile=self._ca_file) if self._ca_file else True
        self._logged.clear()
        slots = asyncio.Semaphore(self._concurrency)

        async def one(body: dict[str, Any]) -> _Completion:
            async with slots:
                return await self._complete(session, body)

        try:
            async with (
                aiohttp.ClientSession(
                    connector=aiohttp.TCPConnector(limit=0, ssl=tls),
                    headers={"Authorization": f"Bearer {self._token.strip()}"} if self._token else {},
                    timeout=aiohttp.ClientTimeout(total=None),
                ) as session,
                asyncio.TaskGroup() as group,
            ):
                tasks = [group.create_task(one(body)) for body in bodies]
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return [task.result() for task in tasks]

    async def _complete(self, session: aiohttp.ClientSession, body: dict[str, Any]) -> _Completion:
        failure = "no response"
        try:
            async with asyncio.timeout(self._timeout_s):
                while isinstance(result := await self._attempt(session, body), str):
                    if result not in self._logged:
                        self._logged.add(result)
                        logging.getLogger("patchswarm").warning("%s: retrying rollouts: %s", self._url, result)
                    failure = result
                    await asyncio.sleep(_RETRY_S)
                return result
        except TimeoutError:
            raise RolloutError(
                f"{self._url}: no rollout within {self._timeout_s:g} s: {failure}", remedy="see 'patchswarm fleet'"
            ) from None

    async def _attempt(self, session: aiohttp.ClientSession, body: dict[str, Any]) -> _Completion | str:
        """Return the completion, or the reason to try again."""
        try:
            async with session.post(self._url, json=body) as response:
                data = await response.read()
        except (aiohttp.ClientSSLError, aiohttp.InvalidURL, aiohttp.NonHttpUrlClientError) as error:
            raise RolloutError(f"{self._url}: {error}", remedy="check the endpoint's URL and ca_file") from None
        except aiohttp.ClientError as error:
            return str(error) or type(error).__name__
        if response.status != 200:
            failure = f"HTTP {response.status}: {data[:500].decode(errors='replace')}"
            has_passed = response.status == 409 and "Retry-After" not in response.headers
            if response.status in _RETRIED and not has_passed:
                return failure
            raise RolloutError(f"{self._url}: {failure}", remedy="check the token, model and sampling settings")
        try:
            completion = msgspec.json.decode(data, type=_Completion)
        except msgspec.DecodeError as error:
            raise RolloutError(f"{self._url}: {error}", remedy="use a patchswarm gateway in front of vLLM") from None
        completion.gateway = response.headers.get("X-Patchswarm-Gateway", response.url.authority)
        return completion


def _run(work: Coroutine[Any, Any, list[_Completion]]) -> list[_Completion]:
    """Run on a loop in another thread, because a notebook's own loop may be running. Ctrl-C cancels the work."""
    with contextlib.closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor(1) as pool:
        task = loop.create_task(work)
        try:
            return pool.submit(loop.run_until_complete, task).result()
        finally:
            loop.call_soon_threadsafe(task.cancel)


def _tokenize(prompt: Any, trainer: Any) -> list[int]:
    tokenizer = getattr(trainer.processing_class, "tokenizer", trainer.processing_class)
    if isinstance(prompt, str):
        return list(tokenizer(text=prompt)["input_ids"])
    parts = [part for message in prompt if isinstance(message.get("content"), list) for part in message["content"]]
    if any(part.get("type") != "text" for part in parts):
        raise BadInputError("FleetRollout takes text prompts only: remove images and audio")
    options = {"chat_template": getattr(trainer, "chat_template", None), **(trainer.args.chat_template_kwargs or {})}
    encoded = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=True, **options)
    return list(encoded["input_ids"])


def _sampling(args: Any) -> dict[str, Any]:
    """Send every setting, so that the model's generation_config.json cannot change the sampled distribution."""
    return {
        "max_tokens": args.max_completion_length,
        "temperature": args.temperature,
        "top_p": args.top_p,
        "top_k": args.top_k or -1,
        "min_p": args.min_p or 0.0,
        "repetition_penalty": args.repetition_penalty,
        **(args.generation_kwargs or {}),
        "n": 1,
        "logprobs": 0,
        "return_token_ids": True,
    }
