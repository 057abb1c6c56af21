"""Choose a node's neighbors and infer missing site labels.

Nodes that know the same members compute the same graph. A small fleet is a full mesh. In a large one, a node connects
within its site (to all members, or to the site relays and a few others), a relay also connects to its counterparts at
other sites and to the publishers, and every node has a few neighbors on a global hash ring. Relays of sites that do
not fit in a chunk assignment connect to some sites that do.

Only a stream's followers pass it on, so they also form such a graph among themselves. So do those that have a
version while half of some site is still joining, so that their patches do not depend on the joiners.

Relays, and nodes with too few peers, also connect to the routers. Hosts behind NAT may otherwise have only the head.

An unlabeled node adopts the smallest label among itself and the unlabeled peers within a few milliseconds.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from ..ids import digest, matches_stream
from ..scheduler.relay_assignment import MAX_SITES, max_relays, relays_of
from ..swarm.peer import PeerState
from ..wire.manifest import NodeRecord
from .state import Gossip

FULL_MESH: Final = 48
"""Fleets up to this size are a full mesh, and so are sites up to half of it (SMALL_SITE)."""

SMALL_SITE: Final = FULL_MESH // 2

FAR_LINKS: Final = 2
"""A node's neighbors in each direction on the ring of the whole fleet."""

FAR_SITES: Final = 8
"""A site that does not fit in the chunk assignment connects to this many sites that do."""

ROUTER_LINKS: Final = 8


Sites = Mapping[str, Mapping[bytes, NodeRecord]]
"""Nodes by site."""

NEAR_S: Final = 0.005
PREFIX: Final = "~"

_SURVEY_S: Final = 2.0
_KEEP_S: Final = 30.0
"""How long a group of serving hosts is kept. Otherwise each finished join would change their connections."""


class Topology:
    """One node's neighbors, recomputed when nodes appear, move, stop or first publish, and when streams do."""

    def __init__(self, gossip: Gossip, me: bytes) -> None:
        self._gossip = gossip
        self._me = me
        self._moves = -1
        self._publishers: set[bytes] = set()
        self._streams: dict[str, bool] = {}  # whether a patch of each is known
        self._serving: set[frozenset[bytes]] = set()  # the groups of outnumbered hosts that this node is in
        self._survey_due_s = -math.inf
        self._wanted: set[bytes] = set()
        self._routers: set[bytes] = set()

    def survey(self, now_s: float) -> None:
        """Find out whether joiners outnumber this host and the others that have a version. Call it regularly."""
        if now_s >= self._survey_due_s:
            serving = {ids for ids in _outnumbered(self._gossip) if self._me in ids}
            self._survey_due_s = now_s + (_KEEP_S if serving else _SURVEY_S)
            if serving != self._serving:
                self._serving, self._moves = serving, -1

    def wanted(self, *, is_lonely: bool = False) -> AbstractSet[bytes]:
        """Return the IDs of the nodes that this one should be connected to."""
        publishers = self._gossip.publishers()
        streams = {stream: bool(self._gossip.routes(stream)) for stream in self._gossip.streams}
        if (self._moves, self._publishers, self._streams) != (self._gossip.moves, publishers, streams):
            self._moves, self._publishers, self._streams = self._gossip.moves, publishers, streams
            nodes = self._gossip.nodes
            self._wanted = self._links(self._gossip.running())
            if len(nodes) <= FULL_MESH or (self._me in nodes and not nodes[self._me].addresses):
                # Keep dialing stopped nodes: when they return, they may be unable to dial this one.
                self._wanted |= self._links(nodes)
            routers = (node for node, each in nodes.items() if each.is_router and each.addresses and node != self._me)
            self._routers = set(heapq.nlargest(ROUTER_LINKS, routers, key=lambda node: (nodes[node].serial, node)))
            if self._routers and self._me in (running := self._gossip.running()):
                relays = hubs_of(by_site(running), nodes[self._me].site, publishers)
                self._wanted |= self._routers if self._me in relays else set()
        return self._wanted | self._routers if is_lonely else self._wanted

    def _links(self, nodes: Mapping[bytes, NodeRecord]) -> set[bytes]:
        me = self._me
        wanted = wanted_links(nodes, me, self._publishers)
        if len(nodes) <= FULL_MESH:
            return wanted
        groups = {(frozenset(ids), self._streams[stream]) for stream, ids in _followers(nodes, self._streams).items()}
        groups |= {(frozenset(nodes.keys() & (ids | self._publishers)), True) for ids in self._serving}
        for ids, has_patch in groups:
            if me not in ids or len(ids) == len(nodes):
                continue
            followers = {node: nodes[node] for node in ids}
            # Only a patch names its publisher. Until one has arrived, the head is found by its issuing key.
            heads = set() if has_patch else {node for node in ids if nodes[node].issuer_proof}
            wanted |= _sparse_links(followers, me, self._publishers | heads)
            if not any(nodes[node].addresses for node in wanted & ids):
                dialable = {node: record for node, record in followers.items() if record.addresses or node == me}
                wanted |= set(_ring(dialable, me, FAR_LINKS)) - {me}
        return wanted


def _followers(nodes: Mapping[bytes, NodeRecord], streams: Collection[str]) -> dict[str, list[bytes]]:
    """Return the nodes that follow each stream."""
    alike: defaultdict[tuple[str, ...], list[bytes]] = defaultdict(list)
    for node, record in nodes.items():
        alike[record.follow].append(node)
    found: defaultdict[str, list[bytes]] = defaultdict(list)
    for follow, ids in alike.items():
        only_names = all(each in streams for each in follow)
        for stream in follow if only_names else [each for each in streams if matches_stream(follow, each)]:
            found[stream] += ids
    return found


