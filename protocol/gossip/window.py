"""Decide which headers of a stream are recent.

The rules use only the headers' content, so that all nodes agree in whatever order they learn.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator

from ..wire.manifest import Header, Subject

Order = tuple[int, int]
"""An epoch and a version number."""


class Window:
    """One stream's headers, by digest. Those of the last `size` versions of the last two epochs are *recent*."""

    def __init__(self, size: int) -> None:
        self._size = size
        self.headers: dict[bytes, Header] = {}
        self.published: list[Order] = []
        """The versions that have a manifest header, in ascending order."""
        self._newest: dict[int, Header] = {}  # the newest manifest header of each of the two epochs
        self._sorted: list[tuple[int, int, bytes]] = []

    @property
    def newest(self) -> Header | None:
        """The newest manifest header."""
        return self._newest[max(self._newest)] if self._newest else None

    def between(self, start: Order, end: Order) -> Iterator[bytes]:
        """Yield the digests of the headers from `start` up to but without `end`, oldest first."""
        return (self._sorted[at][2] for at in range(bisect_left(self._sorted, start), bisect_left(self._sorted, end)))

    def at(self, order: Order, subject: Subject) -> list[Header]:
        """Return one version's headers for one kind of record."""
        headers = (self.headers[name] for name in self.between(order, (order[0], order[1] + 1)))
        return [each for each in headers if each.subject is subject]

    def count(self, epoch: int) -> int:
        """Return the number of an epoch's headers."""
        return bisect_left(self._sorted, (epoch + 1,)) - bisect_left(self._sorted, (epoch,))

    def is_recent(self, header: Header, *, by_number: bool = False) -> bool:
        """Whether a header is in the window. Releases up to 0.4.0 measure it `by_number`, which can only shorten it."""
        epochs = sorted(self._newest)
        if not epochs or header.epoch > epochs[-1]:
            return True  # a new epoch that has no manifest yet
        if header.subject is Subject.OPENING:  # the newest version's stays for its chunk assignment
            return header.epoch == epochs[-1] and header.version >= self._newest[header.epoch].version
        if header.epoch in epochs:
            counted, numbered, _ = self._edges(header.epoch)
            return header.version >= (numbered if by_number else counted)
        return header.subject is Subject.MANIFEST and (len(epochs) < 2 or header.epoch > epochs[0])

    def add(self, name: bytes, header: Header) -> list[bytes]:
        """Add a header. Returns its digest, and those of all others for which `is_recent` may have changed."""
        epoch, version = order = header.epoch, header.version
        is_new_version = header.subject is Subject.MANIFEST and not self.at(order, Subject.MANIFEST)
        is_recent, before = self.is_recent(header), self._edges(epoch) if epoch in self._newest else None
        self.headers[name] = header
        insort(self._sorted, (epoch, version, name))
        if is_new_version:
            insort(self.published, order)
        if not (is_new_version and is_recent):
            return [name]
        if before is None:
            self._newest = dict(sorted({**self._newest, epoch: header}.items())[-2:])
            return list(self.headers)
        if version > self._newest[epoch].version:
            self._newest[epoch] = header
        moves = zip(before, self._edges(epoch), strict=True)
        passed = (each for old, new in moves for each in self.between((epoch, old), (epoch, new)))
        return list(dict.fromkeys((name, *passed)))

    def remove(self, name: bytes) -> Header:
        """Remove and return a header that is not recent, or whose whole epoch goes."""
        header = self.headers.pop(name)
        order = header.epoch, header.version
        del self._sorted[bisect_left(self._sorted, (*order, name))]
        if header.subject is Subject.MANIFEST and not self.at(order, Subject.MANIFEST):
            del self.published[bisect_left(self.published, order)]
        if self._newest.get(header.epoch) == header:
            del self._newest[header.epoch]
        return header

    def _edges(self, epoch: int) -> tuple[int, int, int]:
        """Return an epoch's first recent version by count, the first by number, and its newest."""
        first, newest = bisect_left(self.published, (epoch + 1,)) - self._size, self._newest[epoch].version
        is_full = first >= 0 and self.published[first][0] == epoch
        return self.published[first][1] if is_full else 0, newest - self._size + 1, newest
