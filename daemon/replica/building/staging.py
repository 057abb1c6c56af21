"""Decode the next step before it is applied, so that an engine gets its delta without a pass over the model.

Decoding only reads the current slot, and only the elements that change. Each record's old and new values are checked
against its signed checksums, so damage elsewhere in the slot cannot reach the result. That does not hold for records
with several bands, whose positions depend on every old value: such a patch is not staged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, TypeVar

import numpy as np
import structlog

from ....protocol.bitmap import bits_of
from ....protocol.codec.decode.batches import Batch, decode_chunk
from ....protocol.errors import BaseMismatchError, ProtocolError
from ....protocol.wire.layout import match_regions
from ....protocol.wire.manifest import Opening, Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import StorageError
from ....storage.parallel import for_each
from ....storage.patch.logged_delta import needs_slot
from ....storage.patch.renumbering import Renumbered
from ....storage.patch.spans import Numbers
from ....storage.patch.tensor_delta import tensor_regions
from ....storage.slots.change_log import ChangeLog, Changes, budget_bytes
from ....storage.slots.doubts import IN_WEIGHTS
from ....storage.slots.manager import Slot, StreamSlots
from .patch_reader import Chunk, chunk_openers, chunk_readers, read_layout

_log: Final = structlog.get_logger(__name__)

T = TypeVar("T")


class NotStagedError(StorageError):
    """A patch cannot be decoded into a log. The message continues a sentence about the patch."""


Decode = Callable[[memoryview], Iterable[Batch]]


class Decoding:
    """The log of one patch, which grows as chunks arrive. It is useless after a call has raised."""

    def __init__(self, attempt: bytes, log: ChangeLog, store: ChunkStore, threads: int) -> None:
        self.attempt = attempt
        self.log = log
        self.decoded = 0
        """Bitmap of ordinals."""
        self._store = store
        self._threads = threads

    def add(self, of: Opening | Transition, new: list[tuple[int, bytes]], decode: Decode) -> None:
        """Decode some (ordinal, name) chunks."""
        self._add(chunk_openers(self._store, of, new), decode)
        self.decoded |= bits_of(ordinal for ordinal, _ in new)

    def complete(self, patch: Transition, decode: Decode) -> ChangeLog:
        """Decode the remaining chunks, and return the finished log."""
        self._add(chunk_readers(self._store, patch, self.decoded), decode)
        self.log.finish()
        self.log.target = patch
        return self.log

    def _add(self, chunks: Iterable[Chunk], decode: Decode) -> None:
        def add(read: Chunk) -> None:
            for batch in decode(read()):
                if batch.scanned:
                    raise NotStagedError("has several bands")
                if not self.log.append(batch):
                    raise NotStagedError("has more changes than there is room to log")

        for_each(add, chunks, self._threads)


class Staging:
    """Decodes one patch at a time into a change log. Calls block, and run one at a time.

    Nothing here raises for a patch that cannot be staged: applying it reports what is wrong, if anything is.
    """

    def __init__(self, slots: StreamSlots, store: ChunkStore, folder: Path, threads: int) -> None:
        self.staged: Changes | None = None
        """The complete changes from the current version to one that is signed but not committed."""
        self._slots = slots
        self._store = store
        self._folder = folder
        self._threads = threads
        self._begun: Decoding | None = None
        self._partners: Numbers | None = None  # in the slot, if the patch leads to another layout
        self._refused = b""

    def accepts(self, attempt: bytes) -> bool:
        """Whether a patch has been neither found unsuitable nor staged before."""
        return attempt != self._refused

    def lacks(self, attempt: bytes, here: int) -> int:
        """Return the chunks in the bitmap `here` that are not decoded yet."""
        return here & ~self._begun.decoded if self._begun and self._begun.attempt == attempt else here

    def decode(self, of: Opening | Transition, source: Slot, new: list[tuple[int, bytes]]) -> None:
        """Decode the (ordinal, name) chunks of an incomplete patch that starts from `source`."""
        self._work(of, source, lambda begun, decode: begun.add(of, new, decode))

    def complete(self, patch: Transition, source: Slot) -> bool:
        """Decode the remaining chunks of a signed patch, and set `staged`. Returns False if that is not possible."""
        log = self._work(patch, source, lambda begun, decode: begun.complete(patch, decode))
        if log is None:
            return False
        self._begun, self._refused = None, patch.attempt  # a retry decodes it afresh
        self.staged = Changes(source, patch.target, (log,))
        return True

    def clear(self) -> None:
        """Forget what was decoded."""
        if self._begun is not None:
            self._begun.log.close()
        self._begun = self.staged = None

    def _work(self, of: Opening | Transition, source: Slot, work: Callable[[Decoding, Decode], T]) -> T | None:
        try:
            if self._begun is None or self._begun.attempt != of.attempt:
                self.clear()
                self._begun = Decoding(of.attempt, self._begin(of, source), self._store, self._threads)
            with self._slots.hold(source) as files:
                memory = files if self._partners is None else Renumbered(files, self._partners)
                return work(self._begun, lambda contents: decode_chunk(contents, memory))
        except (StorageError, ProtocolError, OSError) as error:
            _log.debug("patch not staged", stream=of.stream, version=of.version, reason=str(error))
            if isinstance(error, BaseMismatchError):  # the step may still succeed, in the standby slot
                self._slots.auditor.suspect(source, f"it does not fit the patch to version {of.version}", IN_WEIGHTS)
            self._refused = of.attempt
            self.clear()
            return None

    def _begin(self, of: Opening | Transition, source: Slot) -> ChangeLog:
        if self._slots.doubts.covering((of.epoch, of.version)):
            raise NotStagedError("leads to a version in doubt")
        if needs_slot(source.layout):
            raise NotStagedError("has packed tensors")
        layout = read_layout(self._store, of)
        tensor_regions(source.layout, layout)  # raises if there can be no delta
        self._partners = None if layout == source.layout else np.array(match_regions(source.layout, layout), np.int64)
        return ChangeLog(layout, self._folder, budget_bytes(layout))
