"""Publish an older version again as an incremental patch, on a head that has no copy of the model.

The new version has the older one's layout, digest table and element sums.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Sequence
from functools import partial

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.dtypes import BITS
from ....protocol.scheduler.relay_assignment import assign_relays, newcomers
from ....protocol.wire.layout import Layout
from ....protocol.wire.manifest import (
    Manifest,
    ManifestPart,
    Opening,
    OpeningPart,
    Route,
    Transition,
)
from ....storage.catalog.database import Mark
from ....storage.errors import NotRetainedError
from ...ipc.schemas import PublishResult
from ...runtime.threads import finish
from ..replica.building.patch_reader import read_sums
from ..replica.copies import Copy
from ..replica.version_reader import VersionReader
from .announcement import Announcer
from .context import PublishContext
from .publisher import Reservation
from .window_encoder import WindowEncoder


class RollbackStep:
    """One attempt to publish `target` again as an incremental patch. `copies` are local copies of any versions."""

    def __init__(
        self,
        context: PublishContext,
        reserved: Reservation,
        reader: VersionReader,
        target: bytes,
        copies: Sequence[Copy],
    ) -> None:
        self._context = context
        self._reserved = reserved
        self._reader = reader
        self._target = target
        self._latest = context.driver.view.records.head_digest(reserved.stream) or b""
        self._copies = copies
        self._encoder = WindowEncoder(context, reader.window_blocks, context.store.add)
        self._announcer = Announcer(context, reserved.key)
        self._is_committed = False

    async def publish(self, label: str) -> PublishResult:
        """Publish the version as an incremental patch from the newest one that hosts can get without this node's pins.

        Raises NotRetainedError if there is none or either version cannot be read, and StorageError.
        """
        began_s, reader, stream = time.monotonic(), self._reader, self._reserved.stream
        if (source := self._context.driver.view.holdings(stream).newest()) is None:
            raise NotRetainedError("no connected node has a version from which an incremental patch could start")
        parent = await reader.patches.patch_to(source.target)
        epoch, hosted = await self._reserved.open_stream(), self._context.driver.view.hosted_versions(stream)
        if parent.epoch != epoch and parent.target not in hosted:
            raise NotRetainedError("the latest version is of an earlier epoch, and no host has it")
        try:
            async with reader.reading(parent.target) as old, reader.reading(self._target) as new:
                original = await reader.patches.patch_to(self._target)
                opening = await self._opening(parent, epoch, new.layout)
                sums = await asyncio.to_thread(read_sums, self._context.store, original)
                await self._encoder.encode(opening, old, new, self._copies)
            patch = await finish(self._commit(opening, original, new.digests, sums, label))
        finally:
            if not self._is_committed:
                await finish(asyncio.to_thread(self._announcer.discard, dict(self._encoder.chunks)))
        elements = sum(8 * each.size // BITS[each.kind] for file in new.layout.files for each in file.regions)
        return PublishResult(
            stream=stream,
            epoch=patch.epoch,
            version=patch.version,
            label=label,
            manifest=patch.target.hex(),
            changed_fraction=self._encoder.changed / max(elements, 1),
            changed_elements=self._encoder.changed,
            full_bytes=opening.size,
            patch_bytes=size_of(patch),
            ratio=opening.size / size_of(patch) if self._encoder.chunks else 0.0,
            chunks=len(self._encoder.chunks),
            seconds={"total": time.monotonic() - began_s},
            warnings=list(self._reserved.warnings),
            engine_settings=self._reserved.engine_settings,
        )

    async def _opening(self, parent: Transition, epoch: int, layout: Layout) -> Opening:
        driver, stream, blob = self._context.driver, parent.stream, parent.parts[0].layout
        if blob.root != layout.root():
            blob = await finish(asyncio.to_thread(self._announcer.keep_blob, layout.encode()))
        nodes = driver.view.assignable(stream)
        roster = assign_relays(nodes, driver.node, None, newcomers(nodes, stream, driver.node), stream=stream)
        part, version = OpeningPart(driver.node, secrets.token_bytes(32), 0, blob), self._reserved.version
        return Opening(stream, epoch, version, parent.target, secrets.token_bytes(16), layout.size, (part,), roster)

    async def _commit(
        self, opening: Opening, original: Transition, digests: bytes, sums: bytes, label: str
    ) -> Transition:
        context, (own,), announcer = self._context, opening.parts, self._announcer
        table = await asyncio.to_thread(announcer.keep_blob, digests, sums)
        parts = (await asyncio.to_thread(announcer.part, own, self._encoder.chunks, table),)
        version, roots = (opening.stream, opening.epoch, opening.version), (ManifestPart(own.layout.root, table.root),)
        declared = self._reserved.engine_settings, self._reserved.format
        manifest = Manifest(*version, self._latest, opening.attempt, label, opening.size, roots, *declared)
        ends = opening.source, announcer.digest(manifest)
        patch = Transition(*version, Route.STEP, *ends, opening.attempt, parts, leaf_sum=original.leaf_sum)
        persist = partial(context.commit_without_slot, patch.stream, Mark(patch.epoch, patch.version, patch.target))
        await announcer.commit(manifest, [patch], persist, opening=opening)
        self._is_committed = True
        return patch
