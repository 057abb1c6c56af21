"""Define the TLS connection over which a trainer node publishes through a head that runs no rank.

The frames and most messages are those of the tensor socket. Closing the connection abandons its publish.

    always       Enter -> Entered
    a publish    Begin -> Granted  [Start -> Announced]  Commit -> Done
    other        Describe -> Described, or HandOff -> Stranded

One TCP connection carries about 3 MB per round trip, and the reports in a `Commit` can take hundreds of MB. So a
distant trainer node first sends reports on extra connections. Its final `Commit` omits the reports that the head has
received:

    reports      Enter with `report_bytes`, Commit -> Received

During a publish, the trainer node may also send `Frozen` if the head's `Entered` had an `incarnation`.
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
"""The empty chunk numbering of the head's part. The daemon adds it, because the ranks do not know of that part."""

_POLL_S: Final = 0.02
_SUSPECT_MS: Final = 8000  # the first keepalive probe has had 3 s for its answer


class Enter(messages.Message, frozen=True, omit_defaults=True):
    """The first message of a connection.

    It names the stream and the job, and the head answers with the job's number. The job's name may be empty.
    """

    stream: StreamName
    job: str
    number: Counter
    """The number that the head gave this job earlier, or 0 if it has none."""
    attempt: str = ""
    """The job's attempt, which a head of 0.4.0 or earlier ignores."""
    report_bytes: Counter = 0
    """The size of the `Commit` that follows at once, if this connection only carries reports. Otherwise 0."""
    format: FormatName | None = None
    """The format of `stream` that the call concerns, unless it is the first. A head up to 0.5.0 ignores it."""


class Entered(messages.Message, frozen=True, omit_defaults=True):
    """The head's answer to `Enter`.

    `latest` is the latest version's manifest digest. `layout` is the root hash of the layout that the head uses if
    `Begin` has an empty one.
    """

    latest: bytes
    layout: bytes
    number: Counter
    """The job's number, or 0 if it has no name."""
    incarnation: bytes = b""
    """The ID of this run of the head's daemon. Heads up to 0.5.0 send neither this field nor the following ones."""
    is_publishing: bool = False
    """Whether a publish that includes the calling node is still running."""
    takes_reports: bool = False
    """Whether the head accepts reports on extra connections, before the final `Commit`."""
    has_formats: bool = False
    """Whether the head supports the format in `Enter` and `Begin`."""


class Frozen(messages.Message, frozen=True):
    """Tells the head that the leading rank has stopped responding, or responds again."""

    is_frozen: bool


class Announced(messages.Message, frozen=True):
    """The head has announced the patch."""


class Received(messages.Message, frozen=True):
    """The head's confirmation that it has stored reports for the running publish."""


_DECODER: Final = msgspec.msgpack.Decoder(
    Enter | Entered | Frozen | Announced | Received | messages.Request | messages.Answer
)


class HeadLink:
    """One end of a connection between a trainer node and its head."""

    def __init__(self, streams: Streams) -> None:
        self.watch: Callable[[], Awaitable[NoReturn]] | None = None
        """Runs during each `call`, and raises to end the wait, as when the head has restarted."""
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
            raise MessageError(
                f"expected {kind.__name__} between the trainer node and the head, not {type(message).__name__}"
            )
        return message

    async def _next(self, limit_bytes: int) -> object:
        self.is_receiving = True
        try:
            size = int.from_bytes(await self._reader.readexactly(messages.LENGTH_BYTES), "little")
            if size > limit_bytes:
                raise MessageError(
                    f"a message between the trainer node and the head has {size} bytes, but the limit is {limit_bytes}"
                )
            return _DECODER.decode(await read_body(self._reader, size))
        except (OSError, EOFError):
            raise ConnectionLostError("the connection between the trainer node and the head broke") from None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise MessageError(f"invalid message between the trainer node and the head: {error}") from None
        finally:
            self.is_receiving = False

    async def call(self, message: messages.Message, kind: type[M]) -> M:
        """Send a message and return its answer."""
        self.send(message)
        return await self.watching(self.receive(kind))

    async def watching(self, work: Awaitable[T]) -> T:
        """Await `work` while `watch` runs. An exception from `watch` cancels it."""
        return await (first(work, self.watch()) if self.watch else work)

    def suspect(self) -> None:
        """Shorten the TCP timeout, so that the connection breaks sooner if the other machine is gone."""
        self._limit_silence(_SUSPECT_MS)

    def _limit_silence(self, limit_ms: int) -> None:
        if not self._writer.is_closing() and (connection := self._writer.get_extra_info("socket")):
            with contextlib.suppress(OSError):  # it has closed, which the next read reports
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)

    def close(self) -> None:
        """Close the connection after the last message."""
        self._writer.close()

    def abort(self) -> None:
        """Close the connection at once and discard unsent data, which the other end may never read."""
        self._writer.transport.abort()


async def until(condition: Callable[[], object], timeout_s: float) -> None:
    """Wait until `condition` is true, or until `timeout_s` has passed."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110 - gossip has no event for these
                await asyncio.sleep(_POLL_S)
