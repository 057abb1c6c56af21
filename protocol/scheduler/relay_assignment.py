"""Assign each chunk to an owner site and, within every site, to a relay.

The publisher lists the sites and their relays in the publish announcement's `roster` field, so all nodes compute the
same assignment. Smooth weighted round-robin picks each chunk's owner, the only site that downloads it from the origin's
site. Relays take the same columns of chunk indexes at every site, so each relay talks to few others.

Chunks leave the origin's site through its relays (exits), so the origin uploads each chunk once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from math import gcd, lcm
from typing import Final

from ..ids import digest
from ..wire.manifest import TRADING_REVISION, NodeRecord, RosterSite

MAX_SITES: Final = 128

EXIT_ROUNDS: Final = 8
"""At a large origin site, the exits skip one in this many rounds of chunks, because they also upload to other sites."""

MAX_RELAYS: Final = 8
LARGE_SITE_RELAYS: Final = 16
"""The relay limit of a site with more than LARGE_SITE members, where each relay serves many hosts."""

ORIGIN_SITE_RELAYS: Final = 48
"""The relay limit of the origin's site. Its speed is the sum of its members' uplinks, since each relay takes a share
from the origin and sends it to all the others."""

LARGE_SITE: Final = 64

MAX_ENTRIES: Final = 1000
"""The most relays in one assignment, so that the announcement fits in a control frame."""

FULL_WEIGHT: Final = 16
CHUNKS_PER_RELAY: Final = 28
"""The preferred number of chunks per relay.

Many small chunks pipeline better: a chunk is forwarded only when complete, and a lost packet delays it by a round trip.
"""

GOOD_SHARE: Final = 12
"""If relays would get fewer chunks each than this, fewer relays are used. Otherwise all chunks would leave the origin
at once and arrive together at the end."""

MIN_FLEET_RELAYS: Final = 32
"""This many relays in total are allowed even for a small patch. So few can share the origin's uplink, and the failure
of one delays little."""

MIN_CHUNKS: Final = 64
"""The fewest chunks per patch, so that forwarding overlaps the download. Beyond that, a patch gets only enough chunks
to balance the relays, because each chunk costs every node the same work whatever its size."""

MANY_CHUNKS: Final = 1280
"""A patch gets more chunks than this only if its relays would otherwise have fewer than LEAST_SHARE each."""

LEAST_SHARE: Final = 8

MAX_PERIOD: Final = 4096
"""Bounds the number of chunks after which the assignment repeats, whatever the sites' weights."""


