"""Track which chunks of a patch may be requested from which peer, as bitmaps.

Same-site peers are asked at once. Across sites, only the assigned relay requests a chunk: from the origin if its site
owns the chunk, otherwise from any other holder. When a relay or owner site stalls, the next in rank takes over.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

from ..bitmap import EVERYTHING, bits_of, iterate, lowest, partition
from ..gossip.presence import downloads
from ..gossip.state import Gossip
from ..swarm.effects import Effect, Send
from ..swarm.patch_state import PatchState
from ..swarm.peer import FORWARD_WAIT_S, PeerState
from ..wire.messages import Reach, Reaches
from .plan_parts import LEAST_PATIENCE_S, ChunkTimers, Origin, Progress, RelayHealth, Takeovers
from .relay_assignment import Assignment

HORIZON: Final = 2048
"""The most chunks that one decision examines individually. Bounds its time, and keeps a claim within one frame."""

REFUSED_S: Final = 2.0
"""A chunk that the origin refused is not stolen again for this long, since another relay is already fetching it."""

BLOB_PATIENCE_S: Final = 1.5
"""Metadata blobs are small and block everything else, so they get only this long plus the longest transfer time."""

OUTSIDER_RANK: Final = 3
"""A node that is no relay waits this many extra ranks before it fetches from other sites itself."""

ASSIGNMENT_WAIT_S: Final = 2.0
"""How long requests to other sites are held back while the announcement with the chunk assignment is missing."""

CONNECT_GRACE_S: Final = 2.0
"""The time that a newly connected node gets to connect to its site's relays."""

EXIT_S: Final = 1.0
"""How long an exit may lack needed chunks without offering or sending anything before the next exit is used."""


