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
"""The buffer for one peer's early pages. The oldest are dropped first."""

CATCH_UP_PAGES: Final = 512
"""Earlier pages sent to a new peer per second. All pages of a terabyte snapshot would overflow its send queue."""

COPIES_PER_SITE: Final = 2
"""The origin sends a page to this many nodes of each remote site, in case one of them fails."""

RESEND_S: Final = 2.0
"""After this long, a page is sent to remote peers that have advertised none of its chunks and no later ones. That is
unnecessary once the patch is finished, because its index names every chunk."""


@dataclass(slots=True)
class _Kept:
    pages: deque[tuple[bytes, bytes]] = field(default_factory=deque)  # (publish ID, signed page), oldest first
    size_bytes: int = 0


class EarlyPages:
    """Buffers pages, per connection, until the announcement needed to verify them arrives."""

    def __init__(self) -> None:
        self._of: dict[int, _Kept] = {}

    def add(self, attempt: bytes, signed: bytes, sender: int) -> None:
        """Buffer a page received on connection `sender`."""
        kept = self._of.setdefault(sender, _Kept())
        kept.pages.append((attempt, signed))
        kept.size_bytes += len(signed)
        while kept.size_bytes > EARLY_BYTES:
            kept.size_bytes -= len(kept.pages.popleft()[1])

    def take(self, attempt: bytes) -> list[tuple[bytes, int]]:
        """Remove and return the buffered pages of a patch, as (signed page, connection number)."""
        taken: list[tuple[bytes, int]] = []
        for sender, kept in list(self._of.items()):
            pages = list(kept.pages)
            self.peer_lost(sender)
            for of, signed in pages:
                if of == attempt:
                    taken.append((signed, sender))
                else:
                    self.add(of, signed, sender)
        return taken

    def peer_lost(self, sender: int) -> None:
        """Drop the pages buffered from a closed connection."""
        self._of.pop(sender, None)


@dataclass(frozen=True, slots=True)
class _Forwarded:
    """A page that has not been sent to everyone."""

    patch: PatchState
    first: int
    signed: bytes
    since_s: float


class IndexRelay:
    """Forwards pages to `peers`. `site()` returns the local site."""

    def __init__(self, peers: Mapping[int, PeerState], emit: Callable[[Effect], None], site: Callable[[], str]) -> None:
        self._peers = peers
        self._emit = emit
        self._site = site
        self._forwarded: deque[_Forwarded] = deque()
        self._backlog: dict[int, deque[bytes]] = {}  # signed pages by connection

    def send_earlier_pages(self, peer: PeerState, unfinished: Iterable[PatchState]) -> None:
        """Start sending a new peer the pages of patches that are still being encoded."""
        self._backlog[peer.number] = deque(page for patch in unfinished for page in patch.signed_pages())
        self._send_backlog(peer.number)

    def peer_lost(self, peer: PeerState) -> None:
        """Drop the backlog of a closed connection."""
        self._backlog.pop(peer.number, None)

    def _send_backlog(self, number: int) -> None:
        pages = self._backlog[number]
        for _ in range(min(len(pages), CATCH_UP_PAGES)):
            self._emit(Send(number, Page(pages.popleft())))
        if not pages:
            del self._backlog[number]

    def forward(self, patch: PatchState, first: int, signed: bytes, sender: int, now_s: float) -> None:
        """Forward a page that names chunks from `first` on.

        `sender` is its connection, or -1 if it was created here.
        """
        site, told = self._site(), Counter[str]()
        for peer in self._peers.values():
            if not peer.follows(patch.stream) or peer.number == sender:
                continue
            if peer.site != site:
                if sender >= 0 or told[peer.site] == COPIES_PER_SITE:
                    continue
                told[peer.site] += 1
            self._emit(Send(peer.number, Page(signed)))
        self._forwarded.append(_Forwarded(patch, first, signed, now_s))

    def forget_patch(self, patch: PatchState) -> None:
        """Stop resending the pages of a patch."""
        self._forwarded = deque(page for page in self._forwarded if page.patch is not patch)

    def tick(self, now_s: float) -> None:
        """Send backlogs, and resend pages to the peers that seem to have missed them. Call once a second."""
        for number in list(self._backlog):
            self._send_backlog(number)
        while self._forwarded and now_s - self._forwarded[0].since_s >= RESEND_S:
            page = self._forwarded.popleft()
            if page.patch.transition is not None:
                continue
            for peer in self._peers.values():
                if peer.follows(page.patch.stream) and peer.site != self._site() and not _knows(peer, page):
                    self._emit(Send(peer.number, Page(page.signed)))


def _knows(peer: PeerState, page: _Forwarded) -> bool:
    """Whether a peer has advertised a chunk that this page names, or a later one."""
    advertised = peer.offers.advertised(page.patch.attempt)
    return advertised is not None and bool(advertised.data >> page.first)
