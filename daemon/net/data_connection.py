"""Send and receive chunks on one plain TCP connection.

The event loop's transport only reads. Writes go to a duplicate of its socket with sendfile(2), so chunks travel from
the page cache to the network without a copy in this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import select
import socket
import time
from collections.abc import Callable
from typing import Final, cast

import structlog

from ...protocol.errors import FrameError
from ...protocol.wire.data_frames import HEADER_BYTES, MAX_PADDING_BYTES, MAX_PROBES, PADDING, DataFrameCodec
from ...protocol.wire.encryption import unfilled
from ...storage.chunk_store import ChunkFile
from .congestion import UNLIMITED, Congestion, Reading, limit_rate, limit_unsent, read
from .retired import RetiredConnectionMembers

_log: Final = structlog.get_logger(__name__)

QUEUED_S: Final = 1.0
"""How long a queue that was seen on a path counts, or a buffer that was too small."""

PAUSE_S: Final = 1.0
"""After so long without a chunk all that was sent has arrived, and the path is empty."""

SENDING_S: Final = 0.15
"""Chunks of one version leave with pauses no longer than this, as a rule."""

WATCH_S: Final = 10.0
"""So long after a chunk was sent some of it may still be on its way through the kernel."""

GATHER_S: Final = 0.05
"""What comes of a chunk gathers in the kernel for about so long before it is read: packet by packet each would be a
wake, and a part of a chunk is of no use to anybody."""

MAX_GATHERED_BYTES: Final = 256 * 1024
"""And at most so much: on a fast path it is read while more comes."""

FIRST_BUFFER_BYTES: Final = 2 * 1024 * 1024
"""Receive buffer that a lane begins with, as far as tcp_rmem allows.

