"""Pass shards between the ranks of one machine through shared memory, which saves gloo's two copies.

Each rank writes its messages to its own *outbox*, where its neighbours read them. Over a unix socket, the sender says
where a message starts, and the reader says when it is done. No rank writes to another's memory, so a late one can
damage nothing. Ranks that cannot connect, such as those in different network namespaces, keep using gloo.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import struct
import time
import weakref
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

import numpy as np
from numpy.typing import NDArray

from ....storage import linux
from ..tensors.ring import Ring
from .schedule import ROUND_BYTES

if TYPE_CHECKING:
    from ..link import Link

_Bytes = NDArray[np.uint8]

OUTBOX_BYTES: Final = ROUND_BYTES + 1024 * 1024
"""The size of an outbox: one round plus padding. A larger round goes over gloo."""

_SIGNAL: Final = struct.Struct("=q")
_OVER_GLOO: Final = -1
_DONE: Final = -2
"""The signals other than an offset in the outbox."""


class _Line:
    """The connection to one neighbour.

    The set-up steps from `bind` to `attach` take a socket name, and raise OSError.
    """

    connection: socket.socket
    outbox: _Bytes

    def __init__(self, descriptor: int, *, listens: bool) -> None:
        self.name = b"\0patchswarm-" + os.urandom(16).hex().encode()
        self._descriptor = descriptor
        self._listens = listens

    def bind(self, _: bytes) -> None:
        self.connection = socket.socket(socket.AF_UNIX)
        self.connection.setblocking(False)
        self.connection.bind(self.name)
        if self._listens:
            self.connection.listen()

    def connect(self, peer: bytes) -> None:
        if not self._listens:
            self.connection.connect(peer)

    def accept(self, peer: bytes) -> None:
        if self._listens:
            with self.connection as listener:
                self.connection, caller = listener.accept()
            self.connection.setblocking(False)
            if caller != peer:  # any process can connect to an abstract socket
                raise ConnectionRefusedError

    def offer(self, _: bytes) -> None:
        socket.send_fds(self.connection, [b"\0"], [self._descriptor])

    def attach(self, _: bytes) -> None:
        descriptors = socket.recv_fds(self.connection, 1, 1)[1]
        if not descriptors:
            raise ConnectionResetError
        try:
            self.outbox = np.frombuffer(mmap.mmap(descriptors[0], 0), np.uint8)  # torch warns of a read-only array
        finally:
            os.close(descriptors[0])

    def send(self, signal: int) -> None:
        with contextlib.suppress(OSError):  # the next wait for that rank reports it
            self.connection.send(_SIGNAL.pack(signal), socket.MSG_NOSIGNAL)

    def receive(self, deadline: float) -> int:
        self.connection.settimeout(max(deadline - time.monotonic(), 0.1))
        if len(data := self.connection.recv(_SIGNAL.size)) < _SIGNAL.size:
            raise ConnectionResetError
        return int(_SIGNAL.unpack(data)[0])

    def __del__(self) -> None:
        if hasattr(self, "connection"):
            self.connection.close()


class Neighbours:
    """One rank's outbox and connections. In each round it calls `outbox`, `swap` and `release`, in this order."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._descriptor = -1
        """The outbox's file. Without one, no neighbour connects, and the ranks use gloo."""
        self._outbox: _Bytes | None = None
        self._lines: dict[int, _Line] = {}
        self._met: set[int] = set()
        self._near: set[int] = set()
        """This round's connected neighbours. A new plan may have put an earlier one on another node."""
        self._readers: list[int] = []
        """The ranks that may still be reading this one's outbox."""
        self._reading: list[int] = []
        self._lost: list[int] = []

    def outbox(self, ranks: Iterable[int], size: int, deadline: float) -> _Bytes | None:
        """Return shared memory for a round's messages, if there is enough. `ranks` are its peers on this node."""
        peers = set(ranks)
        if self._outbox is None:
            self._outbox = self._new_outbox()
        if self._link.waits_together and (strangers := peers - self._met):
            self._meet(strangers, deadline)
        self._near = self._lines.keys() & peers
        while self._readers:
            self._receive(self._readers.pop(), deadline)
        return self._outbox[:size] if size <= len(self._outbox) and not self._lost else None

    def swap(self, sends: Mapping[int, _Bytes], receives: dict[int, _Bytes], deadline: float) -> list[int]:
        """Like `Link.swap`, but replace a neighbour's entry in `receives` by a view that lasts until `release`.

        The entries of the ranks that were passed to `outbox` must be single arrays.
        """
        assert self._outbox is not None
        for rank in sends.keys() & self._near:
            offset = sends[rank].ctypes.data - self._outbox.ctypes.data
            if is_shared := 0 <= offset < len(self._outbox):
                self._readers.append(rank)
            self._lines[rank].send(offset if is_shared else _OVER_GLOO)
        for rank in receives.keys() & self._near:
            if (offset := self._receive(rank, deadline)) >= 0:
                receives[rank] = self._lines[rank].outbox[offset : offset + len(receives[rank])]
                self._reading.append(rank)
        return self._lost + self._link.swap(
            {rank: each for rank, each in sends.items() if rank not in self._readers},
            {rank: each for rank, each in receives.items() if rank not in self._reading},
            deadline,
        )

    def release(self) -> None:
        """Let the senders of the last round use their outboxes again."""
        while self._reading:
            self._lines[self._reading.pop()].send(_DONE)

    def close(self) -> None:
        """Disconnect, which ends the neighbours' waits, and free the memory."""
        for line in self._lines.values():
            with contextlib.suppress(OSError), line.connection:
                line.connection.shutdown(socket.SHUT_RDWR)  # a wait that was left behind keeps it open
        self._lines, self._readers, self._reading, self._outbox = {}, [], [], None

    def _new_outbox(self) -> _Bytes:
        try:
            with contextlib.ExitStack() as stack:
                stack.callback(os.close, descriptor := linux.memfd_create("patchswarm-shards"))
                os.ftruncate(descriptor, OUTBOX_BYTES)
                outbox = np.frombuffer(Ring(descriptor, 0), np.uint8)
                weakref.finalize(outbox, stack.pop_all().close)
        except OSError:
            return np.empty(0, np.uint8)
        self._descriptor = descriptor
        return outbox

    def _meet(self, ranks: set[int], deadline: float) -> None:
        """Connect to the ranks that make the same call.

        After each step, both sides agree over gloo whether to continue.
        """
        self._met |= ranks
        lines = {rank: _Line(self._descriptor, listens=self._link.rank < rank) for rank in ranks}
        theirs = {rank: bytearray(len(line.name)) for rank, line in lines.items()}
        for step in (_Line.bind, _Line.connect, _Line.accept, _Line.offer, _Line.attach):
            ours = {rank: bytearray(len(line.name)) for rank, line in lines.items()}
            for rank, line in lines.items():
                with contextlib.suppress(OSError):
                    step(line, bytes(theirs[rank]))
                    ours[rank][:] = line.name
            self._lost += self._link.swap(ours, {rank: theirs[rank] for rank in lines}, deadline)
            agreed = (rank for rank in lines if any(ours[rank]) and any(theirs[rank]) and rank not in self._lost)
            lines = {rank: lines[rank] for rank in agreed}
        self._lines |= lines

    def _receive(self, rank: int, deadline: float) -> int:
        try:
            return self._lines[rank].receive(deadline)
        except OSError as error:
            for line in self._lines.values() if isinstance(error, TimeoutError) else [self._lines[rank]]:
                line.connection.close()
            if rank not in self._lost:
                self._lost.append(rank)
                self._link.give_up(rank, deadline)
            return _OVER_GLOO
