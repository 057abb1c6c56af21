"""Check the bytes that an absolute delta takes from slots. The functions block.

A slot was hashed when it was written, and a bit may have flipped since. That would put a wrong value into a delta, or
make a changed element look unchanged. So whatever a delta has read is hashed afterwards, before any reader gets it.
The exception is a delta of one logged patch whose end slot was just hashed: it relies on that hash. If the next build
finds damage in that slot, the delta is put in doubt.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final

from ....protocol.errors import BaseMismatchError
from ....protocol.wire.manifest import Transition
from ....storage.checkpoint.mapped_files import MappedFiles
from ....storage.errors import LoadInFullError
from ....storage.patch.damage import region_names, wrong_blocks
from ....storage.slots.change_log import Changes
from ....storage.slots.manager import Slot
from ....storage.verify import block_checksum, block_digest, block_digests
from ..replica.building.fault_check import find_damage
from ..replica.building.patch_reader import read_digests
from ..replica.building.signed_checksums import cheapest_hash, confirms
from ..replica.rebuilds import VERIFY_BYTES_PER_S
from ..replica.replica import Replica

_FRESH_S: Final = 30.0


def is_just_hashed(replica: Replica, slot: Slot) -> bool:
    """Return whether a slot's last hash is more recent than both `_FRESH_S` and the time of another pass."""
    with replica.slots.inventory.lock:
        age_s = time.monotonic() - replica.slots.inventory.get(slot).proven_s
    return age_s < min(_FRESH_S, slot.layout.size / VERIFY_BYTES_PER_S)


def rewritten_tensors(changes: Changes) -> set[str] | None:
    """Return the tensors in which logs may write an element's old value again, or None if that can be any."""
    if len(changes.logs) != 1:
        return None
    (log,) = changes.logs
    return {log.layout.derived(region_names)[number] for number in log.dense_regions()} - {""}


@contextmanager
def checked(
    replica: Replica, slot: Slot, patch: Transition | None, tensors: Collection[str] | None = None
) -> Iterator[MappedFiles]:
    """Hold a slot, and hash it, or only some `tensors`, when the context ends. `patch` leads to its version.

    Raises LoadInFullError if the slot cannot be checked or is damaged. A damaged one is withdrawn for repair.
    """
    if patch is None:
        raise LoadInFullError(f"the signed hashes of version {slot.version} are not stored here")

    def check(files: MappedFiles) -> None:
        if not _matches(replica, files, patch, tensors):
            replica.versions.withdraw(slot, find_damage(replica.store, patch, files, replica.threads))
            raise LoadInFullError(f"version {slot.version} is damaged on this host, and is being repaired")

    with replica.slots.hold(slot, expose=True) as files:
        try:
            yield files
        except BaseMismatchError:
            check(files)
            raise
        files.check()  # a file that was cut short reads as zeros
        check(files)


def _matches(replica: Replica, files: MappedFiles, patch: Transition, tensors: Collection[str] | None) -> bool:
    if tensors is not None and not tensors:
        return True
    cheapest = cheapest_hash(patch, block_checksum) if tensors is None else block_digest
    if cheapest is not block_digest and confirms(patch, block_digests(files, replica.threads, hash_block=cheapest)):
        return True
    return not wrong_blocks(files, read_digests(replica.store, patch), replica.threads, tensors)