@dataclass(slots=True)
class DownloadPlan:
    """The chunks of one patch that this node may download across sites, as bitmaps of ordinals.

    Without an assignment (a late joiner, an old patch) `late_imports.py` decides instead.
    """

    assignment: Assignment | None
    _: KW_ONLY
    origin: Origin = field(default_factory=Origin)
    health: RelayHealth = field(default_factory=RelayHealth)
    takeovers: Takeovers = field(default_factory=Takeovers)
    progress: Progress = field(default_factory=Progress)
    timers: ChunkTimers = field(default_factory=ChunkTimers)
    assigned: int = 0  # chunks for which the next four fields have been computed
    mine: int = 0  # chunks that this node imports into its site
    owned: int = 0  # chunks that this site takes from the origin
    imports: dict[bytes, int] = field(default_factory=dict)  # relay of any site -> chunks that it takes from the origin
    columns: list[int] = field(default_factory=list)  # the chunks of each of this site's relays
    redirected: int = 0  # chunks that leave their assigned path: they were stolen, or a neighbor refused them
    fetched: int = 0  # chunks that this node received from another site
    detour: int = 0  # chunks that the origin lacks or sent to a penalized peer; any node at its site may be asked
    reach: Reach = Reach.FLEET

    @property
    def active(self) -> Assignment | None:
        """The assignment, if it includes this node's site."""
        return self.assignment if self.assignment is not None and self.assignment.takes_part else None

    def assign(self, named: int, alive: frozenset[bytes], now_s: float) -> None:
        """Compute the bitmaps for newly named chunks, or for all chunks if the set of live relays has changed."""
        health = self.health
        if self.assigned and alive is health.alive and not named & ~self.assigned:
            return  # the common case
        assignment = self.active
        if assignment is None:
            return
        if not self.assigned:
            self.progress.began_s = now_s
        if alive != health.alive:
            self.takeovers.end_claims_of(health.alive - alive, now_s)
            health.alive, self.assigned, self.mine, self.owned = alive, 0, 0, 0
            self.imports.clear()
        if not self.assigned:
            self.columns = [0] * assignment.columns
        new = named & ~self.assigned
        for column, bits in partition(new, assignment.column, assignment.column_period).items():
            self.columns[column] |= bits
            if assignment.rank(bits.bit_length() - 1, alive) == 0:
                self.mine |= bits
        self.owned |= partition(new, assignment.site_rank, assignment.period).get(0, 0)
        for importer, bits in partition(new, assignment.importer, assignment.importer_period).items():
            if importer is not None:
                self.imports[importer] = self.imports.get(importer, 0) | bits
        self.assigned |= new

    def assigned_to(self, node: bytes) -> int:
        """Return the chunks that a node of this site imports."""
        relays = self.active.relays if self.active is not None else ()
        return self.columns[relays.index(node)] if node in relays and self.columns else 0

    def split_by_relay(self, assignment: Assignment, ordinals: int) -> Iterator[tuple[bytes, int]]:
        """Yield each relay of this site with its share of `ordinals`."""
        return ((relay, ordinals & column) for relay, column in zip(assignment.relays, self.columns, strict=False))

    # -- whom to ask ----------------------------------------------------------------------------------------

    def requestable_from(self, peer: PeerState, site: str) -> int:
        """Return the chunks that this node, at `site`, may request from a peer."""
        if self.active is None:
            return EVERYTHING
        origin = self.origin
        if peer.site == site:
            return self.mine if peer.node in origin.nodes else EVERYTHING
        if not origin.is_source(peer):
            return self.mine
        if origin.is_exit(peer.node) or not origin.nodes & self.health.alive:
            return self.mine & self.owned
        return self.mine & self.owned & self.detour  # the rest comes from the origin or the exit

    def prefetchable(self, node: bytes) -> int:
        """Return the chunks that this node may request from `node` before that node has them.

        From the exit, these are all that this site owns. Neighbors are asked in advance only at a large origin site,
        where everyone waits for every relay's chunks and would lose a round trip on each.
        """
        origin = self.origin
        if origin.nodes & self.health.alive and not origin.sites:
            asks_neighbors = self.assignment is not None and self.assignment.one_by_one and node not in origin.nodes
            return self.assigned_to(node) & ~(self.mine | self.redirected) if asks_neighbors else 0
        if self.assignment is not None and node in self.assignment.relays:
            return 0
        if node == origin.exit:
            return self.mine & self.owned & ~self.redirected
        return self.imports.get(node, 0) & self.mine & (~self.owned | self.redirected)

    def expected_at_relays(self, node: bytes, ordinals: int, now_s: float) -> dict[bytes, int]:
        """Return, by relay, which of the `ordinals` held by a remote `node` the relays at its site should get soon.

        Each chunk is expected for FORWARD_WAIT_S only, since its relay may never get it.
        """
        assignment = self.active
        soon: dict[bytes, int] = {}
        if assignment is None:
            return soon
        for ordinal in iterate(lowest(ordinals, HORIZON)):
            relay = assignment.counterpart(ordinal, node)
            if relay != node and now_s - self.timers.expected_since_s.setdefault(ordinal, now_s) < FORWARD_WAIT_S:
                soon[relay] = soon.get(relay, 0) | 1 << ordinal
        return soon

    def redirect(self, node: bytes, ordinal: int, other: bytes | None) -> None:
        """Record that the relay `node` will not take a chunk from the origin, and that `other` does, if known.

        The chunk is then expected from its column's relay at the site of `other`, to which the connection is warm.
        """
        self.imports[node] = self.imports.get(node, 0) & ~(1 << ordinal)
        if self.origin.is_local:
            self.redirected |= 1 << ordinal
        if other is None:
            return
        assignment = self.active
        if assignment is not None:
            other = assignment.counterpart(ordinal, other)
            if node == assignment.me:
                self.redirected |= 1 << ordinal
        self.imports[other] = self.imports.get(other, 0) | 1 << ordinal

    def note_refusal(self, ordinal: int, now_s: float, *, is_sent_out: bool) -> None:
        """Record that the exit has rejected a chunk. If it `is_sent_out` to another node, a theft of it is undone.

        Otherwise this node would ask until the exit gives in, and get the chunk from both.
        """
        self.timers.refused_until_s[ordinal] = now_s + REFUSED_S
        if is_sent_out and self.active is not None and self.active.site_rank(ordinal) > 0:
            self.owned &= ~(1 << ordinal)

    def stolen(self, ordinals: int, thief: bytes) -> Iterator[int]:
        """Redirect and yield those chunks claimed by a remote relay that this node was to take from the origin."""
        assignment = self.active
        if assignment is None:
            return
        for ordinal in iterate(ordinals & self.assigned & self.mine & self.owned & ~self.redirected):
            if assignment.importer(ordinal) == assignment.me:
                self.redirect(assignment.me, ordinal, thief)
                yield ordinal

    # -- progress -------------------------------------------------------------------------------------------

    def note_offer(self, node: bytes, site: str, new: int, now_s: float) -> None:
        """Record the chunks that a peer offers as progress. Each counts once per peer, even across connections."""
        origin, progress = self.origin, self.progress
        before = progress.counted.get(node, 0)
        new &= ~before
        if not new:
            return
        progress.counted[node] = before | new
        if node == origin.exit:
            origin.exit_progress_s = now_s
        assignment = self.active
        if assignment is None or node in origin.nodes or site in origin.sites:
            return
        if node in assignment.relays:
            progress.note(node, now_s)
        if self.health.presumed_alive and site == assignment.site:
            for relay, share in self.split_by_relay(assignment, new):
                if share and relay in self.health.presumed_alive:
                    progress.note(relay, now_s)  # no other node would have imported these
        if assignment.owns_any(site):
            progress.note(site, now_s)

    def note_arrival(self, ordinal: int, took_s: float, now_s: float) -> None:
        """Record that a chunk arrived from another site, `took_s` after its request."""
        self.fetched |= 1 << ordinal
        self.progress.note_transfer(took_s, now_s)

    # -- claims and failover --------------------------------------------------------------------------------

    def claim(self, ordinals: int, until_s: float, by: bytes) -> None:
        """Leave chunks to the neighbor that claimed them, until `until_s`."""
        assignment = self.active
        if assignment is not None:
            self.mine &= ~self.takeovers.grant(ordinals & self.assigned, until_s, by, assignment.me)

    def claim_released(self, ordinals: int, by: bytes, now_s: float) -> None:
        """Return chunks that a neighbor had claimed to their assigned relays."""
        assignment = self.active
        if assignment is None:
            return
        for ordinal in iterate(ordinals & self.assigned):
            if self.takeovers.claimed_by.get(ordinal) != by:
                continue
            self.takeovers.end_claim(ordinal, now_s)
            if assignment.rank(ordinal, self.health.alive) == 0:
                self.mine |= 1 << ordinal

    def take_over(self, ordinals: int, now_s: float) -> None:
        """Make this node the importer of chunks assigned to other relays of its site. The caller sends the claim."""
        self.mine |= ordinals
        self.takeovers.take(ordinals, now_s)

    def release(self, ordinal: int) -> bool:
        """Give up a chunk that was taken over from another relay. Returns False if it was not."""
        bit = 1 << ordinal
        if not self.takeovers.taken & bit:
            return False
        self.takeovers.taken &= ~bit
        self.mine &= ~bit
        return True

    def take_over_stalled(
        self,
        missing: int,
        offered: int,
        now_s: float,
        penalized: frozenset[bytes] = frozenset(),
        *,
        wait_s: float | None = None,
    ) -> Iterator[int]:
        """Take over and yield the chunks whose higher-ranked relays have stalled. The caller sends the claim.

        `missing` are neither stored nor requested, and `offered` are available at remote sites other than the
        origin's. `penalized` relays are not waited for; others get `wait_s` per rank, by default the stall timeout.
        A chunk also becomes `owned` if its owner site has stalled.
        """
        assignment, health = self.active, self.health
        if assignment is None:
            return
        wait_s = self.progress.stall_timeout_s() if wait_s is None else wait_s
        trusted = health.alive - penalized - health.unreliable
        has_relay = assignment.is_relay or not trusted.isdisjoint(assignment.relays)
        health.no_relay_since_s = math.inf if has_relay else min(health.no_relay_since_s, now_s)
        late_relays = [self._relay_late(assignment, each, trusted, wait_s, now_s) for each in range(assignment.columns)]
        late_owners = [self._owner_late(assignment, turn, wait_s, now_s) for turn in range(assignment.period)]
        if not any(late_relays) and not any(late_owners):
            return
        missing = lowest(missing & self.assigned, HORIZON) & ~(self.mine & self.owned)
        missing &= ~bits_of(ordinal for ordinal, until_s in self.takeovers.claimed_until_s.items() if until_s > now_s)
        late = sum(column for column, is_late in zip(self.columns, late_relays, strict=False) if is_late)
        taken = missing & late & ~self.mine
        for ordinal in iterate(taken):
            self._note_failure(assignment, ordinal, trusted)
        self.take_over(taken, now_s)
        unowned = missing & self.mine & ~(self.owned | offered)
        self.owned |= bits_of(ordinal for ordinal in iterate(unowned) if late_owners[ordinal % assignment.period])
        yield from iterate(taken)

    def prune(self, stored: int) -> None:
        """Drop the per-chunk records of stored chunks once there are many, so that scanning them stays cheap."""
        claims, refused = self.takeovers.claim_counts, self.timers.refused_until_s
        if len(claims) + len(refused) > 2 * HORIZON:
            for ordinal in iterate(bits_of([*claims, *refused]) & stored):
                self.takeovers.forget(ordinal)
                refused.pop(ordinal, None)

    def _relay_late(
        self, assignment: Assignment, column: int, trusted: frozenset[bytes], wait_s: float, now_s: float
    ) -> bool:
        """Whether this node may take over from the relay that imports this column."""
        ordinal = column * assignment.run
        if assignment.rank(ordinal, self.health.alive) == 0 and assignment.is_relay:
            return bool(self.takeovers.claimed_until_s)  # the column is `mine`, except for what others have claimed
        if now_s - self.health.no_relay_since_s >= min(wait_s, LEAST_PATIENCE_S):
            return True  # not at once: a short stall of this node's own link penalizes every relay
        rank = assignment.rank(ordinal, trusted) + (0 if assignment.is_relay else OUTSIDER_RANK)
        if rank == 0:
            return True  # every higher-ranked relay is penalized
        return self.progress.silent_s(assignment.relay(ordinal, trusted), now_s) >= rank * wait_s

    def _owner_late(self, assignment: Assignment, turn: int, wait_s: float, now_s: float) -> bool:
        """Whether this node's site may take over from the site that owns this position in the assignment's period."""
        rank = assignment.site_rank(turn, self.health.offline_sites)
        return assignment.site_rank(turn) > 0 and self.progress.silent_s(assignment.owner(turn), now_s) >= rank * wait_s

    def _note_failure(self, assignment: Assignment, ordinal: int, trusted: frozenset[bytes]) -> None:
        """Record who failed to import a chunk: the node that claimed it, or its relay if that has imported nothing."""
        claimer = self.takeovers.claimed_by.get(ordinal)
        relay = assignment.relay(ordinal, trusted)
        if claimer is not None:
            self.health.failed.add(claimer)
        elif relay != assignment.me and relay is not None and relay not in self.progress.last_s:
            self.health.failed.add(relay)


