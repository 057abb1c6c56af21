"""Open a stream's slots, and look up, read and withdraw their versions.

Invariant: `current` returns only a committed version that is intact as far as is known, and never one that is older
than a version committed here before. Bytes that `hold` yields are not written until the context ends.

The table's public attributes, such as `leases` and `verifier`, do the other jobs, and callers use them directly. Each
of these parts depends only on those that are declared before it.

Locking: any thread may call the table and its parts. They share one reentrant lock, the *slot lock*, because each of
their decisions depends on who holds a slot. The lock of `DoubtLog` comes after it, and the catalog's lock last.
Its holder may wait for a disk, so the event loop never takes it. It uses only the lookups, such as `current`, `slots`
and `find`, which do not wait (see `lock.py`). Hashing, copying a version and emptying the trash happen outside it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ...protocol.ids import check_stream_name
from ..catalog.database import Catalog
from ..checkpoint.mapped_files import MappedFiles
from ..errors import SlotGoneError, StorageError
from ..files import Files
from ..limits import usable_threads
from .checks import Auditor, SlotVerifier
from .disk.directories import Directories
from .disk.page_cache import drop_pages
from .doubts import ANYWHERE, Damage, DoubtLog, Exposure
from .inventory import HighWaterMark, Slot, SlotInventory, shown
from .leases import LeaseBook
from .leasing import Leases
from .lock import SlotLock
from .repair import Repairer


class SlotTable:
    """The read side of `StreamSlots`. Call `open` first."""

    doubts: DoubtLog
    mark: HighWaterMark
    exposure: Exposure
    inventory: SlotInventory
    auditor: Auditor
    verifier: SlotVerifier
    repairer: Repairer
    leases: Leases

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
        self._files = files = files or Files()
        self._threads = threads or usable_threads()
        self._lock = SlotLock()
        self._directories = Directories(directory, stream, files, self._threads)
        self._book = LeaseBook(stream, catalog, self._directories.boot)
        self.doubts = DoubtLog(stream, catalog)
        self.mark = HighWaterMark(stream, catalog, self._directories, self._lock)
        self.exposure = Exposure(stream, self.doubts, self.mark.committed, self._directories, catalog, files)
        self.inventory = SlotInventory(self._directories, self._book, self.mark, self.exposure, self._lock, count)
        self.auditor = Auditor(self.inventory, self.exposure, files)
        self.verifier = SlotVerifier(self.inventory, self.auditor, files, self._threads)
        self.repairer = Repairer(self.inventory, files)
        self.leases = Leases(stream, self.inventory, self.auditor, self.mark, self.exposure, catalog, files)
        self._servable = self._lock.lookup(self._newest_servable)
        self._shown = self._lock.lookup(lambda: tuple(map(shown, self._directories.all)))

    @property
    def on_demand(self) -> bool:
        """Whether the slots are rebuilt on demand. Set it before `open`.

        Only one slot is then kept. It is updated in place unless it is being read and `count` allows another.
        """
        return self._directories.on_demand

    @on_demand.setter
    def on_demand(self, value: bool) -> None:
        self._directories.on_demand = value

    @property
    def lags(self) -> bool:
        """Whether the newest slot may be older than the committed version."""
        return self._directories.lags

    @property
    def is_durable(self) -> bool:
        """Whether every update is synced."""
        return self._directories.is_durable

    def set_pending(self, *, has_pending: bool) -> None:
        """Record whether pending versions follow the newest slot. The slot then lags, as it does with `on_demand`."""
        self._directories.has_pending = has_pending

    def open(self) -> None:
        """Load the slots from disk, and finish, undo or drop any update that a crash interrupted.

        Raises HomeError for a directory that is not a slot of this stream, or that has a later format.
        """
        with self._lock:
            self._directories.open(ours=self.mark.load())
            self.auditor.promote_twin()
            with suppress(StorageError):  # `Leases.expire` tries again
                self.mark.raise_if_due()
            self.leases.restore()
            self.exposure.restore()
            self.inventory.collect()
        self._directories.empty_trash()

    def stop_opening(self) -> None:
        """Have `open` raise soon if it is undoing an update in another thread. The table is then unusable."""
        self._directories.is_stopped = True

    def current(self) -> Slot | None:
        """The newest committed version, if it may be served.

        Returns None while it is withdrawn, unverified after a reboot, or below the high-water mark.
        """
        mark, slot = self.mark.saved, self._servable()  # a pending step raises the mark without the lock
        return None if slot and mark and slot.order < mark[:2] else slot

    def _newest_servable(self) -> Slot | None:
        newest = self._directories.newest()
        return shown(newest) if newest and self.inventory.is_servable(newest) else None

    def slots(self) -> list[Slot]:
        """Return all slots, oldest first, including standby slots and those that may not be served."""
        return sorted(self._shown(), key=lambda each: (each.order, not each.twin))

    def find(self, manifest: bytes) -> Slot | None:
        """Return an intact slot with this manifest, preferring a committed slot to a standby slot."""
        found = (each for each in self._shown() if each.manifest == manifest and not (each.suspect or each.withdrawn))
        return min(found, key=lambda each: each.twin, default=None) if manifest else None

    @contextmanager
    def hold(self, slot: Slot, *, expose: bool = False) -> Iterator[MappedFiles]:
        """Keep a slot from being written or removed while its bytes are read. Raises SlotGoneError.

        Pass `expose` if data derived from them, such as a delta, goes to a reader unhashed. Damage that is found in the
        slot later then puts that data in doubt.
        """
        with self._lock:
            found = self.inventory.get(slot)
            if expose and not found.is_whole:
                raise SlotGoneError(f"version {slot.version} of {slot.stream} is being verified or repaired")
            found.exposed |= expose
            self.inventory.begin_read(found)
        try:
            yield found.mapped
        finally:
            if expose:
                with self._lock:
                    self.auditor.check_after_read(found)
            self.inventory.end_read(found)

    def note_read(self) -> None:
        """Note that a slot's files were read by path, so that `evict` drops their pages again."""
        for each in list(self._directories.all):
            each.cached = True

    def evict(self) -> None:
        """Unmap the slots that nobody holds, and drop their pages from memory. Raises OSError."""
        with self._lock:
            idle = [each for each in self._directories.all if each.cached and not self.inventory.is_held(each)]
            for each in idle:
                each.cached = False
        for each in idle:
            each.mapped.close()  # the kernel keeps pages that are mapped
            drop_pages(self._files, each.path, each.layout)

    def withdraw(self, slot: Slot, damage: Damage = ANYWHERE) -> Slot:
        """Stop serving a slot in which a wrong block was found, and void the leases on it."""
        with self._lock:
            found = self.inventory.get(slot)
            if not slot.twin:  # first: a reader that knows the doubt must not find its lease in good order
                self._book.void(*slot.order)
            if self.exposure.has_spread(found):
                self.exposure.doubt_all(found, f"{found.path} had wrong bytes", damage)
            try:
                return self.inventory.restate(slot, proven=False, withdrawn=True)
            finally:
                self._book.save()
