"""Follow the host under test through its gateway: wait for versions, generate, and verify."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NoReturn

import aiohttp
import msgspec

from ..config.units import format_duration
from ..errors import DaemonError, Exit
from ..gateway.drivers.base import RANK_HEADER
from ..gateway.status import Status
from ..ipc.actual_settings import ActualSettings
from ..runtime.threads import first
from ..serve.engine_output import find_cause
from ..serve.processes import Process
from .comparison import REPEATS, Generation, Observation, first_deviation

POLL_S: Final = 0.2
_PROMPTS: Final = (
    "The three longest rivers in the world are",
    "def merge(left, right):\n    result = []\n",
    "If 3x + 7 = 31, then x is",
    "Es war einmal ein kleines Dorf am",
    "春天来了",
    'The server answered {"status": 404, "detail":',
)
_TOKENS: Final = 12
_SEEDED: Final = {"temperature": 1, "top_k": 20, "seed": 0}
"""Seeded sampling parameters for vLLM with --return-sampling-mask, which refuses greedy requests."""
_CLIENTS: Final = 3
_FAILURE_S: Final = 5.0
"""How long to keep watching a failed update. The gateway retries after a second if the cause was transient."""
_LIMIT_STARTS: Final = 4
"""A version's time limit, in multiples of --start-timeout: one for its files, and up to three for the load."""
_TAIL_BYTES: Final = 1 << 18


class CheckFailedError(DaemonError):
    """The engine has started, but an update or a request failed, or gave a wrong result."""

    exit = Exit.CHECK


class NoVerdictError(DaemonError):
    """The check cannot tell whether updates are correct."""

    exit = Exit.ENGINE


class _HeldError(CheckFailedError):
    """The gateway has held a request for too long, as it does in a long reload."""


