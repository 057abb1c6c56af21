"""Hold the daemon's end of one tensor socket connection: its messages and its shared buffers."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import socket
from collections.abc import Callable
from typing import Final, TypeVar, cast

import msgspec
import numpy as np
import structlog
from numpy.typing import NDArray

from ....protocol.errors import MessageError
from ....protocol.sharding.records import View
from ....storage.limits import affordable_threads
from ....storage.parallel import in_threads
from ...ipc.errors import ConnectionLostError, UnavailableError
from ...ipc.messages import BEAT_S, LENGTH_BYTES, MAX_MESSAGE_BYTES, REVISION, Failed, Message, Request, frame_pieces
from ...runtime.threads import within
from .shared_memory import SharedMemory

_log: Final = structlog.get_logger(__name__)

M = TypeVar("M", bound=Message)

_DECODER: Final = msgspec.msgpack.Decoder(Request)
READ_BYTES: Final = 1024 * 1024
_FAULT_BYTES: Final = 16 * READ_BYTES
_FAULT_THREADS: Final = 8
_FROZEN_S: Final = 20.0


async def read_body(reader: asyncio.StreamReader, size: int, plain: asyncio.BaseTransport | None = None) -> View:
    """Read exactly `size` bytes. Unlike `readexactly`, this allocates a large message only once.

    With the reader's `plain` transport, which is a Unix socket, whatever has not arrived yet is read without a copy.
    """
    if size <= READ_BYTES:
        return await reader.readexactly(size)
    memory = np.empty(size, np.uint8)
    if plain is not None and size > _FAULT_BYTES:  # a remote sender gets memory only for what it really sends
        await asyncio.to_thread(_fault_in, memory)
    body = room = memory.data
    while room:
        if not (data := await reader.read(len(room))):
            raise asyncio.IncompleteReadError(b"", size)
        room[: len(data)] = data
        room = room[len(data) :]
        if room and plain is not None and not plain.is_closing():  # the reader's buffer is empty now
            await _receive_into(cast("asyncio.ReadTransport", plain), room)
            break
    return body


def _fault_in(memory: NDArray[np.uint8]) -> None:
    """Touch each page, in several threads. New pages cost more than the copy into them."""
    pieces = [memory[at : at + _FAULT_BYTES : mmap.PAGESIZE] for at in range(0, len(memory), _FAULT_BYTES)]
    in_threads(lambda piece: piece.fill(0), pieces, min(_FAULT_THREADS, affordable_threads()))


async def _receive_into(transport: asyncio.ReadTransport, room: memoryview) -> None:
    transport.pause_reading()
    with socket.fromfd(transport.get_extra_info("socket").fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as own:
        own.setblocking(False)
        while room:
            if not (size := await asyncio.get_running_loop().sock_recv_into(own, room)):
                raise asyncio.IncompleteReadError(b"", len(room))
            room = room[size:]
    if not transport.is_closing():
        transport.resume_reading()


class Connection:
    """Shares `memory`, or else `buffers` new buffers, with the client. Raises OSError if the client has gone."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        buffers: int,
        memory: SharedMemory | None = None,
    ) -> None:
        self.timeout_s: float | None = None
        """How long a rank may send neither a message nor a liveness signal."""
        self._deadline: asyncio.Timeout | None = None
        self.needs_trainer = False
        """Whether a publish depends on the client, so that its liveness signals are counted."""
        self.on_frozen: Callable[[bool], None] = lambda _: None
        """Called when the client freezes or thaws."""
        self._silent_s: float | None = None  # trainers up to 0.5.0 send no liveness signals
        self._dropped = asyncio.Event()
        self._reader = reader
        self._writer = writer
        self._frames: asyncio.Queue[View] = asyncio.Queue()
        self.memory = memory or SharedMemory(buffers)
        self.buffers = self.memory.buffers
        with socket.fromfd(writer.get_extra_info("socket").fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as raw:
            self.side, theirs = socket.socketpair()
            """Carries the sockets on which kernels request blocks, or a trainer node's queue."""
            with theirs, contextlib.ExitStack() as on_failure:
                on_failure.enter_context(self.side).setblocking(False)
                socket.send_fds(raw, [REVISION], [self.memory.descriptor, theirs.fileno()])
                on_failure.pop_all()

    async def read_until_closed(self, limit_bytes: int = MAX_MESSAGE_BYTES) -> None:
        """Queue incoming messages until the client disconnects or sends more than the protocol allows."""
        with self.side, contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while self._frames.qsize() <= len(self.buffers) + 2:
                size = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES), "little")
                if size > limit_bytes:
                    return
                self._frames.put_nowait(await read_body(self._reader, size, self._writer.transport))

    async def watch(self) -> None:
        """Count the client's liveness signals until `give_way` drops it. A stall of this process counts as one miss."""
        while not await within(BEAT_S, self._dropped.wait()):
            was_frozen, beats = self._is_frozen, b""
            with contextlib.suppress(OSError):
                beats = self.side.recv(READ_BYTES) if self.needs_trainer or self.timeout_s else b""
            if beats and self.timeout_s and self._deadline and not self._deadline.expired():
                self._deadline.reschedule(asyncio.get_running_loop().time() + self.timeout_s)
            if beats or self._silent_s is not None:
                self._silent_s = 0.0 if beats else (self._silent_s or 0) + BEAT_S
            if self._is_frozen != was_frozen:
                self.on_frozen(self._is_frozen)

    @property
    def _is_frozen(self) -> bool:
        return (self._silent_s or 0) >= _FROZEN_S

    def is_alive(self) -> bool:
        """Return False if the client has missed its last liveness signals."""
        return (self._silent_s or 0) <= BEAT_S

    def give_way(self, least_s: float = 0) -> bool:
        """Disconnect a trainer that is frozen and has been silent for at least `least_s`.

        Return whether it is dropped.
        """
        if (self._silent_s or 0) >= max(least_s, _FROZEN_S) and not self._dropped.is_set():
            why = f"the trainer was frozen for {self._silent_s:g} s while a reader or another publish waited"
            _log.warning("ending a publish", reason=why)
            self.send(Failed(ConnectionLostError(why, remedy="publish again").problem))
            self.memory.is_worth_keeping = False  # the trainer still answers its last reads when it thaws
            self._dropped.set()
        return self._dropped.is_set()

    async def receive(self, kind: type[M]) -> M:
        """Return the next message. Raises MessageError if it is not of this kind, and UnavailableError on a timeout."""
        try:
            async with asyncio.timeout(self.timeout_s) as self._deadline:
                message = _DECODER.decode(await self._frames.get())
        except TimeoutError:
            raise UnavailableError(f"the trainer sent nothing for {self.timeout_s} s", remedy="publish again") from None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise MessageError(f"invalid request: {error}") from None
        finally:
            self._deadline = None
        if not isinstance(message, kind):
            raise MessageError(f"expected {kind.__name__}, not {type(message).__name__}")
        return message

    def fileno(self) -> int:
        """Return the socket's descriptor, or -1 if it is closed."""
        return int(self._writer.get_extra_info("socket").fileno())

    def share(self, descriptor: int) -> bool:
        """Send a descriptor on the side socket. Return False if the client has closed that, as older releases do."""
        try:
            socket.send_fds(self.side, [b"\0"], [descriptor])
        except OSError:
            return False
        return True

    def send(self, message: Message) -> None:
        """Send a message, unless the client has gone."""
        if not self._writer.is_closing():
            self._writer.writelines(frame_pieces(message))
