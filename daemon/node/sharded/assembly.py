"""On the head, authorise the trainer nodes for one publish and sign the version that their parts make.

Part 0 of a patch carries the whole layout, digest table and element sums, and the others only chunks. Receivers
concatenate the parts' metadata, so they see an ordinary checkpoint.

A *streamed* patch is announced before it is encoded. Each node has a reserved range of chunk indexes, and tells the
head of its new chunks, which the head lists in index pages. If a node runs out of indexes, the nodes number and encrypt
all chunks again under another publish ID. That patch, like one with a node of an earlier release, is announced at the
commit.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

import structlog
from msgspec.structs import replace

from ....protocol.chain.bootstrap_chain import bootstrap_chain
from ....protocol.chain.durability import MIRROR
from ....protocol.chain.snapshot_policy import due_anchors, size_of
from ....protocol.errors import MessageError
from ....protocol.ids import digest, short
from ....protocol.scheduler.relay_assignment import assign_relays, chunks_for, newcomers
from ....protocol.sharding.block_hashes import PartialHashes
from ....protocol.sharding.records import MAX_NODES, Grant, Mode, Numbering, PartReceipt, PartReport, SignedPart
from ....protocol.swarm.patch_state import MAX_CHUNKS
from ....protocol.wire.encryption import INDEX_ENTRY, index_entries, open_trailer
from ....protocol.wire.layout import Layout
from ....protocol.wire.manifest import (
    BlobRef,
    IndexPage,
    Manifest,
    ManifestPart,
    Opening,
    OpeningPart,
    RosterSite,
    Route,
    Transition,
    TransitionPart,
)
from ....protocol.wire.messages import NewChunks
from ....protocol.wire.signatures import peek, sign, verify
from ....storage.catalog.database import Mark
from ....storage.parallel import in_threads
from ....storage.shares.batches import BatchLayout
from ...errors import RefusedError
from ...ipc.errors import UnavailableError
from ...runtime.threads import finish
from ..net.driver import SwarmDriver
from ..publish.announcement import Announcer
from ..publish.chunk_sizing import MIN_CHUNK_BYTES
from ..publish.context import PublishContext, Signed
from ..publish.publisher import Reservation
from ..publish.version_encoder import FIRST_PATCH_SHARE
from ..replica.upkeep.maintenance import going_on
from .hand_off import step_source
from .step_copies import keep_step

_log: Final = structlog.get_logger(__name__)

_T = TypeVar("_T")

_THREAD_BYTES: Final = 2 * 1024 * 1024
"""Reports get one verification thread for each so many bytes."""


@dataclass(frozen=True, slots=True)
class Assembled:
    """A committed version, and the patch that hosts take to it."""

    manifest: Manifest
    patch: Transition
    elements: int
    changed: int


class Assembly:
    """One sharded publish on the head, until `close`. Raises DaemonError unless all `nodes` are online members."""

    def __init__(
        self, context: PublishContext, reserved: Reservation, label: str, layout: BatchLayout, nodes: Sequence[bytes]
    ) -> None:
        self._context = context
        self._driver = context.driver
        self._gossip = context.driver.view.records
        self._reserved = reserved
        self.warnings = reserved.warnings
        self._announcer = Announcer(context, reserved.key)
        self._label = label
        self._layout = layout
        self._nodes = tuple(nodes)
        _check_nodes(self._driver, self._nodes)
        stream = reserved.stream
        epoch, source = self._gossip.streams[stream].epoch, step_source(self._driver.view, stream, self._nodes)
        self._latest = self._gossip.head_digest(stream) or b""
        parent, start = (b"", b""), self._gossip.manifests.get(source)
        # The last version of an earlier epoch may have been lost with its head.
        if start and (start.epoch == epoch or source in self._driver.view.hosted_versions(stream)):
            parent = source, start.attempt
            if source != self._latest:
                _log.warning("skipping versions that were lost with a trainer node", stream=stream, after=start.version)
        known = self._driver.view.transition_to(stream, parent[0])
        is_step = known is not None and known.kind is Route.STEP and layout.size > 0
        self._patch_share = max(size_of(known) / layout.size, 1e-5) if known and is_step else FIRST_PATCH_SHARE
        relays = [len(site.borders) for site in self._roster(None, incremental=False)]
        skipped = self._gossip.manifests.get(self._latest) if parent[0] != self._latest else None
        self.grant = Grant(
            stream,
            epoch,
            reserved.version,
            secrets.token_bytes(16),
            secrets.token_bytes(16),
            *parent,
            layout.root,
            self._nodes,
            chunks_for(relays),
            context.codec_for(stream, layout.size, self._patch_share).bands,
            context.sizes_for(stream, layout.size, self._patch_share, relays)[0],
            (skipped.epoch, skipped.version) if skipped else (0, 0),
        )
        self.signed_grant = sign(self.grant, reserved.key)
        self._parent_blobs = {ref.root: ref for part in known.parts for ref in part.blobs} if known else {}
        self._blobs = dict(self._parent_blobs)
        self._streamed: Opening | None = None
        self._numberings: Sequence[Numbering] = ()
        self._listed: list[tuple[int, NewChunks]] = []  # with the number of the part
        self._unlisted: list[int] = []  # each part's first index that no page has
        self._committed = False
        self._threads = 1
        self.join_s = 0.0
        """The seconds that verifying the reports and joining their hashes took."""

    @classmethod
    async def begin(
        cls, context: PublishContext, reserved: Reservation, label: str, layout: BatchLayout, nodes: Sequence[bytes]
    ) -> Assembly:
        """Create the stream if it is new, unless the publish is refused."""
        _check_nodes(context.driver, tuple(nodes))
        await reserved.open_stream()
        return cls(context, reserved, label, layout, nodes)

    def snapshot_due(self, full_every: int) -> bool:
        """Return whether a new host's patch chain is missing, too long, or has left with a trainer node."""
        grant = self.grant
        if grant.stream in self._driver.wants_snapshot:
            return True
        chain = bootstrap_chain(self._gossip.routes(grant.stream), grant.parent)
        online = self._driver.view.online()
        hosts = (node for node, record in online.items() if grant.stream not in record.seeding)
        holdings = self._driver.view.holdings(grant.stream, (*self._nodes, *hosts))
        if not chain or holdings.without({MIRROR}).recipe(grant.parent) is None:  # not every host reads the mirror
            return True
        by_number = self._driver.view.has_old_followers(grant.stream)
        due = due_anchors(
            grant.parent, grant.version, chain, frozen=None, anchor_every=0, full_every=full_every, by_number=by_number
        )
        return bool(due)

    async def announce(self, mode: Mode, numberings: Sequence[Numbering]) -> None:
        """Announce a streamed patch, and list its chunks from now on. Raises MessageError for ranges that overlap."""
        ends = [each.first + each.count for each in numberings]
        following = [*(each.first for each in numberings[1:]), MAX_CHUNKS]
        if len(numberings) != len(self._nodes) or any(map(int.__gt__, ends, following)):
            raise MessageError(f"each node needs its own range of chunk indexes, up to {MAX_CHUNKS}")
        layouts = await finish(asyncio.to_thread(self._layout_blobs))
        attempt, source = self.grant.patches(mode, streamed=True)[0]
        parts = [
            OpeningPart(node, each.key, each.first, layout)
            for node, each, layout in zip(self._nodes, numberings, layouts, strict=True)
        ]
        chunks = int((self._patch_share if source else 1) * self._layout.size / MIN_CHUNK_BYTES)
        self._streamed = self._opening(source, attempt, parts, chunks)
        self._numberings, self._unlisted = numberings, [each.first for each in numberings]
        self._driver.assembling[attempt] = self._list
        await self._announcer.announce(self._streamed)

    async def close(self) -> None:
        """Delete the data of a publish that was not committed. Peers drop theirs when the next publish begins."""
        self._driver.assembling.pop(self.grant.streamed_attempt, None)
        if not self._committed:
            await self._give_up()

    async def commit(self, parts: Sequence[SignedPart], job: int = 0) -> Assembled:
        """Verify the parts, which are in the order of the grant's nodes, then commit and announce the version.

        Raises RefusedError for a part that was not authorised, and ProtocolError for parts that do not fit together.
        """
        self._driver.assembling.pop(self.grant.streamed_attempt, None)
        _check_nodes(self._driver, self._nodes)
        if len(parts) != len(self._nodes):
            raise RefusedError(
                f"{len(self._nodes)} nodes were authorised, but {len(parts)} supplied a part", remedy="publish again"
            )
        self._threads = min(self._context.threads, 1 + sum(len(report) for _, report in parts) // _THREAD_BYTES)
        by_node = list(zip(self._nodes, parts, strict=True))
        reports = await self._joining(lambda: in_threads(lambda each: self._report(*each), by_node, self._threads))
        return await finish(self._commit(reports, job))

    async def _joining(self, work: Callable[[], _T]) -> _T:
        def timed() -> _T:
            began = time.perf_counter()
            result = work()
            self.join_s += time.perf_counter() - began
            return result

        return await asyncio.to_thread(timed)

    def _list(self, node: bytes, new: NewChunks) -> None:
        """Sign an index page for a node's new chunks. Raises ProtocolError unless they are new and in its range."""
        if node not in self._nodes:
            raise MessageError(f"node {short(node)} has no part in publish {short(new.attempt)}")
        part = self._nodes.index(node)
        own, end = self._numberings[part], new.first + len(index_entries(new.entries))
        if new.first < self._unlisted[part] or end > own.first + own.count:
            raise MessageError(f"node {short(node)} listed chunk indexes twice or outside its range")
        self._unlisted[part] = end
        self._listed.append((part, new))
        page = IndexPage(self.grant.stream, new.attempt, part, new.first, new.entries)
        self._driver.add_page(sign(page, self._reserved.key))

    def _report(self, node: bytes, part: SignedPart) -> PartReport:
        signed_receipt, report = part
        key = peek(signed_receipt, PartReceipt).node_key
        if digest(key) != node:
            raise RefusedError(
                f"node {short(digest(key))} is not authorised to supply the part of node {short(node)}",
                remedy="check that each rank uses its own node's daemon",
            )
        if verify(signed_receipt, PartReceipt, key) != PartReceipt(self.grant.attempt, key, digest(report)):
            raise RefusedError(
                f"the part of node {short(node)} was altered or belongs to another publish", remedy="publish again"
            )
        return PartReport.decode(report)

    def _roster(self, chunks: int | None, *, incremental: bool) -> tuple[RosterSite, ...]:
        head, stream = self._driver.node, self._reserved.stream
        assignable = self._driver.view.assignable(stream)
        nodes = {node: record for node, record in assignable.items() if node not in self._nodes[1:]}
        if head in nodes and (trainer := self._gossip.nodes.get(self._nodes[-1])):  # a head without a rank may be far
            nodes[head] = replace(nodes[head], site=trainer.site)
        without = newcomers(nodes, stream, head) if incremental else frozenset()
        return assign_relays(nodes, head, chunks, without, stream=stream)

    async def _commit(self, reports: Sequence[PartReport], job: int) -> Assembled:
        streamed = reports[0].streamed
        if self._streamed is not None and not streamed:
            await self._give_up()
        try:
            manifest, patches = await self._joining(partial(self._describe, reports, job))
            persist, patch = partial(self._persist, patches[0].target), patches[0]
            parts = [OpeningPart(part.node, part.key, part.first, part.layout) for part in patch.parts]
            opening = self._opening(patch.source, patch.attempt, parts, sum(part.count for part in patch.parts))
            if streamed:
                self._check_streamed(opening, reports)
            await self._announcer.commit(manifest, patches, persist, opening=None if streamed else opening)
        except Exception:
            await self._give_up()
            raise
        self._committed = True
        with going_on("could not keep a copy of an incremental patch"):
            await keep_step(self._context, patches[0], manifest.size)
        elements, changed = sum(each.elements for each in reports), sum(each.changed for each in reports)
        return Assembled(manifest, patches[0], elements, changed)

    def _check_streamed(self, final: Opening, reports: Sequence[PartReport]) -> None:
        """Require the patch to be the one that hosts have been downloading."""
        if self._streamed is None or (self._streamed.source, self._streamed.parts) != (final.source, final.parts):
            raise MessageError("the parts are not those that were announced")
        for number, new in self._listed:
            part = reports[number].patches[0]
            if not part.index.startswith(new.entries, (new.first - part.first) * INDEX_ENTRY.size):
                raise MessageError(
                    f"node {short(self._nodes[number])} reported chunks that differ "
                    "from those it had listed during the publish"
                )

    def _describe(self, reports: Sequence[PartReport], job: int) -> tuple[Manifest, list[Transition]]:
        """Store the version's metadata blobs, and return its manifest and patch records."""
        grant, mode, streamed = self.grant, reports[0].mode, reports[0].streamed
        kinds = grant.patches(mode, streamed=streamed)
        if any((each.mode, each.streamed, len(each.patches)) != (mode, streamed, len(kinds)) for each in reports):
            raise MessageError("the trainer nodes encoded different kinds of patch")
        hasher = self._layout.hasher
        spread = partial(in_threads, threads=self._threads)
        hashes = hasher.merge([PartialHashes(each.subtrees, each.edges, each.leaf_sum) for each in reports], spread)
        sums = self._layout.version_sums([each.element_sums for each in reports])
        tables = [self._blob(hasher.digests_of(hashes), sums), *(self._blob(b"") for _ in reports[1:])]
        metadata, leaf_sum = list(zip(self._layout_blobs(), tables, strict=True)), hasher.leaf_sum(hashes)
        roots = tuple(ManifestPart(layout.root, digests.root) for layout, digests in metadata)
        version = grant.stream, grant.epoch, grant.version
        declared = self._reserved.engine_settings, self._reserved.format
        manifest = Manifest(*version, self._latest, kinds[0][0], self._label, self._layout.size, roots, *declared)
        target = self._announcer.digest(manifest)
        patches = []
        for number, (attempt, source) in enumerate(kinds):
            parts, first = [], 0
            for node, report, blobs in zip(self._nodes, reports, metadata, strict=True):
                part = report.patches[number]
                sizes = [size for _, size in index_entries(part.index)]
                first = max(first, part.first) if streamed and not number else first
                if part.first != first or first + len(sizes) > MAX_CHUNKS:
                    raise MessageError(f"chunks must be numbered without gaps, up to {MAX_CHUNKS}")
                parts.append(
                    TransitionPart(node, part.key, first, len(sizes), sum(sizes), *blobs, self._blob(part.index))
                )
                first += len(sizes)
            kind = Route.STEP if source else Route.FULL
            patches.append(
                Transition(*version, kind, source, target, attempt, tuple(parts), leaf_sum=leaf_sum, job=job)
            )
        return manifest, patches

    def _layout_blobs(self) -> list[BlobRef]:
        return [self._blob(self._layout.encoded), *(self._blob(Layout(()).encode()) for _ in self._nodes[1:])]

    def _blob(self, data: bytes, trailer: bytes | None = None) -> BlobRef:
        """Store a blob, or reuse the parent's if it is equal, so that hosts need not fetch it again.

        A root does not cover the trailer, so a `trailer` is compared too, even an empty one.
        """
        known, store = self._blobs.get(digest(data)), self._context.store
        if (
            known is None
            or not all(store.check(name) for name, _ in known.chunks)
            or (trailer is not None and open_trailer(known, [store.get(name) for name, _ in known.chunks]) != trailer)
        ):
            known = self._announcer.keep_blob(data, trailer or b"")
            self._blobs[known.root] = known
        return known

    def _opening(self, source: bytes, attempt: bytes, parts: Sequence[OpeningPart], chunks: int) -> Opening:
        grant, roster = self.grant, self._roster(chunks, incremental=bool(source))
        return Opening(
            grant.stream, grant.epoch, grant.version, source, attempt, self._layout.size, tuple(parts), roster
        )

    def _persist(self, manifest: bytes, objects: list[Signed]) -> None:
        grant = self.grant
        self._context.commit_without_slot(grant.stream, Mark(grant.epoch, grant.version, manifest), objects)

    async def _give_up(self) -> None:
        """Drop the streamed patch and the metadata made for it. Peers delete theirs too, so none is used again."""
        self._driver.give_up(self.grant.streamed_attempt)
        self._blobs, self._streamed = dict(self._parent_blobs), None
        await finish(asyncio.to_thread(self._announcer.discard))


def _check_nodes(driver: SwarmDriver, nodes: tuple[bytes, ...]) -> None:
    if len(nodes) > MAX_NODES:
        raise RefusedError(
            f"{len(nodes)} trainer nodes hold weights, but the limit is {MAX_NODES}",
            remedy="use fewer trainer nodes",
        )
    if nodes[:1] != (driver.node,) or len(set(nodes)) != len(nodes):
        raise MessageError("the trainer nodes must be distinct and begin with the head")
    online = driver.view.is_online
    if absent := [short(node) for node in nodes if not (driver.view.records.is_member(node) and online(node))]:
        may_return = all(map(driver.view.records.is_member, nodes))  # as after the head's own restart
        raise (UnavailableError if may_return else RefusedError)(
            f"trainer node {', '.join(absent)} is offline, revoked or not in the head's cluster",
            remedy="see 'patchswarm peers' on the head",
        )
