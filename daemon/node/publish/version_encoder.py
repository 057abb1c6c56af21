"""Turn a checkpoint into a signed version, which peers download while it is still being encoded.

The publish is announced first. Chunks are then encoded, verified and listed in signed index pages. Finally the manifest
and the patch record are made durable, the head's slot is committed, and both are announced. A publish that fails
before the manifest is stored leaves no version, and a retry gets a new publish ID.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.errors import SealError
from ....protocol.ids import digest, short
from ....protocol.scheduler.relay_assignment import assign_relays, chunks_for, newcomers
from ....protocol.wire.encryption import ChunkSealer
from ....protocol.wire.manifest import (
    BlobRef,
    Format,
    Manifest,
    ManifestPart,
    Opening,
    OpeningPart,
    Route,
    Transition,
)
from ....storage.checkpoint.mapped_files import MappedFiles
from ....storage.checkpoint.match_keys import with_match_keys
from ....storage.checkpoint.reader import Source
from ....storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    NoSpaceError,
    NotACheckpointError,
    NotRetainedError,
    SlotDamagedError,
    SlotsBusyError,
    StorageError,
)
from ....storage.patch.damage import damage_in_blocks
from ....storage.patch.diagnosis import explain_large_patch
from ....storage.patch.encoder import DiffResult, PatchEncoder, batch_bytes
from ....storage.patch.sources import OverwrittenParent, Parent, ParentVerifier
from ....storage.patch.sums import digests_and_sums
from ....storage.slots.disk.relayout import plan
from ....storage.slots.manager import Slot
from ....storage.slots.writer import SlotWriter
from ....storage.verify import block_digests
from ...runtime.threads import entered, finish, hand_over, owned
from ..replica.building.patch_reader import read_digests, read_sums
from ..replica.replica import Replica
from ..replica.upkeep.maintenance import going_on
from ..replica.upkeep.scrubber import REPAIR_BLOCKS
from .announcement import Announcer
from .chunk_sizing import MAX_SNAPSHOT_BYTES, MIN_CHUNK_BYTES, plan_sizes
from .context import PublishContext, Signed
from .index_pages import IndexPages

_log: Final = structlog.get_logger(__name__)

FIRST_PATCH_SHARE: Final = 1 / 150
"""The assumed size of an incremental patch as a fraction of the model, until one has been measured."""

_REPAIR_S: Final = 30.0
"""How long a publish waits for the right bytes of its parent's damaged blocks."""


class RepairFirstError(SlotDamagedError):
    """A publish was aborted so that its parent can be repaired with `blocks`.

    A damaged block would be sent in full. Such a patch gives no relative delta, so every host would rebuild its files.
    """

    def __init__(self, blocks: dict[int, bytes]) -> None:
        super().__init__(f"{len(blocks)} blocks of the parent are damaged: repairing them and encoding again")
        self.blocks = blocks


@dataclass(frozen=True, slots=True)
class Draft:
    """The version to publish. Without a `parent` it is a snapshot. If `streamed`, peers fetch during encoding.

    `parent_checks` are the parent's block checksums, or empty if it was published elsewhere or before a restart.
    `parent_sums` are its element sums. If they are empty, they are read from the chunk store.
    """

    stream: str
    epoch: int
    version: int
    label: str
    attempt: bytes
    key: bytes
    source: Source
    parent: Slot | None
    parent_checks: bytes
    streamed: bool
    parent_sums: bytes = b""
    may_repair: bool = False
    """Whether the publish may end with RepairFirstError."""
    max_patch_bytes: int | None = None
    """A larger patch ends the publish with NoSpaceError."""
    replaces: Slot | None = None
    """The slot that a snapshot replaces once it is signed, because the disk has no room for two and the snapshot."""
    engine_settings: str = ""
    format: Format | None = None