class Host:
    """One run of `serve`. Its methods raise CheckFailedError."""

    def __init__(
        self, process: Process, session: aiohttp.ClientSession, log: Path, timeout_s: float, show: Callable[[str], None]
    ) -> None:
        self._process, self._session, self._log, self._timeout_s, self._show = process, session, log, timeout_s, show
        self._model, self._version = "", 0
        self._sampling = {"temperature": 0}
        self.status = Status(ready=False, reasons=[], engine="")
        self.answered = 0
        """How many requests of `traffic` have succeeded."""

    async def started(self, version: int) -> None:
        """Wait until the engine has started and answers the check's kind of request. Raises NoVerdictError."""
        try:
            await self.serving(version)
            self._model = (await self._ask("GET", "/v1/models"))["data"][0]["id"]
            reports = self.status.settings.values()
            if any(ActualSettings.decode(each.values).values.get("sampling_mask") for each in reports):
                self._sampling = _SEEDED
            await self._generate(max(_PROMPTS, key=len), _CLIENTS * _TOKENS)
        except CheckFailedError as error:
            raise NoVerdictError(error.args[0]) from None

    async def serving(self, version: int) -> None:
        """Wait until the engine serves a version, and `status` has the report of that update."""
        began_s = fine_s = time.monotonic()
        limit_s = _LIMIT_STARTS * self._timeout_s
        while await self._process.wait_for(POLL_S) is None:
            with contextlib.suppress(CheckFailedError):  # it does not listen yet, or is about to exit
                await self.look()
            status, now_s = self.status, time.monotonic()
            if status.ready and status.moves and status.moves[-1].version == version and status.target is None:
                self._version = version
                return
            fine_s = fine_s if status.last_error else now_s
            failure = status.last_error if now_s - fine_s > _FAILURE_S else ""
            if failure := next((each.refusal for each in status.streams), "") or failure:
                raise CheckFailedError(failure)
            if refusal := next((each.note for each in status.settings.values() if each.refused_through), ""):
                raise CheckFailedError(refusal)
            doing = next(iter(status.reasons), "the engine is being updated" if self._version else "starting")
            if now_s - began_s > limit_s:
                late = f"version {version} was not served within {format_duration(limit_s)}: {doing}"
                raise NoVerdictError(late, remedy="raise --start-timeout")
            self._show(doing.removeprefix("the engine is not available: "))
        raise CheckFailedError(last_error(self._log))

    async def look(self) -> None:
        """Fetch the gateway's status into `status`."""
        self.status = msgspec.convert(await self._ask("GET", "/patchswarm/status"), Status)

    async def traffic(self) -> NoReturn:
        """Keep several requests running until cancelled."""

        async def client(number: int) -> NoReturn:
            for prompt in itertools.cycle(_PROMPTS):
                try:
                    await self._generate(prompt, _TOKENS * (1 + number))
                    self.answered += 1
                except _HeldError:
                    await asyncio.sleep(POLL_S)
            raise AssertionError

        await first(*map(client, range(_CLIENTS)))

    async def observe(self) -> Observation:
        """Record what the engine computes, and verify and record its tensors if it has the plugin."""
        self._show("generating")
        await asyncio.gather(*(self._generate(prompt, 2 * _TOKENS) for prompt in _PROMPTS))
        before = await self._checksums()
        self._show("generating")
        # One request at a time, because the rounding depends on the batch.
        routes = [route for route in self._routes() for _ in range(REPEATS)]
        rounds = [[await self._generate(prompt, _TOKENS, route) for prompt in _PROMPTS] for route in routes]
        after = await self._checksums()
        await self.look()
        return Observation(rounds, {name: value if before.get(name) == value else () for name, value in after.items()})

    async def first_deviation(self) -> float:
        """Repeat one request on each replica, and return how far a first response deviates from the later ones."""
        self._show("generating")
        found = []
        for route in self._routes():
            answer, *later = [await self._generate(_PROMPTS[0], _TOKENS, route) for _ in range(1 + REPEATS)]
            found.append(first_deviation(answer, later))
        return max(found)

    def _routes(self) -> list[dict[str, str]]:
        count = self.status.replicas
        return [{RANK_HEADER: str(each)} if count > 1 else {} for each in range(count)]

    async def _checksums(self) -> dict[str, tuple[str, ...]]:
        self._show("verifying")
        try:
            answer = await self._ask("POST", "/patchswarm/verify?checksums=true", {})
        except CheckFailedError:
            if self.status.layout is None:  # the engine has no plugin
                return {}
            raise
        if wrong := [name for rank in answer["ranks"] for name in rank["mismatched"]]:
            raise CheckFailedError(f"tensor {wrong[0]!r} in the engine differs from version {answer['version']}")
        found: dict[str, list[str]] = {}
        for rank in answer["ranks"]:
            for name, checksum in rank.get("checksums", {}).items():
                found.setdefault(name, []).append(checksum)
        return {name: tuple(sorted(each)) for name, each in found.items()}  # replicas answer in any order

    async def _generate(self, prompt: str, tokens: int, headers: dict[str, str] | None = None) -> Generation:
        version = self._version
        body = {"model": self._model, "prompt": prompt, "max_tokens": tokens, "logprobs": 1, **self._sampling}
        body |= {"ignore_eos": True, "cache_salt": uuid.uuid4().hex}  # a cached prefix would change the rounding
        answer = await self._ask("POST", "/v1/completions", body, headers)
        try:
            label, logprobs = answer["weight_version_start"], answer["choices"][0]["logprobs"]
            generation = list(zip(logprobs["tokens"], map(float, logprobs["token_logprobs"]), strict=True))
        except (LookupError, TypeError, ValueError):
            raise CheckFailedError("the engine answered a request without its logprobs") from None
        if label < version:
            raise CheckFailedError(
                f"a response is labelled version {label}, although the engine was updated to version {version}"
            )
        if not (generation and all(math.isfinite(logprob) for _, logprob in generation)):
            raise CheckFailedError(f"version {label} gave no tokens, or logprobs that are not finite")
        return generation

    async def _ask(self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
        timeout = aiohttp.ClientTimeout((_LIMIT_STARTS + 1) * self._timeout_s)  # a request waits through any reload
        try:
            async with self._session.request(method, path, json=body, headers=headers, timeout=timeout) as response:
                if response.status == 200:
                    return await response.json()
                text = await response.text(errors="replace")
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise CheckFailedError(f"{method} {path} failed: {str(error) or 'it timed out'}") from None
        kind = ""
        with contextlib.suppress(ValueError, LookupError, TypeError):
            problem = msgspec.json.decode(text)["error"]
            kind, text = problem["type"], str(problem["message"])
        failure = _HeldError if response.status == 409 or kind == "UpdatePending" else CheckFailedError
        raise failure(f"{method} {path} got status {response.status}: {text[:600]}")


def last_error(log: Path) -> str:
    """Return the error with which the last process that wrote to a log has ended."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
        text = file.read().decode(errors="replace")
    last = text.rstrip().rpartition("\n")[2]
    return last.removeprefix("error: ") if last.startswith("error: ") else find_cause(text) or "a process was killed"
