"""Keep parsed chunks between the calls of a `Replay`. One chunk can span gigabytes of a model, and so many windows."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final

from .window import PlacedChunk

_RECENT_CALLS: Final = 16
"""A chunk is evicted only after this many calls have ended without using it. A few calls may run at once."""


class ChunkCache:
    """Holds at most `limit_bytes` of chunks. Thread-safe.

    Every call passes over the chunks of all hops. If those do not fit, the ones that are here stay, since replacing the
    least recently used would drop each just before it is needed.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._room_bytes = limit_bytes
        self._chunks: OrderedDict[Hashable, tuple[PlacedChunk, int]] = OrderedDict()  # with the call it stays until
        self._calls = 0
        self._lock = threading.Lock()
        self._loading = dict[Hashable, threading.Lock]()

    def end_call(self) -> None:
        """Count a call, which ages the chunks."""
        with self._lock:
            self._calls += 1

    def find(self, key: Hashable, *, again: bool) -> PlacedChunk | None:
        """Return a chunk if it is cached. Unless it is likely to be needed `again` soon, it is evicted next."""
        with self._lock:
            if (found := self._chunks.get(key)) is None:
                return None
            self._note(key, found[0], again=again)
            return found[0]

    def get(self, key: Hashable, load: Callable[[], PlacedChunk], *, again: bool) -> PlacedChunk:
        """Like `find`, but load a missing chunk. Concurrent calls for adjacent windows wait for each other."""
        with self._lock:
            loading = self._loading.setdefault(key, threading.Lock())
        try:
            with loading:
                return self.find(key, again=again) or self._add(key, load(), again=again)
        finally:
            self._loading.pop(key, None)

    def _add(self, key: Hashable, chunk: PlacedChunk, *, again: bool) -> PlacedChunk:
        with self._lock:
            self._room_bytes -= 0 if key in self._chunks else chunk.size_bytes
            self._note(key, chunk, again=again)
            while self._room_bytes < 0:
                oldest, (_, until) = next(iter(self._chunks.items()))
                self._room_bytes += self._chunks.pop(oldest if until <= self._calls else key)[0].size_bytes
        return chunk

    def _note(self, key: Hashable, chunk: PlacedChunk, *, again: bool) -> None:
        self._chunks[key] = chunk, self._calls + _RECENT_CALLS if again else 0
        self._chunks.move_to_end(key, last=again)
