"""Remember which versions may have reached a reader with wrong bytes.

A repair makes the host's files right again, but not what an engine has loaded from them or from a delta. So each
finding is kept as a *doubt* over a range of versions. Weights of those versions cannot be trusted unless they were
loaded after the finding, and neither can anything that a delta makes of them. The range reaches to the newest version
that the host has handed out, so weights of a later version never descend from the wrong bytes.

Locking: `DoubtLog` has a lock of its own, which is taken after the stream's slot lock and before the catalog's.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

import msgspec

from ..catalog.database import Catalog
from ..errors import StorageError
from .disk.directories import Directory

Order = tuple[int, int]
"""(epoch, version)."""

MAX_DOUBTS: Final = 8
"""Beyond this number, the two oldest doubts become one that covers both."""


class Doubt(msgspec.Struct, frozen=True, kw_only=True):
    """Versions `first` to `last`, each an (epoch, version), were in doubt from the Unix time `at` on."""

    id: str
    first: Order
    last: Order
    at: float
    reason: str

    def covers(self, order: Order) -> bool:
        """Whether a version is in the range."""
        return self.first <= order <= self.last


class DoubtLog:
    """One stream's doubts, oldest first, which the catalog keeps across restarts. Thread-safe."""

    def __init__(self, stream: str, catalog: Catalog) -> None:
        self._key = f"doubts/{stream}"
        self._catalog = catalog
        self._lock = threading.Lock()
        self._unsaved = False
        self.all = msgspec.json.decode(catalog.get(self._key) or b"[]", type=tuple[Doubt, ...])
        """Replaced by another tuple at each new doubt."""
        self.on_added: Callable[[Doubt], object] = lambda _doubt: None
        """Called from any thread."""

    def add(self, first: Order, last: Order, reason: str) -> None:
        """Record a finding. It holds in memory if the catalog cannot be written."""
        with self._lock:
            doubts = [*self.all, Doubt(id=secrets.token_hex(8), first=first, last=last, at=time.time(), reason=reason)]
            if len(doubts) > MAX_DOUBTS:  # a reader that knows the second has also seen the first
                old, new = doubts[:2]
                doubts[:2] = [
                    msgspec.structs.replace(new, first=min(old.first, new.first), last=max(old.last, new.last))
                ]
            self.all, self._unsaved = tuple(doubts), True
        self.save()
        self.on_added(doubts[-1])

    def save(self) -> None:
        """Write the doubts to the catalog if it lacks any, and if it can be written."""
        with self._lock, suppress(StorageError):
            if self._unsaved:
                self._catalog.put(self._key, msgspec.json.encode(self.all))
                self._unsaved = False

    def covering(self, order: Order, after: Collection[str] = ()) -> Doubt | None:
        """Return a doubt about a version, unless its weights were loaded `after` the doubts with these IDs."""
        return next((each for each in self.all if each.covers(order) and each.id not in after), None)


class Exposure:
    """Tracks what readers may have received, and so decides which findings cast a doubt and how far it reaches.

    The event loop calls `handing_out` and `doubt_deltas` without a lock. The rest needs the stream's slot lock.
    `highest()` returns the highest version that was ever committed here.
    """

    def __init__(self, doubts: DoubtLog, highest: Callable[[], Order]) -> None:
        self._doubts = doubts
        self._highest = highest
        self._ahead: Order = (0, 0)  # the highest version that a delta may have led to
        self.mismatch_unexplained = False
        """A build failed in an exposed spare, and its patch may not be the cause."""

    def handing_out(self, order: Order) -> None:
        """Note that readers may get a delta to a version, so that later doubts reach that far."""
        self._ahead = max(self._ahead, order)

    def doubt_deltas(self, orders: Collection[Order], reason: str) -> None:
        """Cast a doubt on the deltas to these versions, and on those that followed them."""
        if new := [order for order in orders if not self._doubts.covering(order)]:
            self._doubts.add(min(new), max(*new, self._ahead), reason)

    def has_spread(self, found: Directory) -> bool:
        """Whether wrong bytes in a directory may have reached a reader.

        A version that was never hashed may be wrong through its patches, and then so were their deltas.
        """
        unhashed = found.is_ready and not (found.state.proven or found.state.withdrawn)
        return found.exposed or (unhashed and self._ahead > (0, 0))

    def doubt_all(self, found: Directory, reason: str) -> None:
        """Cast a doubt on everything that was handed out, since any of it may descend from a damaged directory."""
        found.exposed = found.misread = self.mismatch_unexplained = False
        self._doubts.add((0, 0), max(self._highest(), self._ahead), reason)
