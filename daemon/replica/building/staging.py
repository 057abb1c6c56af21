"""Decode the next step before it is applied, so that an engine gets its delta without a pass over the model.

Decoding only reads the current slot, and only the elements that change. Each record's old and new values are checked
against its signed checksums, so damage elsewhere in the slot cannot reach the result. That does not hold for records
with several bands, whose positions depend on every old value: such a patch is not staged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from ....protocol.bitmap import bits_of
from ....protocol.codec.decode.batches import decode_chunk
from ....protocol.errors import BaseMismatchError, ProtocolError
from ....protocol.wire.manifest import Opening, Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import StorageError
from ....storage.parallel import for_each
from ....storage.patch.logged_delta import needs_slot
from ....storage.slots.change_log import ChangeLog, Changes, budget_bytes
from ....storage.slots.manager import Slot, StreamSlots
from .patch_reader import Chunk, chunk_openers, chunk_readers, read_layout

_log: Final = structlog.get_logger(__name__)


class _NotStagedError(StorageError):
    """The patch has to be applied and verified before a delta can be made from it."""


@dataclass(slots=True)
class _Begun:
    attempt: bytes
    log: ChangeLog
    decoded: int = 0
    """Bitmap of ordinals."""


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
        self._begun: _Begun | None = None
        self._refused = b""

    def accepts(self, attempt: bytes) -> bool:
        """Whether a patch has been neither found unsuitable nor staged before."""
        return attempt != self._refused

    def lacks(self, attempt: bytes, here: int) -> int:
        """Return the chunks in the bitmap `here` that are not decoded yet."""
        return here & ~self._begun.decoded if self._begun and self._begun.attempt == attempt else here

    def decode(self, of: Opening | Transition, source: Slot, new: list[tuple[int, bytes]]) -> None:
        """Decode the (ordinal, name) chunks of an incomplete patch that starts from `source`."""
        if self._add(of, source, lambda _: chunk_openers(self._store, of, new)) and self._begun:
            self._begun.decoded |= bits_of(ordinal for ordinal, _ in new)

    def complete(self, patch: Transition, source: Slot) -> bool:
        """Decode the remaining chunks of a signed patch, and set `staged`. Returns False if that is not possible."""
        if not self._add(patch, source, lambda done: chunk_readers(self._store, patch, done)) or not self._begun:
            return False
        log, self._begun, self._refused = self._begun.log, None, patch.attempt  # a retry decodes it afresh
        try:
            log.finish()
        except OSError:
            return False
        log.target = patch
        self.staged = Changes(source, patch.target, (log,))
        return True

    def clear(self) -> None:
        """Forget what was decoded."""
        if self._begun is not None:
            self._begun.log.close()
        self._begun = self.staged = None

    def _add(self, of: Opening | Transition, source: Slot, chunks: Callable[[int], Iterable[Chunk]]) -> bool:
        try:
            if self._begun is None or self._begun.attempt != of.attempt:
                self.clear()
                self._begun = _Begun(of.attempt, self._begin(of, source))
            log = self._begun.log
            with self._slots.hold(source) as files:

                def decode(read: Chunk) -> None:
                    for batch in decode_chunk(read(), files):
                        if batch.scanned or not log.append(batch):
                            raise _NotStagedError("it has several bands" if batch.scanned else "its log is too large")

                for_each(decode, chunks(self._begun.decoded), self._threads)
        except (StorageError, ProtocolError, OSError) as error:
            _log.debug("patch not staged", stream=of.stream, version=of.version, reason=str(error))
            if isinstance(error, BaseMismatchError):  # the step may still succeed, in the standby slot
                self._slots.auditor.suspect(source, f"it does not fit the patch to version {of.version}")
            self._refused = of.attempt
            self.clear()
            return False
        return True

    def _begin(self, of: Opening | Transition, source: Slot) -> ChangeLog:
        if self._slots.doubts.covering((of.epoch, of.version)):
            raise _NotStagedError("its version is in doubt")
        if read_layout(self._store, of) != source.layout or needs_slot(source.layout):
            raise _NotStagedError("it changes the layout, or has packed tensors")
        return ChangeLog(source.layout, self._folder, budget_bytes(source.layout))
