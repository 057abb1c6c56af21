"""Track which chunks of a patch may be requested from which peer, as bitmaps.

Same-site peers are asked at once. Across sites, only the assigned relay requests a chunk: from the origin if its site
owns the chunk, otherwise from any other holder. When a relay or owner site stalls, the next in rank takes over.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from ..bitmap import EVERYTHING, bits_of, iterate, lowest, partition
from ..gossip.state import Gossip
from ..swarm.patch_state import PatchState
from ..swarm.peer import HOPE_S, PeerState
from .relay_assignment import Assignment

HORIZON: Final = 2048
"""Chunks that one decision looks at individually. Bounds its time, and keeps a claim in one frame."""

LEAST_PATIENCE_S: Final = 3.0
FIRST_PATIENCE_S: Final = 5.0
"""A border that is alive and brings nothing for so long is stuck. One that is merely slow is helped by stealing."""

MOST_PATIENCE_S: Final = 30.0
"""Caps the estimate of the time between announcements: a peer could raise it by announcing ever more slowly."""

REFUSED_S: Final = 2.0
"""How long what a seed has refused is not stolen again: another thief has it."""

CLAIM_S: Final = 5.0
"""How long a claim keeps others off a chunk."""

MAX_CLAIMS: Final = 3
"""Claims on one chunk that are heeded: who claims and brings nothing delays it, and cannot keep it out."""

LEAST_CLAIM: Final = 0.1
"""What one counts for that is given back at once, as thieves do whom the seed turns away."""

SLOWER: Final = 2.0
"""So many times as long as any chunk took that came here, others are waited for at least."""

BLOB_PATIENCE_S: Final = 1.5
"""Blobs are small, and nothing can be opened without them: they are waited for as long as any chunk took, and this."""

OUTSIDER_RANK: Final = 3
"""Members that are no border wait this many ranks more before they fetch across sites themselves."""

ROSTER_S: Final = 2.0
"""How long chunks are not asked across sites while the roster that deals them is on its way."""

MEETING_S: Final = 2.0
"""How long a node that has just found the fleet takes to meet the borders of its site."""

EXIT_S: Final = 1.0
"""How long a border beside the seed may lack what its seed has, and say nothing, before another is asked."""


@dataclass(slots=True)
class Plan:
    """The chunks of one patch that this node may download across sites.

    `mine` are those it imports into its site, and `owned` those its site takes from the origin. Without an assignment
    (a late joiner, an old patch) there is no restriction.
    """

    dealing: Assignment | None
    seeds: frozenset[bytes]
    seed_sites: frozenset[str] = frozenset()  # other than this node's
    exits: tuple[bytes, ...] = ()  # borders beside the seed from which this node takes what its site owns, in turn
    is_home: bool = False  # whether a seed is at this site
    exit: bytes | None = None  # the one of them that does so now; None: the seeds themselves are asked
    exit_said_s: float = 0.0  # when it last said that it has more, or lacked nothing
    mine: int = 0
    owned: int = 0
    dealt: int = 0  # ordinals that the two masks above have been worked out for
    brought: dict[bytes, int] = field(default_factory=dict)  # border -> ordinals that it takes from the seed, all sites
    columns: list[int] = field(default_factory=list)  # ordinals by the border of this site that they are dealt to
    alive: frozenset[bytes] = frozenset()
    unseen: frozenset[bytes] = frozenset()  # borders of this site that it cannot reach (yet), taken to be alive
    handed: int = 0  # ordinals that come another way than dealt: the seed sent them to a thief, or a mate refused
    fetched: int = 0  # ordinals that came here from another site
    detour: int = 0  # ordinals that the seed has just sent to one that brings nothing: they may come from its site
    hoped_s: dict[int, float] = field(default_factory=dict)  # ordinal -> since when a border is to pass it on
    near_s: dict[int, float] = field(default_factory=dict)  # ordinal -> since when a slow mate offers it
    slow_s: dict[int, float] = field(default_factory=dict)  # ordinal -> since when a slow mate is to bring it
    refused: dict[int, float] = field(default_factory=dict)  # ordinal -> until when the seed, asked for it, says no
    moved_s: dict[int, float] = field(default_factory=dict)  # ordinal -> when it was last asked for elsewhere instead
    taken: int = 0  # ordinals that this node took over from other borders of its site, and claimed
    taken_s: dict[int, float] = field(default_factory=dict)  # ordinal -> when it did
    claimed: dict[int, float] = field(default_factory=dict)  # ordinal -> until when another border fetches it
    claimed_by: dict[int, bytes] = field(default_factory=dict)
    failed: set[bytes] = field(default_factory=set)  # who claimed what did not come, or has brought nothing at all
    claims: dict[int, float] = field(default_factory=dict)  # ordinal -> how often it was claimed
    progress_s: dict[object, float] = field(default_factory=dict)  # border id, or owner site -> last new chunk
    began_s: float = 0.0
    took_s: float = 0.0  # mean time from asking another site until the chunk came
    most_took_s: float = 0.0  # the longest
    came_s: float = math.inf  # when a chunk came last from another site
    patience_s: float = FIRST_PATIENCE_S  # mean time between two pieces of progress
    deviation_s: float = 0.0
    departed: frozenset[str] = frozenset()  # owner sites that went offline: nobody waits for them
    announced: dict[bytes, int] = field(default_factory=dict)  # peer -> ordinals already counted as its progress
    unreliable: set[bytes] = field(default_factory=set)  # peers that advertised a chunk and then reported it missing
    no_relay_since_s: float = math.inf  # since when this node, which is no relay, has trusted none of its site's relays

    @property
    def active(self) -> Assignment | None:
        """The dealing, where this node's site has a part in it."""
        return self.dealing if self.dealing is not None and self.dealing.takes_part else None

    def deal(self, named: int, alive: frozenset[bytes], now_s: float) -> None:
        """Work out the masks for newly named ordinals, or for all when the living borders have changed."""
        if self.dealt and alive is self.alive and not named & ~self.dealt:
            return  # nothing has changed, as most of the time
        dealing = self.active
        if dealing is None:
            return
        if not self.dealt:
            self.began_s = now_s
        if alive != self.alive:
            self._end_claims_of(self.alive - alive, now_s)
            self.alive, self.dealt, self.mine, self.owned = alive, 0, 0, 0
            self.brought.clear()
        if not self.dealt:
            self.columns = [0] * dealing.columns
        new = named & ~self.dealt
        for column, bits in partition(new, dealing.column, dealing.column_period).items():
            self.columns[column] |= bits
            if dealing.rank(bits.bit_length() - 1, alive) == 0:
                self.mine |= bits
        self.owned |= partition(new, dealing.site_rank, dealing.period).get(0, 0)
        for bringer, bits in partition(new, dealing.bringer, dealing.bringer_period).items():
            if bringer is not None:
                self.brought[bringer] = self.brought.get(bringer, 0) | bits
        self.dealt |= new

    def is_exit(self, node: bytes) -> bool:
        """Whether this node takes from that one what its site owns."""
        return node == self.exit if self.exit is not None else node in self.seeds

    def allowed(self, link: PeerState, site: str) -> int:
        """Ordinals that may be asked of a peer by this node of `site`."""
        if self.active is None:
            return EVERYTHING
        if link.site == site:
            return self.mine if link.node in self.seeds else EVERYTHING
        if not self.is_source(link):
            return self.mine
        if self.is_exit(link.node) or not self.seeds & self.alive:
            return self.mine & self.owned
        return self.mine & self.owned & self.detour  # else the seed itself is there to be asked

    def is_source(self, link: PeerState) -> bool:
        """Whether a peer is a seed, or shares a seed's links to other sites: those carry each chunk once."""
        return link.node in self.seeds or link.site in self.seed_sites

    def heard(self, node: bytes, site: str, new: int, now_s: float) -> None:
        """Record the chunks that a peer announces as progress. Each counts once per peer, even across connections."""
        before = self.announced.get(node, 0)
        new &= ~before
        if not new:
            return
        self.announced[node] = before | new
        if node == self.exit:
            self.exit_said_s = now_s
        dealing = self.active
        if dealing is None or node in self.seeds or site in self.seed_sites:
            return
        if node in dealing.borders:
            self._progressed(node, now_s)
        if self.unseen and site == dealing.site:
            for border, share in self.shares(dealing, new):
                if share and border in self.unseen:
                    self._progressed(border, now_s)  # who else would have brought it
        if dealing.owns_any(site):
            self._progressed(site, now_s)

    def _progressed(self, who: object, now_s: float) -> None:
        interval = now_s - self.progress_s.get(who, self.began_s)
        self.deviation_s += (abs(interval - self.patience_s) - self.deviation_s) / 4
        self.patience_s += (interval - self.patience_s) / 8
        self.progress_s[who] = now_s

    def to_come(self, node: bytes) -> int:
        """Ordinals that this node brings into its site and that a border of another one will have soon.

        Of the exit all that this site owns. Nothing of a mate, but for one of the seed's many: all wait for what each
        brings in, and would lose a word there and back each time.
        """
        if self.seeds & self.alive and not self.seed_sites:
            asks_mates = self.dealing is not None and self.dealing.one_by_one and node not in self.seeds
            return self.dealt_to(node) & ~(self.mine | self.handed) if asks_mates else 0
        if self.dealing is not None and node in self.dealing.borders:
            return 0
        if node == self.exit:
            return self.mine & self.owned & ~self.handed
        return self.brought.get(node, 0) & self.mine & (~self.owned | self.handed)

    def passed_on(self, node: bytes, ordinals: int, now_s: float) -> dict[bytes, int]:
        """What of `ordinals`, which a node of another site has, the borders of their columns there will soon have.

        By border; of each chunk for a moment only: that border may be none that gets it.
        """
        dealing = self.active
        soon: dict[bytes, int] = {}
        if dealing is None:
            return soon
        for ordinal in iterate(lowest(ordinals, HORIZON)):
            border = dealing.partner(ordinal, node)
            if border != node and now_s - self.hoped_s.setdefault(ordinal, now_s) < HOPE_S:
                soon[border] = soon.get(border, 0) | 1 << ordinal
        return soon

    def is_to_come(self, ordinal: int, now_s: float) -> bool:
        """Whether another border of this site has said that it brings this chunk in, so that it will soon be here."""
        return self.claimed.get(ordinal, 0.0) > now_s

    def brings_instead(self, node: bytes, ordinal: int, other: bytes | None) -> None:
        """Note that a border will not take a chunk from the seed; `other` does, if anyone is known to.

        It is to come from the border of its column at that one's site: to that one the way is warm.
        """
        self.brought[node] = self.brought.get(node, 0) & ~(1 << ordinal)
        if self.is_home:
            self.handed |= 1 << ordinal
        if other is None:
            return
        dealing = self.active
        if dealing is not None:
            other = dealing.partner(ordinal, other)
            if node == dealing.me:
                self.handed |= 1 << ordinal
        self.brought[other] = self.brought.get(other, 0) | 1 << ordinal

    def stolen(self, ordinals: int, thief: bytes) -> Iterator[int]:
        """Those of `ordinals`, claimed at another site, that were this node's to take from the seed: a thief does."""
        dealing = self.active
        if dealing is None:
            return
        for ordinal in iterate(ordinals & self.dealt & self.mine & self.owned & ~self.handed):
            if dealing.bringer(ordinal) == dealing.me:
                self.brings_instead(dealing.me, ordinal, thief)
                yield ordinal

    def came(self, ordinal: int, took_s: float, now_s: float) -> None:
        """Note that a chunk came from another site, so long after it was asked for."""
        self.fetched |= 1 << ordinal
        self.came_s = now_s
        self.took_s += (took_s - self.took_s) / 8
        self.most_took_s = max(self.most_took_s, took_s)

    def claim(self, ordinals: int, until_s: float, by: bytes) -> None:
        """Leave chunks to the one who claimed them until then.

        Of two whose claims on the same stand at the same time, the one with the lesser id has it.
        """
        dealing = self.active
        if dealing is None:
            return
        now_s = until_s - CLAIM_S
        granted = []
        for ordinal in iterate(ordinals & self.dealt):
            if self._is_spent(ordinal) or (dealing.me < by and self._own_claim_stands(ordinal, now_s)):
                continue
            self._end_claim(ordinal, now_s)
            granted.append(ordinal)
            self.claims[ordinal] = self.claims.get(ordinal, 0.0) + 1
            self.claimed[ordinal] = until_s
            self.claimed_by[ordinal] = by
        self.taken &= ~bits_of(granted)
        self.mine &= ~bits_of(granted)

    def given_back(self, ordinals: int, by: bytes, now_s: float) -> None:
        """Return what a mate had claimed to whom it was dealt."""
        dealing = self.active
        if dealing is None:
            return
        for ordinal in iterate(ordinals & self.dealt):
            if self.claimed_by.get(ordinal) != by:
                continue
            self._end_claim(ordinal, now_s)
            if dealing.rank(ordinal, self.alive) == 0:
                self.mine |= 1 << ordinal

    def _end_claim(self, ordinal: int, now_s: float) -> None:
        """End a mate's claim, if there is one: it counts only for the time that it stood."""
        unused_s = self.claimed.pop(ordinal, now_s) - now_s
        if unused_s > 0:
            self.claims[ordinal] -= min(unused_s / CLAIM_S, 1 - LEAST_CLAIM)

    def _end_claims_of(self, gone: frozenset[bytes], now_s: float) -> None:
        for ordinal, by in self.claimed_by.items():
            if by in gone:
                self._end_claim(ordinal, now_s)

    def _is_spent(self, ordinal: int) -> bool:
        """Whether one more claim on a chunk would be too many."""
        return self.claims.get(ordinal, 0.0) + 1 > MAX_CLAIMS

    def _own_claim_stands(self, ordinal: int, now_s: float) -> bool:
        return now_s < self.taken_s.get(ordinal, -math.inf) + CLAIM_S and bool(self.taken >> ordinal & 1)

    def release(self, ordinal: int) -> bool:
        """Hand back a chunk that was taken over from another border. Returns whether it was."""
        bit = 1 << ordinal
        if not self.taken & bit:
            return False
        self.taken &= ~bit
        self.mine &= ~bit
        return True

    def step_in(
        self,
        missing: int,
        offered: int,
        now_s: float,
        benched: frozenset[bytes] = frozenset(),
        *,
        wait_s: float | None = None,
    ) -> Iterator[int]:
        """Ordinals that this node takes over because those before it have brought nothing for a while.

        `missing` are not here and not asked for; `offered` are offered by peers at other sites than the seed's;
        nobody waits for those who are `benched`, for others `wait_s`, or as long as chunks have taken. Each ordinal
        yielded has become `mine`, and `owned` where the owner site has had its time too: claim it.
        """
        dealing = self.active
        if dealing is None:
            return
        wait_s = self._wait_s() if wait_s is None else wait_s
        trusted = self.alive - benched - self.unreliable
        has_relay = dealing.is_border or not trusted.isdisjoint(dealing.borders)
        self.no_relay_since_s = math.inf if has_relay else min(self.no_relay_since_s, now_s)
        late_borders = [self._border_late(dealing, each, trusted, wait_s, now_s) for each in range(dealing.columns)]
        late_owners = [self._owner_late(dealing, turn, wait_s, now_s) for turn in range(dealing.period)]
        if not any(late_borders) and not any(late_owners):
            return
        missing = lowest(missing & self.dealt, HORIZON) & ~(self.mine & self.owned)
        missing &= ~bits_of(ordinal for ordinal, until_s in self.claimed.items() if until_s > now_s)
        late = sum(column for column, is_late in zip(self.columns, late_borders, strict=False) if is_late)
        taken = missing & late & ~self.mine
        for ordinal in iterate(taken):
            self._note_failure(dealing, ordinal, trusted)
        self.take_over(taken, now_s)
        unowned = missing & self.mine & ~(self.owned | offered)
        self.owned |= bits_of(ordinal for ordinal in iterate(unowned) if late_owners[ordinal % dealing.period])
        yield from iterate(taken)

    def prune(self, stored: int) -> None:
        """Drop the per-chunk records of stored chunks once there are many, so that scanning them stays cheap."""
        if len(self.claims) + len(self.refused) > 2 * HORIZON:
            for ordinal in iterate(bits_of([*self.claims, *self.refused]) & stored):
                for table in (self.claims, self.claimed, self.refused):
                    table.pop(ordinal, None)
                self.claimed_by.pop(ordinal, None)

    def _wait_s(self) -> float:
        """How long someone is silent before the next rank steps in.

        Twice as long as any chunk took that came here; and where nothing has come to anybody, that is no sign of who is
        to blame: the chunks may be large, or the links slow.
        """
        estimate_s = min(self.patience_s + 4 * self.deviation_s, MOST_PATIENCE_S)
        wait_s = max(LEAST_PATIENCE_S, estimate_s, SLOWER * self.most_took_s)
        return wait_s if self.most_took_s or self.progress_s else 2 * wait_s

    def _border_late(
        self, dealing: Assignment, column: int, trusted: frozenset[bytes], wait_s: float, now_s: float
    ) -> bool:
        """Whether this node may step in for the border that brings this column in."""
        ordinal = column * dealing.run
        if dealing.rank(ordinal, self.alive) == 0 and dealing.is_border:
            return bool(self.claimed)  # all of it is `mine`, but for what others have claimed
        if now_s - self.no_relay_since_s >= min(wait_s, LEAST_PATIENCE_S):
            return True  # not at once: a short stall of this node's own link penalizes every relay
        rank = dealing.rank(ordinal, trusted) + (0 if dealing.is_border else OUTSIDER_RANK)
        if rank == 0:
            return True  # all those before are benched
        return self.silent_s(dealing.border(ordinal, trusted), now_s) >= rank * wait_s

    def _note_failure(self, dealing: Assignment, ordinal: int, trusted: frozenset[bytes]) -> None:
        """Remember whose chunk this node takes over: who claimed it, or the border that has brought nothing so far."""
        claimer = self.claimed_by.get(ordinal)
        border = dealing.border(ordinal, trusted)
        if claimer is not None:
            self.failed.add(claimer)
        elif border != dealing.me and border is not None and border not in self.progress_s:
            self.failed.add(border)

    def take_failed(self) -> set[bytes]:
        """Who was stepped in for since the last call: those who claimed in vain, and those who brought nothing."""
        failed, self.failed = self.failed, set()
        return failed

    def _owner_late(self, dealing: Assignment, turn: int, wait_s: float, now_s: float) -> bool:
        """Whether this node's site may step in for the site that takes these chunks from the seed."""
        rank = dealing.site_rank(turn, self.departed)
        return dealing.site_rank(turn) > 0 and self.silent_s(dealing.owner(turn), now_s) >= rank * wait_s

    def silent_s(self, who: object, now_s: float) -> float:
        """How long a border, or an owner site, has brought nothing."""
        return now_s - self.progress_s.get(who, self.began_s)

    def take_over(self, ordinals: int, now_s: float) -> None:
        """Bring these in, which were dealt to other borders of this site: claim them."""
        self.mine |= ordinals
        self.taken |= ordinals
        for ordinal in iterate(ordinals):
            self.taken_s[ordinal] = now_s
            self.claimed_by.pop(ordinal, None)  # who had it before gives it back now, and that changes nothing

    def unclaimable(self, now_s: float) -> int:
        """Ordinals that other borders of this site have claimed just now, or so often that nobody heeds one more."""
        return bits_of(ordinal for ordinal in self.claims if self._is_spent(ordinal) or self.is_to_come(ordinal, now_s))

    def dealt_to(self, node: bytes) -> int:
        """Ordinals that a node of this site brings in."""
        borders = self.active.borders if self.active is not None else ()
        return self.columns[borders.index(node)] if node in borders and self.columns else 0

    def shares(self, dealing: Assignment, ordinals: int) -> Iterator[tuple[bytes, int]]:
        """(border of this site, what of `ordinals` is dealt to it) for each."""
        return ((border, ordinals & column) for border, column in zip(dealing.borders, self.columns, strict=False))


