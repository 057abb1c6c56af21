"""Carry many TCP connections over one, as HTTP/2 CONNECT streams (RFC 9113, section 8.5).

The router's side is the HTTP/2 client, although the host dialed. Bytes pass unchanged, so a gateway's own TLS and
token apply end to end. A stream's window reopens only as its local socket takes the data, and the connection's window
reopens at once, so a slow reader stalls only its own stream. There is no half-close: RST_STREAM follows the last byte.

Each end carries a response until the next one has it, so an idle tunnel can be cut without loss. The host follows
RST_STREAM with a PING, and waits for the answer. The router waits until its client closes, even if the tunnel is gone.

A connection that does not reach its gateway gets a 503, by which the router knows that the request has not run. A TLS
client takes that for a failed handshake. A host that wants no more connections sets its limit on streams to 0.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error, StreamClosedError, StreamIDTooLowError, TooManyStreamsError
from h2.settings import SettingCodes, Settings

from ...ipc.router_answers import no_gateway
from ...runtime.threads import within
from ..pki.tls import Streams

MAX_STREAMS: Final = 8192
WINDOW_BYTES: Final = 256 * 1024
PING_S: Final = 5.0
"""Pings also keep the connection's entry in NAT tables and proxies."""
SILENCE_S: Final = 20.0
"""Longer than on a control connection, because closing a tunnel cuts the generations in it."""

_CONNECTION_WINDOW_BYTES: Final = 1 << 30
_BATCH_BYTES: Final = 64 * 1024
_FRAME_BYTES: Final = 16 * 1024
_MAX_UNSENT_BYTES: Final = 8 * 1024 * 1024
"""Only replies to a peer that sends without reading can pile up this far."""
_REFUSAL: Final = no_gateway("the tunnel cannot reach the gateway")

Locate = Callable[[str], tuple[str, int] | None]
"""Returns the local address of the gateway with this ID, or None if the other side may not connect to it."""


class _Connection(H2Connection):
    """An h2 connection that mostly skips h2's scan of all streams at each open. `Tunnel` enforces the stream limit."""

    MAX_CLOSED_STREAMS = MAX_STREAMS  # h2 would remember 65,536, in each of a router's tunnels
    _opened = 0

    @property
    def open_outbound_streams(self) -> int:
        return super().open_outbound_streams if self._is_count_due() else 0

    @property
    def open_inbound_streams(self) -> int:
        return super().open_inbound_streams if self._is_count_due() else 0

    def _is_count_due(self) -> bool:
        """Return True on every 64th call. h2 must count streams occasionally, because that frees the closed ones."""
        self._opened += 1
        return self._opened % 64 == 0


class Stream(asyncio.Protocol):
    """One local socket. Its callbacks only note what happened and call `notify`."""

    def __init__(self, notify: Callable[[Stream], None], gateway: str, number: int = 0) -> None:
        self.notify = notify
        self.gateway = gateway
        self.number = number
        """The HTTP/2 stream ID; 0 until the stream is opened."""
        self.transport: asyncio.Transport | None = None
        self.outgoing = bytearray()
        self.unacknowledged = 0
        self.is_due = self.is_full = self.is_lost = self.is_reset = False
        self.is_accepted = False
        """Whether the host has taken the stream. Only the router's end knows."""
        self._early = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send what has arrived early, unless the router has abandoned the request."""
        self.transport = cast("asyncio.Transport", transport)
        if self.is_reset and self.number:
            self.transport.abort()
            return
        self.transport.write(bytes(self._early))
        self._early.clear()
        if self.is_reset:
            self.finish()
        else:
            self.notify(self)

    def data_received(self, data: bytes) -> None:
        """Keep up to a batch for the tunnel."""
        if self.is_reset:
            return
        self.outgoing += data
        if len(self.outgoing) >= _BATCH_BYTES and self.transport is not None:
            self.transport.pause_reading()
        self.notify(self)

    def connection_lost(self, _error: Exception | None) -> None:
        """Note that the socket has closed."""
        self.is_lost = True
        self.notify(self)

    def pause_writing(self) -> None:
        """Keep the stream's window shut."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Let the stream's window reopen."""
        self.is_full = False
        self.notify(self)

    def deliver(self, data: bytes) -> None:
        """Pass bytes from the tunnel to the socket."""
        if self.transport is None:
            self._early += data
        elif not self.transport.is_closing():
            self.transport.write(data)

    def refuse(self) -> None:
        """Answer a router's connection that has not reached the gateway, and end it."""
        if not self.is_reset:
            self.deliver(_REFUSAL)
            self.finish()

    def finish(self) -> None:
        """End the response, and discard the rest of the request until the client closes.

        If the socket closed with unread data, the kernel would reset it and drop the tail (RFC 9112, section 9.6).
        """
        self.is_reset = True
        self.outgoing.clear()
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()
            with contextlib.suppress(OSError):  # the next read reports it
                self.transport.write_eof()


