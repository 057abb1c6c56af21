"""Track the steps that are committed on this host but not yet applied to a slot.

Invariant: the pending chain leads from the newest slot to the high-water mark. Its chunks and signed records are
durable before the mark is raised. The mark is all that is stored, so a daemon that knows nothing of pending steps sees
a slot that is older than a committed version, and catches up before it serves anything.

Locking: every method runs on the event loop. One task calls `commit`, and it does not hold the build lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from ....protocol.chain.shortest_path import plan_route
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.wire.manifest import Route, Transition
from ....storage.catalog.database import Mark
from ....storage.chunk_store import ChunkStore
from ....storage.errors import NotNewerError
from ....storage.slots.manager import Slot, StreamSlots
from ...runtime.threads import finish
from ..net.driver import SwarmDriver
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
    """Return the incremental patches from one of the `held` manifests to the high-water mark, or none without them."""
    steps = [each for each in routes if each.kind is Route.STEP and each.source]
    return (plan_route(set(held), mark.manifest, steps, size_of) if mark else None) or ()


class PendingChain:
    """One stream's pending steps, which readers see as committed versions."""

    def __init__(self, slots: StreamSlots, store: ChunkStore, driver: SwarmDriver) -> None:
        self._slots = slots
        self._store = store
        self._driver = driver
        self.steps: tuple[Transition, ...] = ()
        self._wanted: set[bytes] = set()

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
        """Find the chain that an earlier process committed, unless this node promises files for every version."""
        if self._slots.on_demand or self._slots.prefers_one:
            self._set(self._find())

    def to_mark(self) -> tuple[Transition, ...]:
        """Return the steps that the files lack of the committed version, even if readers are not told of them.

        Under `each_step`, there are such steps after a change of that setting, or after the loss of the newest slot.
        """
        return self.steps if self._slots.lags else self._find()

    def _find(self) -> tuple[Transition, ...]:
        mark, base = self._slots.mark.saved, self.base()  # in this order, since a build may commit between them
        if base is None or mark is None or mark[:2] <= base.order:
            return ()
        steps = steps_to_mark(self._driver.view.records.routes(base.stream), [base.manifest], mark)
        return steps if self._slots.on_demand or all(map(self._is_retained, steps)) else ()

    def _is_retained(self, step: Transition) -> bool:
        """Return whether any of a patch's own metadata is stored. Patches share their layouts and empty blobs."""
        blobs = (step.parts[0].digests, *(part.index for part in step.parts if part.count))
        return any(self._store.has(name) for ref in blobs for name, _ in ref.chunks)

    def fetch(self, chain: Sequence[Transition]) -> None:
        """Fetch a chain's lost chunks even outside the planned chain, and stop doing so for the previous chain."""
        before, self._wanted = self._wanted, set() if self.can_apply(chain) else {step.attempt for step in chain}
        if before or self._wanted:
            self._driver.want_patches(self._slots.stream, self._wanted, before - self._wanted)

    @property
    def awaits_chunks(self) -> bool:
        """Whether the chain lacked chunks at the last call of `fetch`."""
        return bool(self._wanted)

    def _set(self, steps: Sequence[Transition]) -> None:
        self.steps = tuple(steps)
        self._slots.set_pending(has_pending=bool(steps))

    def trim(self) -> None:
        """Forget the steps that the newest slot has taken, or all if they no longer lead on from it."""
        if self.steps:
            base, sources = self.base(), [step.source for step in self.steps]
            self._set(self.steps[sources.index(base.manifest) :] if base and base.manifest in sources else ())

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
            self._set(steps)  # first, so that a running build may commit below the mark
            self._slots.mark.note(mark)
            self.trim()

    def _save(self, new: Sequence[Transition], mark: Mark) -> None:
        if self._slots.prefers_one:  # a head keeps a standby only while its files are wanted
            self._slots.drop_standby()
        self._store.sync({name for step in new for name in chunk_names(self._store, step)})
        self._slots.mark.save(mark)
