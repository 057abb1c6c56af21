"""Build versions by applying patch chains to a stream's slots. All calls block.

`EarlyBuild` applies chunks while the rest are still arriving. `VersionBuilder` completes, verifies and commits the
version, and then updates the standby slot. An abandoned build is rolled back.

Locking: callers hold the replica's build lock, and call from one thread at a time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from ....protocol.bitmap import bits_of
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.errors import BaseMismatchError
from ....protocol.ids import short
from ....protocol.wire.manifest import Manifest, Opening, Route, Transition
from ....storage.checkpoint.base import BaseSource
from ....storage.chunk_store import ChunkStore
from ....storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    LoadInFullError,
    ProofFailedError,
    SlotGoneError,
    SlotsBusyError,
    StorageError,
)
from ....storage.files import Files
from ....storage.parallel import for_each
from ....storage.slots.change_log import MAX_STEPS, ChangeLog, Changes, budget_bytes
from ....storage.slots.manager import Slot, StreamSlots
from ....storage.slots.writer import SlotWriter
from ....storage.verify import BlockHash, ByteSource, block_checksum, block_digest, block_digests
from .patch_reader import chunk_openers, chunk_readers, read_digests, read_layout
from .signed_checksums import cheapest_hash, confirms
from .single_pass import SinglePass, window_bytes

AT_A_TIME: Final = 4
"""Up to this many chunks are applied in one thread, since starting more threads would cost more than the work."""


MAX_STANDBY_PATCHES: Final = 4
"""After a longer chain the standby slot is copied, because each patch costs a pass over the model, as a copy does."""

_MAX_OPEN_LOGS: Final = 64
"""A pass takes at most this many patches whose changes are logged, because each log holds a file descriptor."""

DECODED_PER_PATCH_BYTE: Final = 5
"""A change takes about 1.6 bytes in a patch with one band, and up to 8 in a change log or an undo journal."""

_CACHED_SHARE: Final = 0.25
"""A model of up to this share of the memory is assumed to stay in the page cache between two passes."""

_log: Final = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Started:
    attempt: bytes
    writer: SlotWriter
    hashing: bool
    applied: int = 0
    """Bitmap of ordinals."""


class EarlyBuild:
    """Applies the chunks of one incomplete patch. One call at a time."""

    def __init__(self, slots: StreamSlots, store: ChunkStore, threads: int) -> None:
        self._slots = slots
        self._store = store
        self._threads = threads
        self._started: _Started | None = None
        self._refused: bytes = b""
        self.hash_for: Callable[[Opening | Transition], BlockHash] = lambda _of: block_digest
        """Chooses the hash that will verify a patch's result."""
        self.hashes: Callable[[Slot | None], bool] = lambda _source: True
        """Says whether a version that is built from a slot, or from nothing, is hashed while it is written."""

    @property
    def attempt(self) -> bytes:
        """The publish ID of the patch being applied, or empty. May be read during another call."""
        started = self._started
        return started.attempt if started is not None else b""

    def lacks(self, attempt: bytes, here: int) -> int:
        """Return the chunks in the bitmap `here` that are not applied yet; none for a patch that failed to apply."""
        if attempt == self._refused:
            return 0
        return here & ~self._started.applied if self._started is not None and self._started.attempt == attempt else here

    def apply(self, of: Opening | Transition, source: Slot | None, new: Iterable[tuple[int, bytes]]) -> None:
        """Apply the `new` (ordinal, name) chunks of a patch that starts from `source`, beginning the build if needed.

        Raises SlotsBusyError if no slot is free now. On any other error (those of `StreamSlots.begin` and
        `SlotWriter.apply`, SealError, ChunkMissingError) the build is rolled back, and the patch is not tried again
        until it is complete.
        """
        if self.attempt != of.attempt:
            self.roll_back()
        try:
            self._started = self._started or self._begin(of, source)
            self._apply(self._started, of, list(new))
        except SlotsBusyError:
            raise
        except BaseException:
            self._refused = of.attempt
            self.roll_back()
            raise

    def take(self, patch: Transition) -> tuple[SlotWriter, int] | None:
        """Hand over the writer and the bitmap of applied chunks if `patch` was begun. Rolls back any other build."""
        started = self._started
        if started is None or started.attempt != patch.attempt:
            self.roll_back()
            return None
        self._started = None
        return started.writer, started.applied

    def roll_back(self) -> None:
        """Roll back the build in progress, if any."""
        started, self._started = self._started, None
        if started is not None:
            _log.info("rolling back a partly applied patch", attempt=short(started.attempt))
            started.writer.abort()

    def _begin(self, of: Opening | Transition, source: Slot | None) -> _Started:
        writer = self._slots.begin(read_layout(self._store, of), source)
        writer.hash_with(self.hash_for(of))
        return _Started(of.attempt, writer, self.hashes(source))

    def _apply(self, started: _Started, of: Opening | Transition, new: list[tuple[int, bytes]]) -> None:
        chunks, threads = chunk_openers(self._store, of, new), 1 if len(new) <= AT_A_TIME else self._threads
        for_each(
            lambda read: started.writer.apply(read(), hashing=started.hashing or started.writer.scanned),
            chunks,
            threads,
        )
        started.applied |= bits_of(ordinal for ordinal, _ in new)


