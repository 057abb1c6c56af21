"""Run periodic maintenance: expire leases, free disk space, apply retention and scrub chunks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

import structlog

from .....protocol.gossip.window import Order
from .....protocol.wire.manifest import Transition
from .....storage import staging_root
from .....storage.catalog.database import Catalog
from .....storage.chunk_store import ChunkStore
from .....storage.errors import StorageError
from .....storage.files import Files
from .....storage.scrub import ChunkScrub, scrub_chunks
from .....storage.slots.disk.state import stored_manifests
from .....storage.slots.manager import Slot
from ....config.schema import Storage
from ....runtime.threads import finish, in_thread
from ...net.driver import SwarmDriver
from ..pending import steps_to_mark
from ..replica import Replica
from .reservations import Reservations
from .retention import Retention, indexed_parts

_log: Final = structlog.get_logger(__name__)

LEASE_CHECK_S: Final = 1.0
RETENTION_S: Final = 30.0

_RECORDS_PER_COMMIT: Final = 128
"""Retention scans every patch record, so it skips one commit for each so many records."""


class Maintenance:
    """The node's maintenance loops. Each runs until cancelled; `replicas` is a live view.

    `catalog` has the high-water marks, without which the pending steps of unfollowed streams are not kept.
    """

    def __init__(
        self,
        driver: SwarmDriver,
        replicas: Mapping[str, Replica],
        store: ChunkStore,
        room: Reservations,
        retention: Retention,
        storage: Storage,
        catalog: Catalog | None = None,
    ) -> None:
        self._catalog = catalog
        self._driver = driver
        self._replicas = replicas
        self._store = store
        self._room = room
        self._retention = retention
        self._storage = storage
        self._maintaining_slots = asyncio.Lock()

    def set_limits(self, storage: Storage) -> None:
        """Apply a reloaded configuration."""
        self._storage = storage
        self._retention.set_limits(storage)

    async def let_go(self) -> None:
        """Return once no thread maintains a replica that has left `replicas`. It would make its folder again."""
        async with self._maintaining_slots:
            pass

    async def expiring(self) -> None:
        """Each second, expire leases, look for removed slots and chunks, and free space for postponed work."""
        while True:
            await asyncio.sleep(LEASE_CHECK_S)
            with going_on("could not measure a stream's progress"):
                for replica in self._replicas.values():
                    replica.progress.read()
            async with self._maintaining_slots:
                for replica, gone in await asyncio.to_thread(_look_after_slots, list(self._replicas.values())):
                    with going_on("slot maintenance failed"):
                        replica.monitor.maintained(gone)
            with going_on("chunk store not checked"):
                await self._replace_lost_chunks()
            with going_on("freeing disk space failed"):
                await self._make_room()
            if self._catalog and self._catalog.may_bring_back:
                with contextlib.suppress(StorageError, OSError):  # the failed publish has reported that
                    await asyncio.to_thread(self._catalog.forget, (), durable=True)

    async def _replace_lost_chunks(self) -> None:
        """Stop advertising chunks that another process deleted, and fetch them again."""
        if lost := await asyncio.to_thread(self._store.take_lost):
            _log.error("chunks were deleted by another process", path=str(self._store.root), count=len(lost))
            for replica in list(self._replicas.values()):
                replica.chunks_lost(lost)

    async def _make_room(self) -> None:
        """Delete unneeded chunks if a download or a build lacks space, and report a shortage that remains."""
        if not (self._room.short or any(replica.rebuilds.lacks_space for replica in self._replicas.values())):
            return
        for replica in list(self._replicas.values()):
            await self._retention.shrink(replica)
        await self._delete_leftovers()
        for stream in list(self._room.short):
            self._driver.rescan(stream)  # asks for room once more
        for stream, what in self._room.short.items():
            if stream in self._replicas:
                self._replicas[stream].failures.report(what)
                self._replicas[stream].rebuilds.make_room()

    async def _delete_leftovers(self) -> None:
        """Delete what killed publishes and downloads have left."""
        await asyncio.to_thread(staging_root.remove_dead, self._storage.slot_dir / staging_root.DEFAULT_NAME)
        latest = self._driver.view.records.head_digest
        in_slots = [stream for stream, each in self._replicas.items() if latest(stream) in each.versions.held()]
        with going_on("orphaned chunks not deleted"):  # one stream's unreadable slot must not stop the others
            await self._retention.sweep(at_once=True, pending=self._pending, in_slots=in_slots)

    async def free(self, wanted_bytes: int, safe: Mapping[str, Order] | None = None) -> int:
        """Delete what is not needed until `wanted_bytes` are free in the home, and return how many are.

        `safe` has, by stream, a version that survives a power cut without any patch on this node.
        """

        def lacking_bytes() -> int:
            return wanted_bytes - self._room.space.balance_bytes(self._store.root)

        if wanted_bytes and lacking_bytes() > 0:
            await self._delete_leftovers()
            for stream, replica in list(self._replicas.items()):
                if (size_bytes := lacking_bytes()) > 0:
                    await self._retention.shrink(replica, size_bytes, safe.get(stream) if safe else None)
                if lacking_bytes() > 0 and not replica.slots.folder.is_in_ram:
                    await finish(asyncio.to_thread(replica.slots.drop_standby))
        return self._room.space.free_bytes(self._store.root)

    @property
    def margin_bytes(self) -> int:
        """The bytes that stay free in the home in addition to the result of `free`."""
        return self._room.space.margin_bytes

    def ram_bytes(self) -> int:
        """Return the size of the baselines in RAM, which a reboot sends to the disk."""
        slots = (replica.pending.base() for replica in self._replicas.values() if replica.slots.folder.is_in_ram)
        return sum(slot.layout.size for slot in slots if slot)

    async def retaining(self) -> None:
        """Periodically apply the retention limits and delete orphaned chunks."""
        while True:
            await asyncio.sleep(RETENTION_S)
            for replica in list(self._replicas.values()):
                with going_on("old chunks not deleted"):
                    await self._retention.run(replica)
            with going_on("orphaned chunks not deleted"):
                await self._retention.sweep(pending=self._pending)
            if self._driver.node in self._driver.view.records.publishers():  # a snapshot would crowd out the trainer
                await asyncio.to_thread(self._store.drop_idle_pages)

    def _pending(self) -> list[Transition]:
        steps = [step for replica in self._replicas.values() for step in replica.pending.steps]
        others = [step for each in self._replicas.values() if not each.pending.steps for step in each.pending.to_mark()]
        for stream in self._driver.view.records.streams.keys() - self._replicas.keys():
            others += self._pending_of_unfollowed(stream)
        return steps + [indexed_parts(self._store, patch) for patch in others]

    def _pending_of_unfollowed(self, stream: str) -> list[Transition]:
        """Return an unfollowed stream's pending steps, and the patches whose metadata verifies its slot."""
        held = stored_manifests(Files(), self._storage.slot_dir / stream)
        routes = self._driver.view.records.routes(stream)
        steps = steps_to_mark(routes, held, self._catalog.mark(stream)) if held and self._catalog else ()
        to_slot = [each for each in routes if steps and each.target == steps[0].source]
        return [*to_slot, *steps]

    async def tending(self, replica: Replica) -> None:
        """Apply the retention limits after a stream's commits."""
        while True:
            for _ in range(1 + len(self._driver.view.records.routes(replica.stream)) // _RECORDS_PER_COMMIT):
                await replica.versions.changes().wait()
            with going_on("old chunks not deleted"):
                await self._retention.run(replica)

    async def scrubbing(self) -> None:
        """Periodically verify all chunks. Damaged ones are deleted, and fetched again if they are needed."""
        while True:
            await asyncio.sleep(self._storage.verify_every_s or LEASE_CHECK_S)
            report = ChunkScrub()
            with going_on("chunks not checked"):
                await in_thread(partial(scrub_chunks, self._store, report=report), self._storage.upkeep_share)
            if report.damaged_chunks:
                _log.error("damaged chunks removed", chunks=[name.hex()[:12] for name in report.damaged_chunks[:8]])
                for replica in self._replicas.values():
                    replica.chunks_lost(report.damaged_chunks)


def _look_after_slots(replicas: list[Replica]) -> list[tuple[Replica, list[Slot]]]:
    """Maintain all slots. Return each replica for which that worked, with the slots that another process removed.

    One thread does it all, or a node with a hundred streams would change threads two hundred times a second.
    """
    looked_after = []
    for replica in replicas:
        with going_on("slot maintenance failed"):
            looked_after.append((replica, replica.monitor.maintain()))
    return looked_after


@contextlib.contextmanager
def going_on(what: str) -> Iterator[None]:
    """Log and suppress a disk or catalog error in work that will be repeated, so that the daemon keeps serving."""
    try:
        yield
    except (StorageError, OSError) as error:
        _log.error(what, reason=str(error))
