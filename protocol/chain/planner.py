"""Plan the patch chain that takes each followed stream to its latest version.

The oldest incomplete patch is downloaded first, then the patch still being encoded. A chain goes to the rebuild once
all its chunks are stored. If versions arrive faster than they download, the next reachable one is built first, so a
slow host skips versions instead of starving.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from ..gossip.state import Gossip
from ..swarm.effects import Effect, RouteReady
from ..swarm.patch_state import PatchState
from ..swarm.peer import PeerState
from ..wire.manifest import Route, Transition
from .shortest_path import plan_route

_UNOBTAINABLE: Final = 2**50
"""Added to the cost of a transition that lacks chunks of which no connected peer offers any."""

_METADATA_TICKS: Final = 5
"""Seconds for which a planned patch's metadata may lack an offer. Offers of metadata can trail those of data."""

_NEAR: Final = 4
"""So many bytes that a peer of this site offers count as one that has to cross from another."""

_FIRST_STEP_SHARE: Final = 1 / 64
"""Guess of a step's size over that of its version, before any step of the stream is known."""


@dataclass(slots=True)
class FollowedStream:
    """One stream that this node keeps up with."""

    stream: str
    held: frozenset[bytes] = frozenset()  # manifest digests that a slot or base has
    bad: set[bytes] = field(default_factory=set)  # attempts that contradicted a verified base
    restore: set[bytes] = field(default_factory=set)  # attempts that were whole here until the store lost a chunk
    lists_of: frozenset[bytes] = frozenset()  # manifests whose lists are wanted though no route goes there
    lists_first: bool = False  # a local base waits to be compared: fetch blobs only
    route: tuple[Transition, ...] | None = None
    newest: bytes = b""  # manifest that was the head at the last plan
    aim: bytes = b""  # manifest on the route that is built as soon as its legs are here
    announced: tuple[bytes, ...] | None = None  # attempts of the last RouteReady
    asked_room: tuple[bytes, ...] | None = None  # attempts that room was asked for since the last plan
    has_room: bool = True  # the answer
    partial: bytes = b""  # version of a copy that is being fetched by blocks: the route starts there