def max_relays(sites: int, members: int, *, at_origin: bool = False) -> int:
    """Return the relay limit for a site of `members` nodes, in an assignment of `sites` sites."""
    most = ORIGIN_SITE_RELAYS if at_origin else LARGE_SITE_RELAYS if members > LARGE_SITE else MAX_RELAYS
    return max(1, min(most, MAX_ENTRIES // max(sites, 1)))


def relay_count(members: int, most: int, *, at_origin: bool = False) -> int:
    """Return how many of a site's members are relays, at most `most`.

    The count is a power of two, so that columns align between sites. The origin's site uses as many as allowed, because
    its upload load is even only if all members import a share.
    """
    count = min(members, most)
    return count if at_origin or not count else 1 << count.bit_length() - 1


def relays_of(
    nodes: Mapping[bytes, NodeRecord], site: str, most: int = MAX_RELAYS, *, at_origin: bool = False
) -> list[bytes]:
    """Return the relays of a site, at most `most`. With `at_origin`, `nodes` must not include the origin.

    Dialable members come first. A hash orders the rest, so that the choice seldom changes.
    """
    members = [node for node, record in nodes.items() if record.site == site]
    members.sort(key=lambda node: (not nodes[node].addresses, digest(b"border" + node)))
    return members[: relay_count(len(members), most, at_origin=at_origin)]


def newcomers(nodes: Mapping[bytes, NodeRecord], stream: str, origin: bytes) -> frozenset[bytes]:
    """Return the nodes that advertise no version of `stream`, which should not be made relays.

    They download the whole model first, which would delay their share of a patch. If only the origin has a version,
    nobody waits for them and the result is empty.
    """
    found = frozenset(
        node
        for node, record in nodes.items()
        if node != origin and all(head.stream != stream for head in record.all_heads)
    )
    return found if nodes.keys() - found - {origin} else frozenset()


def assign_relays(
    nodes: Mapping[bytes, NodeRecord],
    origin: bytes,
    chunks: int | None = None,
    without: frozenset[bytes] = frozenset(),
    *,
    stream: str = "",
) -> tuple[RosterSite, ...]:
    """Return the sites and relays for a patch that only `origin` holds, leaving out the nodes in `without`.

    Nodes that cannot store the patch's `stream` are left out too.

    `chunks` is an upper bound on the patch's chunk count, if known. Two kinds of site own no chunks (weight 0): the
    origin's, which reaches it over the LAN, and sites without a dialable relay, which could not forward.
    """
    others = {node: record for node, record in nodes.items() if node != origin}
    at_origin = nodes[origin].site if origin in nodes else ""
    settled = {node: record for node, record in others.items() if node not in without and record.can_store(stream)}
    members = Counter(record.site for record in settled.values())
    joining = Counter(each.site for node, each in others.items() if node in without and stream not in each.seeding)
    serving = Counter(each.site for node, each in nodes.items() if node not in without)
    older = {each.site for each in settled.values() if each.revision < TRADING_REVISION}
    sites = sorted(members)[:MAX_SITES]
    enough = LARGE_SITE_RELAYS
    if chunks is not None:
        enough = max(1, max(chunks // GOOD_SHARE, MIN_FLEET_RELAYS) // max(len(sites) - (at_origin in sites), 1))
    roster = []
    for site in sites:
        is_at_origin = site == at_origin
        most = max_relays(len(sites), members[site], at_origin=is_at_origin)
        most = most if is_at_origin else min(most, enough)
        connected = [node for node in relays_of(others, site, most, at_origin=is_at_origin) if node in settled]
        relays = connected[: relay_count(len(connected), most, at_origin=is_at_origin)]
        # Hosts that joiners outnumber connect among themselves, unless they are of an earlier release.
        if not relays or (serving[site] <= joining[site] and site not in older):
            relays = relays_of(settled, site, most, at_origin=is_at_origin)
        dialable = any(others[node].addresses for node in relays)
        roster.append(RosterSite(site, FULL_WEIGHT if dialable and not is_at_origin else 0, tuple(relays)))
    return tuple(roster)


def chunks_for(relays: Iterable[int]) -> int:
    """Return the number of chunks that a patch should have, given the relay count of each site.

    The extra relays of a large origin site do not count. They get fewer chunks than is ideal, but every additional
    chunk costs all nodes CPU time.
    """
    counted = sum(min(count, LARGE_SITE_RELAYS) for count in relays)
    most = max(MANY_CHUNKS, LEAST_SHARE * counted)
    return max(MIN_CHUNKS, min(CHUNKS_PER_RELAY * counted, most))


def smooth_round_robin(weights: Iterable[int]) -> list[int]:
    """One period of smooth weighted round-robin: indices, each as often as its reduced weight, evenly spread.

    Source: the algorithm of nginx's upstream balancer. Empty when no weight is positive.
    """
    reduced = _reduced(list(weights))
    total = sum(reduced)
    credit = [0] * len(reduced)
    order: list[int] = []
    for _ in range(total):
        credit = [have + weight for have, weight in zip(credit, reduced, strict=True)]
        chosen = max(range(len(credit)), key=lambda index: (credit[index], -index))
        credit[chosen] -= total
        order.append(chosen)
    return order


def _reduced(weights: list[int]) -> list[int]:
    """Divide weights by their greatest common divisor, scaling them down first if the period would be too long."""
    if sum(weights) > MAX_PERIOD:
        share = MAX_PERIOD / (2 * sum(weights))
        weights = [max(1, int(weight * share)) if weight else 0 for weight in weights]
    divisor = gcd(*weights) if any(weights) else 1
    return [weight // divisor for weight in weights]


class Assignment:
    """One node's view of the chunk assignment: the chunks it imports into its site, and their sources."""

    def __init__(self, roster: tuple[RosterSite, ...], site: str, me: bytes) -> None:
        self._roster = roster
        self._order = smooth_round_robin(entry.weight for entry in roster)
        self._owners = [index for index, entry in enumerate(roster) if entry.weight]
        self._owner_sites = frozenset(roster[index].site for index in self._owners)
        self._site = next((index for index, entry in enumerate(roster) if entry.site == site), -1)
        self._exits = max(
            (len(entry.borders) for entry in roster if len(entry.borders) <= LARGE_SITE_RELAYS), default=0
        )
        self.site = site
        self.relays = self._in_column_order(roster[self._site].borders) if self._site >= 0 else ()
        self.me = me
        self.period = max(len(self._order), 1)
        """The number of chunks after which the owner sites repeat."""
        self.columns = max(len(self.relays), 1)
        """The number of columns at this site: one per relay."""
        self.one_by_one = self.columns > LARGE_SITE_RELAYS
        """Whether this site's relays take turns chunk by chunk, as they do at a large origin site."""
        self.run = 1 if self.one_by_one else self.period
        """The number of consecutive chunks that go to one relay: normally one full period of owner sites.

        At a large origin site it is 1, because with so many relays most of the patch would pass before each had work.
        """

    @property
    def takes_part(self) -> bool:
        """Whether the assignment includes this node's site."""
        return self._site >= 0

    @property
    def is_relay(self) -> bool:
        """Whether this node imports chunks into its site."""
        return self.me in self.relays

    @property
    def column_period(self) -> int:
        """The number of chunks after which `column` repeats."""
        return self._period_among(self.columns)

    @property
    def importer_period(self) -> int:
        """The number of chunks after which `importer` repeats."""
        counts = {len(self._roster[index].borders) or 1 for index in self._owners}
        return lcm(self.period, *(self._period_among(count) for count in counts))

    def _period_among(self, columns: int) -> int:
        return self.period * columns if columns <= LARGE_SITE_RELAYS else EXIT_ROUNDS * columns - self._exits

    def owns_any(self, site: str) -> bool:
        """Whether a site owns chunks."""
        return site in self._owner_sites

    def owner(self, ordinal: int) -> str | None:
        """Return the site that owns a chunk, or None if no site owns any and all download from the origin."""
        return self._roster[self._order[ordinal % len(self._order)]].site if self._order else None

    def site_rank(self, ordinal: int, departed: frozenset[str] = frozenset()) -> int:
        """Return 0 if this node's site may take the chunk from the origin, 1 if it takes over next, and so on.

        A site that owns no chunks ranks last. The offline sites in `departed` are skipped.
        """
        if not self._order or self._site < 0:
            return 0
        if not self._roster[self._site].weight:
            return len(self._owners) - len(departed)
        owner = self._owners.index(self._order[ordinal % len(self._order)])
        rank = (self._owners.index(self._site) - owner) % len(self._owners)
        if departed:
            before = (self._owners[owner:] + self._owners[:owner])[:rank]
            rank -= sum(self._roster[index].site in departed for index in before)
        return rank

    def offline_sites(self, is_offline: Callable[[bytes], bool]) -> frozenset[str]:
        """Return the other owner sites whose relays are all offline."""
        others = (self._roster[index] for index in self._owners if index != self._site)
        return frozenset(entry.site for entry in others if all(is_offline(node) for node in entry.borders))

    def rank(self, ordinal: int, alive: frozenset[bytes]) -> int:
        """Return 0 if this node imports the chunk into its site, 1 if it takes over next, and so on.

        Only relays in `alive` count, so a dead relay's rank passes on at once.
        """
        before = 0
        for relay in self._failover_order(ordinal):
            if relay == self.me:
                return before
            before += relay in alive
        return before

    def relay(self, ordinal: int, alive: frozenset[bytes]) -> bytes | None:
        """Return the live relay that imports the chunk into this node's site, or None if all are dead."""
        return next((relay for relay in self._failover_order(ordinal) if relay in alive or relay == self.me), None)

    def importer(self, ordinal: int) -> bytes | None:
        """Return the relay that takes the chunk from the origin into its owner site, or None if no site owns it."""
        if not self._order:
            return None
        relays = self._roster[self._order[ordinal % len(self._order)]].borders
        return self._of_column(relays, ordinal) if relays else None

    def exit_relays(self, origin_sites: Container[str]) -> tuple[bytes, ...]:
        """Return the relays at the origin's site from which this node takes the chunks that its site owns.

        They are in order of preference. The result is empty if this node is no relay.
        """
        exits = next((entry.borders for entry in self._roster if entry.site in origin_sites), ())
        if not exits or not self.is_relay:
            return ()
        first = self.relays.index(self.me) % len(exits)
        return exits[first:] + exits[:first]

    def counterpart(self, ordinal: int, relay: bytes) -> bytes:
        """Return the relay for a chunk's column at the site of `relay`, or `relay` itself if no site lists it."""
        site = next((entry.borders for entry in self._roster if relay in entry.borders), (relay,))
        return self._of_column(site, ordinal)

    def helper_rank(self, ordinal: int, relay: bytes) -> int:
        """Return how many neighbors may take over a chunk of `relay` before this node, which must be a relay too.

        The order rotates from chunk to chunk, so that the neighbors share a slow relay's work.
        """
        neighbors = [neighbor for neighbor in self.relays if neighbor != relay]
        place = (
            ordinal // (self.run * self.columns) * self.run + ordinal % self.run
        )  # the chunk's index within its column
        return (neighbors.index(self.me) - place) % len(neighbors)

    def _of_column(self, relays: tuple[bytes, ...], ordinal: int) -> bytes:
        return self._in_column_order(relays)[self._column_among(len(relays), ordinal)]

    def column(self, ordinal: int) -> int:
        """Return a chunk's column. All chunks of a column have the same relay and failover order."""
        return self._column_among(self.columns, ordinal)

    def _column_among(self, columns: int, ordinal: int) -> int:
        """Return a chunk's column at a site with this many columns.

        At a large origin site, each relay gets one chunk per round, and the exits skip the middle one of EXIT_ROUNDS.
        """
        if columns <= LARGE_SITE_RELAYS:
            return ordinal // self.period % columns
        place = ordinal % (EXIT_ROUNDS * columns - self._exits)
        off = (EXIT_ROUNDS // 2 + 1) * columns - self._exits  # the position where the exits are skipped
        return (place + self._exits if place >= off else place) % columns

    def _in_column_order(self, relays: tuple[bytes, ...]) -> tuple[bytes, ...]:
        """Return a site's relays in column order.

        The first relays listed for the origin's site are its exits. If that site is large, they get the last columns.
        """
        return relays[self._exits :] + relays[: self._exits] if len(relays) > LARGE_SITE_RELAYS else relays

    def _failover_order(self, ordinal: int) -> tuple[bytes, ...]:
        """Return this site's relays in the order in which they are responsible for a chunk."""
        if not self.relays:
            return ()
        first = self.column(ordinal)
        return self.relays[first:] + self.relays[:first]
