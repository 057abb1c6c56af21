"""Track a stream's slots, the reads, pins and leases on them, and the highest version that was ever committed.

Invariants: a slot that is being read or is leased is never free, so it is not reused or collected. The same holds for a
pinned slot, unless it is withdrawn or deleted. No version below the high-water mark is served as the newest one.

Locking: `SlotInventory.lock` guards all state here, the directories and the lease book. Any thread may call
`restate`, `reading`, `end_read`, `pin`, `unpin`, `drop` and `delete_through`, which take it. The others need it held.
The event loop may read the high-water mark and `note` one, neither of which waits for the lock.
"""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ...protocol.wire.layout import Layout
from ..catalog.database import Catalog, Mark
from ..checkpoint.mapped_files import MappedFiles
from ..errors import NoSpaceError, NotNewerError, SlotGoneError, SlotsBusyError
from .disk.directories import Directories, Directory
from .disk.state import Phase
from .doubts import ANYWHERE, Exposure, Order
from .leases import LeaseBook
from .lock import SlotLock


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
    """Whether this is the standby slot: a hidden copy that takes the next patch and is never served."""
    withdrawn: bool
    """Whether the slot holds a wrong block. It is not served until it is repaired."""
    suspect: bool
    """Whether the slot predates the last boot or was changed by another process. It is not served until verified."""

    @property
    def order(self) -> tuple[int, int]:
        """The (epoch, version) pair by which versions are sorted."""
        return self.epoch, self.version

    @property
    def served_path(self) -> Path:
        """The path at which readers open this version. It does not exist during an in-place update."""
        return self.path.with_name(f"v{self.version}")


def shown(found: Directory) -> Slot:
    """Return the immutable description of a directory."""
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


class HighWaterMark:
    """The highest version that was ever committed here. The catalog remembers it when its slot is lost.

    If slots are rebuilt on demand, the mark is the newest pending version, and slots are committed below it.
    """

    def __init__(self, stream: str, catalog: Catalog, directories: Directories, lock: SlotLock) -> None:
        self._stream = stream
        self._catalog = catalog
        self._directories = directories
        self._mark: Mark | None = None
        self._noted: Mark | None = None  # that of a pending step, which is set without the lock
        self._built: Order = (0, -1)
        self._look = lock.lookup(self._read)

    def _read(self) -> tuple[Mark | None, Order, Order]:
        """Return the mark, the newest slot's version, and the highest version that a slot has had."""
        order = newest.order if (newest := self._directories.newest()) else (0, -1)
        self._built = max(self._built, order)
        return self._mark, order, self._built

    @property
    def saved(self) -> Mark | None:
        """The mark that is saved in the catalog."""
        return max(filter(None, (self._look()[0], self._noted)), default=None)

    def load(self) -> bool:
        """Read the mark from the catalog, and return whether there is one."""
        self._mark = self._catalog.mark(self._stream)
        return self._mark is not None

    def highest(self) -> Order:
        """Return the highest version that was built into a slot here, ignoring pending versions."""
        return self._look()[2] if self._directories.lags else self.committed()

    def committed(self) -> Order:
        """Return the highest version that was ever committed here, with or without files."""
        newest, mark = self._look()[1], self.saved
        return max(newest, mark[:2]) if mark else newest

    def raise_if_due(self) -> None:
        """Raise the mark to the newest committed version if it is lower. Raises StorageError."""
        newest, mark = self._directories.newest(), self.saved
        if newest and (mark is None or newest.order > mark[:2]):
            self.raise_to(newest)

    def raise_to(self, found: Directory) -> None:
        """Save a directory's version as the mark. Raises StorageError."""
        mark = Mark(*found.order, found.state.manifest)
        self._built = max(self._built, found.order)
        if not self.is_above(found.order):
            self.save(mark)
            self._mark = mark

    def save(self, mark: Mark) -> None:
        """Write a mark to the catalog, durably. Needs no lock. Raises NotNewerError or another StorageError."""
        self._catalog.raise_mark(self._stream, *mark)

    def note(self, mark: Mark) -> None:
        """Raise the in-memory mark to one that `save` has written. One thread calls this, without the lock."""
        self._noted = max(self._noted or mark, mark)

    def is_above(self, order: Order) -> bool:
        """Whether the mark is higher than a version."""
        return (mark := self.saved) is not None and order < mark[:2]

    def check_newer(self, epoch: int, version: int, manifest: bytes) -> None:
        """Raise NotNewerError unless a version is above the mark, or is the marked one and its slot was lost.

        A slot that is rebuilt on demand may also take any version between the newest slot and the mark.
        """
        newest = self._directories.newest()
        mark = self.saved
        highest, order = self.committed(), (epoch, version)
        if self._directories.lags and order < highest and (newest is None or newest.order < order):
            return
        again = mark is not None and mark == (epoch, version, manifest) and (newest is None or newest.order < highest)
        if order <= highest and not again:
            raise NotNewerError(
                f"{self._stream} version {version} (epoch {epoch}) is not newer than version {highest[1]} "
                f"(epoch {highest[0]}): raise the version"
            )


