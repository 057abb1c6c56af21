"""Track a stream's slots: which one is served, which are leased or pinned, and which need verifying."""

from __future__ import annotations

import os
import stat
import threading
from collections import Counter as Tally
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from ...protocol.ids import check_stream_name
from ...protocol.wire.layout import Layout
from ..catalog.database import Catalog, Mark
from ..checkpoint.mapped_files import MappedFiles
from ..errors import (
    NoSpaceError,
    SlotDamagedError,
    SlotGoneError,
    SlotsBusyError,
    SlotUnhashedError,
    StorageError,
    VerifyStoppedError,
)
from ..files import Files, make_folders, mode_of
from ..verify import RUN_BLOCKS, checked_blocks, compare_blocks, hashers
from .directories import Directories, Directory
from .doubts import DoubtLog, Order
from .leases import Held, LeaseBook
from .state import Phase, write_layout

QUICK_AUDIT_FILES: Final = 512
"""A slot of up to this many files is checked for foreign changes on every HTTP read, in about a millisecond."""


@dataclass(frozen=True, slots=True)
class Slot:
    """An immutable description of one slot."""

    path: Path
    stream: str
    epoch: int
    version: int
    manifest: bytes
    label: str
    layout: Layout
    proven: bool
    """Every byte was checked against what the publisher signed."""
    twin: bool
    """The standby copy, which is never served."""
    withdrawn: bool
    """Holds a wrong block: not served until repaired."""
    suspect: bool
    """Written before the last boot, or changed by another process: not served until it is verified again."""

    @property
    def order(self) -> tuple[int, int]:
        """(epoch, version): the order of versions."""
        return self.epoch, self.version


@dataclass(frozen=True, slots=True)
class Lease:
    """A reader's hold on a version until `expires_at` (Unix seconds)."""

    id: str
    stream: str
    epoch: int
    version: int
    path: Path
    proven: bool
    manifest: bytes
    label: str
    expires_at: float


