"""Send a mix of requests through the router, and keep what comes back."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import aiohttp

from .judge import HUNG, Exchange

PATIENCE_S: Final = 180.0
"""A request that takes longer has hung."""
_TOKENS: Final = (4, 24)
_TURNS: Final = 5
"""Requests in one session."""


async def ask(
    session: aiohttp.ClientSession,
    url: str,
    length: int,
    constraint: Mapping[str, int],
    *,
    form: str = "stream",
    prompt: str = "x",
    headers: Mapping[str, str] | None = None,
) -> Exchange:
    """Send one request. `form` is "stream" or "plain" for OpenAI's route, or "native" for SGLang's."""
    body: dict[str, Any] = {"prompt": prompt, "stream": form == "stream", "max_tokens": length}
    if form == "native":
        body = {"text": prompt, "sampling_params": {"max_new_tokens": length}}
    url += "/generate" if form == "native" else "/v1/completions"
    sent_s, answer = time.monotonic(), bytearray()
    try:
        async with (
            asyncio.timeout(PATIENCE_S),
            session.post(url, json=body | {"weight_version": constraint}, headers=headers) as response,
        ):
            async for chunk in response.content.iter_any():
                answer += chunk
        status = response.status
    except aiohttp.ClientError as error:
        status, answer = 0, answer + b"data: {" + type(error).__name__.encode()
    except TimeoutError:
        status = HUNG
    return Exchange(status, bytes(answer), length, constraint, form == "stream", sent_s, time.monotonic())


class Clients:
    """Clients that never retry. `latest` returns the version that the trainer has published last."""

    def __init__(self, session: aiohttp.ClientSession, url: str, latest: Callable[[], int]) -> None:
        self.session, self.url, self._latest = session, url, latest
        self.exchanges: list[Exchange] = []
        self.sent_s: dict[int, float] = {}
        """By client, when it sent the request that it waits for."""

    async def run(self, number: int, chance: random.Random) -> None:
        """Be one client until cancelled. Every other client uses sessions."""
        for turn in itertools.count():
            kind, latest = chance.random(), self._latest()
            constraint = {"min_version": latest} if kind < 0.1 else {"max_version": latest} if kind > 0.98 else {}
            form = chance.choice(("stream", "stream", "plain", "native"))
            headers = {"X-Session-Id": f"{number}-{turn // _TURNS}"} if number % 2 else {}
            self.sent_s[number] = time.monotonic()
            exchange = await ask(
                self.session, self.url, chance.randint(*_TOKENS), constraint, form=form, headers=headers
            )
            del self.sent_s[number]
            self.exchanges.append(exchange)
            if exchange.status != 200:
                await asyncio.sleep(0.5)
