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
from ...protocol.swarm.patch_state import PatchState
from ...protocol.wire.manifest import Head, Route, Transition
from ...storage.chunk_store import ChunkStore
from ...storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    ProofFailedError,
    SlotDamagedError,
    SlotGoneError,
    SlotsBusyError,
    SlotUnhashedError,
    StorageError,
)
from ...storage.slots.change_log import Changes
from ...storage.slots.doubts import Doubt, Order
from ...storage.slots.manager import Lease, Slot, StreamSlots
from ..net.driver import SwarmDriver
from ..runtime.threads import finish, hand_over
from .builder import AT_A_TIME, VersionBuilder
from .fault_check import FaultCheck
from .local_base import LocalBase, PartialBase
from .patch_reader import MetadataReader
from .readers import Readers
from .staging import Staging

_log: Final = structlog.get_logger(__name__)

BUSY_RETRY_S: Final = 1.0
FAILURE_RETRY_S: Final = 5.0

PROOF_WAIT_S: Final = 10.0
"""Unused; kept for programs that import it."""

DISK_BYTES_PER_S: Final = 1e9
"""The write rate assumed for a disk. By default, commits are as far apart as writing the model at this rate takes."""

LEASE_WAIT_S: Final = 20.0
"""How long a lease request waits for a slot that is being updated in place, verified or repaired."""

READ_WINDOW_S: Final = 0.1
"""A single slot keeps each version for at least this long, so that a reader who waited for it can lease it."""

VERIFY_BYTES_PER_S: Final = 200e6
"""A publish waits for its parent's verification as long as that takes at this rate, and then sends a snapshot."""

_FOLLOW_S: Final = 60.0
"""Steps are staged for this long after a reader stopped waiting for a delta, since it waits again after its update."""

AUDIT_S: Final = 15.0
"""How often idle slots are checked for foreign changes. Every lease and every update checks them too."""

AUDIT_FILES_PER_S: Final = 2000
"""Limits the periodic check for foreign changes to about 1% of a core."""