def _outnumbered(gossip: Gossip) -> Iterator[frozenset[bytes]]:
    """Yield each stream's hosts that have a version, if at one of their sites at least as many hosts are joining."""
    if len(nodes := gossip.running()) <= FULL_MESH:
        return
    holders: defaultdict[str, set[bytes]] = defaultdict(set)
    for node, record in nodes.items():
        for head in record.all_heads:
            holders[head.stream].add(node)
    for stream, ids in _followers(nodes, gossip.streams).items():
        serving = frozenset(holders[stream].intersection(ids))
        joining = Counter(nodes[node].site for node in set(ids) - serving if stream not in nodes[node].seeding)
        counts = Counter(nodes[node].site for node in serving) if joining else {}
        if any(count <= joining[site] for site, count in counts.items()):
            yield serving


def wanted_links(nodes: Mapping[bytes, NodeRecord], me: bytes, publishers: AbstractSet[bytes]) -> set[bytes]:
    """Return the IDs of the other nodes that `me` should be connected to."""
    others = set(nodes) - {me}
    return others if len(others) < FULL_MESH or me not in nodes else _sparse_links(nodes, me, publishers)


def _sparse_links(nodes: Mapping[bytes, NodeRecord], me: bytes, publishers: AbstractSet[bytes]) -> set[bytes]:
    sites = by_site(nodes)
    mine = sites[nodes[me].site]
    relays = hubs_of(sites, nodes[me].site, publishers)
    inside = {*relays, *_origin_site_relays(publishers, sites, nodes[me].site)}
    wanted = set(mine) if len(mine) <= SMALL_SITE else {*inside, *_chords(mine, me)}
    wanted.update(_ring(nodes, me, FAR_LINKS))
    assigned = sorted(sites)[: 2 * MAX_SITES]  # twice the limit: sites without a usable host are skipped
    takes_part = nodes[me].site in assigned
    if me in publishers:  # trainer nodes tell the head of their chunks
        wanted.update(publishers & mine.keys())
        if nodes[me].seeding:  # their head may be at another site
            wanted.update(node for node in publishers & nodes.keys() if nodes[node].issuer_proof)
    if me in inside and takes_part:
        wanted.update(publishers & nodes.keys())
    if me in relays:
        for site in assigned if takes_part else _some(assigned, nodes[me].site, FAR_SITES):
            if site != nodes[me].site:
                wanted.update(_columns(relays.index(me), len(relays), hubs_of(sites, site, publishers)))
    return wanted - {me}


def by_site(nodes: Mapping[bytes, NodeRecord]) -> Sites:
    """Nodes by site; a site without any is empty."""
    sites: defaultdict[str, dict[bytes, NodeRecord]] = defaultdict(dict)
    for node, record in nodes.items():
        sites[record.site][node] = record
    return sites


def hubs_of(sites: Sites, site: str, publishers: AbstractSet[bytes]) -> list[bytes]:
    """Return the members of a site that all others there connect to: every relay that an assignment may name.

    A publisher is left out unless it is alone, because its chunks leave through the others.
    """
    members = {node: record for node, record in sites[site].items() if node not in publishers} or sites[site]
    return relays_of(members, site, max_relays(min(len(sites), MAX_SITES), len(members)))


def _origin_site_relays(publishers: AbstractSet[bytes], sites: Sites, site: str) -> set[bytes]:
    """Return the relays that an assignment would name at a site for each publisher there."""
    found: set[bytes] = set()
    for publisher in publishers & sites[site].keys():
        others = {node: record for node, record in sites[site].items() if node != publisher}
        found.update(relays_of(others, site, max_relays(len(sites), len(others), at_origin=True), at_origin=True))
    return found


def _columns(index: int, count: int, theirs: list[bytes]) -> list[bytes]:
    """Return the relays of another site that share columns with this one. Both counts are powers of two."""
    step = min(count, len(theirs))
    return [relay for at, relay in enumerate(theirs) if at % step == index % step]


def _some(sites: Iterable[str], site: str, count: int) -> list[str]:
    """Return `count` of `sites`, chosen by a hash so that each `site` gets different ones."""
    return heapq.nsmallest(count, sites, key=lambda each: digest(f"{each}\n{site}".encode()))


def _ring(nodes: Mapping[bytes, NodeRecord], me: bytes, count: int) -> list[bytes]:
    """Return the `count` nodes after `me` and the `count` nodes before it on the hash ring."""
    return _at_distances(nodes, me, range(1, count + 1))


def _chords(nodes: Mapping[bytes, NodeRecord], me: bytes) -> list[bytes]:
    """Return the nodes 1, 2, 4, … places from `me` on the hash ring, so that any two nodes are a few hops apart.

    Source: the fingers of Chord (Stoica et al., 2001), here in both directions.
    """
    return _at_distances(nodes, me, (1 << power for power in range((len(nodes) // 2).bit_length())))


def _at_distances(nodes: Mapping[bytes, NodeRecord], me: bytes, distances: Iterable[int]) -> list[bytes]:
    order = ring_of(nodes)
    at = order.index(me)
    return [order[(at + step) % len(order)] for distance in distances for step in (distance, -distance)]


def ring_of(nodes: Iterable[bytes]) -> list[bytes]:
    """Return the nodes in ring order, which is that of a hash of their IDs."""
    return sorted(nodes, key=lambda node: (digest(b"ring" + node), node))


def label_of(node: bytes, current: str, links: Iterable[PeerState]) -> str:
    """Return the site label for an unlabeled node that uses `current` so far ("" at first)."""
    own = PREFIX + node[:5].hex()
    near = [
        peer.site
        for peer in links
        if peer.site.startswith(PREFIX) and peer.path.min_rtt_s is not None and peer.path.min_rtt_s < NEAR_S
    ]
    return min([own, *near, *([current] if current else [])])
