"""Make an older version outside the slots.

A stored chain from a snapshot or an earlier local copy is applied as it would be in a slot. Otherwise the blocks are
copied as in a join. Patches with several bands do not apply backwards, so the last resort is to fetch a chain.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from ....protocol.wire.layout import BLOCK_BYTES, Layout
from ....protocol.wire.manifest import Manifest, Transition
from ....storage.catalog.database import Catalog
from ....storage.checkpoint.base import BaseSource, verify_base
from ....storage.errors import ChunkCorruptError, ChunkMissingError, NotRetainedError, SlotGoneError
from ....storage.files import Files, named
from ....storage.pins import Checkout, VersionId
from ....storage.slots.manager import Slot, StreamSlots
from ....storage.slots.partial_copy import PartialCopy
from ....storage.space import Space
from ...config.schema import Config, Stream
from ...ipc.errors import UnknownVersionError
from ...runtime.threads import finish
from ..publish.bases import Bases
from ..publish.context import PublishContext
from ..replica import patch_supply
from ..replica.building.builder import VersionBuilder
from ..replica.copies import Copy, Distance
from ..replica.replica import Replica
from ..replica.schedule import wait_briefly
from ..replica.upkeep.retention import Retention
from ..replica.version_reader import Reading

STALL_S: Final = patch_supply.STALL_S


class CheckoutBuilder:
    """Rebuilds versions, fetching from peers the patches that this node no longer has."""

    def __init__(self, context: PublishContext, retention: Retention, space: Space, config: Config) -> None:
        self._context = context
        self._driver = context.driver
        del retention  # each replica's reader keeps the patches that are in use
        self._space = space
        self._config = config

    async def build(
        self, replica: Replica, wanted: VersionId, scratch: Path, pins: Mapping[bytes, Path] | None = None
    ) -> Checkout:
        """Build and verify a version in the empty directory `scratch`.

        `pins` are the directories of pinned versions by manifest digest. A chain starts at a pin only as a last resort.

        Raises:
            UnknownVersionError: Neither this node nor its peers retain a patch chain to it.
            StorageError: There is no space, or the result does not match the signed hashes.
        """
        slots = await _starting_slots(replica)
        build = partial(self._build, replica, wanted, scratch, pins or {})
        try:
            return await build(slots)
        except SlotGoneError:  # the slot that the chain starts from took a newer version meanwhile
            return await build(await _starting_slots(replica) if replica.on_demand else {})
        except (ChunkMissingError, ChunkCorruptError):  # peers may still have what this node lost
            return await build(slots)

    async def _build(
        self, replica: Replica, wanted: VersionId, scratch: Path, pins: Mapping[bytes, Path], slots: dict[bytes, Slot]
    ) -> Checkout:
        registered = Bases(self._context, replica, self._config.stream.get(wanted.stream, Stream()))
        bases, _ = await registered.check()
        starts = bases | {name: slot.path for name, slot in slots.items()}
        chain = self._driver.view.obtainable_chain(wanted.stream, frozenset(starts), wanted.manifest)
        if chain is None and pins:
            starts = {**pins, **starts}
            chain = self._driver.view.obtainable_chain(wanted.stream, frozenset(starts), wanted.manifest)
        manifest = self._driver.view.manifest(wanted.manifest)
        if chain is None or any(self._driver.view.fetch_cost(patch) != 0 for patch in chain):
            reach = Distance.SHARES if chain else Distance.FAR
            with contextlib.suppress(NotRetainedError):
                copies = [*await local_copies(replica, pins), *await registered.copies()]
                return await self._read(replica, wanted, scratch / "files", copies, reach)
        if chain is None or manifest is None:
            raise _not_retained(wanted)
        start = chain[0].source if chain else wanted.manifest

        def build(layout: Layout | None, digests: bytes) -> Checkout:
            with contextlib.ExitStack() as held:
                if start in slots:
                    held.enter_context(replica.slots.hold(slots[start]))
                files = self._context.mount(bases[start]) if start in bases.keys() - slots else Files()
                base = held.enter_context(BaseSource(starts[start], layout, start, files)) if layout else None
                return self._materialize(wanted, manifest, chain, base, digests, scratch)

        with replica.reader.patches.keeping(chain):
            try:
                await replica.reader.patches.fetch(chain)
                _, digests = await replica.reader.metadata(wanted.manifest)
                layout = slots[start].layout if start in slots else await replica.metadata.layout_of(start)
                if start and layout is None:
                    raise _not_retained(wanted)
                return await finish(asyncio.to_thread(build, layout, digests))
            except NotRetainedError:
                raise _not_retained(wanted) from None
            except (ChunkMissingError, ChunkCorruptError):
                await replica.reader.patches.find_lost(chain)
                raise
            finally:
                replica.schedule.slot_freed()

    async def _read(
        self, replica: Replica, wanted: VersionId, folder: Path, copies: Sequence[Copy], reach: Distance
    ) -> Checkout:
        """Write the version's blocks from the nearest copies, even those of later versions. Raises NotRetainedError."""
        size = replica.reader.window_blocks
        async with replica.reader.reading(wanted.manifest, max(0, wanted.size_bytes - size * BLOCK_BYTES)) as reading:
            with named(folder), contextlib.closing(PartialCopy(folder, replica.threads)) as copy:
                await finish(asyncio.to_thread(self._allocate, copy, reading, wanted))
                while blocks := copy.missing(size):
                    if await reading.blocks(blocks, copy.write, copies, reach):
                        await finish(asyncio.to_thread(copy.remove))
                        raise NotRetainedError(f"some blocks of version {wanted.version} are in no reachable copy")
                await finish(asyncio.to_thread(copy.detach))
        return Checkout(wanted, folder, reading.layout, reading.digests)

    def _allocate(self, copy: PartialCopy, reading: Reading, wanted: VersionId) -> None:
        with self._space.reserve(copy.directory.parent, reading.layout.size, f"a copy of version {wanted.version}"):
            copy.open(wanted.manifest, reading.layout, reading.digests)

    def _materialize(
        self,
        wanted: VersionId,
        manifest: Manifest,
        chain: Sequence[Transition],
        base: BaseSource | None,
        digests: bytes,
        scratch: Path,
    ) -> Checkout:
        """Apply the chain in a private slot, then move its files out, away from the slot's own state files."""
        threads, files = self._context.threads, scratch / "files"
        with contextlib.closing(Catalog(scratch / "catalog.db", logged=False)) as catalog:
            slots = StreamSlots(scratch / "slot", wanted.stream, catalog, count=1, threads=threads, space=self._space)
            slots.open()
            builder = VersionBuilder(slots, self._context.store, threads=threads, verify_first=False)
            builder.buffers = self._context.buffers
            slot = builder.copy(base, manifest) if base and not chain else builder.rebuild(chain, manifest, base)
            for file in slot.layout.files:
                (files / file.path).parent.mkdir(parents=True, exist_ok=True)
                (slot.path / file.path).rename(files / file.path)
            slots.destroy()
        verify_base(files, slot.layout, digests, wanted.manifest, threads).close()
        return Checkout(wanted, files, slot.layout, digests)


async def local_copies(replica: Replica, directories: Mapping[bytes, Path]) -> list[Copy]:
    """Describe checkpoint directories by manifest digest, as far as their layouts are stored."""
    layouts = {name: await replica.metadata.layout_of(name) for name in directories}
    return [Copy.of_files(name, directories[name], layout) for name, layout in layouts.items() if layout]


async def _starting_slots(replica: Replica) -> dict[bytes, Slot]:
    """Return the slots that a chain may start from. A rebuild on demand ends first, as pending steps need its slot."""
    while replica.on_demand and replica.schedule.rebuilding is not None and replica.slots.is_updating_in_place:
        await wait_briefly(replica.versions.changes())
    return {slot.manifest: slot for slot in replica.slots.slots() if slot.proven and not slot.twin}


def _not_retained(wanted: VersionId) -> UnknownVersionError:
    return UnknownVersionError(
        f"version {wanted.version} of {wanted.stream} is no longer retained by this node or its connected peers",
        remedy="try on the head; use 'patchswarm pin' or storage.retain_versions to keep versions longer",
    )