The kernel begins with 128 KiB and doubles that every few round trips, which holds slow start up. SO_RCVBUF would set it
for good; SO_RCVLOWAT widens it so far at least, and Linux goes on from there (tcp_set_rcvlowat in net/ipv4/tcp.c).
It also has to hold far more than is let gather: a full buffer with less in it than is waited for stands still for good.
"""


class DataConnection(asyncio.BufferedProtocol, RetiredConnectionMembers):
    """One data connection. Receives into per-chunk buffers; `send` applies backpressure.

    `expected(name)` returns the size of a requested chunk, or None. `received(connection, name, body)` gets each
    unverified body. `closed(connection)` is called once, and `lossy()` when a WAN path turns out to lose packets.
    """

    def __init__(
        self,
        codec: DataFrameCodec,
        congestion: Congestion,
        expected: Callable[[bytes], int | None],
        received: Callable[[DataConnection, bytes, memoryview], None],
        closed: Callable[[DataConnection], None],
        lossy: Callable[[], None] = lambda: None,
    ) -> None:
        self._codec = codec
        self._congestion = congestion
        self._expected = expected
        self._received = received
        self._closed = closed
        self._lossy = lossy
        self._header = memoryview(bytearray(HEADER_BYTES))
        self._target = self._header
        self._name = b""
        self._filled = 0
        self._began_s = 0.0  # when the body that comes began to
        self._gathered = 1
        self._transport: asyncio.Transport | None = None
        self._reading: Reading | None = None
        self._judged: Reading | None = None  # up to which losses were judged
        self._read_at_s = 0.0
        self._sent_at_s = 0.0
        self._queued_at_s = -math.inf  # when a queue was seen last on the path
        self._capped_at_s = -math.inf
        self._uses_bbr = False
        self._padding_left = MAX_PADDING_BYTES  # peers of revision 0 pad new connections
        self._probes_left = 0
        self._send_lock = asyncio.Lock()
        self._writable = asyncio.Event()
        self._writable.set()
        self.received_bytes = 0
        """Bytes that have come so far, headers, padding and parts of chunks included."""
        self.is_fresh = True
        """Whether no chunk has been sent over it yet."""
        self.slow_rate = 0
        """Bytes per second at which what it carries goes on while others wait for theirs; 0: it does not give way."""
        self.began_at_s = 0.0
        """When the chunk that leaves, or left last, began to."""
        self.gone = asyncio.Event()
        """Set when the lane has ended."""

    # -- asyncio.BufferedProtocol ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the transport."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports are not subclasses
        self._out = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        self._out.setblocking(False)
        self._poll = select.poll()
        self._poll.register(self._out, select.POLLOUT)
        for size in (FIRST_BUFFER_BYTES, 1):  # the buffer stays as large as the first one makes it
            self._wake_at(size)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        """Where the next bytes go: the rest of the header, or of the body."""
        return self._target[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Bytes came."""
        self.received_bytes += nbytes
        self._filled += nbytes
        if self._filled < len(self._target):
            if self._target is not self._header:
                self._gather()
        elif self._target is self._header:
            self._begin_body()
        else:
            name, body = self._name, self._target
            self._target, self._filled = self._header, 0
            self._wake_at(1)
            if name != PADDING:
                self._padding_left += MAX_PROBES
                self._received(self, name, body)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """The lane is gone; what was in flight is asked for again elsewhere."""
        self._transport = None
        self._has_room()
        self._out.close()
        self.gone.set()
        self._closed(self)

    # -- ours -----------------------------------------------------------------------------------------------

    def _begin_body(self) -> None:
        try:
            name, size = self._codec.open_header(bytes(self._header))
        except FrameError as error:
            _log.warning("data connection closed", reason=str(error))
            self.close()
            return
        if name == PADDING and 0 < size <= self._padding_left:
            self._padding_left -= size
        elif self._expected(name) != size:
            _log.warning("data connection closed", reason=f"received an unrequested chunk of {size} bytes")
            self.close()
            return
        self._name, self._target, self._filled = name, unfilled(size), 0
        self._began_s = time.monotonic()

    def _gather(self) -> None:
        """Let the kernel gather what comes next, by the rate at which this body has come so far.

        What its first packets came at says nothing of that: as much again is waited for until GATHER_S has passed.
        """
        rate = self._filled / max(time.monotonic() - self._began_s, GATHER_S)
        left = len(self._target) - self._filled
        self._wake_at(min(left, MAX_GATHERED_BYTES, int(rate * GATHER_S) + 1))

    def _wake_at(self, size: int) -> None:
        """Have the kernel say that there is something to read once so many bytes are there, or the lane has ended."""
        if size != self._gathered:
            self._gathered = size
            with contextlib.suppress(OSError):  # the lane has ended already, as will be heard
                self._out.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)

    @property
    def is_full(self) -> bool:
        """Whether the peer, or the path, takes less than is offered to it."""
        return not self._writable.is_set()

    @property
    def path_is_lossy(self) -> bool:
        """Whether packets get lost on a path from here, as far as is known."""
        return self._congestion.uplink.is_lossy

    @property
    def path_is_full(self) -> bool:
        """Whether there was a queue on the path of late: another lane would only take from those that are there."""
        return time.monotonic() - self._queued_at_s < QUEUED_S

    @property
    def is_capped(self) -> bool:
        """Whether the path would have taken more of late than the buffers of this connection hold."""
        return time.monotonic() - self._capped_at_s < QUEUED_S

    @property
    def has_more(self) -> bool:
        """Whether some of what is being sent has not gone to the kernel yet."""
        return self._send_lock.locked()

    @property
    def is_sending(self) -> bool:
        """Whether chunks leave over it, or did a moment ago."""
        return not self.is_fresh and (self.has_more or time.monotonic() - self._sent_at_s < SENDING_S)

    @property
    def is_contended(self) -> bool:
        """Whether its data queues for bandwidth: on a WAN path, or in the socket on a local one."""
        return self.is_full if self._reading is None or self._reading.is_near else self.path_is_full

    def pace(self, rate: int) -> None:
        """Have the kernel send no more than so many bytes per second."""
        limit_rate(self._out, rate)

    def hurry(self) -> None:
        """Send as fast as the path allows again, after a time at a lower pace: BBR would take that for the path's."""
        self.pace(UNLIMITED)
        if self._uses_bbr:
            self._congestion.restart_bbr(self._out)

    async def ready(self) -> None:
        """Wait until the first bytes of a chunk can leave, or the lane has gone."""
        if self._transport is not None and not self._poll.poll(0):
            await self._wait_for_room()

    async def _wait_for_room(self) -> None:
        self._writable.clear()
        asyncio.get_running_loop().add_writer(self._out, self._has_room)
        await self._writable.wait()

    def _has_room(self) -> None:
        if not self._writable.is_set():
            asyncio.get_running_loop().remove_writer(self._out)
            self._writable.set()

    def send_preamble(self, preamble: bytes) -> None:
        """Say, before all else, which lane this is: what the side that has dialled does."""
        with contextlib.suppress(OSError):  # the lane has ended already, as will be heard
            self._out.send(preamble)

    async def send(self, name: bytes, chunk: ChunkFile) -> bool:
        """Send a chunk, to the last byte that the kernel takes. Returns False when the lane has gone."""
        self.is_fresh = False
        async with self._send_lock:
            self._probes_left = MAX_PROBES
            self.began_at_s = time.monotonic()
            if self._uses_bbr and time.monotonic() - self._sent_at_s > PAUSE_S:
                self._congestion.restart_bbr(self._out)
            header = self._codec.header(name, chunk.size)

            def send_header(offset: int) -> int:
                return self._out.send(header[offset:], socket.MSG_MORE)

            def send_body(offset: int) -> int:
                return os.sendfile(self._out.fileno(), chunk.descriptor, offset, chunk.size - offset)

            return await self._write_all(HEADER_BYTES, send_header) and await self._write_all(chunk.size, send_body)

    def read(self) -> Reading | None:
        """What the kernel says of the connection, None when it is gone."""
        return read(self._out) if self._transport is not None else None

    async def _write_all(self, size: int, move: Callable[[int], int]) -> bool:
        """Have the kernel take `size` bytes; `move(offset)` gives it some from there on and says how many."""
        done = 0
        while done < size:
            if self._transport is None or self._transport.is_closing():
                return False
            self._sent_at_s = time.monotonic()
            try:
                moved = move(done)
            except BlockingIOError:
                await self._wait_for_room()
                continue
            except OSError as error:
                _log.debug("data connection failed", reason=str(error))
                moved = 0
            if not moved:  # also where the file has become shorter: the peer waits for what the header said
                self.close()
                return False
            done += moved
        return True

    def watch(self) -> bool:
        """See how what was sent fares on the path: change the congestion control, or probe, where that is called for.

        Returns whether there is more to see: not when nothing was sent for a while.
        """
        if self._transport is None:
            return False
        if self.path_is_lossy != self._uses_bbr:
            self._uses_bbr = self._congestion.choose(self._out)
            self.pace(UNLIMITED)
            now = read(self._out)
            if self._uses_bbr and now is not None and not now.is_near:
                self._lossy()
        if time.monotonic() - self._sent_at_s > WATCH_S and not self.is_full:
            return False
        before, since_s = self._reading, self._read_at_s
        self._reading, self._read_at_s = read(self._out), time.monotonic()
        if before is not None and self._reading is not None:
            self._judged = self._congestion.look(self._judged or before, self._reading)
            if not self._reading.is_near:
                passed_s = max(self._read_at_s - since_s, 1e-3)
                limit_unsent(self._out, (self._reading.acked_bytes - before.acked_bytes) / passed_s)
                if not self._reading.queue_is_short:
                    self._queued_at_s = self._read_at_s
                # Behind a smaller window the kernel is still widening the buffers.
                if self._reading.limited_s > before.limited_s and self._reading.window_bytes > FIRST_BUFFER_BYTES:
                    self._capped_at_s = self._read_at_s
                if self._reading.is_under_way:
                    self._probe()
        return True

    def _probe(self) -> None:
        """Have a byte follow the last chunk, a few times, while any of what was sent, such bytes too, may be missing.

        A lost packet is missed when a later one arrives. Behind the last one nothing does, and the kernel waits for a
        timer: for half a second, and now and then for two.
        """
        if not self._probes_left or self._send_lock.locked() or not self._poll.poll(0):
            return
        self._probes_left -= 1
        with contextlib.suppress(OSError):  # the lane has ended already, as will be heard
            self._out.send(self._codec.header(PADDING, 1) + bytes(1))

    async def finish(self) -> None:
        """Let what was written leave, and wait until the peer has taken it and closed the lane."""
        if self._transport is not None:
            self._transport.write_eof()
        await self.gone.wait()

    def pause_reading(self) -> None:
        """Stop reading: the store's queue is full."""
        if self._transport is not None and self._transport.is_reading():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Read on."""
        if self._transport is not None and not self._transport.is_reading():
            self._transport.resume_reading()

    def close(self) -> None:
        """Close at once: nothing that is still queued would help anyone."""
        if self._transport is not None:
            self._transport.abort()
