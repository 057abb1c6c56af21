"""Send a trainer's generation requests to `patchswarm route`, with retries, session affinity and version labels."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import logging
import os
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final, Generic, NotRequired, TypedDict, TypeVar, cast
from urllib.parse import urlsplit

import aiohttp
import msgspec

from ...protocol.text import shorten
from ..errors import BadInputError, DaemonError, Exit, InProcessError
from ..ipc.formats import format_name
from ..runtime.keepalive import CONNECT_S, keep_alive
from ..runtime.trust import client_tls
from ..trainer.outage import Outage, outage_limit_s
from ..trainer.sample_formats import LABELS, joined_labels
from .router_watch import RouterFrozenError, RouterWatch
from .settings import global_rank, is_set

T = TypeVar("T")

SESSION_HEADER: Final = "X-Session-Id"
PREFER_FORMAT_HEADER: Final = "X-Patchswarm-Prefer-Format"
MAX_SHOWN: Final = 1500
"""How many characters of an error response are shown. A gateway's may quote its engine's."""
_PARTIAL_HEADER: Final = "X-Patchswarm-Partial"
_REQUIRE_ROUTER: Final = "PATCHSWARM_REQUIRE_ROUTER"
_RETRIED: Final = frozenset({409, 429, 499, 502, 503, 504})
_ROLLOUTS: Final = ("/generate", "/v1/", "/inference/v1/generate")
_RETRY_S: Final = 0.5
_HANDSHAKE_S: Final = 2.0


class RolloutError(InProcessError):
    """A rollout was refused, timed out, or came from weights outside its constraint."""

    slug = "rollout-failed"
    title = "The rollout failed"
    exit = Exit.REFUSED


class Turn(TypedDict):
    """One generation of an episode: its length, the versions at its first and last token, and who answered.

    Only a stream with formats has the last two.
    """

    tokens: int
    weight_version: int
    weight_version_end: int
    gateway: str
    weight_format: NotRequired[str]
    device_kind: NotRequired[str]


def columns(episodes: Sequence[Sequence[Turn]]) -> dict[str, list[Any]]:
    """Return what reward functions are told about each episode. Each must have a turn."""
    origins = [joined_labels(turns) for turns in episodes]
    return {
        "weight_version": [min(turn["weight_version"] for turn in turns) for turns in episodes],
        "weight_version_end": [max(turn["weight_version_end"] for turn in turns) for turns in episodes],
        "gateway": [turns[-1]["gateway"] for turns in episodes],
        "fleet_turns": [list(turns) for turns in episodes],
        **{key: [each.get(key) for each in origins] for key in LABELS if any(origins)},
    }


def demanded(formats: str | Sequence[str] | None, published: Collection[str] = ()) -> dict[str, list[str]]:
    """Return the part of a request's `weight_version` that demands these formats, if any. Raises BadInputError."""
    if formats is None:
        return {}
    names = [format_name(each) for each in (formats.split(",") if isinstance(formats, str) else formats)]
    if not names or (published and not set(names) <= set(published)):
        remedy = f"name some of {', '.join(published) or 'the formats of the stream'}"
        raise BadInputError(f"no host could answer a request for the formats {formats!r}", remedy=remedy)
    return {"formats": names}


class _Reason(msgspec.Struct):
    type: str


class _Choice(msgspec.Struct):
    finish_reason: str | None = None


class _Labels(msgspec.Struct):
    """The version labels of a response. A request that was aborted before it began has none."""

    weight_version_start: int | None = None
    weight_version_end: int | None = None
    weight_format: str | None = None
    device_kind: str | None = None
    choices: tuple[_Choice, ...] = ()
    finish_reason: _Reason | None = None

    @property
    def is_aborted(self) -> bool:
        return self.finish_reason == _Reason("abort") or _Choice("abort") in self.choices


class _SglangLabels(msgspec.Struct):
    meta_info: _Labels


