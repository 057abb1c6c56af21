"""Carry the calls of a trainer node to a head that runs no rank, over a TLS connection of their own.

The frames and most messages are those of the tensor socket. Closing the connection abandons its publish.

    always       Enter -> Entered
    a publish    Begin -> Granted  [Start -> Announced]  Commit -> Done
    other        Describe -> Described, or HandOff -> Stranded

One TCP connection carries about 3 MB per round trip, and the reports in a `Commit` can have hundreds. So a far trainer
node sends them ahead on further connections, and leaves out of its `Commit` those that the head has received:

    reports      Enter with `report_bytes`, Commit -> Received

During a publish, the trainer node may also send `Frozen` to a head that has named its incarnation.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn, TypeVar

import msgspec

from ....protocol.errors import MessageError
from ....protocol.ids import Counter, FormatName, StreamName
from ....protocol.sharding.records import Numbering
from ...ipc import messages
from ...ipc.errors import ConnectionLostError, LocalError
from ...ipc.job import SILENT_S
from ...runtime.keepalive import keep_alive
from ...runtime.threads import first
from ..pki.tls import Streams
from .connection import read_body

M = TypeVar("M", bound=messages.Message)
T = TypeVar("T")

NO_CHUNKS: Final = Numbering(bytes(32), 0, 0)
"""Stands for the head's part, of which the ranks do not know."""

_POLL_S: Final = 0.02
_SUSPECT_MS: Final = 8000  # the first keepalive probe has had 3 s for its answer


class Enter(messages.Message, frozen=True, omit_defaults=True):
    """Names the stream, and the job, which gets its number now. The name may be empty."""

    stream: StreamName
    job: str
    number: Counter
    """The number that the head gave this job before, or 0."""
    attempt: str = ""
    """The job's attempt, which a head of 0.4.0 or earlier ignores."""
    report_bytes: Counter = 0
    """The size of the message that follows at once, if this connection only brings reports."""
    format: FormatName | None = None
    """The further format of `stream` that the call is about. A head up to 0.5.0 ignores it."""


class Entered(messages.Message, frozen=True, omit_defaults=True):
    """The latest version's manifest digest, and the root of the layout that an empty one in `Begin` stands for."""

    latest: bytes
    layout: bytes
    number: Counter
    """The job's number, or 0 if it has no name."""
    incarnation: bytes = b""
    """That of the head's daemon. Heads up to 0.5.0 send none of the fields from here on."""
    is_publishing: bool = False
    """Whether a publish in which the caller takes part has yet to end."""
    takes_reports: bool = False
    """Whether reports may come ahead of their `Commit`."""
    has_formats: bool = False
    """Whether the head heeds the format in `Enter` and `Begin`."""


class Frozen(messages.Message, frozen=True):
    """The leading rank has frozen, or has thawed."""

    is_frozen: bool


class Announced(messages.Message, frozen=True):
    """The head has announced the patch."""


class Received(messages.Message, frozen=True):
    """The head keeps these reports for the running publish."""


_DECODER: Final = msgspec.msgpack.Decoder(
    Enter | Entered | Frozen | Announced | Received | messages.Request | messages.Answer
)


class HeadLink:
    """One end of a connection."""

    def __init__(self, streams: Streams) -> None:
        self.watch: Callable[[], Awaitable[NoReturn]] | None = None
        """Runs during each `call`, and raises if the answer should not be awaited any longer."""
        self.is_receiving = False
        self.is_trainer_frozen = False
        self._reader, self._writer = streams
        keep_alive(self._writer)
        self._limit_silence(SILENT_S * 1000)

    def send(self, message: messages.Message) -> None:
        """Send a message, unless the other end has gone."""
        if not self._writer.is_closing():
            self._writer.writelines(messages.frame_pieces(message))

    async def receive(self, kind: type[M], limit_bytes: int = messages.MAX_MESSAGE_BYTES) -> M:
        """Return the next message. Raises the other end's LocalError, ConnectionLostError or MessageError."""
        while isinstance(message := await self._next(limit_bytes), Frozen):
            self.is_trainer_frozen = message.is_frozen
        self.is_trainer_frozen = False
        if isinstance(message, messages.Failed):
            raise LocalError.of(message.problem)
        if not isinstance(message, kind):
            raise MessageError(f"expected {kind.__name__}, not {type(message).__name__}")
        return message

    async def _next(self, limit_bytes: int) -> object:
        self.is_receiving = True
        try:
            size = int.from_bytes(await self._reader.readexactly(messages.LENGTH_BYTES), "little")
            if size > limit_bytes:
                raise MessageError(f"a message has {size} bytes, but the limit is {limit_bytes}")
            return _DECODER.decode(await read_body(self._reader, size))
        except (OSError, EOFError):
            raise ConnectionLostError("the connection between the trainer node and the head broke") from None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise MessageError(f"invalid message: {error}") from None
        finally:
            self.is_receiving = False

    async def call(self, message: messages.Message, kind: type[M]) -> M:
        """Send a message and return its answer."""
        self.send(message)
        return await self.watching(self.receive(kind))

    async def watching(self, work: Awaitable[T]) -> T:
        """Await `work` beside `watch`."""
        return await (first(work, self.watch()) if self.watch else work)

    def suspect(self) -> None:
        """Shorten the time after which the connection breaks if the other machine is silent."""
        self._limit_silence(_SUSPECT_MS)

    def _limit_silence(self, limit_ms: int) -> None:
        if not self._writer.is_closing() and (connection := self._writer.get_extra_info("socket")):
            with contextlib.suppress(OSError):  # it has closed, which the next read reports
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)

    def close(self) -> None:
        """Close the connection after the last message."""
        self._writer.close()

    def abort(self) -> None:
        """Close the connection at once, since the other end may never take what is left."""
        self._writer.transport.abort()


async def until(condition: Callable[[], object], timeout_s: float) -> None:
    """Wait until a condition holds, or the time is over."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110 - gossip has no event for these
                await asyncio.sleep(_POLL_S)
