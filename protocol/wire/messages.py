"""Define the messages of the control connection, one tagged MessagePack array per frame.

Gossip messages exchange signed records. Swarm messages advertise and request chunks, which arrive on data
connections, or here in pieces if those fail. Block messages carry plain file blocks for repair and bootstrap.
The rest maintain the connection.

Every request gets exactly one answer: the chunk or a `Reject`.
"""

from __future__ import annotations

from enum import IntEnum
from functools import cache
from typing import Annotated, Any, Final

import msgspec

from ..errors import MessageError
from ..ids import Attempt, ChunkSize, Digest, Key, MaybeDigest, Ordinal, StreamName
from .framing import MAX_FRAME_BYTES
from .layout import BLOCK_BYTES
from .manifest import PAGE_ENTRIES
from .serialization import decode, decoder_of, pack
from .signatures import MAX_SIGNED_BYTES, SIGNATURE_BYTES

PROTOCOL_VERSION: Final = 1
META_ORDINAL: Final = 2**31
"""The first ordinal of a patch's metadata chunks, which are numbered in the order layout, digests, index."""

RELEASED: Final = 255
"""The rank that marks a CLAIM as the release of an earlier one."""

PIECE_BYTES: Final = 48 * 1024
MAX_BLOCK_RANGES: Final = 256
MAX_RANGES: Final = 4096
MAX_CLAIMS: Final = 256

SignedBytes = Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_BYTES + 1, max_length=MAX_SIGNED_BYTES)]
HeaderBytes = Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_BYTES + 1, max_length=256)]
BlockOffset = Annotated[int, msgspec.Meta(ge=0, le=BLOCK_BYTES)]
Text = Annotated[str, msgspec.Meta(max_length=256)]
Ranges = Annotated[tuple[tuple[Ordinal, Ordinal], ...], msgspec.Meta(max_length=MAX_RANGES)]
"""Inclusive (first, last) ranges of ordinals, ascending and not adjacent."""


class Reason(IntEnum):
    """Why a request is rejected."""

    MISSING = 0  # the chunk is not here
    BUSY = 1  # the sender is overloaded: ask later or elsewhere
    STOPPING = 2