@dataclass(frozen=True, slots=True)
class Published:
    """A committed version, and the size and time of its publish."""

    slot: Slot
    full_bytes: int
    patch_bytes: int
    elements: int
    changed: int
    chunks: int
    seconds: dict[str, float]
    """Seconds by stage, summed over threads. `total` and `commit` are wall-clock times."""
    checks: bytes
    """Its block checksums, which verify it as the next version's parent."""
    warnings: tuple[str, ...] = ()
    """Why the patch is unusually large, if it is."""
    sums: bytes = b""
    """Its element sums, from which those of the next version are derived."""
    engine_settings: str = ""


class VersionEncoder:
    """Publishes one version. The caller holds the replica's `building_lock`.

    `make_way` frees a slot that background work holds, and returns False if there is none.
    """

    def __init__(
        self,
        context: PublishContext,
        draft: Draft,
        replica: Replica,
        key: Ed25519PrivateKey,
        progress: Callable[[int, int], None],
        make_way: Callable[[], Awaitable[bool]],
    ) -> None:
        self._context = context
        self._draft = draft
        self._replica = replica
        self._key = key
        self._announcer = Announcer(context, key)
        self._progress = progress
        self._make_way = make_way
        self._size = draft.source.layout.size
        self._done_bytes = 0
        self._layout: BlobRef | None = None
        self._seconds: dict[str, float] = {}
        gossip, view = context.driver.view.records, context.driver.view
        # Asked here, on the event loop: what the fleet knows must not be read from a thread.
        self._head = gossip.head_digest(draft.stream) or b""
        self._known = None if draft.parent is None else view.transition_to(draft.stream, draft.parent.manifest)
        to_parent = [
            each for each in gossip.routes(draft.stream) if draft.parent and each.target == draft.parent.manifest
        ]
        self._digest_roots = {each.parts[0].digests.root for each in to_parent}
        self._old_peers = any(not record.revision for record in gossip.nodes.values())
        self._warnings: list[str] = []
        self._diff: PatchEncoder | None = None

    async def run(self, *, register_only: bool) -> Published:
        """Publish the version. Cancellation leaves nothing before the manifest is signed, and is deferred after."""
        began = time.perf_counter()
        if self._draft.parent is None and not register_only and self._size > MAX_SNAPSHOT_BYTES:
            raise NotACheckpointError(
                f"a first version of {self._size} bytes is over the limit of {MAX_SNAPSHOT_BYTES >> 40} TiB: "
                "copy it to the hosts and publish it with --base"
            )
        building: SlotWriter | None
        try:
            self._layout = await asyncio.to_thread(self._layout_ref)
            if register_only:
                copied = await owned(self._copy, lambda made: made[0].abort())
                building, found = copied
            else:
                building, found = await self._encode()
        except BaseException:
            await self._give_up()
            raise
        slot, transition = await finish(self._finish(building, found, register_only=register_only))
        self._seconds["total"] = time.perf_counter() - began
        return self._result(slot, transition, found)

    def _layout_ref(self) -> BlobRef:
        """The layout as sealed chunks: those of the parent when it has not changed."""
        source, parent = self._draft.source, self._draft.parent
        source.layout = with_match_keys(source.layout, parent.layout if parent else None, old_peers=self._old_peers)
        if self._known is not None:
            ref = self._known.parts[0].layout
            if ref.root == source.layout.root() and all(self._context.store.check(name) for name, _ in ref.chunks):
                return ref
        return self._announcer.keep_blob(source.layout.encode())

    async def _give_up(self) -> None:
        """Delete this publish attempt's chunks. Peers drop theirs when the next announcement arrives."""
        self._context.driver.give_up(self._draft.attempt)
        await finish(asyncio.to_thread(self._announcer.discard, self._diff.names if self._diff else ()))

    # -- encoding -------------------------------------------------------------------------------------------

    def _copy(self) -> tuple[SlotWriter, DiffResult]:
        """Copy the checkpoint into a slot and hash it. No patch is encoded, because the hosts have the bytes."""
        draft = self._draft
        with self._replica.slots.begin(draft.source.layout, draft.source).abort_on_error() as building:
            digests, sums = digests_and_sums(building.mapped, self._context.threads)
            found = DiffResult(bytearray(digests), sums=sums)
            draft.source.check_unchanged()
        return building, found

    async def _encode(self) -> tuple[SlotWriter | None, DiffResult]:
        """Encode the patch in threads, and list the finished chunks in index pages meanwhile."""
        draft = self._draft
        parent, building = (None, None) if draft.replaces else await self._begin(draft.parent)
        try:
            opening = self._opening()
            if self._draft.streamed:
                await self._announce(opening)
            pages = IndexPages(opening, self._key, self._context.driver, streamed=self._draft.streamed)
            loop = asyncio.get_running_loop()
            sealer = ChunkSealer(opening, 0)
            async with contextlib.AsyncExitStack() as stack:
                if parent is not None and draft.parent is not None:
                    if building and building.keep_old:
                        parent = replace(parent, files=OverwrittenParent(draft.parent.layout, building.mapped))
                    else:
                        files = await stack.enter_async_context(entered(self._replica.slots.hold(draft.parent)))
                        parent = replace(parent, files=files)
                job_bytes, chunk_bytes = self._sizes(opening)
                diff = self._diff = PatchEncoder(
                    draft.source,
                    parent,
                    building,
                    self._context.store,
                    sealer.seal,
                    made=pages.add,
                    advanced=lambda size: hand_over(loop, self._advance, size),
                    codec=self._context.codec_for(draft.stream, self._size, self._patch_share()),
                    job_bytes=job_bytes,
                    chunk_bytes=chunk_bytes,
                    threads=max(1, min(self._context.threads, self._context.memory_limit // batch_bytes(self._size))),
                )
                try:
                    found = await finish(asyncio.to_thread(diff.run), diff.stop.set)
                finally:
                    pages.close()
            await self._prefer_repair(found.distrusted)
            self._check_size(found)
            if not self._draft.streamed:
                await self._announce(opening)
            pages.flush()
            if draft.parent is not None:
                self._warnings = await asyncio.to_thread(
                    explain_large_patch,
                    draft.parent.layout,
                    draft.source.layout,
                    found.file_bytes,
                    found.distrusted_blocks,
                )
        except BaseException as error:
            if building:
                await finish(asyncio.to_thread(building.abort))
            _log.warning("publish aborted", stream=draft.stream, version=draft.version, reason=str(error))
            raise
        if found.distrusted and draft.parent is not None:
            damage = damage_in_blocks(draft.parent.layout, found.distrusted)
            _log.error("blocks of the parent were damaged and sent in full", blocks=found.distrusted_blocks)
            if building and building.keep_old:
                building.note_mismatch(damage)
            else:
                why = "some of its blocks were wrong when a patch was encoded"
                suspect = partial(self._replica.slots.auditor.suspect, draft.parent, why, damage)
                await owned(suspect, lambda _: building.abort() if building else None)
        if found.mended_jobs:
            _log.error("the standby slot was damaged and restored from the parent", runs=found.mended_jobs)
        return building, found

    def _check_size(self, found: DiffResult) -> None:
        limit_bytes = self._draft.max_patch_bytes
        if limit_bytes is not None and sum(made.size for made in found.chunks) > limit_bytes:
            raise NoSpaceError(
                "the incremental patch would leave the disk no room to rebuild the baseline after a reboot"
            )

    async def _prefer_repair(self, bad: list[int]) -> None:
        """Raise RepairFirstError if the right bytes of these blocks of the parent are available."""
        parent, got = self._draft.parent, dict[int, bytes]()
        if not (parent and self._known and self._draft.may_repair and 0 < len(bad) <= REPAIR_BLOCKS):
            return
        with contextlib.suppress(NotRetainedError, TimeoutError):
            async with asyncio.timeout(_REPAIR_S):
                if not await self._replica.reader.blocks(parent.manifest, bad, lambda n, b: got.update({n: bytes(b)})):
                    raise RepairFirstError(got)

    async def _begin(self, source: Slot | None) -> tuple[Parent | None, SlotWriter]:
        """Return the parent and a slot to build in, taking one from background work if necessary."""
        while True:
            try:
                parent = None if source is None else await finish(asyncio.to_thread(self._prepare_parent, source))
                return parent, await owned(
                    partial(self._replica.slots.begin, self._draft.source.layout, source), SlotWriter.abort
                )
            except SlotsBusyError:
                if not await self._make_way():
                    raise
            except SlotDamagedError:
                if source is not None:  # mended from now on, and no parent until it is
                    await finish(asyncio.to_thread(self._replica.versions.withdraw, source))
                raise

    def _opening(self) -> Opening:
        draft, node = self._draft, self._context.driver.node
        nodes = self._context.driver.view.assignable(draft.stream)
        assert self._layout is not None
        return Opening(
            draft.stream,
            draft.epoch,
            draft.version,
            draft.parent.manifest if draft.parent else b"",
            draft.attempt,
            self._size,
            (OpeningPart(node, draft.key, 0, self._layout),),
            assign_relays(
                nodes,
                node,
                int(self._patch_share() * self._size / MIN_CHUNK_BYTES),
                newcomers(nodes, draft.stream, node) if draft.parent is not None else frozenset(),
                stream=draft.stream,
            ),
        )

    async def _announce(self, opening: Opening) -> None:
        await self._announcer.announce(opening)
        draft = self._draft
        _log.info("announced", stream=draft.stream, version=draft.version, attempt=short(draft.attempt))

    def _prepare_parent(self, slot: Slot) -> Parent:
        """Collect the hashes that verify the parent, before an update in place can move or overwrite any of it."""
        layout, threads = self._draft.source.layout, self._context.threads
        with self._replica.slots.hold(slot) as files:
            checks = self._draft.parent_checks
            parent = Parent(files, b"" if checks else self._parent_digests(files), checks, sums=self._parent_sums())
            kept = {layout.files[file].path for file in plan(slot.layout, layout, same_bytes=True).kept}
            moved = [number for number, file in enumerate(slot.layout.files) if file.path not in kept]
            return replace(parent, verified=ParentVerifier(parent).verify_files(moved, threads))

    def _parent_sums(self) -> bytes:
        """Return the parent's signed element sums, or nothing if it has none or the chunk store lost them."""
        if not self._draft.parent_sums and self._known is not None:
            with contextlib.suppress(ChunkMissingError, ChunkCorruptError, SealError):
                return read_sums(self._context.store, self._known)
        return self._draft.parent_sums

    def _parent_digests(self, files: MappedFiles) -> bytes:
        """Read the parent's digest table, or recompute it if the chunk store lost it."""
        if self._known is not None:
            with contextlib.suppress(ChunkMissingError, ChunkCorruptError):
                return read_digests(self._context.store, self._known)
        digests = block_digests(files, self._context.threads)
        if not self._digest_roots or digest(digests) in self._digest_roots:
            return digests
        return bytes(len(digests))  # some block is damaged, and there is no telling which: none will match

    def _sizes(self, opening: Opening) -> tuple[int, int]:
        relays = [len(site.borders) for site in opening.roster]
        if self._draft.parent is None:
            return plan_sizes(self._size, 1.0, chunks_for(relays), incremental=False)
        return self._context.sizes_for(self._draft.stream, self._size, self._patch_share(), relays)

    def _patch_share(self) -> float:
        """Estimate the patch's size as a fraction of the model, from the previous patch."""
        known = self._known
        if self._draft.parent is None:
            return 1.0
        if known is None or known.kind is not Route.STEP or not self._size:
            return FIRST_PATCH_SHARE
        return max(sum(part.size for part in known.parts) / self._size, 1e-5)

    def _advance(self, size: int) -> None:
        self._done_bytes += size
        self._replica.gate.publish_advanced()
        self._progress(self._done_bytes, self._size)

    # -- finishing ------------------------------------------------------------------------------------------

    async def _finish(
        self, building: SlotWriter | None, found: DiffResult, *, register_only: bool
    ) -> tuple[Slot, Transition]:
        """Commit, then announce: from here on the version exists."""
        began = time.perf_counter()
        draft = self._draft

        def persist(objects: list[Signed]) -> Slot | None:
            self._context.catalog.put_objects(objects)
            if building is None:
                return None
            try:
                return building.commit(draft.epoch, draft.version, transition.target, draft.label, proven=True)
            except (StorageError, OSError):
                if (slot := self._replica.slots.recorded(transition.target)) is None:
                    raise
            # The slot cannot go back, so the version stands. It only lacks its name, which maintenance retries.
            with going_on("a slot was not renamed"):
                building.abort()
            return replace(slot, path=slot.served_path)

        try:
            manifest, transition = await asyncio.to_thread(self._describe, found, register_only=register_only)
            slot = await self._announcer.commit(manifest, [transition], persist)
        except Exception:
            try:
                if building:
                    await asyncio.to_thread(building.abort)
            finally:
                await self._give_up()
            raise
        if slot is None:
            return await self._replace_slot(manifest, transition), transition
        self._replica.versions.committed(slot)
        self._replica.schedule.update_standby((transition,))
        self._seconds["commit"] = time.perf_counter() - began
        return slot, transition

    async def _replace_slot(self, manifest: Manifest, snapshot: Transition) -> Slot:
        """Build the slot from the signed snapshot. The version exists even if that fails, and the replica retries."""
        replica, draft, old = self._replica, self._draft, self._draft.replaces
        assert old is not None
        try:
            await replica.give_way_to([snapshot], manifest.size)
            slot = await asyncio.to_thread(replica.builder.rebuild, [snapshot], manifest, None)
        except (StorageError, OSError) as error:
            self._warnings.append(f"the head has no files of this version yet: {error}")
            replica.versions.lost()
            new = replace(old, epoch=draft.epoch, version=draft.version, manifest=snapshot.target, label=draft.label)
            return replace(new, path=new.served_path, layout=draft.source.layout, proven=False)
        replica.versions.committed(slot)
        return slot

    def _describe(self, found: DiffResult, *, register_only: bool) -> tuple[Manifest, Transition]:
        """Store the metadata blobs, and return the version's manifest and patch record."""
        draft, context = self._draft, self._context
        assert self._layout is not None
        digests = self._announcer.keep_blob(bytes(found.digests), found.sums)
        own = OpeningPart(context.driver.node, draft.key, 0, self._layout)
        part = self._announcer.part(own, [(made.name, made.size) for made in found.chunks], digests)
        roots = (ManifestPart(self._layout.root, digests.root),)
        version = draft.stream, draft.epoch, draft.version
        declared = draft.engine_settings, draft.format
        manifest = Manifest(*version, self._head, draft.attempt, draft.label, self._size, roots, *declared)
        target = self._announcer.digest(manifest)
        if register_only:
            kind, source = Route.BASE, target
        elif draft.parent is None:
            kind, source = Route.FULL, b""
        else:
            kind, source = Route.STEP, draft.parent.manifest
        checksums = digest(found.checks) if found.checks else b""
        return manifest, Transition(
            draft.stream, draft.epoch, draft.version, kind, source, target, draft.attempt, (part,), checksums
        )

    def _result(self, slot: Slot, transition: Transition, found: DiffResult) -> Published:
        return Published(
            slot,
            self._size,
            sum(part.size for part in transition.parts),
            found.elements,
            found.changed,
            len(found.chunks),
            found.seconds | self._seconds,
            bytes(found.checks),
            tuple(self._warnings),
            found.sums,
            self._draft.engine_settings,
        )
