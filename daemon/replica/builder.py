"""Rebuilding: routes applied to a stream's slots. Blocking: for threads.

A version is built in the slot behind and committed by rename; the slot that is behind then gets the same route, and
ends as its twin.

Ahead: the next version applied while its chunks still come in, so that little is left to do when the last one has.

Only a complete route commits what was begun. What comes to nothing is undone: the slot it was written to gets its
bytes back from its twin. Blocking: for threads.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

import structlog

from ...protocol.errors import BaseMismatchError
from ...protocol.ids import short
from ...protocol.wire.encryption import ChunkSealer
from ...protocol.wire.manifest import Manifest, Opening, Transition
from ...storage.checkpoint.base import BaseSource
from ...storage.chunk_store import ChunkStore
from ...storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    ProofFailedError,
    SlotGoneError,
    SlotsBusyError,
    StorageError,
)
from ...storage.slots.manager import Slot, StreamSlots
from ...storage.slots.relayout import ByteSource
from ...storage.slots.writer import SlotWriter
from .patch_reader import chunk_readers, read_digests, read_layout

AT_A_TIME: Final = 4
"""So many chunks are applied by one thread, as they come over a slow link: others would take longer to start than to
work."""


APPLIED_LEGS: Final = 4
"""A twin is copied when the route is longer: each transition looks at the whole model, as copying it does, once."""


PROOF_BYTES: Final = 32 * 1024 * 1024
"""Where no more than this is left to be hashed a version is proven before its commit: some hundredths of a second."""

_log: Final = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Begun:
    attempt: bytes
    building: SlotWriter
    firsts: list[int]
    """Where each part's chunks begin, rising."""
    sealers: list[ChunkSealer]
    applied: int = 0
    """Bitmap of ordinals."""


class EarlyBuild:
    """At most one version of one stream, on its way. One call at a time."""

    def __init__(self, slots: StreamSlots, store: ChunkStore, threads: int) -> None:
        self._slots = slots
        self._store = store
        self._threads = threads
        self._begun: _Begun | None = None
        self._refused: bytes = b""

    @property
    def attempt(self) -> bytes:
        """The attempt that is being applied, empty when none is. May be read while a call is under way."""
        begun = self._begun
        return begun.attempt if begun is not None else b""

    def lacks(self, attempt: bytes, here: int) -> int:
        """Of the chunks that are here, a bitmap, those still to be applied; none for an attempt that did not fit."""
        if attempt == self._refused:
            return 0
        return here & ~self._begun.applied if self._begun is not None and self._begun.attempt == attempt else here

    def go_on(self, of: Opening | Transition, source: Slot | None, new: Iterable[tuple[int, bytes]]) -> None:
        """Apply chunks, ordinal and name, of a version that starts from `source`; begins it if need be.

        Raises SlotsBusyError where it cannot be begun now, what else `StreamSlots.begin` and `SlotWriter.apply` raise,
        SealError and ChunkMissingError. What was begun is given up then, and not begun again: it is judged when it is
        complete.
        """
        if self.attempt != of.attempt:
            self.give_up()
        try:
            self._begun = self._begun or self._begin(of, source)
            self._apply(self._begun, list(new))
        except SlotsBusyError:
            raise
        except BaseException:
            self._refused = of.attempt
            self.give_up()
            raise

    def take(self, leg: Transition) -> tuple[SlotWriter, int] | None:
        """Hand over what was begun of `leg`, and the bitmap of what is applied of it; gives up anything else."""
        begun = self._begun
        if begun is None or begun.attempt != leg.attempt:
            self.give_up()
            return None
        self._begun = None
        return begun.building, begun.applied

    def give_up(self) -> None:
        """Undo what was begun, if anything."""
        begun, self._begun = self._begun, None
        if begun is not None:
            _log.info("what was applied ahead is undone", attempt=short(begun.attempt))
            begun.building.abort()

    def _begin(self, of: Opening | Transition, source: Slot | None) -> _Begun:
        building = self._slots.begin(read_layout(self._store, of), source)
        firsts = [part.first for part in of.parts]
        return _Begun(of.attempt, building, firsts, [ChunkSealer(of, part) for part in range(len(of.parts))])

    def _apply(self, begun: _Begun, new: list[tuple[int, bytes]]) -> None:
        def one(place: tuple[int, bytes]) -> None:
            ordinal, name = place
            part = bisect_right(begun.firsts, ordinal) - 1
            begun.building.apply(begun.sealers[part].open(ordinal, self._store.get(name)), hashing=True)

        if len(new) <= AT_A_TIME:
            for place in new:
                one(place)
        else:
            with ThreadPoolExecutor(min(self._threads, len(new)) or 1, thread_name_prefix="ahead") as pool:
                for _ in pool.map(one, new):
                    pass
        for ordinal, _ in new:
            begun.applied |= 1 << ordinal


