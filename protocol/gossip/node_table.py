"""Keep the latest signed record of every member."""

from __future__ import annotations

from typing import Final

from ..errors import SignatureError
from ..ids import digest, short
from ..wire.manifest import COUNTING_REVISION, MAX_CONTROLLERS, NodeRecord, Revocation
from ..wire.messages import ObjectKind
from ..wire.signatures import object_digest, peek, verify
from .digest_set import DigestSet
from .membership import Member, Members, verify_membership

MAX_NODES: Final = 20_000
MAX_RECORDS: Final = 64
"""The most records accepted from one node per second."""
RELIST_S: Final = 30
"""How long a restarted head may take to list its trainers again."""


class NodeTable(DigestSet):
    """Node records and revocations. `ca_key` is the cluster's raw Ed25519 public key."""

    def __init__(self, ca_key: bytes) -> None:
        super().__init__()
        self._ca_key = ca_key
        self._node_digests: dict[bytes, bytes] = {}
        self._memberships: dict[bytes, Member] = {}
        self._spoke: dict[bytes, int] = {}  # node -> its records accepted in this second
        self._inherited: dict[bytes, tuple[int, list[tuple[bytes, str]]]] = {}  # node -> Unix time, and trainers
        self.members = Members(ca_key)
        self.nodes: dict[bytes, NodeRecord] = {}
        self.connected: frozenset[bytes] = frozenset()
        """Nodes whose records do not age out, so that a step of the clock cuts no connection."""
        self.own_key = b""
        self.moves = 0
        """Counts nodes that appear, stop, restart, or change their site, their addresses or what they follow."""

    def tell_time(self, unix_s: int) -> None:
        """Set the wall-clock time, and drop the nodes whose membership or record has expired."""
        if unix_s != self.members.unix_s:
            self._spoke.clear()
        self.members.unix_s = unix_s
        self._drop_nodes()

    def node_digest(self, node: bytes) -> bytes:
        """Return the digest of a known node's record."""
        return self._node_digests[node]

    def is_member(self, node: bytes) -> bool:
        """Whether a node's record is known and its membership is valid."""
        return node in self._memberships

    def lively(self) -> dict[bytes, NodeRecord]:
        """Return the running nodes whose record is recent."""
        return {node: record for node, record in self.running().items() if self.members.is_lively(record)}

    def running(self) -> dict[bytes, NodeRecord]:
        """Return the nodes that have not announced a shutdown."""
        return {node: record for node, record in self.nodes.items() if not record.stopped}

    def trainers_of(self, node: bytes) -> list[tuple[bytes, str]]:
        """Return a known node's `trainers`, and those from before its restart until it has had time to list them."""
        return [*self.nodes[node].trainers, *self._inherited.get(node, (0, ()))[1]]

    def _inherit(self, node: bytes, record: NodeRecord) -> None:
        """Keep a restarted head's earlier trainers for up to RELIST_S.

        Its first records list no trainers, and a router that loses its right loses its tunnels.
        """
        since_s, trainers = self._inherited.get(node, (0, []))
        if record.incarnation != self.nodes[node].incarnation:
            since_s, trainers = self.members.unix_s, self.trainers_of(node)[:MAX_CONTROLLERS]
        trainers = [each for each in trainers if each not in record.trainers]
        if trainers and self.members.unix_s <= since_s + RELIST_S:
            self._inherited[node] = since_s, trainers
        else:
            self._inherited.pop(node, None)

    def _learn_node(self, data: bytes) -> NodeRecord | None:
        name = object_digest(data, NodeRecord)
        if name in self._set:
            return None
        record = peek(data, NodeRecord)
        node = digest(record.node_key)
        current = self.nodes.get(node)
        if current is not None and not self._is_newer(record, current) and not self.members.is_gone(current):
            return None
        if current is None and len(self.nodes) >= MAX_NODES:
            return None
        if self.members.unix_s and self._spoke.get(node, 0) >= MAX_RECORDS:
            return None  # rate limited until the next second
        if self.members.is_revoked(node) or self.members.is_gone(record):
            return None  # the sender may not know yet, or have a different clock
        verify(data, NodeRecord, record.node_key)
        member = verify_membership(record.membership, self._ca_key)
        if member.node_key != record.node_key:
            raise SignatureError(f"node {short(node)} presented another node's membership")
        if self.members.ended(member):
            return None
        if current is not None:
            self._remove(self._node_digests[node])
            self._inherit(node, record)
        self._node_digests[node] = name
        self._memberships[node] = member
        self._spoke[node] = self._spoke.get(node, 0) + 1
        self.nodes[node] = record
        if current is None or _placement(current) != _placement(record):
            self.moves += 1
        self._add(name, ObjectKind.NODE, data)
        return record

    def _is_newer(self, record: NodeRecord, current: NodeRecord) -> bool:
        if record.node_key == self.own_key and record.serial > current.serial:
            return True  # earlier releases prefer it whatever its term, so this node has to answer it
        if min(record.revision, current.revision) < COUNTING_REVISION:  # a head that was downgraded shows no term
            return record.serial > current.serial
        return (record.term, record.serial) > (current.term, current.serial)

    def _learn_revocation(self, data: bytes) -> Revocation | None:
        name = object_digest(data, Revocation)
        if name in self._set:
            return None
        said = self.members.revoke(data, name)
        if said is not None:
            self._add(name, ObjectKind.REVOCATION, data)
            self._drop_nodes()
        return said

    def _drop_nodes(self) -> None:
        ended = [
            node
            for node, record in self.nodes.items()
            if self.members.ended(self._memberships[node])
            or (self.members.is_gone(record) and node not in self.connected)
        ]
        for node in ended:
            self._remove(self._node_digests.pop(node))
            del self.nodes[node], self._memberships[node]
            self._inherited.pop(node, None)
            self.moves += 1


def _placement(record: NodeRecord) -> tuple[str, tuple[str, ...], bool, tuple[str, ...], bool]:
    return record.site, record.addresses, record.stopped, record.follow, record.is_router
