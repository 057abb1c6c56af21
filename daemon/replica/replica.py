"""Keep one stream's slots at the latest version.

A patch chain is applied to a spare slot, verified and committed by rename. The previous slot then catches up and
becomes the standby, so that the next step has only one patch to apply. `scrubber` verifies and repairs slots at rest.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from ...protocol.bitmap import iterate
from ...protocol.errors import BaseMismatchError, ProtocolError
from ...protocol.ids import short
from ...protocol.wire.manifest import Head, Transition
from ...storage.chunk_store import ChunkStore
from ...storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    ProofFailedError,
    SlotDamagedError,
    SlotGoneError,
    SlotsBusyError,
    StorageError,
)
from ...storage.slots.manager import Lease, Slot, StreamSlots
from ..net.driver import SwarmDriver
from ..runtime.threads import finish, hand_over
from .builder import AT_A_TIME, VersionBuilder
from .fault_check import FaultCheck
from .local_base import LocalBase
from .patch_reader import MetadataReader
from .readers import Readers

_log: Final = structlog.get_logger(__name__)

BUSY_RETRY_S: Final = 1.0
FAILURE_RETRY_S: Final = 5.0

PROOF_WAIT_S: Final = 10.0
"""Unused; kept for programs that import it."""

DISK_BYTES_PER_S: Final = 1e9
"""On a disk, steps are so far apart by default that the whole model could be written in between at this rate."""

LEASE_WAIT_S: Final = 20.0
"""How long a lease request waits for a slot that is being updated in place, verified or repaired."""

READ_WINDOW_S: Final = 0.1
"""A single slot keeps each version for at least this long, so that a reader who waited for it can lease it."""

VERIFY_BYTES_PER_S: Final = 200e6
"""A publish waits for its parent's verification as long as that takes at this rate, and then sends a snapshot."""

AUDIT_S: Final = 15.0
"""How often idle slots are checked for foreign changes. Every lease and every update checks them too."""

AUDIT_FILES_PER_S: Final = 2000
"""Limits the periodic check for foreign changes to about 1% of a core."""


@dataclass(frozen=True, slots=True)
class Failure:
    """What went wrong last, and when (Unix seconds)."""

    at: float
    detail: str


