"""Define the messages of the tensor socket, a unix socket beside the API's. One connection carries one publish.

The daemon first sends one byte with the descriptor of a sealed memfd, which holds a few buffers of BATCH_BYTES. After
that, each message is a 4-byte little-endian length and a MessagePack array. `Failed` may replace any answer.

    always         Hello -> Welcome
    one process    Publish -> (Read -> Filled | Progress)* -> Done
    sharded        [Begin -> Granted]  Join -> Joined  (Recover -> Recovered | Filled -> Freed)*
                   Start  (Filled -> Freed)* -> Encoded  [Seal -> Sealed]  [Commit -> Done]
    other          Describe -> Described, Await -> Done, Keep -> Kept, MakeRoom -> MakeRoom, or HandOff -> Stranded

A client may bind its socket to an abstract name. What precedes the first "/" then names its process, so that it gets
the same memory again.

The first byte also brings a side socket. A process that writes to it before `Publish` gets one more socket per buffer,
on which the encoder's kernel requests blocks without Python. `Channel.serve` describes those requests. If the byte that
it writes carries a memfd for each file of the layout, the daemon reads those instead. Daemons up to 0.4.0 ignore them.

In a sharded publish, the side socket brings the node's queue before `Joined`. In place of each `Filled`, a rank may
write a `RUN_REQUEST` to the queue, which the encoder's kernels read without Python. They also send each `Freed`.

From `Publish` or `Begin` on, a process may write a byte to the side socket every BEAT_S. If these stop, the daemon ends
its publish in favour of another. A rank writes them from `Welcome` on, while it advances or waits for other ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, ClassVar, Final

import msgspec

from ...protocol.ids import Counter, Digest, Ordinal
from ...protocol.sharding.records import Batch, Mode, Numbering, SignedPart, Stage, View
from ...protocol.wire.manifest import Declared, Format, Label
from ...protocol.wire.serialization import pack
from .schemas import Problem, PublishProgress, PublishResult, TensorSums

REVISION: Final = b"\x01"
"""The byte that comes with the descriptor."""

NO_JOB: Final = "="
"""The job in the `Hello` of a caller that will not publish, and so does not need the head."""

BEAT_S: Final = 2.0
LENGTH_BYTES: Final = 4
MAX_MESSAGE_BYTES: Final = 2**31
MAX_FILES: Final = 253
"""The most descriptors that one message can carry; see SCM_MAX_FD in unix(7)."""
_ARRAY_32: Final = b"\xdd"  # in MessagePack
_BIN_32: Final = b"\xc6"


def socket_path(api_socket: Path) -> Path:
    """Return the tensor socket's path."""
    return api_socket.with_name(api_socket.name + ".shm")


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The base of all messages."""


class Hello(Message, frozen=True):
    """Names the stream. A sharded publish is abandoned after `timeout_s` without a message or a liveness signal."""

    stream: str
    timeout_s: Annotated[float, msgspec.Meta(gt=0)] | None
    job: str = ""
    attempt: str = ""
    retry_s: float = 0.0


class Welcome(Message, frozen=True):
    """Describes the node, and the layout root and number of parts of the latest version that it knows."""

    node: bytes
    is_head: bool
    """Whether a publish can begin here."""
    layout: bytes
    parts: int
    by_token: bool = False
    """The node has a publish token, and passes the leader's calls on to the real head."""
    can_keep: bool = False
    """The node answers `Keep`."""
    can_make_room: bool = False
    probes_disk: bool = False
    """The daemon reports a stuck disk, and with `by_token` so does the head. Those up to 0.5.0 do not."""
    knows_formats: bool = False
    """A daemon up to 0.5.0 ignores the format of a publish."""


class Failed(Message, frozen=True):
    """Reports an error in place of any answer, and ends the publish."""

    problem: Problem


class Done(Message, frozen=True):
    """The version is committed."""

    result: PublishResult


class Describe(Message, frozen=True):
    """Asks for the latest version's tensors, which a trainer node has no slot for."""

    with_rule: bool = False
    with_layout: bool = False


class Described(Message, frozen=True):
    """The dtype and shape of each tensor, if they are known."""

    tensors: dict[str, tuple[str, tuple[int, ...]]] | None
    scale_rule: int | None = None
    """A `Rule` or `NoRule.NEW`, if it is known. Daemons up to 0.4.0 send none."""
    sums: TensorSums | None = None
    """The signed sums. Sent with `Rule.FRESH`, whose headers do not tell a version from the served checkpoint."""
    layout: bytes | None = None
    """The encoded layout, if it was asked for. Daemons up to 0.5.0 send none."""


class MakeRoom(Message, frozen=True):
    """Asks for room to stage a version in `folder`, which has `staged_bytes` of it. The answer is the same message."""

    folder: bytes
    staged_bytes: Counter


class Await(Message, frozen=True):
    """Asks whether the publish of this grant was committed, waiting up to `timeout_s` for its manifest."""

    grant: bytes
    timeout_s: float


class Keep(Message, frozen=True):
    """Waits up to `timeout_s` until a node with a publish token has a version's signed records and metadata."""

    manifest: Digest
    timeout_s: float


class Kept(Message, frozen=True, omit_defaults=True):
    """Answers `Keep`: whether the node has the version's data. If not and the head is down, the answer is `Failed`."""

    is_kept: bool
    is_arriving: bool = False
    """Whether some of the missing metadata arrived during the call, or the head offers it."""


class HandOff(Message, frozen=True):
    """Asks whether a node with a publish token can stop."""


class Stranded(Message, frozen=True, omit_defaults=True):
    """Answers `HandOff` with the first version that may be lost if the node stops, or None."""

    version: int | None
    format: str = ""
    """The version's format, unless it is the stream's first."""


