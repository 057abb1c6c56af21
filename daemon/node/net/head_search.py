"""Find the head again after it has restarted or moved. Other issuers are treated alike.

A node that has lost the head dials, without the usual back-off, its last addresses, the configured seeds, those from
`--address` and those in the mirror. In a large fleet only some nodes search, and gossip tells the others. The peers of
a head that doubts its term read the mirror too, and leave that head if they find a later term there.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final

import structlog

from ....protocol.backoff import doubled
from ....protocol.gossip.dialer import ENOUGH
from ....protocol.gossip.topology import FULL_MESH
from ....protocol.ids import short
from ....protocol.wire.manifest import NodeRecord
from ....storage.errors import StorageError
from ...errors import UnreachableError
from ...runtime.threads import cancellable, finish
from ..pki import known_peers
from ..pki.issuers import is_issuer
from .driver import SwarmDriver

_log: Final = structlog.get_logger(__name__)

TURN_S: Final = 1.0
RETRY_S: Final = 2.0
_SLOWEST_S: Final = 10.0
"""The longest retry interval. With a dial's timeout, it is shorter than a restored head's wait for its hosts."""
_FLEET_RATE: Final = 200
"""The fleet's approximate dials per second, and mirror reads per second, if every node searches."""
_SLOWDOWN: Final = 600
"""The retry interval grows to the outage's length divided by this, so it barely prolongs a long outage."""


def retry_interval_s(nodes: int, missed_s: float) -> float:
    """Return the time between one node's attempts, in a fleet of `nodes` that has missed its head for so long."""
    return min(max(RETRY_S, nodes / _FLEET_RATE, missed_s / _SLOWDOWN), _SLOWEST_S)


class HeadSearch:
    """Tells the dialer where to look. `seeds` are the configured ones, and `run` is its task."""

    def __init__(self, driver: SwarmDriver, seeds: tuple[str, ...], read: known_peers.ReadAddress) -> None:
        self._driver, self._swarm, self._seeds, self._read = driver, driver.swarm, seeds, read
        self._locators = known_peers.stored_locators(driver.catalog)
        self._proofs: dict[tuple[bytes, bytes], bool] = {}
        self._missed_since: dict[bytes, float] = {}  # by node ID, which is empty for an unknown head
        self._readers: dict[bytes, asyncio.Task[None]] = {}
        self._found: dict[bytes, known_peers.HeadAddress] = {}
        self._left: dict[bytes, tuple[int, float]] = {}  # how often this node has left a replaced head, and when last

    async def run(self) -> None:
        """Search whenever a head is missing, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                issuers = self._issuers()
                await self._remember_locators(issuers)
                heads = {*issuers, *self._locators} or (set() if self._driver.identity.issuing else {b""})
                doubted = {peer.node for peer in self._swarm.connected() if peer.record and peer.record.term_in_doubt}
                self._leave_replaced(doubted)
                missed = sorted(filter(self._is_missed, heads))
                self._missed_since = {head: self._missed_since.get(head, time.monotonic()) for head in missed}
                self._direct_dialer(issuers)
                self._driver.announce_evidence()
                located = (self._missed_since.keys() | doubted) & self._locators.keys()
                for head in sorted(self._readers.keys() - located):
                    self._readers.pop(head).cancel()
                    self._found.pop(head, None)
                for head in sorted(located - self._readers.keys()):
                    self._readers[head] = tasks.create_task(cancellable(self._read_mirror(head)))
                await asyncio.sleep(TURN_S)

    def _issuers(self) -> dict[bytes, NodeRecord]:
        gossip, known = self._swarm.gossip, self._proofs
        claims = [(each.issuer_proof, node) for node, each in gossip.nodes.items() if each.issuer_proof]
        self._proofs = {each: known[each] if each in known else is_issuer(*each, gossip.members) for each in claims}
        valid = (node for (_, node), is_valid in self._proofs.items() if is_valid and node != self._swarm.node)
        return {node: gossip.nodes[node] for node in valid if not gossip.nodes[node].unlisted}

    async def _remember_locators(self, issuers: dict[bytes, NodeRecord]) -> None:
        """Store the heads' locators until another head has one. Gossip drops a silent node's record after a day."""
        current = {node: each.locator for node, each in issuers.items() if each.locator}
        is_revoked = self._swarm.gossip.members.is_revoked
        kept = {node: each for node, each in self._locators.items() if node not in issuers and not is_revoked(node)}
        if (locators := current or kept) != self._locators:
            self._locators = locators
            with contextlib.suppress(StorageError):  # the gossip store reports that
                await finish(asyncio.to_thread(known_peers.store_locators, self._driver.catalog, locators))

    def _is_replaced(self, head: bytes) -> bool:
        known, found = self._swarm.gossip.nodes.get(head), self._found.get(head)
        return bool(known and found and known.term_in_doubt and known.term < found.term)

    def _leave_replaced(self, connected: set[bytes]) -> None:
        """Hang up on replaced heads, with a back-off: the dialer returns to them until a replacement answers."""
        self._left = {head: each for head, each in self._left.items() if self._is_replaced(head)}
        for head in filter(self._is_replaced, sorted(connected)):
            (times, last_s), now_s = self._left.get(head, (0, -math.inf)), time.monotonic()
            if now_s >= last_s + doubled(TURN_S / 2, times, _SLOWEST_S):
                self._left[head] = times + 1, now_s
                self._swarm.disconnect("the mirror has a later term", now_s, head)
                self._driver.flush()

    def _is_missed(self, head: bytes) -> bool:
        swarm, peers = self._swarm, {peer.node for peer in self._swarm.connected()}
        if head in peers:
            return False
        if len(peers) < ENOUGH or swarm.is_neighbor(head) or self._is_replaced(head):
            return True
        # A head that has stopped is nobody's neighbor, and its backup may know none of today's hosts.
        is_chosen = int.from_bytes(swarm.node[:4]) % max(len(swarm.gossip.nodes), 1) < FULL_MESH
        return is_chosen and not swarm.presence.is_online(head)

    def _direct_dialer(self, issuers: dict[bytes, NodeRecord]) -> None:
        policy, sought = self._driver.handshaker.dial_policy, list[str]()
        if self._missed_since:
            given = known_peers.given_addresses(self._driver.identity.keys)
            policy.configured = frozenset((*given, *self._seeds))
            for head in self._missed_since:
                sought += self._found[head].addresses if head in self._found else ()
                sought += issuers[head].addresses if head in issuers and not self._is_replaced(head) else ()
            sought += (*given, *self._seeds)
        policy.unlimited = frozenset(sought).union(*(each.addresses for each in issuers.values()))
        self._driver.handshaker.expect_head_at(sought)
        self._swarm.dialer.seek(sought, self._interval_s(), time.monotonic())

    def _interval_s(self) -> float:
        since_s = max(self._missed_since.values(), default=time.monotonic())
        return retry_interval_s(len(self._swarm.gossip.nodes), time.monotonic() - since_s)

    async def _read_mirror(self, head: bytes) -> None:
        said = ""
        await asyncio.sleep(1.5 * TURN_S)  # at a start, the first dial usually succeeds
        while locator := self._locators.get(head):
            try:
                found = await self._read(head, locator, self._driver.identity.node_key)
            except UnreachableError as error:
                if said != (said := str(error)):
                    _log.info("looking for the head", node=short(head), reason=said)
            else:
                if self._found.get(head) != found:
                    _log.info("looking for the head", node=short(head), at=", ".join(found.addresses))
                    self._found[head] = found
                    self._direct_dialer(self._issuers())
            await asyncio.sleep(self._interval_s())
