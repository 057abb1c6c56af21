"""Build versions by applying patch chains to a stream's slots. All calls block.

Every build is a source, then any patches that are already decoded, then a chain. `VersionBuilder._build` writes it:

| Build | Source | Change logs | Chain |
|---|---|---|---|
| A new version | A slot, a local base or nothing | | Any |
| A staged patch | A slot | The patch's | |
| The rest of an `EarlyBuild` | Its writer | | Without the chunks that it has applied |
| The standby slot | The previous version's slot | The commit's, if they were kept | Otherwise, the commit's |
| A copy | A slot or a local base | | |

A build that fails or is abandoned is rolled back.

Locking: callers hold the replica's build lock, and call from one thread at a time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

import structlog

from .....protocol.bitmap import bits_of
from .....protocol.chain.snapshot_policy import size_of
from .....protocol.errors import BaseMismatchError
from .....protocol.ids import short
from .....protocol.wire.layout import Layout
from .....protocol.wire.manifest import Manifest, Opening, Route, Transition
from .....storage.activity import Activity
from .....storage.checkpoint.base import BaseSource
from .....storage.chunk_store import ChunkStore
from .....storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    LoadInFullError,
    SlotGoneError,
    SlotsBusyError,
    StorageError,
)
from .....storage.files import Files
from .....storage.parallel import for_each
from .....storage.patch.renumbering import Lineage
from .....storage.slots.change_log import MAX_STEPS, ChangeLog, Changes, budget_bytes
from .....storage.slots.disk.relayout import plan
from .....storage.slots.doubts import ANYWHERE, IN_WEIGHTS, Damage
from .....storage.slots.manager import Slot, StreamSlots
from .....storage.slots.write_buffer import BufferBudget
from .....storage.slots.writer import SlotWriter
from .....storage.verify import BlockHash, ByteSource, block_checksum, block_digest, block_digests
from .fault_check import WrongBytesError, find_damage
from .patch_reader import chunk_openers, chunk_readers, read_digests, read_layout
from .signed_checksums import cheapest_hash, confirms
from .single_pass import Pass, SinglePass, wanted_buffer_bytes, window_bytes

AT_A_TIME: Final = 4
"""Up to this many chunks are applied in one thread, since starting more threads would cost more than the work."""


MAX_STANDBY_PATCHES: Final = 4
"""After a longer chain the standby slot is copied, because each patch costs a pass over the model, as a copy does."""

_MAX_OPEN_LOGS: Final = 64
"""A pass takes at most this many patches whose changes are logged, because each log holds a file descriptor."""

DECODED_PER_PATCH_BYTE: Final = 5
"""A change takes about 1.6 bytes in a patch with one band, and up to 8 in a change log or an undo journal."""

_MIN_DROPPED_BYTES: Final = 256 << 20
"""A pass may buffer this many bytes of the headers and side files that it replaces, or its logs' budget if larger."""

_JOURNAL_SHARE: Final = 0.5
"""A second copy is preferred to an undo journal of more than this share of the model."""

_CACHED_SHARE: Final = 0.25
"""A model of up to this share of the memory is assumed to stay in the page cache between two passes."""

_CACHED_PATCHES: Final = 4
"""Such a model is assumed to take this many patches before the kernel writes it back."""

_log: Final = structlog.get_logger(__name__)


class _Started(NamedTuple):
    attempt: bytes
    writer: SlotWriter
    hashing: bool
    applied: int = 0
    """Bitmap of ordinals."""


class EarlyBuild:
    """Begins the build of an incomplete patch, with the chunks that have arrived. One call at a time.

    `hash_for` chooses the hash that will verify a patch's result. `hashes` says whether a version that is built from a
    slot, or from nothing, is hashed while it is written.
    """

    def __init__(
        self,
        slots: StreamSlots,
        store: ChunkStore,
        threads: int,
        hash_for: Callable[[Opening | Transition], BlockHash] = lambda _of: block_digest,
        hashes: Callable[[Slot | None], bool] = lambda _source: True,
    ) -> None:
        self._slots = slots
        self._store = store
        self._threads = threads
        self._started: _Started | None = None
        self._refused: bytes = b""
        self.hash_for = hash_for
        self._hashes = hashes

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
            if self._started is None:
                writer = self._slots.begin(read_layout(self._store, of), source)
                self._started = _Started(of.attempt, writer, self._hashes(source))
                writer.hash_with(self.hash_for(of))
            _, writer, hashing, applied = self._started
            new = list(new)
            chunks, threads = chunk_openers(self._store, of, new), 1 if len(new) <= AT_A_TIME else self._threads
            for_each(lambda read: writer.apply(read(), hashing=hashing or writer.scanned), chunks, threads)
            self._started = self._started._replace(applied=applied | bits_of(ordinal for ordinal, _ in new))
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
            started.writer.revert()
            started.writer.abort()


