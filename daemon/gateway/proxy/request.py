"""Track one proxied request, including its timeout and error response."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec
from aiohttp import web
from multidict import CIMultiDict

from ..adapter_names import hide_versions
from ..admission import Admission
from ..errors import EngineFailedError, EngineTimeoutError, EngineUnavailableError, GatewayError
from ..response_stamp import Members
from ..version_policy import Applied

HOP_HEADERS: Final = frozenset(
    {
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
"""Headers that belong to one connection, not to the request or the answer."""
_NOT_SENT: Final = HOP_HEADERS | {"host", "content-length", "expect"}
_LAST_EVENT_S: Final = 1.0
"""How long a client may take to accept an error event. One that has stopped reading must not hold up an update."""


class ProxiedRequest:
    """The client's request, the body sent to the engine, and the response so far."""

    def __init__(self, request: web.Request, body: Any, *, versioned: bool = False) -> None:
        self.request = request
        self.body = body
        self.versioned = versioned
        self.sent: Members | None = None
        """The JSON object that the engine gets, on versioned routes."""
        self.added_headers: Mapping[str, str] = {}
        self.admission: Admission | None = None
        self.cache_version: int | None = None
        """The oldest version that its cached prefix may come from, once it is admitted under known weights."""
        self.format = self.device_kind = ""
        """The format of the weights that the request was admitted under, if the stream has formats."""
        self.counts = contextlib.ExitStack()
        """Holds this request's entries in the counts of running requests. It is closed when the request ends."""
        self.response: web.StreamResponse | None = None
        """The response, once its headers have been sent."""
        self.renamed: tuple[str, str] | None = None
        """The original and the current model name, if the response must get the original back."""
        self.hides_versions = False
        """Whether the response may have the engine's names of adapters."""
        self.broken = False
        """Whether the request was cancelled or failed before the engine's response was complete."""
        self.heard_s = time.monotonic()
        """When the engine last sent data."""

    @property
    def start(self) -> Applied | None:
        """The weights that the request began with."""
        return self.admission.start if self.admission else None

    @property
    def stream(self) -> str:
        """The stream under which the request was admitted, or ""."""
        return self.admission.stream if self.admission else ""

    @property
    def is_renamed(self) -> bool:
        """Whether `restore_name` may change the response."""
        return self.hides_versions or self.renamed is not None

    def request_headers(self) -> CIMultiDict[str]:
        """The caller's headers, without those that belong to its connection."""
        # A compressed answer could not be written into.
        dropped = _NOT_SENT | {"accept-encoding"} if self.versioned or self.is_renamed else _NOT_SENT
        headers = CIMultiDict(
            (name, value) for name, value in self.request.headers.items() if name.lower() not in dropped
        )
        if isinstance(self.body, bytes) and headers.get("Content-Encoding", "").lower() in {"gzip", "deflate"}:
            del headers["Content-Encoding"]  # aiohttp has decompressed the body
        if not isinstance(self.body, bytes) and (length := self.request.headers.get("Content-Length")) is not None:
            headers["Content-Length"] = length
        headers.update(self.added_headers)
        return headers

    def restore_name(self, data: bytes) -> bytes:
        """Put the names that the client knows back into a JSON body or event."""
        data = hide_versions(data) if self.hides_versions else data
        if self.renamed is None:
            return data
        original, current = (msgspec.json.encode(name)[:-1] for name in self.renamed)
        pattern = rb'("(?:model|id|root|parent|served_model_name)":\s*)' + re.escape(current) + rb'(?=[":])'
        return re.sub(pattern, lambda match: match[1] + original, data)

    @contextlib.contextmanager
    def listening(self, silence_s: float) -> Iterator[None]:
        """Interrupt the block with EngineTimeoutError if the engine sends nothing for `silence_s`.

        One timer per request checks `heard_s` when it fires. aiohttp's own timer would be reset for every token.
        """
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        silent = False
        timer: asyncio.TimerHandle
        self.heard_s = time.monotonic()

        def look() -> None:
            nonlocal timer, silent
            left_s = self.heard_s + silence_s - time.monotonic()
            if left_s > 0:
                timer = loop.call_later(left_s, look)
            else:
                silent = True
                task.cancel()

        timer = loop.call_later(silence_s, look)
        try:
            yield
        except asyncio.CancelledError:
            if not silent or task.uncancel():
                raise
            raise EngineTimeoutError(
                f"the engine sent no data for {silence_s:g} s, so the request was aborted"
            ) from None
        finally:
            timer.cancel()

    @property
    def client_has_gone(self) -> bool:
        """Whether the client has disconnected."""
        transport = self.request.transport
        return transport is None or transport.is_closing()

    async def refuse(self, error: GatewayError) -> web.StreamResponse:
        """End the request with `error`, by raising it if the response has not begun.

        Otherwise, an event stream ends with an error event, and any other response is cut off.
        """
        self.broken = True
        response = self.response
        if response is None:
            if isinstance(error, EngineUnavailableError):
                raise EngineFailedError(error.args[0], remedy=error.remedy)
            raise error
        if response.content_type == "text/event-stream":
            # Anthropic's clients ignore events without a name.
            name = b"event: error\n" if self.request.path.startswith("/v1/messages") else b""
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LAST_EVENT_S):
                    await response.write_eof(name + b"data: " + msgspec.json.encode(error.body) + b"\n\n")
                    return response
        if self.request.transport is not None:
            self.request.transport.abort()
        return response