class VersionBuilder:
    """Builds versions of one stream from what is in the chunk store. One call at a time.

    With `verify_first` a version is held against its digest table before it is committed, however long that takes.
    """

    def __init__(self, slots: StreamSlots, store: ChunkStore, *, threads: int, verify_first: bool) -> None:
        self._slots = slots
        self._store = store
        self._threads = threads
        self._verify_first = verify_first
        self.ahead = EarlyBuild(slots, store, threads)
        self.applying: Transition | None = None
        """The leg that was applied last: the one whose bytes did not fit, after a BaseMismatchError."""

    def rebuild(
        self,
        route: Sequence[Transition],
        manifest: Manifest,
        base: BaseSource | None,
        rebuilt: Callable[[], object] = lambda: None,
    ) -> Slot:
        """Build and commit the version that `route` leads to, from a slot, the local `base` or nothing.

        `rebuilt` is called when all its bytes are in the slot, before they are proven and committed.
        Raises BaseMismatchError or ProofFailedError when the bytes contradict the trainer's, SlotsBusyError,
        ChunkMissingError, ChunkCorruptError, StorageError; nothing is committed then.
        """
        begun = self.ahead.take(route[0])
        if begun is None:
            begun = self._slots.begin(read_layout(self._store, route[0]), self._source(route[0].source, base)), 0
        building = self._apply(route, *begun)
        try:
            rebuilt()
            proven = self._verify_first or building.unhashed_bytes() <= PROOF_BYTES
            if proven:
                self._prove(building, route[-1])
            return building.commit(manifest.epoch, manifest.version, route[-1].target, manifest.label, proven=proven)
        except BaseException:
            building.abort()
            raise

    def copy(self, base: BaseSource, manifest: Manifest) -> Slot:
        """Commit a copy of the local base, which is the version of `manifest`."""
        self.ahead.give_up()
        building = self._slots.begin(base.layout, base)
        try:
            return building.commit(manifest.epoch, manifest.version, base.manifest, manifest.label, proven=False)
        except BaseException:
            building.abort()
            raise

    def twin(self, route: Sequence[Transition], current: Slot) -> None:
        """Bring the slot behind to the committed version: over a short `route` that serves, else by copying."""
        self.ahead.give_up()
        building = self._advanced(route)
        if building is None:
            building = self._slots.begin(current.layout, current)
        try:
            building.commit_twin(current.epoch, current.version, current.manifest, current.label, proven=False)
        except BaseException:
            building.abort()
            raise

    def _source(self, manifest: bytes, base: BaseSource | None) -> Slot | ByteSource | None:
        if not manifest:
            return None
        slot = self._slots.find(manifest)
        if slot is not None:
            return slot
        if base is not None and base.manifest == manifest:
            return base
        raise StorageError(f"version {short(manifest)}, from which the route starts, is not here any more")

    def _apply(self, route: Sequence[Transition], building: SlotWriter, applied: int) -> SlotWriter:
        """Apply every chunk of a route save those of its first leg that the bitmap `applied` holds."""
        try:
            for leg in route:
                building.advance(read_layout(self._store, leg))
                self._apply_leg(leg, building, applied)
                applied = 0
        except BaseException:
            building.abort()
            raise
        return building

    def _apply_leg(self, leg: Transition, building: SlotWriter, applied: int) -> None:
        self.applying = leg
        with ThreadPoolExecutor(self._threads, thread_name_prefix="apply") as pool:
            # Results are consumed as they come, so that the first failure stops the leg.
            for _ in pool.map(lambda read: building.apply(read()), chunk_readers(self._store, leg, applied)):
                pass

    def _prove(self, building: SlotWriter, leg: Transition) -> None:
        if building.digests(self._threads) != read_digests(self._store, leg):
            raise ProofFailedError(
                f"{leg.stream} version {leg.version} was rebuilt to other bytes than the trainer's: not committed"
            )

    def _advanced(self, route: Sequence[Transition]) -> SlotWriter | None:
        """The slot behind with the route applied; None when there is none, when copying is less work, or it fails."""
        behind = self._slots.find(route[0].source) if route[0].source else None
        if behind is None or len(route) > APPLIED_LEGS:
            return None
        try:
            return self._apply(route, self._slots.begin(read_layout(self._store, route[0]), behind), 0)
        except BaseMismatchError as error:
            _log.warning("the slot behind is damaged", stream=behind.stream, version=behind.version, reason=str(error))
            self._slots.withdraw(behind)
        except (ChunkMissingError, ChunkCorruptError, SlotGoneError) as error:
            _log.info("the slot behind is copied", stream=behind.stream, reason=str(error))
        return None
