"""Rebuild an older version outside the slots, from a snapshot or a local copy plus the patches after it."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from ...protocol.wire.manifest import Manifest, Transition
from ...storage.catalog.database import Catalog
from ...storage.checkpoint.base import BaseSource, verify_base
from ...storage.errors import ChunkCorruptError, ChunkMissingError, SlotGoneError
from ...storage.files import Files
from ...storage.parallel import for_each
from ...storage.pins import Checkout, VersionId
from ...storage.slots.manager import Slot, StreamSlots
from ...storage.space import Space
from ..client.errors import UnknownVersionError
from ..config.schema import Config, Stream
from ..publish.bases import Bases
from ..publish.context import PublishContext
from ..replica.building.builder import VersionBuilder
from ..replica.building.patch_reader import read_digests
from ..replica.replica import Replica
from ..replica.schedule import wait_briefly
from ..replica.upkeep.retention import Retention
from ..runtime.threads import finish

STALL_S: Final = 30.0
"""A download of old patches is given up after this long without a new chunk."""

_POLL_S: Final = 0.05


class CheckoutBuilder:
    """Rebuilds versions, fetching from peers the patches that this node no longer has."""

    def __init__(self, context: PublishContext, retention: Retention, space: Space, config: Config) -> None:
        self._context = context
        self._driver = context.driver
        self._retention = retention
        self._space = space
        self._config = config

    async def build(
        self, replica: Replica, wanted: VersionId, scratch: Path, pins: Mapping[bytes, Path] | None = None
    ) -> Checkout:
        """Build and verify a version in the empty directory `scratch`.

        `pins` are the directories of pinned versions by manifest digest. A chain starts there if it can nowhere else.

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
        bases, _ = await Bases(self._context, replica, self._config.stream.get(wanted.stream, Stream())).check()
        starts = bases | {name: slot.path for name, slot in slots.items()}
        chain = self._driver.swarm.downloader.planner.obtainable_chain(
            wanted.stream, frozenset(starts), wanted.manifest
        )
        if chain is None and pins:
            starts = {**pins, **starts}
            chain = self._driver.swarm.downloader.planner.obtainable_chain(
                wanted.stream, frozenset(starts), wanted.manifest
            )
        manifest = self._driver.view.manifest(wanted.manifest)
        if chain is None or manifest is None:
            raise _not_retained(wanted)
        start = chain[0].source if chain else wanted.manifest
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._retention.protecting(chain))
            await self._download(wanted, chain)
            await stack.enter_async_context(self._finding_lost_chunks(wanted.stream, chain))
            if chain:
                digests: bytes | None = await asyncio.to_thread(read_digests, self._context.store, chain[-1])
            else:
                digests = await replica.metadata.digests_of(wanted.manifest)
            layout = slots[start].layout if start in slots else await replica.metadata.layout_of(start)
            if digests is None or (start and layout is None):
                raise _not_retained(wanted)

            def build() -> Checkout:
                with contextlib.ExitStack() as held:
                    if start in slots:
                        held.enter_context(replica.slots.hold(slots[start]))
                    base = held.enter_context(BaseSource(starts[start], layout, start, Files())) if layout else None
                    return self._materialize(wanted, manifest, chain, base, digests, scratch)

            stack.callback(replica.schedule.slot_freed)
            return await finish(asyncio.to_thread(build))

    @contextlib.asynccontextmanager
    async def _finding_lost_chunks(self, stream: str, chain: Sequence[Transition]) -> AsyncIterator[None]:
        """If a chunk turns out to be lost, check the whole chain, so that one download replaces all such chunks."""
        try:
            yield
        except (ChunkMissingError, ChunkCorruptError):
            known = self._driver.swarm.downloader.inventory.patches
            states = [known[patch.attempt] for patch in chain if patch.attempt in known]
            names = [name for state in states for name, _ in (*state.meta, *state.chunks.values())]
            await finish(asyncio.to_thread(for_each, self._context.store.check, names, self._context.threads))
            self._driver.rescan(stream)
            raise

    async def _download(self, wanted: VersionId, chain: Sequence[Transition]) -> None:
        fetch, attempts = self._driver.swarm.downloader, {patch.attempt for patch in chain}
        following = fetch.planner.following[wanted.stream]
        added: set[bytes] = set()
        missing, deadline_s = None, 0.0
        try:
            while attempts <= fetch.inventory.patches.keys():
                states = [fetch.inventory.patches[attempt] for attempt in attempts]
                if all(state.complete() for state in states):
                    return
                unwanted = {state.attempt for state in states if not state.complete()} - following.restore
                if unwanted or missing is None:  # another user of the set may have ended its own request
                    added |= unwanted
                    following.restore |= unwanted
                    self._driver.rescan(wanted.stream)
                if (left := sum(state.missing_bytes() for state in states)) != missing:
                    missing, deadline_s = left, time.monotonic() + STALL_S
                elif time.monotonic() > deadline_s:
                    break
                await asyncio.sleep(_POLL_S)
        finally:
            following.restore -= added
        raise _not_retained(wanted)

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
            slot = builder.copy(base, manifest) if base and not chain else builder.rebuild(chain, manifest, base)
            for file in slot.layout.files:
                (files / file.path).parent.mkdir(parents=True, exist_ok=True)
                (slot.path / file.path).rename(files / file.path)
            slots.destroy()
        verify_base(files, slot.layout, digests, wanted.manifest, threads).close()
        return Checkout(wanted, files, slot.layout, digests)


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
