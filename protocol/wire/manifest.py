"""Define the signed records of publishers, the CA and nodes.

A record is immutable and fits in one control frame. The layout, digest table and chunk index are too large for
that: they are encrypted blobs that a `BlobRef` names.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Annotated, ClassVar, Final

import msgspec

from ..ids import Attempt, ChunkSize, Counter, Digest, FormatName, Key, MaybeDigest, Ordinal, StreamName

MAX_ROUTING: Final = 32
MAX_CONTROLLERS: Final = 256
MAX_LABEL: Final = 256
MAX_ENGINES: Final = 32
MAX_CHECKS: Final = 64
MAX_KINDS: Final = 512
MAX_CAUSE: Final = 200
MAX_RELEASE: Final = 32
MAX_MIRROR_URL: Final = 512
MAX_SURVIVED: Final = 8
MAX_UNSTORED: Final = 32
MAX_FORMATS: Final = 8
FORMAT_TAG_BYTES: Final = 4
STEP_BYTES: Final = 8
PAGE_ENTRIES: Final = 64
"""Most chunks that one index page lists; the head flushes a page at that many, or after 50 ms."""

FOLLOWERS_REVISION: Final = 3
"""From this revision on, a node heeds `NodeRecord.follow` when it chooses neighbors and offers chunks."""
COUNTING_REVISION: Final = 4
"""From this revision on, a node's gossip window counts versions instead of version numbers."""
TRADING_REVISION: Final = 5
"""From this revision on, joining nodes trade blocks, and a node takes compressed blocks and more requests at a time."""
REVISION: Final = 5
"""This release's revision of format 1. The first release is revision 0: it ignores extra fields, but it closes a
connection on a message type that it does not know."""

SERIAL_BITS: Final = 24
"""The low bits of a node record's serial, which count the records signed within one second."""

Label = Annotated[str, msgspec.Meta(max_length=MAX_LABEL)]
Declared = Annotated[str, msgspec.Meta(max_length=2048)]
Site = Annotated[str, msgspec.Meta(max_length=64)]
Address = Annotated[str, msgspec.Meta(max_length=128)]
ShortId = Annotated[str, msgspec.Meta(max_length=16)]
Cause = Annotated[str, msgspec.Meta(max_length=MAX_CAUSE)]


class StreamRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Binds a stream's name to the key that may publish under it. Signed by the CA; a higher epoch replaces it."""

    domain: ClassVar[bytes] = b"patchswarm stream 1\0"
    stream: StreamName
    epoch: Counter
    publisher: Key
    deleted: bool = False
    """Deletes the stream: everything in earlier epochs is dropped and never accepted again."""


