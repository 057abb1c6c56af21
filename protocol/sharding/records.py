"""Define what the head and the trainer nodes tell each other. The ranks carry these records; peers never see them."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import TYPE_CHECKING, Annotated, ClassVar, Final

import msgspec

from ..errors import MessageError
from ..ids import Attempt, Counter, Digest, Key, MaybeDigest, Ordinal, StreamName, digest
from ..wire.serialization import pack, unpack_as

if TYPE_CHECKING:
    View = bytes | memoryview
else:
    View = memoryview  # msgspec encodes both kinds alike, and decodes this one without a copy

MAX_NODES: Final = 64
"""The most trainer nodes in one publish, because a patch record has at most this many parts."""

BATCH_BYTES: Final = 4 * 1024 * 1024
_ALIGNMENT: Final = 8

RUN_REQUEST: Final = struct.Struct("=4q")
"""A rank's number on its node, its first filled buffer, the number of batches, and the first of them among its own."""

Extent = tuple[Ordinal, Counter, Counter]
"""A region's number in the layout, and a byte offset and size within that region."""

Batch = list[Extent]
"""Extents that are transferred, stored and encoded together, each padded with zeros as `padded` says."""


def padded(size: int) -> int:
    """Return the bytes that an extent takes in a batch, so that the next one is aligned for any dtype."""
    return -(-size // _ALIGNMENT) * _ALIGNMENT


class Mode(IntEnum):
    """The patches that one publish makes."""

    INCREMENTAL = 0
    SNAPSHOT = 1
    BOTH = 2


class Stage(IntEnum):
    """The stages in which trainer nodes obtain the parent's bytes that they lack. Unneeded stages are left out."""

    OWN_SHARE = 0  # use the node's share, which may be of another version or cut differently
    SUM = 1  # return the element sums of the weights that the ranks have shown
    IDENTIFY = 2  # on one node: from all sums, return the version that the weights are
    OWN_WEIGHTS = 3  # use the weights, and the patches since that version
    PEERS = 4  # download ranges
    HASH = 5  # return the hashes of the node's part of the parent
    COMPARE = 6  # on one node: from all hashes, return the blocks that lack their signed digest
    REPAIR = 7  # download those blocks, and the blocks of what is still missing


class Grant(msgspec.Struct, frozen=True, array_like=True):
    """Authorises `nodes`, the head first, to supply the parts of one publish. Signed by the publisher."""

    domain: ClassVar[bytes] = b"patchswarm grant 1\0"
    stream: StreamName
    epoch: Counter
    version: Counter
    attempt: Attempt
    snapshot_attempt: Attempt
    """The publish ID of a snapshot that is made beside an incremental patch."""
    parent: MaybeDigest
    parent_attempt: bytes
    layout: Digest
    nodes: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=MAX_NODES)]
    chunks: Annotated[int, msgspec.Meta(ge=1)]
    """How many chunks the swarm wants a patch to have."""
    bands: Annotated[int, msgspec.Meta(ge=0, le=16)] = 0
    job_bytes: Counter = 0
    """The most bytes of the model that a chunk of an incremental patch covers. An earlier release sets neither."""
    skips_through: tuple[Counter, Counter] = (0, 0)
    """The epoch and number of the latest version, if that is not the parent. Releases up to 0.5.0 set none."""

    @property
    def streamed_attempt(self) -> bytes:
        """The publish ID that replaces `attempt` if the first patch is announced while it is being encoded."""
        return digest(b"patchswarm streamed 1\0" + self.attempt)[: len(self.attempt)]

    def patches(self, mode: Mode, *, streamed: bool = False) -> list[tuple[bytes, bytes]]:
        """Return each patch's publish ID and source manifest, which is empty for a snapshot."""
        first = self.streamed_attempt if streamed else self.attempt, b"" if mode is Mode.SNAPSHOT else self.parent
        return [first, (self.snapshot_attempt, b"")] if mode is Mode.BOTH else [first]


class Numbering(msgspec.Struct, frozen=True, array_like=True):
    """A node's key, and the `count` chunk indexes from `first` that are reserved for it in a streamed patch."""

    key: Key
    first: Ordinal
    count: Ordinal


class PatchPart(msgspec.Struct, frozen=True, array_like=True):
    """One node's chunks of one patch."""

    key: Key
    first: Ordinal
    index: bytes


class PartReport(msgspec.Struct, frozen=True, array_like=True):
    """Describes a part that is durable on its node."""

    mode: Mode
    patches: list[PatchPart]
    subtrees: View
    edges: list[tuple[Counter, bytes]]
    """The node's `PartialHashes.edges`. The field `subtrees` holds `PartialHashes.subtrees`."""
    elements: Counter
    changed: Counter
    leaf_sum: bytes = b""
    streamed: bool = False
    element_sums: bytes | None = None
    """Pairs of a region's number and the sum of the node's elements of it, as little-endian u64. None if the node is of
    an earlier release."""

    @classmethod
    def decode(cls, data: View) -> PartReport:
        """Like `unpack_as`, but without copying the subtrees, which are most of a report. Raises MessageError."""
        decode, at = msgspec.msgpack.decode, cls.__struct_fields__.index("subtrees")
        try:
            # Reading it as Raw checks every length against the input, before one is used to allocate.
            fields = decode(decode(data, type=msgspec.Raw), type=list[msgspec.Raw])
            subtrees = decode(fields[at], type=memoryview)
        except (msgspec.DecodeError, RecursionError, IndexError) as error:
            raise MessageError(f"a part's report is malformed: {error}") from None
        rest = pack([*fields[:at], b"", *fields[at + 1 :]])
        return msgspec.structs.replace(unpack_as(rest, cls, limit=len(rest)), subtrees=subtrees)


class PartReceipt(msgspec.Struct, frozen=True, array_like=True):
    """Binds a report, which is too long for a signed record, to one publish. Signed by the node."""

    domain: ClassVar[bytes] = b"patchswarm part 1\0"
    attempt: Attempt
    node_key: Key
    report: Digest


SignedPart = tuple[bytes, View]
"""A signed PartReceipt and the encoded PartReport."""
