"""Decide whether deleting a node's weights would lose a version, which no command does unless it is forced."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from ....protocol.gossip.records import Records
from ....protocol.swarm.holdings import encoded_by
from ....protocol.wire.reports import Order
from ....storage.pins import list_pins
from ....storage.shares.baseline import Baseline
from ...config.schema import Node
from ..net import copy_query
from ..net.dial_policy import DialPolicy
from ..pki.identity import Identity
from ..sharded.hand_off import is_undecided
from .inventory import StateInventory

_ASKED: Final = 16
"""The most members that are asked besides the seeds. Each also answers for its own peers."""


@dataclass(frozen=True)
class Copies:
    """The weights that `node` stores. `committed` has its newest committed version in each stream."""

    gossip: Records
    node: bytes
    inventory: StateInventory
    committed: Mapping[str, Order]

    def only_here(self, stream: str, elsewhere: Order | None) -> str:
        """Describe the stream's data that may exist only on this node, with a remedy. Return "" if there is none.

        `elsewhere` is the newest version that can be made without this node. Losing an older version is acceptable,
        unless it is pinned.
        """
        deleted = self.gossip.deleted.get(stream, -1)
        share = Baseline(folder := self.inventory.home / "shares" / stream, folder)
        if is_undecided(self.gossip, stream, share):
            return (
                f"this node holds a part of a publish to {stream} and has not heard how it ended; "
                "check on the head whether that version exists"
            )
        attempts = share.pending.attempt, share.committed.attempt if share.committed.chunks else b""
        sealed = [(each.epoch, each.version) for each in self.gossip.manifests.values() if each.attempt in attempts]
        if share.committed.order[0] > max(deleted, 0):
            sealed.append(share.committed.order)
        own = dict.fromkeys((*encoded_by(self.gossip, stream, self.node), *sealed), "a part of version")
        if (committed := self.committed.get(stream)) and committed[0] > deleted and self.inventory.of_stream(stream):
            own[committed] = "version"
        if own and (newest := max(own)) > (elsewhere or (-1, -1)):
            return (
                f"this node may have the only copy of {own[newest]} {newest[1]} of {stream}; "
                "start another host or set mirror.url on the head, and keep this daemon running until the copy is made"
            )
        for pin in sorted(list_pins(self.inventory.home / "pins", stream), key=lambda pin: pin.version):
            if pin.epoch > deleted and (pin.epoch, pin.version) != elsewhere:
                return (
                    f"the pin of version {pin.version} of {stream} may be its only copy; "
                    "pin it on another node if you need it, then unpin it here"
                )
        return ""

    async def unconfirmed(self, own: Identity, config: Node, known: Mapping[str, Order | None]) -> str:
        """Return why deleting the streams in `known` could lose a version, or "". Asks running members for copies."""
        causes = {stream: cause for stream, order in known.items() if (cause := self.only_here(stream, order))}
        if not causes:
            return ""
        policy = DialPolicy(config)
        async with asyncio.TaskGroup() as tasks:
            questions = [
                tasks.create_task(copy_query.ask(own, policy, self.gossip, address, [*causes]))
                for address in self._addresses(config)
            ]
            best = {stream: known[stream] or (-1, -1) for stream in causes}
            for answer in asyncio.as_completed(questions):
                best |= {stream: max(best[stream], order) for stream, order in (await answer).items() if order}
                if not (causes := {each: cause for each in causes if (cause := self.only_here(each, best[each]))}):
                    break
            for question in questions:
                question.cancel()
        return min(causes.values(), default="")

    def _addresses(self, config: Node) -> list[str]:
        """Return the seeds, and the addresses of the heads and of the members that were heard last."""
        heads = {patch.parts[0].node for patch in self.gossip.transitions.values()}
        others = {node: each for node, each in self.gossip.nodes.items() if node != self.node and each.addresses}
        asked = sorted(others, key=lambda node: (node not in heads, others[node].stopped, -others[node].serial))[
            :_ASKED
        ]
        return list(dict.fromkeys((*config.seeds, *(address for node in asked for address in others[node].addresses))))
