"""Connect one local socket to its stream in a tunnel."""

from __future__ import annotations

import asyncio
import contextlib
import select
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final, cast

import structlog

from ...ipc.router_answers import no_gateway
from .compression import FRAME_BYTES, Codec, Packer
from .windows import Budget

_log: Final = structlog.get_logger(__name__)

REFUSAL: Final = no_gateway("the tunnel cannot reach the gateway")
_PREFIX_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class Resources:
    """The state that all tunnels of one process share."""

    budget: Budget
    congestion: str = "auto"
    """The value of `limits.congestion`."""
    codec: Codec = field(default_factory=Codec)
    refused_algorithms: set[str] = field(default_factory=set)
    """The congestion controls whose refusal has been logged."""

    def share(self, node: bytes) -> Resources:
        """Return these resources with one node's share of the budget."""
        return replace(self, budget=self.budget.share(node))


class Stream(asyncio.Protocol):
    """One local socket. Its callbacks note what happened and call `notify`, and never write to the tunnel."""

    def __init__(self, notify: Callable[[Stream], None], resources: Resources, gateway: str, number: int = 0) -> None:
        self.notify = notify
        self.gateway = gateway
        self.number = number
        """The HTTP/2 stream ID; 0 until the stream is opened."""
        self.transport: asyncio.Transport | None = None
        self.outgoing = bytearray()
        self.packer: Packer | None = None
        self.unacknowledged = 0
        """The bytes that the socket has taken, but that have not been returned to the other end's window yet."""
        self.is_due = self.is_lost = self.is_reset = False
        self.is_accepted = False
        """Whether the host has said that it has taken the stream."""
        self._resources = resources
        self._is_full = True
        self._backlog = bytearray()
        """The frames that the socket has not taken, still compressed. Each follows its length and its kind."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send what has arrived early, unless the request has been abandoned."""
        self.transport = cast("asyncio.Transport", transport)
        if self.is_lost or (self.is_reset if self.number else _has_hung_up(transport)):
            self.abort()
        else:
            self.resume_writing()

    def data_received(self, data: bytes) -> None:
        """Keep about a frame for the tunnel."""
        if self.is_reset:
            return
        self.outgoing += data
        if len(self.outgoing) >= FRAME_BYTES and self.transport is not None:
            self.transport.pause_reading()
        self.notify(self)

    def connection_lost(self, _error: Exception | None) -> None:
        """Note that the socket has closed."""
        self.is_lost = True
        self._drop_backlog()
        self.notify(self)

    def pause_writing(self) -> None:
        """Let further frames wait, and so keep the stream's window shut."""
        self._is_full = True

    def resume_writing(self) -> None:
        """Write the frames that wait, for as long as the socket takes them."""
        self._is_full = False
        while self._backlog and not self._is_full:
            size, is_compressed = divmod(int.from_bytes(self._backlog[:_PREFIX_BYTES]), 2)
            data = bytes(self._backlog[_PREFIX_BYTES : (end := _PREFIX_BYTES + size)])
            del self._backlog[:end]
            self._resources.budget.take(-end)
            self._write(data, is_compressed=bool(is_compressed))
        if self.is_reset:
            self.finish()
        else:
            self.notify(self)

    def deliver(self, data: bytes, *, is_compressed: bool = False) -> None:
        """Pass a frame's data from the tunnel to the socket."""
        if not (self._is_full or self._backlog):
            self._write(data, is_compressed=is_compressed)
        elif data and not (self.is_lost or (self.transport is not None and self.transport.is_closing())):
            self._backlog += (2 * len(data) + is_compressed).to_bytes(_PREFIX_BYTES)
            self._backlog += data
            self._resources.budget.take(_PREFIX_BYTES + len(data))

    def refuse(self) -> None:
        """Answer a router's connection that has not reached the gateway, and end it."""
        if not self.is_reset:
            self.deliver(REFUSAL)
            self.finish()

    def finish(self) -> None:
        """End the response, and discard the rest of the request until the client closes.

        If the socket closed with unread data, the kernel would reset it and drop the tail (RFC 9112, section 9.6).
        """
        self.is_reset = True
        self.outgoing.clear()
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()
            if not self._backlog:
                with contextlib.suppress(OSError):  # the next read reports it
                    self.transport.write_eof()

    def abort(self) -> None:
        """Break the connection, and drop what waits for it."""
        self._drop_backlog()
        if self.transport is None:
            self.connection_lost(None)
        else:
            self.transport.abort()

    def _write(self, data: bytes, *, is_compressed: bool) -> None:
        self.unacknowledged += len(data)
        if self.transport is not None and not self.transport.is_closing():
            try:
                self.transport.write(self._resources.codec.decompress(data) if is_compressed else data)
            except ValueError as error:
                _log.warning("aborted a request in a tunnel", gateway=self.gateway, reason=str(error))
                self.abort()

    def _drop_backlog(self) -> None:
        if self._backlog:
            self._resources.budget.take(-len(self._backlog))
            self._backlog.clear()


def _has_hung_up(transport: asyncio.BaseTransport) -> bool:
    """Return whether a client has left while its connection waited to be accepted."""
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
    return bool(poll.poll(0))