class Reach(IntEnum):
    """Which nodes a node is connected to, besides those at the site where a patch was published."""

    FLEET = 0  # nodes at other sites
    SITE = 1  # only nodes at its own site
    NOBODY = 2


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """First message in both directions: the sender's signed NodeRecord."""

    protocol: int
    record: SignedBytes


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Answered at once by Pong with the same `stamp` (the sender's own clock, in µs)."""

    stamp: Annotated[int, msgspec.Meta(ge=0)]


class Pong(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Answer to Ping."""

    stamp: Annotated[int, msgspec.Meta(ge=0)]


class Bye(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Last message before closing on purpose."""

    reason: Text


class Lane(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Offers a data connection with a one-time ID and key. Sent by the side that accepted the control connection."""

    lane: Attempt
    key: Key


class Widen(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Asks for the offer of another data connection. Sent by the side that dialed."""


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Asks for a new certificate for the sender. A node that is no issuer does not answer."""


class Renewed(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The answer to Renew, with the same fields as in `enrollment.Welcome`."""

    certificate: Annotated[bytes, msgspec.Meta(min_length=1, max_length=2048)]
    membership: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_BYTES + 1, max_length=512)]


class Summary(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Starts an anti-entropy round with a digest of all gossiped objects that the sender holds."""

    digest: Digest


class Buckets(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Answer to a Summary that differs: 8 bytes for each of 256 buckets (first byte of an object's digest)."""

    sums: Annotated[bytes, msgspec.Meta(min_length=256 * 8, max_length=256 * 8)]


class Inventory(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Digests of the objects held in one bucket that differs.

    The receiver pulls what it lacks and pushes what the sender lacks.
    """

    bucket: Annotated[int, msgspec.Meta(ge=0, le=255)]
    digests: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=1800)]


class Headers(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Signed Headers, pushed to every peer that has not sent them."""

    items: Annotated[tuple[HeaderBytes, ...], msgspec.Meta(max_length=256)]


class Pull(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Asks for the signed objects with these digests."""

    digests: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=1024)]


class ObjectKind(IntEnum):
    """Kinds of signed object that gossip moves."""

    STREAM = 0
    NODE = 1
    HEADER = 2
    OPENING = 3
    MANIFEST = 4
    TRANSITION = 5
    REVOCATION = 6
    MIRROR = 7
    BEACON = 8


class Object(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """One signed object."""

    kind: ObjectKind
    data: SignedBytes


class Page(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """A signed IndexPage, pushed while the head encodes."""

    data: SignedBytes


class Lossy(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Reports that the path between the sender's site and another loses packets without queueing.

    It goes to the hosts at both ends, which share the same links and should all switch to BBR.
    """


class Stray(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Reports one packet lost without queueing on a data connection to the receiver. It may have been chance."""


class Nudge(msgspec.Struct, frozen=True, array_like=True, tag=27):
    """An empty message that revision 0 sends so that TCP detects a lost packet before it. It is ignored."""


class Have(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The sender has these chunks of the patch with the publish ID `attempt`."""

    attempt: Attempt
    ranges: Ranges


class Request(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Asks for one chunk. `request` numbers it on this connection; `secure` wants it in pieces over TLS."""

    request: Ordinal
    name: Digest
    secure: bool = False


class Reject(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Refuses a request: the chunk will not be sent."""

    request: Ordinal
    reason: Reason
    holders: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=16)] = ()


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """Cancels a request. The answer is the chunk if it is already being sent, and otherwise a Reject."""

    request: Ordinal


class Piece(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Part of a chunk sent over TLS instead of a data connection: the bytes from `offset` of `size`."""

    request: Ordinal
    offset: Ordinal
    size: ChunkSize
    data: Annotated[bytes, msgspec.Meta(min_length=1, max_length=PIECE_BYTES)]


class Claim(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """The sender imports these chunks into its site, so no other node there needs to.

    It goes to the sender's site, and to the remote relay that would have taken the chunks from the origin.
    """

    attempt: Attempt
    rank: Annotated[int, msgspec.Meta(ge=0, le=255)]
    ranges: Ranges


class Crossing(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """The sender is uploading a chunk to `node` at another site.

    It is sent within the origin's site, which each chunk should leave only once.
    """

    attempt: Attempt
    ordinal: Ordinal
    node: Digest


class BlockRequest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag=22):
    """Asks for one 4 MiB block of a version in the receiver's slots. Numbered separately from Request."""

    request: Ordinal
    manifest: Digest
    block: Ordinal
    pin: bool = True
    """Asks the receiver to keep this version in its slot while requests keep coming."""
    key: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """With 32 bytes here, the block may come on a data connection, encrypted under this one-time key."""


class BlockReject(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """Refuses a block request. The reason is MISSING if the sender has no intact copy of the version."""

    request: Ordinal
    reason: Reason


class BlockPiece(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Part of a block that travels over TLS: bytes from `offset` of `size`."""

    request: Ordinal
    offset: Ordinal
    size: Annotated[int, msgspec.Meta(ge=1, le=BLOCK_BYTES)]
    data: Annotated[bytes, msgspec.Meta(min_length=1, max_length=PIECE_BYTES)]


class RangeRequest(msgspec.Struct, frozen=True, array_like=True, tag=79):
    """Asks for whatever the receiver has of some (start, end) ranges of a block. For revision 3 or later."""

    request: Ordinal
    manifest: Digest
    block: Ordinal
    ranges: Annotated[tuple[tuple[BlockOffset, BlockOffset], ...], msgspec.Meta(max_length=MAX_BLOCK_RANGES)]


class RangePiece(msgspec.Struct, frozen=True, array_like=True, tag=80):
    """Bytes from `offset` of the block that a RangeRequest named. A piece without bytes ends the answer."""

    request: Ordinal
    offset: BlockOffset = 0
    data: Annotated[bytes, msgspec.Meta(max_length=PIECE_BYTES)] = b""


class BlockHave(msgspec.Struct, frozen=True, array_like=True, tag=81):
    """The sender's partial copy of `manifest` has `count` blocks, and has gained `ranges`. For revision 5 or later.

    A `count` of 0 means that it has no partial copy of the stream.
    """

    stream: StreamName
    manifest: MaybeDigest = b""
    count: Ordinal = 0
    ranges: Ranges = ()
    claims: Annotated[tuple[tuple[Ordinal, Ordinal], ...], msgspec.Meta(max_length=MAX_CLAIMS)] = ()
    """All the blocks that the sender is importing into its site."""
    is_first: bool = False
    """Whether this message replaces the sender's earlier ones for this stream."""
    asks: bool = False
    """Asks for the receiver's own blocks."""


class Subscribe(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """A signed `reports.Subscription`, flooded to peers of revision 1 or later."""

    data: SignedBytes


class Report(msgspec.Struct, frozen=True, array_like=True, tag=66):
    """A signed `reports.HostReport` on its way to its observer."""

    data: SignedBytes


class NewChunks(msgspec.Struct, frozen=True, array_like=True, tag=67):
    """A trainer node's chunks from `first` on, for an index page. Sent only to a head that announced the patch."""

    attempt: Attempt
    first: Ordinal
    entries: Annotated[bytes, msgspec.Meta(min_length=36, max_length=36 * PAGE_ENTRIES)]


class Reaches(msgspec.Struct, frozen=True, array_like=True, tag=68):
    """The sender's later requests must not be redirected to a node beyond `reach`. For revision 2 or later."""

    reach: Reach


class Relay(msgspec.Struct, frozen=True, array_like=True, tag=69):
    """Asks the head to fetch and offer the other nodes' parts of a sharded patch. For revision 2 or later."""

    attempt: Attempt


Message = (
    Hello
    | Ping
    | Pong
    | Bye
    | Lane
    | Widen
    | Renew
    | Renewed
    | Summary
    | Buckets
    | Inventory
    | Headers
    | Pull
    | Object
    | Page
    | Lossy
    | Stray
    | Nudge
    | Subscribe
    | Report
    | NewChunks
    | Reaches
    | Relay
    | Have
    | Request
    | Reject
    | Cancel
    | Piece
    | Claim
    | Crossing
    | BlockRequest
    | BlockReject
    | BlockPiece
    | RangeRequest
    | RangePiece
    | BlockHave
)


def encode_message(message: Message) -> bytes:
    """Frame body of a message."""
    return pack(message)


def decode_message(body: bytes) -> Message:
    """The message in a frame body. Raises MessageError."""
    message: Any = decode(body, _decoder(), limit=MAX_FRAME_BYTES)
    return check_message(message)


@cache
def _decoder() -> msgspec.msgpack.Decoder[Any]:
    return decoder_of(Message)


def check_message(message: Message) -> Message:
    """Check what the types cannot: ranges are ascending and not adjacent, and a piece lies within its chunk."""
    match message:
        case Have() | Claim():
            _check_ranges(message.ranges)
        case BlockHave():
            _check_ranges(message.ranges)
            _check_ranges(message.claims)
        case Piece() | BlockPiece() if message.offset + len(message.data) > message.size:
            end = message.offset + len(message.data)
            raise MessageError(f"piece ends at {end}, beyond its chunk of {message.size} bytes")
    return message


def _check_ranges(ranges: Ranges) -> None:
    previous = -2
    for first, last in ranges:
        if first <= previous + 1 or last < first:
            raise MessageError(f"ordinal ranges are not ascending: {first}..{last} after {previous}")
        previous = last