class Tunnel:
    """One end of a tunnel. The host's end has `locate`; the router's end gets its connections from `protocol`."""

    def __init__(self, streams: Streams, locate: Locate | None = None) -> None:
        self._reader, self._writer = streams
        self._locate = locate
        self._is_router = locate is None
        self._h2 = _Connection(H2Configuration(client_side=self._is_router, header_encoding=None))
        self._h2.local_settings = Settings(
            self._is_router,
            {
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
                SettingCodes.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
            },
        )
        self._streams: set[Stream] = set()
        self._by_number: dict[int, Stream] = {}
        self._unconfirmed: dict[bytes, Stream] = {}
        """The streams that the host has sent to their end, by the data of the PING that followed."""
        self._due: deque[Stream] = deque()
        self._wake = asyncio.Event()
        self._tasks = asyncio.TaskGroup()
        self._heard_s = time.monotonic()
        self._heard = asyncio.Event()
        self._reason = ""
        self._is_draining = False
        self.on_ready: Callable[[], None] = lambda: None
        """Called when `is_ready` may have become true."""
        self.was_answered = False
        """Whether the other end has sent anything, and so has accepted the tunnel."""

    @property
    def is_idle(self) -> bool:
        """Whether no connection is being carried."""
        return not self._streams

    @property
    def is_ready(self) -> bool:
        """Whether the host takes new connections."""
        return self.was_answered and not self._reason and self._h2.remote_settings.max_concurrent_streams > 0

    def protocol(self, gateway: str) -> asyncio.Protocol:
        """Return the protocol for a local connection that is to reach the gateway with this ID."""
        stream = Stream(self._notify, gateway)
        self.carry(stream)
        return stream

    def carry(self, stream: Stream) -> None:
        """Take over a local connection of which nothing has been sent."""
        if self._reason or len(self._streams) >= MAX_STREAMS:
            stream.refuse()
            return
        self._streams.add(stream)
        stream.notify = self._notify
        if stream.transport is not None:
            self._notify(stream)

    def set_draining(self, is_draining: bool) -> None:
        """Tell the router whether this host wants no more connections. Open ones go on."""
        if is_draining != self._is_draining and self.was_answered and not self._reason:
            self._is_draining = is_draining
            self._h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 0 if is_draining else MAX_STREAMS})
            self._wake.set()

    def carries(self) -> set[str]:
        """Return the IDs of the gateways that have open connections."""
        return {stream.gateway for stream in self._streams}

    def cut(self, gateway: str) -> None:
        """Break the connections to one gateway."""
        for stream in self._streams:
            if stream.gateway == gateway and stream.transport is not None:
                stream.transport.abort()

    async def answers(self, within_s: float) -> bool:
        """Ping the other end, and return whether anything arrives in time."""
        if not self._reason:
            self._heard.clear()
            self._h2.ping(bytes(8))
            self._wake.set()
            await within(within_s, self._heard.wait())
        return self._heard.is_set() and not self._reason

    def close(self, reason: str) -> None:
        """Cut the tunnel and every connection in it."""
        self._reason = self._reason or reason
        self._writer.transport.abort()
        self._heard.set()

    async def run(self) -> str:
        """Carry connections until the tunnel closes, and return why it did."""
        try:
            async with self._tasks:
                if connection := self._writer.get_extra_info("socket"):
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    # Tokens would otherwise queue in the kernel behind megabytes of another stream.
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 2 * _BATCH_BYTES)
                self._h2.initiate_connection()
                self._flush()
                self._tasks.create_task(self._send())
                self._tasks.create_task(self._ping())
                await self._receive()
        except* (OSError, H2Error) as errors:
            self.close(str(errors.exceptions[0]) or type(errors.exceptions[0]).__name__)
        finally:
            self.close("stopping")
            for stream in list(self._streams):
                stream.is_accepted = bool(stream.number)  # its request may have run
                self._end(stream)
        return self._reason

    async def linger(self) -> None:
        """After `run`, wait until the router's clients have taken what had arrived for them."""
        while self._streams:
            self._wake.clear()
            await self._wake.wait()

    async def _ping(self) -> None:
        while time.monotonic() - self._heard_s < SILENCE_S:
            await asyncio.sleep(PING_S)
            self._h2.ping(bytes(8))
            self._flush()
        raise TimeoutError(f"nothing received for {SILENCE_S:g} s")

    def _flush(self) -> None:
        if (data := self._h2.data_to_send()) and not self._writer.is_closing():
            self._writer.write(data)
            if self._writer.transport.get_write_buffer_size() > _MAX_UNSENT_BYTES:
                raise ConnectionError("the other end does not read")

    # -- from the tunnel to local sockets -------------------------------------------------------------------

    async def _receive(self) -> None:
        while data := await self._reader.read(_BATCH_BYTES):
            self._heard_s, self.was_answered = time.monotonic(), True
            self._heard.set()
            for event in self._h2.receive_data(data):
                self._handle(event)
            if (window := self._h2.inbound_flow_control_window) < _CONNECTION_WINDOW_BYTES // 2:
                self._h2.increment_flow_control_window(_CONNECTION_WINDOW_BYTES - window)
            self._flush()
        raise ConnectionError("closed by the other end")

    def _handle(self, event: events.Event) -> None:
        stream = self._by_number.get(getattr(event, "stream_id", 0))
        match event:
            case events.DataReceived() if stream:
                stream.deliver(event.data)
                stream.unacknowledged += event.flow_controlled_length
                if stream.unacknowledged >= WINDOW_BYTES // 4:
                    self._notify(stream)
            case events.ResponseReceived() if stream:
                stream.is_accepted = True
            case events.StreamReset() if stream:
                self._end(stream)
            case events.PingAckReceived() if event.ping_data in self._unconfirmed:
                self._end(self._unconfirmed.pop(event.ping_data))
            case events.WindowUpdated() if stream:
                self._notify(stream)
            case events.WindowUpdated(stream_id=0) | events.RemoteSettingsChanged():
                for each in self._by_number.values():
                    self._notify(each)
                self.on_ready()
            case events.RequestReceived():
                with contextlib.suppress(StreamClosedError, StreamIDTooLowError):  # reset later in the same read
                    self._accept(event.stream_id, dict(event.headers).get(b":authority", b"").decode("latin-1"))
            case events.ConnectionTerminated():
                raise ConnectionError(f"the other end reported {event.error_code!r}")

    def _accept(self, number: int, gateway: str) -> None:
        address = self._locate(gateway) if self._locate and len(self._streams) < MAX_STREAMS else None
        if address is None:
            self._h2.reset_stream(number)
            return
        self._h2.send_headers(number, [(b":status", b"200")])
        stream = self._by_number[number] = Stream(self._notify, gateway, number)
        self._streams.add(stream)
        self._tasks.create_task(_connect(stream, *address))

    def _end(self, stream: Stream) -> None:
        """Forget a stream's number. It counts as carried until its socket has closed."""
        self._by_number.pop(stream.number, None)
        if stream.is_lost:
            self._streams.discard(stream)
        elif self._is_router and not stream.is_accepted:
            stream.refuse()
        elif self._is_router:
            stream.finish()
        elif stream.transport is not None:
            stream.transport.abort()  # the rest of an abandoned request is not delivered
        stream.is_reset = True

    # -- from local sockets to the tunnel -------------------------------------------------------------------

    def _notify(self, stream: Stream) -> None:
        if self._reason and stream.is_lost:
            self._streams.discard(stream)
            self._wake.set()
        elif not (stream.is_due or self._reason):
            stream.is_due = True
            self._due.append(stream)
            self._wake.set()

    async def _send(self) -> None:
        """Give each stream that is due one frame in turn."""
        while True:
            await self._wake.wait()
            size = 0
            while self._due and size < _BATCH_BYTES:
                stream = self._due.popleft()
                stream.is_due = False
                try:
                    size += self._advance(stream)
                except (StreamClosedError, TooManyStreamsError):
                    self._end(stream)
            if not self._due:
                self._wake.clear()
            self._flush()
            await self._writer.drain()

    def _advance(self, stream: Stream) -> int:
        """Open, acknowledge, send or reset, as the stream needs. Returns the number of bytes sent."""
        if stream.is_reset or (stream.is_lost and self._is_router):
            if stream.number and not stream.is_reset:
                self._h2.reset_stream(stream.number)
            self._end(stream)
            return 0
        if stream.is_lost and not stream.outgoing:
            self._h2.reset_stream(stream.number)
            self._h2.ping(mark := stream.number.to_bytes(8))
            self._unconfirmed[mark] = self._by_number.pop(stream.number)
            return 0
        if not stream.number:
            number = self._h2.get_next_available_stream_id()
            self._h2.send_headers(number, [(b":method", b"CONNECT"), (b":authority", stream.gateway.encode())])
            stream.number, self._by_number[number] = number, stream
        if stream.unacknowledged >= WINDOW_BYTES // 4 and stream.transport is not None and not stream.is_full:
            self._h2.increment_flow_control_window(stream.unacknowledged, stream.number)
            stream.unacknowledged = 0
        size = min(len(stream.outgoing), self._h2.local_flow_control_window(stream.number), _FRAME_BYTES)
        if size <= 0:
            return 0
        self._h2.send_data(stream.number, bytes(stream.outgoing[:size]))
        del stream.outgoing[:size]
        if stream.outgoing or stream.is_lost:
            self._notify(stream)
        if not stream.outgoing and stream.transport is not None and not stream.transport.is_closing():
            stream.transport.resume_reading()
        return size


async def _connect(stream: Stream, host: str, port: int) -> None:
    try:
        await asyncio.get_running_loop().create_connection(lambda: stream, host, port)
    except OSError as error:
        stream.outgoing += _REFUSAL
        stream.connection_lost(error)
