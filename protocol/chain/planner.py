"""Plan the patch chain that takes each followed stream to its latest version.

The oldest incomplete patch is downloaded first, then the patch still being encoded. A chain goes to the rebuild once
all its chunks are stored. If versions arrive faster than they download, the next reachable one is built first, so a
slow host skips versions instead of starving. A new host that rebuilds on demand first waits for the incremental patches
that exist by then, so that it writes its files once.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from ..gossip.state import Gossip
from ..ids import digest
from ..swarm.effects import Effect, RouteReady
from ..swarm.patch_state import PatchState, RecordedPatches
from ..swarm.peer import PeerState, offered_by
from ..wire.manifest import NodeRecord, Route, Subject, Transition
from .shortest_path import plan_route

_UNOBTAINABLE: Final = 2**50
"""Added to the cost of a patch if no connected peer offers any of its missing chunks."""

_METADATA_TICKS: Final = 5
"""Seconds for which a planned patch's metadata may lack an offer. Offers of metadata can trail those of data."""

_DETOUR_TICKS: Final = 3
"""Seconds for which a host waits for missing incremental patches. It is ten times as long if they are announced."""

_NEAR: Final = 4
"""In a chain's cost, this many bytes available at this site count as one byte from another site."""

_STEPS_WORTH: Final = 4
"""A host that prefers incremental patches downloads up to this many times as many bytes to get them."""

_AHEAD: Final = 32
"""This many patches of a long chain are downloaded at a time, which bounds the work for each chunk."""

_AWAITED_SHARE: Final = 0.5
"""A new host delays its first build only for incremental patches that total at most this share of the model."""

_AWAITED_TICKS: Final = 30
"""A new host stops delaying its first build after this many seconds without a chunk. An offer may be stale or false."""

_FIRST_STEP_SHARE: Final = 1 / 64
"""The assumed size of an incremental patch relative to its version, until the stream has had one."""


@dataclass(slots=True)
class FollowedStream:
    """The planning state of one followed stream."""

    stream: str
    held: frozenset[bytes] = frozenset()  # manifest digests that a slot or base has
    bad: set[bytes] = field(default_factory=set)  # publish IDs that failed on a verified base
    restore: set[bytes] = field(default_factory=set)  # publish IDs that were complete until the store lost a chunk
    metadata_of: frozenset[bytes] = frozenset()  # versions whose metadata is wanted outside the chain
    metadata_first: bool = False  # a local base awaits comparison: fetch only metadata
    route: tuple[Transition, ...] | None = None
    newest: bytes = b""  # the latest manifest at the last plan
    aim: bytes = b""  # the version in the chain that is built as soon as its patches are stored
    announced: tuple[bytes, ...] | None = None  # the publish IDs of the last RouteReady
    asked_room: Collection[bytes] | None = None  # the publish IDs that space was last requested for
    has_room: bool = True  # the answer to that request
    partial: bytes = b""  # the version of a copy being fetched by blocks, where the chain starts
    relayed: set[bytes] = field(default_factory=set)  # publish IDs that a seeding head downloads for its peers
    relayed_for: set[int] = field(default_factory=set)  # the connections of those peers
    is_cramped: bool = False  # no room since `held` last changed, so incremental patches are not preferred
    detour_tick: float = math.inf  # since when incremental patches are awaited
    avoids_skip: bool = False  # the chain replaces a cheaper one with a cumulative patch that nobody offers
    window: list[PatchState] = field(default_factory=list)  # what is being fetched of a long chain
    is_withheld: bool = False  # the chain is not downloaded, because a copy at this site is preferred to its snapshot
    settles: bool = False  # a new host could not join at the latest version, so an earlier one will do
    passed_over: tuple[Transition, ...] = ()  # the last patches to the latest version, while an older chain stalls
    stored: int = 0  # how many patches at the start of the chain are known to be complete
    first_build: bytes = b""  # the latest version when a new host could first have built an earlier one
    awaited_bytes: float = math.inf  # the fewest bytes missing of the patches to `first_build`
    awaited_tick: int = 0  # when that number last fell
    renewal_patches: float = 0  # the reservation is renewed once at most so many patches are left
    asked_bytes: tuple[int, int] = (0, 0)  # the sizes of the download and the version in the last request for space


