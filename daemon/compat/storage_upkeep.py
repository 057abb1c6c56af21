"""Keep the released functions for scrubbing and retention. The daemon uses `node.replica` for both."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from ...protocol.wire.manifest import Transition
from ...storage.errors import SlotGoneError, SlotsBusyError, VerifyStoppedError
from ...storage.retention_policy import Kept
from ...storage.scrub import ChunkScrub
from ...storage.slots.manager import Slot, StreamSlots

PIECE_BYTES: Final = 1 << 19


@dataclass(slots=True)
class ScrubReport(ChunkScrub):
    """What a scrub of chunks and slots read, and what it found."""

    mended: list[Slot] = field(default_factory=list)
    """Slots whose wrong blocks were repaired from another slot."""
    withdrawn: list[tuple[Slot, list[int]]] = field(default_factory=list)
    """Slots with wrong blocks that no slot here could repair."""


def scrub_slots(
    slots: StreamSlots, digests_of: Callable[[bytes], bytes | None], pace: Callable[[int], bool], report: ScrubReport
) -> None:
    """Verify every slot on one thread. `digests_of(manifest)` gives its digest table, or None if that is missing.

    A version whose blocks were wrong is withdrawn before they are repaired and verified again afterwards.
    """

    def count(size_bytes: int) -> bool:
        report.read_bytes += size_bytes
        return pace(size_bytes)

    for slot in slots.slots():
        digests = digests_of(slot.manifest)
        if digests is None:
            continue
        try:
            bad = slots.verifier.verify_slot(slot, digests, 1, count)
            if bad:
                _mend(slots, slot, bad, digests, report)
            elif slot.withdrawn or slot.suspect or not slot.proven:
                slots.verifier.mark_proven(slot)
        except (SlotGoneError, SlotsBusyError):
            continue  # it made way for a newer version, or is being read: the next scrub sees what is there then
        except VerifyStoppedError:
            return


def _mend(slots: StreamSlots, slot: Slot, bad: list[int], digests: bytes, report: ScrubReport) -> None:
    withdrawn = slots.withdraw(slot)
    left = slots.repairer.repair(withdrawn, bad, digests)
    if left:
        report.withdrawn.append((withdrawn, left))
        return
    report.mended.append(slots.verifier.mark_proven(withdrawn))


def space_needed(kept: Iterable[Kept], pinned: Collection[bytes], size_bytes: int) -> list[Kept]:
    """Return the oldest unpinned entries that together free `size_bytes`, or all of them if that is not enough."""
    gone, freed = [], 0
    for each in sorted(kept, key=lambda each: (each.order, each.made_at, each.key)):
        if freed >= size_bytes:
            break
        if each.key not in pinned:
            gone.append(each)
            freed += each.size_bytes
    return gone


class RetentionMembers:
    """Released members of `Retention`."""

    @contextmanager
    def protecting(self: Any, patches: Iterable[Transition]) -> Iterator[None]:
        """Keep these patches while the context lasts."""
        if "_protected" not in vars(self):
            in_use, self._protected = self._in_use, Counter[bytes]()
            self._in_use = lambda replica: in_use(replica) | self._protected.keys()
        attempts = Counter(patch.attempt for patch in patches)
        self._protected += attempts
        try:
            yield
        finally:
            self._protected -= attempts
