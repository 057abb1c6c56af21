"""Send and receive chunks on one plain TCP connection.

The event loop's transport only reads. Writes go to a duplicate of its socket with sendfile(2), so chunks travel from
the page cache to the network without a copy in this process.

A large body is read or written by a thread, so that several connections use several cores. Nothing ever waits for such
a thread: if none is free, or the peer stalls, the event loop carries on by itself and tries again later.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar, cast

import structlog

from .....protocol.errors import FrameError
from .....protocol.swarm.block_transfer import SILENCE_S
from .....protocol.wire.data_frames import HEADER_BYTES, MAX_PADDING_BYTES, MAX_PROBES, PADDING, DataFrameCodec
from .....protocol.wire.encryption import unfilled
from .....storage.chunk_store import ChunkFile
from ....runtime.segments import SMALL_BYTES
from ....runtime.threads import LazyWorkers, within
from .congestion import NEAR_S, UNLIMITED, Congestion, Reading, limit_rate, limit_unsent, read

_log: Final = structlog.get_logger(__name__)

T = TypeVar("T")

QUEUED_S: Final = 1.0
"""How long an observed queue or buffer limit is assumed to persist."""

PAUSE_S: Final = 1.0
"""After this long without sending, everything has arrived and the path is empty."""

SENDING_S: Final = 0.15
"""The longest usual pause between two chunks of one version."""

WATCH_S: Final = 10.0
"""How long a connection is monitored after a send, since data may still be in the kernel."""

GATHER_S: Final = 0.05
"""A chunk's bytes collect in the kernel for about this long before they are read. Reading each packet would cost a
wakeup, and a partial chunk is of no use."""

MAX_GATHERED_BYTES: Final = 256 * 1024
"""The most bytes that collect in this way, so that reading overlaps receiving on a fast path."""

FIRST_BUFFER_BYTES: Final = 2 * 1024 * 1024
"""The initial receive buffer of a data connection, as far as tcp_rmem allows.

