"""Verify memberships and revocations signed by the CA or an issuing key."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ..errors import ProtocolError, SignatureError
from ..ids import digest
from ..wire.manifest import SERIAL_BITS, IssuedMembership, Issuer, Membership, NodeRecord, Revocation
from ..wire.signatures import peek, verify

MAX_REVOKED: Final = 20_000
"""The most keys that a cluster can ever revoke. They take 2 MiB of memory."""

LIVELY_S: Final = 600
"""A node whose record is older than this is assigned no chunks. A running node signs a new one every REFRESH_S."""

REFRESH_S: Final = 120
GONE_S: Final = 86_400
"""A node whose record is older than this is forgotten."""

FUTURE_S: Final = 3600
"""How far ahead of this node's clock a record may be dated. Without a limit, a record could avoid expiry for years."""


@dataclass(frozen=True, slots=True)
class Member:
    """The contents of a verified membership."""

    node_key: bytes
    not_after: int
    issuer: bytes | None
    """The raw key that signed the membership, or None if the CA signed it."""


def verify_issuer(data: bytes, ca_key: bytes) -> Issuer:
    """The issuing key that the CA has certified. Raises SignatureError or MessageError."""
    return verify(data, Issuer, ca_key)


def verify_membership(data: bytes, ca_key: bytes) -> Member:
    """Verify a membership signed by the CA or an issuing key. Raises SignatureError or MessageError."""
    try:
        own = verify(data, Membership, ca_key)
    except ProtocolError as error:  # not signed by the CA; try the issuing key that it names
        try:
            lent = peek(data, IssuedMembership)
        except ProtocolError:
            raise error from None
        issuer = verify_issuer(lent.issuer, ca_key)
        lent = verify(data, IssuedMembership, issuer.key)
        if lent.not_after > issuer.not_after:
            raise SignatureError("a membership expires later than the key that issued it") from None
        return Member(lent.node_key, lent.not_after, issuer.key)
    return Member(own.node_key, own.not_after, None)


def said_at_s(record: NodeRecord) -> int:
    """Unix second in which a node signed this record, by its own clock."""
    return record.serial >> SERIAL_BITS


class Members:
    """Decides who is a member. `unix_s` is the last reported wall clock; while it is 0, nothing expires."""

    def __init__(self, ca_key: bytes) -> None:
        self.ca_key = ca_key
        self.unix_s = 0
        self._revoked: dict[bytes, bytes] = {}  # key ID -> the digest of its revocation
        self._revoked_digest = b""

    @property
    def revoked(self) -> int:
        """How many keys are revoked."""
        return len(self._revoked)

    @property
    def revoked_digest(self) -> bytes:
        """The digest of all revoked IDs, in ascending order."""
        self._revoked_digest = self._revoked_digest or digest(b"".join(sorted(self._revoked)))
        return self._revoked_digest

    def is_revoked(self, key_id: bytes) -> bool:
        """Whether this node id, or id of an issuing key, is revoked."""
        return key_id in self._revoked

    def revoke(self, data: bytes, name: bytes) -> Revocation | None:
        """Add a signed revocation with digest `name`. Returns None if the key is already revoked or the table is full.

        Raises SignatureError or MessageError.
        """
        said = peek(data, Revocation)
        if said.key_id in self._revoked or len(self._revoked) >= MAX_REVOKED:
            return None
        if said.issuer:
            issuer = verify_issuer(said.issuer, self.ca_key)
            verify(data, Revocation, issuer.key)
            if self.is_revoked(digest(issuer.key)):
                return None  # the sender may not know yet
        else:
            verify(data, Revocation, self.ca_key)
        self._revoked[said.key_id], self._revoked_digest = name, b""
        return said

    def ended(self, member: Member) -> bool:
        """Whether a membership has expired or was revoked."""
        if member.not_after <= self.unix_s or self.is_revoked(digest(member.node_key)):
            return True
        return member.issuer is not None and self.is_revoked(digest(member.issuer))

    def is_lively(self, record: NodeRecord) -> bool:
        """Whether a node's record is recent. True for all while the wall clock is unknown."""
        return not self.unix_s or said_at_s(record) + LIVELY_S > self.unix_s

    def is_gone(self, record: NodeRecord) -> bool:
        """Whether a record has expired, or is dated so far ahead that it never would."""
        if not self.unix_s:
            return False
        return not self.unix_s - GONE_S < said_at_s(record) < self.unix_s + FUTURE_S