class Membership(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Says that a node key belongs to the cluster until `not_after` (Unix seconds). Signed by the CA."""

    domain: ClassVar[bytes] = b"patchswarm member 1\0"
    node_key: Key
    not_after: Counter
    invite: Annotated[bytes, msgspec.Meta(max_length=8)] = b""
    """ID of the invite that the node enrolled with, so that issuers can count its uses. A renewal may drop it."""


class Issuer(msgspec.Struct, frozen=True, array_like=True):
    """Authorizes another key to enroll, renew and revoke nodes until `not_after`. Signed by the CA.

    That key may not sign stream records.
    """

    domain: ClassVar[bytes] = b"patchswarm issuer 1\0"
    key: Key
    not_after: Counter


IssuerBytes = Annotated[bytes, msgspec.Meta(max_length=256)]
"""A signed Issuer."""


class IssuedMembership(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A Membership that is signed by the key in `issuer`."""

    domain: ClassVar[bytes] = b"patchswarm member 2\0"
    node_key: Key
    not_after: Counter
    issuer: IssuerBytes
    invite: Annotated[bytes, msgspec.Meta(max_length=8)] = b""


class Revocation(msgspec.Struct, frozen=True, array_like=True):
    """Permanently revokes a node's key or an issuing key.

    `key_id` is the BLAKE3 of the raw public key, which is also a node's ID. Signed by the CA, or by the key in
    `issuer`.
    """

    domain: ClassVar[bytes] = b"patchswarm revoke 1\0"
    key_id: Digest
    at: Counter
    """Unix seconds."""
    issuer: IssuerBytes


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The newest version a node has committed in one stream."""

    stream: StreamName
    epoch: Counter
    version: Counter
    manifest: Digest


class Phase(StrEnum):
    """Where an engine is in a restart for a new setup."""

    RUNNING = "running"  # it asks for no turn
    WAITING = "waiting"
    RESTARTING = "restarting"


class Reload(StrEnum):
    """Where an engine is in the turns for long reloads. Releases up to 0.3.0 do not read it."""

    NONE = ""  # it serves nothing, or takes no part
    SERVING = "serving"
    WAITING = "waiting"
    BEGUN = "begun"  # it has taken a place, and still gets requests
    ASIDE = "aside"  # it has taken a place, and routers prefer the others


class EngineState(msgspec.Struct, frozen=True, array_like=True):
    """An engine that takes turns with the others of its stream. A setup is the digest of a config and a tokenizer."""

    stream: StreamName
    id: ShortId
    phase: Phase
    setup: ShortId
    """The setup with which the engine started, if any, while it is RUNNING. Otherwise the setup that it needs."""
    failed: ShortId = ""
    """The last setup with which the engine failed to start."""
    cause: Cause = ""
    reload: Reload = Reload.NONE
    serves: tuple[Counter, Counter] = (0, 0)
    """The engine's epoch and version while it waits to reload. The engine with the oldest version goes first."""


class CheckResult(msgspec.Struct, frozen=True, array_like=True):
    """What the delta checks of one engine found, on all its ranks."""

    key: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    """A digest of all that the result depends on, which includes the list of the kinds of change."""
    passed: Annotated[bytes, msgspec.Meta(max_length=MAX_KINDS // 8)] = b""
    """A little-endian bitmap of the kinds of change that need no further check."""
    failed: bool = False
    """A delta left some module different from a reload."""

    @classmethod
    def of(cls, key: bytes, passed: int, *, failed: bool) -> CheckResult:
        """Return the result with these bits in its shortest form. A failed one has none."""
        return cls(key, b"" if failed else passed.to_bytes((passed.bit_length() + 7) // 8, "little"), failed)


class Locator(msgspec.Struct, frozen=True, array_like=True):
    """The mirror that holds a head's current addresses, and a key that decrypts them until a right ends."""

    url: Annotated[str, msgspec.Meta(max_length=MAX_MIRROR_URL)]
    key: Key


class NodeRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A node's description of itself, signed by its own key. Only that node raises `serial`.

    `incarnation` is random for every start of the daemon, so two live records of one node with different incarnations
    mean a copied home. `addresses` is empty for a node that cannot be dialed (behind NAT).
    """

    domain: ClassVar[bytes] = b"patchswarm node 1\0"
    node_key: Key
    incarnation: Attempt
    serial: Counter
    """The bits from SERIAL_BITS up hold the Unix second of signing, or a later one if an earlier record had that."""
    site: Site
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(max_length=8)]
    heads: Annotated[tuple[Head, ...], msgspec.Meta(max_length=64)]
    membership: Annotated[bytes, msgspec.Meta(max_length=512)]
    revision: Counter = 0
    """The protocol revision that the node understands."""
    stopped: bool = False
    """Set in the last record that a daemon signs before it shuts down."""
    more_heads: Annotated[tuple[Head, ...], msgspec.Meta(max_length=192)] = ()
    """Continues `heads`, whose length revision 0 limits."""
    issuer_proof: Annotated[bytes, msgspec.Meta(max_length=512)] = b""
    """A signed `IssuerProof` if the node can enroll others."""
    unlisted: bool = False
    """With `stopped`: the node has left the cluster, or has enrolled and never started. Peer lists omit it."""
    seeding: Annotated[tuple[StreamName, ...], msgspec.Meta(max_length=256)] = ()
    """The streams of which this trainer node only seeds its own part. It downloads and relays none of their chunks."""
    follow: Annotated[tuple[Label, ...], msgspec.Meta(max_length=32)] = ("*",)
    """Globs of the streams that the node downloads; the default also stands for a list that is too long."""
    routing: Annotated[tuple[StreamName, ...], msgspec.Meta(max_length=MAX_ROUTING)] = ()
    """The streams that have a router on this node. Hosts with a gateway for one of them open a tunnel to it."""
    controllers: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MAX_CONTROLLERS)] = ()
    """The nodes to which this one grants the right to control generation. It counts only in an issuer's record."""
    on_demand: bool = False
    """The node needs patches with one band, because it rebuilds on demand or new versions have overtaken its join."""
    slot_heads: Annotated[tuple[Head, ...], msgspec.Meta(max_length=64)] = ()
    """The versions in the node's slots, for streams with a pending version. For a joiner, its partial copy's."""
    engines: Annotated[tuple[EngineState, ...], msgspec.Meta(max_length=MAX_ENGINES)] = ()
    """The engines on the node. Up to 0.3.0, only those that `patchswarm serve` runs."""
    started_ms: Counter = 0
    """The Unix time at which this incarnation began. Of two that run at once, the earlier one speaks for the node."""
    checks: Annotated[tuple[CheckResult, ...], msgspec.Meta(max_length=MAX_ENGINES)] = ()
    """The results of the delta checks that this node's own engines have run. Only issuers read them."""
    vouches: Annotated[tuple[CheckResult, ...], msgspec.Meta(max_length=MAX_CHECKS)] = ()
    """The delta check results on which every host may rely. They count only in an issuer's record."""
    trainers: Annotated[tuple[tuple[Digest, StreamName], ...], msgspec.Meta(max_length=MAX_CONTROLLERS)] = ()
    """Like `controllers`, for the nodes that have the right only for the stream of their publish token."""
    release: Annotated[str, msgspec.Meta(max_length=MAX_RELEASE)] = ""
    """The version of patchswarm that the node runs, only for display. Empty up to 0.3.0."""
    unreliable: Annotated[tuple[tuple[StreamName, tuple[Counter, Counter]], ...], msgspec.Meta(max_length=256)] = ()
    """Up to this (epoch, version), the node's copy or parts of a stream are damaged, deleted or about to leave."""
    term: Counter = 0
    """Greater for a head that has replaced another. It overrides `serial`, except in releases up to 0.4.0."""
    locator: Locator | None = None
    """Where this head's addresses can be read after a move. It counts only in an issuer's record."""
    unconfirmed: bool = False
    """This head was restored from a backup, and may not know the latest versions yet."""
    survived: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MAX_SURVIVED)] = ()
    """The issuers to which this incarnation has lost a connection, unless they were `unconfirmed`."""
    cannot_store: Annotated[tuple[Label, ...], msgspec.Meta(max_length=MAX_UNSTORED)] = ()
    """The streams for which the node has no room, or "*" if its disk takes no chunks at all."""
    term_in_doubt: bool = False
    """This head has not read its head object lately, so it may have been replaced without knowing it."""

    def can_store(self, stream: str) -> bool:
        """Whether others may wait for the node to pass on a stream's chunks."""
        return stream not in self.cannot_store and "*" not in self.cannot_store

    @property
    def is_router(self) -> bool:
        """Whether the node runs a router or follows no stream.

        The latter marks a `route --join` node while its router is down.
        """
        return bool(self.routing) or not self.follow

    @property
    def syncs_commits(self) -> bool:
        """Whether the node is known to rebuild on demand. A node with a partial copy may set `on_demand` too."""
        return self.on_demand and {head.stream for head in self.slot_heads} <= {head.stream for head in self.all_heads}

    @property
    def block_heads(self) -> tuple[Head, ...]:
        """The newest version of each stream whose blocks the node can serve."""
        behind = {head.stream: head for head in self.slot_heads}
        return tuple(behind.get(head.stream, head) for head in self.all_heads) if behind else self.all_heads

    @property
    def all_heads(self) -> tuple[Head, ...]:
        """The latest committed version of every stream on the node."""
        return self.heads + self.more_heads


class BlobRef(msgspec.Struct, frozen=True, array_like=True):
    """Refers to a metadata blob of `size` bytes with BLAKE3 `root`, stored as compressed, encrypted chunks.

    `key` decrypts them (zstd inside AES-256-GCM, with the chunk's number as the nonce). Later versions whose blob is
    unchanged refer to the same chunks.
    """

    root: Digest
    size: Counter
    key: Key
    chunks: Annotated[tuple[tuple[Digest, ChunkSize], ...], msgspec.Meta(max_length=1024)]


class OpeningPart(msgspec.Struct, frozen=True, array_like=True):
    """One publisher's share of an announced patch. Its chunks are numbered from `first`."""

    node: Digest
    key: Key
    first: Ordinal
    layout: BlobRef


class RosterSite(msgspec.Struct, frozen=True, array_like=True):
    """One site in a chunk assignment: its share of the owned chunks (`weight`) and its relays (`borders`)."""

    site: Site
    weight: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    borders: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=48)]


class Opening(msgspec.Struct, frozen=True, array_like=True):
    """Announces a patch that is being encoded. `source` is empty for a snapshot; `roster` is the chunk assignment."""

    domain: ClassVar[bytes] = b"patchswarm opening 1\0"
    stream: StreamName
    epoch: Counter
    version: Counter
    source: MaybeDigest
    attempt: Attempt
    size: Counter
    """Bytes of the whole checkpoint: for progress and for reserving space."""
    parts: Annotated[tuple[OpeningPart, ...], msgspec.Meta(min_length=1, max_length=64)]
    roster: Annotated[tuple[RosterSite, ...], msgspec.Meta(max_length=128)]


class IndexPage(msgspec.Struct, frozen=True, array_like=True):
    """The names and sizes of a patch's chunks from `first` on, in the order in which they were encrypted."""

    domain: ClassVar[bytes] = b"patchswarm page 1\0"
    stream: StreamName
    attempt: Attempt
    part: Ordinal
    first: Ordinal
    entries: Annotated[bytes, msgspec.Meta(min_length=36, max_length=36 * PAGE_ENTRIES)]
    """`INDEX_ENTRY` records, as in the index blob."""


class ManifestPart(msgspec.Struct, frozen=True, array_like=True):
    """The BLAKE3 hashes of the encoded layout and of the digest table that one publisher contributed."""

    layout: Digest
    digests: Digest


class Format(msgspec.Struct, frozen=True, array_like=True):
    """Names the format and the training step of a version. It has to fit into a `Header`."""

    name: FormatName
    is_further: bool
    """The version's stream is `STREAM.NAME`, a further format of `STREAM`. Otherwise it is the main stream."""
    step: Annotated[bytes, msgspec.Meta(min_length=STEP_BYTES, max_length=STEP_BYTES)]
    """A random ID that all formats of these weights share."""
    tags: Annotated[bytes, msgspec.Meta(max_length=MAX_FORMATS * FORMAT_TAG_BYTES)]
    """A short digest of the name of each format in which the step is published."""


class Manifest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A version's content, without the patches that lead to it. Its digest is the version's identity."""

    domain: ClassVar[bytes] = b"patchswarm manifest 1\0"
    stream: StreamName
    epoch: Counter
    version: Counter
    parent: MaybeDigest
    attempt: Attempt
    label: Label
    size: Counter
    parts: Annotated[tuple[ManifestPart, ...], msgspec.Meta(min_length=1, max_length=64)]
    engine_settings: Declared = ""
    """The trainer's declaration as JSON, or empty. Releases up to 0.4.0 relay it without reading it."""
    format: Format | None = None
    """The version's format. Releases up to 0.5.0 relay it without reading it."""


class Route(IntEnum):
    """The kinds of patch."""

    STEP = 0  # incremental: from the previous version
    SKIP = 1  # cumulative: from an older version
    FULL = 2  # a snapshot: from nothing
    BASE = 3  # a base that hosts already have: metadata only, no data chunks


class TransitionPart(msgspec.Struct, frozen=True, array_like=True):
    """One publisher's share of a patch: its range of chunks and its three metadata blobs."""

    node: Digest
    key: Key
    first: Ordinal
    count: Ordinal
    size: Counter
    """The encrypted size of all its data chunks."""
    layout: BlobRef
    digests: BlobRef
    index: BlobRef

    @property
    def blobs(self) -> tuple[BlobRef, BlobRef, BlobRef]:
        """Its three metadata blobs."""
        return self.layout, self.digests, self.index


class Transition(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The record of a finished patch from one manifest, or from nothing, to another. It can be added at any time."""

    domain: ClassVar[bytes] = b"patchswarm transition 1\0"
    stream: StreamName
    epoch: Counter
    version: Counter
    kind: Route
    source: MaybeDigest
    target: Digest
    attempt: Attempt
    parts: Annotated[tuple[TransitionPart, ...], msgspec.Meta(min_length=1, max_length=64)]
    checksums: MaybeDigest = b""
    """BLAKE3 of the XXH3-128 checksums of the target's blocks, in order, or empty. Faster to verify than digests."""
    leaf_sum: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    """The target's leaf sum, or empty. It stands in for `checksums` when no node holds whole blocks."""
    job: Counter = 0
    """The number of the job that made this patch with a publish token.

    It tells a restored head which jobs are superseded.
    """

    @property
    def order(self) -> tuple[int, int]:
        """The target's epoch and version, by which versions are sorted."""
        return self.epoch, self.version


class MirrorRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The location of a stream in a mirror, and the key that encrypts its signed records there.

    Signed by the publisher and sent only to members, because anyone who has it can read the weights from the mirror.
    """

    domain: ClassVar[bytes] = b"patchswarm mirror 1\0"
    stream: StreamName
    epoch: Counter
    serial: Counter
    """The number of keys revoked in the cluster at signing. Each revocation gives the mirror a new key."""
    place: Attempt
    key: Key
    url: Annotated[str, msgspec.Meta(max_length=MAX_MIRROR_URL)] = ""
    """The head's `mirror.url`, for nodes that have none. It holds no credentials."""
    salt: Counter = 0
    """Chosen so that this record has a larger digest than the record that it replaces."""
    is_fenced: bool = False
    """Tells a head that is restored from an older backup that its predecessor claims version numbers there."""


class Beacon(msgspec.Struct, frozen=True, array_like=True):
    """The publisher's heartbeat, which names the latest version. It tells a cut-off host from an idle trainer.

    Signed by the publisher. Only the latest counts, and only in the stream's newest epoch.
    """

    domain: ClassVar[bytes] = b"patchswarm beacon 1\0"
    stream: StreamName
    epoch: Counter
    version: Counter
    manifest: Digest
    at: Counter
    """Unix seconds."""


class Subject(IntEnum):
    """What a header announces."""

    OPENING = 0
    MANIFEST = 1
    TRANSITION = 2


class Header(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Announces one object by its digest, in at most 256 signed bytes. Headers are pushed, and bodies are pulled."""

    domain: ClassVar[bytes] = b"patchswarm header 1\0"
    subject: Subject
    stream: StreamName
    epoch: Counter
    version: Counter
    digest: Digest
    format: Format | None = None
    """The manifest's format, for the nodes that do not follow the stream and so lack the manifest."""

    @classmethod
    def of(cls, subject: Subject, body: Opening | Manifest | Transition, name: bytes) -> Header:
        """Return the header of the body with digest `name`."""
        own = body.format if isinstance(body, Manifest) else None
        return cls(subject, body.stream, body.epoch, body.version, name, own)
