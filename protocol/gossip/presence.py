"""Decide which members are online, from their records and from this node's own connections.

A record stays in the node table for a day, so the table alone does not say who is running. A daemon that shuts down
says so in its last record. One that crashes is noticed when its connection drops or a dial fails.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet

from ..ids import matches_stream
from ..wire.manifest import NodeRecord
from .membership import said_at_s
from .state import Gossip
from .topology import FULL_MESH


class Presence:
    """The view of node `me`. `connected()` returns the ids of its current peers."""

    def __init__(self, gossip: Gossip, me: bytes, connected: Callable[[], AbstractSet[bytes]]) -> None:
        self._gossip = gossip
        self._me = me
        self._connected = connected
        self._lost: dict[bytes, tuple[int, int]] = {}  # node -> its serial and the Unix time at the first failure

    def lost(self, node: bytes) -> None:
        """Record a dropped connection or a failed dial."""
        nodes = self._gossip.nodes
        if node in nodes and node not in self._lost and node not in self._connected():
            self._lost = {other: when for other, when in self._lost.items() if other in nodes}
            self._lost[node] = nodes[node].serial, self._gossip.members.unix_s

    def reached(self, node: bytes) -> None:
        """Record that a node is running: it connected, or a connection to it was closed as unneeded."""
        self._lost.pop(node, None)

    def is_online(self, node: bytes) -> bool:
        """Return whether a member's daemon is running, as far as this node can tell."""
        record = self._gossip.nodes.get(node)
        if record is None:
            return False
        return self._is_online(node, record, frozenset()) or self._is_online(node, record, self._connected())

    def online(self) -> dict[bytes, NodeRecord]:
        """Return the records of all online members, this node included."""
        connected = self._connected()
        return {node: record for node, record in self._gossip.nodes.items() if self._is_online(node, record, connected)}

    def assignable(self, stream: str = "") -> dict[bytes, NodeRecord]:
        """Return the members that may be assigned chunks of a version of `stream` published here.

        Everyone waits for an assigned node, so this needs a connection wherever the topology provides for one: to the
        node itself in a full mesh, and to its site in a larger fleet. A node that is left out still gets the version.
        """
        online = {node: each for node, each in self.online().items() if node == self._me or downloads(each, stream)}
        reached = {self._me, *self._connected()}
        is_dialable = self._me in online and bool(online[self._me].addresses)
        if len(self._gossip.running()) <= FULL_MESH:
            return {
                node: each for node, each in online.items() if node in reached or not (is_dialable or each.addresses)
            }
        if not is_dialable or self._me not in self._gossip.publishers():
            return online  # site relays connect to a node only once it has published
        sites = self._gossip.sites_of(reached)
        return {node: record for node, record in online.items() if record.site in sites}

    def _is_online(self, node: bytes, record: NodeRecord, connected: AbstractSet[bytes]) -> bool:
        if record.stopped:
            return False
        if node == self._me or node in connected:
            return True
        if node in self._lost:
            serial, unix_s = self._lost[node]
            # A record signed after the failure shows that the node runs and is reachable through others.
            if record.serial <= serial or said_at_s(record) <= unix_s:
                return False
        return self._gossip.members.is_lively(record)


def downloads(record: NodeRecord, stream: str) -> bool:
    """Whether a node downloads the patches of a stream, and can therefore pass them on. "" means any stream."""
    return not stream or (stream not in record.seeding and matches_stream(record.follow, stream))