@dataclass(frozen=True, slots=True)
class Failure:
    """The last error and its time in Unix seconds."""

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
        """Held while a version is built in the slots, by this replica or by the publisher."""
        self.failure: Failure | None = None
        self.rebuilding: int | None = None
        self.rebuilt: Callable[[bytes], object] = lambda _manifest: None
        """Called on the event loop when a version is fully written, before it is verified and committed."""

        self._driver = driver
        self._store = store
        self._builder = VersionBuilder(slots, store, threads=threads, verify_first=verify_first)
        self._staging = Staging(slots, store, Path(store.root).parent, threads)
        self._stage_until_s = 0.0
        self._handed_out: dict[bytes, Order] = {}  # by publish ID: patches in deltas that no build has checked yet
        self._prepare_delta: Callable[[], Awaitable[object]] | None = None
        self._min_interval_s = min_interval_s
        self._next_build_s = 0.0  # monotonic: when the next version may be built
        self._threads = threads
        self.metadata = MetadataReader(stream, driver.view, store)
        """Reads the digest tables and layouts of this stream's versions."""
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
        slots.doubts.on_added = partial(hand_over, self._loop, self._doubted)

    @property
    def store(self) -> ChunkStore:
        """The chunk store."""
        return self._store

    @property
    def threads(self) -> int:
        """The number of threads that work on one version."""
        return self._threads

    # -- queries and upkeep ---------------------------------------------------------------------------------

    def current(self) -> Slot | None:
        """Return the committed version that may be served."""
        return self.slots.current()

    @property
    def staged(self) -> Changes | None:
        """The changes to a signed version that is not committed yet, unless that version is in doubt."""
        staged = self._staging.staged
        patch = staged.logs[-1].target if staged else None
        return None if patch is None or self.slots.doubts.covering(_order(patch)) else staged

    def logged(self, start: int, target: bytes) -> Changes | None:
        """Return the changes from a version to the manifest `target`, which may be staged, if all are logged."""
        staged = self.staged
        if staged is None or staged.target != target:
            return self.slots.history.since(start, target)
        if staged.source.version == start:
            return staged
        before = self.slots.history.since(start, staged.source.manifest)
        return before and Changes(before.source, target, before.logs + staged.logs)

    def expect_delta(self, wait_s: float, prepare: Callable[[], Awaitable[object]]) -> None:
        """Note that a reader waits for a delta. Steps are then staged, and `prepare` runs before one is applied."""
        self._stage_until_s = max(self._stage_until_s, time.monotonic() + wait_s + _FOLLOW_S)
        self._prepare_delta = prepare
        self.in_use()

    def trust_until_built(self, patches: Sequence[Transition]) -> None:
        """Note that a delta is made from these patches before a build has shown that they give the signed version."""
        highest = self.slots.highest()
        self._handed_out |= {patch.attempt: _order(patch) for patch in patches if _order(patch) > highest}

    def changes(self) -> asyncio.Event:
        """Return an event that is set when a version is next staged, committed, verified or withdrawn.

        Get it before checking the state, so that no change is missed.
        """
        return self._changed

    def committed_at(self, slot: Slot) -> float | None:
        """Return when this daemon committed a version, in Unix seconds."""
        return self._committed_at.get(slot.manifest)

    def hash_every(self, interval_s: float) -> None:
        """If the slots hash on read, also hash each of them before a commit once in this time."""
        self._builder.hash_every_s = interval_s

    def slot_freed(self) -> None:
        """Resume the work that was waiting for a reader to release a slot."""
        self._freed.set()
        self._wake.set()

    def maintain_slots(self) -> list[Slot]:
        """Expire leases, and forget and return the slots that another process removed. Runs in a thread."""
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

    def _doubted(self, doubt: Doubt) -> None:
        _log.warning(
            "weights in doubt", stream=self.stream, first=doubt.first[1], last=doubt.last[1], reason=doubt.reason
        )

    async def lease_when_served(
        self, take: Callable[[], Awaitable[Lease]], *, latest: bool = False, version: int | None = None
    ) -> Lease:
        """Return `take()`, retrying while the newest version is staged, or being updated, verified or repaired.

        A request for the `latest` version lets a waiting update of a single slot go first, or a busy reader could hold
        it off for ever. Raises SlotGoneError if the version is not here, or is unavailable after LEASE_WAIT_S.
        If the slots hash on read, `version` (None for the current one) is hashed first.
        """
        self.in_use()
        if latest and self.slots.count == 1 and (self._route or self.rebuilding) and self._pause_left_s() <= 0:
            await _wait_briefly(self._changed)
        deadline_s = time.monotonic() + LEASE_WAIT_S
        while True:
            changed, was_unavailable = self._changed, self._is_unavailable() or self._is_staged(version)
            try:
                lease = await self._take_hashed(take, version)
            except SlotGoneError:
                if not (was_unavailable or self._is_unavailable()) or time.monotonic() >= deadline_s:
                    raise
                await _wait_briefly(changed)
            else:
                self._report_lease_problem()
                return lease

    async def _take_hashed(self, take: Callable[[], Awaitable[Lease]], version: int | None) -> Lease:
        with suppress(SlotUnhashedError):
            return await take()
        async with self.building_lock:  # or fast steps would replace each version before it is hashed
            for slot in reversed(self.slots.slots()):
                if not slot.twin and version in (None, slot.version):
                    await self._prove(slot)
                    break
            return await take()

    async def proven(self, slots: Sequence[Slot]) -> None:
        """Hash those of these slots that wait for a reader to be hashed. Raises SlotGoneError for a damaged one."""
        for slot in slots:
            if self.slots.hash_on_read and not slot.proven:
                async with self.building_lock:
                    await self._prove(slot)

    async def _prove(self, slot: Slot) -> None:
        now = self.slots.find(slot.manifest)
        if now is None or now.proven:
            return
        patch = self._driver.view.transition_to(self.stream, slot.manifest)
        if patch is None:
            raise SlotGoneError(
                f"version {slot.version} of {self.stream} cannot be hashed: its patch record is missing"
            )
        try:
            good = await finish(asyncio.to_thread(self._builder.prove, now, patch))
        except SlotDamagedError:
            good = False
        if not good:
            self.report(f"version {slot.version} does not match its signed hashes in {slot.path}: withdrawn for repair")
            await asyncio.to_thread(self.withdraw, now)
            raise SlotGoneError(
                f"version {slot.version} of {self.stream} is damaged on this host and is being repaired"
            )
        self._notify()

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

    def _is_staged(self, version: int | None) -> bool:
        patch = self.staged.logs[-1].target if self.staged else None
        return patch is not None and patch.version == version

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
        """Report the slots that `maintain_slots` found `gone`, and resume work that was waiting for a slot."""
        self._report_lease_problem()
        if gone:
            _log.error("slots vanished", stream=self.stream, paths=[str(slot.path) for slot in gone])
            self.report(f"{', '.join(str(slot.path) for slot in gone)} was removed: rebuilding it")
            self.lost()
        if self._standby_chain or self._route:
            self._wake.set()

    def unchecked(self) -> Slot | None:
        """Return the newest version if it must be verified before it is served, as after a reboot."""
        waiting = [slot for slot in self.slots.slots() if slot.suspect and not slot.twin and not slot.withdrawn]
        return waiting[-1] if waiting and self.current() is None else None

    def needed(self) -> frozenset[bytes]:
        """Return the publish IDs of the patches that are about to be applied."""
        return frozenset(patch.attempt for patch in (*(self._route or ()), *self._standby_chain))

    def checked(self) -> None:
        """Advertise the versions held and resume waiting work, after a slot was verified, repaired or dropped."""
        self._hold()
        current = self.current()
        if current is not None:
            self._driver.set_head(_head(current))
        self._notify()
        self._wake.set()

    def lost(self) -> None:
        """Plan and fetch again, because a slot was lost."""
        self._hold()
        self._driver.rescan(self.stream)
        self._notify()

    def chunks_lost(self, names: Sequence[bytes]) -> None:
        """Fetch the wanted ones among these chunks again, after they were removed from the store as damaged."""
        if self._driver.restore(self.stream, frozenset(names)):
            self.report(f"{len(names)} chunks in the store were damaged or deleted by another process: refetching")
            self._notify()

    def report(self, detail: str) -> None:
        """Record an error for `status` to show."""
        self.failure = Failure(time.time(), detail)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    # -- events from the swarm ------------------------------------------------------------------------------

    def start(self) -> None:
        """Tell the swarm which versions this host holds, so that it plans a chain to the latest one."""
        if self._held():  # an earlier process may have made a delta from any step that it knew
            known = list(self._driver.swarm.gossip.routes(self.stream))
            self.slots.handing_out(max(map(_order, known), default=(0, 0)))
            self.trust_until_built([patch for patch in known if patch.kind is Route.STEP])
        self._hold()
        current = self.current()
        if current is not None:
            self._driver.set_head(_head(current))

    def route_ready(self, route: tuple[Transition, ...]) -> None:
        """Schedule the build of a patch chain whose chunks are all stored."""
        self._route = route or None  # an empty chain means that the latest version is here
        self._wake.set()

    def metadata_arrived(self) -> None:
        """Compare the local base again, now that the metadata of another patch is stored."""
        if self._waits_for_base():
            self._wake.set()

    def head_moved(self) -> None:
        """Check whether the new latest version is the local base itself, for which no chain would be reported."""
        if self._base.source is not None:
            self._wake.set()

    def _waits_for_base(self) -> bool:
        return self._base.is_open and not self.slots.slots() and not self.slots.is_updating_in_place

    def _held(self) -> frozenset[bytes]:
        """Return the versions whose bytes are on this host.

        One that awaits verification or repair counts, since a few blocks cost less than a snapshot.
        """
        slots = [
            self.slots.overwritten(),
            *self.slots.slots(),
            self.slots.overwritten(),
        ]  # an update may start or end now
        held = {slot.manifest for slot in slots if slot is not None}
        if self._base.source is not None:
            held.add(self._base.source.manifest)
        return frozenset(held)

    def _hold(self) -> None:
        self._driver.hold(self.stream, self._held(), metadata_first=self._waits_for_base())

    # -- the task -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Apply patch chains until cancelled."""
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
        """Apply the chunks of the next version that have arrived. If this fails, it is built once it is complete."""
        early = self._builder.early
        async with self.building_lock:
            current = self.current()
            patch = self._driver.view.coming(self.stream, current.manifest if current else b"")
            if patch is not None and current is not None and await self._stage_early(patch, current):
                return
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
                pass  # a reader holds the slot; the next chunk tries again
            except (StorageError, ProtocolError, OSError) as error:
                _log.info("could not apply chunks early", stream=self.stream, version=of.version, reason=str(error))
            finally:
                if early.attempt != before:
                    self._hold()  # the slot's previous version can no longer start a chain

    async def _stage_early(self, patch: PatchState, current: Slot) -> bool:
        """Decode the chunks that have arrived, if the patch is to be staged. Returns whether it still is."""
        of = patch.transition or patch.opening
        if of is None or not self._stages(patch.attempt):
            return False
        if lacking := self._staging.lacks(patch.attempt, patch.have.data):
            new = [(ordinal, patch.chunks[ordinal][0]) for ordinal in iterate(lacking)]
            await finish(asyncio.to_thread(self._staging.decode, of, current, new))
        return self._staging.accepts(patch.attempt)

    def _stages(self, attempt: bytes) -> bool:
        """Whether a patch is decoded for a reader's delta before it is applied."""
        is_awaited = time.monotonic() < self._stage_until_s and self.staged is None
        return is_awaited and self._staging.accepts(attempt) and self._builder.early.attempt != attempt

    async def _stage(self, patch: Transition, current: Slot | None) -> None:
        """Complete the staging of a step, and make its delta before the slot's update competes for the cores."""
        if current is None or current.manifest != patch.source or not self._stages(patch.attempt):
            return
        if await finish(asyncio.to_thread(self._staging.complete, patch, current)):
            if self._prepare_delta is not None:
                await self._prepare_delta()
            self._notify()

    def _may_begin(self, current: Slot | None) -> bool:
        """Whether an incomplete patch may be applied. Not with one slot, whose readers would have to wait for it."""
        if self.slots.count < 2 or self._pause_left_s() > 0 or self.compares_base:
            return False
        if self.failure is not None:
            return False  # after a failure, no early builds until the next commit
        return current is not None or not self.slots.slots()

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Roll back any early build, and keep all builds out of the slots while the context lasts."""
        async with self.building_lock:
            await finish(asyncio.to_thread(self._builder.early.roll_back))
            yield

    def chunk_stored(self) -> None:
        """Note a newly stored chunk. An early build in progress is woken only for every AT_A_TIME chunks."""
        self._chunks_stored += 1
        if self._chunks_stored % AT_A_TIME == 0 or not self._builder.early.attempt:
            self._wake.set()

    def _can_follow(self, route: Sequence[Transition]) -> bool:
        """Whether a chain that failed to build is worth retrying. If its start is gone, another one is planned."""
        start = route[0].source
        return (not start or start in self._held()) and self._driver.view.is_usable(self.stream, route)

    def _may_follow(self, route: Sequence[Transition]) -> bool:
        """Whether a chain may be built now. If not, a wakeup follows when it may."""
        start = route[0].source
        if start and self.slots.find(start) is None and any(s.manifest == start for s in self.slots.slots()):
            return False  # its start is being verified or repaired; `checked` wakes the task
        wait_s = self._pause_left_s()
        if wait_s > 0:
            self._loop.call_later(wait_s, self._wake.set)  # any newer patches are then applied in the same build
            return False
        return True

    def _pause_left_s(self) -> float:
        return max(self._next_build_s, self._disk_pause_until_s) - time.monotonic()

    async def _try(self, work: Callable[[], Awaitable[None]]) -> bool:
        """Run `work` under the build lock. Returns False if it failed and a retry is scheduled."""
        try:
            async with self.building_lock:
                await work()
        except SlotsBusyError as error:
            self._fail(error, BUSY_RETRY_S)
            return False
        except (ChunkMissingError, ChunkCorruptError) as error:
            # The store has lost chunks. Planning again fetches them.
            self._fail(error, FAILURE_RETRY_S)
            self._driver.rescan(self.stream)
            return True
        except (StorageError, ProtocolError, OSError) as error:
            self._fail(error, FAILURE_RETRY_S)
            return False
        return True

    def _fail(self, error: Exception, retry_s: float) -> None:
        detail = str(error)
        if self.failure is None or self.failure.detail != detail:  # log once, not on every retry
            _log.warning("update postponed", stream=self.stream, reason=detail)
        self.failure = Failure(time.time(), detail)
        if self._retry is not None:
            self._retry.cancel()
        self._retry = self._loop.call_later(retry_s, self._wake.set)

    async def _compare_base(self) -> None:
        """Find out which version the local base is."""
        if self._waits_for_base() and await self._base.compare():
            if self._base.partial is not None:  # first, or a snapshot would be requested
                self._driver.follow_partial(self.stream, self._base.partial.manifest)
            self._hold()

    async def _serve_base(self) -> None:
        """Commit a copy of the local base if it is the latest version, which needs no patch chain."""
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
        is_postponed = False
        try:
            if len(route) == 1:
                await self._stage(route[0], current)
            rebuild = partial(self._builder.rebuild, route, manifest, self._base.source, rebuilt, self.staged)
            slot = await finish(asyncio.to_thread(rebuild))
        except SlotsBusyError:
            is_postponed = True
            raise
        except (BaseMismatchError, ProofFailedError):
            unchecked = [_order(patch) for patch in route if _order(patch) > self.slots.highest()]
            self.slots.doubt_deltas(unchecked, f"an attempt to build version {manifest.version} failed its check")
            await self._fault_check.judge(route[0].source, self._builder.applying)
            raise
        except SlotDamagedError:
            await self._fault_check.judge(route[0].source, None)
            raise
        finally:
            self.rebuilding = None
            if not is_postponed:
                self._staging.clear()
            self._hold()  # the slot that was used no longer holds its previous version
        self.failure = None
        _log.info("committed", stream=self.stream, version=slot.version, manifest=short(slot.manifest))
        self._standby_chain = tuple(route)
        for patch in route:
            self._handed_out.pop(patch.attempt, None)
        self.committed(slot)

    def committed(self, slot: Slot) -> None:
        """Record and advertise that a version is committed here."""
        bypassed = [attempt for attempt, order in self._handed_out.items() if order <= slot.order]
        why = f"version {slot.version} was built without the patch that an earlier delta came from"
        self.slots.doubt_deltas([self._handed_out.pop(attempt) for attempt in bypassed], why)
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
        """Schedule an update of the standby slot to a version that the publisher has committed."""
        self._standby_chain = tuple(route)
        self._wake.set()

    def take_partial_base(self) -> PartialBase | None:
        """Hand over a local base that matches in part. The caller must end its `follow_partial`."""
        partial, self._base.partial = self._base.partial, None
        return partial

    @property
    def awaits_base(self) -> bool:
        """Whether the local base has yet to be compared."""
        return self._waits_for_base()

    @property
    def compares_base(self) -> bool:
        """Whether a local base may still make the first download unnecessary."""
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
            self._standby_chain = route  # retried when the reader releases its lease
        finally:
            self._hold()  # the slot no longer holds its previous version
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


def _order(patch: Transition) -> Order:
    return patch.epoch, patch.version


def _head(slot: Slot) -> Head:
    return Head(slot.stream, slot.epoch, slot.version, slot.manifest)
