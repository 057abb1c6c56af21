"""Drive a generic OpenAI-compatible server through an optional reload route.

`POST {reload_path}` takes {"model_path", "weight_version"} and returns {"weight_version"} after loading. Without that
route, requests are forwarded and version constraints are refused.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import Final

from ..response_stamp import Members
from ..version_policy import Applied
from .base import PROBE_S, EngineAnswerError, EngineGoneError, EngineRefusedError, HttpEngine, Load, Running
from .limits import Work
from .routes import GENERATION, Routes

_HICCUP_S: Final = 5.0
_HICCUP_SHARE: Final = 0.25
"""A stall shorter than this share of the last load, and than `_HICCUP_S`, is too short to hide a restart."""


class OpenAiEngine(HttpEngine):
    """One server that speaks OpenAI's API."""

    name = "openai"
    pauses = False

    def __init__(self, url: str, *, load_timeout_s: float, reload_path: str = "", keys: tuple[str, ...] = ()) -> None:
        super().__init__(url, load_timeout_s=load_timeout_s, keys=keys)
        self._reload_path = reload_path
        self._label: str | None = None
        self.loads = bool(reload_path)
        self.routes = Routes(blocked=reload_path, salted=GENERATION)
        self._load_sent_s, self._load_took_s = -math.inf, 0.0
        self._lists_models = False
        """Whether the last poll succeeded. A server that still loads, or its proxy, answers with an error."""

    async def pause(self, *, idle: bool, keep_cache: bool = False) -> None:
        """Do nothing: the server cannot pause, so the gateway drains its requests first."""

    async def retract(self) -> None:
        """Do nothing: the server cannot pause."""

    async def abort_all(self) -> None:
        """Do nothing: the server has no abort route, so the gateway closes the connections."""

    async def resume(self) -> None:
        """Do nothing: the server is never paused."""

    async def load(self, load: Load, *, full: bool) -> None:
        """POST to the reload route, and remember the version that the server reports."""
        del full  # there is but one way
        self._label, self._load_sent_s = None, time.monotonic()
        if load.adapter:
            raise EngineAnswerError(
                "an engine of kind 'openai' does not support adapters",
                remedy="leave them out, or serve them with sglang or vllm",
            )
        body = {"model_path": load.path, "weight_version": str(load.applied.version)}
        answer = await self.table("POST", self._reload_path, body, timeout_s=Work.LOAD)
        self._load_took_s = time.monotonic() - self._load_sent_s
        label = answer.get("weight_version")
        self._label = label if isinstance(label, str) else None

    async def confirm(self, load: Load) -> None:
        """Raise EngineAnswerError unless the response to the load named this version."""
        Running(self._label, None).require("the engine", load)

    async def running(self) -> Running:
        """Return the version that the server last confirmed, unless it has been unreachable since."""
        self._lists_models = False
        try:
            with contextlib.suppress(EngineRefusedError):  # that is an answer too
                await self.call("GET", "/v1/models", timeout_s=PROBE_S)
                self._lists_models = True
        except EngineGoneError:
            self._label = None  # it may come back with its start-up weights
            raise
        return Running(self._label, None)

    def may_hide_restart(self, from_s: float, until_s: float) -> bool:
        """Return True, unless the label is from a later load, or the gateway stalled too briefly to miss a restart."""
        is_hiccup = time.monotonic() - from_s <= min(_HICCUP_S, _HICCUP_SHARE * self._load_took_s)
        return not (is_hiccup and self._lists_models) and self._load_sent_s < until_s

    async def flush(self) -> None:
        """Do nothing: the reload route must clear the server's caches."""

    async def set_version(self, version: int) -> None:
        """Remember the version, since the server has no route for it."""
        self._label = str(version)

    def prepare(self, request: Members, weights: list[Applied], path: str = "") -> Members:
        """Return the request unchanged, because an unknown server might refuse extra fields."""
        del weights, path
        return request
