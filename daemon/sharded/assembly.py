"""On the head, authorise the trainer nodes for one publish and sign the version that their parts make.

Part 0 of a patch carries the whole layout and digest table, and the others only chunks. Receivers concatenate the
parts' metadata, so they see an ordinary checkpoint. Nothing is announced before the commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from ...protocol.chain.snapshot_policy import due_anchors
from ...protocol.errors import MessageError
from ...protocol.ids import digest, short
from ...protocol.scheduler.relay_assignment import assign_relays, chunks_for, newcomers
from ...protocol.sharding.block_hashes import PartialHashes
from ...protocol.sharding.bootstrap_chain import bootstrap_chain
from ...protocol.sharding.records import MAX_NODES, Grant, PartReceipt, PartReport, SignedPart
from ...protocol.swarm.patch_state import MAX_CHUNKS
from ...protocol.wire.encryption import index_entries
from ...protocol.wire.layout import Layout
from ...protocol.wire.manifest import (
    BlobRef,
    Manifest,
    ManifestPart,
    Opening,
    OpeningPart,
    RosterSite,
    Route,
    Transition,
    TransitionPart,
)
from ...protocol.wire.serialization import unpack_as
from ...protocol.wire.signatures import peek, sign, verify
from ...storage.catalog.database import Mark
from ...storage.errors import StorageError
from ...storage.shares.batches import BatchLayout
from ..errors import RefusedError
from ..publish._announcement import Announcer
from ..publish.context import PublishContext, Signed
from ..publish.publisher import Reservation
from ..runtime.threads import finish


@dataclass(frozen=True, slots=True)
class Assembled:
    """A committed version, and the patch that hosts take to it."""

    manifest: Manifest
    patch: Transition
    elements: int
    changed: int


class Assembly:
    """One sharded publish on the head. Raises RefusedError unless all `nodes` are members that are online."""

    def __init__(
        self, context: PublishContext, reserved: Reservation, label: str, layout: BatchLayout, nodes: Sequence[bytes]
    ) -> None:
        self._context = context
        self._driver = context.driver
        self._gossip = context.driver.swarm.gossip
        self._reserved = reserved
        self._announcer = Announcer(context, reserved.key)
        self._label = label
        self._layout = layout
        self._nodes = tuple(nodes)
        self._check_nodes()
        stream = reserved.stream
        epoch, latest = reserved.open_stream(), self._gossip.head(stream)
        self._latest = self._gossip.head_digest(stream) or b""
        parent = (self._latest, latest.attempt) if latest and latest.epoch == epoch else (b"", b"")
        chunks = chunks_for(len(site.borders) for site in self._roster(None, incremental=False))
        attempts = secrets.token_bytes(16), secrets.token_bytes(16)
        self.grant = Grant(stream, epoch, reserved.version, *attempts, *parent, layout.root, self._nodes, chunks)
        self.signed_grant = sign(self.grant, reserved.key)
        known = self._driver.view.transition_to(stream, parent[0])
        self._blobs = {ref.root: ref for part in known.parts for ref in part.blobs} if known else {}
        self._stored: list[bytes] = []

    def snapshot_due(self, full_every: int) -> bool:
        """Return whether a new host's patch chain is missing, too long, or depends on a node that has left."""
        grant = self.grant
        chain = bootstrap_chain(self._gossip.routes(grant.stream), grant.parent)
        if not chain or any(part.node not in self._nodes for patch in chain for part in patch.parts):
            return True
        return bool(due_anchors(grant.parent, grant.version, chain, frozen=None, anchor_every=0, full_every=full_every))

    async def commit(self, parts: Sequence[SignedPart]) -> Assembled:
        """Verify the parts, which are in the order of the grant's nodes, then commit and announce the version.

        Raises RefusedError for a part that was not authorised, and ProtocolError for parts that do not fit together.
        """
        self._check_nodes()
        if len(parts) != len(self._nodes):
            raise RefusedError(
                f"{len(self._nodes)} nodes were authorised, but {len(parts)} supplied a part", remedy="publish again"
            )
        reports = await asyncio.to_thread(lambda: list(map(self._report, self._nodes, parts)))
        return await finish(self._commit(reports))

    def _check_nodes(self) -> None:
        if len(self._nodes) > MAX_NODES:
            raise RefusedError(
                f"{len(self._nodes)} trainer nodes hold weights, but the limit is {MAX_NODES}",
                remedy="use fewer trainer nodes",
            )
        if self._nodes[:1] != (self._driver.node,) or len(set(self._nodes)) != len(self._nodes):
            raise MessageError("the trainer nodes must be distinct and begin with the head")
        online = self._driver.swarm.presence.is_online
        if absent := [short(node) for node in self._nodes if not (self._gossip.is_member(node) and online(node))]:
            raise RefusedError(
                f"trainer node {', '.join(absent)} is offline, revoked or not in the head's cluster: "
                "see 'patchswarm peers' on the head"
            )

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
        return unpack_as(report, PartReport, limit=len(report))

    def _roster(self, chunks: int | None, *, incremental: bool) -> tuple[RosterSite, ...]:
        head, stream = self._driver.node, self._reserved.stream
        assignable = self._driver.swarm.presence.assignable(stream)
        nodes = {node: record for node, record in assignable.items() if node not in self._nodes[1:]}
        return assign_relays(nodes, head, chunks, newcomers(nodes, stream, head) if incremental else frozenset())

    async def _commit(self, reports: Sequence[PartReport]) -> Assembled:
        try:
            manifest, patches = await asyncio.to_thread(self._describe, reports)
            persist = partial(self._persist, patches[0].target)
            await self._announcer.commit(manifest, patches, persist, opening=self._opening(patches[0]))
        except Exception:
            await asyncio.to_thread(self._discard)
            raise
        elements, changed = sum(each.elements for each in reports), sum(each.changed for each in reports)
        return Assembled(manifest, patches[0], elements, changed)

    def _describe(self, reports: Sequence[PartReport]) -> tuple[Manifest, list[Transition]]:
        """Store the version's metadata blobs, and return its manifest and patch records."""
        grant, mode = self.grant, reports[0].mode
        if any(each.mode is not mode or len(each.patches) != len(grant.patches(mode)) for each in reports):
            raise MessageError("the trainer nodes encoded different kinds of patch")
        table = self._layout.hasher.digests([PartialHashes(each.subtrees, each.edges) for each in reports])
        metadata = [(self._blob(self._layout.encoded), self._blob(table))]
        metadata += [(self._blob(Layout(()).encode()), self._blob(b"")) for _ in reports[1:]]
        roots = tuple(ManifestPart(layout.root, digests.root) for layout, digests in metadata)
        version = grant.stream, grant.epoch, grant.version
        manifest = Manifest(*version, self._latest, grant.attempt, self._label, self._layout.size, roots)
        target = self._announcer.digest(manifest)
        patches = []
        for number, (attempt, source) in enumerate(grant.patches(mode)):
            parts, first = [], 0
            for node, report, blobs in zip(self._nodes, reports, metadata, strict=True):
                part = report.patches[number]
                sizes = [size for _, size in index_entries(part.index)]
                if part.first != first or first + len(sizes) > MAX_CHUNKS:
                    raise MessageError(f"chunks must be numbered without gaps, up to {MAX_CHUNKS}")
                parts.append(
                    TransitionPart(node, part.key, first, len(sizes), sum(sizes), *blobs, self._blob(part.index))
                )
                first += len(sizes)
            kind = Route.STEP if source else Route.FULL
            patches.append(Transition(*version, kind, source, target, attempt, tuple(parts)))
        return manifest, patches

    def _blob(self, data: bytes) -> BlobRef:
        """Store a blob, or reuse the parent's if it is equal, so that hosts need not fetch it again."""
        known = self._blobs.get(digest(data))
        if known is None or not all(self._context.store.check(name) for name, _ in known.chunks):
            known = self._context.keep_blob(data, sync=False)
            self._blobs[known.root] = known
            self._stored += [name for name, _ in known.chunks]
        return known

    def _opening(self, patch: Transition) -> Opening:
        parts = tuple(OpeningPart(part.node, part.key, part.first, part.layout) for part in patch.parts)
        roster = self._roster(sum(part.count for part in patch.parts), incremental=bool(patch.source))
        version = patch.stream, patch.epoch, patch.version
        return Opening(*version, patch.source, patch.attempt, self._layout.size, parts, roster)

    def _persist(self, manifest: bytes, objects: list[Signed]) -> None:
        self._context.store.sync(self._stored)
        grant = self.grant
        self._context.commit_without_slot(grant.stream, Mark(grant.epoch, grant.version, manifest), objects)

    def _discard(self) -> None:
        with contextlib.suppress(StorageError, OSError):  # the caller reports the first error
            for name in self._stored:
                self._context.store.remove(name)
