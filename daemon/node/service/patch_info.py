"""Describe the known patches, their contents and their download progress."""

from __future__ import annotations

import asyncio
import re
from collections import Counter, OrderedDict
from typing import Final

from ....protocol.bitmap import to_ranges
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.codec.format.record import SPARSE, Reader, Record
from ....protocol.dtypes import BITS
from ....protocol.wire.layout import Layout, Role
from ....protocol.wire.manifest import Route, Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import ChunkMissingError
from ...ipc.errors import UnknownVersionError, require_published
from ..api.routes.events import ChunkMap, GroupChange, PatchContents, PatchInfo
from ..net.driver import SwarmDriver
from ..replica.building.patch_reader import chunk_readers, read_layout

MAX_READ_BYTES: Final = 256 * 1024 * 1024
"""A larger patch is not opened only to look at it."""
_KEPT: Final = 64
_FROM_DIRS: Final = "compare the two checkpoints with 'patchswarm inspect --dirs OLD NEW'"
_NUMBER: Final = re.compile(r"(?<![A-Za-z0-9])\d+(?![A-Za-z0-9])")


class PatchInspector:
    """Describes the patches of this node's streams. Used on the event loop."""

    def __init__(self, driver: SwarmDriver, store: ChunkStore) -> None:
        self._view = driver.view
        self._store = store
        self._read: OrderedDict[bytes, list[GroupChange]] = OrderedDict()

    def known(self, stream: str) -> list[PatchInfo]:
        """Return every known patch, newest version first."""
        here = {each.attempt for each in self._view.complete(stream)}
        found = [self._info(each, here=each.attempt in here) for each in self._view.records.routes(stream)]
        return sorted(found, key=lambda info: (info.epoch, info.version, info.kind), reverse=True)

    async def contents(self, stream: str, version: int) -> PatchContents:
        """Describe what the patch to a version changes. If there are several, use the one that is cheapest to read."""
        found = [each for each in self._view.complete(stream) if each.version == version]
        if not found:
            require_published(stream, version, self._view.published(stream))
            raise UnknownVersionError(
                f"no patch to version {version} of {stream} is complete on this node", remedy=_FROM_DIRS
            )
        transition = min(found, key=size_of)
        if size_of(transition) > MAX_READ_BYTES:
            raise UnknownVersionError(
                f"the patch to version {version} of {stream} is too large to inspect", remedy=_FROM_DIRS
            )
        groups = self._read.get(transition.attempt)
        if groups is None:
            try:
                groups = await asyncio.to_thread(self._look_into, transition)
            except ChunkMissingError:
                raise UnknownVersionError(
                    f"the patch to version {version} of {stream} was just deleted", remedy=_FROM_DIRS
                ) from None
            self._read[transition.attempt] = groups
            if len(self._read) > _KEPT:
                self._read.popitem(last=False)
        return PatchContents(patch=self._info(transition, here=True), groups=groups)

    def fetching(self, stream: str) -> list[ChunkMap]:
        """Describe each incomplete patch in the chain to the newest version, oldest first."""
        series = self._view.patches
        legs = [series[attempt] for attempt in self._view.planned(stream) if attempt in series]
        return [
            ChunkMap(
                version=leg.version[1],
                chunks=len(leg.chunks),
                here=list(to_ranges(leg.have.data)),
                asked=list(to_ranges(leg.asked.data & ~leg.have.data)),
            )
            for leg in sorted(legs, key=lambda leg: leg.version)
            if not leg.complete()
        ]

    def _info(self, transition: Transition, *, here: bool) -> PatchInfo:
        manifest = self._view.manifest(transition.target)
        return PatchInfo(
            epoch=transition.epoch,
            version=transition.version,
            kind=Route(transition.kind).name.lower(),
            chunks=sum(part.count for part in transition.parts),
            size_bytes=size_of(transition),
            full_bytes=manifest.size if manifest else 0,
            here=here,
        )

    def _look_into(self, transition: Transition) -> list[GroupChange]:
        """Count a patch's changed elements by tensor group, from its records' headers. Runs in a thread."""
        layout = read_layout(self._store, transition)
        changed: Counter[int] = Counter()
        for read in chunk_readers(self._store, transition):
            reader = Reader(read())
            tables = reader.tables()
            while not reader.done:
                _count(reader.record(tables), changed)
        return _by_group(layout, changed)


def _count(record: Record, changed: Counter[int]) -> None:
    """Add a record's changed elements to its regions. A dense record is taken as changed throughout."""
    bits = BITS[record.kind]
    total = record.size * 8 // bits
    events = sum(record.counts) if record.type == SPARSE else total
    for segment in record.segments:
        elements = segment.size * 8 // bits
        changed[segment.region] += round(events * elements / total) if total else 0


def _by_group(layout: Layout, changed: Counter[int]) -> list[GroupChange]:
    elements: Counter[str] = Counter()
    moved: Counter[str] = Counter()
    for placed in layout.placed():
        region = placed.region
        if region.role is Role.TENSOR:
            group = _NUMBER.sub("*", region.name)
            elements[group] += region.size * 8 // BITS[region.kind]
            moved[group] += changed[placed.number]
    return [GroupChange(group=group, elements=count, changed=moved[group]) for group, count in elements.items()]
