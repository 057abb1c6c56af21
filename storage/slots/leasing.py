"""Grant, renew and end readers' leases on a stream's versions. `leases.py` stores them.

Invariant: a lease is granted only on a slot that may be served, and the lock is not released between the check and the
grant. From then on the slot counts as exposed, and until the lease has ended only its holder may update it in place.

Locking: any thread may call `Leases`. `take`, `release`, `expire` and `save` take the stream's slot lock, and may
write the catalog under it. The event loop renews and counts leases in memory, so a slow disk lets none expire.
"""

from __future__ import annotations

import stat
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from ..catalog.database import Catalog
from ..errors import NoSpaceError, SlotGoneError, SlotUnhashedError
from ..files import Files, mode_of
from .checks import Auditor
from .disk.directories import Directory
from .doubts import Exposure
from .inventory import HighWaterMark, Slot, SlotInventory, shown
from .leases import Held

QUICK_AUDIT_FILES: Final = 512
"""A slot of up to this many files is checked for foreign changes on every HTTP read, in about a millisecond."""


@dataclass(frozen=True, slots=True)
class Lease:
    """A reader's hold on a version's files, until `expires_at` (Unix seconds).

    The files stay unchanged unless the lease is voided, or its holder has them updated.
    """

    id: str
    stream: str
    epoch: int
    version: int
    path: Path
    proven: bool
    manifest: bytes
    label: str
    expires_at: float


class Leases:
    """The leases on one stream's slots. Times are Unix seconds."""

    def __init__(
        self,
        stream: str,
        inventory: SlotInventory,
        auditor: Auditor,
        mark: HighWaterMark,
        exposure: Exposure,
        catalog: Catalog,
        files: Files,
    ) -> None:
        self._stream = stream
        self._inventory = inventory
        self._lock = inventory.lock
        self._directories = inventory.directories
        self._book = inventory.book
        self._auditor = auditor
        self._mark = mark
        self._exposure = exposure
        self._catalog = catalog
        self._files = files
        self._flagged: set[Directory] = set()  # see `_flag_unsaved_leases`
        self._ready = self._lock.lookup(lambda: tuple(shown(each) for each in self._directories.all if each.is_ready))
        self.hash_on_read = False
        """Whether only verified slots can be leased. `SlotVerifier.prove` hashes a slot and marks it as verified."""

    def restore(self) -> None:
        """Match the leases of an earlier process with the directories that were found. Needs the lock."""
        for each in self._directories.all:
            if mode_of(self._files, each.path) & stat.S_ISVTX:
                self._book.taint(*each.order, each.state.manifest)
                self._flagged.add(each)
            each.misread = each.suspect and each.is_ready and each.order in self._book.orders()
        present = {each.order for each in self._directories.all if each.is_ready}
        for order in self._book.orders() - present:
            self._book.slot_gone(*order)

    def take(self, version: int | None, ttl_s: float, now: float, *, durable: bool = True) -> Lease:
        """Lease a version, or the current one for None, for `ttl_s` seconds from the Unix time `now`.

        A `durable` lease survives a restart of the daemon. The others serve the daemon's own reads, and are not saved.
        Raises SlotGoneError when the version is not here or may not be served, which includes SlotUnhashedError.
        """
        with self._lock:
            if version is None:
                newest = self._directories.newest()
                found = [newest] if newest else []
            else:
                found = [each for each in self._directories.all if each.state.version == version]
            is_servable = partial(self._inventory.is_servable, by_number=version is not None)
            for each in sorted(found, key=lambda each: each.order, reverse=True):
                if is_servable(each) and (durable or len(each.layout.files) <= QUICK_AUDIT_FILES):
                    self._auditor.inspect(each)
                if is_servable(each) and self.hash_on_read and not each.state.proven:
                    raise SlotUnhashedError(f"version {each.state.version} of {self._stream} has not been hashed yet")
                if is_servable(each):
                    each.exposed = each.cached = True
                    held = self._book.grant(*each.order, each.state.manifest, now + ttl_s, durable=durable)
                    self._flag_unsaved_leases()
                    return _lease(held, shown(each))
            name = "a version" if version is None else f"version {version}"
            raise SlotGoneError(f"{self._stream} does not serve {name} now: request its current version")

    def try_take(self, version: int | None, ttl_s: float, now: float, *, durable: bool = True) -> Lease | None:
        """Like `take`, but return None instead of waiting for another thread or auditing many files."""
        if not self._lock.acquire(blocking=False):
            return None
        try:
            large = any(len(each.layout.files) > QUICK_AUDIT_FILES for each in self._directories.all)
            return (
                None
                if durable and (large or self._catalog.is_busy)
                else self.take(version, ttl_s, now, durable=durable)
            )
        finally:
            self._lock.release()

    def renew(self, id: str, ttl_s: float, now: float) -> Lease:  # noqa: A002 - the API's own word
        """Extend a lease to `ttl_s` seconds from `now`, in memory until `save`.

        Raises UnknownLeaseError, LeaseGoneError.
        """
        held = self._book.renew(id, now + ttl_s, now)
        for each in self._ready():
            if each.order == (held.epoch, held.version):
                return _lease(held, each)
        raise SlotGoneError(f"version {held.version} of {self._stream} is being changed under lease {id}")

    def attach(self, id: str, ttl_s: float, now: float) -> None:  # noqa: A002
        """Renew a lease, and tie it to its reader's connection. Raises UnknownLeaseError, LeaseGoneError."""
        self._book.attach(id, now + ttl_s, now)

    def detach(self, id: str, expires_at: float) -> None:  # noqa: A002
        """Let a lease whose reader has gone expire by `expires_at`, if it still exists."""
        self._book.detach(id, expires_at)

    def save(self) -> None:
        """Write the renewals and doubts that the event loop has noted. `expire` does that too."""
        with self._lock:
            self._book.save()
            self._exposure.save()
            self._flag_unsaved_leases()

    def check(self, id: str) -> None:  # noqa: A002
        """Raise what `release` would raise, without waiting for the lock."""
        self._book.find(id)

    def release(self, id: str) -> None:  # noqa: A002
        """End a lease. Raises UnknownLeaseError, LeaseGoneError."""
        with self._lock:
            held = self._book.release(id)
            for each in self._directories.all:
                is_quick = held.durable or len(each.layout.files) <= QUICK_AUDIT_FILES
                if is_quick and each.is_ready and each.order == (held.epoch, held.version):
                    self._auditor.check_after_read(each)
            self._inventory.collect()
        self._directories.empty_trash()

    def expire(self, now: float) -> None:
        """End the leases that have expired by `now`.

        Their readers may still map the files, so those are never rewritten, and are deleted once they are not current.
        """
        with self._lock:
            with suppress(NoSpaceError):
                self._mark.raise_if_due()
            self._book.expire(now)
            self._exposure.doubt_lost()
            self.save()
            self._inventory.collect()
        self._directories.empty_trash()

    def is_leased(self, slot: Slot) -> bool:
        """Whether a reader holds a lease on a slot's version."""
        return self._book.is_held(*slot.order)

    def count(self) -> int:
        """Return the number of leases that hold a slot now."""
        return self._book.count()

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


def _lease(held: Held, slot: Slot) -> Lease:
    return Lease(
        held.id,
        slot.stream,
        held.epoch,
        held.version,
        slot.path,
        slot.proven,
        held.manifest,
        slot.label,
        held.expires_at,
    )