class SlotTable:
    """The read side of `StreamSlots`: lookup, leases, pins and verification. Thread-safe. Call `open` first."""

    def __init__(
        self,
        directory: Path,
        stream: str,
        catalog: Catalog,
        files: Files | None = None,
        count: int = 2,
        threads: int | None = None,
    ) -> None:
        if not 1 <= count <= 4:
            raise StorageError(f"a stream has 1 to 4 slots, not {count}")
        self.directory = directory
        self.stream = check_stream_name(stream)
        self.count = count
        self._catalog = catalog
        self._files = files or Files()
        self._threads = threads or os.cpu_count() or 1
        self._lock = threading.RLock()
        self._directories = Directories(directory, stream, self._files, self._threads)
        self._book = LeaseBook(stream, catalog, self._directories.boot)
        self._pins: Tally[Directory] = Tally()
        self._retained: Tally[Directory] = Tally()  # by `pin`: unlike a read in progress, it yields to a repair
        self._glances = 0  # runs of blocks that verifications are reading now
        self._choosing = 0  # callers that are about to take a slot: no verification begins another run
        self._calm = threading.Condition(self._lock)
        self._mark: Mark | None = None
        self._deleted_epoch = -1
        self._is_destroyed = False
        self._flagged: set[Directory] = set()  # see `_flag_unsaved_leases`
        self.doubts = DoubtLog(stream, catalog)
        self._mismatch_unexplained = False  # a build failed in an exposed spare, and its patch may not be the cause
        self._ahead: Order = (0, 0)  # the highest version that a delta may have led to
        self.hash_on_read = False
        """Whether only proven slots can be leased. `prove` makes a slot so."""
        self.on_modified: Callable[[str], object] = lambda _detail: None
        """Called from any thread, with the lock held, when a slot is found to have changed."""

    def open(self) -> None:
        """Read what is there and finish, undo or drop what a crash left half-done.

        Raises HomeError for a directory that is not ours or of a later format.
        """
        with self._lock:
            self._mark = self._catalog.mark(self.stream)
            self._directories.open(ours=self._mark is not None)
            self._promote_twin()
            with suppress(StorageError):  # `expire` tries again
                self._raise_mark_if_due()
            for each in self._directories.all:
                if mode_of(self._files, each.path) & stat.S_ISVTX:
                    self._book.taint(*each.order, each.state.manifest)
                    self._flagged.add(each)
                each.misread = each.suspect and each.is_ready and each.order in self._book.orders()
            present = {each.order for each in self._directories.all if each.is_ready}
            for order in self._book.orders() - present:
                self._book.slot_gone(*order)
            self._collect()
        self._directories.empty_trash()

    # changes by other processes

    def audit(self) -> None:
        """Stop serving slots that another process has changed, until they are verified again. Reads no contents."""
        for each in list(self._directories.all):
            # Without the lock first: it takes one system call for each file.
            if each.is_whole and self._directories.tree(each).fingerprint() != each.state.fingerprint:
                with self._lock:
                    if each in self._directories.all:
                        self._audit(each)

    def _audit(self, found: Directory) -> None:
        if self._directories.audit(found):
            found.misread = found.is_ready and self._book.is_held(*found.order)
            self.on_modified(f"{found.path} was modified by another process")

    def _inspect(self, found: Directory) -> None:
        """Audit a slot and remove extra files from it. A slot whose extra files cannot be removed is dropped."""
        self._audit(found)
        tree = self._directories.tree(found)
        if found in self._directories.vanished():
            found.suspect = True  # until `forget_vanished` drops it
            return
        try:
            removed = tree.remove_strays() if found.is_whole else self._directories.normalize(tree)
        except PermissionError as error:
            self._drop(found)
            found.suspect = True
            self.on_modified(f"{found.path} was dropped because it holds files of another user: {error}")
            return
        if removed:
            self.on_modified(f"removed {len(removed)} unpublished entries from {found.path}, such as {removed[0]!r}")

    def suspect(self, slot: Slot, reason: str) -> None:
        """Have a slot verified that gave unexpected bytes, if a reader may have got them too."""
        with self._lock, suppress(SlotGoneError):
            if (found := self._get(slot)).is_whole and self._has_spread(found):
                found.suspect = found.misread = True
                self.on_modified(f"{found.path} is being verified: {reason}")

    # doubts

    def handing_out(self, order: Order) -> None:
        """Note that readers may get a delta to a version, so that later doubts reach that far."""
        self._ahead = max(self._ahead, order)

    def doubt_deltas(self, orders: Collection[Order], reason: str) -> None:
        """Cast a doubt on the deltas to these versions, and on those that followed them."""
        if new := [order for order in orders if not self.doubts.covering(order)]:
            self.doubts.add(min(new), max(*new, self._ahead), reason)

    def _has_spread(self, found: Directory) -> bool:
        """Whether wrong bytes in a directory may have reached a reader.

        A version that was never hashed may be wrong through its patches, and then so were their deltas.
        """
        unhashed = found.is_ready and not (found.state.proven or found.state.withdrawn)
        return found.exposed or (unhashed and self._ahead > (0, 0))

    def _end_reading(self, found: Directory) -> None:
        """Note whether another process changed a directory while it was read. Later changes do not reach the reader."""
        if found in self._directories.all:
            self._audit(found)
            found.misread |= found.suspect

    def _doubt(self, found: Directory, reason: str) -> None:
        """Cast a doubt on everything that was handed out, since any of it may descend from a damaged directory."""
        found.exposed = found.misread = self._mismatch_unexplained = False
        self.doubts.add((0, 0), max(self.highest(), self._ahead), reason)

    # looking

    def highest(self) -> Order:
        """Return the highest version that was ever committed here."""
        with self._lock:
            newest, mark = self._directories.newest(), self._mark
            return max(newest.order if newest else (0, -1), (mark.epoch, mark.version) if mark else (0, -1))

    def current(self) -> Slot | None:
        """The newest committed version, if it may be served.

        None as well while it is withdrawn, unverified after a reboot, or older than what was once committed here.
        """
        with self._lock:
            newest = self._directories.newest()
            return shown(newest) if newest and self._servable(newest) else None

    def slots(self) -> list[Slot]:
        """All slots, oldest first; twins and unservable ones included."""
        with self._lock:
            return [shown(each) for each in sorted(self._directories.all, key=lambda each: (each.order, each.is_ready))]

    def find(self, manifest: bytes) -> Slot | None:
        """A slot that holds the bytes of a manifest, a committed one rather than a twin."""
        with self._lock:
            found = self._directories.holding(manifest)
            return shown(found[0]) if found else None

    @contextmanager
    def hold(self, slot: Slot, *, expose: bool = False) -> Iterator[MappedFiles]:
        """Keep a slot from being written or removed while its bytes are read. Raises SlotGoneError.

        With `expose`, something that is made from them goes to a reader without being hashed.
        """
        with self._lock:
            found = self._get(slot)
            if expose and not found.is_whole:
                raise SlotGoneError(f"version {slot.version} of {slot.stream} is being verified or repaired")
            found.exposed |= expose
            self._pins[found] += 1
        try:
            yield found.mapped
        finally:
            if expose:
                with self._lock:
                    self._end_reading(found)
            self._unpin(found)

    def pin(self, slot: Slot) -> None:
        """Keep a slot until `unpin`, e.g. the head's frozen one. Pins count, and end with the process.

        Raises SlotGoneError.
        """
        with self._lock:
            self._retained[self._get(slot)] += 1

    def unpin(self, slot: Slot) -> None:
        """Take one pin off; no error when the slot is gone."""
        with self._lock, suppress(SlotGoneError):
            self._retained -= Tally([self._get(slot)])
            self._collect()
        self._directories.empty_trash()

    def _unpin(self, found: Directory) -> None:
        with self._lock:
            if found in self._pins:
                self._pins[found] -= 1
            self._collect()
        self._directories.empty_trash()

    def verify_slot(
        self, slot: Slot, digests: bytes, threads: int | None = None, pace: Callable[[int], bool] | None = None
    ) -> list[int]:
        """Numbers of the blocks of a slot that differ from a digest table.

        The slot is held for some blocks at a time only, so that a step does not wait for a scrub of its spare; one
        that was taken meanwhile is a SlotGoneError, one that has lost a file or a part of it a SlotDamagedError.
        `pace(size_bytes)` is called after each run of blocks and may wait; when it answers False, this ends with
        VerifyStoppedError.
        """
        threads = threads or self._threads
        blocks = checked_blocks(slot.layout, digests)
        bad = []
        with self._glance(slot) as mapped:
            with self._lock:
                found = self._get(slot)
                self._inspect(found)
                fingerprint = self._directories.tree(found).fingerprint()
            mapped.close()  # read what a reader would open now, not a cached mapping
            mapped.check()
        with hashers(threads) as spread:
            for first in range(0, len(blocks), RUN_BLOCKS * threads):
                last = min(first + RUN_BLOCKS * threads, len(blocks))
                with self._glance(slot) as mapped:
                    bad += compare_blocks(mapped, blocks, digests, first, last, spread)
                if pace and not pace(sum(size for _, _, size in blocks[first:last])):
                    raise VerifyStoppedError(f"verification of {slot.path} was stopped before its end")
        found.verified = fingerprint
        return bad

    @contextmanager
    def _glance(self, slot: Slot) -> Iterator[MappedFiles]:
        """Hold a slot for one run of blocks, which whoever takes a slot to write waits for."""
        with self._lock:
            self._calm.wait_for(lambda: not self._choosing)
            self._glances += 1
        try:
            with self.hold(slot) as mapped:
                yield mapped
        finally:
            with self._lock:
                self._glances -= 1
                self._calm.notify_all()

    @contextmanager
    def _undisturbed(self) -> Iterator[None]:
        """The lock, while no verification holds a slot. Not from within the lock."""
        with self._lock:
            self._choosing += 1
            try:
                self._calm.wait_for(lambda: not self._glances)
                yield
            finally:
                self._choosing -= 1
                self._calm.notify_all()

    def mark_proven(self, slot: Slot) -> Slot:
        """Record that a slot's whole digest table was checked; it may be served again if it could not be."""
        with self._lock:
            found = self._get(slot)
            if found in self._directories.vanished():
                raise SlotDamagedError(f"{found.path} was removed or replaced by another process")
            fingerprint, found.verified = found.verified or self._directories.tree(found).fingerprint(), b""
            if not found.is_whole:
                with suppress(NoSpaceError):
                    write_layout(self._files, found.path, found.layout)
            self._restate(slot, proven=True, withdrawn=False, boot=self._directories.boot, fingerprint=fingerprint)
            self._audit(found)  # it may have changed while it was hashed
            return shown(found)

    def prove(self, slot: Slot, matches: Callable[[MappedFiles], bool]) -> bool:
        """Mark a served slot as proven if `matches` accepts its bytes, and return that. Raises SlotGoneError."""
        with self.hold(slot) as mapped:
            good = matches(mapped)
            mapped.check()
            with self._lock:
                found = self._get(slot)
                self._audit(found)  # it may have changed while it was hashed
                if good and found.is_whole:
                    self._restate(slot, proven=True)
        return good

    def withdraw(self, slot: Slot) -> Slot:
        """Stop serving a slot in which a wrong block was found, and void the leases on it."""
        with self._lock:
            if self._has_spread(found := self._get(slot)):
                self._doubt(found, f"{found.path} had wrong bytes")
            try:
                return self._restate(slot, proven=False, withdrawn=True)
            finally:
                if not slot.twin:
                    self._book.void(*slot.order)

    def drop(self, slot: Slot) -> None:
        """Remove a slot for good, whatever it is. Raises SlotsBusyError when it is being read."""
        with self._lock:
            found = self._get(slot)
            if self._is_held(found):
                raise SlotsBusyError(f"{found.path} is being read: wait for its leases to end")
            self._drop(found)
        self._directories.empty_trash()

    def delete_through(self, epoch: int) -> int:
        """Stop serving the versions of `epoch` and earlier ones, and remove each once its readers are done.

        Returns how many such slots remain.
        """
        with self._lock:
            self._deleted_epoch = epoch
            self._collect()
            left = sum(map(self._is_deleted, self._directories.all))
        self._directories.empty_trash()
        return left

    def _is_deleted(self, found: Directory) -> bool:
        return found.state.epoch <= self._deleted_epoch

    def forget_vanished(self) -> list[Slot]:
        """Forget slots whose directories are gone, e.g. because a tmpfs was mounted again. Returns them.

        Afterwards there is a place for new ones.
        """
        with self._lock:
            if self._is_destroyed:  # an audit's thread can outlive its task
                return []
            gone = self._directories.vanished()
            for each in gone:
                self._drop(each)
            make_folders(self._files, self.directory)
            self._promote_twin()
            return [shown(each) for each in gone]

    def _promote_twin(self) -> None:
        """A twin that is newer than every committed version has outlived the one it is a copy of, and takes its place.

        Who empties a folder with `rm -r *` leaves it behind: its name is hidden.
        """
        newest = self._directories.newest()
        for each in list(self._directories.all):
            if (newest is None or each.order > newest.order) and not self._is_held(each):
                state = msgspec.structs.replace(each.state, phase=Phase.READY)
                self._directories.settle(each, state, each.mapped)
                self._audit(each)

    def _restate(self, slot: Slot, **changes: object) -> Slot:
        with self._lock:
            found = self._get(slot)
            with suppress(NoSpaceError):  # the new state holds in memory
                self._directories.restate(found, msgspec.structs.replace(found.state, **changes))
            return shown(found)

    def _get(self, slot: Slot) -> Directory:
        for each in self._directories.all:
            if each.state.manifest == slot.manifest and each.order == slot.order and each.is_ready is not slot.twin:
                return each
        raise SlotGoneError(f"version {slot.version} of {slot.stream} is not in {slot.path} any more")

    def _servable(self, found: Directory) -> bool:
        if not (found.is_ready and found.is_whole) or self._is_deleted(found):
            return False
        if found is not self._directories.newest() or self._mark is None:
            return True
        return found.order >= (self._mark.epoch, self._mark.version)

    def _raise_mark_if_due(self) -> None:
        newest = self._directories.newest()
        if newest and (self._mark is None or newest.order > (self._mark.epoch, self._mark.version)):
            self._raise_mark(newest)

    def _raise_mark(self, found: Directory) -> None:
        mark = Mark(*found.order, found.state.manifest)
        self._catalog.raise_mark(self.stream, *mark)
        self._mark = mark

    # leases

    def lease(self, version: int | None, ttl_s: float, now: float, *, durable: bool = True) -> Lease:
        """Hold a version (None: the current one) for `ttl_s` seconds from `now`, Unix seconds.

        With `durable` the lease outlives a restart of the daemon; without, it is the daemon's own and costs no write.
        Raises SlotGoneError when the version is not here or may not be served, which includes SlotUnhashedError.
        """
        with self._lock:
            if version is None:
                newest = self._directories.newest()
                found = [newest] if newest else []
            else:
                found = [each for each in self._directories.all if each.state.version == version]
            for each in sorted(found, key=lambda each: each.order, reverse=True):
                if self._servable(each) and (durable or len(each.layout.files) <= QUICK_AUDIT_FILES):
                    self._inspect(each)
                if self._servable(each) and self.hash_on_read and not each.state.proven:
                    raise SlotUnhashedError(f"version {each.state.version} of {self.stream} has not been hashed yet")
                if self._servable(each):
                    each.exposed = True
                    held = self._book.grant(*each.order, each.state.manifest, now + ttl_s, durable=durable)
                    self._flag_unsaved_leases()
                    return _lease(held, each)
            name = "a version" if version is None else f"version {version}"
            raise SlotGoneError(f"{self.stream} does not serve {name} now: ask for its current one")

    @property
    def problem(self) -> str:
        """Why leases cannot be saved now; empty if they can."""
        return self._book.problem

    def _flag_unsaved_leases(self) -> None:
        """Set the sticky bit, which needs no free space, on slots that are leased while the catalog is unwritable.

        A restart forgets such leases. The bit tells it not to overwrite files that their readers have mapped.
        """
        leased = self._book.orders() if self._book.problem else set()
        wanted = {each for each in self._directories.all if each.is_ready and each.order in leased}
        for each in wanted ^ self._flagged:
            with suppress(OSError):
                mode = stat.S_IMODE(self._files.lstat(each.path).st_mode) & ~stat.S_ISVTX
                self._files.chmod(each.path, mode | (stat.S_ISVTX if each in wanted else 0))
        self._flagged = wanted

    def is_leased(self, slot: Slot) -> bool:
        """Whether a reader holds a lease on a slot's version."""
        with self._lock:
            return self._book.is_held(*slot.order)

    def lease_count(self) -> int:
        """Leases that hold a slot now."""
        with self._lock:
            return self._book.count()

    def try_lease(self, version: int | None, ttl_s: float, now: float, *, durable: bool = True) -> Lease | None:
        """The same without waiting for another thread, as an event loop may call it; None when it would have to."""
        if not self._lock.acquire(blocking=False):
            return None
        try:
            large = any(len(each.layout.files) > QUICK_AUDIT_FILES for each in self._directories.all)
            return (
                None
                if durable and (large or self._catalog.is_busy)
                else self.lease(version, ttl_s, now, durable=durable)
            )
        finally:
            self._lock.release()

    def renew(self, id: str, ttl_s: float, now: float) -> Lease:  # noqa: A002 - the API's own word
        """Extend a lease to `ttl_s` seconds from `now`. Raises UnknownLeaseError, LeaseGoneError."""
        with self._lock:
            held = self._book.renew(id, now + ttl_s, now)
            for each in self._directories.all:
                if each.is_ready and each.order == (held.epoch, held.version):
                    return _lease(held, each)
            raise SlotGoneError(f"version {held.version} of {self.stream} is being changed under lease {id}")

    def attach(self, id: str, ttl_s: float, now: float) -> None:  # noqa: A002
        """Renew a lease, and tie it to its reader's connection. Raises UnknownLeaseError, LeaseGoneError."""
        with self._lock:
            self._book.attach(id, now + ttl_s, now)

    def detach(self, id: str, expires_at: float) -> None:  # noqa: A002
        """Let a lease whose reader has gone expire by `expires_at`, if it still exists."""
        with self._lock:
            self._book.detach(id, expires_at)

    def release(self, id: str) -> None:  # noqa: A002
        """End a lease. Raises UnknownLeaseError, LeaseGoneError."""
        with self._lock:
            held = self._book.release(id)
            for each in self._directories.all:
                is_quick = held.durable or len(each.layout.files) <= QUICK_AUDIT_FILES
                if is_quick and each.is_ready and each.order == (held.epoch, held.version):
                    self._end_reading(each)
            self._collect()
        self._directories.empty_trash()

    def expire(self, now: float) -> None:
        """End the leases that ran out by `now`, and retire their slots: unlinked once not current, never rewritten."""
        with self._lock:
            with suppress(NoSpaceError):
                self._raise_mark_if_due()
            self._book.expire(now)
            self.doubts.save()
            self._flag_unsaved_leases()
            self._collect()
        self._directories.empty_trash()

    def _is_held(self, found: Directory) -> bool:
        if self._retained[found] and not (found.state.withdrawn or self._is_deleted(found)):
            return True
        return self._pins[found] > 0 or (found.is_ready and self._book.is_held(*found.order))

    def _is_tainted(self, found: Directory) -> bool:
        return found.is_ready and self._book.is_tainted(*found.order)

    def _is_free(self, found: Directory) -> bool:
        return found is not self._directories.newest() and not self._is_held(found)

    def _collect(self) -> None:
        """Drop what is retired or deleted, and what is over the count."""
        for each in list(self._directories.all):
            if (self._is_tainted(each) and self._is_free(each)) or (self._is_deleted(each) and not self._is_held(each)):
                self._drop(each)
        while len(self._directories.all) > self.count:
            free = [each for each in self._directories.all if self._is_free(each)]
            if not free:
                return
            self._drop(min(free, key=lambda each: (each.is_whole, each.order, each.is_ready)))

    def _drop(self, found: Directory) -> None:
        if found.misread and found not in self._directories.vanished():
            self._doubt(found, f"{found.path} may have had wrong bytes, and was dropped before it was verified")
        if found.is_ready:
            self._book.slot_gone(*found.order)
        self._directories.drop(found)
        del self._pins[found], self._retained[found]


def shown(found: Directory) -> Slot:
    """A directory as its stream shows it."""
    state = found.state
    return Slot(
        found.path,
        state.stream,
        state.epoch,
        state.version,
        state.manifest,
        state.label,
        found.layout,
        state.proven and not found.suspect,
        state.phase is Phase.TWIN,
        state.withdrawn,
        found.suspect,
    )


def _lease(held: Held, found: Directory) -> Lease:
    state = found.state
    return Lease(
        held.id,
        state.stream,
        held.epoch,
        held.version,
        found.path,
        state.proven,
        held.manifest,
        state.label,
        held.expires_at,
    )
