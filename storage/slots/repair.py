"""Repair a damaged slot block by block, from another slot or from peers.

Invariant: only blocks that match the digest table are written, and never into a slot that is served or held.

Locking: any thread may call `Repairer`. It takes the stream's slot lock to choose the slots. It copies blocks without
the lock, and registers a read on each slot so that none is reused meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from ..errors import SlotDamagedError, SlotGoneError, SlotsBusyError, StorageError
from ..files import Files
from ..verify import DIGEST_BYTES, good_block
from .disk.directories import Directory
from .disk.relayout import make_anew
from .inventory import Slot, SlotInventory


class Repairer:
    """Repairs one stream's slots while they are not served."""

    def __init__(self, inventory: SlotInventory, files: Files) -> None:
        self._inventory = inventory
        self._lock = inventory.lock
        self._directories = inventory.directories
        self._files = files

    def repair(
        self, slot: Slot, bad: Sequence[int], digests: bytes, fetch: Callable[[int], bytes | None] | None = None
    ) -> list[int]:
        """Repair the blocks `bad` of a slot from another slot with the same manifest, or from `fetch(number)`.

        Only blocks that match the digest table are written. A file that a reader may still have mapped gets a new inode
        first. Returns the blocks that no source could supply. If there are none, call `verify_slot` and `mark_proven`
        to serve the slot again. The slot must be a standby, suspect or withdrawn. Raises SlotGoneError,
        SlotsBusyError, NoSpaceError.
        """
        with self._lock:
            found = self._to_repair(slot)
            # A damaged copy helps too: each block is hashed before it is used.
            others = [each for each in self._directories.all if each.state.manifest == slot.manifest]
            others.remove(found)
            tainted = self._inventory.is_tainted(found)
            for each in (found, *others):
                self._inventory.begin_read(each)
        try:
            return self._mend(found, others, bad, digests, fetch, tainted=tainted)
        finally:
            for each in (found, *others):
                self._inventory.end_read(each)

    def refit(self, slot: Slot) -> None:
        """Replace missing, resized or unusable files with zero-filled ones, for `repair` to fill.

        The slot must be a standby, suspect or withdrawn. Raises SlotGoneError, SlotsBusyError, NoSpaceError.
        """
        with self._lock:
            found = self._to_repair(slot)
            for number, file in enumerate(found.layout.files):
                try:
                    found.mapped.view(number, 0, 0)
                except SlotDamagedError:
                    make_anew(self._files, found.path / file.path, file.size)

    def _to_repair(self, slot: Slot) -> Directory:
        """Prepare a slot for repair. Needs the lock. Raises StorageError if the slot is served, in use or gone."""
        found = self._inventory.get(slot)
        if found.is_whole and found.is_ready:
            raise StorageError(f"{found.path} is being served: withdraw it before it is repaired")
        if self._inventory.is_held(found):
            raise SlotsBusyError(f"{found.path} is being read: wait for its leases to end")
        if found in self._directories.vanished():
            raise SlotGoneError(f"{found.path} was removed by another process")
        self._directories.normalize(self._directories.tree(found))
        found.verified = b""
        found.mapped.close()  # another process may have replaced the files since they were mapped
        return found

    def _mend(
        self,
        found: Directory,
        others: Sequence[Directory],
        bad: Sequence[int],
        digests: bytes,
        fetch: Callable[[int], bytes | None] | None,
        *,
        tainted: bool,
    ) -> list[int]:
        blocks = list(found.layout.blocks())
        sources = [partial(_block, other, blocks) for other in others] + ([fetch] if fetch else [])
        shared = set(range(len(found.layout.files)) if tainted else self._directories.tree(found).hard_linked())
        left = []
        for number in bad:
            data = good_block(digests[DIGEST_BYTES * number :][:DIGEST_BYTES], number, sources)
            if data is None:
                left.append(number)
                continue
            file, offset, size = blocks[number]
            if file in shared:
                self._directories.renew_inodes(found, [file])
                shared.remove(file)
            found.mapped.write(file, offset, size, data)
        return left


def _block(found: Directory, blocks: Sequence[tuple[int, int, int]], number: int) -> bytes | None:
    try:
        return found.mapped.view(*blocks[number]).tobytes()
    except SlotDamagedError:
        return None
