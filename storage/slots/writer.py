"""Apply chunks to a slot in parallel, then commit or abort.

Each chunk is decoded once, in batches. Their changes go to the undo journal, the slot and the change log, and a block
is hashed as soon as it is complete. Python works once for each batch, not for each record or block. A snapshot's chunk
needs neither old values nor a change log, so one kernel call does all of that.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode.batches import AppliedChunk, Batch, decode_chunk
from ...protocol.codec.format.record import MAGIC, VERSION
from ...protocol.codec.kernels.memory import address_of
from ...protocol.dtypes import BITS, Kind
from ...protocol.errors import BaseMismatchError
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import MAPPED_FILES, Bytes, MappedFiles
from ..errors import NoSpaceError, StorageError
from ..files import Files, make_folders
from ..memory_map import prefault
from ..parallel import for_each
from ..verify import BlockHash, block_checksum, block_digest, block_digests, hash_blocks
from . import direct
from .change_log import ChangeLog, ChangeRecorder
from .disk.integrity import SlotTree
from .disk.journal import WHOLE, Journal, Touched, read_journal
from .disk.page_cache import write_back
from .disk.relayout import RelayoutPlan, plan, reshape
from .disk.state import JOURNAL_NAME
from .disk.undo import UndoLog
from .doubts import IN_WEIGHTS, Damage
from .inventory import Slot
from .settled import MODES, NO_HASH, SettledBlocks
from .write_watch import WriteWatch

_PREFAULT_BYTES: Final = 256 << 10
_NO_TABLES: Final = MAGIC + bytes((VERSION, 0))  # the start of a chunk that has no sparse record

EXTENT_BYTES: Final = 16 * BLOCK_BYTES
"""The journal lists writes in units of this size, which an abort copies back from another slot."""

Log = Callable[[Batch], None]


class SlotOwner(Protocol):
    """What a writer needs from the slot manager that created it."""

    def move_building(self, building: SlotWriter, layout: Layout) -> None:
        """Continue an in-place update in a new directory with another layout."""

    def commit_building(
        self, building: SlotWriter, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool
    ) -> Slot:
        """Make the writer's directory the current version."""

    def commit_twin(
        self, building: SlotWriter, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool
    ) -> Slot:
        """Make the writer's directory the standby slot."""

    def abort_building(self, building: SlotWriter) -> None:
        """Roll the writer's directory back, or drop it."""


