"""Share the download of a patch whose chunk assignment is gone or leaves this site out, as after an outage.

The hosts of a site that still need the patch split its chunks by rendezvous hashing, and get the rest from each other.
This takes no message. A neighbor that stalls or is far slower than this node loses its share.

Hosts without a version, the *joiners*, go further if their download is large. They split what they take from any
*supplier*, which is the mirror or a peer that is no joiner, also within a site. Their sites split it in the same way,
and take the other sites' shares from those. A site that has fetched its share waits a little, and then takes random
chunks that no joiner offers. A joiner prefers joiners to other peers, and all of those to the patch's origins.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from ..bitmap import EVERYTHING, bits_of
from ..gossip.presence import downloads
from ..gossip.state import Gossip
from ..ids import digest
from ..swarm.patch_state import PatchState
from ..swarm.peer import PeerState, offered_by
from ..wire.manifest import NodeRecord
from .plan_parts import Origin
from .plans import CONNECT_GRACE_S, OUTSIDER_RANK, DownloadPlan
from .relay_assignment import MAX_RELAYS, relays_of
from .timeouts import CRAWL_S

PATIENCE_S: Final = 2.0
"""How long a node that has fetched its own share waits for a neighbor's next chunk."""

LARGE_BYTES: Final = 32 << 20
"""A joiner that lacks less takes it from any peer. Waiting for the others would cost more than the copy."""

_SLOWER: Final = 3
"""A node waits for the other shares at most this many times as long as its own took, plus twice PATIENCE_S.

A joiner also turns to a supplier that is this many times as fast as all the peers that it prefers, plus one for each
other joiner, up to MAX_RELAYS.
"""

_PROBE_BYTES: Final = 8 << 20
_PROBE_SHARE: Final = 64
"""A peer's rate counts as known once it was asked for _PROBE_BYTES, or 1/_PROBE_SHARE of a smaller join.

TCP starts slowly.
"""

_PASSED_OVER_S: Final = 30.0
_FRESH_S: Final = 0.05
_COLUMNS: Final = 64
_SITE_COLUMNS: Final = 248
"""The columns by which sites split a patch.

It shares few factors with _COLUMNS, so a site's share spreads over its hosts.
"""


@dataclass(slots=True)
class _Download:
    began_s: float
    busy_s: float  # when this node last had requests at other sites or, as a joiner, at suppliers
    share: int = 0
    decided_s: float = -math.inf
    joiners: frozenset[bytes] = frozenset()  # the peers that probably download the patch too
    site_share: int = EVERYTHING
    supplied_s: float = 0.0  # when this node last had requests at suppliers
    steals: bool = False  # it no longer keeps to its site's share


