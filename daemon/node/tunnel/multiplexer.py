"""Carry many TCP connections over one, as HTTP/2 CONNECT streams (RFC 9113, section 8.5).

The router's side is the HTTP/2 client, although the host dialed. Bytes arrive unchanged, so a gateway's own TLS and
token apply end to end. A stream's window reopens only as its local socket takes the data, and the connection's window
reopens at once, so a slow reader stalls only its own stream. SETTINGS_INITIAL_WINDOW_SIZE resizes the windows of all
streams, open ones included. While smaller ones await their acknowledgment, the connection's window does not reopen.
There is no half-close: RST_STREAM follows the last byte.

Each end counts a response as in flight until the next hop has received it, so an idle tunnel can be cut without loss.
The host soon follows RST_STREAM with a PING, and waits for the answer. The router waits until its client closes, even
if the tunnel is gone.

A connection that does not reach its gateway gets a 503, by which the router knows that the request has not run. A TLS
client takes that for a failed handshake. A host that wants no more connections sets its limit on streams to 0.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time
from collections import deque
from collections.abc import Callable
from errno import ENOENT, EPERM
from typing import Final

import structlog
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error, StreamClosedError, StreamIDTooLowError, TooManyStreamsError
from h2.settings import SettingCodes, Settings

from ....storage import linux
from ...runtime.threads import within
from ..pki.tls import Streams
from .compression import COMPRESSED, FRAME_BYTES, SMALL_BYTES, Packer, declared_bytes
from .stream import REFUSAL, Resources, Stream
from .traffic import Traffic
from .windows import window_for

_log: Final = structlog.get_logger(__name__)

MAX_STREAMS: Final = 8192
BULK_BYTES: Final = 16 * 1024
PING_S: Final = 5.0
"""Pings also keep the connection's entry in NAT tables and proxies."""
SILENCE_S: Final = 20.0
"""Longer than on a control connection, because closing a tunnel cuts the generations in it."""

_FAR_S: Final = 0.005
"""A link with a longer round trip leaves the site, whatever the sites of its ends are called."""
_CONFIRM_S: Final = 0.1
_ROUND_TRIPS: Final = 12
_SURE_ROUND_TRIPS: Final = 3
"""BBR and extra tunnels wait for this many measurements, because a busy end may delay one."""
_KEPT_BYTES: Final = FRAME_BYTES // 2
"""Large bodies leave this much of the connection's window to tokens and short requests."""
_MAX_UNSENT_BYTES: Final = 8 * 1024 * 1024
"""Only replies to a peer that sends without reading can pile up this far."""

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