class SlotWriter:
    """Writes one version. `StreamSlots.begin` creates it; `commit`, `commit_twin` or `abort` ends it.

    `apply`, `try_apply`, `replay` and `fill` may run in several threads for different ranges.
    """

    def __init__(self, slots: SlotOwner, mapped: MappedFiles, files: Files, threads: int, *, keep_old: bool) -> None:
        self.mapped = mapped
        self.keep_old = keep_old
        self.scanned = False
        """Whether decoding found some positions by scanning the slot's old values. Only a hash can confirm those."""
        self.damage: Damage | None = None
        """The tensors and files in which the slot's old bytes, or the result, differed from what a patch expected."""
        self.on_mismatch: Callable[[Damage], object] = lambda _damage: None
        self.left: list[Touched] | None = None
        """The ranges that an abort must still restore after `revert`. None means every range in the journal."""
        self.durable = False
        """Whether the files are written back before the commit."""
        self.journal = Journal(mapped.directory / JOURNAL_NAME, files)
        self.undo = UndoLog(self.journal, mapped.layout, files)
        self.recorder = ChangeRecorder()
        self.watch = WriteWatch()
        self._slots = slots
        self._files = files
        self._threads = threads
        self._settled = SettledBlocks(mapped.layout)
        self._idle = threading.Condition()
        self._hash_block: BlockHash = block_digest
        self._hashing = False  # writes are counted only once there are hashes that they could invalidate
        self._cause: BaseException | None = None
        self._journaled: set[tuple[int, int]] = set()
        self._bases: dict[MappedFiles, NDArray[np.int64]] = {}  # as `direct.write_chunk` takes them
        self._mappings: list[Bytes] = []  # keeps those addresses valid
        self._decoders: list[direct.Decoder] = []
        self._applying = 0
        self._ended = False
        self._broken: str | None = None
        self._no_space = ""

    @property
    def directory(self) -> Path:
        """Where the version is being built."""
        return self.mapped.directory

    @property
    def layout(self) -> Layout:
        """The layout of the version that is being built."""
        return self.mapped.layout

    @property
    def hashed_bytes(self) -> int:
        """About how much is completely written and hashed. Any thread may read it at any time."""
        return round(self._settled.hashed_share * self.layout.size)

    @property
    def writes_directly(self) -> bool:
        """Whether whole ranges can be overwritten with no record of their old or new values."""
        return not (self.keep_old or self.recorder.is_recording or len(self.layout.files) > MAPPED_FILES)

    def apply(self, contents: bytes | memoryview, *, hashing: bool = False) -> AppliedChunk:
        """Apply a chunk in place. With `hashing`, hash each block as soon as it is complete and still in cache.

        Raises CodecError or BaseMismatchError for a chunk that does not fit, and NoSpaceError when the journal cannot
        grow. After any failure only `abort` is allowed.
        """
        with self._working() as mapped:
            return self._apply(mapped, contents, hashing=hashing)

    def try_apply(self, contents: bytes | memoryview) -> bool:
        """Like `apply`, but return False if the chunk was encoded against other bytes. `fill` can correct them."""
        with self._working() as mapped:
            try:
                self._apply(mapped, contents)
            except BaseMismatchError:
                self.recorder.discard()
                self.note_mismatch(IN_WEIGHTS)
                return False
            return True

    def note_mismatch(self, damage: Damage) -> None:
        """Record wrong bytes. Call it before they are corrected."""
        with self._idle:
            self.damage = damage.joined(self.damage)
            self.on_mismatch(damage)

    def replay(self, record: Batch, *, logged: bool = False, buffer: MappedFiles | None = None) -> None:
        """Apply changes that are already decoded, without checking the old values.

        Pass `logged` if they come from a log that the recorder has adopted, so that they are not recorded twice.
        With a `WriteBuffer`, they are journaled now and reach the files when the caller flushes it.
        """
        with self._working() as mapped:
            log = None if logged else self.recorder.append
            self._write(buffer or mapped, Batch.of(record), hashing=False, log=log)

    def replay_snapshot(self, contents: bytes | memoryview, regions: NDArray[np.int64], memory: MappedFiles) -> bool:
        """Write a snapshot's chunk to the files or a `WriteBuffer`, or return False if it must be decoded and replayed.

        `regions` has the file, offset and size of each of the snapshot's regions here, or a size of 0 if there is none.
        """
        with self._working():
            return self._write_directly(memory, contents, regions, hashing=False) is not None

    def fill(self, region: int, offset: int, data: Bytes) -> None:
        """Overwrite a range of a region with `data`."""
        self.recorder.discard()
        self.replay(Batch(Kind.BYTES, np.array([(region, offset, len(data))], np.int64), None, None, data))

    @contextmanager
    def overwriting(self, file: int, offset: int, size: int) -> Iterator[int]:
        """Journal a range of a file and yield its address, for the caller to write. This needs `writes_directly`.

        Raises SlotDamagedError if the file was lost meanwhile.
        """
        assert self.writes_directly
        with self._working() as mapped:
            ranges, data = np.array([(file, offset, size)], np.int64), mapped.view(file, offset, size)
            self._journal_extents(ranges)
            if self._hashing:
                self._settled.count(ranges)
            yield address_of(data)
            mapped.view(file, offset, size)

    def hash_with(self, hash_block: BlockHash) -> None:
        """Choose the hash that `apply` computes; `block_digest` by default. Not while a chunk is being applied."""
        if hash_block is not self._hash_block:
            self._hash_block, self._settled = hash_block, SettledBlocks(self.layout)

    def hash_finished(self, blocks: NDArray[np.int64]) -> None:
        """Hash the blocks with these numbers now, while they are in cache, because no further chunk writes to them."""
        with self._alone():
            self._hashing = True
            digests = hash_blocks(self, blocks, self._threads, self._hash_block)
            for number, digest in zip(blocks.tolist(), digests, strict=True):
                self._settled.finished(number, digest.tobytes())

    def _apply(self, mapped: MappedFiles, contents: bytes | memoryview, *, hashing: bool = False) -> AppliedChunk:
        if written := self._write_directly(mapped, contents, None, hashing=hashing):
            return written
        done = AppliedChunk()
        for batch in decode_chunk(contents, mapped):
            self._write(mapped, batch, hashing=hashing, log=self.recorder.append)
            done.add(batch.kind, batch.size_bytes * 8 // BITS[batch.kind], batch.new.size, batch.records)
        return done

    def _write_directly(
        self, mapped: MappedFiles, contents: bytes | memoryview, regions: NDArray[np.int64] | None, *, hashing: bool
    ) -> AppliedChunk | None:
        """Write a snapshot's chunk. Return None for any other, and for a malformed one, whose error `_apply` finds."""
        if contents[: len(_NO_TABLES)] != _NO_TABLES or not self.writes_directly:
            return None
        if regions is None:
            regions = mapped.layout.derived(direct.region_rows)
        if (bases := self._bases.get(mapped)) is None:
            bases = self._bases.setdefault(mapped, np.zeros(len(self._settled.blocks), np.int64))
        if hashing:
            self._hashing = True
        mode = MODES[self._hash_block] if hashing else NO_HASH if self._hashing else direct.UNCOUNTED
        data, settled = np.frombuffer(memoryview(contents).toreadonly(), np.uint8), self._settled
        try:
            decoder = self._decoders.pop()
        except IndexError:
            decoder = direct.Decoder.allocate()
        while True:
            result, elements, size, records = direct.write_chunk(
                data, regions, bases, settled.firsts, settled.blocks, settled.states, mode,
                decoder.scratch, decoder.expander.address,
            )  # fmt: skip
            if result < 0:
                break
            self._open_extent(mapped, result)
        if result == direct.DECLINED:
            return None
        self._decoders.append(decoder)
        return AppliedChunk(elements, elements, size, records)

    def _open_extent(self, mapped: MappedFiles, block: int) -> None:
        """Journal the extent that a block lies in, and let the kernel write to its blocks."""
        file, offset, _ = self._settled.block(block)
        self._journal_extents(self._settled.blocks[block : block + 1])
        self._mappings.append(data := mapped.writable(file))
        first, left = block - offset % EXTENT_BYTES // BLOCK_BYTES, data.size - offset + offset % EXTENT_BYTES
        self._bases[mapped][first : first - (-min(left, EXTENT_BYTES) // BLOCK_BYTES)] = address_of(data)

    def _write(self, mapped: MappedFiles, batch: Batch, *, hashing: bool, log: Log | None) -> None:
        """Journal, write and log a batch, and hash the blocks that it completes."""
        ranges = mapped.table.places(batch.segments)
        if self.keep_old:
            self.undo.save(batch, self.mapped)  # a buffer may be ahead of the files, but the earliest entry wins
        else:
            self._journal_extents(ranges)
        if batch.positions is None:
            _prefault(mapped, ranges)
        batch.write(mapped)
        if log is not None:
            log(batch)
        if batch.scanned:
            self.scanned = True
        if hashing:
            self._hashing = True
            addresses, _owner = mapped.file_addresses(ranges)
            self._settled.add(ranges, addresses, self._hash_block)
        elif self._hashing:
            self._settled.count(ranges)

    def _journal_extents(self, ranges: NDArray[np.int64]) -> None:
        """Append the extents that cover (file, offset, size) rows to the journal, each only once."""
        extents = {
            (file, start)
            for file, offset, size in ranges.tolist()
            for start in range(offset - offset % EXTENT_BYTES, offset + size, EXTENT_BYTES)
        }
        new, files = sorted(extents - self._journaled), self.layout.files
        self.journal.append([Touched(files[n].path, at, min(EXTENT_BYTES, files[n].size - at)) for n, at in new])
        self._journaled.update(new)

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """Bytes of a file as they are now: uint8, read-only, without a copy."""
        return self.mapped.view(file, offset, size)

    def region(self, number: int, offset: int, size: int) -> Bytes:
        """Bytes of a region as they are now: uint8, read-only, without a copy. Raises CodecError outside the layout."""
        return self.mapped.region(number, offset, size)

    def read(self, file: int, offset: int, size: int) -> Bytes:
        """The same as `view`, under the name that `ByteSource` requires."""
        return self.view(file, offset, size)

    def advance(self, layout: Layout) -> None:
        """Prepare for the next patch of a chain, which leads to `layout`.

        Only files whose regions differ are recreated. If those are most of the model, an in-place update is rolled
        back and continues in a new directory. Raises NoSpaceError.
        """
        with self._alone():
            if layout != self.layout:
                self._relayout(plan(self.layout, layout, same_bytes=True))
                self._journaled.clear()
            self._settled, self._hashing = SettledBlocks(layout), False
            self._bases, self._mappings = {}, []
            self.recorder.begin_patch(layout)
            self.watch.start(SlotTree(self._files, self.directory, layout).folders())

    def _relayout(self, change: RelayoutPlan) -> None:
        if self.keep_old and not change.is_minor:
            self._slots.move_building(self, change.new)
            return
        reshape(
            self._files,
            self.directory,
            change,
            self.mapped,
            self.journal,
            self._threads,
            overwrite_kept=False,
            replacing=self.undo.back_up if self.keep_old else None,
        )
        self.mapped = self.mapped.relaid(change.new, change.kept)

    def adopt(self, layout: Layout, directory: Path) -> None:
        """Move the files of `layout` from `directory` into this writer, which must have none yet."""
        with self._alone():
            for file in layout.files:
                make_folders(self._files, (self.directory / file.path).parent)
                self._files.rename(directory / file.path, self.directory / file.path)
            self.mapped = self.mapped.relaid(layout, ())
        self.advance(layout)

    def digests(self, threads: int | None = None) -> bytes:
        """BLAKE3 of each 4 MiB block, 32 bytes each, in the order of `Layout.blocks`."""
        return self.hashes(block_digest, threads)

    def checksums(self, threads: int | None = None) -> bytes:
        """XXH3-128 of each block, 16 bytes each, in the same order."""
        return self.hashes(block_checksum, threads)

    def hashes(self, hash_block: BlockHash, threads: int | None = None) -> bytes:
        """Return `hash_block` of each block, concatenated in the order of `Layout.blocks`."""
        known = self._settled.digests() if hash_block is self._hash_block else {}
        return block_digests(self, threads or self._threads, known, hash_block)

    def unhashed_bytes(self) -> int:
        """Return how many bytes `digests` still has to hash."""
        return self._settled.unhashed_bytes()

    def commit(self, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool) -> Slot:
        """Make this the stream's current version by renaming its directory.

        Raises NotNewerError, SlotsBusyError or NoSpaceError, after which the caller may retry or abort.
        """
        with self._alone():
            if self.durable:
                write_back(self._files, self.directory, self.layout)
            slot = self._slots.commit_building(self, epoch, version, manifest, label, proven=proven)
            self._end()
            return slot

    def commit_twin(self, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool) -> Slot:
        """Keep this as the standby slot: a hidden copy of a committed version, which takes the next patch."""
        with self._alone():
            slot = self._slots.commit_twin(self, epoch, version, manifest, label, proven=proven)
            self._end()
            return slot

    def revert(self) -> None:
        """Write back the logged old values of a partly applied patch, if there are any, before an `abort`.

        Copying whole extents instead would erase damage that a reader has loaded, before any hash has found it.
        """
        dense: list[Touched] = []

        def write_old(log: ChangeLog, number: int) -> None:
            batch = log.batch(number)
            if batch.old is None:
                places = self.mapped.table.places(batch.segments).tolist()
                dense.extend([Touched(self.layout.files[file].path, at, size) for file, at, size in places])
            else:
                Batch(batch.kind, batch.segments, batch.positions, None, batch.old).write(self.mapped)

        with suppress(StorageError, OSError), self._alone():
            self._broken = "it was reverted"
            if not self.keep_old and len(logs := self.recorder.finish()) == 1:
                for_each(partial(write_old, logs[0]), range(len(logs[0])), self._threads)
                logs[0].check()
                self.mapped.check()
                journaled = read_journal(self.directory / JOURNAL_NAME, self._files)
                self.left = dense + [each for each in journaled if each.size == WHOLE]

    def abort(self) -> None:
        """Roll the directory back from its undo journal or from an intact copy, or drop it if neither exists.

        Does nothing after a commit or an abort. It also works after a failed chunk, but may raise OSError.
        """
        with self._idle:
            if self._ended:
                return
            self._broken = "it was aborted"
            self._idle.wait_for(lambda: self._applying == 0)
            self._ended = True
            self.journal.close()
            self.recorder.finish()
            self._slots.abort_building(self)
            self._end()

    @contextmanager
    def abort_on_error(self) -> Iterator[SlotWriter]:
        """Yield this writer, and abort it if the block raises."""
        try:
            yield self
        except BaseException:
            self.abort()
            raise

    def _end(self) -> None:
        self._ended = True
        self._bases, self._mappings, self._decoders, self._cause = {}, [], [], None
        self.journal.close()
        self.recorder.finish()
        with suppress(OSError):  # the next overflow replaces the file
            self.undo.close()

    @contextmanager
    def _working(self) -> Iterator[MappedFiles]:
        with self._idle:
            self._check()
            self._applying += 1
            mapped = self.mapped
        try:
            yield mapped
        except GeneratorExit:  # its consumer has failed, and other threads must not report that in other words
            raise
        except BaseException as error:
            self._cause, self._broken = error, f"a chunk failed: {error}"
            if isinstance(error, NoSpaceError):
                self._no_space = str(error)
            if isinstance(error, BaseMismatchError):
                self.note_mismatch(IN_WEIGHTS)
            raise
        finally:
            with self._idle:
                self._applying -= 1
                self._idle.notify_all()

    @contextmanager
    def _alone(self) -> Iterator[None]:
        with self._idle:
            self._idle.wait_for(lambda: self._applying == 0)
            self._check()
            yield

    def _check(self) -> None:
        if self._ended:
            raise StorageError(f"{self.directory} is not being built any more")
        if self._no_space:  # the caller gets the error of any one thread, and may be able to make room
            raise NoSpaceError(f"{self.directory} can only be aborted: {self._no_space}")
        if self._broken:
            raise StorageError(f"{self.directory} can only be aborted: {self._broken}") from self._cause


def _prefault(mapped: MappedFiles, ranges: NDArray[np.int64]) -> None:
    """Map the pages of the large (file, offset, size) rows, which a snapshot is the first to write."""
    for file, offset, size in ranges.tolist():
        if size >= _PREFAULT_BYTES:
            data = mapped.writable(file)
            prefault(address_of(data) + offset, size)
