"""Connect to the local daemon's tensor socket and map its buffers."""

from __future__ import annotations

import contextlib
import mmap
import os
import select
import selectors
import socket
import struct
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Self, TypeVar

import msgspec
import numpy as np

from ....protocol.sharding.records import BATCH_BYTES, RUN_REQUEST
from ...client.connection import FROZEN_S, DaemonAddress, waiter
from ...ipc.errors import ConnectionLostError, LocalError, NotRunningError
from ...ipc.formats import daemon_lacks_formats
from ...ipc.job import ATTEMPT, RETRY_LIMIT_S, as_trainer, job_and_attempt, silence_limit_s
from ...ipc.messages import (
    BEAT_S,
    LENGTH_BYTES,
    REVISION,
    Answer,
    Begin,
    Failed,
    Filled,
    Hello,
    Joined,
    Message,
    Publish,
    Read,
    Welcome,
    frame_pieces,
    socket_path,
)
from ...runtime.socket_path import connect_unix
from ..tensors.ring import Ring

M = TypeVar("M", bound=Message)

_CLOSE_S: Final = 10.0
_REQUEST: Final = struct.Struct("=3q")
_DECODER: Final = msgspec.msgpack.Decoder(Answer)


class NoChannelError(NotRunningError):
    """There is no tensor socket: the daemon is down, is of an older release, or is reached over TCP."""


