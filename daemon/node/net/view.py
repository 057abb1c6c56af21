"""Answer read-only queries about the swarm's state."""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Final, Protocol

from ....protocol.chain.bootstrap_chain import bootstrap_chain
from ....protocol.chain.durability import MIRROR, Holding, Recipe, find_recipe
from ....protocol.gossip.records import Records
from ....protocol.ids import short
from ....protocol.swarm.core import Swarm
from ....protocol.swarm.holdings import Holdings
from ....protocol.swarm.patch_state import PatchState
from ....protocol.swarm.peer import PeerState
from ....protocol.wire.manifest import Manifest, NodeRecord, Route, Transition
from ....protocol.wire.reports import Order
from ....storage.catalog.database import Mark

RANGES_REVISION: Final = 3
"""Nodes of this revision or a later one supply parts of blocks."""

_NAMED_SITES: Final = 5


@dataclass(frozen=True, slots=True)
class Lag:
    """How far a stream is behind."""

    versions: int
    seconds: float
    """The time since the oldest version that is not committed here was announced."""


class Plan(Protocol):
    """The part of a `FollowedStream` that code outside the swarm may read."""

    @property
    def held(self) -> frozenset[bytes]: ...  # noqa: D102
    @property
    def is_withheld(self) -> bool: ...  # noqa: D102
    @property
    def has_room(self) -> bool: ...  # noqa: D102
    @property
    def settles(self) -> bool: ...  # noqa: D102
    @property
    def restore(self) -> AbstractSet[bytes]: ...  # noqa: D102
    @property
    def relayed_for(self) -> Collection[object]: ...  # noqa: D102
    @property
    def metadata_of(self) -> frozenset[bytes]: ...  # noqa: D102


