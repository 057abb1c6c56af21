"""Share the download of a patch whose chunk assignment is gone or leaves this site out, as after an outage.

The hosts of a site that still need the patch split its chunks by rendezvous hashing, and get the rest from each other.
This takes no message. A neighbor that stalls or is far slower than this node loses its share.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from ..bitmap import EVERYTHING, bits_of
from ..gossip.presence import downloads
from ..gossip.state import Gossip
from ..ids import digest
from ..swarm.patch_state import PatchState
from ..swarm.peer import PeerState
from ..wire.manifest import NodeRecord
from .plans import CONNECT_GRACE_S, OUTSIDER_RANK
from .relay_assignment import MAX_RELAYS, relays_of

PATIENCE_S: Final = 2.0
"""How long a node that has fetched its own share waits for a neighbor's next chunk."""

_SLOWER: Final = 3
"""A node waits for the other shares at most this many times as long as its own took, plus twice PATIENCE_S."""

_PASSED_OVER_S: Final = 30.0
_FRESH_S: Final = 0.05
_COLUMNS: Final = 64


@dataclass(slots=True)
class _Download:
    began_s: float
    busy_s: float  # when this node last had requests at other sites
    share: int = 0
    decided_s: float = -math.inf


class LateImports:
    """Decides which chunks of such patches `node` takes from other sites. `site()` returns the local site."""

    def __init__(self, gossip: Gossip, peers: Mapping[int, PeerState], node: bytes, site: Callable[[], str]) -> None:
        self._gossip = gossip
        self._peers = peers
        self._node = node
        self._site = site
        self._downloads: dict[bytes, _Download] = {}  # by publish ID
        self._heard_s: dict[bytes, float] = {}  # by neighbor: its last offer of a chunk that was missing here
        self._stalled_s: dict[bytes, float] = {}

    def note_offer(self, peer: PeerState, patch: PatchState, now_s: float) -> None:
        """Note that a peer has newly offered a chunk that this node lacks."""
        if patch.attempt in self._downloads:
            self._heard_s[peer.node] = now_s
            self._stalled_s.pop(peer.node, None)

    def prune(self, wanted: set[bytes], now_s: float) -> None:
        """Forget all but the `wanted` publish IDs, and give stalled neighbors another chance after a while."""
        self._downloads = {attempt: each for attempt, each in self._downloads.items() if attempt in wanted}
        self._heard_s = {node: at_s for node, at_s in self._heard_s.items() if now_s - at_s < _PASSED_OVER_S}
        self._stalled_s = {node: at_s for node, at_s in self._stalled_s.items() if now_s - at_s < _PASSED_OVER_S}

    def share(self, patch: PatchState, now_s: float) -> int:
        """Return the bitmap of the chunks that this node imports now. It holds for data and metadata alike."""
        download = self._downloads.setdefault(patch.attempt, _Download(now_s, now_s))
        if now_s - download.decided_s >= _FRESH_S:
            download.share, download.decided_s = self._decide(patch, download, now_s), now_s
        return download.share

    def _decide(self, patch: PatchState, download: _Download, now_s: float) -> int:
        site, own = self._site(), self._gossip.nodes.get(self._node)
        if own is None:
            return EVERYTHING
        if self._is_connecting(own, patch.stream, now_s):
            download.began_s = download.busy_s = now_s
            return 0
        remote = (each for peer in self._peers.values() if peer.site != site for each in peer.requests.values())
        if any(each.attempt in self._downloads for each in remote):
            download.busy_s = now_s
        needy = {
            peer.node: peer.record
            for peer in self._peers.values()
            if peer.record and peer.site == site and not peer.score.is_penalized and peer.node not in self._stalled_s
            if _needs(peer.record, own, patch)
        }
        importers = relays_of(needy | {self._node: own}, site, MAX_RELAYS, at_origin=True)
        has_share, idle_s = self._node in importers, now_s - download.busy_s
        patience_s = PATIENCE_S if has_share else PATIENCE_S * (1 + OUTSIDER_RANK)
        if self._stalled_s:  # a neighbor takes its part of a lost share only once its own patience has ended
            patience_s += PATIENCE_S
        if not needy or (has_share and idle_s > 2 * patience_s + _SLOWER * (download.busy_s - download.began_s)):
            return EVERYTHING
        unasked = patch.unasked()
        for node in needy.keys() & importers:
            is_silent = min(idle_s, now_s - self._heard_s.get(node, -math.inf)) > patience_s
            if is_silent and (unasked.data | unasked.meta) & _share_of(node, importers, patch):
                self._stalled_s[node] = now_s
                self._heard_s = dict.fromkeys(needy, now_s)  # they need time for their parts of its share
        return _share_of(self._node, importers, patch)

    def _is_connecting(self, own: NodeRecord, stream: str, now_s: float) -> bool:
        """Whether this node has just come online, and has yet to reach the neighbors that everybody connects to."""
        if any(now_s - peer.since_s >= CONNECT_GRACE_S for peer in self._peers.values()):
            return False
        reachable = {
            node: record
            for node, record in self._gossip.running().items()
            if node != self._node and (own.addresses or record.addresses) and downloads(record, stream)
        }
        connected = {peer.node for peer in self._peers.values() if peer.path.srtt_s}
        return not connected.issuperset(relays_of(reachable, own.site, MAX_RELAYS, at_origin=True))


def _needs(record: NodeRecord, own: NodeRecord, patch: PatchState) -> bool:
    """Whether a neighbor probably downloads the patch too. New hosts and those with a version take other chains."""
    theirs, ours = (
        [(h.epoch, h.version) for h in each.all_heads if h.stream == patch.stream] for each in (record, own)
    )
    return downloads(record, patch.stream) and bool(theirs) == bool(ours) and theirs < [patch.version]


def _share_of(node: bytes, importers: list[bytes], patch: PatchState) -> int:
    count = max((patch.expected() or patch.named).bit_length(), len(patch.meta))
    columns = _columns(node, tuple(importers)) * (count // _COLUMNS + 2)
    return int.from_bytes(columns, "little") >> patch.attempt[0] % _COLUMNS


@lru_cache(maxsize=64)
def _columns(node: bytes, importers: tuple[bytes, ...]) -> bytes:
    """Return the bitmap of a node's columns. An importer that comes or goes moves only its own."""
    owners = (max((digest(each + bytes([column])), each) for each in importers)[1] for column in range(_COLUMNS))
    return bits_of(column for column, owner in enumerate(owners) if owner == node).to_bytes(_COLUMNS // 8, "little")