class Publish(Message, frozen=True, omit_defaults=True):
    """Publishes a checkpoint whose bytes this process supplies on request."""

    layout: bytes
    label: Label
    version: Counter | None
    base: bool
    engine_settings: Declared | None = None
    format: Format | None = None


class Read(Message, frozen=True):
    """Asks for a range of a file at the start of a buffer."""

    buffer: int
    file: int
    offset: int
    size: int


class Progress(Message, frozen=True):
    """Reports how much is encoded."""

    progress: PublishProgress


class Filled(Message, frozen=True):
    """A buffer holds the range that was asked for, or `count` consecutive buffers hold the rank's next batches."""

    buffer: Ordinal
    count: Annotated[int, msgspec.Meta(ge=1)] = 1
    first: Ordinal | None = None
    """The number of the first of those batches, if earlier ones may have gone to the queue."""


class Freed(Message, frozen=True):
    """The buffers of one `Filled` can take other batches."""

    buffer: int


class Begin(Message, frozen=True, omit_defaults=True):
    """Asks the head to authorise these nodes."""

    min_fields: ClassVar[int] = 4

    layout: bytes
    label: Label
    nodes: list[Digest]
    version: Counter | None = None
    engine_settings: Declared | None = None
    format: Format | None = None


class Granted(Message, frozen=True, omit_defaults=True):
    """The signed grant and stream records."""

    grant: bytes
    records: list[bytes]
    snapshot_due: bool
    job: int = 0
    """The job's number, from a head that runs no rank. The grant then has that head before the ranks' nodes."""
    probes_disk: bool = False
    """The head and the leader's daemon report a stuck disk. Up to 0.5.0, a head omits this, and a daemon drops it."""


class Join(Message, frozen=True):
    """Announces the batches that this rank will send, in order."""

    granted: Granted
    layout: bytes
    batches: list[Batch]
    can_recover: bool = False
    """Whether the rank knows `Recover`."""


class Joined(Message, frozen=True):
    """Answers `Join`.

    It says how many of the announced bytes the node has in the parent version, and whether the node has lost chunks
    that hosts need.
    """

    known_bytes: int
    lost_chunks: bool
    batches_at_once: int = 1
    """The best `count` for `Filled` in an incremental patch."""
    key: bytes = b""
    """The key of the node's streamed chunks. Empty if it cannot stream."""
    indexes: tuple[int, int] = (0, 0)
    """The chunk indexes that the node's batches so far should get in an incremental patch, and in a snapshot."""
    rank: int | None = None
    """The rank's number for the node's queue, if that was sent."""
    needs_recovery: bool | None = None
    """Whether the node may lack a part of its share. None if the daemon or the rank does not know `Recover`."""


class Recover(Message, frozen=True):
    """Begins a stage on the node, or waits for it again. Without one, it only keeps the connection alive.

    Between stages, a rank may send all its batches once, so that the node can use them as a copy of an earlier version.
    """

    stage: Stage | None
    inputs: list[bytes] = []


class Recovered(Message, frozen=True):
    """The stage's output, or None if it is still running. The last two fields replace those of `Joined`."""

    output: bytes | None
    missing_bytes: int = 0
    is_unverified: bool = False
    known_bytes: int = 0
    indexes: tuple[int, int] = (0, 0)


class Start(Message, frozen=True):
    """Says which patches to make. With a numbering for each node of the grant, the first patch is streamed."""

    mode: Mode
    numberings: list[Numbering] = []


class Encoded(Message, frozen=True):
    """The rank's batches are encoded. The node's last rank to finish gets the number of chunks in each patch."""

    counts: list[int] | None


class Seal(Message, frozen=True):
    """Gives the index of the node's first chunk in each patch, and says whether the streamed chunks are kept."""

    firsts: list[Ordinal]
    streamed: bool = False


class Sealed(Message, frozen=True):
    """The node's part is durable."""

    part: SignedPart
    warning: str = ""


class Commit(Message, frozen=True):
    """Asks the head to sign the version."""

    parts: Sequence[SignedPart]


Request = (
    Hello
    | Describe
    | MakeRoom
    | Await
    | Keep
    | HandOff
    | Publish
    | Filled
    | Begin
    | Join
    | Recover
    | Start
    | Seal
    | Commit
)
Answer = (
    Welcome
    | Failed
    | Done
    | Described
    | MakeRoom
    | Kept
    | Stranded
    | Read
    | Progress
    | Freed
    | Granted
    | Joined
    | Recovered
    | Encoded
    | Sealed
)


def frame(message: Message) -> bytes:
    """Encode a message with its length."""
    body = pack(message)
    return len(body).to_bytes(LENGTH_BYTES, "little") + body


def frame_pieces(message: Message) -> list[View]:
    """Return a frame in pieces. Reports, which can have hundreds of megabytes together, are not copied."""

    def pieces_of(receipt: bytes, report: View) -> list[View]:
        return [pack((receipt, None))[:-1] + _BIN_32 + len(report).to_bytes(4, "big"), report]

    pieces: list[View]
    match message:  # an empty list and None each take one byte, which is replaced
        case Commit(parts):
            pieces = [pack(Commit([]))[:-1] + _ARRAY_32 + len(parts).to_bytes(4, "big")]
            pieces += (piece for part in parts for piece in pieces_of(*part))
        case Sealed(part, warning):
            pieces = [pack((Sealed.__name__, None, None))[:-2], *pieces_of(*part), pack(warning)]
        case _:
            return [frame(message)]
    return [sum(map(len, pieces)).to_bytes(LENGTH_BYTES, "little"), *pieces]
