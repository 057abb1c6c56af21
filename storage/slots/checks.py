"""Find out whether a slot still holds what was committed: `Auditor` from file metadata, `SlotVerifier` by hashing.

Invariants: a slot whose fingerprint has changed is suspect, and is not served until it has been verified again. A slot
counts as verified only if its fingerprint is the same after the hashing as before it.

Locking: any thread may call these classes. The methods that take a `Directory` need the stream's slot lock, as do
`promote_twin` and `drop_damaged`. The others take it, but not while they hash. A verification holds its slot for one
run of blocks at a time, and a writer that waits in `undisturbed` goes before the next run.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import msgspec

from ..checkpoint.mapped_files import MappedFiles
from ..errors import NoSpaceError, SlotDamagedError, SlotGoneError, VerifyStoppedError
from ..files import Files
from ..verify import RUN_BLOCKS, checked_blocks, compare_blocks, hashers
from .disk.directories import Directory
from .disk.page_cache import write_back
from .disk.state import Phase, write_layout
from .doubts import ANYWHERE, Damage, Exposure
from .inventory import Slot, SlotInventory, shown


class Auditor:
    """Detects slots that another process has changed or removed. Reads no file contents."""

    def __init__(self, inventory: SlotInventory, exposure: Exposure, files: Files) -> None:
        self._inventory = inventory
        self._lock = inventory.lock
        self._directories = inventory.directories
        self._exposure = exposure
        self._files = files
        self.is_destroyed = False
        """Set when the stream's folder is removed for good, so that `forget_vanished` does not make it again."""
        self.on_modified: Callable[[str], object] = lambda _detail: None
        """Called from any thread when a slot was found to have changed."""

    def _report(self, detail: str) -> None:
        self._lock.afterwards(partial(self.on_modified, detail))

    def audit(self) -> None:
        """Stop serving slots that another process has changed, until they are verified again."""
        for each in list(self._directories.all):
            # Compare without the lock first, because a fingerprint takes one system call for each file.
            if each.is_whole and self._directories.tree(each).fingerprint() != each.state.fingerprint:
                with self._lock:
                    if each in self._directories.all:
                        self.check(each)

    def check(self, found: Directory) -> None:
        """Mark one directory as suspect if another process has changed it."""
        if self._directories.audit(found):
            found.misread = found.is_ready and self._inventory.book.is_held(*found.order)
            if found.misread:
                self._exposure.save()
            self._report(f"{found.path} was modified by another process")

    def check_after_read(self, found: Directory) -> None:
        """Audit a directory when a read ends. Only a change up to this point can have reached the reader."""
        if found in self._directories.all:
            self.check(found)
            if found.suspect:
                found.misread = True
                self._exposure.save()

    def inspect(self, found: Directory) -> None:
        """Audit a slot and remove extra files from it. A slot whose extra files cannot be removed is dropped."""
        self.check(found)
        tree = self._directories.tree(found)
        if found in self._directories.vanished():
            found.suspect = True  # until `forget_vanished` drops it
            return
        try:
            removed = tree.remove_strays() if found.is_whole else self._directories.normalize(tree)
        except PermissionError as error:
            self._inventory.remove(found)
            found.suspect = True
            self._report(f"{found.path} was dropped because it holds files of another user: {error}")
            return
        if removed:
            self._report(f"removed {len(removed)} unpublished entries from {found.path}, such as {removed[0]!r}")

    def suspect(self, slot: Slot, reason: str, damage: Damage = ANYWHERE) -> None:
        """Mark a slot that returned unexpected bytes as suspect, so that it is verified and repaired."""
        with self._lock, suppress(SlotGoneError):
            if (found := self._inventory.get(slot)).is_whole:
                found.suspect, found.misread = True, self._exposure.has_spread(found)
                self._exposure.suspected[found] = damage
                self._exposure.save()
                self._report(f"{found.path} is being verified: {reason}")

    def forget_vanished(self) -> list[Slot]:
        """Forget slots whose directories are gone, e.g. because a tmpfs was mounted again. Returns them.

        This also creates the stream's folder again if it is missing.
        """
        with self._lock:
            if self.is_destroyed:  # an audit's thread can outlive its task
                return []
            gone = self._directories.vanished()
            for each in gone:
                self._inventory.remove(each)
            self._directories.make_root()
            self.promote_twin()
            return [shown(each) for each in gone]

    def drop_damaged(self) -> None:
        """Drop spares that another process has changed: copying a good slot is as fast as verifying them."""
        for each in self._directories.vanished():
            self._inventory.remove(each)
            self._report(f"{each.path} was removed by another process")
        self._directories.make_root()
        self.promote_twin()
        for each in list(self._directories.all):
            self.check(each)
            if self._inventory.is_free(each) and (not each.is_whole or self._directories.tree(each).hard_linked()):
                self._inventory.remove(each)
            elif each.is_whole and not self._inventory.is_held(each):
                self.inspect(each)

    def promote_twin(self) -> None:
        """Commit a standby slot that is newer than every committed one, because the slot that it copied is gone.

        `rm -r *` in the stream's folder leaves such a copy behind, because its name is hidden.
        """
        newest = self._directories.newest()
        for each in list(self._directories.all):
            if (newest is None or each.order > newest.order) and not self._inventory.is_held(each):
                state = msgspec.structs.replace(each.state, phase=Phase.READY)
                self._directories.settle(each, state, each.mapped)
                self.check(each)


