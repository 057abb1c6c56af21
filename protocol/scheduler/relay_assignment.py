"""Assign each chunk to an owner site and, within every site, to a relay.

The publisher puts the sites and their relays (the roster) in the publish announcement, so all nodes compute the same
assignment. Smooth weighted round-robin picks each chunk's owner, the only site that downloads it from the origin's
site. Relays take the same columns of chunk indexes at every site, so each relay talks to few others.

Chunks leave the origin's site through its relays (exits), so the origin uploads each chunk once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from math import gcd, lcm
from typing import Final

from ..ids import digest
from ..wire.manifest import NodeRecord, RosterSite

MAX_SITES: Final = 128

EXIT_ROUNDS: Final = 8
"""Of so many rounds in which each of the seed's many mates brings in a chunk the exits have one off: they send to other
sites, too."""

MAX_BORDERS: Final = 8
MANY_BORDERS: Final = 16
"""And so many at one of more than LARGE_SITE members: each border passes on what it brings to many."""

HOME_BORDERS: Final = 48
"""And so many at the seed's own site, which is as fast as its members' uplinks are: each brings in its part, and gives
it to all others."""

LARGE_SITE: Final = 64

MAX_ENTRIES: Final = 1000
"""Borders in one roster: keeps the opening inside a control frame."""

FULL_WEIGHT: Final = 16
CHUNKS_PER_BORDER: Final = 28
"""A chunk is passed on only when it is whole, and each packet that is lost or dropped holds one up by a round trip."""

GOOD_SHARE: Final = 12
"""Of a patch of which borders would have fewer chunks each, fewer of them bring some in: else all leave the seed at
once, and arrive at the end."""

NO_CROWD: Final = 32
"""So many borders are asked of the seed all the same: that few share its uplink, and one that fails holds up little."""

MIN_CHUNKS: Final = 64
"""Chunks that a patch is cut into: so many for each border, so that their shares are alike, and no more, because each
chunk costs every node the same work, however small it is; and so many at least, so that it is passed on as it comes."""

MANY_CHUNKS: Final = 1280
"""More than so many are worth their work only where borders, if all there may be took part, would have fewer than
LEAST_SHARE each."""

LEAST_SHARE: Final = 8

MAX_PERIOD: Final = 4096
"""Chunks after which the dealing repeats, at most, whatever weights a roster has."""


def most_borders(sites: int, members: int, *, home: bool = False) -> int:
    """Borders of a site of so many members at most, in a roster of so many sites; `home`: the seed is there."""
    most = HOME_BORDERS if home else MANY_BORDERS if members > LARGE_SITE else MAX_BORDERS
    return max(1, min(most, MAX_ENTRIES // max(sites, 1)))


def border_count(members: int, most: int, *, home: bool = False) -> int:
    """How many of a site's members are its borders, at most `most`.

    A power of two, so that columns divide evenly between sites; none of none. At the seed's own site, `home`, as many
    as there may be: they bring in alike only if all of them do, and each has to pass on what it brings.
    """
    count = min(members, most)
    return count if home or not count else 1 << count.bit_length() - 1


def borders_of(
    nodes: Mapping[bytes, NodeRecord], site: str, most: int = MAX_BORDERS, *, home: bool = False
) -> list[bytes]:
    """Members of a site that fetch for it, at most `most`; `home`: the seed is there, and not among the nodes.

    Dialable ones come first, then a hash decides, so that the choice seldom changes.
    """
    members = [node for node, record in nodes.items() if record.site == site]
    members.sort(key=lambda node: (not nodes[node].addresses, digest(b"border" + node)))
    return members[: border_count(len(members), most, home=home)]


def newcomers(nodes: Mapping[bytes, NodeRecord], stream: str, seed: bytes) -> frozenset[bytes]:
    """Nodes that no step of `stream` is dealt to, for they do not say that they have a version of it.

    They take the whole model first, and what they are to bring into their site would come after that. Where most have
    none, the stream itself is new, and all will soon.
    """
    found = frozenset(
        node
        for node, record in nodes.items()
        if node != seed and all(head.stream != stream for head in record.all_heads)
    )
    return found if 2 * len(found) < len(nodes) else frozenset()


def build_roster(
    nodes: Mapping[bytes, NodeRecord], seed: bytes, chunks: int | None = None, without: frozenset[bytes] = frozenset()
) -> tuple[RosterSite, ...]:
    """The roster for a version that only `seed` holds: every site with a member besides the seed and those `without`.

    `chunks` is how many the patch will have at most, as far as that is known.
    The seed's own site and sites without a dialable member own nothing (weight 0): the first reach the seed over
    their LAN, the others could not hand on what they took.
    """
    others = {node: record for node, record in nodes.items() if node != seed}
    home = nodes[seed].site if seed in nodes else ""
    settled = {node: record for node, record in others.items() if node not in without}
    members = Counter(record.site for record in settled.values())
    sites = sorted(members)[:MAX_SITES]
    enough = MANY_BORDERS
    if chunks is not None:
        enough = max(1, max(chunks // GOOD_SHARE, NO_CROWD) // max(len(sites) - (home in sites), 1))
    roster = []
    for site in sites:
        is_home = site == home
        most = most_borders(len(sites), members[site], home=is_home)
        most = most if is_home else min(most, enough)
        linked = [node for node in borders_of(others, site, most, home=is_home) if node in settled]
        borders = linked[: border_count(len(linked), most, home=is_home)]
        if not borders:  # all that are linked to the seed and to each other are newcomers
            borders = borders_of(settled, site, most, home=is_home)
        dialable = any(others[node].addresses for node in borders)
        roster.append(RosterSite(site, FULL_WEIGHT if dialable and not is_home else 0, tuple(borders)))
    return tuple(roster)


def chunks_for(borders: Iterable[int]) -> int:
    """Chunks that a patch should have, given how many borders each site of its roster has.

    Those beside the seed that are more than elsewhere count for nothing: they have few each, which is less than ideal,
    but each chunk costs every node of the fleet something.
    """
    counted = sum(min(count, MANY_BORDERS) for count in borders)
    most = max(MANY_CHUNKS, LEAST_SHARE * counted)
    return max(MIN_CHUNKS, min(CHUNKS_PER_BORDER * counted, most))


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
    """Weights over their greatest common divisor: a short period for equal ones, a bounded one for any."""
    if sum(weights) > MAX_PERIOD:
        share = MAX_PERIOD / (2 * sum(weights))
        weights = [max(1, int(weight * share)) if weight else 0 for weight in weights]
    divisor = gcd(*weights) if any(weights) else 1
    return [weight // divisor for weight in weights]


class Assignment:
    """One node's view of a roster: the chunks it imports into its site, and their sources."""

    def __init__(self, roster: tuple[RosterSite, ...], site: str, me: bytes) -> None:
        self._roster = roster
        self._order = smooth_round_robin(entry.weight for entry in roster)
        self._owners = [index for index, entry in enumerate(roster) if entry.weight]
        self._owner_sites = frozenset(roster[index].site for index in self._owners)
        self._site = next((index for index, entry in enumerate(roster) if entry.site == site), -1)
        self._exits = max((len(entry.borders) for entry in roster if len(entry.borders) <= MANY_BORDERS), default=0)
        self.site = site
        self.borders = self._in_turn(roster[self._site].borders) if self._site >= 0 else ()
        self.me = me
        self.period = max(len(self._order), 1)
        """Ordinals after which owner sites repeat."""
        self.columns = max(len(self.borders), 1)
        """Columns after which the site's borders repeat."""
        self.one_by_one = self.columns > MANY_BORDERS
        """Whether the borders of this node's site take chunks one by one, as the seed's many mates do."""
        self.run = 1 if self.one_by_one else self.period
        """Ordinals in a row that go to one border of this node's site: a column, one chunk of each owner site.

        Only the seed's own site has so many borders that it would take most of a patch until each of them has
        something to bring in: there it is one chunk.
        """

    @property
    def takes_part(self) -> bool:
        """Whether this node's site is in the roster."""
        return self._site >= 0

    @property
    def is_border(self) -> bool:
        """Whether this node brings chunks into its site."""
        return self.me in self.borders

    @property
    def column_period(self) -> int:
        """The number of chunks after which `column` repeats."""
        return self._period_among(self.columns)

    @property
    def bringer_period(self) -> int:
        """The number of chunks after which `bringer` repeats."""
        counts = {len(self._roster[index].borders) or 1 for index in self._owners}
        return lcm(self.period, *(self._period_among(count) for count in counts))

    def _period_among(self, columns: int) -> int:
        return self.period * columns if columns <= MANY_BORDERS else EXIT_ROUNDS * columns - self._exits

    def owns_any(self, site: str) -> bool:
        """Whether a site owns chunks."""
        return site in self._owner_sites

    def owner(self, ordinal: int) -> str | None:
        """The site that owns a chunk; None when no site owns any, and all take from the seed."""
        return self._roster[self._order[ordinal % len(self._order)]].site if self._order else None

    def site_rank(self, ordinal: int, departed: frozenset[str] = frozenset()) -> int:
        """0 when this node's site may take the chunk from the seed, 1 for the site that steps in next, and so on.

        A site that owns nothing because the seed is in it, or because nobody there can be dialled, comes last. Sites in
        `departed` are skipped.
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

    def departed(self, is_offline: Callable[[bytes], bool]) -> frozenset[str]:
        """Return the other owner sites whose relays are all offline."""
        others = (self._roster[index] for index in self._owners if index != self._site)
        return frozenset(entry.site for entry in others if all(is_offline(node) for node in entry.borders))

    def rank(self, ordinal: int, alive: frozenset[bytes]) -> int:
        """0 when this node brings the chunk into its site, 1 when it steps in next, and so on.

        Only borders in `alive` count: the rank of a dead one passes on at once.
        """
        before = 0
        for border in self._turn(ordinal):
            if border == self.me:
                return before
            before += border in alive
        return before

    def border(self, ordinal: int, alive: frozenset[bytes]) -> bytes | None:
        """The living border that brings the chunk into this node's site, None when all are dead."""
        return next((border for border in self._turn(ordinal) if border in alive or border == self.me), None)

    def bringer(self, ordinal: int) -> bytes | None:
        """The border that takes the chunk from the seed into its owner site; None when no site owns it."""
        if not self._order:
            return None
        borders = self._roster[self._order[ordinal % len(self._order)]].borders
        return self._of_column(borders, ordinal) if borders else None

    def exits(self, homes: Container[str]) -> tuple[bytes, ...]:
        """Borders at a site of `homes`, where the seeds are, from which this node takes what its site owns.

        The first is its own, the others step in in this order. None for a node that brings nothing in.
        """
        exits = next((entry.borders for entry in self._roster if entry.site in homes), ())
        if not exits or not self.is_border:
            return ()
        first = self.borders.index(self.me) % len(exits)
        return exits[first:] + exits[:first]

    def partner(self, ordinal: int, border: bytes) -> bytes:
        """The border of the chunk's column at the site of another one; that one itself where it is in no roster."""
        site = next((entry.borders for entry in self._roster if border in entry.borders), (border,))
        return self._of_column(site, ordinal)

    def turn(self, ordinal: int, border: bytes) -> int:
        """How many mates are asked before this node to bring a chunk into their site in place of one of them.

        For each chunk another is the first, so that they share what a slow one leaves. This node is a border itself.
        """
        mates = [mate for mate in self.borders if mate != border]
        place = ordinal // (self.run * self.columns) * self.run + ordinal % self.run  # in its column
        return (mates.index(self.me) - place) % len(mates)

    def _of_column(self, borders: tuple[bytes, ...], ordinal: int) -> bytes:
        return self._in_turn(borders)[self._column_among(len(borders), ordinal)]

    def column(self, ordinal: int) -> int:
        """Which column a chunk is in: the same borders answer for all of it."""
        return self._column_among(self.columns, ordinal)

    def _column_among(self, columns: int, ordinal: int) -> int:
        """The column of a chunk at a site with so many.

        Each of the seed's many mates has one each round. The exits have one round off in the middle of EXIT_ROUNDS.
        """
        if columns <= MANY_BORDERS:
            return ordinal // self.period % columns
        place = ordinal % (EXIT_ROUNDS * columns - self._exits)
        off = (EXIT_ROUNDS // 2 + 1) * columns - self._exits  # from here on
        return (place + self._exits if place >= off else place) % columns

    def _in_turn(self, borders: tuple[bytes, ...]) -> tuple[bytes, ...]:
        """The borders of a site in the order in which chunks are dealt to them.

        The first ones beside the seed are the exits. Where its many mates take chunks one by one they come last.
        """
        return borders[self._exits :] + borders[: self._exits] if len(borders) > MANY_BORDERS else borders

    def _turn(self, ordinal: int) -> tuple[bytes, ...]:
        """The site's borders in the order in which they answer for a chunk."""
        if not self.borders:
            return ()
        first = self.column(ordinal)
        return self.borders[first:] + self.borders[:first]
