"""Map chunk names to their positions in patches."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from ..wire.messages import META_ORDINAL
from .patch_state import PatchState

_ORDINAL_BITS: Final = 32


class ChunkMap:
    """A multimap from a chunk's name to (patch, chunk index).

    A terabyte model has hundreds of thousands of chunks, nearly all in exactly one patch. Each position is packed into
    an integer, which the garbage collector does not have to visit.
    """

    def __init__(self) -> None:
        self._first: dict[bytes, int] = {}
        self._more: dict[bytes, OrderedDict[int, None]] = {}  # further positions: patches share unchanged metadata
        self._numbers: dict[bytes, int] = {}  # by publish ID
        self._patches: dict[int, PatchState] = {}
        self._count = 0

    def __contains__(self, name: bytes) -> bool:
        return name in self._first

    def __len__(self) -> int:
        return len(self._first)

    def get(self, name: bytes) -> list[tuple[PatchState, int]]:
        """Return all positions of a chunk."""
        first = self._first.get(name)
        if first is None:
            return []
        codes = (first, *self._more.get(name, ()))
        return [(self._patches[code >> _ORDINAL_BITS], code & (1 << _ORDINAL_BITS) - 1) for code in codes]

    def add(self, patch: PatchState, ordinal: int, name: bytes) -> None:
        """Record one position."""
        number = self._numbers.get(patch.attempt)
        if number is None:
            self._count += 1
            number = self._numbers[patch.attempt] = self._count
            self._patches[number] = patch
        code = number << _ORDINAL_BITS | ordinal
        if self._first.setdefault(name, code) != code:
            self._more.setdefault(name, OrderedDict())[code] = None

    def remove(self, patch: PatchState, entries: Iterable[tuple[int, tuple[bytes, int]]]) -> None:
        """Remove positions of a patch, given as (chunk index, (name, size))."""
        base = self._numbers.get(patch.attempt, 0) << _ORDINAL_BITS
        for ordinal, (name, _) in entries:
            code = base | ordinal
            if more := self._more.get(name):
                if self._first[name] == code:
                    self._first[name] = code = next(iter(more))
                more.pop(code, None)
                if not more:
                    del self._more[name]
            elif self._first.get(name) == code:
                del self._first[name]

    def forget(self, patch: PatchState) -> None:
        """Remove all positions of a patch."""
        self.remove(patch, patch.chunks.items())
        self.remove(patch, enumerate(patch.meta, META_ORDINAL))
        self._patches.pop(self._numbers.pop(patch.attempt, 0), None)