class SlotVerifier:
    """Hashes slots and records the result. It uses `threads` threads unless a call asks for another number."""

    def __init__(self, inventory: SlotInventory, auditor: Auditor, files: Files, threads: int) -> None:
        self._inventory = inventory
        self._lock = inventory.lock
        self._directories = inventory.directories
        self._auditor = auditor
        self._files = files
        self._threads = threads
        self._glances = 0  # the number of runs of blocks that verifications are reading now
        self._choosing = 0  # the number of callers in `undisturbed`; verifications pause until it is 0
        self._calm = threading.Condition(self._lock)  # type: ignore[arg-type]

    def verify_slot(
        self,
        slot: Slot,
        digests: bytes,
        threads: int | None = None,
        pace: Callable[[int], bool] | None = None,
        *,
        early: Callable[[list[int]], object] | None = None,
    ) -> list[int]:
        """Return the numbers of the blocks of a slot that differ from a digest table.

        The slot is held for only one run of blocks at a time, so that an update never waits for a whole scrub. Raises
        SlotGoneError if an update takes the slot meanwhile, and SlotDamagedError if a file is missing or truncated.
        `pace(size_bytes)` is called after each run of blocks and may wait. If it returns False, this raises
        VerifyStoppedError. `early(numbers)` gets the first wrong blocks at once, unless the last run finds them.
        """
        threads = threads or self._threads
        blocks = checked_blocks(slot.layout, digests)
        bad: list[int] = []
        with self._glance(slot) as mapped:
            with self._lock:
                found = self._inventory.get(slot)
                self._auditor.inspect(found)
                fingerprint = self._directories.tree(found).fingerprint()
            mapped.close()  # read what a reader would open now, not a cached mapping
            mapped.check()
        with hashers(threads) as spread:
            for first in range(0, len(blocks), RUN_BLOCKS * threads):
                last = min(first + RUN_BLOCKS * threads, len(blocks))
                with self._glance(slot) as mapped:
                    bad += compare_blocks(mapped, blocks, digests, first, last, spread)
                if bad and early and last < len(blocks):
                    early(bad)
                    early = None
                if pace and not pace(sum(size for _, _, size in blocks[first:last])):
                    raise VerifyStoppedError(f"verification of {slot.path} was stopped before its end")
        found.verified = fingerprint
        return bad

    @contextmanager
    def _glance(self, slot: Slot) -> Iterator[MappedFiles]:
        """Keep a slot unchanged while one run of blocks is hashed. `undisturbed` waits until this context ends."""
        with self._lock:
            self._calm.wait_for(lambda: not self._choosing)
            self._glances += 1
        try:
            with self._inventory.reading(slot) as mapped:
                yield mapped
        finally:
            with self._lock:
                self._glances -= 1
                self._calm.notify_all()

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Take the lock at a moment when no verification holds a slot. The caller must not have the lock."""
        with self._lock:
            self._choosing += 1
            try:
                self._calm.wait_for(lambda: not self._glances)
                yield
            finally:
                self._choosing -= 1
                self._calm.notify_all()

    def mark_proven(self, slot: Slot) -> Slot:
        """Record that every block of a slot matches its digest. A suspect or withdrawn slot is then served again."""
        if self._directories.is_durable and (slot.suspect or slot.withdrawn) and not slot.twin:
            # A repair may have written to it, even before a restart. The checks below notice a missing file.
            with self._glance(slot) as mapped, suppress(FileNotFoundError, NotADirectoryError):
                write_back(self._files, mapped.directory, mapped.layout)
        with self._lock:
            found = self._inventory.get(slot)
            if found in self._directories.vanished():
                raise SlotDamagedError(f"{found.path} was removed or replaced by another process")
            fingerprint, found.verified = found.verified or self._directories.tree(found).fingerprint(), b""
            if not found.is_whole:
                with suppress(NoSpaceError):
                    write_layout(self._files, found.path, found.layout)
            self._inventory.restate(
                slot, proven=True, withdrawn=False, boot=self._directories.boot, fingerprint=fingerprint
            )
            self._auditor.check(found)  # it may have changed while it was hashed
            return shown(found)

    def prove(self, slot: Slot, matches: Callable[[MappedFiles], bool]) -> bool:
        """Mark a served slot as verified if `matches` accepts its bytes, and return whether it did.

        Raises SlotGoneError.
        """
        with self._inventory.reading(slot) as mapped:
            good = matches(mapped)
            mapped.check()
            with self._lock:
                found = self._inventory.get(slot)
                self._auditor.check(found)  # it may have changed while it was hashed
                if good and found.is_whole:
                    self._inventory.restate(slot, proven=True)
        return good
