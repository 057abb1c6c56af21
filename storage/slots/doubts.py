"""Remember which versions may have reached a reader with wrong bytes.

A repair makes the host's files right again, but not what an engine has loaded from them or from a delta. So each
finding is kept as a *doubt* over a range of versions. Weights of those versions cannot be trusted unless they were
loaded after the finding, and neither can anything that a delta makes of them. The range reaches to the newest version
that the host has handed out, so weights of a later version never descend from the wrong bytes.

Invariant: a restart loses no finding. The catalog also keeps findings that still await verification. While it cannot be
written, the stream's folder gets the sticky bit, which needs no space. A start that sees the bit doubts every version.

Locking: `DoubtLog` saves under a lock of its own, which is taken after the stream's slot lock and before the catalog's.
"""

from __future__ import annotations

import secrets
import stat
import threading
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

import msgspec

from ..catalog.database import Catalog
from ..errors import StorageError
from ..files import Files, mode_of
from .disk.directories import Directories, Directory

Order = tuple[int, int]
"""(epoch, version)."""

MAX_DOUBTS: Final = 8
"""Beyond this number, the two oldest doubts become one that covers both."""

MAX_NAMED: Final = 64
"""A finding names at most this many tensors, and as many files."""


class Damage(msgspec.Struct, frozen=True):
    """The names of the tensors, and of the files without tensors, that may be wrong. None means that any may be."""

    tensors: tuple[str, ...] | None = None
    files: tuple[str, ...] | None = None

    @staticmethod
    def of(tensors: Iterable[str], files: Iterable[str]) -> Damage:
        """Return the damage to these tensors and files. A list of more than MAX_NAMED names becomes None."""
        return Damage(_union(tensors), _union(files))

    def joined(self, other: Damage | None) -> Damage:
        """Return the union of this damage and `other`."""
        other = other or self
        return Damage(_union(self.tensors, other.tensors), _union(self.files, other.files))


ANYWHERE: Final = Damage()
IN_WEIGHTS: Final = Damage(None, ())


def _union(*lists: Iterable[str] | None) -> tuple[str, ...] | None:
    names = {name for each in lists for name in each or ()}
    return None if None in lists or len(names) > MAX_NAMED else tuple(sorted(names))


class Doubt(Damage, frozen=True, kw_only=True):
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
        self._saving = threading.Lock()
        self.all = self._saved = msgspec.json.decode(catalog.get(self._key) or b"[]", type=tuple[Doubt, ...])
        """Each new doubt replaces the whole tuple, so reading it needs no lock."""
        self.on_added: Callable[[Doubt], object] = lambda _doubt: None
        """Called from any thread."""

    @property
    def is_saved(self) -> bool:
        """Whether the catalog has every doubt."""
        return self.all is self._saved

    def add(self, first: Order, last: Order, reason: str, damage: Damage = ANYWHERE) -> None:
        """Record a doubt. It still applies in memory if the catalog cannot be written."""
        self.note(first, last, reason, damage)
        self.save()

    def note(self, first: Order, last: Order, reason: str, damage: Damage = ANYWHERE) -> None:
        """Record a doubt in memory until the next `save`. This waits for no disk."""
        name, now = secrets.token_hex(8), time.time()
        added = Doubt(damage.tensors, damage.files, id=name, first=first, last=last, at=now, reason=reason)
        with self._lock:
            doubts = [*self.all, added]
            if len(doubts) > MAX_DOUBTS:  # a reader that knows the second has also seen the first
                old, new = doubts[:2]
                first, last, both = min(old.first, new.first), max(old.last, new.last), old.joined(new)
                doubts[:2] = [msgspec.structs.replace(new, first=first, last=last, **msgspec.structs.asdict(both))]
            self.all = tuple(doubts)
        self.on_added(doubts[-1])

    def save(self) -> None:
        """Write unsaved doubts to the catalog. After an error they remain unsaved until the next call."""
        with self._saving, suppress(StorageError):
            if (doubts := self.all) is not self._saved:
                self._catalog.put(self._key, msgspec.json.encode(doubts))
                self._saved = doubts

    def covering(self, order: Order, after: Collection[str] = ()) -> Doubt | None:
        """Return a doubt about a version, unless its weights were loaded `after` the doubts with these IDs."""
        return next((each for each in self.all if each.covers(order) and each.id not in after), None)

    def about_patch(self, order: Order) -> Doubt | None:
        """Return a doubt about the patch to a version. Doubts from a damaged slot start at (0, 0), and are ignored."""
        return next((each for each in self.all if each.covers(order) and each.first != (0, 0)), None)


class _Findings(msgspec.Struct, frozen=True):
    """Signs of wrong bytes that are not confirmed yet, and so have not become doubts."""

    mismatch: Damage | None = None
    suspects: tuple[tuple[bytes, bool, Damage], ...] = ()
    """For each slot that must be verified: its manifest, whether it is `misread`, and the damage that was found."""