class LateImports:
    """Decides which chunks of such patches `node` imports. `site()` returns the local site.

    `wanted()` returns the patches that are being downloaded, and `is_at_mirror()` whether chunks come from a mirror.
    """

    def __init__(
        self,
        gossip: Gossip,
        peers: Mapping[int, PeerState],
        node: bytes,
        site: Callable[[], str],
        wanted: Callable[[], Sequence[PatchState]] = tuple,
        is_at_mirror: Callable[[], bool] = lambda: False,
    ) -> None:
        self._gossip = gossip
        self._peers = peers
        self._node = node
        self._site = site
        self._wanted = wanted
        self._is_at_mirror = is_at_mirror
        self._downloads: dict[bytes, _Download] = {}  # by publish ID
        self._join_bytes: dict[str, int] = {}  # by stream: what this node lacked when its join began
        self._heard_s: dict[bytes, float] = {}  # by neighbor: its last offer of a chunk that was missing here
        self._stalled_s: dict[bytes, float] = {}
        self._traded_s = -math.inf  # when a joiner last offered a missing chunk, or there was none to wait for
        self._unshared: set[str] = set()  # the streams whose joins no longer keep to a share

    def note_offer(self, peer: PeerState, patch: PatchState, now_s: float) -> None:
        """Note that a peer has newly offered a chunk that this node lacks."""
        if patch.attempt in self._downloads:
            self._heard_s[peer.node] = now_s
            self._stalled_s.pop(peer.node, None)
            if peer.node in self._downloads[patch.attempt].joiners:
                self._traded_s = now_s

    def prune(self, wanted: set[bytes], now_s: float) -> None:
        """Forget all but the `wanted` publish IDs, and give stalled neighbors another chance after a while."""
        self._downloads = {attempt: each for attempt, each in self._downloads.items() if attempt in wanted}
        self._join_bytes = {name: size for name, size in self._join_bytes.items() if size >= LARGE_BYTES and wanted}
        self._unshared &= self._join_bytes.keys()
        self._heard_s = {node: at_s for node, at_s in self._heard_s.items() if now_s - at_s < _PASSED_OVER_S}
        self._stalled_s = {node: at_s for node, at_s in self._stalled_s.items() if now_s - at_s < _PASSED_OVER_S}

    def share(self, patch: PatchState, now_s: float) -> int:
        """Return the bitmap of the chunks that this node imports now. It holds for data and metadata alike."""
        return self._download(patch, now_s).share

    def is_joining(self, stream: str) -> bool:
        """Whether this node has no version of a stream, and a large download to make."""
        if (own := self._gossip.nodes.get(self._node)) is None or _versions(own, stream) or stream in own.seeding:
            return False
        if stream not in self._join_bytes:
            self._join_bytes[stream] = sum(each.missing_bytes() for each in self._wanted() if each.stream == stream)
        return self._join_bytes[stream] >= LARGE_BYTES

    def has_company(self, patch: PatchState, now_s: float) -> bool:
        """Whether other joiners want a patch too. They can trade only if they fetch it in different orders."""
        return bool(self._download(patch, now_s).joiners)

    def from_mirror(self, patch: PatchState, now_s: float) -> int:
        """Return the data chunks that this node may take from the mirror, if no peer offers them."""
        if not self.is_joining(patch.stream) or self._is_before_copy(patch):
            return EVERYTHING
        download = self._download(patch, now_s)
        return download.share & download.site_share

    def from_peer(self, peer: PeerState, patch: PatchState, plan: DownloadPlan, now_s: float) -> int:
        """Return the data chunks that this node may take from a peer. Requires `is_joining`."""
        download, site = self._download(patch, now_s), self._site()
        if not (rank := _rank(peer, download, plan.origin)):
            return EVERYTHING
        is_near = peer.site == site
        preferred = [
            other
            for other in self._peers.values()
            if (other.site == site or not is_near) and _rank(other, download, plan.origin) < rank
        ]
        left = offered_by(preferred, patch.attempt).data
        allowed = ~left if left and self._can_spare(peer, preferred, patch, len(download.joiners)) else EVERYTHING
        if plan.active is not None:  # it has its own rules across sites, and a relay may have only just finished
            return allowed if is_near else EVERYTHING
        if is_near and self._is_before_copy(patch):
            return allowed
        return allowed & download.share & (EVERYTHING if is_near else download.site_share)

    def _is_before_copy(self, patch: PatchState) -> bool:
        """Whether an incremental patch leads up to this node's partial copy.

        Another joiner needs it only if its own blocks are as old.
        """
        return _copied(self._gossip.nodes[self._node], patch.stream) >= [patch.version]

    def _can_spare(self, supplier: PeerState, preferred: list[PeerState], patch: PatchState, joiners: int) -> bool:
        """Whether the preferred peers are fast enough to do without `supplier`.

        They may also be serving the other `joiners`.
        """
        rate, unasked, join_bytes = 0.0, patch.unasked(), self._join_bytes[patch.stream]
        for peer in preferred:
            offered = peer.offers.of(patch.attempt)
            if not peer.is_doubtful and (peer.requests or (offered is not None and unasked.meets(offered))):
                rate += peer.path.goodput or math.inf
        if join_bytes < CRAWL_S * rate:
            return True
        is_known = supplier.received_bytes + supplier.inflight_bytes >= min(_PROBE_BYTES, join_bytes // _PROBE_SHARE)
        return is_known and (_SLOWER + min(joiners, MAX_RELAYS)) * rate >= supplier.path.goodput

    def _download(self, patch: PatchState, now_s: float) -> _Download:
        download = self._downloads.setdefault(patch.attempt, _Download(now_s, now_s))
        if now_s - download.decided_s >= _FRESH_S:
            download.share, download.decided_s = self._decide(patch, download, now_s), now_s
        return download

    def _decide(self, patch: PatchState, download: _Download, now_s: float) -> int:
        site, own = self._site(), self._gossip.nodes.get(self._node)
        if own is None:
            return EVERYTHING
        if self._is_connecting(own, patch.stream, now_s):
            download.began_s = download.busy_s = now_s
            return 0
        alike = [
            (peer, peer.record)
            for peer in self._peers.values()
            if peer.record and not peer.score.is_penalized and _needs(peer.record, own, patch)
        ]
        if is_joining := self.is_joining(patch.stream):
            self._split_among_sites(patch, download, [peer for peer, _ in alike], now_s)
        sources = (
            peer
            for peer in self._peers.values()
            if peer.site != site or (is_joining and peer.node not in download.joiners)
        )
        if self._is_at_mirror() or self._has_requests(sources):
            download.busy_s = now_s
        needy = {peer.node: record for peer, record in alike if peer.site == site and peer.node not in self._stalled_s}
        importers = relays_of(needy | {self._node: own}, site, MAX_RELAYS, at_origin=True)
        has_share, idle_s = self._node in importers, now_s - download.busy_s
        patience_s = PATIENCE_S if has_share else PATIENCE_S * (1 + OUTSIDER_RANK)
        if self._stalled_s:  # a neighbor takes its part of a lost share only once its own patience has ended
            patience_s += PATIENCE_S
        if not needy:
            self._traded_s = now_s
        elif is_joining and now_s - max(self._traded_s, download.began_s) > _PASSED_OVER_S:
            self._unshared.add(patch.stream)  # passing over one neighbor at a time never ends if many are stuck
        if patch.stream in self._unshared:
            return EVERYTHING
        if not needy or (has_share and idle_s > 2 * patience_s + _SLOWER * (download.busy_s - download.began_s)):
            return EVERYTHING
        unasked = patch.unasked()
        for node in needy.keys() & importers:
            is_silent = min(idle_s, now_s - self._heard_s.get(node, -math.inf)) > patience_s
            if is_silent and (unasked.data | unasked.meta) & _share_of(node, importers, patch):
                self._stalled_s[node] = now_s
                self._heard_s = dict.fromkeys(needy, now_s)  # they need time for their parts of its share
        return _share_of(self._node, importers, patch)

    def _has_requests(self, peers: Iterable[PeerState]) -> bool:
        return any(each.attempt in self._downloads for peer in peers for each in peer.requests.values())

    def _split_among_sites(
        self, patch: PatchState, download: _Download, joiners: list[PeerState], now_s: float
    ) -> None:
        """Set this site's share of the chunks to take from suppliers.

        The site takes all chunks once this node has had no request open with a supplier for PATIENCE_S.
        """
        of = patch.transition or patch.opening
        origins = {part.node for part in of.parts} if of else set()
        homes = self._gossip.sites_of(origins) - {self._site()}
        download.joiners = frozenset(peer.node for peer in joiners) - origins
        sites = {self._site(), *(peer.site for peer in joiners)} - homes
        suppliers = (peer for peer in self._peers.values() if peer.node not in download.joiners or peer.site in homes)
        if not patch.named or self._is_at_mirror() or self._has_requests(suppliers):
            download.supplied_s = now_s
        download.steals |= now_s - max(download.supplied_s, download.began_s) > PATIENCE_S
        names = [site.encode() for site in sorted(sites)]
        own = self._site().encode()
        download.site_share = EVERYTHING if download.steals else _share_of(own, names, patch, _SITE_COLUMNS)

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


def _versions(record: NodeRecord, stream: str) -> list[tuple[int, int]]:
    return [(head.epoch, head.version) for head in record.all_heads if head.stream == stream]


def _copied(record: NodeRecord, stream: str) -> list[tuple[int, int]]:
    """Return the version of the partial copy of a node that has no version, if it joins by blocks."""
    return [(head.epoch, head.version) for head in record.slot_heads if head.stream == stream]


def _needs(record: NodeRecord, own: NodeRecord, patch: PatchState) -> bool:
    """Whether a peer probably downloads this patch too. New hosts and hosts with a version use different chains."""
    theirs, ours = _versions(record, patch.stream), _versions(own, patch.stream)
    copied = [] if theirs else _copied(record, patch.stream)
    if copied and not (patch.source and (copied < [patch.version] or copied == _copied(own, patch.stream))):
        return False  # it copies blocks instead of the snapshot and the patches up to its version
    return downloads(record, patch.stream) and bool(theirs) == bool(ours) and theirs < [patch.version]


def _rank(peer: PeerState, download: _Download, origin: Origin) -> int:
    """Return 0 for a joiner, 2 for an origin and 1 for other peers. A remote origin's neighbors count as others."""
    if peer.node in origin.nodes:
        return 2
    return 0 if peer.node in download.joiners and peer.site not in origin.sites else 1


def _share_of(member: bytes, members: list[bytes], patch: PatchState, columns: int = _COLUMNS) -> int:
    count = max((patch.expected() or patch.named).bit_length(), len(patch.meta))
    own = _columns(member, tuple(members), columns) * (count // columns + 2)
    return int.from_bytes(own, "little") >> patch.attempt[0] % columns


@lru_cache(maxsize=64)
def _columns(member: bytes, members: tuple[bytes, ...], columns: int) -> bytes:
    """Return the bitmap of a host's or a site's columns. A member that joins or leaves moves only its own columns."""
    owners = (max((digest(each + bytes([column])), each) for each in members)[1] for column in range(columns))
    return bits_of(column for column, owner in enumerate(owners) if owner == member).to_bytes(columns // 8, "little")
