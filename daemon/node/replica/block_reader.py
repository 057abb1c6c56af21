"""Serve blocks of this host's slots and partial copies to peers.

A block is read by path without any lock and then checked against the signed digest table, so a joining peer never
delays an update. While a single slot is updated in place, its old blocks are reconstructed from the undo journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from ....protocol.ids import digest
from ....protocol.wire.layout import BLOCK_BYTES
from ....storage.block_table import block_table
from ....storage.errors import SlotGoneError, StorageError
from ....storage.files import Files, read_at
from ....storage.patch.damage import damage_in_blocks
from ....storage.slots.disk.state import BACKUP_NAME
from ....storage.slots.disk.undo import UndoReader
from ....storage.slots.manager import Slot
from ....storage.verify import DIGEST_BYTES
from ...runtime.threads import Reserved, finish
from ..net.block_uploader import Block, RunRead, copy_in_thread
from .replica import Replica

IDLE_S: Final = 5.0
"""A version's digest table, and its pin if it has one, are released this long after the last request."""

LONGEST_S: Final = 300.0
"""The longest that peers can pin a slot. A joiner then continues with the next version."""

_READ_ONLY: Final = os.O_RDONLY | os.O_NONBLOCK


@dataclass(slots=True)
class _Reading:
    """One version that peers are reading. Times are monotonic."""

    replica: Replica
    digests: bytes
    began_s: float
    last_s: float
    pinned: Slot | None = None
    pinning: asyncio.Lock = field(default_factory=asyncio.Lock)
    undo: UndoReader | None = None


class BlockReader:
    """Reads blocks for peers. Call its methods on the event loop."""

    def __init__(self, replicas: Mapping[str, Replica]) -> None:
        self._replicas = replicas
        self._reading: dict[bytes, _Reading] = {}
        self._threads = Reserved("pins")

    async def read(
        self, manifest: bytes, block: int, *, pin: bool = True, run: RunRead = copy_in_thread
    ) -> Block | None:
        """Return a verified block of a version, or None if no slot here holds it.

        With `pin`, a stream with several slots keeps the version while requests keep coming. `run` performs the
        blocking read, and may encrypt the block.
        """
        reading = self._reading.get(manifest) or await self._begin(manifest)
        slot = _find(reading.replica, manifest) if reading else None
        if reading is None or block >= len(reading.digests) // DIGEST_BYTES:
            return None
        reading.last_s = time.monotonic()
        if slot is None:
            copy, digests = reading.replica.reader.partial, reading.digests
            return await run(partial(copy.block, manifest, block, digests))
        slots = reading.replica.slots
        pin &= not (slots.prefers_one and slots.keeps_one)  # the next publish would have to copy the model
        if pin and reading.pinned is None and slots.count > 1 and reading.last_s - reading.began_s < LONGEST_S:
            await finish(self._pin(reading, slot))
        try:
            return await run(partial(_read, reading, slot, block))
        except (OSError, StorageError):
            reading.undo = None
            return None
        finally:
            slots.note_read()

    async def _pin(self, reading: _Reading, slot: Slot) -> None:
        async with reading.pinning:
            if reading.pinned is None and self._reading.get(slot.manifest) is reading:  # or nothing would unpin it
                with contextlib.suppress(SlotGoneError):
                    await self._threads.do(reading.replica.slots.inventory.pin, slot)
                    reading.pinned = slot

    async def _begin(self, manifest: bytes) -> _Reading | None:
        for replica in self._replicas.values():
            if _find(replica, manifest) is None and manifest not in replica.reader.partial:
                continue
            digests = await replica.metadata.digests_of(manifest)
            if digests is not None and manifest not in self._reading:
                now_s = time.monotonic()
                self._reading[manifest] = _Reading(replica, digests, now_s, now_s)
                asyncio.get_running_loop().call_later(IDLE_S, self._expire, manifest)
            return self._reading.get(manifest)
        return None

    def _expire(self, manifest: bytes) -> None:
        reading, now_s = self._reading[manifest], time.monotonic()
        is_idle = now_s - reading.last_s >= IDLE_S and not reading.pinning.locked()
        if reading.pinned is not None and (is_idle or now_s - reading.began_s >= LONGEST_S):
            unpinning = self._threads.do(reading.replica.slots.inventory.unpin, reading.pinned)
            unpinning.add_done_callback(lambda _: reading.replica.schedule.slot_freed())
            reading.pinned = None
        if is_idle:
            del self._reading[manifest]
        else:
            asyncio.get_running_loop().call_later(IDLE_S, self._expire, manifest)


def _find(replica: Replica, manifest: bytes) -> Slot | None:
    slot = replica.slots.find(manifest) or replica.slots.overwritten()
    return slot if slot is not None and slot.manifest == manifest else None


def _read(reading: _Reading, slot: Slot, block: int, buffer: memoryview) -> bytes | memoryview | None:
    file, offset, _ = block_table(slot.layout)[block].tolist()
    expected = reading.digests[block * DIGEST_BYTES : (block + 1) * DIGEST_BYTES]
    try:  # pathlib would take a tenth of the time that a block may hold the GIL
        descriptor = os.open(f"{slot.path}/{BACKUP_NAME}/{file}", _READ_ONLY)
    except (FileNotFoundError, NotADirectoryError):
        descriptor = os.open(f"{slot.path}/{slot.layout.files[file].path}", _READ_ONLY)
    try:
        data = buffer[: read_at(Files(), descriptor, buffer[:BLOCK_BYTES], offset)]
    finally:
        os.close(descriptor)
    if digest(data) == expected:
        return data
    if slot in reading.replica.slots.slots():  # no update is writing to it
        reading.replica.slots.auditor.suspect(
            slot, f"block {block} was wrong when a peer asked for it", damage_in_blocks(slot.layout, [block])
        )
        return None
    undo = reading.undo = reading.undo or UndoReader(slot.path, Files())
    restored = undo.restore(file, offset, bytes(data))
    if digest(restored) == expected:
        return restored
    reading.undo = None  # the update has ended, and its retry would write another journal
    return None