class Replica:
    """One stream on this host. `run` is its task; other methods run on the event loop unless they say otherwise.

    `min_interval_s` is the minimum time between commits. None spares a disk: while nobody reads the stream, commits are
    as far apart as writing the whole model takes.
    """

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
    ) -> None:
        self.stream = stream
        self.slots = slots
        self.building_lock = asyncio.Lock()
        """Held by whoever builds in the slots: this replica, or the publisher on the head."""
        self.failure: Failure | None = None
        self.rebuilding: int | None = None
        self.rebuilt: Callable[[bytes], object] = lambda _manifest: None
        """Called on the event loop when a version is fully written, before it is verified and committed."""

        self._driver = driver
        self._store = store
        self._builder = VersionBuilder(slots, store, threads=threads, verify_first=verify_first)
        self._min_interval_s = min_interval_s
        self._next_build_s = 0.0  # monotonic: when the next version may be built
        self._threads = threads
        self.metadata = MetadataReader(stream, driver.view, store)
        """What is listed of its versions: digests and layouts."""
        self._fault_check = FaultCheck(slots, self.metadata, self.withdraw, partial(driver.mark_bad, stream))
        self._base = LocalBase(stream, base, driver.view, store, threads)
        self._route: tuple[Transition, ...] | None = None
        self._standby_chain: tuple[Transition, ...] = ()
        self._retry: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self._wake = asyncio.Event()
        self._freed = asyncio.Event()
        self._chunks_stored = 0
        self._changed = asyncio.Event()
        self._committed_at: dict[bytes, float] = {}
        self.readers = Readers()
        self._disk_pause_until_s = 0.0
        self._next_audit_s = time.monotonic() + AUDIT_S
        self._lease_problem = ""
        slots.use_scratch(Path(store.root).parent)
        slots.on_modified = partial(hand_over, self._loop, self._modified)

    @property
    def store(self) -> ChunkStore:
        """Where the chunks are."""
        return self._store

    @property
    def threads(self) -> int:
        """Threads that work on one version."""
        return self._threads

    # -- looking --------------------------------------------------------------------------------------------

    def current(self) -> Slot | None:
        """The committed version that may be served."""
        return self.slots.current()

    def changes(self) -> asyncio.Event:
        """An event that is set at the next commit, proof or withdrawal. Take it before looking, then wait."""
        return self._changed

    def committed_at(self, slot: Slot) -> float | None:
        """When this daemon committed a version, Unix seconds."""
        return self._committed_at.get(slot.manifest)

    def slot_freed(self) -> None:
        """A reader let go: work that waited for a slot can go on."""
        self._freed.set()
        self._wake.set()

    def maintain_slots(self) -> list[Slot]:
        """End leases that ran out, and forget slots that somebody removed, which are returned. Called in a thread."""
        self.slots.expire(time.time())
        if self.slots.retry_rollback():
            self._loop.call_soon_threadsafe(self.checked)
        gone = self.slots.forget_vanished()
        if time.monotonic() >= self._next_audit_s:
            self._audit()
        return gone

    async def audit(self) -> None:
        """Check now whether another process has removed or changed a slot."""
        self.slots_maintained(await asyncio.to_thread(self.slots.forget_vanished))
        await asyncio.to_thread(self._audit)

    def _audit(self) -> None:
        files = sum(len(slot.layout.files) for slot in self.slots.slots())
        self._next_audit_s = time.monotonic() + max(AUDIT_S, files / AUDIT_FILES_PER_S)
        self.slots.audit()

    def _modified(self, detail: str) -> None:
        _log.warning("slot modified by another process", stream=self.stream, reason=detail)
        self.report(detail)
        self.lost()

    async def lease_when_served(self, take: Callable[[], Awaitable[Lease]], *, latest: bool = False) -> Lease:
        """Return `take()`, retrying while the newest version is being updated in place, verified or repaired.

        A request for the `latest` version lets a waiting update of a single slot go first, or a busy reader could hold
        it off for ever. Raises SlotGoneError if the version is not here, or is unavailable after LEASE_WAIT_S.
        """
        self.in_use()
        if latest and self.slots.count == 1 and (self._route or self.rebuilding) and self._pause_left_s() <= 0:
            await _wait_briefly(self._changed)
        deadline_s = time.monotonic() + LEASE_WAIT_S
        while True:
            changed, was_unavailable = self._changed, self._is_unavailable()
            try:
                lease = await take()
            except SlotGoneError:
                if not (was_unavailable or self._is_unavailable()) or time.monotonic() >= deadline_s:
                    raise
                await _wait_briefly(changed)
            else:
                self._report_lease_problem()
                return lease

    async def verified(self) -> None:
        """Wait, for a limited time, until the next version can be built from the newest one. Hold no lock meanwhile.

        Foreign changes have to be repaired first, and the readers of a single slot have to finish.
        """
        await self.audit()
        size = max((slot.layout.size for slot in self.slots.slots()), default=0)
        deadline_s = time.monotonic() + LEASE_WAIT_S + size / VERIFY_BYTES_PER_S
        while self._is_unavailable() and time.monotonic() < deadline_s:
            await _wait_briefly(self._changed)
        deadline_s = time.monotonic() + LEASE_WAIT_S
        while self.slots.count == 1 and self.slots.lease_count() and time.monotonic() < deadline_s:
            self._freed.clear()
            await _wait_briefly(self._freed)

    def in_use(self) -> None:
        """Note that a reader wants this stream, so that the next version is not delayed to spare the disk."""
        if self._disk_pause_until_s:
            self._disk_pause_until_s = 0.0
            self._wake.set()

    def _is_unavailable(self) -> bool:
        if self.current() is not None:
            return False
        return self.slots.is_updating_in_place or any(slot.suspect or slot.withdrawn for slot in self.slots.slots())

    def _report_lease_problem(self) -> None:
        before, self._lease_problem = self._lease_problem, self.slots.problem
        if self._lease_problem and (self._lease_problem != before or self.failure is None):
            _log.warning("cannot save leases", stream=self.stream, reason=self._lease_problem)
            self.report(self._lease_problem)
        elif not self._lease_problem and self.failure is not None and self.failure.detail == before:
            self.failure = None

    def slots_maintained(self, gone: Sequence[Slot]) -> None:
        """Go on with work that waited for a lease to end or for a slot."""
        self._report_lease_problem()
        if gone:
            _log.error("slots vanished", stream=self.stream, paths=[str(slot.path) for slot in gone])
            self.report(f"{', '.join(str(slot.path) for slot in gone)} was removed: rebuilding it")
            self.lost()
        if self._standby_chain or self._route:
            self._wake.set()

    def unchecked(self) -> Slot | None:
        """The newest version that waits to be verified before it may be served: the machine was started anew."""
        waiting = [slot for slot in self.slots.slots() if slot.suspect and not slot.twin and not slot.withdrawn]
        return waiting[-1] if waiting and self.current() is None else None

    def needed(self) -> frozenset[bytes]:
        """Attempts whose chunks are about to be applied."""
        return frozenset(patch.attempt for patch in (*(self._route or ()), *self._standby_chain))

    def checked(self) -> None:
        """A slot was verified, repaired or dropped: say what is held now, and go on with what waited for it."""
        self._hold()
        current = self.current()
        if current is not None:
            self._driver.set_head(_head(current))
        self._notify()
        self._wake.set()

    def lost(self) -> None:
        """Bytes that were counted on are gone: plan and fetch anew."""
        self._hold()
        self._driver.rescan(self.stream)
        self._notify()

    def chunks_lost(self, names: Sequence[bytes]) -> None:
        """Damaged chunks were taken out of the store: fetch again what of them is wanted here."""
        if self._driver.restore(self.stream, frozenset(names)):
            self.report(f"{len(names)} chunks in the store were damaged or deleted by another process: refetching")
            self._notify()

    def report(self, detail: str) -> None:
        """Put what went wrong where the operator sees it."""
        self.failure = Failure(time.time(), detail)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    # -- what the fleet says --------------------------------------------------------------------------------

    def start(self) -> None:
        """Tell the fleet what is held, so that it plans the way to the head."""
        self._hold()
        current = self.current()
        if current is not None:
            self._driver.set_head(_head(current))

    def route_ready(self, route: tuple[Transition, ...]) -> None:
        """A way to the head is complete in the store."""
        self._route = route or None  # an empty one: the head is held
        self._wake.set()

    def metadata_arrived(self) -> None:
        """The lists of some transition have come: a base may be compared now."""
        if self._waits_for_base():
            self._wake.set()

    def head_moved(self) -> None:
        """The manifest of a newer head has come: it may be the base itself, to which no route leads."""
        if self._base.source is not None:
            self._wake.set()

    def _waits_for_base(self) -> bool:
        return self._base.is_open and not self.slots.slots() and not self.slots.is_updating_in_place

    def _held(self) -> frozenset[bytes]:
        """Versions whose bytes are here.

        One that awaits verification or repair counts, since a few blocks cost less than a snapshot.
        """
        slots = [self.slots.overwritten(), *self.slots.slots(), self.slots.overwritten()]  # it may start or end now
        held = {slot.manifest for slot in slots if slot is not None}
        if self._base.source is not None:
            held.add(self._base.source.manifest)
        return frozenset(held)

    def _hold(self) -> None:
        self._driver.hold(self.stream, self._held(), metadata_first=self._waits_for_base())

    # -- the task -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Work through routes until cancelled."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            await self._try(self._compare_base)
            await self._try(self._serve_base)
            route = self._route
            if route and self._may_follow(route):
                self._route = None
                if not await self._try(partial(self._follow, route)) and self._route is None:
                    self._route = route if self._can_follow(route) else None
            if self._standby_chain and self._route is None:
                await self._try(self._update_standby)
            if not self._route and not self._standby_chain:
                await self._apply_early()

    async def _apply_early(self) -> None:
        """Apply what has come of the next version. Whatever is in the way, the version is built when it is complete."""
        early = self._builder.early
        async with self.building_lock:
            current = self.current()
            patch = self._driver.view.coming(self.stream, current.manifest if current else b"")
            of = (patch.transition or patch.opening) if patch is not None and self._may_begin(current) else None
            if patch is None or of is None:
                try:
                    await finish(asyncio.to_thread(early.roll_back))
                except (StorageError, OSError) as error:
                    _log.error("could not roll back a partly applied patch", stream=self.stream, reason=str(error))
                    self.report(f"could not roll back a partly applied patch: {error}")
                return
            lacking = early.lacks(patch.attempt, patch.have.data)
            if not lacking:
                return
            new = [(ordinal, patch.chunks[ordinal][0]) for ordinal in iterate(lacking)]
            before = early.attempt
            try:
                await finish(asyncio.to_thread(early.apply, of, current, new))
            except SlotsBusyError:
                pass  # a reader holds the slot: perhaps not when the next chunk comes
            except (StorageError, ProtocolError, OSError) as error:
                _log.info("could not apply chunks early", stream=self.stream, version=of.version, reason=str(error))
            finally:
                if early.attempt != before:
                    self._hold()  # a slot has other bytes from now on: no route starts from what it held

    def _may_begin(self, current: Slot | None) -> bool:
        """Whether a version may be begun before it is complete: readers of an only slot would have to wait for it."""
        if self.slots.count < 2 or self._pause_left_s() > 0 or self.compares_base:
            return False
        if self.failure is not None:
            return False  # until a version is committed again, one step at a time
        return current is not None or not self.slots.slots()

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Nothing is built in the slots, nor begun, as long as this is held."""
        async with self.building_lock:
            await finish(asyncio.to_thread(self._builder.early.roll_back))
            yield

    def chunk_stored(self) -> None:
        """A chunk of the stream is in the store: of the next version, perhaps. What is begun goes on by the few."""
        self._chunks_stored += 1
        if self._chunks_stored % AT_A_TIME == 0 or not self._builder.early.attempt:
            self._wake.set()

    def _can_follow(self, route: Sequence[Transition]) -> bool:
        """Whether a route that could not be built now may be built later: another is planned when its start is gone."""
        start = route[0].source
        return (not start or start in self._held()) and self._driver.view.is_usable(self.stream, route)

    def _may_follow(self, route: Sequence[Transition]) -> bool:
        """Whether a route may be built now, or its time comes later."""
        start = route[0].source
        if start and self.slots.find(start) is None and any(s.manifest == start for s in self.slots.slots()):
            return False  # its start is being verified or repaired: `checked` wakes us
        wait_s = self._pause_left_s()
        if wait_s > 0:
            self._loop.call_later(wait_s, self._wake.set)  # by then the route may be longer: all of it in one go
            return False
        return True

    def _pause_left_s(self) -> float:
        return max(self._next_build_s, self._disk_pause_until_s) - time.monotonic()

    async def _try(self, work: Callable[[], Awaitable[None]]) -> bool:
        """Do a piece of work. Returns False when it is to be tried again, which is then arranged."""
        try:
            async with self.building_lock:
                await work()
        except SlotsBusyError as error:
            self._fail(error, BUSY_RETRY_S)
            return False
        except (ChunkMissingError, ChunkCorruptError) as error:
            # The store lost what it had: plan again, the chunks are fetched anew.
            self._fail(error, FAILURE_RETRY_S)
            self._driver.rescan(self.stream)
            return True
        except (StorageError, ProtocolError, OSError) as error:
            self._fail(error, FAILURE_RETRY_S)
            return False
        return True

    def _fail(self, error: Exception, retry_s: float) -> None:
        detail = str(error)
        if self.failure is None or self.failure.detail != detail:  # said once, however often it is tried again
            _log.warning("update postponed", stream=self.stream, reason=detail)
        self.failure = Failure(time.time(), detail)
        if self._retry is not None:
            self._retry.cancel()
        self._retry = self._loop.call_later(retry_s, self._wake.set)

    async def _compare_base(self) -> None:
        """Find out which version the local base is."""
        if self._waits_for_base() and await self._base.compare():
            self._hold()

    async def _serve_base(self) -> None:
        """Commit a copy of the base when it is the head: no route leads where one is already."""
        base, head = self._base.source, self._driver.swarm.gossip.head(self.stream)
        if base is None or head is None or self.slots.slots() or self._driver.view.manifest(base.manifest) != head:
            return
        slot = await finish(asyncio.to_thread(self._builder.copy, base, head))
        _log.info("committed", stream=self.stream, version=slot.version, manifest=short(slot.manifest))
        self.committed(slot)

    async def _follow(self, route: Sequence[Transition]) -> None:
        """Rebuild and commit the version that `route` leads to."""
        manifest = self._driver.view.manifest(route[-1].target)
        current = self.current()
        if manifest is None or (current is not None and current.order >= (manifest.epoch, manifest.version)):
            return
        self.rebuilding = manifest.version
        rebuilt = partial(self._loop.call_soon_threadsafe, self.rebuilt, route[-1].target)
        try:
            slot = await finish(asyncio.to_thread(self._builder.rebuild, route, manifest, self._base.source, rebuilt))
        except (BaseMismatchError, ProofFailedError):
            await self._fault_check.judge(route[0].source, self._builder.applying)
            raise
        except SlotDamagedError:
            await self._fault_check.judge(route[0].source, None)
            raise
        finally:
            self.rebuilding = None
            self._hold()  # the slot that was built in holds something else now, or nothing
        self.failure = None
        _log.info("committed", stream=self.stream, version=slot.version, manifest=short(slot.manifest))
        self._standby_chain = tuple(route)
        self.committed(slot)

    def committed(self, slot: Slot) -> None:
        """Tell everyone that a version is committed here."""
        self._committed_at.setdefault(slot.manifest, time.time())
        held = {each.manifest for each in self.slots.slots()}
        self._committed_at = {manifest: at for manifest, at in self._committed_at.items() if manifest in held}
        now_s = time.monotonic()
        self._next_build_s = now_s + max(self._min_interval_s or 0.0, READ_WINDOW_S if self.slots.count == 1 else 0.0)
        if self._min_interval_s is None:
            self._disk_pause_until_s = now_s + slot.layout.size / DISK_BYTES_PER_S
        self._hold()
        self._driver.set_head(_head(slot))
        self._notify()

    def update_standby(self, route: Sequence[Transition]) -> None:
        """Bring the standby slot to the committed version when there is time: it was committed by the publisher."""
        self._standby_chain = tuple(route)
        self._wake.set()

    @property
    def compares_base(self) -> bool:
        """Whether a local base may save the first transfer yet."""
        return self._base.source is not None or self._waits_for_base()

    async def _update_standby(self) -> None:
        """Bring the standby slot to the committed version."""
        route, self._standby_chain = self._standby_chain, ()
        current = self.current()
        if current is None or self.slots.count < 2 or current.manifest != route[-1].target:
            return
        try:
            await finish(asyncio.to_thread(self._builder.update_standby, route, current))
        except SlotsBusyError:
            self._standby_chain = route  # a leased slot is brought up to date when its reader lets go
        finally:
            self._hold()  # what the slot held before is not here any more
        self._notify()

    def withdraw(self, slot: Slot) -> Slot:
        """Stop serving a damaged slot, and cut its readers off. Called in a thread."""
        try:
            return self.slots.withdraw(slot)
        finally:
            self._loop.call_soon_threadsafe(self._cut_off, slot.manifest)

    def _cut_off(self, manifest: bytes) -> None:
        self.readers.cut_off(manifest)
        self._hold()
        self._notify()


async def _wait_briefly(event: asyncio.Event) -> None:
    """Wait for `event`, but not for long: an aborted update restores its slot without a notification."""
    with suppress(TimeoutError):
        async with asyncio.timeout(BUSY_RETRY_S):
            await event.wait()


def _head(slot: Slot) -> Head:
    return Head(slot.stream, slot.epoch, slot.version, slot.manifest)