@dataclass(frozen=True)
class Answer(Generic[T]):
    """A decoded response, with the versions at its first and last token.

    `origin` has its `weight_format` and `device_kind`, as far as it names them.
    """

    body: T
    start: int
    end: int
    gateway: str
    is_partial: bool = False
    origin: Mapping[str, str] = field(default_factory=dict)

    def turn(self, tokens: int, low: int, high: int) -> Turn:
        """Return the labels. Raises RolloutError unless the versions lie between `low` and `high`."""
        if not low <= self.start <= self.end <= high:
            raise RolloutError(
                f"a rollout used versions {self.start} to {self.end}, outside {low} to {high}",
                remedy="check that the router forwards the weight_version field, and that nobody else publishes",
            )
        turn = Turn(tokens=tokens, weight_version=self.start, weight_version_end=self.end, gateway=self.gateway)
        return cast("Turn", {**turn, **self.origin})


@functools.cache
def _system_tls() -> ssl.SSLContext:
    """Load the system's CAs once, because that takes milliseconds and every rollout opens a connection."""
    return client_tls(None)


@dataclass
class Endpoint:
    """The addresses of equivalent routers, or of a gateway. It can be pickled.

    `timeout_s` limits each request with its retries. Once a router has answered, the time in which none can be reached
    counts towards `outage` instead.
    """

    urls: tuple[str, ...]
    token: str = field(repr=False)
    ca_file: str | os.PathLike[str] | None
    timeout_s: float
    outage: Outage
    answered: str = ""
    """The router that answered last. Requests stay with it, because it knows their sessions."""
    failure: str = ""
    """The failure that was logged last."""

    @classmethod
    def of(cls, address: str, token: str | None, ca_file: str | os.PathLike[str] | None, timeout_s: float) -> Endpoint:
        """Accept comma-separated addresses, also without a scheme or with /v1.

        The default token is $PATCHSWARM_GATEWAY_TOKEN. Raises RolloutError for a malformed address.
        """
        urls = tuple(dict.fromkeys(map(_url_of, address.replace(",", " ").split() or [""])))
        token = os.environ.get("PATCHSWARM_GATEWAY_TOKEN", "") if token is None else token
        outage = Outage(f"the router at {' or '.join(urls)}", outage_limit_s())
        return cls(urls, token.strip(), ca_file, timeout_s, outage)

    @property
    def url(self) -> str:
        """The router to try first."""
        return self.answered or self.urls[0]

    def after(self, url: str) -> str:
        """Return the router to try when the one at `url` has failed."""
        return self.urls[(self.urls.index(url) + 1) % len(self.urls)]

    def watch(self, url: str, path: str) -> RouterWatch:
        """Return the `RouterWatch` for a request.

        With only one router, a frozen `route` is tolerated while its HAProxy works.
        """
        return RouterWatch.of(url, needs_route=len(self.urls) > 1 or not path.startswith(_ROLLOUTS))

    def checked(self) -> Endpoint:
        """Return this endpoint. With $PATCHSWARM_REQUIRE_ROUTER, rank 0 raises RolloutError unless a router answers.

        Call it only where a job starts: a worker cannot tell a wrong address from an outage.
        """
        if is_set(_REQUIRE_ROUTER) and global_rank() == 0:
            self.answered = run_blocking(self._first_to_answer())
        return self

    async def _first_to_answer(self) -> str:
        """Return the first router that answers, with any status. Raises RolloutError if none does.

        No host serves before the first publish, and /health would wait for one.
        """
        failures = []
        async with self.connect() as connection:
            for url in self.urls:
                try:
                    async with asyncio.timeout(CONNECT_S), connection.session.get(f"{url}/workers"):
                        return url
                except (aiohttp.ClientError, TimeoutError) as error:
                    failures.append(f"{url} ({str(error) or 'timed out'})")
        remedy = f"check the address and start 'patchswarm route' first, or unset {_REQUIRE_ROUTER} to wait for it"
        raise RolloutError(f"no router answers at {' or '.join(failures)}", remedy=remedy)

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[Connection]:
        """Open a connection pool on the running event loop."""
        tls = client_tls(self.ca_file) if self.ca_file else _system_tls()
        async with aiohttp.ClientSession(
            connector=_Connector(limit=0, ssl=tls),
            headers={"Authorization": f"Bearer {self.token}"} if self.token else {},
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S),
        ) as session:
            yield Connection(self, session)


