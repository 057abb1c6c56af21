"""Track which chunks exist and which are stored, and advertise them to peers."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from ..bitmap import bits_of
from ..errors import MessageError, ProtocolError
from ..gossip.state import Gossip
from ..ids import short
from ..wire.manifest import IndexPage, Opening, Transition
from ..wire.messages import META_ORDINAL, Have
from ..wire.signatures import peek, verify
from .chunk_map import ChunkMap
from .effects import Dropped, Effect, IndexHere, Send
from .have_fanout import HaveFanout
from .index_relay import EarlyPages, IndexRelay
from .patch_state import ChunkSet, PatchState
from .peer import PeerState

HAVE_DELAY_S: Final = 0.02
"""What this node has made, or brought into its site, is told at once: others wait for it. What has come from a mate is
told together with what comes within this time after the last word."""

LATER_S: Final = 0.35
"""What is here is told so much later, up to twice that, to those at other sites who bring nothing in, for they ask
across sites only when all others have failed for seconds; and to mates who should have it from others by then
(telling.py)."""

_RANGES_PER_HAVE: Final = 4096


class ChunkInventory:
    """All patches known to this node. `has(name)` tests the chunk store; `site()` returns the local site."""

    def __init__(
        self,
        gossip: Gossip,
        links: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        has: Callable[[bytes], bool],
        telling: HaveFanout,
        site: Callable[[], str],
    ) -> None:
        self._gossip = gossip
        self._telling = telling
        self._links = links
        self._emit = emit
        self._has = has
        self._site = site
        self.paging = IndexRelay(links, emit, site)
        self.series: dict[bytes, PatchState] = {}
        self._places = ChunkMap()
        self._unsaid: dict[bytes, ChunkSet] = {}  # HAVEs waiting to be said together, by attempt
        self._have_due_s = math.inf
        self._told_s = -math.inf  # when HAVEs were sent last
        self._unsaid_later: dict[bytes, ChunkSet] = {}  # and to those who are told later, the next time
        self._unsaid_new: dict[bytes, ChunkSet] = {}  # and the time after that
        self._later_due_s = math.inf
        self._early = EarlyPages()
        self._told_all: set[int] = set()  # links to benched peers that have been told all that is here

    def describe(self, of: Opening | Transition, now_s: float) -> None:
        """Take an opening or a transition record."""
        series = self.series.get(of.attempt)
        if series is None:
            series = PatchState(of.stream, of.attempt, (of.epoch, of.version), of.source)
            self.series[of.attempt] = series
        series.describe(of)
        self._enter(series, now_s)
        for signed, origin in self._early.take(series.attempt):
            with contextlib.suppress(ProtocolError):  # of who has sent the opening nothing else is wrong
                self.add_page(signed, origin, now_s)
        if isinstance(of, Transition):
            self._check_lists(series)
            self._tell_makers_of_whole(series)

    def add_page(self, signed: bytes, origin: int, now_s: float) -> PatchState | None:
        """Take an index page, made here (`origin` -1) or received, and pass it on. Returns its series if it is new."""
        page = peek(signed, IndexPage)
        series = self.series.get(page.attempt)
        if series is None:
            self._early.keep(page.attempt, signed, origin)
            return None
        if page.first in series.pages or series.transition is not None:
            return None
        publisher = self._gossip.publisher(series.stream, series.version[0])
        if publisher is None or page.stream != series.stream:
            raise MessageError(f"page of patch {short(page.attempt)} names another stream")
        verify(signed, IndexPage, publisher)
        if not series.add_page(page, signed):
            return None
        self.paging.pass_on(series, page.first, signed, origin, now_s)
        self._enter(series, now_s)
        return series

    def lost(self, link: PeerState) -> None:
        """Let go of what a link that is gone has said too early."""
        self._early.lost(link.number)
        self.paging.lost(link)

    def add_index(self, attempt: bytes, part: int, data: bytes, now_s: float) -> PatchState | None:
        """Take the opened index blob of one part of a transition."""
        series = self.series.get(attempt)
        if series is not None:
            series.add_index(part, data)
            self._enter(series, now_s)
        return series

    def load_index(self, series: PatchState, part: int, data: bytes, now_s: float) -> Iterator[None]:
        """Do what `add_index` does, yielding after each slice. Stops if the patch is dropped meanwhile."""
        for _ in series.load_index(part, data):
            if self.series.get(series.attempt) is not series:
                return
            self._enter(series, now_s)
            yield

    def trim(self, wanted: Sequence[PatchState]) -> None:
        """Evict the chunk tables of patches that are neither stored nor `wanted`, and reload those wanted again.

        Patch records stay in gossip for 1,024 versions, far longer than their chunks are retained.
        """
        for series in wanted:
            if series.is_evicted:
                self._check_lists(series)
        keep = {series.attempt for series in wanted}
        for series in self.series.values():
            if not series.named or series.have.data or series.asked.data or series.awaited or series.attempt in keep:
                continue
            latest = self._gossip.head(series.stream)
            if series.transition is not None and latest is not None and series.version < (latest.epoch, latest.version):
                self._places.remove(series, series.chunks.items())
                series.evict()

    def stored(self, name: bytes, now_s: float) -> list[tuple[PatchState, int]]:
        """Note a verified chunk in the store, and offer it. Returns where it was missing: (series, ordinal)."""
        new = [place for place in self._places.get(name) if place[1] not in place[0].have]
        for series, ordinal in new:
            series.have.add(ordinal)
            chunk = ChunkSet()
            chunk.add(ordinal)
            self._offer(series, chunk, now_s)
            if ordinal >= META_ORDINAL:
                self._check_lists(series)
            self._tell_makers_of_whole(series)
        return new

    def places(self, name: bytes) -> list[tuple[PatchState, int]]:
        """Where a chunk belongs: (series, ordinal)."""
        return self._places.get(name)

    def attempts_of(self, name: bytes) -> list[bytes]:
        """Attempts that the chunk belongs to: more than one when lists are alike."""
        return [series.attempt for series, _ in self._places.get(name)]

    def streams_of(self, name: bytes) -> set[str]:
        """Streams that the chunk belongs to."""
        return {series.stream for series, _ in self._places.get(name)}

    def whole_with(self, stream: str, names: frozenset[bytes]) -> list[bytes]:
        """Attempts of a stream that are whole here, some of these chunks being theirs."""
        hit = {series.attempt: series for name in names for series, _ in self._places.get(name)}
        return [attempt for attempt, series in hit.items() if series.stream == stream and series.complete()]

    def is_named(self, name: bytes) -> bool:
        """Whether any series has the chunk: one that came for an attempt dropped meanwhile is of no use."""
        return name in self._places

    def is_missing(self, name: bytes) -> bool:
        """Whether any series still lacks the chunk."""
        return any(ordinal not in series.have for series, ordinal in self._places.get(name))

    def lacking(self, name: bytes) -> list[tuple[PatchState, int]]:
        """Where a chunk is missing: (series, ordinal)."""
        return [(series, ordinal) for series, ordinal in self._places.get(name) if ordinal not in series.have]

    def missing_size(self, name: bytes) -> int | None:
        """Sealed size of a chunk that some series lacks, None for any other."""
        sizes = (series.entry(ordinal)[1] for series, ordinal in self._places.get(name) if ordinal not in series.have)
        return next(sizes, None)

    def exits(self, series: PatchState, site: str) -> frozenset[bytes]:
        """Nodes of `site` over which a series leaves it: its seeds and the borders beside them.

        None of a site where no seed is, nor of a series that no roster deals.
        """
        if series.opening is None or not series.opening.roster:
            return frozenset()
        seeds = frozenset(part.node for part in series.opening.parts)
        if site not in self._gossip.sites_of(seeds):
            return frozenset()
        return seeds.union(*(entry.borders for entry in series.opening.roster if entry.site == site))

    def takes_part(self, series: PatchState, site: str) -> bool:
        """Whether the roster deals a series to a site, or to none."""
        roster = series.opening.roster if series.opening is not None else ()
        return not roster or any(entry.site == site for entry in roster)

    def recount(self, series: PatchState) -> None:
        """Compare what is thought to be stored with the store, which may have lost or deleted something."""
        series.keep_only(self._has)

    def forget(self, attempt: bytes) -> PatchState | None:
        """Let go of a series, and return it."""
        series = self.series.pop(attempt, None)
        if series is None:
            return None
        self.paging.forget(series)
        self._unsaid.pop(attempt, None)
        self._unsaid_later.pop(attempt, None)
        self._unsaid_new.pop(attempt, None)
        self._places.forget(series)
        for link in self._links.values():
            link.offers.forget(attempt)
        return series

    def void(self, stream: str, version: tuple[int, int], attempt: bytes) -> None:
        """Drop attempts at versions up to `version`, other than `attempt`, that came to nothing.

        An earlier version whose manifest is announced came to something: its transition record is on the way.
        """
        for series in list(self.series.values()):
            unfinished = series.stream == stream and series.transition is None
            older = series.attempt != attempt and series.version <= version
            if unfinished and older and not self._gossip.finished(stream, series.version, series.attempt):
                self.drop(series.attempt)

    def drop(self, attempt: bytes) -> None:
        """Let go of a series and have its chunks deleted, save those that another series has too."""
        series = self.forget(attempt)
        if series is not None:
            named = dict.fromkeys(name for name, _ in [*series.meta, *series.chunks.values()])
            self._emit(Dropped(attempt, tuple(name for name in named if name not in self._places)))

    # -- telling peers --------------------------------------------------------------------------------------

    def greet(self, link: PeerState) -> None:
        """Tell a new peer what is here, and the pages of what is being made."""
        self.paging.catch_up(link, [series for series in self.series.values() if series.transition is None])
        self._say_all(link, {})

    def due_s(self) -> float:
        """When `say` should be called; never is infinity."""
        return min(self._have_due_s, self._later_due_s)

    def say(self, now_s: float) -> None:
        """Send the HAVEs that have gathered, to those who lack the chunks."""
        site = self._site()
        soon: dict[bytes, ChunkSet] = {}
        later: dict[bytes, ChunkSet] = {}
        if self._have_due_s <= now_s:
            self._have_due_s, soon, self._unsaid = math.inf, self._unsaid, {}
            self._told_s = now_s
        if self._later_due_s <= now_s:
            later, self._unsaid_later, self._unsaid_new = self._unsaid_later, self._unsaid_new, {}
            self._later_due_s = now_s + LATER_S if self._unsaid_later else math.inf
        few = {attempt for attempt in {*soon, *later} if self._telling.tells_few(self.series[attempt], site)}
        told = {attempt: self._telling.told(self.series[attempt], soon[attempt].data) for attempt in few & soon.keys()}
        known: dict[tuple[bytes, int, int], list[Have]] = {}
        benched = {link.number for link in self._links.values() if link.conduct.is_benched}
        newly, self._told_all = benched - self._told_all, benched  # these may not have what they said they had
        for link in self._links.values():
            if link.record is None:
                continue
            if link.number in newly:
                self._say_all(link, known)
                continue
            is_mate = link.site == site
            for attempt, new in soon.items():
                if is_mate and attempt in few:
                    ordinals = told[attempt].get(link.node, 0)
                    if ordinals or new.meta:
                        self._say(link, attempt, ChunkSet(ordinals, new.meta), known)
                elif is_mate or not self.series[attempt].spares(link.node, link.site):
                    self._say(link, attempt, new, known)
            for attempt, new in later.items():
                if attempt in few if is_mate else self.series[attempt].spares(link.node, link.site):
                    self._say(link, attempt, new, known)

    def _tell_makers_of_whole(self, series: PatchState) -> None:
        """Tell those who made a series, when all of it is here, that they get back from here what they lose.

        HAVEs leave out who has the chunks.
        """
        if not series.complete():
            return
        of = series.transition or series.opening
        makers = {part.node for part in of.parts} if of is not None else set()
        for link in self._links.values():
            if link.node in makers and link.record is not None:
                for message in _haves(series.attempt, series.have):
                    self._emit(Send(link.number, message))

    def _offer(self, series: PatchState, chunks: ChunkSet, now_s: float) -> None:
        for unsaid in (self._unsaid, self._unsaid_new):
            unsaid.setdefault(series.attempt, ChunkSet()).update(chunks)
        brought = self._telling.brought(series) & chunks.data
        self._have_due_s = min(self._have_due_s, now_s if brought else max(now_s, self._told_s + HAVE_DELAY_S))
        self._later_due_s = min(self._later_due_s, now_s + LATER_S)

    def _say_all(self, link: PeerState, known: dict[tuple[bytes, int, int], list[Have]]) -> None:
        """Send one peer all that is here and that it has not itself."""
        for series in self.series.values():
            self._say(link, series.attempt, series.have, known)

    def _say(
        self, link: PeerState, attempt: bytes, new: ChunkSet, known: dict[tuple[bytes, int, int], list[Have]]
    ) -> None:
        """Send one peer what of `new` it has not itself. `known` are messages made before: most peers lack alike.

        Of a benched one nothing is believed: who says that it has what it has not would fetch that across sites.
        """
        offered = None if link.conduct.is_benched else link.offers.of(attempt)
        data = new.data & ~offered.data if offered else new.data
        meta = new.meta & ~offered.meta if offered else new.meta
        if data or meta:
            messages = known.get((attempt, data, meta))
            if messages is None:
                messages = known[attempt, data, meta] = _haves(attempt, ChunkSet(data, meta))
            for message in messages:
                self._emit(Send(link.number, message))

    def _enter(self, series: PatchState, now_s: float) -> None:
        """Enter newly named chunks in the table by name, and offer those that are stored already."""
        stored = []
        for ordinal in series.take_unplaced():
            name, _ = series.entry(ordinal)
            self._places.add(series, ordinal, name)
            if self._has(name):
                stored.append(ordinal)
        if stored:
            chunks = ChunkSet(
                bits_of(ordinal for ordinal in stored if ordinal < META_ORDINAL),
                bits_of(ordinal - META_ORDINAL for ordinal in stored if ordinal >= META_ORDINAL),
            )
            series.have.update(chunks)
            self._offer(series, chunks, now_s)

    def _check_lists(self, series: PatchState) -> None:
        if series.transition is not None and not series.missing_meta():
            series.is_evicted = False
            self._emit(IndexHere(series.attempt))


def _haves(attempt: bytes, chunks: ChunkSet) -> list[Have]:
    """What says that these chunks are here, in messages that each fit a frame."""
    ranges = chunks.ranges()
    return [Have(attempt, ranges[at : at + _RANGES_PER_HAVE]) for at in range(0, len(ranges), _RANGES_PER_HAVE)]
