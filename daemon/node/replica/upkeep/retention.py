"""Decide which patches stay on this host, and delete the chunks of the others.

A host keeps the newest patches within its limits, and those that a planned chain or running work needs. The publisher
also keeps complete chains to its retained versions, from a snapshot and from each registered base. Unless a number of
versions is configured, older incremental patches then fill the room that the home is sized for.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from collections.abc import Set as AbstractSet
from itertools import accumulate
from typing import Final

import structlog
from msgspec.structs import replace

from .....protocol.chain.bootstrap_chain import bootstrap_chain
from .....protocol.chain.durability import Holding, Recipe, find_recipe
from .....protocol.chain.snapshot_policy import registered_bases, size_of
from .....protocol.errors import SealError
from .....protocol.gossip.window import Order
from .....protocol.swarm.holdings import Holdings
from .....protocol.swarm.record_expiry import chain_start
from .....protocol.wire.manifest import Route, Transition
from .....storage.chunk_store import ChunkStore
from .....storage.errors import ChunkCorruptError, ChunkMissingError, StorageError
from .....storage.files import Files
from .....storage.retention_policy import Kept, RetentionLimits
from .....storage.retention_policy import surplus as surplus_of
from .....storage.space import CHUNKS_SHARE, JOURNAL_SHARE, SLACK_SHARE
from ....config.schema import Storage
from ....runtime.threads import finish
from ...net.driver import SwarmDriver
from ..building.patch_reader import chunk_names
from ..replica import Replica

_log: Final = structlog.get_logger(__name__)

SWEEP_S: Final = 600.0
"""For this long after startup, unreferenced chunks are kept in case their patch becomes known."""

SWEEP_CHUNKS: Final = 256

HOME_SHARE: Final = CHUNKS_SHARE - SLACK_SHARE
"""Older incremental patches stay while all chunks take this many model sizes at most."""

STEPS_SHARE: Final = 0.55
"""The limit for patches other than snapshots, so that a host still has room to download one."""

_MAX_EXPIRED: Final = 8192
"""The most expired headers that a lagging host keeps in order to use an older chain."""

_MEMORY_PER_CHUNK: Final = 1024
"""One chunk is retained for this many bytes of `storage.memory_limit`, which bounds the chunk tables."""


def _recipe(stored: Sequence[Transition], target: bytes, copies: Collection[bytes] = ()) -> Recipe | None:
    return find_recipe([target], stored, {b"": Holding(copies, {each.attempt for each in stored})})


def _attempts(*recipes: Recipe | None) -> set[bytes]:
    return {patch.attempt for recipe in recipes if recipe for patch in recipe.chain}


def entry_routes(transitions: Iterable[Transition], head: bytes) -> set[bytes]:
    """Return the publish IDs of the cheapest chains to `head` from nothing and from each base. Joiners need these."""
    stored = list(transitions)
    return _attempts(_recipe(stored, head), *(_recipe(stored, head, [base]) for base in registered_bases(stored)))


def _least_useful(
    patches: Iterable[Transition], stored_bytes: Callable[[Transition], int], size_bytes: float, spared_bytes: float
) -> list[Transition]:
    """Choose patches to delete to free `size_bytes`.

    Incremental patches go last, and the newest of them stay, up to `spared_bytes`.
    """
    ranked = sorted(patches, key=lambda each: (each.kind is Route.STEP, each.order))
    while ranked and ranked[-1].kind is Route.STEP and size_of(ranked[-1]) <= spared_bytes:
        spared_bytes -= size_of(ranked.pop())
    before = accumulate(map(stored_bytes, ranked), initial=0)
    return [each for each, freed_bytes in zip(ranked, before, strict=False) if freed_bytes < size_bytes]


def rollback_chains(
    known: Sequence[Transition], here: Sequence[Transition], gone: Sequence[Transition], limits: RetentionLimits
) -> set[bytes]:
    """Return the publish IDs needed to rebuild the oldest retained version. Later ones follow from their patches.

    Patches with several bands apply only forwards, so a snapshot stays until a newer one precedes every retained
    version. The result is empty if keeping it would exceed `limits.size_bytes`.
    """
    doomed = {each.attempt for each in gone}
    versions = {(each.epoch, each.version): each.target for each in here if each.attempt not in doomed}
    retained = sorted(versions)[-(limits.count or 0) :]
    if not retained:
        return set()
    needed = entry_routes([*here, *(each for each in known if each.kind is Route.BASE)], versions[retained[0]])
    size_bytes = sum(size_of(each) for each in here if each.attempt in needed or each.attempt not in doomed)
    return needed if limits.size_bytes is None or size_bytes <= limits.size_bytes else set()


def surplus(
    transitions: Iterable[Transition],
    limits: RetentionLimits,
    *,
    pinned: AbstractSet[bytes],
    since: dict[bytes, float],
    now: float,
) -> list[Transition]:
    """Return the patches whose chunks can be deleted, oldest first. The publish IDs in `pinned` stay.

    `limits.count` counts versions, and `since` has each patch's arrival in Unix seconds. BASE records stay: they are
    small, and define the bytes that a base must have.
    """
    known = {each.attempt: each for each in transitions if each.kind is not Route.BASE}
    versions = sorted({(each.epoch, each.version) for each in known.values()})
    newest = set(versions if limits.count is None else versions[len(versions) - min(limits.count, len(versions)) :])
    old = [each for each in known.values() if (each.epoch, each.version) not in newest and each.attempt not in pinned]
    doomed = {each.attempt for each in old}
    rest = [
        Kept(each.attempt, (each.epoch, each.version), sum(part.size for part in each.parts), since.get(attempt, now))
        for attempt, each in known.items()
        if attempt not in doomed
    ]
    over = surplus_of(rest, RetentionLimits(None, limits.size_bytes, limits.age_s), pinned, now)
    gone = [*old, *(known[each.key] for each in over)]
    return sorted(gone, key=lambda each: (each.epoch, each.version))


def weak_shortcuts(known: Iterable[Transition], here: Sequence[Transition]) -> set[bytes]:
    """Return the publish IDs of the cumulative patches that save less than half of the bytes that they replace.

    Each is compared with the incremental patches in `here`. The home has no room for both, and only the incremental
    patches help a host at any version.
    """
    steps, bases = {each.target: each for each in here if each.kind is Route.STEP}, registered_bases(known)
    weak = set()
    for patch in (each for each in here if each.kind is Route.SKIP and each.source not in bases):
        at, left_bytes = patch.target, 2 * size_of(patch)
        while at != patch.source and at in steps and left_bytes > 0:
            at, left_bytes = steps[at].source, left_bytes - max(size_of(steps[at]), 1)
        if at == patch.source and left_bytes > 0:
            weak.add(patch.attempt)
    return weak


def fitting(
    wanted: Iterable[Transition],
    here: Sequence[Transition],
    gone: Sequence[Transition],
    storage: Storage,
    model_bytes: int,
    free_bytes: int,
) -> set[bytes]:
    """Return the publish IDs of the first `wanted` patches that fit beside those in `here` but not in `gone`."""
    counted: set[bytes] = set()

    def added_bytes(patch: Transition) -> int:
        blobs = {name: size for part in patch.parts for ref in part.blobs for name, size in ref.chunks}
        new_bytes = sum(size for name, size in blobs.items() if name not in counted)
        counted.update(blobs)
        return size_of(patch) + new_bytes

    doomed = {each.attempt for each in gone}
    kept = [each for each in here if each.attempt not in doomed]
    snapshot_bytes = sum(size_of(each) for each in kept if not each.source)
    limit = storage.retain_bytes or min(HOME_SHARE * model_bytes, STEPS_SHARE * model_bytes + snapshot_bytes)
    room = min(limit - sum(map(added_bytes, kept)), free_bytes + sum(map(size_of, gone)) - JOURNAL_SHARE * model_bytes)
    chunks = sum(part.count for each in kept if each.source for part in each.parts)
    spared = set()
    for patch in wanted:
        room -= added_bytes(patch)
        chunks += sum(part.count for part in patch.parts)
        if room < 0 or chunks * _MEMORY_PER_CHUNK > storage.memory_limit:
            break
        spared.add(patch.attempt)
    return spared


def delete_chunks(
    store: ChunkStore, gone: Iterable[Transition], kept: Iterable[Transition], named: Iterable[bytes] = ()
) -> int:
    """Delete the chunks of `gone` that no patch in `kept` shares, and return how many. Blocks.

    `named` are further chunks to delete, such as those known only from index pages.
    """
    doomed, metadata = set(named), set[bytes]()
    for transition in gone:
        metadata.update(_metadata_names(transition))
        try:
            doomed.update(chunk_names(store, transition))
        except (StorageError, SealError) as error:
            _log.debug("could not list a patch's chunks", version=transition.version, reason=str(error))
    doomed |= metadata
    for transition in kept:
        if not doomed:
            break
        doomed.difference_update(_metadata_names(transition))
    # The metadata goes last, so that it still lists what a crash has left.
    here = sorted(filter(store.has, doomed), key=metadata.__contains__)
    for name in here:
        store.remove(name)
    return len(here)


def indexed_parts(store: ChunkStore, patch: Transition) -> Transition:
    """Return a patch without the parts whose index is not stored, because those would stop the sweep."""
    return replace(patch, parts=tuple(p for p in patch.parts if all(store.has(name) for name, _ in p.index.chunks)))


def _metadata_names(transition: Transition) -> list[bytes]:
    return [name for part in transition.parts for ref in part.blobs for name, _ in ref.chunks]


class Retention:
    """Applies the retention limits to all streams on this host. Call its methods on the event loop."""

    def __init__(self, driver: SwarmDriver, store: ChunkStore, storage: Storage, *, publisher: bool) -> None:
        self._driver = driver
        self._store = store
        self._publisher = publisher
        self.set_limits(storage)
        self._deleting = asyncio.Lock()
        self._since: dict[str, dict[bytes, float]] = {}
        self._described: dict[str, set[bytes]] = {}  # by stream, the patches of which only the metadata was kept
        self._unclaimed = set(store.names())  # found at startup and not yet checked by `sweep`
        self._began_s = time.monotonic()
        self.unsigned: Callable[[], Iterable[bytes] | None] = tuple
        """Returns this node's chunks of sharded publishes that the head may have signed unheard, or None if unknown."""

    def set_limits(self, storage: Storage) -> None:
        """Set the limits on versions, bytes and age from the configuration."""
        self._storage = storage

    async def run(self, replica: Replica) -> None:
        """Delete what is over the limits in one stream."""
        async with self._deleting:
            free_bytes = await asyncio.to_thread(Files().free_bytes, self._store.root)
            if head := self._driver.view.records.head_digest(replica.stream):
                await self._trim(replica, head, free_bytes)

    async def shrink(self, replica: Replica, size_bytes: float = math.inf, safe: Order | None = None) -> None:
        """Delete what is not needed, because the disk is full. With `size_bytes`, the newest steps stay for peers.

        `safe` is a version that survives a power cut without any patch on this node.
        """
        gossip, view, stream = self._driver.view.records, self._driver.view, replica.stream
        async with self._deleting:
            if head := gossip.head_digest(stream):
                known, pinned = gossip.routes(stream), self._in_use(replica)
                if safe is not None:
                    pinned |= {each.attempt for each in known if each.order > safe}
                elif self._is_origin(known):
                    pinned |= self._vital(replica, head, known)
                here = [each for each in known if view.has_chunks(each)]
                spared_bytes = SLACK_SHARE * gossip.manifests[head].size if size_bytes < math.inf else -1
                spared_bytes -= sum(size_of(each) for each in here if each.attempt in pinned and each.source)
                unused = (each for each in here if each.attempt not in pinned)
                states = self._driver.view.patches
                gone = _least_useful(unused, lambda each: states[each.attempt].stored_bytes(), size_bytes, spared_bytes)
                await self._delete(replica, here, gone, pinned, {each.order for each in known if each.target == head})
            await asyncio.to_thread(self._store.free_spares)

    def needs_before(self, stream: str, start: Order) -> bool:
        """Whether to keep the records before the newest chain, whose snapshot may be lost with its trainer."""
        view = self._driver.view
        known = view.records.routes(stream)
        is_spread = stream in view.records.mirrors or any(each.parts[1:] for each in known)  # the head may lack patches
        if not self._publisher:  # a host cannot tell, until it has got that far
            return is_spread and view.is_behind(stream, start) and len(view.records.expired(stream)) <= _MAX_EXPIRED
        if any(order < start for order in self._driver.view.uncounted(stream)):
            return True
        later, reachable = [each for each in known if each.order >= start], view.holdings(stream)
        for holdings in reachable, *self._without_trainers(stream, known):
            if newest := holdings.newest():
                if find_recipe([newest.target], later, holdings.places) is None:
                    return True
            elif holdings is reachable and is_spread:
                return True  # as after a restart, when the hosts and the mirror have yet to say what they have
        return False

    def _without_trainers(self, stream: str, known: Sequence[Transition]) -> list[Holdings]:
        """Return the holdings without a sharded stream's other trainer nodes, for connected nodes and for all nodes.

        A host that is cut off may have the only base of the incremental patches.
        """
        view, trainers = self._driver.view, {part.node for each in known if each.parts[1:] for part in each.parts}
        choices = (None, view.records.nodes) if trainers else ()
        return [view.holdings(stream, nodes).without(trainers - {view.node}) for nodes in choices]

    def _is_origin(self, known: Sequence[Transition]) -> bool:
        """Whether this is the head, or a trainer node, which is the origin of its own parts."""
        node = self._driver.node
        return self._publisher or any(part.node == node for each in known for part in each.parts)

    def _vital(self, replica: Replica, head: bytes, known: Sequence[Transition]) -> set[bytes]:
        """Return the publish IDs that an origin needs to keep the latest version. They stay even on a full disk."""
        driver, stream = self._driver, replica.stream
        complete, vital = {each.attempt for each in driver.view.complete(stream)}, set[bytes]()
        stored = [each for each in known if each.attempt in complete]
        from_slot = _recipe(stored, head, replica.versions.held())
        chain = _attempts(_recipe(stored, head)) or entry_routes([*stored, *registered_bases(known).values()], head)
        if first := min(driver.view.uncounted(stream), default=None):  # such a patch may complete any chain
            vital = {each.attempt for each in known if each.order >= first or not chain}
        is_sound = not any(slot.suspect or slot.withdrawn for slot in replica.slots.slots() if not slot.twin)
        if not (chain or (from_slot and is_sound and replica.slots.is_only_copy)):  # peers may have what is missing
            chain = entry_routes(driver.view.entry_patches(stream), head)
        if lasting := self._without_trainers(stream, known):
            chain |= _attempts(*(each.newest() for each in lasting))
            chain |= {each.attempt for each in bootstrap_chain(known, head)}
        return vital | chain | _attempts(from_slot)

    def _in_use(self, replica: Replica) -> set[bytes]:
        """Return the publish IDs of the patches that a download, a build, a read, a hold or a pending step needs."""
        used = {*self._driver.view.planned(replica.stream), *replica.schedule.needed()}
        used |= replica.reader.patches.kept.keys()
        for held in replica.rebuilds.catch_up.held:
            used |= {each.attempt for each in self._driver.view.records.routes(replica.stream) if held.needs(each)}
        return used | {step.attempt for step in replica.pending.to_mark()}

    def _dead_ends(self, stream: str, here: Sequence[Transition]) -> set[bytes]:
        """Return the publish IDs of partly downloaded, newer patches whose remaining chunks no peer offers.

        If its chunks were deleted, such a patch would seem to be on offer again, and be planned instead of a complete
        chain.
        """
        view = self._driver.view
        ahead = (each for each in here if view.is_behind(stream, each.order))
        return {each.attempt for each in ahead if view.fetch_cost(each) is None and view.is_usable(stream, [each])}

    async def _trim(self, replica: Replica, head: bytes, free_bytes: int) -> None:
        gossip, view, now = self._driver.view.records, self._driver.view, time.time()
        stream, storage, by_bytes = replica.stream, self._storage, self._storage.retains_by_bytes
        limits = RetentionLimits(storage.retain_versions, storage.retain_bytes or None, storage.retain_age_s or None)
        known = gossip.routes(stream)
        here = [each for each in known if view.has_chunks(each)]
        before = self._since.get(stream, {})
        since = self._since[stream] = {each.attempt: before.get(each.attempt, now) for each in here}
        of_readers, steps = replica.rebuilds.catch_up.needed(here, replica.rebuilds.being_read())
        pinned = self._in_use(replica) | {step.attempt for step in steps}
        is_origin = self._is_origin(known)
        weak = weak_shortcuts(known, view.complete(stream)) if is_origin and by_bytes else set()
        strong = [each for each in here if each.attempt not in weak]
        if is_origin:
            pinned |= self._vital(replica, head, [each for each in known if each.attempt not in weak])
            pinned |= view.needed_by_joiners(stream)
            if bases := registered_bases(known):
                pinned |= entry_routes([*strong, *bases.values()], head)
            start = chain_start(strong, head)  # an older chain may be cheaper, but its records expire first
            pinned |= {each.attempt for each in strong if each.order == start and not each.source}
        dead_ends = self._dead_ends(stream, here) - pinned  # they stay, and their full sizes must not displace others
        counted = [each for each in here if each.attempt not in dead_ends]
        gone = surplus(counted, limits, pinned=pinned, since=since, now=now)
        if is_origin and gone:
            needed = rollback_chains(known, [each for each in counted if each.attempt not in weak], gone, limits)
            gone = [each for each in gone if each.attempt not in needed]
        if by_bytes and gone:
            young = [each for each in reversed(gone) if now - since[each.attempt] <= (limits.age_s or math.inf)]
            shortcuts = weak and weak & entry_routes(here, head)
            wanted = [each for each in young if each.kind is Route.STEP and each.source]
            wanted += [each for each in young if each.attempt in shortcuts]
            spared = fitting(wanted, counted, gone, self._storage, gossip.manifests[head].size, free_bytes)
            gone = [each for each in gone if each.attempt not in spared]
        await self._delete(replica, here, gone, pinned, of_readers)

    async def _delete(
        self,
        replica: Replica,
        here: Sequence[Transition],
        gone: list[Transition],
        pinned: set[bytes],
        described: set[Order],
    ) -> None:
        if gone:
            stream, known = replica.stream, self._driver.view.records.routes(replica.stream)
            # Verification, deltas and undoing patches need the metadata of the version that they start from.
            doomed = {each.attempt for each in gone}
            held = {slot.manifest for slot in (*replica.slots.slots(), replica.slots.overwritten()) if slot}
            held |= {each.source for each in here if each.kind is Route.STEP and each.attempt not in doomed}
            held |= {each.target for each in known if each.order in described} | self._being_copied(replica, known)
            earlier = self._described.get(stream, set()) | self._unfetched(stream, known, gone)
            earlier -= {each.attempt for each in here} | pinned
            await self._remove(stream, gone + [each for each in known if each.attempt in earlier], held)

    def _being_copied(self, replica: Replica, known: Sequence[Transition]) -> set[bytes]:
        """Return the versions that a copy from peers or from the local base may yet commit."""
        view, base, partial = self._driver.view, replica.base.source, replica.reader.partial.manifest
        copied = {each.target for each in known if each.target == partial and view.is_behind(each.stream, each.order)}
        return copied | {base.manifest} if base and not replica.slots.slots() else copied

    def _unfetched(self, stream: str, known: Sequence[Transition], gone: Sequence[Transition]) -> set[bytes]:
        """Return the publish IDs of metadata-only patches that are no newer than a deleted incremental patch."""
        if self._is_origin(known) or self._driver.view.uncounted(stream):  # peers count on an origin's metadata
            return set()
        view, last = self._driver.view, max((each.order for each in gone if each.kind is Route.STEP), default=(0, 0))
        old = (each for each in view.with_metadata(stream) if each.order <= last and size_of(each))
        wanted = {each.attempt for each in view.wanted_metadata()}
        return {each.attempt for each in old if not view.has_chunks(each)} - wanted

    async def _remove(self, stream: str, gone: list[Transition], held: set[bytes]) -> None:
        """Delete patches, except the metadata that only they have of the versions in `held`."""
        doomed, known = {each.attempt for each in gone}, self._driver.view.records.routes(stream)
        steps = (each for each in self._driver.view.with_metadata(stream) if each.kind is Route.STEP)
        held = held - {each.target for each in steps if each.attempt not in doomed}
        described = self._described[stream] = {each.attempt for each in gone if each.target in held}
        kept = [each for each in known if each.attempt not in doomed or each.attempt in described]
        patches = self._driver.view.patches
        named = [name for each in gone for name, _ in patches[each.attempt].chunks.values()]
        try:
            count = await finish(asyncio.to_thread(delete_chunks, self._store, gone, kept, named))
        finally:
            for each in gone:
                self._driver.forget_chunks(each.attempt)
        if count:
            _log.info("old chunks deleted", stream=stream, transitions=len(gone), chunks=count)

    def _awaiting_index(self) -> set[str]:
        """Return the streams whose newest chain has lost the index of a part that was made here."""
        view, streams = self._driver.view, set()
        for stream in view.records.streams:
            known = view.records.routes(stream)
            start = max((each.order for each in known if each.kind in (Route.FULL, Route.SKIP)), default=(0, 0))
            chain = (
                each for each in known if each.order > start or (each.order == start and each.kind is not Route.STEP)
            )
            own = (part for each in chain for part in each.parts if part.node == view.node and part.count)
            if not all(self._store.has(name) for part in own for name, _ in part.index.chunks):
                streams.add(stream)
        return streams

    async def sweep(
        self,
        *,
        at_once: bool = False,
        pending: Callable[[], Sequence[Transition]] = tuple,
        in_slots: Collection[str] = (),
    ) -> None:
        """Delete the chunks from an earlier run that no patch names, left by a crash during a publish or download.

        This waits until every stream is at its latest version or SWEEP_S has passed, unless `at_once` is set. It always
        waits for missing records. The stored indexes say what stays, since the swarm may not have loaded them. Of a
        stream that is not followed, the patches made here and the patches from `pending` stay.

        Chunks that were made here may be the only copy, and a peer may bring their lost index back. They go only
        `at_once`, and then only after SWEEP_S, unless their stream's latest version is `in_slots`.
        """
        view = self._driver.view
        is_late = time.monotonic() > self._began_s + SWEEP_S
        if not self._unclaimed or not (at_once or view.is_settled() or is_late):
            return
        if not view.knows_own_chunks(await asyncio.to_thread(self._driver.catalog.marks), self._store.has):
            return
        if (awaiting := self._awaiting_index()) and not (at_once and (is_late or awaiting.issubset(in_slots))):
            return
        if (unsigned := self.unsigned()) is None:
            return
        self._unclaimed.difference_update(unsigned)
        unloaded = (indexed_parts(self._store, each) for each in view.unloaded())
        for step in [*pending(), *(each for each in unloaded if each.parts)]:
            try:
                self._unclaimed.difference_update(await asyncio.to_thread(chunk_names, self._store, step))
            except (ChunkMissingError, ChunkCorruptError):
                return  # until its index has been fetched again, any chunk may be one of its own
            except SealError as error:
                _log.debug("could not list a patch's chunks", version=step.version, reason=str(error))
        count = 0
        while self._unclaimed:
            some = [self._unclaimed.pop() for _ in range(min(SWEEP_CHUNKS, len(self._unclaimed)))]
            # Checked per batch, so that a chunk that has been named meanwhile stays.
            lost = [name for name in some if not view.is_named(name)]
            count += await asyncio.to_thread(delete_chunks, self._store, (), (), lost)
        if count:
            _log.info("orphaned chunks deleted", chunks=count)