def _url_of(address: str) -> str:
    url = address if "://" in address else f"http://{address}"
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        host = (parts.hostname or "").encode("idna").decode()
        if re.fullmatch(r"[\d.]+", host):
            ipaddress.ip_address(host)
        has_host = re.fullmatch(r"[\w.:%-]+", host) and not re.match(r"https?:?/", url.partition("://")[2])
        if has_host and parts.scheme in {"http", "https"} and parts.port != 0 and not parts.netloc.endswith(":"):
            return url.rstrip("/").removesuffix("/v1")
    raise RolloutError(f"{address!r} is not a router's address", remedy="give HOST:PORT, or an http or https URL")


async def _refuse_tls_port(url: str) -> None:
    """Raise RolloutError if an http URL names a TLS port. Such a port disconnects like a proxy without a router."""
    parts, trusts_nobody = urlsplit(url), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if parts.scheme == "http":
        with contextlib.suppress(OSError):
            try:
                async with asyncio.timeout(_HANDSHAKE_S):
                    await asyncio.open_connection(parts.hostname, parts.port or 80, ssl=trusts_nobody)
            except ssl.SSLCertVerificationError:
                remedy = "use https for a router with a certificate, and check that this is not a daemon's peer port"
                raise RolloutError(f"{url} speaks TLS, not plain HTTP", remedy=remedy) from None


class _Connector(aiohttp.TCPConnector):
    async def connect(self, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*args, **kwargs)
        keep_alive(connection.transport)
        return connection


class _TryAgainError(Exception):
    """A request failed for a transient reason."""


