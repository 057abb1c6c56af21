"""Choose the slot to write next, and commit or abort what is written there.

Invariants: one version is written at a time, into a slot that nobody else holds, and it is not listed until its commit.
A commit goes below the high-water mark only while `lags` is true. `directories.py` shows why a crash
between any two steps is safe.

Locking: any thread may call `StreamSlots`. It chooses a slot and commits under the slot lock that `table.py` describes.
It fills and rolls back a slot without the lock, and registers a read on the source meanwhile. A `SlotWriter` takes its
own lock before it calls back to commit or abort.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from ...protocol.wire.layout import Layout
from ..catalog.database import Catalog
from ..checkpoint.mapped_files import MappedFiles
from ..errors import NoSpaceError, SlotDamagedError, SlotGoneError, SlotsBusyError, StorageError
from ..files import Files, remove_file, remove_tree
from ..space import JOURNAL_SHARE, SetAside, Space
from ..verify import ByteSource
from .change_log import ChangeHistory, ChangeRecorder, Changes
from .disk.directories import Directory
from .disk.journal import Journal, Touched
from .disk.relayout import RelayoutPlan, plan, reshape
from .disk.state import JOURNAL_NAME, STATE_NAME, Phase, SlotState
from .doubts import ANYWHERE, Damage
from .inventory import Slot, shown
from .leasing import Lease
from .table import SlotTable
from .write_watch import WriteWatch
from .writer import SlotWriter

__all__ = ["Lease", "Slot", "StreamSlots"]

STANDBY_COMMITS: Final = 16
"""For how many commits a standby slot is kept after a reader has overlapped an update. It saves copying the model."""


class StreamSlots(SlotTable):
    """Manages one stream's slots on this node. Thread-safe. Call `open` first.

    `directory` is `<slot_dir>/<stream>`, and `count` (1 to 4) limits the copies in it.
    One version is written at a time.
    """

    def __init__(
        self,
        directory: Path,
        stream: str,
        catalog: Catalog,
        files: Files | None = None,
        count: int = 2,
        threads: int | None = None,
        space: Space | None = None,
    ) -> None:
        super().__init__(directory, stream, catalog, files, count, threads)
        self._building: SlotWriter | None = None
        self._under: Directory | None = None
        self._recovering = False
        self._exclusive = ""
        self._source: Slot | None = None  # the version that the writer started from
        self._scratch: Path | None = None
        self._watch = WriteWatch()
        self.history = ChangeHistory()
        """The changes of recent commits. Empty unless `use_scratch` was called."""
        self._space = space = space or Space(self._files, margin_bytes=0)
        self._next = SetAside(space, directory, f"the next version of {stream}")
        """Disk space that is reserved for the next version until `begin` has allocated its files."""
        self._reserving = threading.Lock()  # guards the reservation, since `set_aside` cannot wait for the slot lock
        self._is_allocating = False
        self._overwritten = self._lock.lookup(self._being_overwritten)
        self._copies = self._lock.lookup(self._count_copies)
        self.folder = self._directories.folder
        self.prefers_one = False
        self._standby_commits = 0

    @property
    def keeps_one(self) -> bool:
        """Whether the next version overwrites the newest slot, unless that is being read and `count` allows another."""
        return self.count == 1 or self._directories.keeps_one

    def prefer_one(self) -> None:
        """Keep a standby slot only while readers get in the way of updates. Call it before `open`."""
        self.prefers_one = self._directories.skips_standby = True

    def expect_readers(self) -> None:
        """Keep a standby slot for the next STANDBY_COMMITS commits, because a reader has overlapped an update."""
        with self._lock:
            self._standby_commits, self._directories.skips_standby = STANDBY_COMMITS, False

    def drop_standby(self) -> None:
        """Undo `expect_readers`, because the disk is full."""
        with self._lock:
            self._standby_commits, self._directories.skips_standby = 0, self.prefers_one
            self.inventory.collect()
        self._directories.empty_trash()

    @property
    def building(self) -> SlotWriter | None:
        """The writer of the version that is being built, if any."""
        return self._building

    @property
    def is_only_copy(self) -> bool:
        """Whether every update is synced, with its undo journal, because nothing else would restore the newest slot."""
        return self._directories.is_only_copy

    @is_only_copy.setter
    def is_only_copy(self, value: bool) -> None:
        self._directories.is_only_copy = value
        if value and (building := self._building):  # chunks are applied before their manifest arrives
            building.durable = True

    def secure(self) -> None:
        """Set `is_only_copy`, and sync the newest slot. No version may begin meanwhile. Raises as `relocate` does."""
        with self._lock:
            self.is_only_copy, newest = True, self._directories.newest()
        if newest is not None:
            self._directories.sync(newest)

    @property
    def lacks_second(self) -> bool:
        """Whether the next version must overwrite the only slot, for lack of space or by configuration."""
        if self.count == 1 or not self.prefers_one:
            return self.count == 1
        slots = self.slots()
        return len(slots) == 1 and self.free_bytes() < (1 + JOURNAL_SHARE) * slots[0].layout.size

    def relocate(self) -> None:
        """Move the slots from their directory to RAM or back, unless one is damaged. No version may begin meanwhile.

        Readers keep the files that they have opened. A move to RAM is not urgent, so it is skipped while any is active.
        Raises OSError and NoSpaceError.
        """
        may_wait = not self.folder.is_in_ram

        def idle_states() -> list[SlotState] | None:
            self.auditor.audit()
            found = self._directories.all
            is_busy = any(not each.is_whole or (may_wait and self.inventory.is_held(each)) for each in found)
            return None if is_busy or self._building or self._directories.pending else [each.state for each in found]

        with self.verifier.undisturbed():
            if (before := idle_states()) is None:
                return
        with self.folder.moving() as switch, self.verifier.undisturbed():
            if idle_states() == before:
                switch()
                self._directories.note_copied()

    def use_scratch(self, folder: Path) -> None:
        """Keep change logs, and the overflow of a large undo journal, in `folder`. Call it after `open`."""
        self._scratch = folder.absolute()
        remove_file(self._files, self._overflow_path(folder))

    def _overflow_path(self, folder: Path) -> Path:
        return folder / f".undo-{self.stream}"

    def withdraw(self, slot: Slot, damage: Damage = ANYWHERE) -> Slot:
        """Stop serving a damaged slot and void its leases.

        The change logs of recent steps may be wrong too. They are kept only if every step was hashed when it was
        committed, and `damage` names what is affected.
        """
        with self._lock:
            if not slot.twin and (self.leases.hash_on_read or damage == ANYWHERE):
                self.history.clear()
            return super().withdraw(slot, damage)

    @property
    def is_updating_in_place(self) -> bool:
        """Whether the only slot is being written, so that no version can be read for the moment."""
        return self.overwritten() is not None

    def overwritten(self) -> Slot | None:
        """Return the version that an in-place update is overwriting. `slots` omits it, but an abort restores it."""
        return self._overwritten()

    def _being_overwritten(self) -> Slot | None:
        open_ones = filter(None, (self._under, *self._directories.pending))
        return next((shown(each) for each in open_ones if each.state.phase is Phase.UNDO), None)

    def recorded(self, manifest: bytes) -> Slot | None:
        """Return a version whose state file says that it is committed, even if the rest of its commit has failed."""
        with self._lock:
            found = filter(None, (self._under, *self._directories.pending, *self._directories.all))
            return next((shown(each) for each in found if each.is_ready and each.state.manifest == manifest), None)

    def retry_rollback(self) -> bool:
        """After an I/O error, retry the rollback of the only slot or the rename of a committed one.

        Returns whether it did.
        """
        with self._lock:
            is_due = self.is_updating_in_place or any(each.is_ready for each in self._directories.pending)
            if self._building is not None or self._recovering or not is_due:
                return False
        self.recover()
        return True

    def set_aside(self, version_bytes: int) -> None:
        """Reserve space for the next version until `begin` uses it; 0 releases it.

        Nothing is reserved if an existing slot will be reused. Raises NoSpaceError.
        """
        with self._reserving:
            if (here := self._copies()) is not None and not self._is_allocating:
                self._next.keep(0 if here >= (1 if self.keeps_one else self.count) else version_bytes)

    def _count_copies(self) -> int | None:
        """Return the number of slot directories, or None while one is being written."""
        return None if self._building else len(self._directories.all) + len(self._directories.pending)

    def _end_reservation(self) -> None:
        with self._reserving:
            self._next.give_back()
            self._is_allocating = False

    def free_bytes(self) -> int:
        """Return the space beside the slots that nobody has reserved."""
        return self._space.free_bytes(self.directory)

    def has_room_for(self, layout: Layout) -> bool:
        """Return whether one more copy fits beside the slots."""
        return self.free_bytes() >= plan(None, layout, same_bytes=False).space_bytes()

    def begin(
        self, layout: Layout, source: Slot | ByteSource | None, *, exclusive: str = "", blank: bool = False
    ) -> SlotWriter:
        """Return a writer whose files have `layout` and hold the matching regions of `source`.

        A spare slot that already holds `source` is used as it is; otherwise one is filled by copying. A single slot is
        updated in place with an undo journal, and only the holder of the lease `exclusive` may be reading it.
        With `blank`, the files are new and empty. The caller fills them from `source`, and must keep that unchanged.
        Raises SlotsBusyError when every slot is in use, NoSpaceError, or SlotGoneError.
        """
        if self._directories.pending:
            self.recover()
        with self.verifier.undisturbed():
            if self._building is not None or self._recovering:
                raise SlotsBusyError(f"{self.stream} is building a version already: commit or abort it first")
            try:
                fill, held = (
                    (self._choose_copy(layout, None, None), None) if blank else self._choose(layout, source, exclusive)
                )
            except BaseException:
                self._end_reservation()
                raise
        building = self._building
        assert building is not None
        try:
            self._directories.empty_trash()
            self._source = source if isinstance(source, Slot) else None
            building.recorder = ChangeRecorder(self._scratch if self._source else None)
            building.undo.overflow_path = self._scratch and self._overflow_path(self._scratch)
            building.watch = self._watch
            building.durable = building.undo.durable = self._directories.is_durable
            fill(building)
            building.advance(layout)
        except BaseException:
            building.abort()
            raise
        finally:
            self._end_reservation()
            if held:
                self.inventory.end_read(held)
        return building

    def _choose(
        self, layout: Layout, source: Slot | ByteSource | None, exclusive: str
    ) -> tuple[Callable[[SlotWriter], None], Directory | None]:
        """Choose the directory to write, and create its writer.

        Returns a function that fills it, and any source directory on which the caller must then call `end_read`.
        """
        self.auditor.drop_damaged()
        if not isinstance(source, Slot):
            try:
                return self._choose_copy(layout, source, None), None
            except NoSpaceError:
                only = self._directories.newest()
                if source is not None or only is None or not only.is_whole or not self._fits_in_place(only, layout):
                    raise
                return self._choose_in_place(only, layout, exclusive), None  # a snapshot overwrites every byte
        found = self.inventory.get(source)
        if self._book.is_held(*found.order):
            self.expect_readers()
        spare = self._spare_of(found)
        if spare is not None:
            self._check_space(plan(spare.layout, layout, same_bytes=True), 0)
            self._start(spare, spare.mapped, Phase.BUILDING)
            return lambda _: None, None
        if not found.is_whole:
            raise SlotDamagedError(f"{found.path} has to be verified or repaired before a version is built from it")
        if self.prefers_one and not self.keeps_one and self.lacks_second:
            self._standby_commits, self._directories.skips_standby = 0, True
        if self._fits_in_place(found, layout):
            return self._choose_in_place(found, layout, exclusive), None
        fill = self._choose_copy(layout, found.mapped, found)
        self.inventory.begin_read(found)
        return fill, found

    def _fits_in_place(self, found: Directory, layout: Layout) -> bool:
        is_alone = self.count == 1 or (self.keeps_one and not self.inventory.is_held(found))
        return is_alone and plan(found.layout, layout, same_bytes=True).is_minor

    def _choose_in_place(self, found: Directory, layout: Layout, exclusive: str) -> Callable[[SlotWriter], None]:
        self._check_exclusive(found, exclusive)
        self._check_space(plan(found.layout, layout, same_bytes=True), 0)
        tainted = self.inventory.is_tainted(found)
        self._start(found, found.mapped, Phase.UNDO)
        self._exclusive = exclusive
        return partial(self._unshare, tainted=tainted)

    def _unshare(self, building: SlotWriter, *, tainted: bool) -> None:
        """Give the only slot new inodes where a hard link, or a reader that lost its lease, would see our writes."""
        found = self._taken(building)
        shared = range(len(found.layout.files)) if tainted else self._directories.tree(found).hard_linked()
        if shared:
            self._directories.renew_inodes(found, shared)
            building.mapped = found.mapped
        if tainted:
            with self._lock:
                self._book.slot_gone(*found.order, but=self._exclusive)

    def adopt(self, layout: Layout, directory: Path) -> SlotWriter:
        """Begin a version with the files of `layout` under `directory`, which are moved instead of copied.

        They must be fully allocated and on the slots' file system. The caller verifies them. Raises as `begin` does.
        """
        with self.begin(Layout(()), None).abort_on_error() as building:
            building.adopt(layout, directory)
        return building

    def destroy(self) -> None:
        """Remove the stream's folder, leases and reservations. The high-water mark stays. Safe to repeat."""
        if self._building is not None:
            remove_file(self._files, self._building.directory / STATE_NAME)  # so that the abort restores nothing
            self._building.abort()
        with self._lock:
            self.auditor.is_destroyed = True
            for each in list(self._directories.all):
                self.inventory.remove(each)
            self._directories.pending.clear()
            self._book.clear()
            self.history.clear()
            self._end_reservation()
        self._directories.empty_trash()
        self.folder.free()
        remove_tree(self._files, self.directory)

    def move_building(self, building: SlotWriter, layout: Layout) -> None:
        """Roll back an in-place update and continue it in a new directory with another layout."""
        with self._lock:
            old = self._taken(building)
            change = plan(None, layout, same_bytes=False)
            try:
                self._check_space(change, 0)
                beside = self._directories.create(layout, beside=True)
            finally:
                self._end_reservation()
        journal = Journal(beside.path / JOURNAL_NAME, self._files)
        try:
            reshape(self._files, beside.path, change, building.mapped, journal, self._threads, overwrite_kept=False)
            with self._lock:
                building.journal.close()
                self._directories.give_back(old)
                building.mapped, building.journal, building.keep_old = beside.mapped, journal, False
                self._under = beside
        except BaseException:
            journal.close()
            self._directories.give_back(beside)
            raise

    def _spare_of(self, source: Directory) -> Directory | None:
        """Return a writable directory with the same manifest as `source`, preferring a standby slot."""
        same = sorted(self._directories.holding(source.state.manifest), key=lambda each: each.is_ready)
        return next(
            (each for each in same if self.inventory.is_free(each) and not self.inventory.is_tainted(each)), None
        )

    def _choose_copy(
        self, layout: Layout, source: ByteSource | None, keep: Directory | None
    ) -> Callable[[SlotWriter], None]:
        victim = self._victim(keep)
        reuse = victim is not None and source is not None and not self.inventory.is_tainted(victim)
        if victim is not None and reuse:
            change = plan(victim.layout, layout, same_bytes=False)
            self._check_space(change, 0)
            self._start(victim, victim.mapped.relaid(layout, change.kept), Phase.BUILDING, forget=True)
        else:
            change = plan(None, layout, same_bytes=False)
            self._check_space(change, victim.layout.size if victim else 0)
            if victim is not None:
                self.inventory.remove(victim)
            created = self._directories.create(layout)
            self._start(created, created.mapped, None)
        return lambda building: reshape(
            self._files, building.directory, change, source, building.journal, self._threads, overwrite_kept=reuse
        )

    def _victim(self, keep: Directory | None) -> Directory | None:
        """Return the directory to evict for a new version, or None if `count` allows one more."""
        newest = self._directories.newest()
        free = [each for each in self._directories.all if each is not keep and self.inventory.is_free(each)]
        if not free and newest and newest is not keep and newest.state.withdrawn and not self.inventory.is_held(newest):
            free = [newest]  # it is withdrawn, and no repair is running
        # With one slot, a version that cannot be built in place gets a second directory until it is committed.
        room = self.count if self.count > 1 or free else 2
        if len(self._directories.all) < room:
            return None
        if not free:
            raise SlotsBusyError(
                f"all {self.count} slots of {self.stream} are in use: wait for a lease to end, or raise slots"
            )
        return min(free, key=lambda each: (each.is_whole, each.order, each.is_ready))

    def _start(self, found: Directory, mapped: MappedFiles, phase: Phase | None, *, forget: bool = False) -> None:
        if phase is not None:
            self._directories.take(found, phase, forget=forget)
        mapped.directory = found.path
        try:
            self._building = SlotWriter(self, mapped, self._files, self._threads, keep_old=phase is Phase.UNDO)
        except BaseException:
            self._directories.give_back(found)
            raise
        self._under = found
        if phase is not Phase.UNDO:  # an undo journal restores the damage too, for a verification to find
            self._building.on_mismatch = partial(self._note_mismatch, found)

    def _note_mismatch(self, spare: Directory, damage: Damage) -> None:
        with self._lock:
            if spare.exposed:
                self.exposure.mismatch = damage.joined(self.exposure.mismatch)
                self.exposure.save()

    def _check_exclusive(self, found: Directory, exclusive: str) -> None:
        others = [each for each in self._book.holders(*found.order) if each != exclusive]
        if others or self.inventory.is_pinned(found):
            raise SlotsBusyError(
                f"{found.path} is the only slot of {self.stream} and is being read, perhaps by an engine: "
                "wait for its leases to end, or raise slots"
            )

    def _check_space(self, change: RelayoutPlan, freed_bytes: int) -> None:
        need = max(change.space_bytes() - freed_bytes, 0)
        if need and self.folder.is_in_ram and 2 * need > self.folder.room_bytes():
            raise SlotsBusyError(f"{self.directory} is in RAM, which cannot spare {need} bytes for another copy")
        with self._reserving:
            self._is_allocating = True
            self._next.keep(need)

    def commit_building(
        self, building: SlotWriter, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool
    ) -> Slot:
        """Implement `SlotWriter.commit`."""
        with self._lock:
            found = self._taken(building)
            self.mark.check_newer(epoch, version, manifest)
            for other in self._directories.all:
                if other.is_ready and other.state.version == version and self.inventory.is_held(other):
                    raise SlotsBusyError(f"{other.path} of an earlier epoch is being read: wait for its leases to end")
            before = found.order if building.keep_old else None
            for other in [each for each in self._directories.all if each.is_ready and each.state.version == version]:
                self.inventory.remove(other)
            self._finish(building, found, Phase.READY, epoch, version, manifest, label, proven=proven)
            logs = building.recorder.finish()
            if logs and self._source is not None and found.is_whole:
                self.history.add(Changes(self._source, manifest, logs))
            if before:
                self._book.move(self._exclusive, epoch, version, manifest)
                self._book.slot_gone(*before)
            # The version is already committed. If the catalog cannot be written now, the next `expire` saves the mark.
            with suppress(StorageError):
                self.mark.raise_to(found)
            self._standby_commits = max(self._standby_commits - 1, 0)
            self._directories.skips_standby = self.prefers_one and not self._standby_commits
            self.inventory.collect()
        self._directories.empty_trash()
        return shown(found)

    def commit_twin(
        self, building: SlotWriter, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool
    ) -> Slot:
        """Implement `SlotWriter.commit_twin`."""
        with self._lock:
            found = self._taken(building)
            if not any(each.is_ready for each in self._directories.holding(manifest)):
                raise SlotGoneError(
                    f"version {version} of {self.stream} is not committed here, so it cannot have a standby copy"
                )
            self._finish(building, found, Phase.TWIN, epoch, version, manifest, label, proven=proven)
            self.inventory.collect()
        self._directories.empty_trash()
        return shown(found)

    def _finish(
        self,
        building: SlotWriter,
        found: Directory,
        phase: Phase,
        epoch: int,
        version: int,
        manifest: bytes,
        label: str,
        *,
        proven: bool,
    ) -> None:
        building.mapped.check()
        state = msgspec.structs.replace(
            found.state,
            phase=phase,
            epoch=epoch,
            version=version,
            manifest=manifest,
            label=label,
            boot=self._directories.boot,
            proven=proven,
            withdrawn=False,
        )
        if damage := (building.damage if found.exposed else None) or self.exposure.mismatch:
            reason = f"the slot in which version {version} was built had wrong bytes before that update"
            self.exposure.doubt_all(found, reason, damage)
        self._directories.settle(found, state, building.mapped)
        if proven and not (building.keep_old and self._exclusive):
            found.exposed = False
        self._building = self._under = None
        if self._watch.stop():
            self.inventory.restate(shown(found), fingerprint=b"")
            self.auditor.check(found)

    def abort_building(self, building: SlotWriter) -> None:
        """Implement `SlotWriter.abort`."""
        with self._lock:
            if self._building is not building or self._under is None:
                return
            found = self._under
        try:
            self._give_back(found, building.left)
        except BaseException:
            self._directories.pending.append(found)  # the next `begin` tries again: it may be the only spare
            raise
        finally:
            with self._lock:
                self._building = self._under = None

    def blame_patch(self) -> None:
        """Clear the last mismatch, because the patch was wrong and not the slot.

        Otherwise the next commit records a doubt about the versions that readers have received.
        """
        with self._lock:
            self.exposure.mismatch = None
            self.exposure.save()

    def recover(self) -> None:
        """Roll back the slots whose update a crash or a failed abort left unfinished. `begin` calls this if needed.

        Takes as long as copying what had been written. Raises SlotsBusyError while a version is being built.
        """
        with self._lock:
            if self._building is not None or self._recovering:
                raise SlotsBusyError(f"{self.stream} is building a version: wait until it is committed")
            self._recovering = True
        try:
            while self._directories.pending:
                self._give_back(self._directories.pending[-1])  # stays in the list for a retry if this fails
                with self._lock:
                    self._directories.pending.pop()
        finally:
            self._recovering = False

    def _give_back(self, found: Directory, left: list[Touched] | None = None) -> None:
        """Roll back or drop a directory whose update was not committed. The copying happens outside the lock."""
        with self._lock:
            for each in self._directories.holding(found.state.manifest):
                self.auditor.check(each)
            good = [] if found.suspect else self._directories.holding(found.state.manifest)
            for each in good:
                self.inventory.begin_read(each)
        try:
            state = self._directories.bring_back(found, good, left)
            with self._lock:
                self._directories.put_back(found, state)
        finally:
            for each in good:
                self.inventory.end_read(each)
        with self._lock:
            self.inventory.collect()
        self._directories.empty_trash()

    def _taken(self, building: SlotWriter) -> Directory:
        if self._building is not building or self._under is None:
            raise StorageError(f"{building.directory} is not being built any more")
        return self._under
