"""Define the actions that the protocol core asks the daemon or simulator to perform."""

from __future__ import annotations

import msgspec

from ..wire.manifest import Transition
from ..wire.messages import Message, ObjectKind


class Send(msgspec.Struct, frozen=True):
    """Send a message on a link."""

    link: int
    message: Message


class Serve(msgspec.Struct, frozen=True):
    """Answer a request with a chunk from the store: on a lane, or in pieces on the control connection."""

    link: int
    request: int
    name: bytes
    secure: bool


class Withdraw(msgspec.Struct, frozen=True):
    """Answer with a reject what a `Serve` was to answer, if none of the chunk has left, and report `chunk_served`."""

    link: int
    request: int


class ServeBlock(msgspec.Struct, frozen=True):
    """Answer a request for a block of a slot, in pieces on the control connection, or with a reject."""

    link: int
    request: int
    manifest: bytes
    block: int
    pin: bool = True


class Hangup(msgspec.Struct, frozen=True):
    """Close a link and its lanes."""

    link: int
    reason: str


class Dial(msgspec.Struct, frozen=True):
    """Open a control connection to this address; report `link_up`, or `dial_failed`."""

    address: str


class Persist(msgspec.Struct, frozen=True):
    """A signed object was learned and should survive a restart."""

    kind: ObjectKind
    digest: bytes
    data: bytes


class Forget(msgspec.Struct, frozen=True):
    """Objects that newer ones have replaced: they need not survive a restart."""

    digests: tuple[bytes, ...]


class StreamKnown(msgspec.Struct, frozen=True):
    """A stream that this node follows is known for the first time, or has a new record."""

    stream: str


class HeadMoved(msgspec.Struct, frozen=True):
    """A newer manifest of this stream is known."""

    stream: str


class IndexHere(msgspec.Struct, frozen=True):
    """All blob chunks of this attempt are stored: open its index and call `index_known`."""

    attempt: bytes


class RouteReady(msgspec.Struct, frozen=True):
    """Every chunk of a route to the stream's head is stored. `route` may be empty: the head is held already."""

    stream: str
    route: tuple[Transition, ...]


class SiteFound(msgspec.Struct, frozen=True):
    """A node without a site label has found, or changed, its cluster: say so in its record."""

    site: str


class Dropped(msgspec.Struct, frozen=True):
    """An attempt came to nothing, or is long past: its chunks are of no use.

    `attempt` is empty for a chunk that arrived when its attempt had been dropped already.
    """

    attempt: bytes
    names: tuple[bytes, ...]


class Rival(msgspec.Struct, frozen=True):
    """A record of this very node was heard that another life of it has signed, and later than all of ours."""

    incarnation: bytes
    serial: int


Effect = (
    Send
    | Serve
    | Withdraw
    | ServeBlock
    | Hangup
    | Dial
    | Persist
    | Forget
    | StreamKnown
    | HeadMoved
    | IndexHere
    | RouteReady
    | SiteFound
    | Rival
    | Dropped
)
