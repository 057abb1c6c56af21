"""Keep one stream's slots at the latest version.

A patch chain is applied to a spare slot, verified and committed by rename. The previous slot then catches up and
becomes the standby, so that the next step has only one patch to apply. `scrubber` verifies and repairs slots at rest.

Invariant: one build at a time writes to the slots, and only a version that is newer than the current one is committed.
A build that fails commits nothing, and is retried or planned again.

`Rebuilds` chooses the chains that are built, and commits the steps whose files nobody wants yet.

`Replica` runs the builds. Every other job has its own attribute, which callers use directly. Each uses only the
attributes declared before it.

Locking: this state belongs to the event loop, and `run` is the stream's only task that follows patch chains. Blocking
work runs in threads, and a cancelled build keeps its lock until its thread has ended. Locks are taken in this order:

1. The scrubber's lock, for one check or repair.
2. `building_lock`, the *build lock*. `run` holds it for one step at a time. Publishes, joins by blocks, repairs and
   hashing on read hold it too.
3. The stream's turn in `DeltaCache`, which a staged patch takes to make its delta.
4. The slot lock (see `storage/slots/table.py`), a thread lock that the event loop never takes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from ....protocol.bitmap import iterate
from ....protocol.chain.bootstrap_chain import is_sharded
from ....protocol.errors import ProtocolError
from ....protocol.ids import short
from ....protocol.wire.manifest import Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    FolderStuckError,
    NoSpaceError,
    SlotDamagedError,
    SlotsBusyError,
    StorageError,
)
from ....storage.slots.manager import Slot, StreamSlots
from ...runtime.threads import finish
from ..net.driver import SwarmDriver
from .building.builder import AT_A_TIME, VersionBuilder
from .building.fault_check import FaultCheck, WrongBytesError
from .building.local_base import LocalBase
from .building.patch_reader import MetadataReader, chunk_names
from .building.relative_steps import RelativeSteps
from .building.staging import Staging
from .delta_feed import DeltaFeed
from .failures import Failures
from .monitor import SlotMonitor
from .pending import PendingChain, PendingVersion
from .progress import ReplicaProgress
from .read_gate import ReadGate
from .readers import Readers
from .rebuilds import Rebuilds
from .schedule import BuildSchedule
from .version_reader import VersionReader
from .versions import HeldVersions

_log: Final = structlog.get_logger(__name__)


class Replica:
    """One stream on this host. `BuildSchedule` explains `min_interval_s`."""

    failures: Failures
    schedule: BuildSchedule
    deltas: DeltaFeed
    pending: PendingChain
    versions: HeldVersions
    rebuilds: Rebuilds
    monitor: SlotMonitor
    gate: ReadGate

    def __init__(
        self,
        stream: str,
        slots: StreamSlots,
        driver: SwarmDriver,
        store: ChunkStore,
        *,
        base: Path | None,
        verify_first: bool,
        min_interval_s: float | None,
        threads: int,
        pending_share: float | None = None,
    ) -> None:
        self.stream = stream
        self.slots = slots
        self.store = store
        self.threads = threads
        """The number of threads that work on one version."""
        self.building_lock = asyncio.Lock()
        self.is_stopped = False
        """Whether the node has let go of this replica. Requests may still hold it."""
        self.rebuilt: Callable[[bytes], object] = lambda _manifest: None
        """Called on the event loop when a version is fully written, before it is verified and committed."""
        self.repair_with: Callable[[Mapping[int, bytes]], Awaitable[object]] | None = None
        """Has the scrubber check and repair the slots now, with some blocks that are at hand. Hold no lock."""
        self.before_build: Callable[[bytes | None], Awaitable[object]] | None = None
        """Secures the held versions before the slot takes the version with this manifest, or any other for None."""
        self._driver = driver
        self.is_on_head = False
        self._loop = asyncio.get_running_loop()
        self._chunks_stored = 0

        scratch = Path(store.root).parent
        self.metadata = MetadataReader(stream, driver.view, store)
        self.reader = VersionReader(slots, store, driver, threads)
        self.builder = VersionBuilder(slots, store, threads=threads, verify_first=verify_first)
        self.base = LocalBase(stream, base, driver.view, store, threads)
        self.readers = Readers()
        self.failures = failures = Failures(stream)
        self.schedule = schedule = BuildSchedule(min_interval_s, single_slot=slots.count == 1)
        self.deltas = deltas = DeltaFeed(slots, Staging(slots, store, scratch, threads), self.builder.early, schedule)
        self.pending = pending = PendingChain(slots, store, driver)
        self.versions = versions = HeldVersions(slots, self.base, driver, schedule, deltas, self.readers, pending)
        self.steps = RelativeSteps(store, threads)
        self.arrival = asyncio.Event()
        """Set when a chunk is stored. It wakes the task that decodes patches for relative deltas, which clears it."""
        self.rebuilds = rebuilds = Rebuilds(
            slots, store, driver, schedule, versions, failures, self.steps, pending_share
        )
        self.progress = ReplicaProgress(slots, driver.view, schedule, lambda: driver.peers.stats.block_bytes)
        self.monitor = SlotMonitor(slots, versions, schedule, failures)
        self.gate = ReadGate(
            slots,
            driver.view,
            self.builder,
            self.building_lock,
            schedule,
            deltas,
            versions,
            self.monitor,
            failures,
            rebuilds,
        )
        self._fault_check = FaultCheck(
            slots, self.metadata, versions.withdraw, partial(driver.mark_bad, stream), self.withdraw_blocks
        )

    def current(self) -> Slot | None:
        """Return the slot of the newest committed version, if it has one that may be served."""
        return self.slots.current()

    def newest(self) -> Slot | PendingVersion | None:
        """Return the newest committed version, which has no files yet if it is pending.

        On a head with one copy, it may be the version that a publish is overwriting.
        """
        newest = self.versions.newest()
        if newest is None and self.slots.prefers_one:
            return self.slots.overwritten() or self.versions.newest()  # a commit may fall between
        return newest

    @property
    def on_demand(self) -> bool:
        """Whether steps are committed without rebuilding the files."""
        return self.rebuilds.may_lag

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Roll back any early build, and keep all builds out of the slots while the context lasts."""
        async with self.building_lock:
            await self._roll_back_early()
            yield

    async def _roll_back_early(self) -> None:
        if self.builder.early.attempt:
            await finish(asyncio.to_thread(self.builder.early.roll_back))

    async def apply_pending(self, reason: str) -> None:
        """On a head, bring the latest committed version into a slot if that is possible. Hold no lock."""
        with suppress(SlotsBusyError):
            async with self.gate.in_slot(None, reason):
                pass

    async def withdraw_blocks(self, slot: Slot, bad: Sequence[int]) -> Slot:
        """Stop serving a slot with these wrong blocks. A doubt that this casts says what is wrong in them."""
        patch = self._driver.view.transition_to(self.stream, slot.manifest)
        return await asyncio.to_thread(lambda: self.versions.withdraw(slot, self.builder.damage_in(slot, patch, bad)))

    @property
    def is_cut_off(self) -> bool:
        """Whether neither a peer nor a local base could replace a slot now."""
        return not (self.base.is_open or self.base.source or any(self._driver.view.connected()))

    # -- events from the swarm ------------------------------------------------------------------------------

    def start(self) -> None:
        """Tell the swarm which versions this host holds, so that it plans a chain to the latest one."""
        self.pending.restore()
        self.schedule.wake()
        if self.versions.held():
            self.deltas.resume(list(self._driver.view.records.routes(self.stream)))
        self.versions.advertise_with_head()

    def route_ready(self, route: tuple[Transition, ...]) -> None:
        """Take a patch chain whose chunks are all stored. It is empty if the latest version is here."""
        self.rebuilds.offer(route)

    def metadata_arrived(self) -> None:
        """Compare the local base and check waiting patches again, now that another patch's metadata is stored."""
        self.rebuilds.metadata_arrived()
        if self.versions.awaits_base:
            self.schedule.wake()

    def head_moved(self) -> None:
        """Look at the local base again. It may be the new latest version, for which no chain would be reported."""
        if self.versions.compares_base:
            self.schedule.wake()

    def chunk_stored(self, size_bytes: int = 0) -> None:
        """Note a newly stored chunk. An early build in progress is woken only for every AT_A_TIME chunks."""
        self._chunks_stored += 1
        self.progress.received_bytes += size_bytes
        self.arrival.set()
        if self.pending.steps or self.pending.awaits_chunks:
            return  # no early build can follow a pending step, and a timer looks for lost chunks
        if self._chunks_stored % AT_A_TIME == 0 or not self.builder.early.attempt:
            self.schedule.wake()

    def chunks_lost(self, names: Sequence[bytes]) -> None:
        """Fetch the wanted ones among these chunks again, after they were removed from the store as damaged."""
        if self._driver.restore(self.stream, frozenset(names)):
            self.failures.report(
                f"{len(names)} chunks in the store were damaged or deleted by another process: refetching"
            )
            self.versions.notify()

    # -- the task -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Apply patch chains until cancelled."""
        while True:
            await self.schedule.woken()
            await self._try(self._compare_base)
            await self._try(self._serve_base)
            chain = self.rebuilds.next_chain()
            self.schedule.has_work = bool(chain)
            if chain:
                if self._may_follow(chain) and (portion := self.deltas.portion(chain)):
                    with self.schedule.applying(portion):
                        await self._try(partial(self._follow, portion))
                continue
            if not self.rebuilds.is_awaited:
                self.failures.forget_busy()
            if self.schedule.standby_chain:
                await self._try(self._update_standby)
            if self.on_demand and self.pending.base():
                await self._try(self._roll_back_early)  # a head may have begun a build while its files were wanted
            elif not (self.schedule.route or self.schedule.standby_chain):
                await self._apply_early()

    async def _try(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` under the build lock, and schedule a retry if it fails."""
        try:
            async with self.building_lock:
                await work()
        except SlotsBusyError as error:
            self.failures.report_busy(str(error))
            self.schedule.retry_later(busy=True)
        except (StorageError, ProtocolError, OSError) as error:
            self.failures.report_postponed(str(error))
            self.schedule.retry_later()
            if isinstance(error, ChunkMissingError | ChunkCorruptError):
                self._driver.rescan(self.stream)  # planning again fetches the lost chunks
            elif isinstance(error, FolderStuckError | OSError) and self.base.source:
                self.base.source.close()  # the retry opens its files again, in case the folder was mounted anew
        if not self.slots.doubts.is_saved:
            await finish(asyncio.to_thread(self.slots.leases.save))

    def _may_follow(self, route: Sequence[Transition]) -> bool:
        """Whether a chain may be built now. If not, a wakeup follows when it may."""
        start = route[0].source
        if start and self.slots.find(start) is None and any(s.manifest == start for s in self.slots.slots()):
            return False  # its start is being verified or repaired; `HeldVersions.checked` wakes the task
        wait_s = self.schedule.pause_left_s()
        if wait_s > 0 and not self.rebuilds.is_awaited:
            self._loop.call_later(wait_s, self.schedule.wake)  # newer patches are then applied in the same build
            return False
        return True

    async def _follow(self, route: Sequence[Transition]) -> None:
        """Rebuild and commit the version that `route` leads to."""
        manifest = self._driver.view.manifest(route[-1].target)
        current = self.current()
        if manifest is None or (current is not None and current.order >= (manifest.epoch, manifest.version)):
            return
        if self.before_build:
            await self.before_build(route[-1].target)
        self.schedule.rebuilding = manifest.version
        rebuilt = partial(self._loop.call_soon_threadsafe, self.rebuilt, route[-1].target)
        is_postponed, event = False, "files rebuilt" if route[-1] in self.pending.steps else "committed"
        try:
            if self.rebuilds.lacks_space and not route[0].source:
                await self.give_way_to(route, manifest.size)
            if len(route) == 1 and await self.deltas.stage(route[0], current):
                self.versions.notify()
            if route[-1] not in self.pending.steps:
                await self.sync_metadata(route[-1].target)
            rebuild = partial(self.builder.rebuild, route, manifest, self.base.source, rebuilt, self.deltas.staged)
            slot = await finish(asyncio.to_thread(rebuild))
        except SlotsBusyError:
            is_postponed = True
            raise
        except NoSpaceError:
            self.rebuilds.lacked_space(len(route))
            raise
        except WrongBytesError as error:
            self.deltas.doubt_failed(route, manifest.version, error.damage)
            await self._fault_check.judge(route[0].source, error.patch)
            raise
        except SlotDamagedError:
            await self._fault_check.judge(route[0].source, None)
            raise
        finally:
            self.schedule.rebuilding = None
            if not is_postponed:
                self.deltas.unstage()
            self.versions.advertise()  # the slot that was used no longer holds its previous version
        self.failures.last = None
        _log.info(event, stream=self.stream, version=slot.version, manifest=short(slot.manifest))
        self.schedule.standby_chain = () if self.slots.keeps_one else tuple(route)
        self.deltas.confirm(route)
        self.versions.committed(slot)
        self.rebuilds.built()

    def sync_if_sharded(self) -> None:
        """Have a host sync its slots from now on if the stream is sharded, because the head then has no copy."""
        if not (self.is_on_head or self.slots.is_durable):
            self.slots.is_only_copy = is_sharded(self._driver.view.records, self.stream)

    async def sync_metadata(self, manifest: bytes) -> None:
        """Sync what verifies a version after a power cut, if its slot will be synced."""
        self.sync_if_sharded()  # after a rollback, only earlier records tell, and those may have arrived later
        if self.slots.is_durable:
            patches = self._driver.view.records.patches_to(self.stream, manifest)
            names = {name for patch in patches for part in patch.parts for ref in part.blobs for name, _ in ref.chunks}
            await finish(asyncio.to_thread(self.store.sync, sorted(filter(self.store.has, names))))
            await self._driver.persist()

    async def give_way_to(self, route: Sequence[Transition], size_bytes: int) -> None:
        """Delete the outdated slot if a new one fits only in its place, after syncing the chain that replaces it.

        Hold the build lock.
        """
        old = self.pending.base()
        if old is None or self.slots.mark.is_above(route[-1].order) or self.slots.leases.is_leased(old):
            return

        def replace_with_chunks() -> None:
            names = dict.fromkeys(name for patch in route for name in chunk_names(self.store, patch))
            if all(map(self.store.check, names)):
                self.store.sync(names)
                self.slots.inventory.drop(old)
                _log.warning("slot deleted to make room for a snapshot", stream=self.stream, version=old.version)

        if 0 < size_bytes - self.slots.free_bytes() < old.layout.size:
            await self._driver.persist()
            await finish(asyncio.to_thread(replace_with_chunks))

    async def _update_standby(self) -> None:
        """Bring the standby slot to the committed version."""
        route, self.schedule.standby_chain = self.schedule.standby_chain, ()
        current = self.current()
        if current is None or self.slots.keeps_one or current.manifest != route[-1].target:
            return
        try:
            with self.schedule.applying(route):
                await finish(asyncio.to_thread(self.builder.update_standby, route, current))
        except SlotsBusyError:
            self.schedule.standby_chain = route  # retried when the reader releases its lease
        finally:
            self.versions.advertise()  # the slot no longer holds its previous version
        self.versions.notify()

    async def _apply_early(self) -> None:
        """Apply the chunks of the next version that have arrived. If this fails, it is built once it is complete."""
        early = self.builder.early
        async with self.building_lock:
            current = self.current()
            patch = self._driver.view.coming(self.stream, current.manifest if current else b"")
            if patch is not None and current is not None and await self.deltas.stage_early(patch, current):
                return
            of = (patch.transition or patch.opening) if patch is not None and self._may_begin(current) else None
            if patch is None or of is None:
                try:
                    await self._roll_back_early()
                except (StorageError, OSError) as error:
                    _log.error("could not roll back a partly applied patch", stream=self.stream, reason=str(error))
                    self.failures.report(f"could not roll back a partly applied patch: {error}")
                return
            lacking = early.lacks(patch.attempt, patch.have.data)
            if not lacking:
                return
            new = [(ordinal, patch.chunks[ordinal][0]) for ordinal in iterate(lacking)]
            before = early.attempt
            try:
                await finish(asyncio.to_thread(early.apply, of, current, new))
            except SlotsBusyError:
                pass  # a reader holds the slot; the next chunk tries again
            except (StorageError, ProtocolError, OSError) as error:
                _log.info("could not apply chunks early", stream=self.stream, version=of.version, reason=str(error))
            finally:
                if early.attempt != before:
                    self.versions.advertise()  # the slot's previous version can no longer start a chain

    def _may_begin(self, current: Slot | None) -> bool:
        """Whether an incomplete patch may be applied. Not with one slot, whose readers would have to wait for it."""
        if self.slots.count < 2 or self.schedule.pause_left_s() > 0 or self.versions.compares_base:
            return False
        if current is not None and self.slots.keeps_one:
            return False
        if self.failures.last is not None:
            return False  # after a failure, no early builds until the next commit
        return current is not None or not self.slots.slots()

    async def _compare_base(self) -> None:
        """Find out which version the local base is."""
        if self.versions.awaits_base and await self.base.compare():
            if self.base.partial is not None:  # first, or a snapshot would be requested
                self._driver.follow_partial(self.stream, self.base.partial.manifest)
            self.versions.advertise()

    async def _serve_base(self) -> None:
        """Commit a copy of the local base if it is the latest version, which needs no patch chain."""
        base, head = self.base.source, self._driver.view.records.head(self.stream)
        if base is None or head is None or self.slots.slots() or self._driver.view.manifest(base.manifest) != head:
            return
        await self.sync_metadata(base.manifest)
        slot = await finish(asyncio.to_thread(self.builder.copy, base, head))
        self.failures.last = None
        _log.info("committed", stream=self.stream, version=slot.version, manifest=short(slot.manifest))
        self.versions.committed(slot)