class DownloadPlans:
    """Two plans per patch, for its data and its metadata. `site()` returns the local site."""

    def __init__(
        self,
        gossip: Gossip,
        peers: Mapping[int, PeerState],
        node: bytes,
        site: Callable[[], str],
        emit: Callable[[Effect], None] = lambda _: None,
    ) -> None:
        self._emit = emit
        self._gossip = gossip
        self._peers = peers
        self._node = node
        self._site = site
        self.is_offline: Callable[[bytes], bool] = lambda _node: False
        """Tests whether a node is known to have stopped or crashed."""
        self._plans: dict[bytes, tuple[DownloadPlan, DownloadPlan]] = {}  # by publish ID
        self._assignment_due_s: dict[bytes, float] = {}  # publish ID -> end of the wait for its assignment

    def get(self, attempt: bytes) -> tuple[DownloadPlan, DownloadPlan] | None:
        """Return the data and metadata plans of a patch, if they exist."""
        return self._plans.get(attempt)

    def forget(self, attempt: bytes) -> None:
        """Discard a patch's plans. They are rebuilt when next needed."""
        self._plans.pop(attempt, None)

    def prune(self, is_over: Callable[[bytes], bool]) -> None:
        """Discard the state of the patches for which `is_over` is true."""
        for kept in (self._plans, self._assignment_due_s):
            for attempt in [attempt for attempt in kept if is_over(attempt)]:
                del kept[attempt]

    def alive(self) -> frozenset[bytes]:
        """Return the peers that have answered a ping. One that never does is not a working daemon."""
        return frozenset(peer.node for peer in self._peers.values() if peer.record is not None and peer.path.srtt_s)

    def update(
        self, patch: PatchState, alive: frozenset[bytes] | None, now_s: float
    ) -> tuple[DownloadPlan, DownloadPlan]:
        """Return a patch's plans, updated for newly named chunks and, if `alive` is given, for the live peers."""
        plans = self._plans.get(patch.attempt)
        if plans is None:
            plans = self._plans[patch.attempt] = (self._new(patch), self._new(patch))
            alive = self.alive() if alive is None else alive
        data, meta = plans
        if alive is None:
            living = data.health.alive
        else:
            if data.origin.exits:
                self._choose_exit(patch, data, now_s)
            if data.assignment is not None:
                data.health.offline_sites = meta.health.offline_sites = data.assignment.offline_sites(self.is_offline)
            relays = data.assignment.relays if data.assignment else ()
            data.reach = meta.reach = self._reach(patch, data.origin, now_s)
            self._tell_reach(data)
            data.health.presumed_alive = meta.health.presumed_alive = self._unreachable(
                relays, self._forwarders(patch, data.origin)
            ) | self._not_yet_connected(relays, alive, now_s)
            living = (alive & data.origin.nodes.union(relays)) | data.health.presumed_alive
        data.assign(patch.named, living, now_s)
        meta.assign(patch.named_meta, living, now_s)
        if data.reach is not Reach.FLEET:  # no other site can pass its share on
            data.owned, meta.owned = data.assigned, meta.assigned
        return plans

    def _forwarders(self, patch: PatchState, origin: Origin) -> Iterator[PeerState]:
        """Yield the peers that can pass on a patch without using the uplink of its origins."""
        for peer in self._peers.values():
            if peer.record is not None and not origin.is_source(peer) and downloads(peer.record, patch.stream):
                yield peer

    def _reach(self, patch: PatchState, origin: Origin, now_s: float) -> Reach:
        """Return how far this node's connections reach. A newly started node, which is still dialing, says FLEET."""
        if not self._is_settled(now_s):
            return Reach.FLEET
        reach, site = Reach.NOBODY, self._site()
        for peer in self._forwarders(patch, origin):
            if peer.site != site:
                return Reach.FLEET
            reach = Reach.SITE
        return reach

    def _tell_reach(self, plan: DownloadPlan) -> None:
        """Tell the peers at a remote origin's site where they may redirect this node's requests, if that changed."""
        for peer in self._peers.values():
            if peer.told_reach is not plan.reach and peer.site in plan.origin.sites and peer.speaks(2):
                peer.told_reach = plan.reach
                self._emit(Send(peer.number, Reaches(plan.reach)))

    def _is_settled(self, now_s: float) -> bool:
        return any(now_s - peer.since_s >= CONNECT_GRACE_S for peer in self._peers.values())

    def _choose_exit(self, patch: PatchState, plan: DownloadPlan, now_s: float) -> None:
        """Select the first working relay at the origin's site as the source of the chunks that this site owns."""
        peers = {peer.node: peer for peer in self._peers.values() if peer.path.srtt_s and not peer.is_doubtful}
        if plan.origin.exit in peers and self._exit_has_stalled(peers[plan.origin.exit], patch, plan, now_s):
            plan.origin.exits = tuple(node for node in plan.origin.exits if node != plan.origin.exit)
        before, plan.origin.exit = plan.origin.exit, next((node for node in plan.origin.exits if node in peers), None)
        if plan.origin.exit != before:
            plan.origin.exit_progress_s = now_s

    def _exit_has_stalled(self, peer: PeerState, patch: PatchState, plan: DownloadPlan, now_s: float) -> bool:
        """Whether an exit lacks chunks that this node needs and has offered and sent nothing for EXIT_S."""
        advertised = peer.offers.advertised(patch.attempt)
        if not patch.missing_data() & plan.mine & plan.owned & ~(advertised.data if advertised else 0):
            plan.origin.exit_progress_s = now_s
        return now_s - max(plan.origin.exit_progress_s, peer.path.moved_at_s) > EXIT_S

    def _unreachable(self, relays: Iterable[bytes], forwarders: Iterable[PeerState]) -> frozenset[bytes]:
        """Return the relays that this node cannot connect to because neither side accepts connections.

        They are presumed alive if a neighbor is connected, which forwards their chunks and notices if they fail.
        """
        if self._is_dialable(self._node):
            return frozenset()
        site = self._site()
        if not any(peer.site == site and peer.path.srtt_s for peer in forwarders):
            return frozenset()
        return frozenset(relay for relay in relays if relay != self._node and not self._is_dialable(relay))

    def _not_yet_connected(self, relays: tuple[bytes, ...], alive: frozenset[bytes], now_s: float) -> frozenset[bytes]:
        """Return the relays that a newly started node has yet to connect to. It must not bypass them meanwhile."""
        if self._node in relays or self._is_settled(now_s):
            return frozenset()
        return frozenset(relays) - alive

    def _is_dialable(self, node: bytes) -> bool:
        record = self._gossip.nodes.get(node)
        return record is None or bool(record.addresses)

    def awaits_assignment(self, patch: PatchState, now_s: float) -> bool:
        """Whether the announcement with the chunk assignment is still expected, for at most ASSIGNMENT_WAIT_S."""
        if patch.opening is not None or not self._gossip.lacks_opening(patch.stream, patch.version):
            return False
        return now_s < self._assignment_due_s.setdefault(patch.attempt, now_s + ASSIGNMENT_WAIT_S)

    def _new(self, patch: PatchState) -> DownloadPlan:
        of = patch.opening or patch.transition
        origins = frozenset(part.node for part in of.parts) if of else frozenset()
        roster = patch.opening.roster if patch.opening else ()
        # A head without a rank has only the metadata, so a site that has no other origin imports the chunks as usual.
        rankless = {of.parts[0].node} if of and of.parts[1:] and not of.parts[1].first else set()
        site, origin_sites = self._site(), self._gossip.sites_of(origins - rankless)
        assignment = Assignment(roster, site, self._node) if roster else None
        exits = assignment.exit_relays(origin_sites - {site}) if assignment is not None else ()
        return DownloadPlan(
            assignment, origin=Origin(origins, origin_sites - {site}, exits, is_local=site in origin_sites)
        )