class Tunnel:
    """One end of a tunnel. The host's end has `locate`; the router's end gets its connections from `protocol`.

    `is_packed` says that both ends begin each frame with its kind, and so can compress.
    """

    def __init__(
        self,
        streams: Streams,
        resources: Resources,
        locate: Locate | None = None,
        *,
        is_packed: bool = False,
        crosses_sites: bool = False,
    ) -> None:
        self._reader, self._writer = streams
        self.resources = resources
        self._locate = locate
        self._is_router = locate is None
        self.is_packed = is_packed
        self._crosses_sites = crosses_sites
        self._is_far = self._has_bbr = False
        self._window_bytes = window_for(None)
        """The window that this end wants. The settings have the one that the other end has acknowledged."""
        # Of the other end's headers, only a gateway's ID is read, so checking them would be wasted.
        configuration = H2Configuration(client_side=self._is_router, header_encoding=None)
        configuration.validate_inbound_headers = configuration.normalize_inbound_headers = False
        configuration.validate_outbound_headers = configuration.normalize_outbound_headers = False
        self._h2 = _Connection(configuration)
        self._h2.local_settings = Settings(
            self._is_router,
            {
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: self._window_bytes,
                SettingCodes.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
                SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES,
            },
        )
        self._h2.max_inbound_frame_size = FRAME_BYTES
        self._owed_bytes = self._window_bytes // 4
        """How many consumed bytes a stream collects before its window is reopened."""
        self._is_settling = True
        """Whether sent settings await their acknowledgment, which h2 would apply to later settings too."""
        self._streams: set[Stream] = set()
        self._by_number: dict[int, Stream] = {}
        self._finished: list[Stream] = []
        """The streams that the host has sent to their end, and that no PING has followed yet."""
        self._has_finished = asyncio.Event()
        self._unconfirmed: dict[bytes, list[Stream]] = {}
        """The finished streams that await a PING's answer, by that PING's data."""
        self._due: deque[Stream] = deque()
        self._due_in_bulk: deque[Stream] = deque()
        self._wake = asyncio.Event()
        self._tasks = asyncio.TaskGroup()
        self._heard_s = time.monotonic()
        self._heard = asyncio.Event()
        self._timed = b"", 0.0
        """The data and the time of the PING that measures the round trip."""
        self._round_trips_s: deque[float] = deque(maxlen=_ROUND_TRIPS)
        self._measured = asyncio.Event()
        self._sent_bytes = self._received_bytes = self._wire_sent_bytes = self._wire_received_bytes = 0
        self._is_draining = False
        self.reason = ""
        """Why the tunnel has closed; empty while it is open."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when `is_ready` may have changed."""
        self.choose: Callable[[int], Tunnel] = lambda _size_bytes: self
        """Returns the tunnel for a new connection, given how much of its request has come."""
        self.bulk_s = -math.inf
        """When a frame of BULK_BYTES last passed."""
        self.was_answered = False
        """Whether the other end has sent anything, and so has accepted the tunnel."""

    @property
    def traffic(self) -> Traffic:
        """What the tunnel has carried so far."""
        counts = self._sent_bytes, self._received_bytes, self._wire_sent_bytes, self._wire_received_bytes
        return Traffic(min(self._round_trips_s, default=None), *counts)

    @property
    def is_idle(self) -> bool:
        """Whether no connection is being carried."""
        return not self._streams

    @property
    def connections(self) -> int:
        """How many connections are being carried."""
        return len(self._streams)

    @property
    def is_ready(self) -> bool:
        """Whether the host takes new connections."""
        return self.was_answered and not self.reason and self._h2.remote_settings.max_concurrent_streams > 0

    def protocol(self, gateway: str) -> asyncio.Protocol:
        """Return the protocol for a local connection that is to reach the gateway with this ID."""
        stream = Stream(self._notify, self.resources, gateway)
        self._carry(stream)
        return stream

    def _carry(self, stream: Stream) -> None:
        if self.reason or len(self._streams) >= MAX_STREAMS:
            stream.refuse()
        self._streams.add(stream)
        stream.notify = self._notify

    def set_draining(self, is_draining: bool) -> None:
        """Tell the router whether this host wants no more connections. Open ones go on."""
        self._is_draining = is_draining
        self._configure()

    def carries(self) -> set[str]:
        """Return the IDs of the gateways that have open connections."""
        return {stream.gateway for stream in self._streams}

    def cut(self, gateway: str) -> None:
        """Break the connections to one gateway."""
        for stream in self._streams:
            if stream.gateway == gateway and stream.transport is not None:
                stream.abort()

    async def answers(self, within_s: float) -> bool:
        """Ping the other end, and return whether anything arrives in time."""
        if not self.reason:
            self._heard.clear()
            self._h2.ping(bytes(8))
            self._wake.set()
            await within(within_s, self._heard.wait())
        return self._heard.is_set() and not self.reason

    async def until_round_trip(self, least_s: float) -> None:
        """Wait until the link is known to take at least this long."""
        while len(self._round_trips_s) < _SURE_ROUND_TRIPS or min(self._round_trips_s) < least_s:
            self._measured.clear()
            await self._measured.wait()

    def close(self, reason: str) -> None:
        """Cut the tunnel and every connection in it."""
        self.reason = self.reason or reason
        self._writer.transport.abort()
        self._heard.set()
        self.on_change()

    async def run(self) -> str:
        """Carry connections until the tunnel closes, and return why it did."""
        self.resources.budget.watchers.add(self._configure)
        try:
            async with self._tasks:
                self._set_option(socket.TCP_NODELAY, 1)
                # Tokens would otherwise queue in the kernel or the transport behind megabytes of another stream.
                self._set_option(linux.TCP_NOTSENT_LOWAT, 2 * FRAME_BYTES)
                if not self._writer.is_closing():
                    self._writer.transport.set_write_buffer_limits(FRAME_BYTES)
                if self.resources.congestion not in {"auto", "system"}:
                    self._select(self.resources.congestion)
                self._h2.initiate_connection()
                self._flush()
                self._tasks.create_task(self._send())
                self._tasks.create_task(self._ping())
                self._tasks.create_task(self._confirm())
                await self._receive()
        except* (OSError, H2Error) as errors:
            self.close(str(errors.exceptions[0]) or type(errors.exceptions[0]).__name__)
        finally:
            self.resources.budget.watchers.remove(self._configure)
            self.close("stopping")
            for stream in list(self._streams):
                stream.is_accepted = bool(stream.number)  # its request may have run
                self._end(stream)
        return self.reason

    async def linger(self) -> None:
        """After `run`, wait until the router's clients have read the data that has arrived."""
        while self._streams:
            self._wake.clear()
            await self._wake.wait()

    async def _ping(self) -> None:
        while time.monotonic() - self._heard_s < SILENCE_S:
            await asyncio.sleep(PING_S)
            self._time_round_trip()
            self._flush()
        raise TimeoutError(f"nothing received for {SILENCE_S:g} s")

    async def _confirm(self) -> None:
        """Ask whether the finished responses have arrived, for many at once."""
        while await self._has_finished.wait():
            await asyncio.sleep(_CONFIRM_S)
            self._has_finished.clear()
            self._h2.ping(mark := self._finished[0].number.to_bytes(8))
            self._unconfirmed[mark], self._finished = self._finished, []
            self._flush()

    def _flush(self) -> None:
        if (data := self._h2.data_to_send()) and not self._writer.is_closing():
            self._writer.write(data)
            self._wire_sent_bytes += len(data)
            if self._writer.transport.get_write_buffer_size() > _MAX_UNSENT_BYTES:
                raise ConnectionError("the other end of the tunnel does not read")

    # -- following the link ---------------------------------------------------------------------------------

    def _time_round_trip(self) -> None:
        # The top bit keeps the data apart from a stream's number.
        self._timed = (1 << 63 | time.monotonic_ns()).to_bytes(8), time.monotonic()
        self._h2.ping(self._timed[0])

    def _follow(self, round_trip_s: float) -> None:
        """Adapt to a measured round trip. Windows grow only here, so that they do not oscillate."""
        self._round_trips_s.append(round_trip_s)
        self._measured.set()
        least_s = min(self._round_trips_s)
        if len(self._round_trips_s) < _SURE_ROUND_TRIPS:
            self._time_round_trip()
        elif least_s >= _FAR_S and not self._has_bbr and self.resources.congestion == "auto":
            # CUBIC starts slowly after each pause between turns, and takes any loss for congestion.
            self._select("bbr")
            self._has_bbr = True
        self._is_far = least_s >= _FAR_S
        self._window_bytes = window_for(least_s)
        self._configure()

    def _configure(self) -> None:
        """Send the settings that have changed."""
        self._window_bytes = min(self._window_bytes, self.resources.budget.window_bytes)
        wanted = {
            SettingCodes.INITIAL_WINDOW_SIZE: self._window_bytes,
            SettingCodes.MAX_CONCURRENT_STREAMS: 0 if self._is_draining else MAX_STREAMS,
        }
        if not (self._is_settling or self.reason) and wanted.items() - self._h2.local_settings.items():
            self._is_settling = True
            with contextlib.suppress(H2Error):  # it has just failed, which must not reach another tunnel's task
                self._h2.update_settings(dict(wanted.items()))
            self._wake.set()

    def _select(self, algorithm: str) -> None:
        refused = self.resources.refused_algorithms
        if self._set_option(socket.TCP_CONGESTION, algorithm.encode()) in {ENOENT, EPERM} and algorithm not in refused:
            refused.add(algorithm)
            remedy = f"run 'modprobe tcp_{algorithm}', and list it in net.ipv4.tcp_allowed_congestion_control"
            _log.warning("the kernel refused a TCP congestion control for tunnels", algorithm=algorithm, remedy=remedy)

    def _set_option(self, option: int, value: int | bytes) -> int | None:
        """Return the kernel's error number if it refuses. The tunnel works without any of its options."""
        try:
            if connection := self._writer.get_extra_info("socket"):
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
        except (OSError, ValueError) as error:  # uvloop raises ValueError for a socket that has just closed
            return getattr(error, "errno", None)
        return None

    # -- from the tunnel to local sockets -------------------------------------------------------------------

    async def _receive(self) -> None:
        while data := await self._reader.read(4 * FRAME_BYTES):
            if not self.was_answered:  # an earlier ping would also measure the wait for admission
                self._time_round_trip()
            self._wire_received_bytes += len(data)
            self._heard_s, self.was_answered = time.monotonic(), True
            self._heard.set()
            for event in self._h2.receive_data(data):
                self._handle(event)
            self._reopen()
            self._flush()
        raise ConnectionError("closed by the other end")

    def _reopen(self) -> None:
        """Reopen the connection's window as far as the budget allows."""
        confirmed_bytes = self._h2.local_settings.initial_window_size
        whole_bytes = self.resources.budget.tunnel_window_bytes(len(self._streams), confirmed_bytes)
        if (window := self._h2.inbound_flow_control_window) < whole_bytes * 3 // 4:
            self._h2.increment_flow_control_window(whole_bytes - window)

    def _handle(self, event: events.Event) -> None:
        stream = self._by_number.get(getattr(event, "stream_id", 0))
        match event:
            case events.DataReceived() if stream:
                self._deliver(stream, event)
            case events.ResponseReceived() if stream:
                stream.is_accepted = True
            case events.StreamReset() if stream:
                self._end(stream)
            case events.PingAckReceived() if event.ping_data in self._unconfirmed:
                for each in self._unconfirmed.pop(event.ping_data):
                    self._end(each)
            case events.PingAckReceived() if event.ping_data == self._timed[0]:
                self._follow(time.monotonic() - self._timed[1])
            case events.WindowUpdated() if stream:
                self._notify(stream)
            case events.WindowUpdated(stream_id=0) | events.RemoteSettingsChanged() | events.SettingsAcknowledged():
                self._on_limits(event)
            case events.RequestReceived():
                with contextlib.suppress(StreamClosedError, StreamIDTooLowError):  # reset later in the same read
                    self._accept(event.stream_id, dict(event.headers).get(b":authority", b"").decode("latin-1"))
            case events.ConnectionTerminated():
                raise ConnectionError(f"the other end reported {event.error_code!r}")

    def _deliver(self, stream: Stream, event: events.DataReceived) -> None:
        data, is_compressed = event.data, False
        if self.is_packed:
            data, is_compressed = data[1:], data.startswith(COMPRESSED)
        self._received_bytes += (size := declared_bytes(data) if is_compressed else len(data))
        if size >= BULK_BYTES:
            self.bulk_s = self._heard_s
        stream.unacknowledged += event.flow_controlled_length - len(data)
        stream.deliver(data, is_compressed=is_compressed)
        if stream.unacknowledged >= self._owed_bytes:
            self._notify(stream)

    def _on_limits(self, event: events.Event) -> None:
        """Look at every stream again, after a window or the limit on streams has changed at either end."""
        if isinstance(event, events.SettingsAcknowledged):
            self._is_settling, self._owed_bytes = False, self._h2.local_settings.initial_window_size // 4
            self._configure()
        for stream in self._by_number.values():
            self._notify(stream)
        self.on_change()

    def _accept(self, number: int, gateway: str) -> None:
        address = self._locate(gateway) if self._locate and len(self._streams) < MAX_STREAMS else None
        if address is None:
            self._h2.reset_stream(number)
            return
        stream = self._by_number[number] = Stream(self._notify, self.resources, gateway, number)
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
        else:
            stream.abort()  # the rest of an abandoned request is not delivered
        stream.is_reset = True

    # -- from local sockets to the tunnel -------------------------------------------------------------------

    def _notify(self, stream: Stream) -> None:
        if self.reason and stream.is_lost:
            self._streams.discard(stream)
            self._wake.set()
        elif not (stream.is_due or self.reason):
            stream.is_due = True
            (self._due if len(stream.outgoing) < SMALL_BYTES else self._due_in_bulk).append(stream)
            self._wake.set()

    async def _send(self) -> None:
        """Give each stream that is due one frame in turn. Those with little to send, such as a token, go first."""
        while True:
            await self._wake.wait()
            self._serve(self._due)
            self._serve(self._due_in_bulk)
            self._flush()
            if self._due or self._due_in_bulk:
                await asyncio.sleep(0)  # the event loop has other work, and tokens may have come
            else:
                self._wake.clear()
            await self._writer.drain()

    def _serve(self, due: deque[Stream]) -> None:
        size = 0
        while due and size < FRAME_BYTES:
            stream = due.popleft()
            stream.is_due = False
            try:
                size += self._advance(stream)
            except (StreamClosedError, TooManyStreamsError):
                self._end(stream)

    def _advance(self, stream: Stream) -> int:
        """Open, acknowledge, send or reset, as the stream needs. Returns the number of bytes sent."""
        if stream.is_reset or (stream.is_lost and self._is_router):
            if stream.number and not stream.is_reset:
                self._h2.reset_stream(stream.number)
            self._end(stream)
            return 0
        # Headers wait for the first data, which saves each end a packet and a turn of its loop.
        if not stream.number:
            if not stream.outgoing:
                return 0
            if (other := self.choose(len(stream.outgoing))) is not self:
                self._streams.remove(stream)
                other._carry(stream)  # noqa: SLF001
                stream.notify(stream)
                return 0
            number = self._h2.get_next_available_stream_id()
            self._h2.send_headers(number, [(b":method", b"CONNECT"), (b":authority", stream.gateway.encode())])
            stream.number, self._by_number[number] = number, stream
            self._reopen()
        elif not (self._is_router or stream.is_accepted) and (stream.outgoing or stream.is_lost):
            self._h2.send_headers(stream.number, [(b":status", b"200")])
            stream.is_accepted = True
        if stream.is_lost and not stream.outgoing:
            self._h2.reset_stream(stream.number)
            self._finished.append(self._by_number.pop(stream.number))
            self._has_finished.set()
            return 0
        if stream.unacknowledged >= self._owed_bytes:
            self._h2.increment_flow_control_window(stream.unacknowledged, stream.number)
            stream.unacknowledged = 0
        room = min(self._h2.local_flow_control_window(stream.number), self._h2.max_outbound_frame_size, FRAME_BYTES)
        if len(stream.outgoing) >= SMALL_BYTES:
            room = min(room, self._h2.outbound_flow_control_window - _KEPT_BYTES)
        if (size := min(len(stream.outgoing), room - self.is_packed)) <= 0:
            return 0
        if self.is_packed:
            if stream.packer is None:
                compresses = self._crosses_sites or self._is_far
                stream.packer = Packer(self.resources.codec, stream.outgoing, compresses=compresses)
            frame, size = stream.packer.pack(stream.outgoing, size)
        else:
            frame = bytes(stream.outgoing[:size])
        self._h2.send_data(stream.number, frame)
        self._sent_bytes += size
        if size >= BULK_BYTES:
            self.bulk_s = time.monotonic()
        del stream.outgoing[:size]
        if stream.outgoing or stream.is_lost:
            self._notify(stream)
        if not stream.outgoing and stream.transport is not None and not stream.transport.is_closing():
            stream.transport.resume_reading()
        return size


async def _connect(stream: Stream, host: str, port: int) -> None:
    try:
        if not stream.is_reset:  # as it may be by a later frame of the same read
            await asyncio.get_running_loop().create_connection(lambda: stream, host, port)
    except OSError as error:
        stream.outgoing += REFUSAL
        stream.connection_lost(error)
