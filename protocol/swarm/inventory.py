"""Track which chunks exist and which are stored, and advertise them to peers."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from ..bitmap import bits_of
from ..errors import MessageError, ProtocolError
from ..gossip.state import Gossip
from ..ids import short
from ..wire.manifest import IndexPage, Opening, Transition
from ..wire.messages import META_ORDINAL, Have, Reach
from ..wire.signatures import peek, verify
from .chunk_map import ChunkMap
from .effects import Dropped, Effect, IndexHere, Send
from .have_fanout import HaveFanout
from .index_relay import EarlyPages, IndexRelay
from .patch_state import ChunkSet, PatchState, RecordedPatches, meta_blobs
from .peer import PeerState

HAVE_DELAY_S: Final = 0.02
"""The minimum interval between HAVEs for chunks received from neighbors, which are batched. Chunks that this node
encoded or imported are advertised at once, because others wait for them."""

LATER_S: Final = 0.35
"""Two groups get HAVEs only after this delay, or up to twice as long. Remote nodes that are no relays ask other sites
only after seconds of failures. Neighbors outside this node's branch of the tree (`have_fanout.py`) should have the
chunk from others by then."""

_RANGES_PER_HAVE: Final = 4096


class ChunkInventory:
    """All patches known to this node. `has(name)` tests the chunk store; `site()` returns the local site."""

    def __init__(
        self,
        gossip: Gossip,
        peers: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        has: Callable[[bytes], bool],
        fanout: HaveFanout,
        site: Callable[[], str],
    ) -> None:
        self._gossip = gossip
        self._fanout = fanout
        self._peers = peers
        self._emit = emit
        self._has = has
        self._site = site
        self.index_relay = IndexRelay(peers, emit, site)
        self.patches: dict[bytes, PatchState] = {}
        self.unfinished: dict[bytes, PatchState] = {}
        """The patches that have no record yet."""
        self.records = RecordedPatches()
        self._chunk_map = ChunkMap()
        self._unsent: dict[bytes, ChunkSet] = {}  # chunks for the next immediate HAVEs, by publish ID
        self._have_due_s = math.inf
        self._sent_at_s = -math.inf  # when HAVEs were last sent
        self._unsent_later: dict[bytes, ChunkSet] = {}  # chunks for the next delayed HAVEs
        self._unsent_new: dict[bytes, ChunkSet] = {}  # chunks for the delayed HAVEs after those
        self._later_due_s = math.inf
        self._early = EarlyPages()
        self._undecided: dict[str, set[bytes]] = {}  # by stream, stored metadata that a record on its way may name
        self._fully_informed: set[int] = set()  # connections of penalized peers that were sent the full inventory

    def describe(self, of: Opening | Transition, now_s: float) -> None:
        """Add a publish announcement or a patch record."""
        patch = self.patches.get(of.attempt)
        if patch is None:
            patch = PatchState(of.stream, of.attempt, (of.epoch, of.version), of.source)
            self.patches[of.attempt] = self.unfinished[of.attempt] = patch
        patch.describe(of)
        if patch.transition is not None:
            self.unfinished.pop(of.attempt, None)
            self.records.add(patch)
        self._index_new_chunks(patch, now_s)
        for signed, sender in self._early.take(patch.attempt):
            with contextlib.suppress(
                ProtocolError
            ):  # an invalid early page is not the fault of the announcement's sender
                self.add_index_page(signed, sender, now_s)
        if isinstance(of, Transition):
            self._check_metadata(patch)
            self._report_complete(patch)

    def add_index_page(self, signed: bytes, sender: int, now_s: float) -> PatchState | None:
        """Verify, add and forward an index page. Returns its patch if the page is new.

        `sender` is the connection that it came from, or -1 if it was created here.
        """
        page = peek(signed, IndexPage)
        patch = self.patches.get(page.attempt)
        if patch is None:
            self._early.add(page.attempt, signed, sender)
            return None
        if page.first in patch.pages or patch.transition is not None:
            return None
        publisher = self._gossip.publisher(patch.stream, patch.version[0])
        if publisher is None or page.stream != patch.stream:
            raise MessageError(f"index page of patch {short(page.attempt)} names another stream")
        verify(signed, IndexPage, publisher)
        if not patch.add_page(page, signed):
            return None
        self.index_relay.forward(patch, page.first, signed, sender, now_s)
        self._index_new_chunks(patch, now_s)
        return patch

    def peer_lost(self, peer: PeerState) -> None:
        """Drop the early pages and the page backlog of a disconnected peer."""
        self._early.peer_lost(peer.number)
        self.index_relay.peer_lost(peer)

    def add_index(self, attempt: bytes, part: int, data: bytes, now_s: float) -> PatchState | None:
        """Load the decrypted index blob of one part of a patch."""
        patch = self.patches.get(attempt)
        if patch is not None:
            patch.add_index(part, data)
            self._index_new_chunks(patch, now_s)
        return patch

    def load_patch_index(self, patch: PatchState, part: int, data: bytes, now_s: float) -> Iterator[None]:
        """Like `add_index`, but yield after each slice. Stops if the patch is dropped meanwhile."""
        for _ in patch.load_index(part, data):
            if self.patches.get(patch.attempt) is not patch:
                return
            self._index_new_chunks(patch, now_s)
            yield

    def trim(self, wanted: Sequence[PatchState]) -> None:
        """Evict the chunk tables of patches that are neither stored nor `wanted`, and reload those wanted again.

        Patch records stay in gossip for 1,024 versions, far longer than their chunks are retained.
        """
        for patch in wanted:
            if patch.is_evicted:
                self._check_metadata(patch)
        keep = {patch.attempt for patch in wanted}
        for patch in self.patches.values():
            if not patch.named or patch.have.data or patch.asked.data or patch.awaited or patch.attempt in keep:
                continue
            latest = self._gossip.head(patch.stream)
            if patch.transition is not None and latest is not None and patch.version < (latest.epoch, latest.version):
                self._chunk_map.remove(patch, patch.chunks.items())
                patch.evict()

    def stored(self, name: bytes, now_s: float) -> list[tuple[PatchState, int]]:
        """Record and offer a verified chunk in the store. Returns each (patch, ordinal) that lacked it."""
        new = [place for place in self._chunk_map.get(name) if place[1] not in place[0].have]
        for patch, ordinal in new:
            patch.have.add(ordinal)
            chunk = ChunkSet()
            chunk.add(ordinal)
            self._offer(patch, chunk, now_s)
            if ordinal >= META_ORDINAL:
                self._check_metadata(patch)
            self._report_complete(patch)
        return new

    def places(self, name: bytes) -> list[tuple[PatchState, int]]:
        """Return each (patch, ordinal) that a chunk belongs to."""
        return self._chunk_map.get(name)

    def streams_of(self, name: bytes) -> set[str]:
        """Return the streams that a chunk belongs to."""
        return {patch.stream for patch, _ in self._chunk_map.get(name)}

    def complete_with(self, stream: str, names: frozenset[bytes]) -> list[bytes]:
        """Return the publish IDs of a stream's complete patches that contain any of these chunks."""
        hit = {patch.attempt: patch for name in names for patch, _ in self._chunk_map.get(name)}
        return [attempt for attempt, patch in hit.items() if patch.stream == stream and patch.complete()]

    def is_named(self, name: bytes) -> bool:
        """Whether any known patch contains the chunk."""
        return name in self._chunk_map

    def is_missing(self, name: bytes) -> bool:
        """Whether any patch still lacks the chunk."""
        return any(ordinal not in patch.have for patch, ordinal in self._chunk_map.get(name))

    def lacking(self, name: bytes) -> list[tuple[PatchState, int]]:
        """Return each (patch, ordinal) that lacks a chunk."""
        return [(patch, ordinal) for patch, ordinal in self._chunk_map.get(name) if ordinal not in patch.have]

    def missing_size(self, name: bytes) -> int | None:
        """Return the encrypted size of a chunk that some patch lacks, or None for any other."""
        sizes = (patch.entry(ordinal)[1] for patch, ordinal in self._chunk_map.get(name) if ordinal not in patch.have)
        return next(sizes, None)

    def egress_nodes(self, patch: PatchState, site: str) -> frozenset[bytes]:
        """Return the nodes through which a patch leaves `site`: its origins and that site's relays.

        The result is empty if no origin is at `site` or the patch has no chunk assignment.
        """
        if patch.opening is None or not patch.opening.roster:
            return frozenset()
        origins = frozenset(part.node for part in patch.opening.parts)
        if site not in self._gossip.sites_of(origins):
            return frozenset()
        return origins.union(*(entry.borders for entry in patch.opening.roster if entry.site == site))

    def is_at(self, node: bytes, site: str) -> bool:
        """Whether a node is known to be at a site."""
        return node in self._gossip.nodes and self._gossip.nodes[node].site == site

    def is_assigned_to(self, patch: PatchState, site: str) -> bool:
        """Whether a patch's chunk assignment includes a site. True if the patch has no assignment."""
        roster = patch.opening.roster if patch.opening is not None else ()
        return not roster or any(entry.site == site for entry in roster)

    def sync_with_store(self, patch: PatchState) -> None:
        """Mark the chunks of a patch that are no longer in the store as missing."""
        patch.keep_only(self._has)

    def forget(self, attempt: bytes) -> PatchState | None:
        """Remove and return a patch."""
        patch = self.patches.pop(attempt, None)
        if patch is None:
            return None
        self.unfinished.pop(attempt, None)
        self.records.remove(patch)
        self.index_relay.forget_patch(patch)
        self._unsent.pop(attempt, None)
        self._unsent_later.pop(attempt, None)
        self._unsent_new.pop(attempt, None)
        self._chunk_map.forget(patch)
        # Announcements arrive in any order, so a patch that seems abandoned may return. Peers offer it only once.
        for peer in self._peers.values() if patch.transition else ():
            peer.offers.forget(attempt)
        return patch

    def drop_abandoned(
        self,
        stream: str,
        version: tuple[int, int],
        attempt: bytes,
        keep: Callable[[PatchState], bool] = lambda _: False,
    ) -> None:
        """Drop the unfinished patches for versions up to `version`, except `attempt` and those to `keep`.

        A patch whose manifest is announced is kept, since its record is on the way.
        """
        for patch in list(self.unfinished.values()):
            older = patch.stream == stream and patch.attempt != attempt and patch.version <= version
            if older and not (keep(patch) or self._gossip.finished(stream, patch.version, patch.attempt)):
                self.drop(patch.attempt)

    def drop(self, attempt: bytes) -> None:
        """Remove a patch and have its chunks deleted, except those that another patch shares.

        Data chunks belong to one patch. Metadata is shared, so it stays while the stream's records are incomplete, as
        when the catalog loads.
        """
        patch = self.forget(attempt)
        if patch is None:
            return
        metadata = [name for name, _ in patch.meta]
        is_first = not patch.source and self._gossip.head_header(patch.stream) is None
        if self._gossip.lacks_records(patch.stream) if is_first else self._may_be_shared(patch.stream):
            self._undecided.setdefault(patch.stream, set()).update(filter(self._has, metadata))
            metadata = []
        names = self._unnamed([*metadata, *(name for name, _ in patch.chunks.values())])
        unloaded = patch.transition.parts if patch.transition and patch.named != patch.expected() else ()
        self._emit(Dropped(attempt, names, tuple(part.index for part in unloaded)))

    def drop_undecided(self) -> None:
        """Delete the metadata that `drop` kept, once all records have arrived and none refers to it."""
        for stream in [each for each in self._undecided if not self._may_be_shared(each)]:
            patches = self._gossip.routes(stream)
            unfollowed = (each for each in patches if each.attempt not in self.patches)
            shared = {name for each in unfollowed for blob in meta_blobs(each) for name, _ in blob.chunks}
            if names := self._unnamed(sorted(self._undecided.pop(stream) - shared)):
                self._emit(Dropped(b"", names))

    def _may_be_shared(self, stream: str) -> bool:
        is_void = stream in self._gossip.deleted and self._gossip.head_header(stream) is None
        return not (is_void or self._gossip.is_described(stream))

    def _unnamed(self, names: Sequence[bytes]) -> tuple[bytes, ...]:
        return tuple(name for name in dict.fromkeys(names) if name not in self._chunk_map)

    # -- advertising ----------------------------------------------------------------------------------------

    def advertise_to(self, peer: PeerState) -> None:
        """Send a new peer the HAVEs for all stored chunks, and the index pages of unfinished patches."""
        self.index_relay.send_earlier_pages(
            peer, [patch for patch in self.patches.values() if patch.transition is None and peer.follows(patch.stream)]
        )
        self._send_all(peer, {})

    def follow_changed(self, follower: PeerState) -> None:
        """Drop a peer's offers in the streams that it has left, and advertise those that it follows now."""
        for patch in self.patches.values():
            if not follower.follows(patch.stream):
                follower.offers.forget(patch.attempt)
        self.advertise_to(follower)

    def due_s(self) -> float:
        """Return when `send_haves` should be called next, or infinity."""
        return min(self._have_due_s, self._later_due_s)

    def send_haves(self, now_s: float) -> None:
        """Send the batched HAVEs to the peers that lack the chunks."""
        site = self._site()
        soon: dict[bytes, ChunkSet] = {}
        later: dict[bytes, ChunkSet] = {}
        if self._have_due_s <= now_s:
            self._have_due_s, soon, self._unsent = math.inf, self._unsent, {}
            self._sent_at_s = now_s
        if self._later_due_s <= now_s:
            later, self._unsent_later, self._unsent_new = self._unsent_later, self._unsent_new, {}
            self._later_due_s = now_s + LATER_S if self._unsent_later else math.inf
        few = {attempt for attempt in {*soon, *later} if self._fanout.uses_tree(self.patches[attempt], site)}
        told = {
            attempt: self._fanout.recipients(self.patches[attempt], soon[attempt].data) for attempt in few & soon.keys()
        }
        known: dict[tuple[bytes, int, int], list[Have]] = {}
        penalized = {peer.number for peer in self._peers.values() if peer.score.is_penalized}
        newly, self._fully_informed = penalized - self._fully_informed, penalized  # their own HAVEs may have been false
        for peer in self._peers.values():
            if peer.record is None:
                continue
            if peer.number in newly:
                self._send_all(peer, known)
                continue
            is_neighbor = peer.site == site
            is_urgent = is_neighbor or peer.reach is Reach.NOBODY  # which also gets the delayed HAVEs, as reach changes
            for attempt, new in soon.items():
                if is_neighbor and attempt in few:
                    ordinals = told[attempt].get(peer.node, 0)
                    if ordinals or new.meta:
                        self._send_have(peer, attempt, ChunkSet(ordinals, new.meta), known)
                elif is_urgent or not self.patches[attempt].is_behind_relays(peer.node, peer.site):
                    self._send_have(peer, attempt, new, known)
            for attempt, new in later.items():
                if attempt in few if is_neighbor else self.patches[attempt].is_behind_relays(peer.node, peer.site):
                    self._send_have(peer, attempt, new, known)

    def _report_complete(self, patch: PatchState) -> None:
        """Send a patch's origins a full HAVE once it is complete here, so that they can recover chunks they lose.

        Ordinary HAVEs skip the peers that have the chunks.
        """
        if not patch.complete():
            return
        of = patch.transition or patch.opening
        origins = {part.node for part in of.parts} if of is not None else set()
        for peer in self._peers.values():
            if peer.node in origins and peer.record is not None:
                for message in _haves(patch.attempt, patch.have):
                    self._emit(Send(peer.number, message))

    def _offer(self, patch: PatchState, chunks: ChunkSet, now_s: float) -> None:
        for unsent in (self._unsent, self._unsent_new):
            unsent.setdefault(patch.attempt, ChunkSet()).update(chunks)
        brought = self._fanout.imported(patch) & chunks.data
        self._have_due_s = min(self._have_due_s, now_s if brought else max(now_s, self._sent_at_s + HAVE_DELAY_S))
        self._later_due_s = min(self._later_due_s, now_s + LATER_S)

    def _send_all(self, peer: PeerState, known: dict[tuple[bytes, int, int], list[Have]]) -> None:
        """Advertise all stored chunks that a peer lacks."""
        for patch in self.patches.values():
            self._send_have(peer, patch.attempt, patch.have, known)

    def _send_have(
        self, peer: PeerState, attempt: bytes, new: ChunkSet, known: dict[tuple[bytes, int, int], list[Have]]
    ) -> None:
        """Advertise the chunks in `new` that a peer lacks. `known` caches messages, since most peers lack the same.

        A penalized peer gets all of `new`. If its HAVEs were false, it would otherwise fetch those chunks across sites.
        """
        offered = None if peer.score.is_penalized else peer.offers.of(attempt)
        data = new.data & ~offered.data if offered else new.data
        meta = new.meta & ~offered.meta if offered else new.meta
        if (data or meta) and peer.follows(self.patches[attempt].stream):
            messages = known.get((attempt, data, meta))
            if messages is None:
                messages = known[attempt, data, meta] = _haves(attempt, ChunkSet(data, meta))
            for message in messages:
                self._emit(Send(peer.number, message))

    def _index_new_chunks(self, patch: PatchState, now_s: float) -> None:
        """Add newly named chunks to the chunk map, and offer those that are already stored."""
        stored = []
        for ordinal in patch.take_newly_named():
            name, _ = patch.entry(ordinal)
            self._chunk_map.add(patch, ordinal, name)
            if self._has(name):
                stored.append(ordinal)
        if stored:
            chunks = ChunkSet(
                bits_of(ordinal for ordinal in stored if ordinal < META_ORDINAL),
                bits_of(ordinal - META_ORDINAL for ordinal in stored if ordinal >= META_ORDINAL),
            )
            patch.have.update(chunks)
            self._offer(patch, chunks, now_s)

    def _check_metadata(self, patch: PatchState) -> None:
        if patch.transition is not None and not patch.missing_meta():
            patch.is_evicted = False
            self._emit(IndexHere(patch.attempt))


def _haves(attempt: bytes, chunks: ChunkSet) -> list[Have]:
    """Return the HAVE messages for these chunks, each small enough for one frame."""
    ranges = chunks.ranges()
    return [Have(attempt, ranges[at : at + _RANGES_PER_HAVE]) for at in range(0, len(ranges), _RANGES_PER_HAVE)]
