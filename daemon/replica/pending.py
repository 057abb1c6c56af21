"""Track the steps that are committed on this host but not yet applied to a slot.

Invariant: the pending chain leads from the newest slot to the high-water mark. Its chunks and signed records are
durable before the mark is raised. The mark is all that is stored, so a daemon that knows nothing of pending steps sees
a slot that is older than a committed version, and catches up before it serves anything.

Locking: every method runs on the event loop. One task calls `commit`, and it does not hold the build lock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from ...protocol.chain.shortest_path import plan_route
from ...protocol.chain.snapshot_policy import size_of
from ...protocol.wire.manifest import Route, Transition
from ...storage.catalog.database import Mark
from ...storage.chunk_store import ChunkStore
from ...storage.errors import NotNewerError
from ...storage.slots.manager import Slot, StreamSlots
from ..net.driver import SwarmDriver
from ..runtime.threads import finish
from . import schedule
from .building.patch_reader import chunk_names


@dataclass(frozen=True, slots=True)
class PendingVersion:
    """A committed version that is in no slot."""

    stream: str
    epoch: int
    version: int
    manifest: bytes
    label: str
    size_bytes: int

    @property
    def order(self) -> tuple[int, int]:
        """(epoch, version): the order of versions."""
        return self.epoch, self.version

    @property
    def proven(self) -> bool:
        """False, since it has no bytes to check yet."""
        return False


def steps_to_mark(routes: Iterable[Transition], held: Iterable[bytes], mark: Mark | None) -> tuple[Transition, ...]:
    """Return the steps from one of the `held` manifests to the high-water mark, or none if there is no such chain."""
    steps = [each for each in routes if each.kind is Route.STEP and each.source]
    return (plan_route(set(held), mark.manifest, steps, size_of) if mark else None) or ()


def _has_metadata(store: ChunkStore, patch: Transition) -> bool:
    """Return whether a patch's metadata is stored. Unlike the swarm, the store knows that from the start."""
    return all(store.has(name) for part in patch.parts for ref in part.blobs for name, _ in ref.chunks)


class PendingChain:
    """One stream's pending steps. There are none unless its slots are rebuilt on demand."""

    def __init__(self, slots: StreamSlots, store: ChunkStore, driver: SwarmDriver) -> None:
        self._slots = slots
        self._store = store
        self._driver = driver
        self.steps: tuple[Transition, ...] = ()
        self._wanted: set[bytes] = set()
        self._looked_s = 0.0

    @property
    def size_bytes(self) -> int:
        """The size of the pending patches."""
        return sum(map(size_of, self.steps))

    def base(self) -> Slot | None:
        """Return the newest slot, even if it is being verified, repaired or updated in place."""
        slots = self._slots.overwritten(), *self._slots.slots(), self._slots.overwritten()  # an update may start or end
        return max((each for each in slots if each and not each.twin), key=lambda each: each.order, default=None)

    def versions(self) -> list[PendingVersion]:
        """Return the pending versions, oldest first."""
        return [found for step in self.steps if (found := self._version(step))]

    def tip(self) -> PendingVersion | None:
        """Return the newest pending version."""
        return self._version(self.steps[-1]) if self.steps else None

    def can_apply(self, chain: Sequence[Transition]) -> bool:
        """Return whether all chunks of some patches are stored, and none of the patches was found to be bad."""
        view, stream = self._driver.view, self._slots.stream
        return view.is_usable(stream, chain) and len(view.complete_among(chain)) == len(chain)

    def _version(self, step: Transition) -> PendingVersion | None:
        manifest = self._driver.view.manifest(step.target)
        if manifest is None or step.epoch <= self._driver.view.records.deleted.get(step.stream, 0):
            return None
        return PendingVersion(step.stream, step.epoch, step.version, step.target, manifest.label, manifest.size)

    def restore(self) -> None:
        """Find the chain that an earlier process committed. Chunks that it has lost since are fetched again."""
        if self._slots.on_demand:
            self.steps = self._to_mark()

    def stored_left_over(self) -> tuple[Transition, ...]:
        """Return the left-over steps if all their metadata is stored. This works before the swarm has loaded it."""
        steps = self.left_over()
        return steps if all(_has_metadata(self._store, step) for step in steps) else ()

    def left_over(self) -> tuple[Transition, ...]:
        """Return the steps that were pending when this host began to rebuild at each step.

        A host that has lost its newest slot looks the same, unless retention has deleted one of the steps.
        """
        steps = () if self._slots.on_demand else self._to_mark()
        return steps if all(map(self._is_retained, steps)) else ()

    def _is_retained(self, step: Transition) -> bool:
        """Return whether any of a step's own metadata is stored. Patches share their layouts and empty blobs."""
        blobs = (step.parts[0].digests, *(part.index for part in step.parts if part.count))
        return any(self._store.has(name) for ref in blobs for name, _ in ref.chunks)

    def retry_left_over(self) -> tuple[Transition, ...]:
        """Return the left-over steps if they can be applied, and otherwise fetch the chunks that they have lost."""
        if self.awaits_chunks and time.monotonic() < self._looked_s + schedule.FAILURE_RETRY_S:
            return ()
        steps, self._looked_s = self.left_over(), time.monotonic()
        if steps and not self._driver.view.is_usable(self._slots.stream, steps):
            steps = ()
        wanted = {step.attempt for step in steps} if steps and not self.can_apply(steps) else set()
        if wanted or self._wanted:
            self._driver.want_patches(self._slots.stream, wanted, self._wanted - wanted)
        self._wanted = wanted
        return () if wanted else steps

    @property
    def awaits_chunks(self) -> bool:
        """Whether left-over steps lacked chunks when `retry_left_over` last looked."""
        return bool(self._wanted)

    def _to_mark(self) -> tuple[Transition, ...]:
        base, mark = self.base(), self._slots.mark
        if base is None or not mark.is_above(base.order):
            return ()
        return steps_to_mark(self._driver.view.records.routes(base.stream), [base.manifest], mark.saved)

    def trim(self) -> None:
        """Forget the steps that the newest slot has taken, or all if they no longer lead on from it."""
        if self.steps:
            base, sources = self.base(), [step.source for step in self.steps]
            self.steps = self.steps[sources.index(base.manifest) :] if base and base.manifest in sources else ()

    async def commit(self, steps: Sequence[Transition]) -> None:
        """Make `steps`, which lead on from the newest slot, the pending chain, unless they end below the mark.

        Raises ChunkMissingError, ChunkCorruptError, SealError, StorageError or OSError. Nothing is committed then.
        """
        mark, known = Mark(steps[-1].epoch, steps[-1].version, steps[-1].target), {s.attempt for s in self.steps}
        if self._slots.mark.is_above((mark.epoch, mark.version)):
            return
        new = [step for step in steps if step.attempt not in known]
        await self._driver.persist()
        with suppress(NotNewerError):  # a rebuild has overtaken it
            await finish(asyncio.to_thread(self._save, new, mark))
            self._slots.mark.note(mark)
            self.steps = tuple(steps)
            self.trim()

    def _save(self, new: Sequence[Transition], mark: Mark) -> None:
        self._store.sync({name for step in new for name in chunk_names(self._store, step)})
        self._slots.mark.save(mark)