The kernel starts at 128 KiB and doubles that every few round trips, which slows down slow start. SO_RCVBUF would
disable autotuning; SO_RCVLOWAT grows the buffer and leaves autotuning on (tcp_set_rcvlowat in net/ipv4/tcp.c). The
buffer must be far larger than MAX_GATHERED_BYTES: if it filled up below the low-water mark, the connection would stall.
"""

THREAD_BYTES: Final = 1024 * 1024
"""A thread takes over if this much of a body is left. Handing over costs the loop as much as copying a third of it."""

_THREAD_WAIT_MS: Final = 50
"""How long a thread waits for the peer. It notices a pause or a close only after that."""

_NEXT_WAIT_MS: Final = 3
"""How long a thread that has read a block waits for the next header, which saves the event loop a wake-up."""

_TURN_S: Final = 1.0
"""A thread returns a slow write to the event loop after this long, so that a cancellation waits no longer."""

LARGE_BYTES: Final = 9216
"""A frame of this size fills a packet of the largest MTU of Ethernet."""

LOST_TIMEOUTS: Final = 3
"""After this many timeouts in a row, which take at least 1.4 s, the path is taken to drop a packet for its size."""

_OUTAGE_TIMEOUTS: Final = 5
"""Replaces LOST_TIMEOUTS once a large packet has reached the peer, because a full link drops packets too."""


class DataConnection(asyncio.BufferedProtocol):
    """One data connection. Receives into per-chunk buffers; `send` applies backpressure.

    `expected(name)` returns the size of a requested chunk, or None. `received(connection, name, body)` gets each
    unverified body. `closed(connection)` is called once, and `lossy()` when a WAN path turns out to lose packets.
    `expected_block(name, size)` tells whether a frame is a requested block, which goes to `received` too.
    `choked()` is called when the path drops this connection's full segments.
    `threads` move the large bodies, and `allocate(size)` returns the buffer for an incoming one.
    """

    def __init__(
        self,
        codec: DataFrameCodec,
        congestion: Congestion,
        expected: Callable[[bytes], int | None],
        received: Callable[[DataConnection, bytes, memoryview], None],
        closed: Callable[[DataConnection], None],
        lossy: Callable[[], None] = lambda: None,
        expected_block: Callable[[bytes, int], bool] = lambda _name, _size: False,
        choked: Callable[[], None] = lambda: None,
        *,
        threads: LazyWorkers | None = None,
        allocate: Callable[[int], memoryview] = unfilled,
    ) -> None:
        self._codec = codec
        self._congestion = congestion
        self._expected = expected
        self._expected_block = expected_block
        self._received = received
        self._closed = closed
        self._lossy = lossy
        self._choked = choked
        self._threads = threads
        self._allocate = allocate
        self._users = 1  # of `_out`: the event loop and the threads. The last one closes it.
        self._users_lock = threading.Lock()
        self._thread_reads = False  # it then owns `_filled`, `_gathered` and `received_bytes`
        self._thread_writes = False
        self._is_paused = False
        self._doubts_path = False
        self._header = memoryview(bytearray(HEADER_BYTES))
        self._target = self._header
        self._name = b""
        self._is_block = False
        self._filled = 0
        self._began_s = 0.0  # when the current body started to arrive
        self._gathered = 1
        self._transport: asyncio.Transport | None = None
        self._reading: Reading | None = None
        self._judged: Reading | None = None  # the baseline for loss detection
        self._read_at_s = 0.0
        self._sent_at_s = 0.0
        self._queued_at_s = -math.inf  # when queueing was last seen on the path
        self._capped_at_s = -math.inf
        self._uses_bbr = False
        self._padding_left = MAX_PADDING_BYTES
        self._probes_left = 0
        self._send_lock = asyncio.Lock()
        self._writable = asyncio.Event()
        self._writable.set()
        self.received_bytes = 0
        """Bytes received so far, including headers, padding and partial chunks."""
        self.has_received_large = False
        """Whether a frame of LARGE_BYTES or more has arrived."""
        self.is_fresh = True
        """Whether no chunk has been sent over it yet."""
        self.slow_rate = 0
        """The bytes per second to pace the current chunk at while patches are queueing; 0 for full priority."""
        self.began_at_s = 0.0
        """When the current or last chunk started to be sent."""
        self.gone = asyncio.Event()
        """Set when the connection has closed."""

    # -- asyncio.BufferedProtocol ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and prepare the socket."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports are not subclasses
        self._out = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        self._out.setblocking(False)
        self._poll = select.poll()
        self._poll.register(self._out, select.POLLOUT)
        for size in (FIRST_BUFFER_BYTES, 1):  # the buffer keeps the size that the first call gives it
            self._wake_at(size)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        """Return the unfilled rest of the current header or body."""
        return self._target[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes."""
        self.received_bytes += nbytes
        self._filled += nbytes
        if self._filled < len(self._target):
            if self._target is not self._header and not self._read_in_thread():
                self._gather()
        elif self._target is self._header:
            self._begin_body()
        else:
            self._end_body()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """Release the socket and notify the owner."""
        self._transport = None
        if self._doubts_path:  # the path's MTU may have shrunk
            self._congestion.passes_large = False
        self._has_room()
        self._release_socket()
        self.gone.set()
        self._closed(self)

    # -- receiving and sending ------------------------------------------------------------------------------

    def _begin_body(self) -> None:
        try:
            name, size = self._codec.open_header(bytes(self._header))
        except FrameError as error:
            _log.warning("data connection closed", reason=str(error))
            self.close()
            return
        self._is_block = self._expected_block(name, size)
        if name == PADDING and 0 < size <= self._padding_left:
            self._padding_left -= size
        elif not self._is_block and self._expected(name) != size:
            _log.warning("data connection closed", reason=f"received an unrequested chunk of {size} bytes")
            self.close()
            return
        self._name, self._target, self._filled = name, self._allocate(size), 0
        self._began_s = time.monotonic()
        self._read_in_thread()

    def _end_body(self) -> None:
        name, body = self._name, self._target
        self._target, self._filled = self._header, 0
        self._wake_at(1)
        self.has_received_large |= len(body) >= LARGE_BYTES
        if name != PADDING:
            self._padding_left += MAX_PROBES
            self._received(self, name, body)

    def _read_in_thread(self) -> bool:
        """Have a thread read the rest of the body, if that is large and one is free. Returns whether one does."""
        reading = self._in_thread(len(self._target) - self._filled, self._read_body)
        if reading is not None and self._transport is not None:
            self._thread_reads = True
            self._transport.pause_reading()  # it reads nothing before this call returns
            reading.add_done_callback(self._thread_has_read)
        return reading is not None

    def _read_body(self) -> int:
        """Read until the body is whole or stalls, and return how many bytes of the next header have come too.

        The transport finds an error or the end of the stream afterwards.
        """
        poll = select.poll()
        poll.register(self._out, select.POLLIN)
        with contextlib.suppress(OSError):
            while left := len(self._target) - self._filled:
                self._wake_at(min(left, THREAD_BYTES))
                poll.poll(_THREAD_WAIT_MS)
                if self._is_paused or self._transport is None:
                    return 0
                if not (count := self._out.recv_into(self._target[self._filled :])):
                    return 0
                self.received_bytes += count
                self._filled += count
            if self._is_block:
                self._wake_at(1)
                poll.poll(_NEXT_WAIT_MS)
                return self._out.recv_into(self._header)
        return 0

    def _thread_has_read(self, reading: asyncio.Future[int]) -> None:
        self._thread_reads = False
        if self._transport is None or self._transport.is_closing():
            return
        try:
            if self._filled < len(self._target):
                self._gather()
            else:
                self._end_body()
                if (count := reading.result()) and not self._transport.is_closing():
                    self.buffer_updated(count)
        except Exception:
            self.close()  # as the transport does if a callback fails
            raise
        if not self._is_paused and not self._transport.is_closing():
            self.resume_reading()

    def _in_thread(self, size: int, work: Callable[[], T]) -> asyncio.Future[T] | None:
        """Start moving `size` bytes in a thread, or return None if the event loop has to."""
        if size < THREAD_BYTES or self._threads is None or not self._threads.has_free():
            return None

        def run() -> T:
            try:
                return work()
            finally:
                self._release_socket()

        with self._users_lock:
            self._users += 1
        return self._threads.begin(run)

    def _release_socket(self) -> None:
        """Close the socket after its last user, since a thread would otherwise use a descriptor that is reused."""
        with self._users_lock:
            self._users -= 1
            is_last = not self._users
        if is_last:
            self._out.close()

    def _gather(self) -> None:
        """Set the low-water mark to what should arrive within GATHER_S, at this body's rate so far.

        The first packets say nothing about the rate, so until GATHER_S has passed the amount only doubles.
        """
        rate = self._filled / max(time.monotonic() - self._began_s, GATHER_S)
        left = len(self._target) - self._filled
        self._wake_at(min(left, MAX_GATHERED_BYTES, int(rate * GATHER_S) + 1))

    def _wake_at(self, size: int) -> None:
        """Have the kernel report the socket readable only once `size` bytes have arrived or it has closed."""
        if size != self._gathered:
            self._gathered = size
            with contextlib.suppress(OSError):  # already closed; `connection_lost` follows
                self._out.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)

    @property
    def incoming(self) -> tuple[bytes, int] | None:
        """The name of the frame whose body is arriving, and the bytes of it so far."""
        return None if self._target is self._header else (self._name, self._filled)

    @property
    def is_full(self) -> bool:
        """Whether the socket's send buffer is full, or a thread is busy filling it."""
        return self._thread_writes or not self._writable.is_set()

    @property
    def path_is_lossy(self) -> bool:
        """Whether any path from this host is known to lose packets."""
        return self._congestion.uplink.is_lossy

    @property
    def path_is_full(self) -> bool:
        """Whether the path recently had a queue, so that another connection would add no throughput."""
        return time.monotonic() - self._queued_at_s < QUEUED_S

    @property
    def is_capped(self) -> bool:
        """Whether socket buffers, rather than the path, recently limited this connection."""
        return time.monotonic() - self._capped_at_s < QUEUED_S

    @property
    def has_more(self) -> bool:
        """Whether part of the current chunk has not been written to the kernel yet."""
        return self._send_lock.locked()

    @property
    def is_sending(self) -> bool:
        """Whether a chunk is being sent, or was sent within SENDING_S."""
        return not self.is_fresh and (self.has_more or time.monotonic() - self._sent_at_s < SENDING_S)

    @property
    def is_contended(self) -> bool:
        """Whether its data queues for bandwidth: on a WAN path, or in the socket on a local one."""
        return self.is_full if self._reading is None or self._reading.is_near else self.path_is_full

    def pace(self, rate: int) -> None:
        """Limit this connection to `rate` bytes per second."""
        limit_rate(self._out, rate)

    def hurry(self) -> None:
        """Remove the pacing limit. BBR is reset, because it would take the paced rate for the path's capacity."""
        self.pace(UNLIMITED)
        if self._uses_bbr:
            self._congestion.restart_bbr(self._out)

    async def ready(self) -> None:
        """Wait until the socket is writable or closed."""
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
        """Send the preamble that identifies this connection. The dialing side calls this first."""
        with contextlib.suppress(OSError):  # already closed; `connection_lost` follows
            self._out.send(preamble)

    def test_path(self) -> None:
        """Send a large frame of padding first, so that `watch` finds a black hole before chunks are lost in it."""
        self._doubts_path, frame = True, self._codec.header(PADDING, LARGE_BYTES) + bytes(LARGE_BYTES)
        with contextlib.suppress(OSError):  # already closed; `connection_lost` follows
            if self._out.send(frame) < len(frame):
                self.close()

    async def send(self, name: bytes, chunk: ChunkFile) -> bool:
        """Write a whole chunk to the kernel. Returns False if the connection has closed."""

        def move(header: bytes, offset: int) -> int:
            if offset < HEADER_BYTES:
                return self._out.send(header[offset:], socket.MSG_MORE)
            offset -= HEADER_BYTES
            return os.sendfile(self._out.fileno(), chunk.descriptor, offset, chunk.size - offset)

        return await self._send_frame(name, chunk.size, move, self.slow_rate, math.inf)

    async def send_bytes(self, name: bytes, body: memoryview, slow_rate: int, patience_s: float) -> bool:
        """The same as `send`, for a body in memory. Raises TimeoutError if no byte of it leaves for `patience_s`."""

        def move(header: bytes, offset: int) -> int:
            return self._out.sendmsg((header[offset:], body[max(offset - HEADER_BYTES, 0) :]))

        return await self._send_frame(name, len(body), move, slow_rate, patience_s)

    async def _send_frame(
        self, name: bytes, size: int, move: Callable[[bytes, int], int], slow_rate: int, patience_s: float
    ) -> bool:
        self.is_fresh = False
        if self._send_lock.locked() and patience_s < math.inf:
            async with asyncio.timeout(SILENCE_S):  # behind a chunk
                await self._send_lock.acquire()
        else:
            await self._send_lock.acquire()
        try:
            self.slow_rate = slow_rate
            self._probes_left = MAX_PROBES
            self.began_at_s = time.monotonic()
            if self._uses_bbr and self.began_at_s - self._sent_at_s > PAUSE_S:
                self._congestion.restart_bbr(self._out)
            return await self._write_all(HEADER_BYTES + size, partial(move, self._codec.header(name, size)), patience_s)
        except BaseException:
            self.close()  # no frame can follow part of one
            raise
        finally:
            self._send_lock.release()

    def read(self) -> Reading | None:
        """Return the connection's TCP statistics, or None if it has closed."""
        return read(self._out) if self._transport is not None else None

    async def _write_all(self, size: int, move: Callable[[int], int], patience_s: float = math.inf) -> bool:
        """Write `size` bytes. `move(offset)` writes some from that offset on, and returns how many."""
        done, acked, moved_s = 0, 0, time.monotonic()
        while done < size:
            if self._transport is None or self._transport.is_closing():
                return False
            writing = self._in_thread(size - done, partial(self._write_some, done, size, move))
            self._thread_writes = writing is not None
            try:
                moved = move(done) if writing is None else await writing
            except BlockingIOError:
                moved = None
            except OSError as error:
                _log.debug("data connection failed", reason=str(error))
                moved = 0
            finally:
                self._thread_writes, self._sent_at_s = False, time.monotonic()
            if moved:
                done, moved_s = done + moved, self._sent_at_s
                continue
            if moved == 0:  # also if the file was truncated: the size in the header cannot be met
                self.close()
                return False
            if patience_s < math.inf and (reading := self.read()) and reading.acked_bytes > acked:
                # Once a connection is paced, what the kernel took at full speed can fill it for longer than that.
                acked, moved_s = reading.acked_bytes, self._sent_at_s
            if self._sent_at_s - moved_s >= patience_s:
                raise TimeoutError
            if self._transport is not None:
                # The kernel reports room only when a third of the buffer is free, which takes long at a low rate.
                await within(patience_s / 2, self._wait_for_room())
        return True

    def _write_some(self, start: int, size: int, move: Callable[[int], int]) -> int:
        """Write for one turn, or until the peer stalls. Returns and raises as `move` does."""
        poll, done, until_s = select.poll(), start, time.monotonic() + _TURN_S
        poll.register(self._out, select.POLLOUT)
        try:
            while done == start or (done < size and time.monotonic() < until_s):
                poll.poll(_THREAD_WAIT_MS)
                if self._transport is None or not (moved := move(done)):
                    break
                done += moved
        except BlockingIOError:
            if done == start:
                raise
        return done - start

    def watch(self) -> bool:
        """Read the TCP statistics, and switch the congestion control or send a probe if needed.

        Returns whether to keep polling, which ends once nothing has been sent for WATCH_S.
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
            return self._doubts_path and self._check_path(read(self._out))
        before, since_s = self._reading, self._read_at_s
        self._reading, self._read_at_s = read(self._out), time.monotonic()
        if before is not None and self._reading is not None:
            self._judged = self._congestion.look(self._judged or before, self._reading)
            if not self._reading.is_near:
                passed_s = max(self._read_at_s - since_s, 1e-3)
                limit_unsent(self._out, (self._reading.acked_bytes - before.acked_bytes) / passed_s)
                if not self._reading.queue_is_short:
                    self._queued_at_s = self._read_at_s
                # With a smaller window, the kernel is still growing the buffers.
                if self._reading.limited_s > before.limited_s and self._reading.window_bytes > FIRST_BUFFER_BYTES:
                    self._capped_at_s = self._read_at_s
                if self._reading.is_under_way:
                    self._probe()
            elif _fills_local_link(before, self._reading):
                self._queued_at_s = self._read_at_s
        self._check_path(self._reading)
        return True

    def _check_path(self, reading: Reading | None) -> bool:
        """Call `choked` if full segments do not arrive. Returns whether that is still undecided."""
        self._doubts_path = False
        if reading is not None and reading.segment_bytes > SMALL_BYTES:
            self._congestion.passes_large |= reading.acked_bytes >= min(reading.segment_bytes, LARGE_BYTES)
            is_new = not self._congestion.passes_large
            if reading.timeouts >= (LOST_TIMEOUTS if is_new else _OUTAGE_TIMEOUTS):
                self._choked()
            else:
                self._doubts_path = reading.acked_bytes < LARGE_BYTES or reading.timeouts > 0
        return self._doubts_path

    def _probe(self) -> None:
        """Send a byte of padding while sent data is unacknowledged, up to MAX_PROBES times per chunk.

        TCP detects a loss when a later packet arrives. After the last packet none does, so the kernel would wait for a
        timeout of half a second, and sometimes two.
        """
        if not self._probes_left or self._send_lock.locked() or not self._poll.poll(0):
            return
        self._probes_left -= 1
        with contextlib.suppress(OSError):  # already closed; `connection_lost` follows
            self._out.send(self._codec.header(PADDING, 1) + bytes(1))

    async def finish(self) -> None:
        """Shut down the sending side, and wait until the peer has read everything and closed the connection."""
        if self._transport is not None:
            self._transport.write_eof()
        await self.gone.wait()

    def pause_reading(self) -> None:
        """Stop reading: the store's queue is full."""
        self._is_paused = True
        if self._transport is not None and self._transport.is_reading():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading."""
        self._is_paused = False
        if self._transport is not None and not self._thread_reads and not self._transport.is_reading():
            self._transport.resume_reading()

    def reset(self) -> None:
        """Close the connection with a reset, since a FIN would wait behind the data that does not arrive."""
        with contextlib.suppress(OSError):  # already closed
            self._out.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def close(self) -> None:
        """Abort the connection and discard any queued data."""
        if self._transport is not None:
            self._transport.abort()


def _fills_local_link(before: Reading, now: Reading) -> bool:
    """Whether a near path has a queue. A slow receiver, or an idle one's delayed acknowledgment, only looks like it."""
    is_busy = now.acked_bytes - before.acked_bytes > LARGE_BYTES
    return is_busy and now.queue_s > NEAR_S and now.limited_s == before.limited_s