class VersionBuilder:
    """Builds one stream's versions from the chunk store. One call at a time.

    Every byte is checked before a commit: against the signed checksums, or with BLAKE3 if the patch has none or
    `verify_first` is set. If the slots hash on read, a step that read only the elements it changes is committed
    unproven instead, except once in `hash_every_s`.
    """

    def __init__(self, slots: StreamSlots, store: ChunkStore, *, threads: int, verify_first: bool) -> None:
        self._slots = slots
        self._store = store
        self._threads = threads
        self._verify_first = verify_first
        self.early = EarlyBuild(slots, store, threads)
        self.early.hash_for = self._hash_for
        self.early.hashes = self._hashes
        self.window_bytes = window_bytes(threads)
        """A chain is applied to this much of a larger model at a time."""
        self.hash_every_s = math.inf
        """If the slots hash on read, each of them is also hashed before a commit once in this time."""
        self._hashed_s = time.monotonic()
        self._hashes_owed = 0
        self._step_hash: BlockHash = block_checksum
        self.applying: Transition | None = None
        """The patch that was applied last. After a BaseMismatchError, it is the one that failed."""

    def rebuild(
        self,
        route: Sequence[Transition],
        manifest: Manifest,
        base: BaseSource | None,
        rebuilt: Callable[[], object] = lambda: None,
        staged: Changes | None = None,
    ) -> Slot:
        """Build and commit the version that `route` leads to, from a slot, the local `base` or nothing.

        `staged` has the first patch already decoded. `rebuilt` is called when all its bytes are in the slot,
        before they are verified and committed.

        Raises BaseMismatchError or ProofFailedError if the bytes differ from the trainer's, and SlotsBusyError,
        ChunkMissingError, ChunkCorruptError or StorageError. Nothing is committed then.
        """
        hashing = self._hashes(self._slots.find(route[0].source)) or not all(patch.source for patch in route)
        hashing = hashing or any(self._slots.doubts.covering(patch.order) for patch in route)
        started = self.early.take(route[0])
        if started is None:
            started = self._slots.begin(read_layout(self._store, route[0]), self._source(route[0].source, base)), 0
        writer, applied = started
        if staged is not None and not applied and (staged.source.manifest, staged.target) == _ends(route[0]):
            self.applying = route[0]
            self._replay(staged.logs, writer)
            self._apply(route[1:], writer, 0, hashing=hashing)
        else:
            self._apply(route, writer, applied, hashing=hashing)
        try:
            rebuilt()
            if proven := hashing or writer.scanned:
                self._verify(writer, route[-1])
            slot = writer.commit(manifest.epoch, manifest.version, route[-1].target, manifest.label, proven=proven)
        except BaseException:
            writer.abort()
            raise
        self._hashes_owed = max(self._hashes_owed - proven, 0)
        return slot

    def _hashes(self, source: Slot | None) -> bool:
        """Whether a version that is built from `source` is hashed before its commit, whatever its patches hold."""
        if time.monotonic() - self._hashed_s >= self.hash_every_s:
            # A scrub cannot finish between two fast steps. Versions take the slots in turn, so this covers each.
            self._hashed_s, self._hashes_owed = time.monotonic(), self._slots.count
        is_deferred = self._slots.leases.hash_on_read and not self._slots.on_demand
        return not is_deferred or source is None or self._hashes_owed > 0

    def prove(self, slot: Slot, patch: Transition) -> bool:
        """Hash a version that was committed unproven, and return whether it is right. `patch` leads to it."""

        def matches(files: ByteSource) -> bool:
            return self._matches(patch, lambda hash_block: block_digests(files, self._threads, hash_block=hash_block))

        return self._slots.verifier.prove(slot, matches)

    def copy(self, base: BaseSource, manifest: Manifest) -> Slot:
        """Commit a copy of the local base, which is the version of `manifest`."""
        self.early.roll_back()
        writer = self._slots.begin(base.layout, base)
        try:
            return writer.commit(manifest.epoch, manifest.version, base.manifest, manifest.label, proven=False)
        except BaseException:
            writer.abort()
            raise

    def update_standby(self, route: Sequence[Transition], current: Slot) -> None:
        """Update the standby slot to the committed version: from the change log, by decoding, or by copying."""
        self.early.roll_back()
        writer = self._advanced(route)
        if writer is None:
            writer = self._slots.begin(current.layout, current)
        try:
            writer.commit_twin(current.epoch, current.version, current.manifest, current.label, proven=False)
        except BaseException:
            writer.abort()
            raise

    def _source(self, manifest: bytes, base: BaseSource | None) -> Slot | ByteSource | None:
        if not manifest:
            return None
        slot = self._slots.find(manifest)
        if slot is not None:
            return slot
        if base is not None and base.manifest == manifest:
            return base
        raise StorageError(f"version {short(manifest)}, the base of the patch chain, is no longer on this host")

    def _apply(
        self, route: Sequence[Transition], writer: SlotWriter, applied: int, *, hashing: bool = True
    ) -> SlotWriter:
        """Apply every chunk of a chain, except the chunks of its first patch in the bitmap `applied`."""
        if not self._is_logged(route):
            writer.recorder.discard()
        try:
            for patches in self._passes(route, is_begun=bool(applied)):
                if not applied:
                    writer.advance(read_layout(self._store, patches[0]))
                writer.hash_with(self._hash_for(patches[-1]))
                is_hashed = hashing and patches[-1] is route[-1]
                if len(patches) == 1:
                    self._apply_patch(patches[0], writer, applied, hashing=is_hashed)
                    writer.recorder.end_patch(patches[0])
                else:
                    folder = self._store.root.parent if writer.recorder.is_recording else None
                    single = SinglePass(writer, self._store, patches, self.window_bytes, self._threads)
                    single.run(partial(setattr, self, "applying"), folder, hashing=is_hashed)
                applied = 0
        except BaseException:
            writer.abort()
            raise
        return writer

    def _is_logged(self, route: Sequence[Transition]) -> bool:
        """Whether a chain's changes are logged. A host that rebuilds on demand does not try if they cannot fit."""
        if not self._slots.on_demand or len(route) <= MAX_STEPS:
            return True
        fits = DECODED_PER_PATCH_BYTE * sum(map(size_of, route)) <= budget_bytes(read_layout(self._store, route[-1]))
        return fits and len(route) <= _MAX_OPEN_LOGS

    def _passes(self, route: Sequence[Transition], *, is_begun: bool) -> list[list[Transition]]:
        """Group a chain's patches by pass over the files, if those are read from a disk and exceed one window."""
        if len(route) <= 1 or self._is_cached(route[-1]):  # planning the windows would only cost CPU time
            return [[patch] for patch in route]
        passes: list[list[Transition]] = []
        most = _MAX_OPEN_LOGS if self._is_logged(route) else len(route)
        for patch in route:
            last = passes[-1] if len(passes) > is_begun else []
            is_same = bool(last) and [p.layout.root for p in patch.parts] == [p.layout.root for p in last[0].parts]
            if is_same and len(last) < most and read_layout(self._store, patch).size > self.window_bytes:
                last.append(patch)
            else:
                passes.append([patch])
        return passes

    def _is_cached(self, patch: Transition) -> bool:
        """Whether the files stay in memory. A host that rebuilds on demand drops their pages."""
        if self._slots.on_demand:
            return False
        files = Files()
        is_small = read_layout(self._store, patch).size <= _CACHED_SHARE * files.memory_bytes()
        return is_small or files.is_in_memory(self._slots.directory)

    def _apply_patch(self, patch: Transition, writer: SlotWriter, applied: int, *, hashing: bool) -> None:
        self.applying = patch
        chunks = chunk_readers(self._store, patch, applied)
        for_each(lambda read: writer.apply(read(), hashing=hashing), chunks, self._threads)

    def _hash_for(self, of: Opening | Transition) -> BlockHash:
        return block_digest if self._verify_first else cheapest_hash(of, self._step_hash)

    def _verify(self, writer: SlotWriter, patch: Transition) -> None:
        """Check every byte against the signed checksums, or else against the signed BLAKE3 table."""
        if patch.kind is Route.STEP:
            self._step_hash = cheapest_hash(patch, self._step_hash)
        if not self._matches(patch, writer.hashes):
            writer.mismatched = True
            raise ProofFailedError(
                f"{patch.stream} version {patch.version} does not match its signed hashes after patching: not committed"
            )

    def _matches(self, patch: Transition, hashes: Callable[[BlockHash], bytes]) -> bool:
        if (cheapest := self._hash_for(patch)) is not block_digest and confirms(patch, hashes(cheapest)):
            return True
        return hashes(block_digest) == read_digests(self._store, patch)

    def _advanced(self, route: Sequence[Transition]) -> SlotWriter | None:
        """Apply a chain to the previous version's slot.

        Returns None if there is none, a copy is cheaper, or it fails.
        """
        behind = self._slots.find(route[0].source) if route[0].source else None
        if behind is None or len(route) > MAX_STANDBY_PATCHES:
            return None
        try:
            changes = self._slots.history.since(behind.version, route[-1].target)
            logs = changes.logs if changes and changes.source.manifest == behind.manifest else ()
            writer = self._slots.begin(logs[0].layout if logs else read_layout(self._store, route[0]), behind)
            writer.recorder.discard()
            return self._replay(logs, writer) if logs else self._apply(route, writer, 0, hashing=False)
        except BaseMismatchError as error:
            _log.warning("standby slot is damaged", stream=behind.stream, version=behind.version, reason=str(error))
            with suppress(SlotGoneError):  # the abort may have dropped it
                self._slots.withdraw(behind)
        except (ChunkMissingError, ChunkCorruptError, SlotGoneError, LoadInFullError) as error:
            _log.info("copying the standby slot", stream=behind.stream, reason=str(error))
        return None

    def _replay(self, logs: Sequence[ChangeLog], writer: SlotWriter) -> SlotWriter:
        def replay(log: ChangeLog, number: int) -> None:
            writer.replay(log.batch(number), logged=True)

        try:
            for log in logs:
                writer.advance(log.layout)
                writer.recorder.adopt(log)
                for_each(partial(replay, log), range(len(log)), self._threads)
                log.check()
        except BaseException:
            writer.abort()
            raise
        return writer


def _ends(patch: Transition) -> tuple[bytes, bytes]:
    return patch.source, patch.target
