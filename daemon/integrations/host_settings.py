"""Warn if vLLM's settings on the rollout hosts contradict the trainer's. A framework sets these on its own engines."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import aiohttp
import msgspec

from .endpoint import Endpoint

_TIMEOUT_S: Final = 60.0


class _Model(msgspec.Struct):
    logprobs_mode: str
    dtype: str
    max_model_len: int
    hf_overrides: dict[str, Any] = {}


class _Config(msgspec.Struct):
    model_config: _Model


class _Info(msgspec.Struct):
    vllm_config: _Config


@dataclass(frozen=True)
class Expected:
    """What a trainer assumes of its engines. The defaults assume nothing."""

    logprobs_mode: str | None = None
    dtype: str | None = None
    context: int = 0
    fp32_head: bool = False

    def _missing_flags(self, model: _Model) -> Iterator[tuple[str, str]]:
        dtype = model.dtype.removeprefix("torch.")
        if self.logprobs_mode not in {None, model.logprobs_mode}:
            yield f"returns {model.logprobs_mode}", f"--logprobs-mode {self.logprobs_mode}"
        if self.dtype not in {None, "auto", dtype}:
            yield f"computes in {dtype}", f"--dtype {self.dtype}"
        if self.context > model.max_model_len:
            yield f"has a context of {model.max_model_len} tokens", f"--max-model-len {self.context}"
        if self.fp32_head and model.hf_overrides.get("head_dtype", dtype) != "float32":
            yield f"rounds its logits to {dtype}", """--hf-overrides '{"head_dtype": "float32"}'"""

    async def check(self, endpoint: Endpoint) -> None:
        """Ask one host, and log a warning for each contradiction. A host that does not tell its settings passes."""
        if self == Expected():
            return
        url, timeout = f"{endpoint.url}/server_info?config_format=json", aiohttp.ClientTimeout(_TIMEOUT_S)
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, msgspec.DecodeError):
            async with endpoint.connect() as connection, connection.session.get(url, timeout=timeout) as response:
                info = msgspec.json.decode(await response.read(), type=_Info)
            for problem, flag in self._missing_flags(info.vllm_config.model_config):
                logging.getLogger("patchswarm").warning(
                    "a rollout host %s, unlike the trainer's own engines: start vLLM with %s", problem, flag
                )
