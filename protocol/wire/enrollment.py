"""The invite token and the messages that give a new node its certificate.

    joiner                                     issuer (holds the CA's key or an issuing key)
      TLS, server not verified     ────────►
                                   ◄────────   Authority: CA certificate
      checks it against the token, closes
      TLS, server verified under that CA
                                   ◄────────   Authority: fresh challenge, IssuerProof
      Enrol: invite, secret, proof ────────►
                                   ◄────────   Welcome or Refusal
                                   ◄────────   after a Welcome: Introductions

The secret goes only to the node that created the token or, for a reusable token, to a node that proves it is an issuer.
The joiner signs the challenge and both identities with its new key, so it cannot enroll a key that it does not hold.

A member whose daemon is stopped may send its unlisted node record as an Introduction instead of Enrol. Any node echoes
it once it has verified and accepted the record.
"""

from __future__ import annotations

import base64
import binascii
from enum import IntEnum
from typing import Annotated, ClassVar, Final

import msgspec

from ..errors import MessageError, ProtocolError
from ..ids import Counter, Digest, Key, StreamName, digest
from .manifest import Address, IssuerBytes, Locator, Site
from .messages import ObjectKind
from .serialization import pack, unpack, unpack_as

TOKEN_VERSION: Final = 1
MAX_INTRODUCTIONS: Final = 512
MAX_JOIN_BYTES: Final = 4096
"""Longest message of this exchange; the sender is not authenticated."""

_TOKEN_PREFIX: Final = "patchswarm"  # noqa: S105 -- what every token begins with
_CHECKSUM_BYTES: Final = 4

Certificate = Annotated[bytes, msgspec.Meta(min_length=1, max_length=2048)]
"""A DER X.509 certificate. A node's own is followed by its issuing key's, unless the CA signed it."""

InviteId = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]

SignedStatement = Annotated[bytes, msgspec.Meta(max_length=512)]
"""A signed Grant or IssuerProof, or empty."""


class Grant(msgspec.Struct, frozen=True, array_like=True):
    """A reusable invite that any issuer can verify. Signed by the CA, or by the key in `issuer`."""

    domain: ClassVar[bytes] = b"patchswarm grant 1\0"
    invite: InviteId
    secret_digest: Digest
    not_after: Counter
    uses: Counter
    issuer: IssuerBytes


class IssuerProof(msgspec.Struct, frozen=True, array_like=True):
    """States that a node holds the signing key. Signed by the CA, or by the key in `issuer`."""

    domain: ClassVar[bytes] = b"patchswarm issuer proof 1\0"
    node: Digest
    issuer: IssuerBytes


class TokenError(ProtocolError):
    """The text is not a token, or was damaged in transit."""


class Token(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Where to enroll, how to authenticate the issuer, and the invite's secret."""

    authority: Digest
    """Digest of the CA's certificate."""
    issuer: Digest
    """Node id of the node that made the invite and will answer."""
    invite: InviteId
    secret: Key
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(min_length=1, max_length=8)]
    grant: SignedStatement = b""
    publish: tuple[StreamName, Site] | None = None
    """The stream that the issuer lets these nodes publish, and the issuer's site."""
    locator: Locator | None = None
    """Where the issuer's addresses can be read if it has moved. Earlier releases ignore it."""


def encode_token(token: Token) -> str:
    """Return a token as one line: "patchswarm1_", then the token and its checksum in base64url."""
    body = pack(token)
    return f"{_TOKEN_PREFIX}{TOKEN_VERSION}_{_text(body + _checksum(body))}"


def decode_token(text: str) -> Token:
    """Parse a token, ignoring white space so that wrapped lines work.

    Raises TokenError, which says whether the text is no token, of another format version, or damaged.
    """
    head, mark, body = "".join(text.split()).partition("_")
    number = head.removeprefix(_TOKEN_PREFIX)
    if not mark or not head.startswith(_TOKEN_PREFIX) or not number.isdecimal():
        raise TokenError(
            "this is not an invite token; give the line that starts with 'patchswarm1_', as the head's invite prints it"
        )
    if number != str(TOKEN_VERSION):
        raise TokenError(
            f"the token is of version {number}, this patchswarm reads version {TOKEN_VERSION}: "
            "run the same release on both nodes"
        )
    try:
        data = base64.b64decode(body + "=" * (-len(body) % 4), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        data = b""
    whole = len(data) > _CHECKSUM_BYTES and _checksum(data[:-_CHECKSUM_BYTES]) == data[-_CHECKSUM_BYTES:]
    if not whole or _text(data) != body:
        raise TokenError("the token is damaged: a part is missing or changed; copy the whole line again")
    try:
        return unpack_as(data[:-_CHECKSUM_BYTES], Token, limit=MAX_JOIN_BYTES)
    except MessageError as error:
        raise TokenError(f"the token is malformed: {error}; make a new one on the head") from None


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _checksum(body: bytes) -> bytes:
    return digest(b"patchswarm token 1\0" + body)[:_CHECKSUM_BYTES]


class Reason(IntEnum):
    """Why a joiner is refused. `UNKNOWN` also covers a wrong secret, so that a non-member learns nothing."""

    MALFORMED = 0
    NOT_ISSUER = 1
    UNKNOWN = 2
    EXPIRED = 3
    USED = 4
    REVOKED = 5
    UNAVAILABLE = 6


class Authority(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag=0):
    """The issuer's first message, with which it identifies itself."""

    certificate: Certificate
    challenge: Key
    issuer_proof: SignedStatement = b""


class Enrol(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag=1):
    """The joiner's request, with the invite that it uses and its signed `Possession`."""

    invite: InviteId
    secret: Key
    proof: Annotated[bytes, msgspec.Meta(min_length=65, max_length=512)]
    grant: SignedStatement = b""


class Welcome(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag=2):
    """Accepts a joiner, with its certificate, its signed Membership, and the addresses to dial."""

    certificate: Certificate
    membership: Annotated[bytes, msgspec.Meta(min_length=65, max_length=512)]
    seeds: Annotated[tuple[Address, ...], msgspec.Meta(max_length=16)]
    peers: Annotated[tuple[Address, ...], msgspec.Meta(max_length=32)] = ()
    """Addresses that other members advertise. Unlike seeds, they are subject to the dial policy."""


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The joiner is refused."""

    reason: Reason


class Introduction(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A signed object: a stream or mirror record for a new member, or a stopped member's node record."""

    kind: ObjectKind
    data: Annotated[bytes, msgspec.Meta(min_length=65, max_length=1024)]


class Possession(msgspec.Struct, frozen=True, array_like=True):
    """Proves, by a signature with `node_key`, that the joiner holds that key in this very exchange."""

    domain: ClassVar[bytes] = b"patchswarm join 1\0"
    challenge: Key
    authority: Digest
    issuer: Digest
    invite: InviteId
    node_key: Key


JoinMessage = Authority | Enrol | Welcome | Refusal | Introduction


def encode_join(message: JoinMessage) -> bytes:
    """Frame body of a message."""
    return pack(message)


def decode_join(body: bytes) -> JoinMessage:
    """The message in a frame body. Raises MessageError."""
    message: JoinMessage = unpack(body, JoinMessage, limit=MAX_JOIN_BYTES)
    return message
