"""Track the chunks that one peer advertises, and those it recently failed to deliver."""

from __future__ import annotations

from typing import Final

from .patch_state import ChunkSet

DOUBT_S: Final = 10.0
"""How long a peer is not asked again for chunks that it offered but did not deliver."""

MAX_HAVES_BYTES: Final = 4 * 1024 * 1024
"""Memory for one peer's advertised bitmaps: enough for 8000 patches of 3000 chunks."""

MAX_PATCHES: Final = 4096
"""The most patches for which one peer's HAVEs are kept."""


class Availability:
    """One peer's advertised chunks, by publish ID."""

    def __init__(self) -> None:
        self._advertised: dict[bytes, ChunkSet] = {}  # oldest first
        self._advertised_bytes = 0
        self._deferred: dict[bytes, ChunkSet] = {}  # rejected as busy; skipped until the next `undefer`
        self._deferred_until_s: dict[tuple[bytes, int], float] = {}  # by (publish ID, ordinal): the earliest retry
        self._doubted: dict[bytes, ChunkSet] = {}  # offered but not delivered; skipped for DOUBT_S
        self._doubted_at_s = 0.0

    def remember(self, attempt: bytes, ranges: tuple[tuple[int, int], ...]) -> ChunkSet:
        """Add the ranges of a HAVE and return the new chunks. At the limits, the oldest patches are forgotten.

        Raises MessageError for ordinals that are out of range.
        """
        known = self._advertised.pop(attempt, None) or ChunkSet()
        data, meta, size = known.data, known.meta, known.size_bytes()
        known.add_ranges(ranges)
        self._advertised_bytes += known.size_bytes() - size
        self._advertised[attempt] = known
        while len(self._advertised) > 1 and (
            len(self._advertised) > MAX_PATCHES or self._advertised_bytes > MAX_HAVES_BYTES
        ):
            self._advertised_bytes -= self._advertised.pop(next(iter(self._advertised))).size_bytes()
        return ChunkSet(known.data & ~data, known.meta & ~meta)

    def forget(self, attempt: bytes) -> None:
        """Drop what the peer advertised of a patch that is gone."""
        if attempt in self._advertised:
            self._advertised_bytes -= self._advertised.pop(attempt).size_bytes()

    def advertised(self, attempt: bytes) -> ChunkSet | None:
        """Return all chunks of a patch that the peer has advertised, or None if it has sent no HAVE for it."""
        return self._advertised.get(attempt)

    def of(self, attempt: bytes) -> ChunkSet | None:
        """Return the advertised chunks of a patch, without those that the peer recently failed to deliver."""
        advertised = self._advertised.get(attempt)
        doubted = self._doubted.get(attempt) if self._doubted else None
        if advertised is None or doubted is None:
            return advertised
        return ChunkSet(advertised.data & ~doubted.data, advertised.meta & ~doubted.meta)

    def deferred(self, attempt: bytes) -> ChunkSet | None:
        """Return the chunks of a patch that the peer recently rejected as busy."""
        return self._deferred.get(attempt)

    def doubt(self, attempt: bytes, ordinal: int, now_s: float) -> None:
        """Ignore the peer's offer of a chunk that it failed to deliver, even if it advertises the chunk again."""
        if not self._doubted:
            self._doubted_at_s = now_s
        self._doubted.setdefault(attempt, ChunkSet()).add(ordinal)

    def retract(self, attempt: bytes, ordinal: int, now_s: float) -> bool:
        """Record that the peer reports a chunk missing. Returns whether it had advertised the chunk."""
        advertised = self._advertised.get(attempt)
        was_advertised = advertised is not None and ordinal in advertised
        if advertised is not None and was_advertised:
            self._advertised_bytes -= advertised.size_bytes()
            advertised.remove(ordinal)
            self._advertised_bytes += advertised.size_bytes()
        self.doubt(attempt, ordinal, now_s)
        return was_advertised

    def trust(self, attempt: bytes, ordinal: int) -> None:
        """Undo `doubt` for one chunk."""
        if attempt in self._doubted:
            self._doubted[attempt].remove(ordinal)

    def expire_doubts(self, now_s: float) -> None:
        """Clear all doubts once the oldest is DOUBT_S old."""
        if self._doubted and now_s - self._doubted_at_s > DOUBT_S:
            self._doubted.clear()

    def defer(self, attempt: bytes, ordinal: int, until_s: float = 0.0) -> None:
        """Skip a chunk at this peer until the first call of `undefer` at or after `until_s`."""
        self._deferred.setdefault(attempt, ChunkSet()).add(ordinal)
        self._deferred_until_s[attempt, ordinal] = until_s

    def undefer(self, now_s: float) -> None:
        """Make deferred chunks requestable again if their time has come."""
        if not self._deferred:
            return
        before, self._deferred, self._deferred_until_s = self._deferred_until_s, {}, {}
        for (attempt, ordinal), until_s in before.items():
            if now_s < until_s:
                self.defer(attempt, ordinal, until_s)
