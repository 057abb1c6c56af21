"""Drive a generic OpenAI-compatible server through an optional reload route.

`POST {reload_path}` takes {"model_path", "weight_version"} and returns {"weight_version"} after loading. Without that
route, requests are forwarded and version constraints are refused.

Such a server has no identity, and the label is only remembered here. So each poll is repeated on a connection that
stays open, which a restart would close.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final, Self

import aiohttp

from ..response_stamp import Members
from ..version_policy import Applied
from .base import PROBE_S, EngineAnswerError, EngineGoneError, EngineRefusedError, HttpEngine, Load, Running
from .limits import Work
from .routes import GENERATION, Routes

_KEPT_S: Final = 10.0
"""For how long an open connection rules out a restart. A proxy in front of the server may keep it through one."""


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
        self._kept: aiohttp.ClientSession | None = None
        self._has_answered = False
        """Whether the last poll was answered on the connection that `_kept` opened at `_connected_s`."""
        self._connected_s, self._load_sent_s = math.inf, -math.inf

    async def __aenter__(self) -> Self:
        async def connected(*_: object) -> None:
            self._connected_s = time.monotonic()

        trace = aiohttp.TraceConfig()
        trace.on_connection_create_end.append(connected)
        self._kept = aiohttp.ClientSession(trace_configs=[trace])
        return await super().__aenter__()

    async def __aexit__(self, *_: object) -> None:
        assert self._kept is not None
        await self._kept.close()
        await super().__aexit__()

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
        label = answer.get("weight_version")
        self._label = label if isinstance(label, str) else None

    async def confirm(self, load: Load) -> None:
        """Raise EngineAnswerError unless the response to the load named this version."""
        Running(self._label, None).require("the engine", load)

    async def running(self) -> Running:
        """Return the version that the server last confirmed, unless it has been unreachable since."""
        try:
            with contextlib.suppress(EngineRefusedError):  # that is an answer too
                await self.call("GET", "/v1/models", timeout_s=PROBE_S)
        except EngineGoneError:
            self._label = None  # it may come back with its start-up weights
            raise
        self._has_answered = self.loads and await self._answers_on_kept_connection()
        return Running(self._label, None)

    async def _answers_on_kept_connection(self) -> bool:
        """The poll itself needs a new connection, because a stopping server may still answer on its old ones."""
        assert self._kept is not None
        url, key = f"{self._url}/v1/models", self._accepted.get("/v1/models")
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        with contextlib.suppress(aiohttp.ClientError, OSError):
            async with asyncio.timeout(PROBE_S), self._kept.get(url, headers=headers, allow_redirects=False) as answer:
                async for _ in answer.content.iter_any():
                    pass
                return answer.status < 500  # a proxy answers for a server that is down
        return False

    def may_hide_restart(self, from_s: float, until_s: float) -> bool:
        """Return True, unless the label is from a later load, or the poll's connection has outlasted that time."""
        is_same = self._has_answered and self._connected_s <= from_s and time.monotonic() <= from_s + _KEPT_S
        return not is_same and self._load_sent_s < until_s

    async def flush(self) -> None:
        """Do nothing: the reload route must clear the server's caches."""

    async def set_version(self, version: int) -> None:
        """Remember the version, since the server has no route for it."""
        self._label = str(version)

    def prepare(self, request: Members, weights: list[Applied], path: str = "") -> Members:
        """Return the request unchanged, because an unknown server might refuse extra fields."""
        del weights, path
        return request
