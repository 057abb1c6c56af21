"""Pass messages and sockets between a router's daemon and its tunnel workers.

Each worker has a channel, on which the daemon sends `Adopt` and the worker `Beat`. Each tunnel has another, for the
remaining messages. Closing a channel ends its worker or tunnel, so nothing outlives a daemon that was killed.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final

import msgspec

from ...runtime.threads import readable
from ...telemetry.logs import LogFormat
from .traffic import Traffic

BEAT_S: Final = 1.0
BACKLOG: Final = 4096
"""How many connections wait in a gateway's port."""

_MAX_BYTES: Final = 16 * 1024
_MAX_SOCKETS: Final = 2


class Setup(msgspec.Struct, frozen=True):
    """The settings with which a worker starts. They are its argument, in JSON."""

    memory_limit_bytes: int
    congestion: str
    log_level: str
    log_format: LogFormat


class _Message(msgspec.Struct, frozen=True, tag=True):
    pass


class Adopt(_Message, frozen=True):
    """Tells a worker to answer a host's TLS handshake. It carries the connection and that tunnel's channel."""

    authority_der: bytes
    certificate: bytes
    """The path of this node's certificate."""
    key: bytes
    renewed_until: float
    """The certificate is read again when this changes."""


class Beat(_Message, frozen=True):
    """The worker's event loop is running."""


class Greeting(_Message, frozen=True):
    """The host has proved that it holds this key. Nothing is carried before `Admit`."""

    node_key: bytes
    is_extra: bool
    """Whether it joins a tunnel that has been admitted. The channel is then no longer needed."""


class Admit(_Message, frozen=True):
    """Run the tunnel."""

    crosses_sites: bool


class Offer(_Message, frozen=True):
    """Tells a worker to carry the connections of a gateway's port. The listening socket is attached."""

    gateway: str


class Withdraw(_Message, frozen=True):
    """Undo an `Offer`. Open connections go on."""

    gateway: str


class Drain(_Message, frozen=True):
    """Take no more connections, and report when the open ones have ended."""


class Probe(_Message, frozen=True):
    """Ping the host, and take no connections meanwhile. Send `Alive` if it answers, and otherwise close the tunnel."""

    within_s: float


class Alive(_Message, frozen=True):
    """The host has answered a `Probe`."""


class Close(_Message, frozen=True):
    """Close the tunnel. Data that has already arrived is still delivered."""

    reason: str


class Report(_Message, frozen=True):
    """A tunnel's state, which is sent regularly and after each change."""

    is_ready: bool = False
    was_answered: bool = False
    is_drained: bool = False
    reason: str = ""
    """Why the tunnel has closed; empty while it is open."""
    traffic: Traffic = Traffic()


Message = Adopt | Beat | Greeting | Admit | Offer | Withdraw | Drain | Probe | Alive | Close | Report
_DECODER: Final = msgspec.msgpack.Decoder(Message)


class Channel:
    """One end of a socket pair."""

    def __init__(self, end: socket.socket) -> None:
        end.setblocking(False)
        self._end = end

    @classmethod
    def pair(cls) -> tuple[Channel, socket.socket]:
        """Return a channel, and the end for the other process. Raises OSError."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        return cls(ours), theirs

    def post(self, message: Message, *sockets: socket.socket) -> None:
        """Send without waiting. Raises OSError if the other end has gone, or is hundreds of messages behind."""
        socket.send_fds(self._end, [msgspec.msgpack.encode(message)], [each.fileno() for each in sockets])

    async def send(self, message: Message) -> None:
        """Send once there is room. Raises OSError if the other end has gone."""
        await asyncio.get_running_loop().sock_sendall(self._end, msgspec.msgpack.encode(message))

    async def receive(self) -> tuple[Message, list[socket.socket]]:
        """Return a message with its sockets, which may be missing if this process has too many open files.

        Raises ConnectionError at the end.
        """
        while True:
            try:
                data, descriptors, _, _ = socket.recv_fds(self._end, _MAX_BYTES, _MAX_SOCKETS)
            except BlockingIOError:
                await readable(self._end)
                continue
            if not data:
                raise ConnectionError("the other process has closed the channel")
            return _DECODER.decode(data), [socket.socket(fileno=each) for each in descriptors]

    def hang_up(self) -> None:
        """End the channel for both processes, while a task may still wait in `receive`."""
        if self._end.fileno() >= 0:
            self._end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Free the socket, for which no task may be waiting."""
        self._end.close()