class SlotInventory:
    """One stream's slots and their reads, pins and leases. Slots beyond `count` are removed once they are free."""

    def __init__(
        self,
        directories: Directories,
        book: LeaseBook,
        mark: HighWaterMark,
        exposure: Exposure,
        lock: SlotLock,
        count: int,
    ) -> None:
        self.directories = directories
        self.book = book
        self.lock = lock
        self._mark = mark
        self._exposure = exposure
        self._count = count
        self._reads: Tally[Directory] = Tally()
        self._pins: Tally[Directory] = Tally()  # unlike a read in progress, a pin does not block a repair
        self._deleted_epoch = -1

    def get(self, slot: Slot) -> Directory:
        """Return the directory of a slot. Needs the lock. Raises SlotGoneError."""
        for each in self.directories.all:
            if each.state.manifest == slot.manifest and each.order == slot.order and each.is_ready is not slot.twin:
                return each
        raise SlotGoneError(f"version {slot.version} of {slot.stream} is not in {slot.path} any more")

    def restate(self, slot: Slot, **changes: object) -> Slot:
        """Change fields of a slot's state file, and return the updated slot. Raises SlotGoneError."""
        with self.lock:
            found = self.get(slot)
            with suppress(NoSpaceError):  # the new state still applies in memory
                self.directories.restate(found, msgspec.structs.replace(found.state, **changes))
            return shown(found)

    def is_servable(self, found: Directory, *, by_number: bool = False) -> bool:
        """Whether a directory may be given to readers.

        A slot that is rebuilt on demand may lag behind the mark. Only a request for its version (`by_number`) gets it.
        """
        if not (found.is_ready and found.is_whole) or self._is_deleted(found):
            return False
        if by_number and self.directories.lags:
            return True
        return found is not self.directories.newest() or not self._mark.is_above(found.order)

    # reads, pins and leases

    @contextmanager
    def reading(self, slot: Slot) -> Iterator[MappedFiles]:
        """Keep a slot unchanged for an internal check, which does not count as exposure. Raises SlotGoneError."""
        with self.lock:
            found = self.get(slot)
            self.begin_read(found)
        try:
            yield found.mapped
        finally:
            self.end_read(found)

    def begin_read(self, found: Directory) -> None:
        """Keep a directory from being written or removed until `end_read`."""
        self._reads[found] += 1
        found.cached = True

    def end_read(self, found: Directory) -> None:
        """End one read, and remove slots that are now surplus. Takes the lock, and must not be called with it held."""
        with self.lock:
            if found in self._reads:
                self._reads[found] -= 1
            self.collect()
        self.directories.empty_trash()

    def pin(self, slot: Slot) -> None:
        """Keep a slot until `unpin`, for example while a snapshot is encoded from it. Pins nest, and are not saved.

        Raises SlotGoneError.
        """
        with self.lock:
            self._pins[self.get(slot)] += 1

    def unpin(self, slot: Slot) -> None:
        """Undo one `pin`. Does nothing if the slot no longer exists."""
        with self.lock, suppress(SlotGoneError):
            self._pins -= Tally([self.get(slot)])
            self.collect()
        self.directories.empty_trash()

    def is_pinned(self, found: Directory) -> bool:
        """Whether the daemon itself is reading a directory or has pinned it."""
        return bool(self._reads[found] or self._pins[found])

    def is_held(self, found: Directory) -> bool:
        """Whether a read, a pin or a lease keeps a directory."""
        if self._pins[found] and not (found.state.withdrawn or self._is_deleted(found)):
            return True
        return self._reads[found] > 0 or (found.is_ready and self.book.is_held(*found.order))

    def is_tainted(self, found: Directory) -> bool:
        """Whether a reader that lost its lease may still have a directory's files mapped."""
        return found.is_ready and self.book.is_tainted(*found.order)

    def is_free(self, found: Directory) -> bool:
        """Whether a directory may be overwritten or removed."""
        return found is not self.directories.newest() and not self.is_held(found)

    # removal

    def drop(self, slot: Slot) -> None:
        """Delete a slot, even if it is the current one. Raises SlotsBusyError when it is being read."""
        with self.lock:
            found = self.get(slot)
            if self.is_held(found):
                raise SlotsBusyError(f"{found.path} is being read: wait for its leases to end")
            self.remove(found)
        self.directories.empty_trash()

    def delete_through(self, epoch: int) -> int:
        """Stop serving the versions of `epoch` and earlier ones, and remove each once its readers are done.

        Returns how many such slots remain.
        """
        with self.lock:
            self._deleted_epoch = epoch
            self.collect()
            left = sum(map(self._is_deleted, self.directories.all))
        self.directories.empty_trash()
        return left

    def _is_deleted(self, found: Directory) -> bool:
        return found.state.epoch <= self._deleted_epoch

    def collect(self) -> None:
        """Remove the free slots that are tainted, deleted or over the count."""
        for each in list(self.directories.all):
            if (self.is_tainted(each) and self.is_free(each)) or (self._is_deleted(each) and not self.is_held(each)):
                self.remove(each)
        while len(self.directories.all) > (1 if self.directories.keeps_one else self._count):
            free = [each for each in self.directories.all if self.is_free(each)]
            if not free:
                return
            self.remove(min(free, key=lambda each: (each.is_whole, each.order, each.is_ready)))

    def remove(self, found: Directory) -> None:
        """Move a directory to the trash and void its leases, even if it is in use."""
        if found.is_ready:  # before the doubt, as in `withdraw`
            self.book.void(*found.order)
        if found.misread and found not in self.directories.vanished():
            reason = f"{found.path} may have had wrong bytes, and was dropped before it was verified"
            self._exposure.doubt_all(found, reason, self._exposure.suspected.get(found, ANYWHERE))
        if found.is_ready:
            self.book.slot_gone(*found.order)
        self.directories.drop(found)
        del self._reads[found], self._pins[found]
