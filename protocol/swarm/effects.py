"""Define the actions that the protocol core asks the daemon or simulator to perform.

A `link` field is the number of a control connection, as returned by `Swarm.peer_connected`.
"""

from __future__ import annotations

import msgspec

from ..wire.manifest import BlobRef, Transition
from ..wire.messages import Message, ObjectKind


class Send(msgspec.Struct, frozen=True):
    """Send a message on a control connection."""

    link: int
    message: Message


class Serve(msgspec.Struct, frozen=True):
    """Answer a request with a stored chunk: on a data connection or, if `secure`, in pieces over TLS."""

    link: int
    request: int
    name: bytes
    secure: bool


class Withdraw(msgspec.Struct, frozen=True):
    """Cancel a `Serve` whose chunk has not started to leave: send a reject and report `chunk_served`."""

    link: int
    request: int


class ServeBlock(msgspec.Struct, frozen=True):
    """Answer a request for a block of a slot, with the block or a reject. `key` is that of the request."""

    link: int
    request: int
    manifest: bytes
    block: int
    pin: bool = True
    key: bytes = b""


class Hangup(msgspec.Struct, frozen=True):
    """Close a control connection and its data connections."""

    link: int
    reason: str


class Dial(msgspec.Struct, frozen=True):
    """Open a control connection to this address, and report `peer_connected` or `dial_failed`."""

    address: str


class Persist(msgspec.Struct, frozen=True):
    """A signed object was learned and should survive a restart."""

    kind: ObjectKind
    digest: bytes
    data: bytes


class Forget(msgspec.Struct, frozen=True):
    """These objects were superseded and need not survive a restart."""

    digests: tuple[bytes, ...]


class StreamKnown(msgspec.Struct, frozen=True):
    """A stream that this node follows is known for the first time, or has a new record."""

    stream: str


class HeadMoved(msgspec.Struct, frozen=True):
    """A newer manifest of this stream is known."""

    stream: str


class IndexHere(msgspec.Struct, frozen=True):
    """All metadata chunks of this patch are stored: decrypt its index and call `index_known`."""

    attempt: bytes


class RouteReady(msgspec.Struct, frozen=True):
    """Every chunk of a patch chain to the latest version is stored. `route` is empty if the host has that version."""

    stream: str
    route: tuple[Transition, ...]


class SiteFound(msgspec.Struct, frozen=True):
    """A node without a configured site has derived a new label, which belongs in its record."""

    site: str


class Dropped(msgspec.Struct, frozen=True):
    """A patch was abandoned or has expired, so its chunks can be deleted.

    `attempt` is empty for chunks whose patch was dropped earlier. `indexes` were not loaded, so the chunks that they
    list are missing from `names`.
    """

    attempt: bytes
    names: tuple[bytes, ...]
    indexes: tuple[BlobRef, ...] = ()


class Rival(msgspec.Struct, frozen=True):
    """Another incarnation of this node has signed a record that is newer than all of this one's."""

    incarnation: bytes
    serial: int
    started_ms: int = 0
    stopped: bool = False
    term: int = 0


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