class Exposure:
    """Tracks what readers may have received, to decide which findings become doubts and which versions those cover.

    The event loop calls `handing_out` and `doubt_deltas` without a lock. The rest needs the stream's slot lock.
    `highest()` returns the highest version that was ever committed here.
    """

    def __init__(
        self,
        stream: str,
        doubts: DoubtLog,
        highest: Callable[[], Order],
        directories: Directories,
        catalog: Catalog,
        files: Files,
    ) -> None:
        self._key = f"findings/{stream}"
        self._doubts = doubts
        self._highest = highest
        self._directories = directories
        self._catalog = catalog
        self._files = files
        self._ahead: Order = (0, 0)  # the highest version that a delta may have led to
        self._saved = _Findings()
        self._is_flagged = False
        self._has_lost = False  # a finding of an earlier process, which cannot be verified any more
        self.suspected: dict[Directory, Damage] = {}
        """The damage that was found in slots that await their verification."""
        self.mismatch: Damage | None = None
        """Wrong bytes that a build has found in a spare slot that readers have used.

        It is kept here because the rollback erases the evidence. It is no doubt yet, because the patch may be at fault.
        """

    def restore(self) -> None:
        """Take over the findings of an earlier process, after the directories were opened."""
        self._saved = msgspec.json.decode(self._catalog.get(self._key) or b"{}", type=_Findings)
        self._has_lost = self._is_flagged = bool(mode_of(self._files, self._directories.root) & stat.S_ISVTX)
        self.mismatch = self._saved.mismatch
        for each in self._directories.all:
            each.suspect |= self._has_lost
        for manifest, misread, damage in self._saved.suspects:
            found = [each for each in self._directories.all if each.is_ready and each.state.manifest == manifest]
            self._has_lost |= misread and not found
            for each in found:
                each.suspect, each.misread, self.suspected[each] = True, each.misread or misread, damage

    def doubt_lost(self) -> None:
        """Doubt every version if a restart has lost a finding.

        `restore` cannot do this, because it runs before the highest version of the deltas is known.
        """
        if self._has_lost:
            self._has_lost = False
            self._doubts.add(
                (0, 0),
                max(self._highest(), self._ahead),
                "damaged weights were found before a restart, which lost the details",
            )

    def save(self) -> None:
        """Save the doubts and the unconfirmed findings to the catalog, if they have changed."""
        waiting = [each for each in self._directories.all if each.suspect and (each.misread or each in self.suspected)]
        self.suspected = {each: self.suspected.get(each, ANYWHERE) for each in waiting}
        suspects = tuple((each.state.manifest, each.misread, damage) for each, damage in self.suspected.items())
        findings = _Findings(self.mismatch, suspects)
        self._doubts.save()
        with suppress(StorageError):
            if findings != self._saved and self._doubts.is_saved and not self._has_lost:
                self._catalog.put(self._key, msgspec.json.encode(findings))
                self._saved = findings
        self._flag(is_due=self._has_lost or findings != self._saved or not self._doubts.is_saved)

    def _flag(self, *, is_due: bool) -> None:
        with suppress(OSError):
            if is_due != self._is_flagged:
                mode = stat.S_IMODE(self._files.lstat(self._directories.root).st_mode) & ~stat.S_ISVTX
                self._files.chmod(self._directories.root, mode | stat.S_ISVTX * is_due)
                self._is_flagged = is_due

    def handing_out(self, order: Order) -> None:
        """Note that readers may get a delta to a version, so that later doubts cover that version too."""
        self._ahead = max(self._ahead, order)

    def doubt_deltas(self, orders: Collection[Order], reason: str, damage: Damage = ANYWHERE) -> None:
        """Record a doubt about the deltas to these versions and those made since. `save` makes it durable."""
        if new := [order for order in orders if not self._doubts.about_patch(order)]:
            self._doubts.note(min(new), max(*new, self._ahead), reason, damage)

    def has_spread(self, found: Directory) -> bool:
        """Whether wrong bytes in a directory may have reached a reader.

        In a version that was never hashed, they may come from a bad patch. Deltas made from that patch are wrong too.
        """
        unhashed = found.is_ready and not (found.state.proven or found.state.withdrawn)
        return found.exposed or (unhashed and self._ahead > (0, 0))

    def doubt_all(self, found: Directory, reason: str, damage: Damage = ANYWHERE) -> None:
        """Record a doubt about every version that readers got, since any may derive from a damaged directory."""
        found.exposed = found.misread = False
        self._doubts.add((0, 0), max(self._highest(), self._ahead), reason, damage.joined(self.mismatch))
        self.mismatch = None
        self.save()
