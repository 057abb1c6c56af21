"""Apply chunks to a slot in parallel, then commit or abort.

Each record is decoded once. While its block is in cache, the changes go to the slot, the undo journal and the
change log, and the block is hashed.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

from ...protocol.codec.changes import RecordChanges, decode_records
from ...protocol.codec.chunk import AppliedChunk
from ...protocol.codec.record import Segment
from ...protocol.dtypes import Kind
from ...protocol.errors import BaseMismatchError
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import Bytes, MappedFiles
from ..errors import StorageError
from ..files import Files, make_folders
from ..verify import BlockHash, block_checksum, block_digest, block_digests
from .change_log import ChangeRecorder
from .integrity import SlotTree
from .journal import Journal, Touched
from .relayout import Plan, plan, reshape
from .state import JOURNAL_NAME
from .table import Slot
from .undo import UndoLog
from .write_watch import WriteWatch

EXTENT_BYTES: Final = 16 * BLOCK_BYTES
"""The journal lists writes in units of this size, which an abort copies back from another slot."""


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


class SettledBlocks:
    """Counts what is written to each block of `layout`, numbered as in `Layout.blocks`. Thread-safe.

    Each byte is to be written once. A block that is written to again is never settled any more.
    """

    def __init__(self, layout: Layout) -> None:
        self._sizes = [file.size for file in layout.files]
        self._written: dict[int, int] = {}
        self._firsts: list[int] = []  # number of each file's first block
        first = 0
        for file in layout.files:
            self._firsts.append(first)
            first += -(-file.size // BLOCK_BYTES)
        self._digests: dict[int, bytes] = {}
        self._lock = threading.Lock()

    def written(self, file: int, offset: int, size: int) -> list[int]:
        """Note that a range of a file has been written. Returns the blocks that nothing is left to be written to."""
        settled = []
        with self._lock:
            for number, part in self._parts(file, offset, size):
                self._written[number] = self._written.get(number, 0) + part
                self._digests.pop(number, None)
                if self._written.get(number) == self.block(number)[2]:
                    settled.append(number)
        return settled

    def _parts(self, file: int, offset: int, size: int) -> Iterator[tuple[int, int]]:
        """(block, bytes of the range in it)."""
        end = offset + size
        while offset < end:
            index = offset // BLOCK_BYTES
            part = min(end, (index + 1) * BLOCK_BYTES) - offset
            yield self._firsts[file] + index, part
            offset += part

    def hashed(self, number: int, digest: bytes) -> None:
        """Keep what a settled block hashes to, unless it was written to meanwhile."""
        with self._lock:
            if self._written.get(number) == self.block(number)[2]:
                self._digests[number] = digest

    def block(self, number: int) -> tuple[int, int, int]:
        """(file, offset, size) of a block."""
        file = bisect_right(self._firsts, number) - 1
        offset = (number - self._firsts[file]) * BLOCK_BYTES
        return file, offset, min(BLOCK_BYTES, self._sizes[file] - offset)

    def digests(self) -> dict[int, bytes]:
        """BLAKE3 of the settled blocks that were hashed, by number."""
        with self._lock:
            return dict(self._digests)

    def unhashed_bytes(self) -> int:
        """Bytes of all other blocks."""
        return sum(self._sizes) - sum(self.block(number)[2] for number in self.digests())


class SlotWriter:
    """Writes one version. `StreamSlots.begin` creates it; `commit`, `commit_twin` or `abort` ends it.

    `apply`, `try_apply`, `replay` and `fill` may run in several threads for different ranges.
    """

    def __init__(self, slots: SlotOwner, mapped: MappedFiles, files: Files, threads: int, *, keep_old: bool) -> None:
        self.mapped = mapped
        self.keep_old = keep_old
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
        self._journaled: set[tuple[int, int]] = set()
        self._applying = 0
        self._ended = False
        self._broken: str | None = None

    @property
    def directory(self) -> Path:
        """Where the version is being built."""
        return self.mapped.directory

    @property
    def layout(self) -> Layout:
        """The layout of the version in the making."""
        return self.mapped.layout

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
                return False
            return True

    def replay(self, record: RecordChanges) -> None:
        """Apply a record that is already decoded, without checking the old values."""
        with self._working() as mapped:
            self._write(mapped, record)
            self._note(mapped, record, hashing=False)

    def fill(self, region: int, offset: int, data: Bytes) -> None:
        """Overwrite a range of a region with `data`."""
        self.recorder.discard()
        self.replay(RecordChanges(Kind.BYTES, (Segment(region, offset, len(data)),), None, None, data))

    def hash_with(self, hash_block: BlockHash) -> None:
        """Choose the hash that `apply` computes; `block_digest` by default. Not while a chunk is being applied."""
        if hash_block is not self._hash_block:
            self._hash_block, self._settled = hash_block, SettledBlocks(self.layout)

    def _apply(self, mapped: MappedFiles, contents: bytes | memoryview, *, hashing: bool = False) -> AppliedChunk:
        done = AppliedChunk()
        for record in decode_records(contents, self._resolve, write=not self.keep_old):
            if self.keep_old:
                self._write(mapped, record)
            self._note(mapped, record, hashing=hashing)
            done.elements += record.elements
            done.changed += record.changed
            done.raw_bytes += sum(segment.size for segment in record.segments)
            done.records += 1
        return done

    def _write(self, mapped: MappedFiles, record: RecordChanges) -> None:
        if self.keep_old:
            self.undo.save(record, mapped)
        record.apply(self._resolve)

    def _note(self, mapped: MappedFiles, record: RecordChanges, *, hashing: bool) -> None:
        """Log a record that has been written, and hash the blocks that it completes."""
        self.recorder.append(record)
        self._hashing |= hashing
        for segment in record.segments if self._hashing else ():
            for block in self._settled.written(*mapped.table.place(*segment), segment.size):
                if hashing:
                    file, offset, size = self._settled.block(block)
                    self._settled.hashed(block, self._hash_block(mapped.writable(file)[offset : offset + size]))

    def _resolve(self, region: int, offset: int, size: int) -> Bytes:
        """Return a range for writing, once the journal lists the extents that it lies in."""
        file, at = self.mapped.table.place(region, offset, size)
        data = self.mapped.writable(file)
        for start in () if self.keep_old else range(at - at % EXTENT_BYTES, at + size, EXTENT_BYTES):
            if (file, start) not in self._journaled:
                self.journal.append(
                    [Touched(self.layout.files[file].path, start, min(EXTENT_BYTES, len(data) - start))]
                )
                self._journaled.add((file, start))
        return data[at : at + size]

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """Bytes of a file as they are now: uint8, read-only, without a copy."""
        return self.mapped.view(file, offset, size)

    def region(self, number: int, offset: int, size: int) -> Bytes:
        """Bytes of a region as they are now: uint8, read-only, without a copy. Raises CodecError outside the layout."""
        return self.mapped.region(number, offset, size)

    def read(self, file: int, offset: int, size: int) -> Bytes:
        """The same as `view`; makes a building a `ByteSource`."""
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
            self.recorder.begin_patch(layout)
            self.watch.start(SlotTree(self._files, self.directory, layout).folders())

    def _relayout(self, change: Plan) -> None:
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
        return self._hashes(block_digest, threads)

    def checksums(self, threads: int | None = None) -> bytes:
        """XXH3-128 of each block, 16 bytes each, in the same order."""
        return self._hashes(block_checksum, threads)

    def _hashes(self, hash_block: BlockHash, threads: int | None) -> bytes:
        known = self._settled.digests() if hash_block is self._hash_block else {}
        return block_digests(self, threads or self._threads, known, hash_block)

    def unhashed_bytes(self) -> int:
        """What `digests` has to read."""
        return self._settled.unhashed_bytes()

    def commit(self, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool) -> Slot:
        """Make this the stream's current version: a rename.

        Raises NotNewerError, SlotsBusyError, NoSpaceError; then it may be tried again, or aborted.
        """
        with self._alone():
            slot = self._slots.commit_building(self, epoch, version, manifest, label, proven=proven)
            self._end()
            return slot

    def commit_twin(self, epoch: int, version: int, manifest: bytes, label: str, *, proven: bool) -> Slot:
        """Keep this as the hidden copy of a committed version, to be written next."""
        with self._alone():
            slot = self._slots.commit_twin(self, epoch, version, manifest, label, proven=proven)
            self._end()
            return slot

    def abort(self) -> None:
        """Give up: the directory is brought back to what it held before where a twin allows, or dropped.

        No effect after an end. Never fails for what the building went through; OSError of the device passes.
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

    def _end(self) -> None:
        self._ended = True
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
        except BaseException as error:
            self._broken = f"a chunk failed: {error}"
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
        if self._broken:
            raise StorageError(f"{self.directory} can only be aborted: {self._broken}")