class ChainPlanner:
    """Plans all followed streams. `series` is the inventory's patch table; `site()` returns the local site."""

    def __init__(
        self,
        gossip: Gossip,
        links: Mapping[int, PeerState],
        series: Mapping[bytes, PatchState],
        emit: Callable[[Effect], None],
        site: Callable[[], str],
    ) -> None:
        self._gossip = gossip
        self._links = links
        self._series = series
        self._emit = emit
        self._site = site
        self.room: Callable[[str, int, int], bool] = lambda _stream, _size, _version: True
        """Asked before the first request, and at each plan: whether the host can keep so many bytes that are still to
        come of a stream, and then build a version of so many; (stream, 0, 0) when nothing is to come any more."""
        self.mirrored: dict[str, frozenset[bytes]] = {}
        """By stream, attempts that can be had of a mirror, every chunk of them."""
        self.seeding: set[str] = set()
        """Streams of which this trainer node wants no version, only the metadata that names its own chunks."""
        self.following: dict[str, FollowedStream] = {}
        self._unoffered: dict[bytes, int] = {}  # attempt -> ticks for which nobody offered its missing metadata
        self._stale: dict[str, float] = {}  # stream -> since when its plan is out of date

    def hold(self, stream: str, held: frozenset[bytes], *, metadata_first: bool) -> None:
        """Say which manifests of `stream` this host has the bytes of; starts following it."""
        following = self.following.setdefault(stream, FollowedStream(stream))
        following.held = held
        following.lists_first = metadata_first
        self.plan(stream)

    def discard_plan(self, stream: str) -> None:
        """Forget the planned chain of a stream whose versions were deleted."""
        if stream in self.following:
            self.following[stream] = FollowedStream(stream, self.following[stream].held)
            self.plan(stream)

    def unfollow(self, stream: str) -> None:
        """Stop planning for a stream and release the space reserved for it."""
        self.following.pop(stream, None)
        self.mirrored.pop(stream, None)
        self.room(stream, 0, 0)

    def obtainable_chain(self, stream: str, held: frozenset[bytes], target: bytes) -> tuple[Transition, ...] | None:
        """Return the cheapest chain to any version whose patches are all here or on offer, or None."""
        chain = self._way_to(target, FollowedStream(stream, held, self.following[stream].bad))
        return chain if self._bytes_left_of(chain) < _UNOBTAINABLE else None

    def follow_partial(self, stream: str, manifest: bytes) -> None:
        """Download only the patches that lead on from a partial copy of `manifest`, and build none. b"" ends this."""
        following = self.following.get(stream)
        if following is not None:
            following.partial, following.announced = manifest, None
            self.plan(stream)

    def next_for_partial(self, stream: str) -> Transition | None:
        """Return the next patch for the partial copy if it is completely stored."""
        following = self.following.get(stream)
        route = following.route if following is not None and following.partial else None
        return route[0] if route and self._is_here(route[0].attempt) else None

    def mark_bad(self, stream: str, attempt: bytes) -> None:
        """Leave a transition out of every route: a verified base contradicted it."""
        self.following[stream].bad.add(attempt)
        self.plan(stream)

    def restore(self, stream: str, attempts: Iterable[bytes]) -> None:
        """Fetch what is missing of these attempts, though no route may go over them: others count on them."""
        self.following[stream].restore.update(attempts)

    def announce_again(self, stream: str) -> None:
        """Hand the route over once more when it is complete again."""
        if stream in self.following:
            self.following[stream].announced = None

    def plan_soon(self, stream: str, now_s: float) -> None:
        """Plan at the next `plan_due`: once for all that a newcomer learns in one breath."""
        self._stale.setdefault(stream, now_s)

    def due_s(self) -> float:
        """Since when something waits to be planned; infinity when nothing does."""
        return min(self._stale.values()) if self._stale else math.inf

    def plan_due(self) -> bool:
        """Plan what waits for it. Returns whether anything did."""
        stale, self._stale = self._stale, {}
        for stream in stale:
            self.plan(stream)
        return bool(stale)

    def plan(self, stream: str) -> None:
        """Plan the route of one stream anew."""
        following = self.following.get(stream)
        target = self._gossip.head_digest(stream)
        if following is None or target is None or stream in self.seeding:
            return
        following.route = self._route(following, target)
        self._aim_before_gap(following)
        announced = following.announced or ()
        if following.route is None or _attempts(following.route)[: len(announced)] != announced:
            following.announced = None  # it was handed over for nothing, and is again when it is the plan again
        if following.asked_room:
            following.asked_room = None  # less is to come by now, or more
        self.check_ready(stream)

    def _route(self, following: FollowedStream, target: bytes) -> tuple[Transition, ...] | None:
        """The cheapest way to the newest manifest, or a started one to the aim while less is missing of that."""
        if following.partial:
            patches = [each for each in self._gossip.routes(following.stream) if each.source]
            return plan_route({following.partial}, target, patches, self._cost, frozenset(following.bad))
        route = self._way_to(target, following)
        is_late = target != following.newest and route is not None and self._has_begun(route)
        if route is not None:  # else its manifest is known before the way there
            following.newest = target
        if following.aim in {leg.target for leg in route or ()}:
            if is_late:
                following.aim = next((leg.target for leg in route or () if not self._is_here(leg.attempt)), target)
            return route
        if self._is_ahead(following.aim, following.held):
            started = self._way_to(following.aim, following)
            left = self._bytes_left_of(started)  # nothing once it was handed over: then the newest comes next
            if started and self._has_begun(started) and 0 < left <= self._bytes_left_of(route):
                return started
        following.aim = target
        return route

    def _aim_before_gap(self, following: FollowedStream) -> None:
        """Build the stored part of the chain if nobody offers its next patch, as when the head node died mid-upload."""
        route = following.route or ()
        stored = sum(1 for _ in itertools.takewhile(lambda leg: self._is_here(leg.attempt), route))
        if (
            0 < stored < len(route)
            and self._bytes_left(route[stored]) >= _UNOBTAINABLE
            and self._is_ahead(route[stored - 1].target, following.held)
        ):
            following.aim = route[stored - 1].target

    def _way_to(self, target: bytes, following: FollowedStream) -> tuple[Transition, ...] | None:
        ways = self._gossip.routes(following.stream)
        return plan_route(following.held, target, ways, self._cost, frozenset(following.bad))

    def _is_ahead(self, manifest: bytes, held: frozenset[bytes]) -> bool:
        """Whether a version that was aimed at is newer than all that are held."""
        order = self._order(manifest)
        return order is not None and all(order > (self._order(each) or order) for each in held)

    def _order(self, manifest: bytes) -> tuple[int, int] | None:
        known = self._gossip.manifests.get(manifest)
        return None if known is None else (known.epoch, known.version)

    def _has_begun(self, route: tuple[Transition, ...]) -> bool:
        """Whether anything of a route was asked for."""
        legs = [self._series[leg.attempt] for leg in route if leg.attempt in self._series]
        return any(series.have.data or series.asked.data for series in legs)

    def check_ready(self, stream: str) -> None:
        """Hand over what is complete of the route, as far as what it aims at or further, unless it was already."""
        following = self.following.get(stream)
        if following is None or following.route is None or following.lists_first or following.partial:
            return
        ready = tuple(itertools.takewhile(lambda leg: self._is_here(leg.attempt), following.route))
        if ready != following.route and following.aim not in {leg.target for leg in ready}:
            return
        attempts = _attempts(ready)
        if attempts != following.announced:
            following.announced = attempts
            self._emit(RouteReady(stream, ready))

    def _is_here(self, attempt: bytes) -> bool:
        series = self._series.get(attempt)
        return series is not None and series.complete()

    def _cost(self, transition: Transition) -> int:
        """Bytes still to fetch, those that can be had within this site at a part of it."""
        missing = self._bytes_left(transition)
        if not missing or missing >= _UNOBTAINABLE:
            return missing
        series, site = self._series[transition.attempt], self._site()
        lacking = (series.expected() or 0) & ~series.have.data
        near = 0
        for link in self._links.values():
            offered = link.offers.advertised(series.attempt)
            if offered is not None and link.site == site and not (link.score.is_penalized or link.is_refusing):
                near |= offered.data & lacking
        share = near.bit_count() / max(lacking.bit_count(), 1)
        return missing - int(missing * share * (_NEAR - 1) / _NEAR)

    def _bytes_left(self, transition: Transition) -> int:
        series = self._series.get(transition.attempt)
        if series is None:
            return _UNOBTAINABLE
        if series.complete():
            return 0
        obtainable = transition.attempt in self.mirrored.get(transition.stream, ()) or self._is_offered(series)
        return series.missing_bytes() + (0 if obtainable else _UNOBTAINABLE)

    def _is_offered(self, series: PatchState) -> bool:
        """Whether some connected peer has anything of what is still missing.

        Blobs count where only blobs are missing: versions of one layout share them, so whoever has deleted all of a
        step's chunks goes on to offer those. An offer that is doubted for a while is one still.
        """
        if self._unoffered.get(series.attempt, 0) >= _METADATA_TICKS:
            return False
        missing = (series.expected() or 0) & ~series.have.data
        blobs = 0 if missing else series.missing_meta()
        return any(
            offered.data & missing or offered.meta & blobs
            for offered in (
                link.offers.advertised(series.attempt) for link in self._links.values() if not link.is_refusing
            )
            if offered is not None
        )

    def tick(self) -> None:
        """Note the planned patches whose metadata no peer offers. Call it once a second.

        Without its index, a patch's chunks cannot be requested, so a stale offer of them would never be withdrawn.
        """
        planned = {leg.attempt for each in self.following.values() for leg in each.route or ()}
        self._unoffered = {
            attempt: self._unoffered.get(attempt, 0) + 1
            for attempt in planned.union(self._unoffered)
            if self._lacks_metadata_offer(attempt)
        }

    def _lacks_metadata_offer(self, attempt: bytes) -> bool:
        series = self._series.get(attempt)
        blobs = 0 if series is None else series.missing_meta()
        for link in self._links.values():
            offered = link.offers.advertised(attempt) if blobs else None
            if offered is not None:
                blobs &= ~offered.meta
        return bool(blobs)

    def _is_whole(self, attempt: bytes) -> bool:
        series = self._series.get(attempt)
        return series is None or series.complete()

    def wanted(self) -> list[PatchState]:
        """Series to fetch, most urgent first: the legs of each route, then what a head is still making."""
        wanted: list[PatchState] = []
        for following in sorted(self.following.values(), key=lambda each: not each.held):  # a model gives way to steps
            if following.lists_first:
                continue
            found = self._wanted_of(following)
            if self._finds_room(following, found):
                wanted += found
        return wanted

    def _wanted_of(self, following: FollowedStream) -> list[PatchState]:
        route = following.route or ()
        legs = [self._series[leg.attempt] for leg in route if leg.attempt in self._series]
        wanted = [series for series in legs if not series.complete()]
        if following.restore:
            following.restore = {each for each in following.restore if not self._is_whole(each)}
            wanted += [self._series[attempt] for attempt in sorted(following.restore - {leg.attempt for leg in route})]
        making = [
            series
            for series in self._series.values()
            if series.transition is None and series.stream == following.stream
        ]
        if making and following.stream not in self.seeding:
            targets = following.held.union((leg.target for leg in route), (following.partial,))
            wanted += [series for series in making if not series.source or series.source in targets]
        return wanted

    def _finds_room(self, following: FollowedStream, wanted: list[PatchState]) -> bool:
        """Whether the host has room for what is wanted of one stream; asked once for the same series."""
        attempts = tuple([series.attempt for series in wanted])
        if attempts != following.asked_room and (attempts or following.asked_room is not None):
            following.asked_room = attempts
            size = sum(self._bytes_to_come(series) for series in wanted)
            version_bytes = 0 if following.partial else max(map(self._version_bytes, wanted), default=0)
            following.has_room = self.room(following.stream, size, version_bytes)
        return following.has_room

    def _bytes_to_come(self, series: PatchState) -> int:
        """Bytes still to fetch. One in the making is taken to be as large as the stream's newest step."""
        missing = series.missing_bytes()
        if series.opening is None or series.transition is not None:
            return missing
        steps = [each for each in self._gossip.routes(series.stream) if each.kind is Route.STEP]
        newest = max(steps, key=lambda each: (each.epoch, each.version), default=None)
        if not series.source:
            expected = series.opening.size
        elif newest is None:
            expected = int(series.opening.size * _FIRST_STEP_SHARE)
        else:
            expected = sum(part.size for part in newest.parts)
        return missing + max(expected - series.named_bytes, 0)

    def _version_bytes(self, series: PatchState) -> int:
        """Size of the version that a series leads to, 0 while that is not known."""
        if series.opening is not None:
            return series.opening.size
        manifest = self._gossip.manifests.get(series.transition.target) if series.transition is not None else None
        return manifest.size if manifest is not None else 0

    def wanted_metadata(self) -> list[PatchState]:
        """Series of which only the blobs are wanted: to compare a local base with, or to fetch a version in blocks."""
        return [series for stream in self.seeding for series in self._unlisted_since_snapshot(stream)] + [
            series
            for following in self.following.values()
            if following.lists_first or following.lists_of or following.partial
            for series in self._series.values()
            if series.stream == following.stream
            and series.transition is not None
            and (
                series.transition.target in following.lists_of
                or series.transition.target == following.partial
                or (following.lists_first and series.transition.kind in (Route.FULL, Route.BASE))
            )
        ]

    def _unlisted_since_snapshot(self, stream: str) -> list[PatchState]:
        """Return the multi-part patches that lack metadata here, except old ones that retention may have deleted."""
        patches = [each for each in self._gossip.routes(stream) if len(each.parts) > 1 and each.attempt in self._series]
        shortcuts = (each for each in self._gossip.routes(stream) if each.kind in (Route.FULL, Route.SKIP))
        first = max(((each.epoch, each.version) for each in shortcuts), default=(0, 0))
        states = (self._series[each.attempt] for each in patches)
        return [state for state in states if state.version >= first and state.missing_meta()]

    def unavailable(self, stream: str) -> tuple[PatchState, int] | None:
        """Return the first planned patch with chunks that neither a peer nor the mirror offers, and their count."""
        following = self.following.get(stream)
        for leg in (following.route or ()) if following else ():
            series = self._series.get(leg.attempt)
            if series is None or leg.attempt in self.mirrored.get(stream, ()):
                continue
            data, meta = (series.expected() or 0) & ~series.have.data, series.missing_meta()
            for link in self._links.values():
                if (offered := link.offers.advertised(leg.attempt)) is not None:
                    data, meta = data & ~offered.data, meta & ~offered.meta
            if data or meta:
                return series, data.bit_count() + meta.bit_count()
        return None

    def way_in_bytes(self, stream: str) -> int | None:
        """Bytes still to fetch of the route, None when there is none whose every leg somebody offers."""
        following = self.following.get(stream)
        left = self._bytes_left_of(following.route if following is not None else None)
        return None if left >= _UNOBTAINABLE else left

    def _bytes_left_of(self, route: tuple[Transition, ...] | None) -> int:
        return _UNOBTAINABLE if route is None else sum(self._bytes_left(leg) for leg in route)

    def want_metadata(self, stream: str, manifests: frozenset[bytes]) -> None:
        """Fetch the lists of the transitions to these versions, whatever the route is."""
        if stream in self.following:
            self.following[stream].lists_of = manifests


def _attempts(route: tuple[Transition, ...]) -> tuple[bytes, ...]:
    """What tells one route from another."""
    return tuple(leg.attempt for leg in route)