class Plans:
    """Two plans per patch, for its data and its metadata. `site()` returns the local site."""

    def __init__(self, gossip: Gossip, links: Mapping[int, PeerState], node: bytes, site: Callable[[], str]) -> None:
        self._gossip = gossip
        self._links = links
        self._node = node
        self._site = site
        self.is_offline: Callable[[bytes], bool] = lambda _node: False
        """Tests whether a node is known to have stopped or crashed."""
        self._plans: dict[bytes, tuple[Plan, Plan]] = {}  # by attempt
        self._roster_due_s: dict[bytes, float] = {}  # attempt -> until when its roster is waited for

    def get(self, attempt: bytes) -> tuple[Plan, Plan] | None:
        """The plans of a series, if any were made."""
        return self._plans.get(attempt)

    def forget(self, attempt: bytes) -> None:
        """Make the plans anew when they are needed next: they were made without the roster."""
        self._plans.pop(attempt, None)

    def tidy(self, is_over: Callable[[bytes], bool]) -> None:
        """Let go of what belongs to attempts that are over."""
        for kept in (self._plans, self._roster_due_s):
            for attempt in [attempt for attempt in kept if is_over(attempt)]:
                del kept[attempt]

    def alive(self) -> frozenset[bytes]:
        """Peers that are connected and have answered a ping: who never does runs no daemon, whatever else it says."""
        return frozenset(link.node for link in self._links.values() if link.record is not None and link.path.srtt_s)

    def of(self, series: PatchState, alive: frozenset[bytes] | None, now_s: float) -> tuple[Plan, Plan]:
        """The plans of a series, brought up to date with what is named and, where given, with who is alive."""
        plans = self._plans.get(series.attempt)
        if plans is None:
            plans = self._plans[series.attempt] = (self._new(series), self._new(series))
            alive = self.alive() if alive is None else alive
        data, meta = plans
        if alive is None:
            living = data.alive
        else:
            if data.exits:
                self._choose_exit(series, data, now_s)
            if data.dealing is not None:
                data.departed = meta.departed = data.dealing.departed(self.is_offline)
            borders = data.dealing.borders if data.dealing else ()
            data.unseen = meta.unseen = self._unseen(borders, alive) | self._unmet(borders, alive, now_s)
            living = (alive & data.seeds.union(borders)) | data.unseen
        data.deal(series.named, living, now_s)
        meta.deal(series.named_meta, living, now_s)
        return plans

    def _choose_exit(self, series: PatchState, plan: Plan, now_s: float) -> None:
        """Have what this node's site owns come from the first border beside the seed that does its part."""
        links = {link.node: link for link in self._links.values() if link.path.srtt_s and not link.is_doubtful}
        if plan.exit in links and self._fails(links[plan.exit], series, plan, now_s):
            plan.exits = tuple(node for node in plan.exits if node != plan.exit)
        before, plan.exit = plan.exit, next((node for node in plan.exits if node in links), None)
        if plan.exit != before:
            plan.exit_said_s = now_s

    def _fails(self, link: PeerState, series: PatchState, plan: Plan, now_s: float) -> bool:
        """Whether an exit says nothing new, though it lacks what there is."""
        said = link.offers.said(series.attempt)
        if not series.missing_data() & plan.mine & plan.owned & ~(said.data if said else 0):
            plan.exit_said_s = now_s
        return now_s - max(plan.exit_said_s, link.path.moved_at_s) > EXIT_S

    def _unseen(self, borders: Iterable[bytes], alive: frozenset[bytes]) -> frozenset[bytes]:
        """Borders that this node cannot be linked to, because neither can be dialled, if a mate is there who sees both.

        What one of them brings comes from that mate, who also notices when it dies.
        """
        if self._is_dialable(self._node):
            return frozenset()
        site = self._site()
        if not any(link.site == site and link.node in alive for link in self._links.values()):
            return frozenset()
        return frozenset(border for border in borders if border != self._node and not self._is_dialable(border))

    def _unmet(self, borders: tuple[bytes, ...], alive: frozenset[bytes], now_s: float) -> frozenset[bytes]:
        """Borders that a newcomer is about to meet: it would fetch across sites what its own has already."""
        if self._node in borders or any(now_s - link.since_s >= MEETING_S for link in self._links.values()):
            return frozenset()
        return frozenset(borders) - alive

    def _is_dialable(self, node: bytes) -> bool:
        record = self._gossip.nodes.get(node)
        return record is None or bool(record.addresses)

    def awaits_roster(self, series: PatchState, now_s: float) -> bool:
        """Whether the opening that says who fetches what is still on its way; not for long."""
        if series.opening is not None or not self._gossip.lacks_opening(series.stream, series.version):
            return False
        return now_s < self._roster_due_s.setdefault(series.attempt, now_s + ROSTER_S)

    def _new(self, series: PatchState) -> Plan:
        of = series.opening or series.transition
        seeds = frozenset(part.node for part in of.parts) if of else frozenset()
        roster = series.opening.roster if series.opening else ()
        site, homes = self._site(), self._gossip.sites_of(seeds)
        dealing = Assignment(roster, site, self._node) if roster else None
        exits = dealing.exits(homes - {site}) if dealing is not None else ()
        return Plan(dealing, seeds, homes - {site}, exits, is_home=site in homes)
