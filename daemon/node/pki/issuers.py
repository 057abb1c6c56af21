"""Let several issuers honor the same reusable tokens.

A token carries a signed grant, so an issuer needs no copy of the invite. Everything else travels by gossip: node
records show who is an issuer, memberships name the invite they used, and a withdrawal is a revocation.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final, TypeVar
from weakref import WeakValueDictionary

import structlog

from ....protocol.errors import ProtocolError
from ....protocol.gossip.membership import Members, verify_issuer, verify_membership
from ....protocol.gossip.state import Gossip
from ....protocol.ids import digest
from ....protocol.wire.enrollment import Grant, IssuerProof
from ....protocol.wire.manifest import IssuedMembership, Membership, NodeRecord
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import peek, sign, verify
from ...config.units import parse_address
from ...errors import DaemonError
from ...runtime.threads import finish
from . import invites
from .ca import Issuing
from .identity import Identity
from .state_barrier import StateBarrier

COUNT_EVERY_S: Final = 5.0
MAX_PEERS: Final = 32
_LENGTH_BYTES: Final = 3  # of a MessagePack string or array header, at most

_log: Final = structlog.get_logger(__name__)
Statement = TypeVar("Statement", Grant, IssuerProof)


def proof_of(own: Identity) -> bytes:
    """Return this node's signed IssuerProof, or empty bytes if it is not an issuer."""
    return sign(IssuerProof(own.node_id, own.issuing.record), own.issuing.key) if own.issuing else b""


def verified(data: bytes, kind: type[Statement], members: Members) -> Statement | None:
    """Return a statement if the CA signed it, or an issuing key that is neither expired nor revoked."""
    try:
        key = members.ca_key
        if record := peek(data, kind).issuer:
            issuer = verify_issuer(record, members.ca_key)
            if issuer.not_after <= members.unix_s or members.is_revoked(digest(issuer.key)):
                return None
            key = issuer.key
        return verify(data, kind, key)
    except ProtocolError:
        return None


def is_issuer(proof: bytes, node: bytes, members: Members) -> bool:
    """Return whether `proof` shows that this node ID belongs to an issuer."""
    statement = verified(proof, IssuerProof, members) if proof else None
    return statement is not None and statement.node == node


def issuing_key_of(proof: bytes, ca_key: bytes) -> bytes:
    """Return the issuing key that a proof names, or empty bytes unless the CA has certified one."""
    try:
        return verify_issuer(peek(proof, IssuerProof).issuer, ca_key).key
    except ProtocolError:
        return b""


def invite_key_id(invite: bytes) -> bytes:
    """Return the ID under which an invite is revoked."""
    return digest(b"patchswarm invite 1\0" + invite)


def issuer_addresses(gossip: Gossip, own_id: bytes) -> list[str]:
    """Return the addresses of the other issuers, running ones first."""
    nodes = sorted(gossip.nodes.items(), key=lambda item: (item[1].stopped, -item[1].serial))
    records = [each for node, each in nodes if node != own_id and is_issuer(each.issuer_proof, node, gossip.members)]
    return [address for record in records for address in record.addresses if _is_address(address)]


def _is_address(text: str) -> bool:
    try:
        parse_address(text)
    except ValueError:
        return False
    return True