class Channel:
    """One connection. Closing it abandons a publish that is not committed.

    A wait for the daemon ends if that is frozen, or after `timeout_s`. Every method raises LocalError: the daemon's
    own, or ConnectionLostError. The constructor also raises NoChannelError. `mappings` keeps the last mapping, by its
    file's identity, for the next channel: the daemon may offer the same memory again. `job` is by default this
    process's. `is_alive` says whether to send the next keepalive during a publish.
    """

    def __init__(
        self,
        api_socket: Path | None,
        stream: str,
        timeout_s: float | None,
        mappings: dict[tuple[int, int], mmap.mmap] | None = None,
        job: str | None = None,
    ) -> None:
        if api_socket is None:
            raise NoChannelError("shared memory needs the daemon's unix socket", remedy="use the daemon's Unix socket")
        self._path = socket_path(api_socket.resolve())
        self._timeout_s = timeout_s
        self._frozen_s = silence_limit_s(FROZEN_S)
        self._broken = False
        self._api = DaemonAddress(api_socket, "")
        self._closed: threading.Event | None = None
        """Stops the keepalives, if they have been started."""
        self.is_alive: Callable[[], bool] = lambda: True
        self.renews_timeout = False
        """Whether `timeout_s` counts from the daemon's last keepalive."""
        with contextlib.ExitStack() as stack:
            self._socket = stack.enter_context(socket.socket(socket.AF_UNIX))
            self._socket.settimeout(_CLOSE_S)
            self._readable, self._writable = (waiter(self._socket, each) for each in (select.POLLIN, select.POLLOUT))
            self._side: socket.socket | None = None
            self._queue: tuple[socket.socket, int] | None = None
            self.memory = memory = self._connect(stack, {} if mappings is None else mappings)
            """All buffers, one after another."""
            self.buffers = [memory[at : at + BATCH_BYTES] for at in range(0, len(memory), BATCH_BYTES)]
            with as_trainer():
                name, _, attempt = (job_and_attempt() if job is None else job).partition(ATTEMPT)
            hello = Hello(stream, timeout_s and 3 * timeout_s, name, attempt, RETRY_LIMIT_S.get())
            self.welcome = self.call(hello, Welcome)
            self._resources = stack.pop_all()

    def send(self, message: Message) -> None:
        """Send a message. A numbered `Filled` goes to the node's queue if possible."""
        if self._queue is not None and isinstance(message, Filled) and message.first is not None:
            queue, rank = self._queue
            request = RUN_REQUEST.pack(rank, message.buffer, message.count, message.first)
            with contextlib.suppress(OSError):  # the queue is full or closed, so the daemon waits or says why
                queue.send(request, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                return
        if isinstance(message, Publish | Begin):
            if message.format and not self.welcome.knows_formats:  # it may have been downgraded since the last step
                raise daemon_lacks_formats()
            self.begin_beats()
        with self._reporting():
            for piece in frame_pieces(message):
                sent = 0
                while sent < len(piece):
                    self._wait(self._writable)
                    sent += self._socket.send(memoryview(piece)[sent:], socket.MSG_DONTWAIT)

    def begin_beats(self) -> None:
        """Start sending keepalives, so that the daemon does not time out while this process waits for other ranks."""
        if (side := self._side) is None or self._closed is not None:
            return
        closed = self._closed = threading.Event()

        def beat() -> None:
            with contextlib.suppress(OSError):  # a daemon up to 0.5.0 lets the socket fill up
                side.send(b"\0", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

        def run() -> None:
            while not closed.wait(BEAT_S):
                if self.is_alive():
                    beat()

        beat()
        thread = threading.Thread(target=run, name="patchswarm-beat", daemon=True)
        thread.start()
        self._resources.callback(thread.join)
        self._resources.callback(closed.set)

    def _wait(self, is_ready: Callable[[float], object]) -> None:
        self._api.wait_while_alive(
            is_ready, self._frozen_s, self._timeout_s, needs_disk=True, renews=self.renews_timeout
        )

    def receive(self, kind: type[M]) -> M:
        """Return the next message, which must be of this kind."""
        with self._reporting():
            answer = _DECODER.decode(self._read(int.from_bytes(self._read(LENGTH_BYTES), "little")))
        if isinstance(answer, Failed):
            raise LocalError.of(answer.problem)
        if not isinstance(answer, kind):
            raise LocalError(f"the daemon sent {type(answer).__name__} instead of {kind.__name__}")
        if isinstance(answer, Joined) and answer.rank is not None and self._side is not None:
            for queue in self._receive_lines():
                self._queue = self._resources.enter_context(queue), answer.rank
        return answer

    def call(self, message: Message, kind: type[M]) -> M:
        """Send a message and return its answer."""
        self.send(message)
        return self.receive(kind)

    def serve(
        self, request: Message, fill: Callable[[int, int, memoryview], None], files: Sequence[int] = ()
    ) -> Generator[Message]:
        """Send `request`, answer the daemon's reads with `fill(file, offset, out)`, and yield its other messages.

        The daemon's encoder requests blocks without Python, on one socket per buffer. A byte on the side socket asks
        for those sockets. A request is the file, offset and size as three int64, and its answer is one byte.
        The daemon reads `files`, a memfd for each file of the layout, by itself if it can.
        """
        with selectors.DefaultSelector() as sockets, contextlib.ExitStack() as lines:
            sockets.register(self._socket, selectors.EVENT_READ)
            if self._side is not None and self._timeout_s is None:
                with contextlib.suppress(OSError):  # the daemon has gone, which the next message reports
                    socket.send_fds(self._side, [b"\0"], files)
                    sockets.register(self._side, selectors.EVENT_READ)
            self.send(request)
            while True:
                ready: list[selectors.SelectorKey] = []
                if len(sockets.get_map()) > 1:
                    with self._reporting():
                        self._wait(partial(_select, sockets, ready))
                for key in ready:
                    if key.fileobj is self._side:
                        sockets.unregister(self._side)
                        for buffer, line in enumerate(self._receive_lines()):
                            sockets.register(lines.enter_context(line), selectors.EVENT_READ, (line, buffer))
                    elif key.data is not None and not self._answer(key.data[0], key.data[1], fill):
                        sockets.unregister(key.fileobj)
                if not ready or any(key.fileobj is self._socket for key in ready):
                    message = self.receive(Message)
                    if isinstance(message, Read):
                        fill(message.file, message.offset, self.buffers[message.buffer][: message.size])
                        self.send(Filled(message.buffer))
                    else:
                        yield message

    def _receive_lines(self) -> list[socket.socket]:
        assert self._side is not None
        with contextlib.suppress(ConnectionError):
            return [socket.socket(fileno=each) for each in socket.recv_fds(self._side, 1, len(self.buffers))[1]]
        return []

    def _answer(self, line: socket.socket, buffer: int, fill: Callable[[int, int, memoryview], None]) -> bool:
        """Answer one request. Returns False if the daemon has closed the socket; a message then gives the cause."""
        try:
            file, offset, size = _REQUEST.unpack(line.recv(_REQUEST.size, socket.MSG_WAITALL))
        except (ConnectionError, struct.error):
            return False
        fill(file, offset, self.buffers[buffer][:size])
        with contextlib.suppress(ConnectionError):
            line.send(b"\0")
        return True

    def abort(self) -> None:
        """Break the connection from another thread, which abandons the publish."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Disconnect, and wait until the daemon has released the stream, so that a retry does not find it busy."""
        with self._resources, contextlib.suppress(OSError):
            self.memory, self.buffers = memoryview(b""), []
            self._socket.shutdown(socket.SHUT_WR)
            while not self._broken and self._socket.recv(65536):
                pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _connect(self, stack: contextlib.ExitStack, mappings: dict[tuple[int, int], mmap.mmap]) -> memoryview:
        with contextlib.suppress(OSError):  # a daemon in another container cannot tell processes apart by their IDs
            process = f"{Path('/proc/self/ns/pid').stat().st_ino}-{os.getpid()}"
            self._socket.bind(f"\0patchswarm-{process}/{os.fstat(self._socket.fileno()).st_ino}")
        try:
            connect_unix(self._socket, self._path)
        except BlockingIOError:
            raise ConnectionLostError(f"the daemon at {self._path} is frozen or busy: its backlog is full") from None
        except OSError as error:
            raise NoChannelError(f"no daemon answers at {self._path} ({error.strerror or error})") from None
        with self._reporting():
            self._wait(self._readable)
            revision, descriptors, _, _ = socket.recv_fds(self._socket, 1, 2)
        try:
            if revision != REVISION or not descriptors:
                raise NoChannelError(f"the daemon at {self._path} offers no shared memory to this release")
            if len(descriptors) > 1:
                self._side = stack.enter_context(socket.socket(fileno=descriptors.pop()))
            status = os.fstat(descriptors[0])
            if (identity := (status.st_dev, status.st_ino)) not in mappings:
                mappings.clear()
                mappings[identity] = Ring(descriptors[0], 0)
            return memoryview(mappings[identity])
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _read(self, size: int) -> memoryview:
        """Read exactly the requested bytes, so that the socket stays readable while another message waits."""
        data = np.empty(size, np.uint8).data  # not zeroed, and on huge pages
        while size:
            self._wait(self._readable)
            if not (got := self._socket.recv_into(data[-size:])):
                raise ConnectionResetError
            size -= got
        return data

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except ConnectionLostError:
            self._broken = True
            raise
        except OSError as error:
            self._broken = True
            limit_s = self._timeout_s if isinstance(error, TimeoutError) else None
            what = "disconnected" if limit_s is None else f"did not answer within {limit_s:g} s"
            raise ConnectionLostError(f"the daemon at {self._path} {what}") from None


def _select(sockets: selectors.BaseSelector, ready: list[selectors.SelectorKey], wait_s: float) -> bool:
    ready += (key for key, _ in sockets.select(wait_s))
    return bool(ready)
