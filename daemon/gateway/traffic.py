"""Count the bytes of rollouts, for `fleet` and the metrics. Every router's requests pass here, by any path."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial

from aiohttp import web
from aiohttp.typedefs import Handler


class TrafficMeter:
    """The bytes of POST requests and their responses, with headers, that are not yet reported to the daemon."""

    def __init__(self) -> None:
        self._received_bytes = self._sent_bytes = 0

    def counted(self, handler: Handler) -> Handler:
        """Wrap a handler. A request counts when it ends, also if it is refused or its client has gone."""

        async def count(request: web.Request) -> web.StreamResponse:
            if request.method == "POST" and (task := asyncio.current_task()):
                task.add_done_callback(partial(self._add, request))  # aiohttp writes the response in the same task
            return await handler(request)

        return count

    @contextlib.contextmanager
    def reporting(self) -> Iterator[tuple[int, int]]:
        """Yield the bytes received and sent. If the block fails, they are kept for the next one."""
        received_bytes, sent_bytes = self._received_bytes, self._sent_bytes
        yield received_bytes, sent_bytes
        self._received_bytes -= received_bytes
        self._sent_bytes -= sent_bytes

    def _add(self, request: web.Request, _task: object) -> None:
        body_bytes = request.content.total_bytes if request.body_exists else 0
        # aiohttp counts a body with a Content-Encoding after it has decoded it.
        self._received_bytes += min(body_bytes, request.content_length or body_bytes)
        self._received_bytes += sum(len(name) + len(value) + len(b": \r\n") for name, value in request.raw_headers)
        self._sent_bytes += request.writer.output_size