class ClusterView:
    """The gossip state that enrollment reads and writes. `publish` hands a signed object to the swarm."""

    def __init__(
        self, own: Identity, invites_dir: Path, gossip: Gossip, publish: Callable[[ObjectKind, bytes], None]
    ) -> None:
        self.members = gossip.members
        self._own = own
        self._invites = invites_dir
        self._gossip = gossip
        self._publish = publish
        self._counted: set[bytes] = set()
        self._admitting: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self.barrier = StateBarrier()
        self.enrolled: list[tuple[bytes, bool]] = []
        """Reports new memberships to the mirrored state, and reports one again with False if it was never delivered."""
        self.require_role: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        """Raises UnreachableError on a head that was replaced."""

    @contextlib.asynccontextmanager
    async def admitting(self, invite: bytes) -> AsyncIterator[list[bytes]]:
        """Enclose the redemption of an invite. If this raises UnreachableError, the node must get no certificate.

        Only an invite's last use waits for the mirror. Gossip tells a replacement of the others.
        The caller adds the new membership to the list that this yields.
        """
        await self.require_role()
        name, barrier = invite.hex(), self.barrier
        if barrier.is_unread and (name in (barrier.backup_invites or ()) or not await self._find(name)):
            await barrier.read()
        async with self._admitting.setdefault(invite, asyncio.Lock()):
            before, issued = await self._find(name), list[bytes]()
            yield issued
            if barrier.is_mirrored():
                self.enrolled += [(each, True) for each in issued]
            if (after := await self._find(name)) == before:
                return
            barrier.changed.set()
            if before and after and before.uses_left and not after.uses_left:
                try:
                    await barrier.save("the token's last use")
                except BaseException:
                    self.enrolled += [(each, False) for each in issued]
                    if len(nodes := {*after.spent_by} - {*before.spent_by}) == 1:
                        await finish(asyncio.to_thread(invites.refund, self._invites, name, nodes))
                    raise

    async def _find(self, name: str) -> invites.Invite | None:
        return await asyncio.to_thread(invites.find, self._invites, name) if self.barrier.is_mirrored() else None

    async def run(self) -> None:
        """On an issuer, record invite uses until cancelled: gossip forgets a host a day after it stops."""
        while self._own.issuing is not None:
            await asyncio.sleep(COUNT_EVERY_S)
            try:
                await self.count_uses()
            except (DaemonError, OSError) as error:
                _log.error("could not record invite uses", reason=str(error))

    async def count_uses(self) -> None:
        """Record the invite that each newly seen node enrolled with. Raises HomeError."""
        if self._own.issuing is None:
            return
        nodes = set(self._gossip.nodes)
        uses, own_keys = defaultdict(list), (None, self._own.issuing.key.public_key().public_bytes_raw())
        for node in nodes - self._counted:
            invite = invite_of(membership := self._gossip.nodes[node].membership)
            # Another issuer can name any invite in a membership, and must not gain the right to publish by that.
            if invite and (
                not invites.publishes(self._invites, invite.hex())
                or verify_membership(membership, self.members.ca_key).issuer in own_keys
            ):
                uses[invite].append(node)
        for invite, users in uses.items():
            await asyncio.to_thread(invites.record_uses, self._invites, invite, users)
        self._counted = nodes

    def peer_addresses(self, limit_bytes: int) -> tuple[str, ...]:
        """Return addresses of random members, running ones first, that encode within `limit_bytes`."""
        records = [record for node, record in self._gossip.nodes.items() if node != self._own.node_id]
        random.shuffle(records)
        records.sort(key=lambda record: record.stopped or not self.members.is_lively(record))
        addresses = [address for record in records for address in record.addresses[:2]][:MAX_PEERS]
        while addresses and sum(len(each.encode()) + _LENGTH_BYTES for each in addresses) + _LENGTH_BYTES > limit_bytes:
            addresses.pop()
        return tuple(addresses)

    def accept_unlisted(self, data: bytes) -> bool:
        """Verify and gossip the record of a member whose daemon is stopped; return whether it is now the latest."""
        try:
            record = peek(data, NodeRecord)
            if not (record.stopped and record.unlisted):
                return False
            self._publish(ObjectKind.NODE, data)
        except ProtocolError:
            return False
        return self._gossip.nodes.get(digest(record.node_key)) == record


def invite_of(membership: bytes) -> bytes:
    """Return the invite ID in a verified membership. It is empty if an older release issued or renewed that."""
    try:
        return peek(membership, Membership).invite
    except ProtocolError:  # the third field is a signed Issuer, which is longer than any invite ID
        return peek(membership, IssuedMembership).invite


def invite_to_renew(membership: bytes, ca_key: bytes, issuing: Issuing) -> bytes:
    """Return the invite ID that a renewal keeps, since a vouch may have been granted to it.

    The ID is empty if another issuing key signed the membership. That key's statement would otherwise outlast its
    revocation.
    """
    is_own = verify_membership(membership, ca_key).issuer in (None, issuing.key.public_key().public_bytes_raw())
    return invite_of(membership) if is_own else b""
