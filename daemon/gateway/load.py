"""Support load balancing: report the engine's load in health checks, and delay failures so they attract no traffic."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass
from typing import Final, Self

import msgspec
from aiohttp import web

from .admission import AdmissionGate
from .drivers.base import Engine, EngineAnswerError, EngineError, EngineRefusedError
from .errors import WRONG_FORMAT_HEADER

LOAD_HEADER: Final = "X-Patchswarm-Load"
SLOW_FAILURE_HEADER: Final = "X-Patchswarm-Fail-Slowly"
"""Asks the gateway to delay error responses. A router sets it if it has other requests and other gateways."""
POLL_S: Final = 0.5
_FAILURE_S: Final = 0.5
"""How long a failure is delayed. This is longer than a router takes to notice failures."""
_TIMEOUT_S: Final = 5.0
_REPORT: Final = re.compile(r"(\d{1,12}) (\d{1,6}) (\d{1,6}) (\d{1,6}) (100|\d{1,2})", re.ASCII)
_VLLM_GAUGES: Final = ("num_requests_running", "num_requests_waiting", "kv_cache_usage_perc", "generation_tokens_total")


@dataclass(frozen=True, slots=True)
class LoadReport:
    """One reading. The engine counts sequences, of which a request can have several."""

    serial: int
    requests: int = 0
    """The number of running requests that the gateway has passed to the engine, from all routers and clients."""
    running: int = 0
    waiting: int = 0
    cache_percent: int = 0
    """How much of the KV cache the running sequences take."""

    def __str__(self) -> str:
        return f"{self.serial} {self.requests} {self.running} {self.waiting} {self.cache_percent}"

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Read the header's value, or return None if it is anything else."""
        found = _REPORT.match(text)
        return cls(*map(int, found.groups())) if found else None


class _Rank(msgspec.Struct):
    """A data-parallel rank, with the names of SGLang's /v1/loads."""

    num_running_reqs: float = 0
    num_waiting_reqs: float = 0
    token_usage: float = 0
    num_used_tokens: float | None = None
    """A figure that changes while the rank generates. For vLLM, it is the count of generated tokens."""
    gen_throughput: float = 0


class _Loads(msgspec.Struct):
    loads: list[_Rank]


async def delay_failure(request: web.Request, response: web.StreamResponse) -> None:
    """Delay an error response, in `on_response_prepare`. A gateway that fails at once would drain the router's queue.

    HAProxy could hold the answer itself, but not in 2.6.12, which Debian 12 has.
    """
    if (
        response.status >= 400
        and SLOW_FAILURE_HEADER in request.headers
        and WRONG_FORMAT_HEADER not in response.headers
    ):
        await asyncio.sleep(_FAILURE_S)


async def report_load(
    engine: Engine,
    gate: AdmissionGate,
    headers: MutableMapping[str, str],
    observe: Callable[[object], None] = lambda _progress: None,
) -> None:
    """Keep LOAD_HEADER current until cancelled. It is absent if the engine does not report its load.

    An engine is asked once when it begins to serve, and then only while it has requests.
    `observe` gets the figures that change with every forward pass, if the engine has such.
    """
    if engine.name not in {"vllm", "sglang"}:
        return
    headers[LOAD_HEADER], was_asked = str(LoadReport(0)), False
    for serial in itertools.count(1):
        if gate.blocked:
            was_asked = False
        elif gate.active or not was_asked:
            with contextlib.suppress(EngineError):  # the last report stays while a busy engine does not answer
                ranks = await _ranks(engine)
                if engine.name == "sglang" and any(each.num_running_reqs for each in ranks):
                    observe(serial)  # its figures may lag by many steps, and a scheduler that hangs fails the polls
                elif ranks and all(each.num_used_tokens is not None for each in ranks):
                    observe([(each.token_usage, each.num_used_tokens, each.gen_throughput) for each in ranks])
                if report := _summarize(serial, ranks, gate.active):
                    headers[LOAD_HEADER] = str(report)
                else:
                    headers.pop(LOAD_HEADER, None)
            was_asked = True
        elif LOAD_HEADER in headers:
            headers[LOAD_HEADER] = str(LoadReport(serial))
        await asyncio.sleep(POLL_S)


async def _ranks(engine: Engine) -> list[_Rank]:
    """Return [] for an engine that has no such report, like vLLM with --disable-log-stats. Raises EngineError."""
    try:
        if engine.name == "sglang":
            answer = await engine.call("GET", "/v1/loads?include=core", timeout_s=_TIMEOUT_S)
            return msgspec.convert(answer, _Loads).loads
        text = str(await engine.call("GET", "/metrics", timeout_s=_TIMEOUT_S))
        gauges = (re.findall(rf"\nvllm:{name}(?:{{.*}})? (\S+)", f"\n{text}") for name in _VLLM_GAUGES)
        running, *others = gauges
        ranks = itertools.zip_longest(running, *others[: None if others[-1] else -1], fillvalue=0) if running else ()
        return [_Rank(*map(float, rank)) for rank in ranks]
    except (EngineAnswerError, EngineRefusedError, ValueError):
        return []


def _summarize(serial: int, ranks: list[_Rank], requests: int) -> LoadReport | None:
    running, waiting = sum(each.num_running_reqs for each in ranks), sum(each.num_waiting_reqs for each in ranks)
    usage = sum(each.token_usage for each in ranks)
    if not ranks or not all(0 <= each < 1e6 for each in (running, waiting, usage)):
        return None
    return LoadReport(serial, requests, round(running), round(waiting), min(round(100 * usage / len(ranks)), 100))
