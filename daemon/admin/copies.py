"""Decide whether deleting a node's weights would lose a version, which no command does unless it is forced."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from ...protocol.chain.shortest_path import plan_route
from ...protocol.chain.snapshot_policy import size_of
from ...protocol.gossip.state import Gossip
from ...protocol.sharding.bootstrap_chain import bootstrap_chain
from ...storage.pins import list_pins
from ...storage.shares.baseline import Baseline
from .inventory import StateInventory


@dataclass(frozen=True)
class Copies:
    """What `node` knows of the cluster's copies.

    `online` are the nodes that are running. `mirrored` holds, by stream, the publish IDs that the mirror has in full.
    """

    gossip: Gossip
    node: bytes
    inventory: StateInventory
    online: AbstractSet[bytes]
    mirrored: Mapping[str, AbstractSet[bytes]]

    def only_here(self, stream: str, committed: tuple[int, int] | None) -> str:
        """Say what of a stream may exist on this node alone, and what to do about it; "" if nothing does.

        `committed` is the newest (epoch, version) that the node has committed. A version is not missed once a newer
        one is safe, unless it is pinned.
        """
        deleted, latest = self.gossip.deleted.get(stream, -1), self.gossip.head(stream)
        pending = Baseline(folder := self.inventory.home / "shares" / stream, folder).pending
        if pending.attempt and self._is_undecided(stream, pending.attempt, pending.parent):
            return f"this node has a part of a publish to {stream} and has not heard how it ended; check on the head"
        makers = self._makers(stream)
        if latest is not None and (self.node in makers or latest.attempt == pending.attempt):
            order, what = (latest.epoch, latest.version), "a part of version" if len(latest.parts) > 1 else "version"
        elif committed is not None and committed[0] > deleted and self.inventory.of_stream(stream):
            order, what = committed, "version"
        else:
            order = None
        if order and not (
            any(held >= order for held in self._held_elsewhere(stream))
            or self._is_mirrored(stream)
            or (makers and all(self._still_seeds(node, stream) for node in makers))
        ):
            return (
                f"this node may have the only copy of {what} {order[1]} of {stream}; "
                "keep its daemon running until another host or the mirror has that version"
            )
        for pin in sorted(list_pins(self.inventory.home / "pins", stream), key=lambda pin: pin.version):
            if pin.epoch > deleted and (pin.epoch, pin.version) not in self._held_elsewhere(stream):
                return (
                    f"the pin of version {pin.version} of {stream} may be its only copy; "
                    "pin it on another node if you need it, then unpin it here"
                )
        return ""

    def _is_undecided(self, stream: str, attempt: bytes, parent: bytes) -> bool:
        """Return whether a sealed part may belong to a version that gossip has yet to bring."""
        if any(each.attempt == attempt for each in self.gossip.manifests.values()):
            return False
        latest = self.gossip.head_digest(stream) or b""
        return parent == latest or bool(parent and parent not in self.gossip.manifests)

    def _makers(self, stream: str) -> set[bytes]:
        """Return the origins of the patches that lead to the latest version."""
        routes, latest = self.gossip.routes(stream), self.gossip.head_digest(stream) or b""
        chain = bootstrap_chain(routes, latest) or [each for each in routes if each.target == latest]
        return {part.node for patch in chain for part in patch.parts}

    def _held_elsewhere(self, stream: str) -> Iterable[tuple[int, int]]:
        records = (record for node, record in self.gossip.nodes.items() if node != self.node and node in self.online)
        return ((each.epoch, each.version) for record in records for each in record.all_heads if each.stream == stream)

    def _is_mirrored(self, stream: str) -> bool:
        patches = [each for each in self.gossip.routes(stream) if each.attempt in self.mirrored.get(stream, ())]
        latest = self.gossip.head_digest(stream)
        return latest is not None and plan_route(frozenset(), latest, patches, size_of) is not None

    def _still_seeds(self, origin: bytes, stream: str) -> bool:
        """Return whether another origin keeps what it made. It may be offline, and its record may trail its version."""
        record = self.gossip.nodes.get(origin)
        if origin == self.node or record is None or record.unlisted:
            return False
        return stream in record.seeding or any(each.stream == stream for each in record.all_heads)
