"""Verify a stream's slots against their signed hashes, and repair them.

A slot is verified after a reboot, after a change by another process, and when it has been idle for `verify_every_s`.
A damaged version is withdrawn, and its wrong blocks are made from the nearest copy at any version. It still counts as
held meanwhile, so no snapshot or join starts. The newest slot is dropped only after peers have failed to help.

Locking: the scrubber's lock admits one check at a time. A repair then takes the build lock; a check alone does not.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import structlog

from .....protocol.errors import ProtocolError
from .....storage.block_table import block_table
from .....storage.errors import (
    NoSpaceError,
    NotRetainedError,
    SlotDamagedError,
    SlotGoneError,
    SlotsBusyError,
    StorageError,
    VerifyStoppedError,
)
from .....storage.patch.damage import damage_in_blocks
from .....storage.slots.manager import Slot
from ....runtime.threads import finish, in_thread
from ..copies import Copy
from ..replica import Replica

_log: Final = structlog.get_logger(__name__)

RETRY_S: Final = 5.0
"""Delay before a failed check or repair is retried."""

DIGESTS_WAIT_S: Final = 60.0
"""How long a slot that cannot be served waits for its digest table before it is dropped."""

REPAIR_TRIES: Final = 6
"""How often the connected peers are asked for the blocks of the newest slot. They may be restarting or rebuilding."""

REPAIR_BLOCKS: Final = 64
"""Blocks made at a time, which bounds the memory of a repair."""

FetchBlocks = Callable[[bytes, Sequence[int], bytes], Awaitable[dict[int, bytes]]]
"""Takes (manifest, block numbers, digest table) and returns the blocks that peers delivered."""


@dataclass(frozen=True, slots=True)
class Checked:
    """The result of checking one slot. `left` counts the wrong blocks that were not repaired."""

    slot: Slot
    blocks: int
    bad: int
    left: int
    problem: str = ""
    """Why the slot could not be checked."""


@dataclass(slots=True)
class Checking:
    """The progress of a check that a user or a reader is waiting for."""

    version: int
    total_bytes: int
    done_bytes: int = 0

    def add(self, size_bytes: int) -> None:
        """Count more bytes as checked."""
        self.done_bytes += size_bytes


class _Retry(NamedTuple):
    """When a check that did not finish is tried again, and what it has found. Times are monotonic."""

    due_s: float
    without_digests_since_s: float | None = None
    unrepaired: Sequence[int] = ()
    tries: int = 0


class Scrubber:
    """Verifies and repairs one stream's slots. `run` is its task; everything runs on the event loop.

    Routine checks take at most `share` of one thread's time. `fetch` replaces the replica's reader. `bases`
    returns further local copies to repair from.
    """

    def __init__(
        self,
        replica: Replica,
        fetch: FetchBlocks | None = None,
        *,
        every_s: float,
        share: float,
        bases: Callable[[], Awaitable[list[Copy]]] | None = None,
    ) -> None:
        self._replica = replica
        self._bases = bases
        self._fetch = fetch
        self.set_pace(every_s=every_s, share=share)
        self._lock = asyncio.Lock()
        self._checked_s: dict[tuple[bytes, bool], float] = {}  # when each slot was written or last verified
        self._retries: dict[tuple[bytes, bool], _Retry] = {}
        replica.repair_with = lambda blocks: self.check_all(repair=True, at_hand=blocks)
        self.checking: Checking | None = None
        """The running check, if it was requested or a slot cannot be served without it."""
        replica.progress.checking = self._progress

    def _progress(self) -> tuple[int, int, int] | None:
        return (run.version, run.done_bytes, run.total_bytes) if (run := self.checking) else None

    def set_pace(self, *, every_s: float, share: float) -> None:
        """Check each slot every `every_s` seconds, using at most `share` of one thread's time."""
        self._share = share
        self._replica.builder.hash_every_s = every_s

    async def run(self) -> None:
        """Check what is due until cancelled."""
        while True:
            changed = self._replica.versions.changes()
            slot, due_s = self._next()
            if slot is not None and due_s <= time.monotonic():
                async with self._lock:
                    await self._check(slot, {}, repair=True)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(due_s - time.monotonic(), 0.001) if slot else None):
                    await changed.wait()

    async def check_all(self, *, repair: bool, at_hand: Mapping[int, bytes] | None = None) -> list[Checked]:
        """Check every slot now, at full speed. Damaged ones are withdrawn.

        With `repair` they are repaired before this returns, and otherwise afterwards. `at_hand` has blocks by number.
        """
        async with self._lock:
            if self._replica.slots.is_updating_in_place:
                async with self._replica.building_lock:
                    pass  # until then there is no slot to check
            await self._replica.monitor.audit()
            slots, results = self._replica.slots.slots(), list[Checked]()
            for slot in slots:
                done_bytes = sum(each.slot.layout.size for each in results)
                asked = Checking(slot.version, sum(each.layout.size for each in slots), done_bytes)
                results.append(await self._check(slot, at_hand or {}, repair=repair, asked=asked))
            return results

    # -- what is due ----------------------------------------------------------------------------------------

    def _next(self) -> tuple[Slot | None, float]:
        """Return the next slot to check and its due time on the monotonic clock."""
        slots = self._replica.slots.slots()
        keys = {_key(slot) for slot in slots}
        # Commits check the slots of a busy stream, so only slots that stay unchanged become due.
        self._checked_s = {key: self._checked_s.get(key, time.monotonic()) for key in keys}
        self._retries = {key: retry for key, retry in self._retries.items() if key in keys}
        order = sorted(slots, key=lambda slot: (self._due(slot), not slot.suspect, slot.twin, -slot.version))
        return (order[0], self._due(order[0])) if order else (None, 0.0)

    def _due(self, slot: Slot) -> float:
        if retry := self._retries.get(_key(slot)):
            return retry.due_s
        return 0.0 if self._is_urgent(slot) else self._checked_s[_key(slot)] + self._replica.builder.hash_every_s

    def _is_urgent(self, slot: Slot) -> bool:
        is_served_unproven = not (slot.proven or slot.twin or self._replica.slots.leases.hash_on_read)
        return slot.suspect or slot.withdrawn or is_served_unproven

    def _passed(self, slot: Slot) -> None:
        self._retries.pop(_key(slot), None)
        self._checked_s[_key(slot)] = time.monotonic()

    # -- checking -------------------------------------------------------------------------------------------

    async def _check(
        self, slot: Slot, at_hand: Mapping[int, bytes], *, repair: bool, asked: Checking | None = None
    ) -> Checked:
        """Verify a slot, and withdraw it if it is damaged. `asked` counts the progress of a requested check."""
        blocks, last = len(block_table(slot.layout)), self._retries.get(_key(slot), _Retry(0.0))
        bad = list(last.unrepaired) if repair and slot.withdrawn else []
        self.checking = asked or (Checking(slot.version, slot.layout.size) if slot.suspect and not slot.twin else None)
        try:
            digests = await self._replica.metadata.digests_of(slot.manifest)
            if digests is None and (slot.suspect or slot.withdrawn) and not self._replica.is_cut_off:
                with contextlib.suppress(NotRetainedError):
                    _, digests = await self._replica.reader.metadata(slot.manifest)
            if digests is None:
                await self._without_digests(slot, last.without_digests_since_s or time.monotonic())
                return Checked(slot, blocks, 0, 0, "its digest table is missing")
            self._retries[_key(slot)] = _Retry(time.monotonic() + RETRY_S)
            if bad:
                return Checked(slot, blocks, len(bad), await self._repair(slot, bad, digests, at_hand, last.tries))
            try:
                bad = await self._verify(slot, digests)
            except SlotDamagedError as error:
                slot = await self._restore_files(slot, error)
                bad = await self._verify(slot, digests)
            return Checked(slot, blocks, len(bad), await self._found(slot, bad, digests, at_hand, repair=repair))
        except (SlotGoneError, SlotsBusyError, VerifyStoppedError) as error:
            return Checked(slot, blocks, len(bad), len(bad), str(error))  # replaced by a newer version, or being read
        except (StorageError, ProtocolError, OSError) as error:
            _log.warning("slot check failed", stream=slot.stream, version=slot.version, reason=str(error))
            self._replica.failures.report(f"version {slot.version} could not be verified or repaired: {error}")
            return Checked(slot, blocks, len(bad), len(bad), str(error))
        finally:
            self.checking = None

    async def _without_digests(self, slot: Slot, since_s: float) -> None:
        """Postpone the check of a slot whose digest table is missing. Drops the slot in time if it cannot be served."""
        self._retries[_key(slot)] = _Retry(time.monotonic() + RETRY_S, since_s)
        if (slot.suspect or slot.withdrawn) and time.monotonic() - since_s > DIGESTS_WAIT_S:
            with contextlib.suppress(SlotsBusyError, SlotGoneError):
                await asyncio.to_thread(self._replica.slots.inventory.drop, slot)
                _log.warning("slot dropped: its digest table is missing", stream=slot.stream, version=slot.version)
            self._replica.versions.lost()

    async def _restore_files(self, slot: Slot, error: SlotDamagedError) -> Slot:
        """Withdraw a slot with missing or truncated files, and restore their sizes so that blocks can be repaired."""
        replica = self._replica
        _log.error("files lost", stream=slot.stream, version=slot.version, twin=slot.twin, reason=str(error))
        replica.failures.report(f"version {slot.version} has lost files ({error}): withdrawn for repair")
        damaged = await asyncio.to_thread(replica.versions.withdraw, slot)
        async with replica.exclusive():
            await asyncio.to_thread(replica.slots.repairer.refit, damaged)
        return damaged

    async def _verify(self, slot: Slot, digests: bytes) -> list[int]:
        """Return the numbers of the wrong blocks. A routine check runs slowly, in one thread, until it finds one."""
        slots = self._replica.slots
        share = 1.0 if self.checking or self._is_urgent(slot) else self._share
        threads = self._replica.threads if share == 1.0 else 1
        done = self.checking.add if self.checking is not None else None

        def found(bad: list[int]) -> None:
            """Record the finding and stop serving the slot at once, since the rest of the pass may take hours."""
            slots.auditor.suspect(slot, f"block {bad[0]} is wrong", damage_in_blocks(slot.layout, bad))
            if share < 1.0:
                raise VerifyStoppedError(f"the verification of {slot.path} starts again at full speed")

        return await in_thread(partial(slots.verifier.verify_slot, slot, digests, threads, early=found), share, done)

    async def _found(
        self, slot: Slot, bad: list[int], digests: bytes, at_hand: Mapping[int, bytes], *, repair: bool
    ) -> int:
        """Withdraw and repair a slot as a check's result requires. Returns how many wrong blocks are left."""
        replica = self._replica
        if not bad:
            if slot.suspect or slot.withdrawn or not slot.proven or slot not in replica.slots.slots():
                await asyncio.to_thread(replica.slots.verifier.mark_proven, slot)
                replica.versions.checked()
            self._passed(slot)
            return 0
        _log.error("wrong blocks", stream=slot.stream, version=slot.version, twin=slot.twin, blocks=bad[:8])
        replica.failures.report(
            f"version {slot.version} had {len(bad)} wrong blocks in {slot.path}: withdrawn for repair"
        )
        damaged = await replica.withdraw_blocks(slot, bad)
        if not repair:
            self._retries[_key(slot)] = _Retry(0.0)
            return len(bad)
        return await self._repair(damaged, bad, digests, at_hand)

    # -- repairing ------------------------------------------------------------------------------------------

    async def _repair(
        self, slot: Slot, bad: list[int], digests: bytes, at_hand: Mapping[int, bytes], tries: int = 0
    ) -> int:
        replica = self._replica
        async with replica.exclusive():
            try:
                left = await self._replace_blocks(slot, bad, digests, at_hand)
            except NoSpaceError:  # for new inodes; dropping the slot frees enough to rebuild it
                left, tries = bad, REPAIR_TRIES
            left = left or await self._verify(slot, digests)
            tries += not replica.is_cut_off
            if left and tries < REPAIR_TRIES and (base := replica.pending.base()) and _key(base) == _key(slot):
                self._retries[_key(slot)] = _Retry(time.monotonic() + RETRY_S, unrepaired=left, tries=tries)
                replica.failures.report(f"version {slot.version} has {len(left)} wrong blocks: asking peers again")
                return len(left)
            if left:
                # No source has the right bytes, so drop the slot. A patch chain then rebuilds the version.
                await asyncio.to_thread(replica.slots.inventory.drop, slot)
            else:
                await asyncio.to_thread(replica.slots.verifier.mark_proven, slot)
        if left:
            _log.error("slot dropped", stream=slot.stream, version=slot.version, wrong_blocks=len(left))
            replica.failures.report(
                f"version {slot.version} had {len(left)} wrong blocks that could not be repaired: rebuilding it"
            )
            replica.versions.lost()
            return len(left)
        _log.warning("slot repaired", stream=slot.stream, version=slot.version, blocks=len(bad))
        replica.failures.report(f"version {slot.version} had {len(bad)} wrong blocks in {slot.path}: repaired")
        self._passed(slot)
        replica.versions.checked()
        return 0

    async def _replace_blocks(
        self, slot: Slot, bad: list[int], digests: bytes, at_hand: Mapping[int, bytes]
    ) -> list[int]:
        """Write the right bytes into some blocks, and return those that remain wrong."""

        def write(numbers: list[int], blocks: Mapping[int, bytes]) -> list[int]:
            return self._replica.slots.repairer.repair(slot, numbers, digests, blocks.get)

        left, got = await finish(asyncio.to_thread(write, bad, at_hand)), dict[int, bytes]()
        bases = await self._bases() if left and self._bases else []
        async with self._replica.reader.reading(slot.manifest, later_bytes=0) as reading:
            while left:
                some, left = left[:REPAIR_BLOCKS], left[REPAIR_BLOCKS:]
                got.clear()
                if self._fetch is None:
                    await reading.blocks(some, lambda number, data: got.update({number: bytes(data)}), bases)
                else:
                    got.update(await self._fetch(slot.manifest, some, digests))
                if missing := await finish(asyncio.to_thread(write, some, got)):
                    return missing + left
        return []


def _key(slot: Slot) -> tuple[bytes, bool]:
    return slot.manifest, slot.twin