class ChainPlanner:
    """Plans all followed streams. `patches` is the inventory's table; `site()` returns the local site."""

    def __init__(
        self,
        gossip: Gossip,
        peers: Mapping[int, PeerState],
        patches: Mapping[bytes, PatchState],
        emit: Callable[[Effect], None],
        site: Callable[[], str],
    ) -> None:
        self._gossip = gossip
        self._peers = peers
        self._patches = patches
        self._emit = emit
        self._site = site
        self.room: Callable[[str, int, int], bool] = lambda _stream, _size, _version: True
        """Reserves space: takes (stream, bytes to download, size of the version) and returns whether they fit. It is
        called before the first request and after each plan, and with (stream, 0, 0) to release the space."""
        self.unfinished = patches
        """A subset of `patches` that includes every patch without a record."""
        self.records: RecordedPatches | None = None
        """An index of `patches`, if their owner keeps one."""
        self.mirrored: dict[str, frozenset[bytes]] = {}
        """By stream, the publish IDs of the patches that the mirror holds completely."""
        self.seeding: set[str] = set()
        """The streams of which this trainer node wants no version, only the metadata that names its own chunks."""
        self.prefers_steps = False
        """Whether this host rebuilds on demand. Any patch but an incremental one then costs a pass over the model."""
        self.own_record: Callable[[], NodeRecord | None] = lambda: None
        """Returns this node's record, which shows its versions and engines.

        Engines get smaller deltas from incremental patches.
        """
        self.prefers_copy: dict[str, Callable[[tuple[Transition, ...]], bool]] = {}
        """By stream, a callback that decides whether to copy blocks instead of a chain that begins with a snapshot."""
        self.following: dict[str, FollowedStream] = {}
        self._ticks = 0
        self._unoffered: dict[tuple[bytes, int], int] = {}  # (publish ID, missing metadata) -> ticks without an offer
        self._unread: dict[str, list[PatchState]] = {}  # `_without_metadata` of seeded streams, until the next plan
        self._stale: dict[str, float] = {}  # stream -> since when its plan is out of date

    def hold(self, stream: str, held: frozenset[bytes], *, metadata_first: bool) -> None:
        """Set the versions of `stream` that this host holds, as manifest digests, and start following the stream."""
        following = self.following.setdefault(stream, FollowedStream(stream))
        following.is_cramped &= held == following.held
        following.settles &= not held
        if held != following.held:
            following.first_build, following.awaited_bytes = b"", math.inf
        following.held = held
        following.metadata_first = metadata_first
        self.plan(stream)

    def discard_plan(self, stream: str) -> None:
        """Forget the planned chain of a stream whose versions were deleted."""
        if old := self.following.get(stream):
            new = self.following[stream] = FollowedStream(stream, old.held, renewal_patches=math.inf)
            new.asked_room, new.asked_bytes, new.has_room = old.asked_room, old.asked_bytes, old.has_room
            self.plan(stream)

    def unfollow(self, stream: str) -> None:
        """Stop planning for a stream and release the space reserved for it."""
        self.following.pop(stream, None)
        self.mirrored.pop(stream, None)
        self.prefers_copy.pop(stream, None)
        self.room(stream, 0, 0)

    def obtainable_chain(self, stream: str, held: frozenset[bytes], target: bytes) -> tuple[Transition, ...] | None:
        """Return the cheapest chain to any version whose patches are all here or on offer, or None."""
        chain = self._chain_to(target, FollowedStream(stream, held, self.following[stream].bad))
        return chain if self._bytes_left_of(chain) < _UNOBTAINABLE else None

    def fetch_cost(self, patch: Transition) -> int | None:
        """Return the cost of a patch's missing chunks in cross-site bytes, or None if it is bad or not offered."""
        following, cost = self.following.get(patch.stream), self._cost(patch)
        return None if cost >= _UNOBTAINABLE or (following and patch.attempt in following.bad) else cost

    def follow_partial(self, stream: str, manifest: bytes) -> None:
        """Download only the patches that lead on from a partial copy of `manifest`, and build none. b"" ends this."""
        following = self.following.get(stream)
        if following is not None:
            following.partial, following.announced = manifest, None
            self.plan(stream)

    def settle(self, stream: str) -> None:
        """Let a host without a version aim for the newest version on offer, if no chain to the latest is offered."""
        if (following := self.following.get(stream)) is not None:
            following.settles = True
            self.plan(stream)

    def mark_bad(self, stream: str, attempt: bytes) -> None:
        """Exclude a patch from all chains, because it failed to apply to a verified base."""
        self.following[stream].bad.add(attempt)
        self.plan(stream)

    def restore(self, stream: str, attempts: Iterable[bytes]) -> None:
        """Fetch the lost chunks of these patches even if no chain needs them, since peers may."""
        self.following[stream].restore.update(attempts)

    def stop_restoring(self, stream: str, attempts: Iterable[bytes]) -> None:
        """Undo `restore` for these patches."""
        self.following[stream].restore.difference_update(attempts)

    def relay(self, patch: PatchState, connection: int) -> None:
        """On a seeding node, download a patch and all later incremental patches for the peer on `connection`."""
        if patch.stream in self.seeding and (following := self.following.get(patch.stream)) is not None:
            following.relayed.add(patch.attempt)
            following.relayed_for.add(connection)

    def stop_relaying(self, connection: int) -> None:
        """Stop downloading for a peer that has disconnected."""
        for following in self.following.values():
            following.relayed_for.discard(connection)
            if not following.relayed_for:
                following.relayed.clear()

    def announce_again(self, stream: str) -> None:
        """Emit RouteReady again once the chain is complete."""
        if stream in self.following:
            self.following[stream].announced = None

    def plan_soon(self, stream: str, now_s: float) -> None:
        """Plan a stream at the next `plan_due`, so that a burst of records causes only one plan."""
        if stream not in self.following or not self.following[stream].window:  # a long download is planned each second
            self._stale.setdefault(stream, now_s)

    def plan_without(self, patch: Transition) -> None:
        """Plan a stream at once if its chain has a patch that is no longer announced."""
        following = self.following.get(patch.stream)
        if following is not None and patch.attempt in _attempts(following.route or ()):
            self.plan(patch.stream)

    def due_s(self) -> float:
        """Return the time since which a plan has been pending, or infinity."""
        return min(self._stale.values()) if self._stale else math.inf

    def plan_due(self) -> bool:
        """Run the pending plans, and return whether there were any."""
        stale, self._stale = self._stale, {}
        for stream in stale:
            self.plan(stream)
        return bool(stale)

    def plan(self, stream: str) -> None:
        """Plan the patch chain of one stream."""
        self._unread.pop(stream, None)
        following = self.following.get(stream)
        target = self._gossip.head_digest(stream)
        if following is None or target is None or stream in self.seeding:
            return
        following.route, following.window = self._route(following, target), []
        route, prefers_copy = following.route, self.prefers_copy.get(stream)
        following.stored = self._count_stored(route or (), 0)
        following.is_withheld = bool(route and not route[0].source and prefers_copy and prefers_copy(route))
        self._aim_before_gap(following)
        announced = following.announced or ()
        if following.route is None or _attempts(following.route)[: len(announced)] != announced:
            following.announced = None  # the reported chain is obsolete; report it again if it returns
        following.renewal_patches = math.inf  # the remaining size may have changed
        self.check_ready(stream)

    def _route(self, following: FollowedStream, target: bytes) -> tuple[Transition, ...] | None:
        """Return the cheapest chain to the latest version, or a started one to `aim` if no more bytes of it remain."""
        following.passed_over, following.avoids_skip = (), False
        if following.partial:
            return self._chain_to(target, following)
        route = self._chain_to(target, following)
        is_stranded = following.settles and not following.held and self._bytes_left_of(route) >= _UNOBTAINABLE
        if is_stranded and (earlier := self._newest_on_offer(following.stream)):
            following.aim = earlier[-1].target
            return earlier
        is_late = target != following.newest and route is not None and self._has_begun(route)
        if route is not None:  # otherwise the manifest has arrived before its patch record
            following.newest = target
        if following.aim in {patch.target for patch in route or ()}:
            if is_late:
                following.aim = next(
                    (patch.target for patch in route or () if not self._is_here(patch.attempt)), target
                )
            return self._around_lost_skips(route, following)
        if self._is_ahead(following.aim, following.held):
            started = self._chain_to(following.aim, following)
            left = self._bytes_left_of(started)  # 0 once it is complete; the latest version then comes next
            if started and self._has_begun(started) and 0 < left <= self._bytes_left_of(route):
                if left >= _UNOBTAINABLE and not following.metadata_first:  # a base's comparison would wait for them
                    following.passed_over = tuple(each for each in (route or ())[-_AHEAD:] if each not in started)
                return started
        following.aim = target
        return self._around_lost_skips(route, following)

    def _around_lost_skips(
        self, route: tuple[Transition, ...] | None, following: FollowedStream
    ) -> tuple[Transition, ...] | None:
        """Avoid a cumulative patch that nobody offers, if the offered part of another chain reaches further."""
        if not route or following.is_cramped or not any(map(self._is_lost_skip, route)):
            return route
        stored = {patch.target for patch in route[: self._count_stored(route, 0)]}
        if following.aim in stored and self._is_ahead(following.aim, following.held):
            return route  # that is built first
        # No delta leads along a chain from an older version, so engines would reload.
        newest = {self._newest_of(following.held)} - {b""}
        known = [each for each in self._gossip.routes(following.stream) if each.source or each == route[0]]
        usable = [each for each in known if not self._is_lost_skip(each)]
        other = plan_route(newest, route[-1].target, usable, self._cost, frozenset(following.bad))
        reached = self._reached_by(other or ())
        following.avoids_skip = self._is_ahead(reached, (following.held | {self._reached_by(route)}) - {b""})
        return other if following.avoids_skip else route

    def _is_lost_skip(self, patch: Transition) -> bool:
        return patch.kind is Route.SKIP and self._bytes_left(patch) >= _UNOBTAINABLE

    def _reached_by(self, route: tuple[Transition, ...]) -> bytes:
        """Return the last version that a chain reaches before a patch that nobody offers, or b"" if it reaches none."""
        reached = b""
        for patch in route:
            if self._bytes_left(patch) >= _UNOBTAINABLE:
                break
            reached = patch.target
        return reached

    def _newest_on_offer(self, stream: str) -> tuple[Transition, ...] | None:
        """Return a whole chain to a recent version. It need not lead on to the latest, which may have a new layout."""
        offered = [each for each in self._gossip.routes(stream) if self.fetch_cost(each) is not None]
        newest = sorted(offered, key=lambda each: each.order, reverse=True)[:_AHEAD]
        return next(filter(None, (self.obtainable_chain(stream, frozenset(), each.target) for each in newest)), None)

    def _aim_before_gap(self, following: FollowedStream) -> None:
        """Build the stored part of the chain if nobody offers its next patch, as when the head node died mid-upload.

        A new host that has put off its build also aims there, so that it can build as soon as it stops waiting.
        """
        is_put_off = following.first_build and following.announced is None
        route = following.route or ()
        stored = following.stored
        if (
            0 < stored < len(route)
            and (is_put_off or self._bytes_left(route[stored]) >= _UNOBTAINABLE)
            and self._is_ahead(route[stored - 1].target, following.held)
        ):
            following.aim = route[stored - 1].target

    def _chain_to(self, target: bytes, following: FollowedStream) -> tuple[Transition, ...] | None:
        known, bad = self._gossip.routes(following.stream), frozenset(following.bad)
        held = following.held
        if following.partial:
            held, known = frozenset((following.partial,)), [each for each in known if each.source]
        elif self.prefers_steps and not following.is_cramped and (steps := self._next_step(following, target, known)):
            return steps
        cheapest = plan_route(held, target, known, self._cost, bad)
        if not cheapest or following.is_cramped:
            return cheapest
        step = Route.STEP
        if held == {cheapest[0].source} and all(each.kind is step for each in cheapest):
            return cheapest
        own, limit = self.own_record(), _STEPS_WORTH * self._bytes_left_of(cheapest) + 1
        serves = [(h.epoch, h.version) for h in own.all_heads if h.stream == following.stream] if own else []
        leaps = (each for each in cheapest if each.kind is not Route.STEP)
        skips_served = any([self._order(each.source) or (0, 0)] < serves for each in leaps)
        newest = self._newest_of(held)
        choices = []
        if (self.prefers_steps or (serves and own and own.engines)) and any(p.kind is not Route.STEP for p in cheapest):
            choices.append([each for each in known if each.kind is Route.STEP and each.source])
        if serves and (skips_served or cheapest[0].source != newest) and target in self._gossip.manifests:
            # A chain that bypasses the served version may be small, but no delta leads along it: engines would reload.
            held, limit = frozenset((newest,)), self._gossip.manifests[target].size
            choices.append([each for each in known if each.source])
        for patches in choices:
            chain = plan_route(held, target, patches, self._cost, bad)
            if (left := self._bytes_left_of(chain)) < min(limit, _UNOBTAINABLE):
                return chain
            if serves and left >= _UNOBTAINABLE and self._awaits_steps(following, cheapest):
                return None
        return cheapest

    def _next_step(self, following: FollowedStream, target: bytes, known: list[Transition]) -> tuple[Transition, ...]:
        """Return a chain of incremental patches from the only slot to `target`, if all but the last are stored."""
        step, last = Route.STEP, [each for each in known if each.target == target]
        if len(last) != 1 or len(following.held) != 1 or following.bad:
            return ()
        chain = plan_route(following.held, target, [each for each in known if each.kind is step], self._cost)
        return chain if chain and chain[0].source and self._count_stored(chain, 0) >= len(chain) - 1 else ()

    def _awaits_steps(self, following: FollowedStream, detour: tuple[Transition, ...]) -> bool:
        """Whether to wait for incremental patches instead of taking `detour`.

        After an outage, records arrive in any order.
        """
        gossip = self._gossip
        manifests = ((patch, gossip.manifests.get(patch.target)) for patch in detour)
        if following is not self.following.get(following.stream) or all(
            m and m.attempt == p.attempt for p, m in manifests
        ):
            return False  # each of its versions was published that way
        following.detour_tick = min(following.detour_tick, self._ticks)
        records = (each.digest for each in gossip.headers(following.stream) if each.subject is Subject.TRANSITION)
        patience = _DETOUR_TICKS if all(name in gossip.transitions for name in records) else 10 * _DETOUR_TICKS
        return self._ticks - following.detour_tick < patience

    def _is_ahead(self, manifest: bytes, held: frozenset[bytes]) -> bool:
        """Whether a version is newer than all that are held."""
        order = self._order(manifest)
        return order is not None and all(order > (self._order(each) or order) for each in held)

    def _newest_of(self, held: frozenset[bytes]) -> bytes:
        return max(held, key=lambda each: self._order(each) or (0, 0), default=b"")

    def _order(self, manifest: bytes) -> tuple[int, int] | None:
        known = self._gossip.manifests.get(manifest)
        return None if known is None else (known.epoch, known.version)

    def _has_begun(self, route: tuple[Transition, ...]) -> bool:
        """Whether any data chunk of a chain is stored or requested."""
        states = [self._patches[patch.attempt] for patch in route if patch.attempt in self._patches]
        return any(state.have.data or state.asked.data for state in states)

    def check_ready(self, stream: str) -> None:
        """Emit RouteReady for the stored part of the chain if it reaches `aim` and has not been reported."""
        following = self.following.get(stream)
        if following is None or following.route is None or following.metadata_first or following.partial:
            return
        if following.window:
            return  # the next plan looks
        following.stored = self._count_stored(following.route, following.stored)
        ready = following.route[: following.stored]
        if ready != following.route and following.aim not in {patch.target for patch in ready}:
            return
        attempts = _attempts(ready)
        if attempts != following.announced and not self._awaits_rest(following, following.route, len(ready)):
            following.announced = attempts
            following.renewal_patches = math.inf  # the build may need the space that its patches no longer do
            self._emit(RouteReady(stream, ready))

    def _awaits_rest(self, following: FollowedStream, route: tuple[Transition, ...], stored: int) -> bool:
        """Whether to delay the first build for more patches of the chain, which could otherwise cost a second pass.

        The awaited version is chosen once, so a fast trainer cannot prolong the wait.
        """
        if not (self.prefers_steps and following.has_room and stored < len(route)):
            return False
        own = self.own_record()
        if route[0].source and (own is None or any(head.stream == following.stream for head in own.all_heads)):
            return False
        following.first_build = following.first_build or route[-1].target
        manifest = self._gossip.manifests.get(following.first_build)
        if manifest is None:
            return False
        rest = tuple(patch for patch in route[stored:] if patch.order <= (manifest.epoch, manifest.version))
        if (left := self._bytes_left_of(rest)) < following.awaited_bytes:
            following.awaited_bytes, following.awaited_tick = float(left), self._ticks
        is_arriving = self._ticks - following.awaited_tick < _AWAITED_TICKS
        return bool(rest) and is_arriving and left <= _AWAITED_SHARE * manifest.size

    def _count_stored(self, route: tuple[Transition, ...], count: int) -> int:
        """Return how many patches at the start of a chain are complete, given that `count` are."""
        while count < len(route) and self._is_here(route[count].attempt):
            count += 1
        return count

    def _is_here(self, attempt: bytes) -> bool:
        state = self._patches.get(attempt)
        return state is not None and state.complete()

    def _cost(self, transition: Transition) -> int:
        """Return the bytes still to fetch, with those available at this site discounted."""
        missing = self._bytes_left(transition)
        if not missing or missing >= _UNOBTAINABLE:
            return missing
        return missing - int(missing * self.near_share(self._patches[transition.attempt]) * (_NEAR - 1) / _NEAR)

    def near_share(self, state: PatchState) -> float:
        """Return the share of a patch's missing data chunks that peers at this site offer."""
        site = self._site()
        lacking = (state.expected() or 0) & ~state.have.data
        near = 0
        for peer in self._peers.values():
            offered = peer.offers.advertised(state.attempt)
            if offered is not None and peer.site == site and not (peer.score.is_penalized or peer.is_refusing):
                near |= offered.data & lacking
        return near.bit_count() / max(lacking.bit_count(), 1)

    def _bytes_left(self, transition: Transition) -> int:
        state = self._patches.get(transition.attempt)
        if state is None:
            return _UNOBTAINABLE
        if state.complete():
            return 0
        obtainable = transition.attempt in self.mirrored.get(transition.stream, ()) or self._is_offered(state)
        return state.missing_bytes() + (0 if obtainable else _UNOBTAINABLE)

    def _is_offered(self, state: PatchState) -> bool:
        """Whether a connected peer advertises any missing chunk of a patch, even if that offer is doubted.

        Metadata chunks count only if no data is missing. Versions share them, so a peer that has deleted a patch's data
        may still offer them.
        """
        if self._is_metadata_overdue(state):
            return False
        missing = (state.expected() or 0) & ~state.have.data
        blobs = 0 if missing else state.missing_meta()
        return any(
            offered.data & missing or offered.meta & blobs
            for offered in (peer.promised(state.attempt) for peer in self._peers.values() if not peer.is_refusing)
            if offered is not None
        )

    def tick(self) -> None:
        """Note the planned and seeded patches whose metadata no peer offers. Call it once a second.

        Without its index, a patch's chunks cannot be requested, so a stale offer of them would never be withdrawn.
        """
        self._ticks += 1
        for following in self.following.values():
            route = None if following.avoids_skip else following.route
            if route is not None and all(each.kind is Route.STEP for each in route):
                following.detour_tick = math.inf
        watched = {patch.attempt for each in self.following.values() for patch in (each.route or ())[each.stored :]}
        watched.update(state.attempt for states in self._unread.values() for state in states)
        watched.update(attempt for attempt, _ in self._unoffered)
        self._unread.clear()
        keys = [(each, self._patches[each].missing_meta()) for each in watched if self._lacks_metadata_offer(each)]
        self._unoffered = {key: self._unoffered.get(key, 0) + 1 for key in keys}

    def _is_metadata_overdue(self, state: PatchState) -> bool:
        """Whether some of a patch's metadata has lacked an offer for a while, during which none of it has arrived."""
        return (
            bool(self._unoffered) and self._unoffered.get((state.attempt, state.missing_meta()), 0) >= _METADATA_TICKS
        )

    def is_metadata_lost(self, patch: Transition, now_s: float) -> bool:
        """Whether the metadata of the latest version was destroyed with the head that signed it.

        Only a node that is connected to the new head can tell. Elsewhere, the metadata may still be on its way.
        """
        state, peers = self._patches.get(patch.attempt), self._peers.values()
        if (
            state is None
            or not self._is_metadata_overdue(state)
            or patch.attempt in self.mirrored.get(patch.stream, ())
        ):
            return False
        offers = (peer.offers.advertised(patch.attempt) for peer in peers)
        return (
            patch.target == self._gossip.head_digest(patch.stream)
            and any(peer.node == patch.parts[0].node for peer in peers)
            and all(now_s >= peer.since_s + _METADATA_TICKS for peer in peers)
            and not any(offered.meta & state.missing_meta() for offered in offers if offered is not None)
        )

    def _lacks_metadata_offer(self, attempt: bytes) -> bool:
        state = self._patches.get(attempt)
        blobs = 0 if state is None else state.missing_meta()
        for peer in self._peers.values():
            offered = peer.promised(attempt) if blobs else None
            if offered is not None:
                blobs &= ~offered.meta
        return bool(blobs)

    def _is_whole(self, attempt: bytes) -> bool:
        state = self._patches.get(attempt)
        return state is None or state.complete()

    def wanted(self) -> list[PatchState]:
        """Return the patches to fetch, most urgent first: each planned chain, then those still being encoded."""
        wanted: list[PatchState] = []
        for following in sorted(self.following.values(), key=lambda each: not each.held):  # joins come last
            if following.metadata_first:
                continue
            found = [state for state in following.window if state.attempt in self._patches and not state.complete()]
            if len(found) <= _AHEAD // 2:
                found, following.window = self._wanted_of(following, _AHEAD), []
                if not self._finds_room(following, found):
                    continue
                if len(found) >= _AHEAD and len(following.route or ()) - following.stored > _AHEAD:
                    following.window = found
            wanted += found
        return wanted

    def _wanted_of(self, following: FollowedStream, ahead: int | None = None) -> list[PatchState]:
        """Return a stream's incomplete patches.

        With `ahead`, only so many of the chain are returned, and its last, which neighbors may expect from this node.
        """
        following.stored = self._count_stored(following.route or (), following.stored)
        route = () if following.is_withheld else following.route or ()
        first = self._incomplete(route[at] for at in range(following.stored, len(route) - 1))
        wanted = [*itertools.islice(first, ahead), *self._incomplete(route[max(following.stored, len(route) - 1) :])]
        if following.restore:
            following.restore = {each for each in following.restore if not self._is_whole(each)}
            wanted += [
                self._patches[attempt] for attempt in sorted(following.restore - {patch.attempt for patch in route})
            ]
        unfinished = [
            each for each in self.unfinished.values() if each.transition is None and each.stream == following.stream
        ]
        if unfinished and following.stream not in self.seeding:
            targets = following.held.union((patch.target for patch in route), (following.partial,))
            wanted += [state for state in unfinished if not state.source or state.source in targets]
        elif following.relayed_for and following.stream in self.seeding:
            relayed = following.relayed.union(state.attempt for state in unfinished if state.source)
            following.relayed = {each for each in relayed if not self._is_whole(each)}
            wanted += sorted((self._patches[each] for each in following.relayed), key=lambda state: state.version)
        return wanted

    def _incomplete(self, patches: Iterable[Transition]) -> Iterator[PatchState]:
        states = (self._patches.get(patch.attempt) for patch in patches)
        return (state for state in states if state is not None and not state.complete())

    def _lacks_version(self, following: FollowedStream) -> bool:
        is_followed = following.stream not in self.seeding and self._gossip.head(following.stream) is not None
        return is_followed and (following.route != () or bool(following.partial))

    def _finds_room(self, following: FollowedStream, found: list[PatchState]) -> bool:
        """Whether the host has space for all of a stream's wanted patches, of which `found` are fetched next.

        A reservation covers every patch until it is complete. It is renewed after a plan, for a patch that it lacks,
        when a build may start, and once half of the patches are stored. After a refusal, one stored patch is enough.
        """
        if not (found or following.has_room) and self._lacks_version(following):
            # While a record is on its way or a copy is tried instead, the refusal stands until its sizes fit.
            is_due = following.renewal_patches >= 0
            if not (is_due and self._reserve(following, *following.asked_bytes)):
                following.renewal_patches = -1  # until the next plan
                return False
        asked = following.asked_room or ()
        left = len(found) and max(len(found), len(following.route or ()) - following.stored)
        is_new = any(state.attempt not in asked for state in found)
        if is_new or ((asked or not following.has_room) and left <= following.renewal_patches):
            wanted = self._wanted_of(following)
            following.asked_room = frozenset(state.attempt for state in wanted)
            wanted = [state for state in wanted if not self._is_encoded_here(state)]
            size = sum(self._bytes_to_come(state) for state in wanted)
            following.asked_bytes = size, max(map(self._version_bytes, wanted), default=0)
            following.has_room = self._reserve(following, *following.asked_bytes)
            following.renewal_patches = left // 2 if following.has_room else left - 1
            if not (following.has_room or following.is_cramped):
                following.is_cramped = True
                self.plan_soon(following.stream, 0.0)
        return following.has_room

    def _reserve(self, following: FollowedStream, size_bytes: int, version_bytes: int) -> bool:
        needs_no_slot = following.partial or following.stream in self.seeding
        return self.room(following.stream, size_bytes, 0 if needs_no_slot else version_bytes)

    def _is_encoded_here(self, state: PatchState) -> bool:
        own, opening = self.own_record(), None if state.transition else state.opening
        return bool(own and opening and all(part.node == digest(own.node_key) for part in opening.parts))

    def _bytes_to_come(self, state: PatchState) -> int:
        """Return the bytes still to fetch. An unfinished patch is assumed to be as large as the previous one."""
        missing = state.missing_bytes()
        if state.opening is None or state.transition is not None:
            return missing
        steps = [each for each in self._gossip.patches_to(state.stream, state.source) if each.kind is Route.STEP]
        steps = steps or [each for each in self._gossip.routes(state.stream) if each.kind is Route.STEP]
        newest = max(steps, key=lambda each: (each.epoch, each.version), default=None)
        if not state.source:
            expected = state.opening.size
        elif newest is None:
            expected = int(state.opening.size * _FIRST_STEP_SHARE)
        else:
            expected = sum(part.size for part in newest.parts)
        return missing + max(expected - state.named_bytes, 0)

    def _version_bytes(self, state: PatchState) -> int:
        """Return the size of the version that a patch leads to, or 0 if it is unknown."""
        if state.opening is not None:
            return state.opening.size
        manifest = self._gossip.manifests.get(state.transition.target) if state.transition is not None else None
        return manifest.size if manifest is not None else 0

    def wanted_metadata(self) -> list[PatchState]:
        """Return the patches of which only the metadata is wanted, for example to compare a local base.

        This includes a chain that was passed over for lack of offers. Its trainer nodes may be waiting for its index
        from this node before they offer chunks.
        """
        for stream in self.seeding - self._unread.keys():
            self._unread[stream] = self._without_metadata(stream)
        unread = [state for stream in self.seeding for state in self._unread[stream]]
        passed_over = (patch.attempt for each in self.following.values() for patch in each.passed_over)
        unread += [self._patches[attempt] for attempt in passed_over if attempt in self._patches]
        wanted = [state for state in unread if state.missing_meta() and self._patches.get(state.attempt) is state]
        for following in self.following.values():
            if following.metadata_first or following.metadata_of or following.partial:
                records = self.records or RecordedPatches(self._patches.values())
                states = dict(records.starts) if following.metadata_first else {}
                for manifest in (following.partial, *sorted(following.metadata_of)):
                    states |= records.to(manifest)
                wanted += [state for state in states.values() if state.stream == following.stream]
        return wanted

    def _without_metadata(self, stream: str) -> list[PatchState]:
        """Return the newest offered multi-part patches whose metadata a seeding node still has to fetch.

        Only the latest version counts, and those in which this node had a part, unless retention may have deleted them.
        A restored head had a part in all, and needs their metadata to relay or mirror them.
        """
        own, latest = self.own_record(), self._gossip.head_digest(stream)
        node, known = digest(own.node_key) if own else b"", self._gossip.routes(stream)
        first = max((each.order for each in known if each.kind in (Route.FULL, Route.SKIP)), default=(0, 0))
        states = [
            state
            for each in known
            if (state := self._patches.get(each.attempt)) and state.version >= first and state.missing_meta()
            if len(each.parts) > 1 and (each.target == latest or any(part.node == node for part in each.parts))
        ]
        if len(states) <= _AHEAD:
            return states
        newest, *older = sorted(states, key=lambda state: state.version, reverse=True)
        peers, mirrored = self._peers.values(), self.mirrored.get(stream, ())
        trusted = (state for state in older if state.missing_meta() & offered_by(peers, state.attempt).meta)
        in_mirror = (state for state in older if state.attempt in mirrored)
        doubtful = (state for state in older if not self._lacks_metadata_offer(state.attempt))
        chosen = itertools.islice(itertools.chain([newest], trusted, in_mirror, doubtful), _AHEAD)
        return list({state.attempt: state for state in chosen}.values())

    def unavailable(self, stream: str) -> tuple[PatchState, int] | None:
        """Return the first planned patch with chunks that neither a peer nor the mirror offers, and their count."""
        following = self.following.get(stream)
        for patch in (following.route or ()) if following else ():
            state = self._patches.get(patch.attempt)
            if state is None or patch.attempt in self.mirrored.get(stream, ()):
                continue
            data, meta = (state.expected() or 0) & ~state.have.data, state.missing_meta()
            for peer in self._peers.values():
                if (offered := peer.offers.advertised(patch.attempt)) is not None:
                    data, meta = data & ~offered.data, meta & ~offered.meta
            if data or meta:
                return state, data.bit_count() + meta.bit_count()
        return None

    def chain_bytes_left(self, stream: str) -> int | None:
        """Return the bytes still to fetch of the planned chain, or None if no chain is fully on offer."""
        following = self.following.get(stream)
        left = self._bytes_left_of(following.route and following.route[following.stored :] if following else None)
        return None if left >= _UNOBTAINABLE else left

    def _bytes_left_of(self, route: tuple[Transition, ...] | None) -> int:
        return _UNOBTAINABLE if route is None else sum(self._bytes_left(patch) for patch in route)

    def want_metadata(self, stream: str, manifests: frozenset[bytes]) -> None:
        """Fetch the metadata of the patches to these versions, even if they are not in the planned chain."""
        if stream in self.following:
            self.following[stream].metadata_of = manifests


def _attempts(route: tuple[Transition, ...]) -> tuple[bytes, ...]:
    """Return a chain's publish IDs, which identify it."""
    return tuple(patch.attempt for patch in route)
