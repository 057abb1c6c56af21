"""Keep room on a trainer node's disk for its part of the next snapshot, after which the old chain can go."""

from __future__ import annotations

from ....protocol.chain.bootstrap_chain import bootstrap_chain
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.sharding.records import Grant
from ....storage.space import JOURNAL_SHARE, SLACK_SHARE
from ..net.driver import SwarmDriver
from ..publish.snapshots import Snapshots
from ..replica.building.builder import DECODED_PER_PATCH_BYTE
from ..replica.upkeep.maintenance import Maintenance


class ShareRoom:
    """The room for one publish, estimated from this node's parts of the chain that leads to its parent."""

    def __init__(
        self, driver: SwarmDriver, upkeep: Maintenance, grant: Grant, model_bytes: int, head: Snapshots | None
    ) -> None:
        self._head = head
        self._driver = driver
        self._upkeep = upkeep
        self._stream = grant.stream
        gossip = driver.view.records
        chain = bootstrap_chain(gossip.routes(grant.stream), gossip.head_digest(grant.stream) or b"")
        own = [sum(part.size for part in patch.parts if part.node == driver.node) for patch in chain]
        whole_bytes = max(size_of(chain[0]) if chain else model_bytes, 1)
        part_bytes = own[0] if chain and own[0] and chain[0].parts[1:] else whole_bytes // max(len(grant.nodes) - 1, 1)
        share_bytes = part_bytes * model_bytes // whole_bytes
        step_bytes = (1 + DECODED_PER_PATCH_BYTE) * min(own[1:][-2:], default=0)
        self._step_bytes = max(step_bytes, int(JOURNAL_SHARE * share_bytes))
        self._snapshot_bytes = part_bytes + step_bytes + int(SLACK_SHARE * share_bytes)
        self._is_gain = sum(own[1:]) >= SLACK_SHARE * share_bytes

    async def wants_snapshot(self) -> bool:
        """Free unneeded data.

        Return whether a snapshot is due now: it would not fit later, or only it can free room.
        """
        wanted_bytes = self._snapshot_bytes + self._step_bytes
        free_bytes = await self._upkeep.free(wanted_bytes)
        if free_bytes < 2 * self._step_bytes and self._is_gain and self._driver.view.synced_elsewhere(self._stream):
            return True
        return self._is_gain and self._snapshot_bytes <= free_bytes < wanted_bytes

    async def clear_for_snapshot(self) -> None:
        """Delete the old chain, as far as the mirror or hosts have synced it, if a snapshot does not fit beside it.

        A head with a copy on its disk syncs that first, because it does not rely on other machines.
        """
        is_short = await self._upkeep.free(self._snapshot_bytes) < self._snapshot_bytes
        if is_short and (safe := self._driver.view.synced_elsewhere(self._stream)):
            await self._driver.give_up_parts(self._stream, safe, for_good=True)
            if self._head and await self._head.baseline.clear_for_ranks(self._snapshot_bytes):
                return
            if (self._driver.view.synced_elsewhere(self._stream) or (0, 0)) >= safe:  # a host may have left meanwhile
                await self._upkeep.free(self._snapshot_bytes, {self._stream: safe})
