"""Decode an incremental patch into a log while its chunks arrive, so that a reader's delta is ready sooner."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

import structlog

from .....protocol.bitmap import bits_of, iterate
from .....protocol.errors import ProtocolError
from .....protocol.swarm.patch_state import PatchState
from .....protocol.wire.manifest import Opening, Transition
from .....storage.chunk_store import ChunkStore
from .....storage.errors import StorageError
from .patch_reader import Chunk, chunk_openers, chunk_readers

_log: Final = structlog.get_logger(__name__)

L = TypeVar("L")

Arrived = list[tuple[int, bytes]]
"""The ordinal and name of some stored chunks."""


@dataclass(slots=True)
class _Begun(Generic[L]):
    attempt: bytes
    log: L
    decoded: int = 0
    """Bitmap of ordinals."""


class DecodeAhead(Generic[L]):
    """Holds the log of one patch at a time. One thread changes it at a time; any thread may read."""

    def __init__(self, store: ChunkStore) -> None:
        self._store = store
        self.begun: _Begun[L] | None = None
        self.ended = b""
        """The publish ID of the last patch that failed or was taken. It is not begun again."""

    def has_begun(self, attempt: bytes) -> bool:
        """Whether the log belongs to this patch."""
        return (begun := self.begun) is not None and begun.attempt == attempt

    def lacks(self, patch: PatchState) -> Arrived:
        """Return a patch's stored chunks that remain to be decoded. Call it on the event loop."""
        decoded = begun.decoded if (begun := self.begun) and begun.attempt == patch.attempt else 0
        lacking = 0 if patch.attempt == self.ended else patch.have.data & ~decoded
        return [(ordinal, patch.chunks[ordinal][0]) for ordinal in iterate(lacking)]

    def add(
        self,
        of: Opening | Transition,
        new: Arrived | None,
        begin: Callable[[Opening | Transition], L],
        decode: Callable[[L, Iterable[Chunk]], None],
    ) -> None:
        """Decode the `new` chunks, or for None the rest of a signed patch. `begin` returns an empty log. Blocks.

        A failure only discards the log. Any real error is reported when the patch is decoded again.
        """
        if of.attempt == self.ended:
            return
        try:
            if self.begun is None or self.begun.attempt != of.attempt:
                self.begun = None  # the new log may reuse its memory
                self.begun = _Begun(of.attempt, begin(of))
            if new is None:
                assert isinstance(of, Transition)
                decode(self.begun.log, chunk_readers(self._store, of, self.begun.decoded))
                self.begun.decoded = sum((1 << part.count) - 1 << part.first for part in of.parts)
            else:
                new = [each for each in new if not self.begun.decoded >> each[0] & 1]
                decode(self.begun.log, chunk_openers(self._store, of, new))
                self.begun.decoded |= bits_of(ordinal for ordinal, _ in new)
        except (StorageError, ProtocolError, OSError) as error:
            _log.debug("patch not staged", stream=of.stream, version=of.version, reason=str(error))
            self.take(of.attempt)
        except BaseException:
            self.take(of.attempt)  # the log may have chunks that `decoded` lacks, and would get them twice
            raise

    def take(self, attempt: bytes) -> L | None:
        """Stop decoding a patch, and hand over its log if it has one."""
        self.ended = attempt
        if self.begun is None or self.begun.attempt != attempt:
            return None
        log, self.begun = self.begun.log, None
        return log