class View:
    """Read-only access to the protocol core. Call its methods on the event loop."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._planner = planner = swarm.downloader.planner
        self.node = swarm.node
        self.records: Records = swarm.gossip
        self.patches: Mapping[bytes, PatchState] = swarm.downloader.inventory.patches
        """What is stored of each patch, by publish ID."""

        # Queries that the core answers as they are.
        self.connected = swarm.connected
        self.online = swarm.presence.online
        self.is_online = swarm.presence.is_online
        self.assignable = swarm.presence.assignable
        self.block_holders = swarm.blocks.holders
        self.follows = swarm.follows
        self.has_old_followers = swarm.has_old_followers
        self.is_receiving_history = swarm.is_receiving_history
        self.strikes = swarm.scores.strikes
        self.places = swarm.downloader.inventory.places
        self.streams_of = swarm.downloader.inventory.streams_of
        self.is_named = swarm.downloader.inventory.is_named
        self.fetch_cost = planner.fetch_cost
        self.is_metadata_lost = planner.is_metadata_lost
        self.near_share = planner.near_share
        self.obtainable_chain = planner.obtainable_chain
        self.wanted_metadata = planner.wanted_metadata

        self.joins: dict[str, tuple[int, int, int]] = {}
        """The progress of each stream that is being fetched by blocks, as `fetching` returns it."""
        self.inherited: set[str] = set()
        """The streams to which a head that has just been restored has not yet begun to publish."""
        self._first_seen_s: dict[str, dict[tuple[int, int], float]] = {}  # when each version was first seen
        self._recipes: dict[str, tuple[set[bytes], Recipe | None]] = {}  # by stream: the starts, and the answer

    # -- the fleet ------------------------------------------------------------------------------------------

    @property
    def site(self) -> str:
        """The site of this node."""
        return self._swarm.downloader.site

    @property
    def own_record(self) -> NodeRecord | None:
        """The newest record of this node."""
        return self.records.nodes.get(self.node)

    def holdings(self, stream: str, nodes: Iterable[bytes] | None = None) -> Holdings:
        """Return the versions and patches on this node, its peers and the mirror. With `nodes`, it is an estimate."""
        return Holdings.of(self._swarm, stream, nodes)

    def synced_elsewhere(self, stream: str) -> Order | None:
        """Return the newest version that can be made from the mirror and the other hosts that sync their commits."""
        hosts = (node for node, record in self.records.nodes.items() if record.syncs_commits and node != self.node)
        return self.holdings(stream).only(MIRROR, *hosts).newest_order()

    def hosted_versions(self, stream: str) -> frozenset[bytes]:
        """Return the manifest digests of the versions that online hosts have reached."""
        heads = (head for record in self.online().values() for head in record.all_heads)
        return frozenset(head.manifest for head in heads if head.stream == stream)

    def needed_chain(self, stream: str) -> tuple[Transition, ...]:
        """Return a new host's patch chain, without the patches up to the last version that an online host has."""
        chain = bootstrap_chain(self.records.routes(stream), self.records.head_digest(stream) or b"")
        hosted = self.hosted_versions(stream)
        return chain[max((number for number, patch in enumerate(chain, 1) if patch.target in hosted), default=0) :]

    def share_holders(self, manifest: bytes) -> list[PeerState]:
        """Return the connected nodes that published a version. The head comes last, because it asks the others."""
        version = self.manifest(manifest)
        patches = self.records.patches_to(version.stream, manifest) if version else ()
        peers = {peer.node: peer for peer in self.connected() if peer.speaks(RANGES_REVISION)}
        parts = max((patch.parts for patch in patches), key=len, default=())
        return [peers[part.node] for part in reversed(parts) if part.node in peers]

    def mirrored(self, stream: str) -> Collection[bytes]:
        """Return the publish IDs of the patches that the mirror is known to hold."""
        return self._planner.mirrored.get(stream, ())

    def is_any_mirrored(self) -> bool:
        """Whether the mirror is known to hold a patch of any stream."""
        return any(self._planner.mirrored.values())

    def unconfirmed(self) -> str:
        """Return why a restored head may not know the latest versions yet, or ""."""
        return self._swarm.unconfirmed()

    # -- versions and stored patches ------------------------------------------------------------------------

    def manifest(self, name: bytes) -> Manifest | None:
        """Return the manifest with this digest, if it is known."""
        return self.records.manifests.get(name)

    def engine_settings(self, stream: str, manifest: bytes = b"") -> str:
        """Return a version's declared engine settings, or the latest version's if that manifest is not known."""
        gossip = self.records
        found = gossip.manifests.get(manifest) or gossip.head(stream)
        return found.engine_settings if found else ""

    def format_name(self, stream: str, manifest: bytes = b"") -> str:
        """Return the name of a version's format, or that of the latest one if that manifest is not known."""
        found = self.records.manifests.get(manifest) or self.records.head_header(stream)
        return found.format.name if found and found.format else ""

    def transition_to(self, stream: str, manifest: bytes) -> Transition | None:
        """Return a patch that leads to a version and whose metadata is stored, preferring an incremental one."""
        found = filter(self._has_metadata, self.records.patches_to(stream, manifest))
        return min(found, key=lambda each: each.kind, default=None)

    def with_metadata(self, stream: str) -> list[Transition]:
        """Return the patches of a stream whose metadata (layout, digest table, index) is all stored."""
        return list(filter(self._has_metadata, self.records.routes(stream)))

    def _has_metadata(self, patch: Transition) -> bool:
        return patch.attempt in self.patches and not self.patches[patch.attempt].missing_meta()

    def entry_patches(self, stream: str) -> list[Transition]:
        """Return a stream's patches, except the cumulative ones that this node deleted in favor of incremental ones."""
        known, patches = self.records.routes(stream), self.patches
        others = self._not_steps(stream)
        bases = {each.target for each in others if each.kind is Route.BASE}
        skips = (patches.get(each.attempt) for each in others if each.kind is Route.SKIP and each.source not in bases)
        deleted = {each.attempt for each in skips if each is not None and each.missing_meta()}
        return [each for each in known if each.attempt not in deleted]

    def complete(self, stream: str) -> list[Transition]:
        """Return the patches of a stream whose data and metadata chunks are all stored."""
        return self.complete_among(self.records.routes(stream))

    def complete_among(self, patches: Iterable[Transition]) -> list[Transition]:
        """Return those of some patches that are complete."""
        states = self.patches
        return [each for each in patches if (state := states.get(each.attempt)) and state.complete()]

    def _not_steps(self, stream: str) -> list[Transition]:
        step = Route.STEP
        return [each for each in self.records.routes(stream) if each.kind is not step or not each.source]

    def stored_recipe(self, stream: str, target: bytes, copies: Collection[bytes] = ()) -> Recipe | None:
        """Return a chain of complete patches to a version, starting from nothing or from one of the `copies`.

        The head asks at every step, so the last answer is extended while it holds and no other start has appeared.
        """

        def search(patches: list[Transition], held: Collection[bytes]) -> Recipe | None:
            return find_recipe([target], patches, {b"": Holding(held, {each.attempt for each in patches})})

        others = self.complete_among(self._not_steps(stream))
        if not copies and all(each.source for each in others):
            return None
        starts, found = {*copies, *(each.attempt for each in others)}, None
        before, last = self._recipes.get(stream, (starts, None))
        is_open = before == starts and target not in copies and all(each.target != target for each in others)
        if last and is_open and len(self.complete_among(last.chain)) == len(last.chain):
            rest = search(self.complete_among(self.records.patches_to(stream, target)), [last.target])
            found = replace(last, target=target, chain=last.chain + rest.chain) if rest and rest.start else None
        found = found or search(self.complete(stream), copies)
        self._recipes[stream] = starts, found
        return found

    def uncounted(self, stream: str) -> list[Order]:
        """Return the versions of the patches that may be stored in full, but whose index is still being read."""
        return [each.version for each in self._being_counted() if each.stream == stream]

    def _being_counted(self) -> Iterator[PatchState]:
        signed = (each for each in self.patches.values() if each.transition and not each.is_evicted)
        return (each for each in signed if each.named != each.expected() and not each.missing_meta())

    def unloaded(self) -> list[Transition]:
        """Return the patches, of followed streams or made here, whose chunk index is not completely loaded."""
        patches, node = self.patches, self.node

        def is_unloaded(patch: Transition) -> bool:
            state = patches.get(patch.attempt)
            return state.named != state.expected() if state else any(part.node == node for part in patch.parts)

        return list(filter(is_unloaded, self.records.transitions.values()))

    def knows_own_chunks(self, marks: Mapping[str, Mark], has: Callable[[bytes], bool]) -> bool:
        """Whether the records and indexes here list all that this node has committed or made. `has` tests the store.

        A damaged catalog loses records, and a trainer node gets the index of its own part from the head.
        """
        gossip = self.records
        for stream in filter(self.follows, {*gossip.streams, *marks}):
            patches, mark = gossip.routes(stream), marks.get(stream)
            committed = mark[:2] if mark and mark.epoch > gossip.deleted.get(stream, 0) else None
            if gossip.lacks_records(stream) or (committed and all(each.order < committed for each in patches)):
                return False
            first = max((each.order for each in patches if each.kind in (Route.FULL, Route.SKIP)), default=(0, 0))
            parts = (part for each in patches if each.order >= first for part in each.parts[1:] if part.count)
            if not all(has(name) for part in parts if part.node == self.node for name, _ in part.index.chunks):
                return False
        return True

    # -- downloads ------------------------------------------------------------------------------------------

    @property
    def follow(self) -> tuple[str, ...]:
        """The patterns of the followed streams."""
        return tuple(self._swarm.settings.follow)

    @property
    def duplicate_bytes(self) -> int:
        """The bytes that were downloaded more than once."""
        return self._swarm.downloader.duplicate_bytes

    def lacks_any_records(self) -> bool:
        """Whether announced records of any followed stream have yet to arrive."""
        return any(map(self.records.lacks_records, filter(self.follows, self.records.streams)))

    def is_receiving_any_history(self) -> bool:
        """Whether `is_receiving_history` holds for any followed stream, even one whose slots are not open yet."""
        return any(map(self.is_receiving_history, filter(self.follows, self.records.streams)))

    def needs_mirror(self, stream: str) -> bool:
        """Whether this node wants chunks of a stream that no peer supplies."""
        return self._swarm.downloader.mirror_fallback.lacks(stream, time.monotonic())

    def plan(self, stream: str) -> Plan | None:
        """Return the state of a stream's download, or None if the stream is not followed."""
        return self._planner.following.get(stream)

    def is_seeding(self, stream: str) -> bool:
        """Whether this node only supplies its own parts of a stream, and downloads no versions."""
        return stream in self._planner.seeding

    def is_behind(self, stream: str, order: Order) -> bool:
        """Whether this node downloads a stream and has not committed that version or a later one."""
        own = self._swarm.expiry.committed(stream)
        return not self.is_seeding(stream) and (own is None or own[1] < order)

    def is_settled(self) -> bool:
        """Whether every stream is at its latest version or deleted, and every stored index has been loaded."""
        following, gossip = self._planner.following.values(), self.records
        knows_any = bool(following or (gossip.deleted and not (gossip.streams or gossip.awaits_stream_record)))
        return knows_any and all(each.route == () for each in following) and not any(self._being_counted())

    def metadata_pending(self, stream: str) -> bool:
        """Whether metadata is still being fetched that a local base could be compared with."""
        wanted = self._planner.wanted_metadata()
        return any(each.stream == stream and each.missing_meta() for each in wanted)

    def lag(self, stream: str, current: tuple[int, int] | None) -> Lag:
        """Return how far `current`, an (epoch, version) or None, is behind the newest announced version."""
        if stream in self._planner.seeding:
            return Lag(0, 0.0)
        self.note_versions(stream)
        published, seen_s = self.records.published(stream), self._first_seen_s[stream]
        newer = published[bisect_right(published, current) if current else 0 :]
        return Lag(len(newer), time.monotonic() - min(seen_s[each] for each in newer) if newer else 0.0)

    def published(self, stream: str) -> list[int]:
        """Return the numbers of a stream's announced versions, of all epochs that gossip remembers."""
        return [version for _, version in self.records.published(stream)]

    def note_versions(self, stream: str) -> None:
        """Start the lag clock of each announced version that is new."""
        known, now_s = self._first_seen_s.get(stream, {}), time.monotonic()
        self._first_seen_s[stream] = {each: known.get(each, now_s) for each in self.records.published(stream)}

    def planned(self, stream: str) -> frozenset[bytes]:
        """Return the publish IDs of the planned chain to the latest version."""
        following = self._planner.following.get(stream)
        return frozenset(step.attempt for step in (following.route or ())) if following else frozenset()

    def needed_by_joiners(self, stream: str) -> set[bytes]:
        """Return the publish IDs of the chains that connected peers have begun and not yet committed.

        A newer snapshot makes such a chain redundant, but deleting it would throw those peers back to the start.
        """
        gossip, needed = self.records, set()
        for node, begun in self._swarm.downloader.uploader.bootstraps.items():
            if stream not in begun or node not in gossip.nodes:
                continue
            start = begun[stream].epoch, begun[stream].version
            if all(
                head.stream != stream or (head.epoch, head.version) < start for head in gossip.nodes[node].all_heads
            ):
                steps = (each for each in gossip.routes(stream) if each.kind is Route.STEP)
                needed |= {
                    begun[stream].attempt,
                    *(each.attempt for each in steps if (each.epoch, each.version) > start),
                }
        return needed

    def is_usable(self, stream: str, route: Iterable[Transition]) -> bool:
        """Whether no patch of a chain has been marked bad."""
        following = self._planner.following.get(stream)
        return following is None or all(step.attempt not in following.bad for step in route)

    def fetching(self, stream: str) -> tuple[int, int, int] | None:
        """Return (version, bytes stored, total bytes) of the current download, or None if there is none."""
        if stream in self.joins:
            return self.joins[stream]
        patches = self.patches
        chain = [patches[attempt] for attempt in self.planned(stream) if attempt in patches]
        total = sum(part.size for step in chain if step.transition for part in step.transition.parts)
        missing = sum(step.missing_bytes() for step in chain)
        if not missing:
            return None
        return max(step.version for step in chain)[1], max(total - missing, 0), total

    def coming(self, stream: str, current: bytes) -> PatchState | None:
        """Return the next patch to apply, once its layout is stored.

        That is the first one of the planned chain, or else one that is still being encoded or has ended since the last
        plan. It starts from the version `current`, or from nothing if that is empty.
        """
        if stream in self._planner.seeding:
            return None
        table = self.patches
        following = self._planner.following.get(stream)
        if following is not None and following.partial:
            return None
        if following is not None and following.route:
            step = following.route[0]
            found = [table[step.attempt]] if step.attempt in table and step.source == current else []
        else:
            found = [each for each in table.values() if each.stream == stream and each.source == current]
            awaits_plan = following is not None and following.newest == current
            found = [each for each in found if each.transition is None] or [
                each for each in found if awaits_plan and each.opening is not None
            ]
        ready = [each for each in found if not each.lacks_layout() and not self._is_ours(each)]
        return max(ready, key=lambda each: each.version, default=None)

    def _is_ours(self, patch: PatchState) -> bool:
        of = patch.transition or patch.opening
        return of is not None and any(part.node == self.node for part in of.parts)

    def chain_bytes_left(self, stream: str) -> int | None:
        """Return the bytes still to fetch of the chain to the latest version, or None if peers offer no chain."""
        return self._planner.chain_bytes_left(stream)

    def has_chunks(self, transition: Transition) -> bool:
        """Whether any data chunk of a patch is stored."""
        patch = self.patches.get(transition.attempt)
        if patch is not None and len(transition.parts) > 1 and self._is_ours(patch) and not patch.missing_meta():
            return True  # this node's own part may be empty
        return patch is not None and bool(patch.have.data)

    def sites(self) -> int:
        """Return the number of sites with an online node, at least one."""
        return max(1, len({record.site for record in self.online().values()}))

    def warnings(self) -> Iterator[str]:
        """Name the sites in which no online node accepts connections."""
        online = self.online().values()
        sites = sorted({record.site for record in online} - {record.site for record in online if record.addresses})
        if sites:
            more = f" and {len(sites) - _NAMED_SITES} more" if len(sites) > _NAMED_SITES else ""
            yield (
                f"no node can be dialed at {'site' if len(sites) == 1 else 'sites'} {', '.join(sites[:_NAMED_SITES])}"
                f"{more}, so each host there downloads its own copy from another site; "
                "set node.listen on one host per site, if only for its neighbors"
            )

    def problems(self) -> Iterator[str]:
        """Describe each download that cannot finish because its origin went offline with chunks nobody else has."""
        planner = self._planner
        for stream in planner.following:
            patch, count = planner.unavailable(stream) or (None, 0)
            if patch is None or patch.transition is None:
                continue
            offline = sorted({short(part.node) for part in patch.transition.parts if not self.is_online(part.node)})
            if offline:
                yield (
                    f"stream {stream}: no connected peer has {count} of the chunks of version {patch.version[1]}, and "
                    f"their origin (node {', '.join(offline)}) is offline; the download resumes when it is back"
                )