class VersionBuilder:
    """Builds one stream's versions from the chunk store. One call at a time.

    Every byte is checked before a commit: against the signed checksums, or with BLAKE3 if the patch has none or
    `verify_first` is set. If the slots hash on read, a patch that read only the elements it changes is committed
    unverified instead, except once in `hash_every_s`.
    """

    def __init__(self, slots: StreamSlots, store: ChunkStore, *, threads: int, verify_first: bool) -> None:
        self._slots = slots
        self._store = store
        self._threads = threads
        self._verify_first = verify_first
        self.early = EarlyBuild(slots, store, threads, self._hash_for, self._hashes)
        self.activity = Activity()
        """Shows whether the stream's builds and checks still run. A daemon also counts the stream's other jobs."""
        self.window_bytes = window_bytes(threads)
        """A chain is applied to this much of a larger model at a time."""
        self.buffers = BufferBudget()
        """A daemon gives all of its builders the same one."""
        self.hash_every_s = math.inf
        """If the slots hash on read, each of them is also hashed before a commit once in this time."""
        self._hashed_s = time.monotonic()
        self._hashes_owed = 0
        self._step_hash: BlockHash = block_checksum
        self._suspect = b""  # the last patch that gave wrong bytes. Only a walk finds the guilty one in its chain.
        self.applying: Transition | None = None
        """The patch that was decoded last, or that raised BaseMismatchError. Kept for programs of earlier releases."""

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

        Raises WrongBytesError if the bytes differ from the trainer's, and SlotsBusyError,
        ChunkMissingError, ChunkCorruptError or StorageError. Nothing is committed then.
        """
        hashing = self._hashes(self._slots.find(route[0].source)) or not all(patch.source for patch in route)
        hashing = hashing or any(self._slots.doubts.covering(patch.order) for patch in route)
        source, applied = self.early.take(route[0]) or (self._source(route[0].source, base), 0)
        logs: Sequence[ChangeLog] = ()
        if staged and not applied and (staged.source.manifest, staged.target) == (route[0].source, route[0].target):
            logs = staged.logs
        try:
            with self._build(route[len(logs) :], source, logs, applied, hashing=hashing).abort_on_error() as writer:
                rebuilt()
                if proven := hashing or writer.scanned:
                    self._verify(writer, route[-1])
                slot = writer.commit(manifest.epoch, manifest.version, route[-1].target, manifest.label, proven=proven)
        except WrongBytesError as error:
            self._suspect = error.patch.attempt
            raise
        self._hashes_owed = max(self._hashes_owed - proven, 0)
        return slot

    def _hashes(self, source: Slot | None) -> bool:
        """Whether a version that is built from `source` is hashed before its commit, whatever its patches hold."""
        if time.monotonic() - self._hashed_s >= self.hash_every_s:
            # A scrub cannot finish between two fast steps. Versions take the slots in turn, so this covers each.
            self._hashed_s, self._hashes_owed = time.monotonic(), self._slots.count
        is_deferred = self._slots.leases.hash_on_read and not self._slots.lags
        return not is_deferred or source is None or self._hashes_owed > 0

    def prove(self, slot: Slot, patch: Transition) -> bool:
        """Hash a version that was committed unverified, and return whether it is right. `patch` leads to it."""

        def matches(files: ByteSource) -> bool:
            return self._matches(patch, lambda hash_block: block_digests(files, self._threads, hash_block=hash_block))

        return self.activity.run(lambda: self._slots.verifier.prove(slot, matches))  # it runs for a reader's request

    def damage_in(self, slot: Slot, patch: Transition | None, bad: Sequence[int] = ()) -> Damage:
        """Return where a slot differs from its version. It may run beside any other call. Raises SlotGoneError."""
        with self._slots.hold(slot) as files:
            return find_damage(self._store, patch, files, self._threads, bad) if patch else ANYWHERE

    def copy(self, base: BaseSource, manifest: Manifest) -> Slot:
        """Commit a copy of the local base, which is the version of `manifest`."""
        self.early.roll_back()
        with self._build((), base).abort_on_error() as writer:
            return writer.commit(manifest.epoch, manifest.version, base.manifest, manifest.label, proven=False)

    def update_standby(self, route: Sequence[Transition], current: Slot) -> None:
        """Update the standby slot to the committed version: from the change log, by decoding, or by copying."""
        self.early.roll_back()
        with (self._advanced(route) or self._build((), current)).abort_on_error() as writer:
            writer.commit_twin(current.epoch, current.version, current.manifest, current.label, proven=False)

    def _source(self, manifest: bytes, base: BaseSource | None) -> Slot | ByteSource | None:
        if not manifest:
            return None
        slot = self._slots.find(manifest)
        if slot is not None:
            return slot
        if base is not None and base.manifest == manifest:
            return base
        raise StorageError(f"version {short(manifest)}, the base of the patch chain, is no longer on this host")

    def _build(
        self,
        route: Sequence[Transition],
        source: SlotWriter | Slot | ByteSource | None,
        logs: Sequence[ChangeLog] = (),
        applied: int = 0,
        *,
        hashing: bool = False,
    ) -> SlotWriter:
        """Return an uncommitted writer that holds `source` with `logs` and then `route` applied.

        A writer as the `source` is continued. It has the chunks of the first patch that are in the bitmap `applied`.
        """
        with ExitStack() as stack:
            writer = stack.enter_context(source.abort_on_error()) if isinstance(source, SlotWriter) else None
            layout = logs[-1].layout if logs else source.layout if source else Layout(())
            passes, origin = self._passes(route, layout, is_begun=bool(applied)), None
            if writer is None:
                if passes and not logs:
                    layout, origin = self._first_files(route, passes[0], source, stack)
                writer = self._slots.begin(layout, source, blank=origin is not None)
                stack.enter_context(writer.abort_on_error())
            if not self._is_logged(route):
                writer.recorder.discard()
            for log in logs:
                self._replay(log, writer)
            for each in passes:
                self._apply(each, writer, applied, origin, hashing=hashing and each is passes[-1])
                applied, origin = 0, None
        return writer

    def _first_files(
        self, route: Sequence[Transition], first: Pass, source: Slot | ByteSource | None, held: ExitStack
    ) -> tuple[Layout, ByteSource | None]:
        """Return the layout in which a chain's files begin and, if they begin blank, the bytes to fill them from."""
        layout = read_layout(self._store, first.patches[-1])
        if source is None or not first.is_traced or (len(first.patches) == 1 and isinstance(source, Slot)):
            return layout, None
        if not self._is_rewritten(route, source, layout):
            return source.layout, None
        return layout, held.enter_context(self._slots.hold(source)) if isinstance(source, Slot) else source

    def _is_rewritten(self, route: Sequence[Transition], source: Slot | ByteSource, layout: Layout) -> bool:
        """Whether a chain's first pass, which leads to `layout`, writes new files from `source` instead of in place.

        New files need no undo journal, and the old ones stay readable. A long pending chain gets them if they fit.
        A local base has to be copied anyway.
        """
        if not isinstance(source, Slot) or not plan(source.layout, layout, same_bytes=True).is_minor:
            return True
        is_long = DECODED_PER_PATCH_BYTE * sum(map(size_of, route)) > _JOURNAL_SHARE * layout.size
        return is_long and not self._is_logged(route) and self._slots.has_room_for(layout)

    def _replay(self, log: ChangeLog, writer: SlotWriter) -> None:
        writer.advance(log.layout)
        writer.recorder.adopt(log)
        for_each(lambda number: writer.replay(log.batch(number), logged=True), range(len(log)), self._threads)
        log.check()

    def _apply(
        self, chain: Pass, writer: SlotWriter, applied: int, origin: ByteSource | None, *, hashing: bool
    ) -> None:
        """Make one pass over the files. A lone patch to files that hold its source needs no windows."""
        self.applying = last = chain.patches[-1]
        writer.hash_with(self._hash_for(last))
        if len(chain.patches) > 1 or origin is not None:
            wanted_bytes = wanted_buffer_bytes(self.window_bytes, chain.lineage.layouts[-1])
            with self.buffers.borrow(0 if Files().is_in_memory(writer.directory) else wanted_bytes) as buffer_bytes:
                single = SinglePass(writer, self._store, chain, self.window_bytes, self._threads, origin, buffer_bytes)
                try:
                    single.run(hashing=hashing, must_walk=any(each.attempt == self._suspect for each in chain.patches))
                except WrongBytesError as error:
                    self.applying = error.patch
                    raise
            return
        if not applied:
            writer.advance(read_layout(self._store, last))
        try:
            chunks = chunk_readers(self._store, last, applied)
            for_each(lambda read: writer.apply(read(), hashing=hashing), chunks, self._threads)
        except BaseMismatchError as error:
            raise WrongBytesError(str(error), last) from None
        writer.recorder.end_patch(last)

    def _is_logged(self, route: Sequence[Transition]) -> bool:
        """Whether a chain's changes are logged. A host that rebuilds on demand does not try if they cannot fit."""
        if not self._slots.lags or len(route) <= MAX_STEPS:
            return True
        fits = DECODED_PER_PATCH_BYTE * sum(map(size_of, route)) <= budget_bytes(read_layout(self._store, route[-1]))
        return fits and len(route) <= _MAX_OPEN_LOGS

    def _passes(self, route: Sequence[Transition], start: Layout, *, is_begun: bool) -> list[Pass]:
        """Group the patches of a chain from the layout `start` by pass over the files."""
        layouts = [read_layout(self._store, patch) for patch in route]
        most = _MAX_OPEN_LOGS if self._is_logged(route) else len(route)
        is_step = len(route) == 1 and not self._is_join(route)
        if not route or is_step or (layouts.count(layouts[0]) == len(route) and self._is_cached(route)):
            most = 1  # planning the windows would only cost CPU time
        passes: list[Pass] = []
        is_open = False
        for patch, before, layout in zip(route, [start, *layouts], layouts, strict=False):
            spare_bytes = max(budget_bytes(layout), _MIN_DROPPED_BYTES)
            if is_open and len(passes[-1].patches) < most and passes[-1].lineage.add(layout, spare_bytes):
                passes[-1].patches.append(patch)
            else:
                passes.append(Pass([patch], Lineage(before)))
                is_open = most > 1 and len(passes) > is_begun and passes[-1].lineage.add(layout, spare_bytes)
        return passes

    def _is_join(self, route: Sequence[Transition]) -> bool:
        """Whether a chain begins with a snapshot, or gives this host its first files."""
        return not route[0].source or not (self._slots.slots() or self._slots.is_updating_in_place)

    def _is_cached(self, route: Sequence[Transition]) -> bool:
        """Whether the files stay in memory during a chain. A host that rebuilds on demand drops their pages."""
        if self._slots.lags:
            return False
        files = Files()
        is_small = read_layout(self._store, route[-1]).size <= _CACHED_SHARE * files.memory_bytes()
        is_brief = len(route) <= _CACHED_PATCHES and not self._is_join(route)
        return (is_small and is_brief) or files.is_in_memory(self._slots.directory)

    def _hash_for(self, of: Opening | Transition) -> BlockHash:
        return block_digest if self._verify_first else cheapest_hash(of, self._step_hash)

    def _verify(self, writer: SlotWriter, patch: Transition) -> None:
        """Check every byte against the signed checksums, or else against the signed BLAKE3 table."""
        if patch.kind is Route.STEP:
            self._step_hash = cheapest_hash(patch, self._step_hash)
        if not self._matches(patch, writer.hashes):
            damage = find_damage(self._store, patch, writer.mapped, self._threads)
            writer.note_mismatch(damage)
            problem = "does not match its signed hashes after patching: not committed"
            raise WrongBytesError(f"{patch.stream} version {patch.version} {problem}", patch, damage)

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
            return self._build(() if logs else route, writer, logs)
        except BaseMismatchError as error:
            _log.warning("standby slot is damaged", stream=behind.stream, version=behind.version, reason=str(error))
            with suppress(SlotGoneError):  # the abort may have dropped it
                self._slots.withdraw(behind, IN_WEIGHTS)
        except (ChunkMissingError, ChunkCorruptError, SlotGoneError, LoadInFullError) as error:
            _log.info("copying the standby slot", stream=behind.stream, reason=str(error))
        return None
