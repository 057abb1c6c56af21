"""Forward index pages, which name a patch's chunks while it is being encoded.

The origin sends each page to two nodes per remote site, and sites flood it internally. A peer that shows no sign of a
page gets it again from its remote neighbors. Pages that overtake their publish announcement are buffered.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from ..wire.messages import Page
from .effects import Effect, Send
from .patch_state import PatchState
from .peer import PeerState

EARLY_BYTES: Final = 256 * 1024
"""Kept of one peer; the oldest go first."""

CATCH_UP_PAGES: Final = 512
"""Earlier pages sent to a new peer per second. All pages of a terabyte snapshot would overflow its send queue."""

TOLD: Final = 2
"""Nodes of each other site to which the maker of a page sends it: one may be about to fail."""

UNHEARD_S: Final = 2.0
"""After so long it goes to those at other sites who have not said that they have anything that it names, or that comes
later; unless the patch is finished: then its index names all."""


@dataclass(slots=True)
class _Kept:
    pages: deque[tuple[bytes, bytes]] = field(default_factory=deque)  # (attempt, signed page), oldest first
    size_bytes: int = 0


class EarlyPages:
    """Buffers pages, per connection, until the announcement needed to verify them arrives."""

    def __init__(self) -> None:
        self._of: dict[int, _Kept] = {}

    def keep(self, attempt: bytes, signed: bytes, origin: int) -> None:
        """Keep a page that came over the link `origin`."""
        kept = self._of.setdefault(origin, _Kept())
        kept.pages.append((attempt, signed))
        kept.size_bytes += len(signed)
        while kept.size_bytes > EARLY_BYTES:
            kept.size_bytes -= len(kept.pages.popleft()[1])

    def take(self, attempt: bytes) -> list[tuple[bytes, int]]:
        """(signed page, link) of all that belong to an attempt; they are kept no more."""
        taken: list[tuple[bytes, int]] = []
        for origin, kept in list(self._of.items()):
            pages = list(kept.pages)
            self.lost(origin)
            for of, signed in pages:
                if of == attempt:
                    taken.append((signed, origin))
                else:
                    self.keep(of, signed, origin)
        return taken

    def lost(self, origin: int) -> None:
        """Let go of what a link that is gone has said too early."""
        self._of.pop(origin, None)


@dataclass(frozen=True, slots=True)
class _Passed:
    """A page that has not been sent to everyone."""

    series: PatchState
    first: int
    signed: bytes
    since_s: float


class IndexRelay:
    """Forwards pages over `links`. `site()` returns the local site."""

    def __init__(self, links: Mapping[int, PeerState], emit: Callable[[Effect], None], site: Callable[[], str]) -> None:
        self._links = links
        self._emit = emit
        self._site = site
        self._passed: deque[_Passed] = deque()
        self._backlog: dict[int, deque[bytes]] = {}  # signed pages by connection

    def catch_up(self, link: PeerState, unfinished: Iterable[PatchState]) -> None:
        """Start sending a new peer the pages of patches that are still being encoded."""
        self._backlog[link.number] = deque(page for series in unfinished for page in series.signed_pages())
        self._send_backlog(link.number)

    def lost(self, link: PeerState) -> None:
        """Drop the backlog of a closed connection."""
        self._backlog.pop(link.number, None)

    def _send_backlog(self, number: int) -> None:
        pages = self._backlog[number]
        for _ in range(min(len(pages), CATCH_UP_PAGES)):
            self._emit(Send(number, Page(pages.popleft())))
        if not pages:
            del self._backlog[number]

    def pass_on(self, series: PatchState, first: int, signed: bytes, origin: int, now_s: float) -> None:
        """Pass on a page, which names chunks from `first` on. It was made here (`origin` -1), or came over a link."""
        site, told = self._site(), Counter[str]()
        for link in self._links.values():
            if link.record is None or link.number == origin:
                continue
            if link.site != site:
                if origin >= 0 or told[link.site] == TOLD:
                    continue
                told[link.site] += 1
            self._emit(Send(link.number, Page(signed)))
        self._passed.append(_Passed(series, first, signed, now_s))

    def forget(self, series: PatchState) -> None:
        """Pass on nothing more of a series."""
        self._passed = deque(page for page in self._passed if page.series is not series)

    def tick(self, now_s: float) -> None:
        """Once a second: see to those that a page has not reached."""
        for number in list(self._backlog):
            self._send_backlog(number)
        while self._passed and now_s - self._passed[0].since_s >= UNHEARD_S:
            page = self._passed.popleft()
            if page.series.transition is not None:
                continue
            for link in self._links.values():
                if link.record is not None and link.site != self._site() and not _knows(link, page):
                    self._emit(Send(link.number, Page(page.signed)))


def _knows(link: PeerState, page: _Passed) -> bool:
    """Whether a peer has said that it has a chunk that this page names, or a later one."""
    said = link.offers.said(page.series.attempt)
    return said is not None and bool(said.data >> page.first)
