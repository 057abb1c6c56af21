"""Notice an engine that answers the gateway's own calls, but cannot generate.

Invariant: only the gateway's own probes decide. A request that fails merely prompts them, so no request can take a
healthy engine out of service.

vLLM's /health reads a flag. SGLang's generates a token if the engine is idle, which crashes an engine whose memory is
being released, and caches a prefix without a version key. So SGLang is asked only while it has requests or is out of
service. It also answers 503 after 20 s without output, as in a pause or in a long forward pass. So a slow failure
counts only after the stall limit.

An engine may pass its /health and make no tokens, as SGLang does with a frozen detokenizer. The probe's token cannot
tell alone, because it waits in a busy engine's queue. So its absence counts only while the load figures stand still.

Locking: none. A probe is abandoned when the engine is paused, loaded or stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from typing import Any, Final

from ....runtime.threads import first, within
from ...core import events
from ...core.state import Fault
from ...drivers.base import EngineError, EngineHungError, EngineRefusedError
from ..context import UpdateContext

_PROBES: Final = 10
"""The number of probes within one stall limit."""
_PROMPT_S: Final = 5.0
"""A failure within this time is not a timeout. A failed request waits equally long for the diagnosis."""


class EngineHealth:
    """Diagnoses `Fault.UNHEALTHY`, from the engine's /health and from a request for one token."""

    def __init__(self, context: UpdateContext) -> None:
        self._context, self._engine, self._state = context, context.engine, context.gate.state
        self._suspicion = asyncio.Event()
        self._judged = asyncio.Event()
        self._waiting = 0
        """The number of failed requests in `diagnose`. They have left the engine, but not the gate."""
        self._progress: object = None
        self._moved_s = self._read_s = 0.0

    def observe(self, progress: object) -> None:
        """Take a reading of the figures that change with every forward pass."""
        now_s, is_due = time.monotonic(), self._may_probe and self._context.gate.active
        if not is_due or progress != self._progress or now_s > self._read_s + self._context.limits.stall_s:
            self._moved_s = now_s
        self._progress, self._read_s = progress, now_s

    @property
    def _still_s(self) -> float:
        """How long the load figures have shown no progress on the running requests."""
        is_current = self._context.gate.active and time.monotonic() < self._read_s + _PROMPT_S
        return self._read_s - self._moved_s if is_current else 0.0

    def suspect(self) -> None:
        """Probe the engine now, because a request has failed in it."""
        self._suspicion.set()

    async def diagnose(self) -> str:
        """After the engine has failed a request, return what is wrong with the engine, or "" if nothing is found."""
        if not self._state.why(Fault.UNHEALTHY) and self._may_probe:
            self.suspect()
            self._waiting += 1
            try:
                await within(_PROMPT_S, self._judged.wait())  # the token waits in a busy engine's queue
            finally:
                self._waiting -= 1
        return self._state.why(Fault.UNHEALTHY)

    async def run(self) -> None:
        """Probe the engine until cancelled."""
        context = self._context
        while True:
            await within(max(context.watch_s, context.limits.stall_s / _PROBES), self._suspicion.wait())
            is_still = self._still_s > context.limits.stall_s / 2
            is_suspect = is_still or self._suspicion.is_set() or Fault.UNHEALTHY in self._state.faults
            if self._may_probe and (is_suspect or self._may_ask_health):
                verdict = await first(self._probe(is_suspect=is_suspect), self._until_interrupted())
                if verdict is not None and self._may_probe:
                    context.gate.dispatch(events.diagnosed(Fault.UNHEALTHY, verdict))
            if is_suspect or Fault.UNHEALTHY in self._state.faults:  # otherwise a new suspicion still needs its token
                self._suspicion.clear()
                self._judged.set()
                self._judged = asyncio.Event()

    @property
    def _may_probe(self) -> bool:
        return self._state.generates and not self._context.limits.loading_s

    @property
    def _may_ask_health(self) -> bool:
        is_busy = self._context.gate.active > self._waiting
        return is_busy or self._engine.name != "sglang" or Fault.UNHEALTHY in self._state.faults

    async def _until_interrupted(self) -> None:
        while self._may_probe:
            await self._context.gate.wait(self._context.watch_s)

    async def _probe(self, *, is_suspect: bool) -> str | None:
        """Return the engine's problem, "" if it has none, or None if the probe was inconclusive."""
        try:
            problem = await self._ask_health(is_suspect=is_suspect) if self._may_ask_health else ""
            return problem or (await self._ask_for_token() if is_suspect else "")
        except EngineHungError:
            if (still_s := self._still_s) > self._context.limits.stall_s:
                return f"it has made no token for {still_s:.0f} s (--stall-timeout)"
            return None
        except EngineError as error:  # the monitor reports an engine that is gone, but may not have noticed yet
            return str(error) if is_suspect else None

    async def _ask_health(self, *, is_suspect: bool) -> str:
        """GET /health, and return the problem or "". A quick failure counts only after a failed probe or request."""
        stall_s, began_s = self._context.limits.stall_s, time.monotonic()
        while True:
            sent_s = time.monotonic()
            try:
                await self._engine.call("GET", "/health", timeout_s=stall_s)
            except EngineHungError as error:
                return f"{error.args[0]} (--stall-timeout)"
            except EngineRefusedError as error:
                if not error.failed:  # a server without that route
                    return ""
                now_s = time.monotonic()
                if (is_suspect and now_s < sent_s + _PROMPT_S) or now_s >= began_s + stall_s:
                    return str(error.args[0])
                is_suspect = True
                await asyncio.sleep(self._context.watch_s)
            else:
                return ""

    async def _ask_for_token(self) -> str:
        """Generate one token, and return the problem or "". A refusal such as 400 or 429 is no engine fault."""
        try:
            path, body = await self._token_request()
            await self._engine.call("POST", path, body, timeout_s=self._context.limits.stall_s)
        except EngineRefusedError as error:
            if error.status == 500:
                return f"it cannot generate one token: {error.args[0]}"
        self._moved_s = self._read_s
        return ""

    async def _token_request(self) -> tuple[str, dict[str, Any]]:
        """Return the path and body of a request for one token.

        SGLang and vLLM get token IDs, which need no tokenizer, and a random cache key, so that no other request finds
        the prefix.
        """
        key = secrets.token_hex(16)
        if self._engine.name == "sglang":
            return "/generate", {"input_ids": [1], "sampling_params": {"max_new_tokens": 1}, "extra_key": key}
        if self._engine.name == "vllm":
            # With --return-sampling-mask, vLLM answers 500 to a request that is greedy or has no top_k.
            return "/v1/completions", {"prompt": [1], "max_tokens": 1, "temperature": 1, "top_k": 1, "cache_salt": key}
        body: dict[str, Any] = {"prompt": "1", "max_tokens": 1}
        with contextlib.suppress(LookupError, TypeError, EngineRefusedError):
            body["model"] = (await self._engine.call("GET", "/v1/models"))["data"][0]["id"]
        return "/v1/completions", body