class Connection:
    """Requests to one endpoint. All methods raise RolloutError for a refusal or a timeout."""

    def __init__(self, endpoint: Endpoint, session: aiohttp.ClientSession) -> None:
        self.session = session
        self._endpoint = endpoint

    async def wait_ready(self) -> None:
        """Wait until a gateway answers."""
        await self.retrying("/health", lambda url: self._send("GET", f"{url}/health"))

    async def generate(
        self,
        path: str,
        body: Callable[[], Any],
        kind: type[T],
        session_id: str = "",
        *,
        partial: bool = False,
        prefer: str | None = None,
    ) -> Answer[T]:
        """POST the result of `body`, which is called for each attempt. Requests with one `session_id` stay on one host.

        An aborted request is sent again. With `partial`, its answer is returned instead, for the caller to continue.
        The router uses the format `prefer` if that has a host.
        """
        headers = {_PARTIAL_HEADER: str(partial).lower()} | ({SESSION_HEADER: session_id} if session_id else {})
        headers |= {PREFER_FORMAT_HEADER: prefer} if prefer else {}
        is_sglang = path == "/generate"

        def foreign(problem: object) -> RolloutError:
            remedy = f"use a patchswarm gateway in front of {'SGLang' if is_sglang else 'vLLM'}"
            return RolloutError(f"{self._endpoint.url}{path}: {problem}", remedy=remedy)

        async def attempt(url: str) -> Answer[T]:
            data, gateway = await self._send("POST", url + path, json=body(), headers=headers)
            try:
                decode = msgspec.json.decode
                labels = decode(data, type=_SglangLabels).meta_info if is_sglang else decode(data, type=_Labels)
                start, end = labels.weight_version_start, labels.weight_version_end
                if labels.is_aborted and (not partial or start is None):
                    raise _TryAgainError(f"{gateway} aborted the request")
                if start is None or end is None:
                    raise foreign("the response has no version labels")
                origin = {key: value for key in LABELS if (value := getattr(labels, key))}
                return Answer(decode(data, type=kind), start, end, gateway, labels.is_aborted, origin)
            except msgspec.DecodeError as error:
                raise foreign(error) from None

        return await self.retrying(path, attempt)

    async def retrying(self, path: str, attempt: Callable[[str], Awaitable[T]], wanted: str = "rollout") -> T:
        """Call `attempt` with one router's URL after another, until it succeeds. Only one attempt runs at a time."""
        endpoint, clock, failure = self._endpoint, asyncio.get_running_loop().time, "no response"
        url, left_s, lost_s, unreachable = endpoint.url, endpoint.timeout_s, 0.0, set[str]()
        while left_s > 0:
            began_s, watch, suspicion = clock(), endpoint.watch(url, path), None
            try:
                async with asyncio.timeout(left_s) as limit, watch.cancelling():
                    result = await attempt(url)
            except DaemonError:  # a refusal
                watch.note_answer()
                raise
            except (_TryAgainError, aiohttp.ClientResponseError) as error:
                watch.note_answer()
                if isinstance(error, aiohttp.ClientResponseError) and error.status not in _RETRIED:
                    raise RolloutError(f"{url}{path}: {error}", remedy="check the endpoint's URL and token") from None
                failure, endpoint.answered = str(error), endpoint.answered or url
                unreachable.discard(url)
                endpoint.outage.end()
            except (aiohttp.ClientSSLError, aiohttp.InvalidURL, aiohttp.NonHttpUrlClientError) as error:
                raise RolloutError(f"{url}{path}: {error}", remedy="check the endpoint's URL and ca_file") from None
            except (aiohttp.ClientError, TimeoutError, RouterFrozenError) as error:
                suspicion = watch.suspicion() if limit.expired() and len(endpoint.urls) > 1 else None
                if limit.expired() and not suspicion and (url not in unreachable or left_s > CONNECT_S):
                    break
                failure = str(suspicion or error) or type(error).__name__
                if not endpoint.answered:
                    if url not in unreachable:
                        await _refuse_tls_port(url)
                    failure = f"no router has answered yet, so check the address ({failure})"
                unreachable.add(url)
            else:
                endpoint.answered = url
                endpoint.outage.end()
                return result
            is_outage = url in unreachable and bool(endpoint.answered) and endpoint.outage.limit_s > 0
            if is_outage and len(unreachable) == len(endpoint.urls):
                if not endpoint.outage.allows_retry(failure):
                    problem = f"{url}{path}: no router answered within {endpoint.outage.limit_s:g} s: {failure}"
                    raise RolloutError(problem, remedy="start 'patchswarm route'")
            elif failure != endpoint.failure and (url == endpoint.url or url not in unreachable):
                endpoint.failure = failure
                logging.getLogger("patchswarm").warning("%s%s: retrying: %s; %.0f s left", url, path, failure, left_s)
            following = endpoint.after(url)
            if url in unreachable and url == endpoint.answered:  # new requests need not find that out again
                endpoint.answered = following
            await asyncio.sleep(_RETRY_S)
            # A request whose own connection always breaks must end too, although others get through.
            if (is_outage or suspicion) and lost_s < endpoint.timeout_s + endpoint.outage.limit_s:
                lost_s += clock() - began_s
            else:
                left_s -= clock() - began_s
            url = following
        problem = f"{endpoint.url}{path}: no {wanted} within {endpoint.timeout_s:g} s: {failure}"
        raise RolloutError(problem, remedy="see 'patchswarm fleet'")

    async def _send(self, method: str, url: str, **options: Any) -> tuple[bytes, str]:
        """Return the body of a successful response, and the gateway that gave it."""
        async with self.session.request(method, url, **options) as response:
            data = await response.read()
        if response.status != 200:
            failure = f"HTTP {response.status}: {shorten(data.decode(errors='replace'), MAX_SHOWN)}"
            if response.headers.get("X-Should-Retry") == "false":  # for example, the request kills engines
                raise RolloutError(f"{url}: {failure}", remedy="see the engines' logs")
            has_passed = response.status == 409 and "Retry-After" not in response.headers
            if response.status in _RETRIED and not has_passed:
                raise _TryAgainError(failure)
            raise RolloutError(f"{url}: {failure}", remedy="check the token, model and sampling settings")
        return data, response.headers.get("X-Patchswarm-Gateway", response.url.authority)


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Run on a loop in another thread, because a notebook's own loop may be running. Ctrl-C cancels the work."""
    with contextlib.closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor(1) as pool:
        task = loop.create_task(work)
        try:
            return pool.submit(loop.run_until_complete, task).result()
        finally:
            loop.call_soon_threadsafe(task.cancel)
