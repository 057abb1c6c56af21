"""Choose where a joining host gets each block, so that hosts that join together import one copy and trade it.

Joiners of a stream are *partners*. They tell each other which blocks they have, and *claim* those that they are
importing into their site. A block comes from the first of these that has it:

1. a partner at this site with the same version, a few blocks at a time;
2. a partner at this site with another version;
3. a partner at another site, unless this site has a whole copy;
4. a whole copy.

The last three supply *runs* of nearby blocks, because patches are applied to a run at once. A host waits for a claimed
block, unless whole copies supply it much faster than its partners do. Maps and claims are only hints: the caller
verifies every block.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from bitarray import bitarray
from bitarray.util import count_n, intervals

from ..bitmap import bits_of, to_ranges
from ..rng import Rng
from ..wire.manifest import TRADING_REVISION
from ..wire.messages import MAX_CLAIMS, MAX_RANGES, BlockHave
from .effects import Effect, Send
from .peer import PeerState

ANSWER_S: Final = 1.0
"""The longest that a new joiner waits for its peers' maps before it imports."""

PROBE_S: Final = 5.0
"""A host that has only traded for this long also tries whole copies, to measure how fast they are."""

OVERTAKING_GAIN: Final = 3.0
"""Claims and maps are ignored while whole copies are this many times as fast as the partners."""

REFUSING_S: Final = 6.0
"""A partner that has rejected every request for this long is dropped. A commit on the partner takes less time."""

_PAUSE_S: Final = 0.25
_SETTLING_S: Final = 0.01
_LONGEST_SETTLING_S: Final = 0.05
_MOST_YIELDED: Final = 3
"""After yielding this many runs to neighbors, a host imports the next regardless.

A neighbor that repeats each of its claims could otherwise block it.
"""
_STARVED_S: Final = 15.0
"""A host that depends on its neighbors ignores their promises once they have supplied nothing for this long."""
_RATE_KNOWN_S: Final = 600.0
_LEAST_PERIOD_S: Final = 1.0
_RUN_S: Final = 2.0
"""A run is written, and offered to partners, only when it is complete. So it should take no longer than this."""
_LEAST_LONE: Final = 4
_LONE_RUNS: Final = 64
"""The first runs of a lone host are at most this small a part of the model. Partners that come later wait for them."""
_RUNS_EACH: Final = 16
"""A model has at least this many runs for each joiner, so that little of it is claimed at a time."""
_LONE_IMPORTS: Final = 3
_IMPORTS: Final = 2
_CONVERSIONS: Final = 4
_DRAWS: Final = 4
"""A burst begins at the rarest of this many random blocks. Hosts with the same blocks could not trade."""
_COMPARED: Final = 24
"""The most partners by whose maps rarity is judged."""
_NEWS_BLOCKS: Final = 32
_NEWS_S: Final = 0.25
"""New blocks are announced once there are _NEWS_BLOCKS of them, or after this long plus `BlockTrade.slack_s`."""
_SLACK_SHARE: Final = 0.1
_MOST_SLACK_S: Final = 1.5
_NEWS_RATE: Final = 250.0
"""The most announcements of new blocks per second, to all partners together."""


@dataclass(slots=True, eq=False)
class Run:
    """Rising block numbers, to be made from partners' blocks of the version `source`, or from whole copies if b""."""

    blocks: list[int]
    source: bytes
    is_near: bool
    began_s: float
    overtakes: bool = False
    """Whether the run takes blocks that partners have promised to supply."""

    @property
    def is_claimed(self) -> bool:
        """Whether the run brings blocks that no partner at this site has."""
        return not (self.source and self.is_near)


@dataclass(slots=True)
class _Partner:
    manifest: bytes
    have: bitarray
    claims: Sequence[tuple[int, int]] = ()
    refusing_since_s: float = math.inf
    paused_until_s: float = 0.0
    stalled_s: float = -math.inf  # when it was last passed over


@dataclass(slots=True)
class _Offers:
    """The blocks offered by the partners at this site, or by those at other sites."""

    by_version: dict[bytes, bitarray] = field(default_factory=dict)
    promised: bitarray = field(default_factory=bitarray)  # held or claimed
    relay_imports: bool = False


class BlockTrade:
    """One partial copy of the version `manifest`, which has the blocks `have`. Times are seconds of any clock.

    About `window` blocks are requested from partners at a time, and one and a half times as many are in runs.
    """

    def __init__(
        self,
        stream: str,
        manifest: bytes,
        have: bitarray,
        window: int,
        peers: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        rng: Rng,
        now_s: float,
    ) -> None:
        self.stream = stream
        self.manifest = manifest
        self.window = window
        self.site, self.node = "", b""
        self.relays: Container[bytes] = ()
        """The site's relays, if this host is not one.

        They hear all claims here, so the host leaves remote partners to them.
        """
        self.partners: dict[int, _Partner] = {}
        """The partners, by connection number."""
        self.hopeful: set[int] = set()
        """The connections of the partners that may have a block for `pick`."""
        self.is_passed_over: Callable[[int], bool] = lambda _: False
        """Tests whether a connection has stalled."""
        self.can_use: Callable[[bytes, int], bool] = lambda _version, _count: True
        """Tests whether this many blocks of another version are worth the download of the patches that update them."""
        self._peers = peers
        self._emit = emit
        self._rng = rng
        self._have = have
        self._wanted = self._none()
        self._free = self._none()  # wanted, and not on their way
        self._urgent: Sequence[int] = ()
        self._only_whole = self._none()  # these could not be made from partners' blocks
        self._runs: list[Run] = []
        self._wanted_s, self._gained = now_s, 0  # when the blocks were last replaced, and how many have come
        self._cursor = -1
        self._recent: list[bytes] = []  # the partners' versions that were used last, whose patches are prepared
        self._banned: set[bytes] = set()
        self._unanswered: set[int] = set()
        self._began_s = now_s
        self._news: list[int] = []
        self._news_s, self._told_s = math.inf, -math.inf
        self._claims_changed = False
        self._import_rate, self._import_s, self._imported_s = 0.0, 0.0, -math.inf  # of the last run from whole copies
        self._is_measured = False  # a longer run would show no higher rate
        self._trade_rate, self._traded, self._period_s = math.inf, 0, now_s
        self._waiting_s = now_s  # since when nothing was left to import
        self._supplied_s = now_s  # when a neighbor last sent a block
        self._near_rate, self._supplied, self._compared_s = math.inf, 0, now_s  # of the neighbors' blocks
        self._far_rate = 0.0  # of the last run from partners at other sites
        self._yielded = 0

    def _none(self) -> bitarray:
        return bitarray(len(self._have))

    # -- the copy -------------------------------------------------------------------------------------------

    def want(self, blocks: bitarray, now_s: float, urgent: Sequence[int] = ()) -> None:
        """Replace the set of blocks to fetch. No block may be in flight. The `urgent` blocks are imported first."""
        self._wanted, self._free, self._urgent = blocks.copy(), blocks.copy(), urgent
        self._wanted_s, self._gained = now_s, 0
        self._runs.clear()
        self._claims_changed = True
        self._trade_rate, self._traded, self._period_s = math.inf, 0, now_s
        self._waiting_s = self._supplied_s = now_s
        self._near_rate, self._supplied, self._compared_s = math.inf, 0, now_s
        self.hopeful.update(self.partners)

    @property
    def is_done(self) -> bool:
        """Whether every wanted block has come."""
        return not self._wanted.any()

    @property
    def is_idle(self) -> bool:
        """Whether no wanted block is on its way."""
        return self._free == self._wanted

    def slack_s(self, now_s: float) -> float:
        """Return how long announcements may wait, to save messages. It is longer while much of the copy is left."""
        if not self._gained:
            return 0.0
        left_s = (now_s - self._wanted_s) * self._wanted.count() / self._gained
        return min(_SLACK_SHARE * left_s, _MOST_SLACK_S)

    def gained(self, blocks: Iterable[int], now_s: float, *, traded: bool = False) -> None:
        """Record that blocks were verified and written."""
        for block in blocks:
            self._gained += self._wanted[block]
            self._traded += traded and self._wanted[block]
            self._wanted[block] = self._free[block] = 0
            if not self._have[block]:
                self._have[block] = 1
                self._news.append(block)
                self._news_s = min(self._news_s, now_s)

    def release(self, blocks: Iterable[int]) -> None:
        """Record that blocks are no longer on their way."""
        for block in blocks:
            self._free[block] = self._wanted[block]
        self.hopeful.update(self.partners)

    # -- partners -------------------------------------------------------------------------------------------

    def greet(self, peer: PeerState) -> None:
        """Send this copy's whole block map to a peer that may be joining too, and ask for the peer's map."""
        if peer.record and peer.speaks(TRADING_REVISION) and peer.follows(self.stream):
            if all(head.stream != self.stream for head in peer.record.all_heads):
                self._unanswered.add(peer.number)
            self._send_map(peer.number, asks=True)

    def handle(self, peer: PeerState, message: BlockHave) -> None:
        """Record a peer's block map or an update to it. A copy with a different number of blocks is ignored."""
        number, count = peer.number, len(self._have)
        self._unanswered.discard(number)
        if message.asks:
            self._send_map(number, asks=False)
        if message.count != count or peer.node in self._banned:
            self.forget(number)
            return
        if message.is_first:
            self.partners[number] = _Partner(message.manifest, self._none())
        if (partner := self.partners.get(number)) is not None and partner.manifest == message.manifest:
            for first, last in message.ranges:
                partner.have[first : last + 1] = 1
                if self._free.find(1, first, last + 1) >= 0:
                    self.hopeful.add(number)
            partner.claims = message.claims

    def forget(self, number: int) -> None:
        """Drop a partner and its claims."""
        self.partners.pop(number, None)
        self.hopeful.discard(number)
        self._unanswered.discard(number)

    def ban(self, peer: PeerState) -> None:
        """Stop trading with a peer that has sent a wrong block or failed to deliver one."""
        self._banned.add(peer.node)
        self.forget(peer.number)

    def refused(self, number: int, now_s: float) -> None:
        """Leave a partner alone for a moment, because it has rejected a block of its map."""
        if partner := self.partners.get(number):
            partner.paused_until_s = now_s + _PAUSE_S
            partner.refusing_since_s = min(partner.refusing_since_s, now_s)
            if now_s - partner.refusing_since_s >= REFUSING_S:
                self.forget(number)

    def stalled(self, number: int, now_s: float) -> None:
        """Record that a partner's requests were given up, so that its blocks can still come from other partners."""
        if partner := self.partners.get(number):
            partner.stalled_s = now_s

    def delivered(self, number: int, now_s: float) -> None:
        """Record that a partner has sent a good block."""
        if partner := self.partners.get(number):
            partner.refusing_since_s = math.inf
            if self._peers[number].site == self.site:
                self._supplied, self._supplied_s = self._supplied + 1, now_s

    def holders(self, manifest: bytes, blocks: Iterable[int]) -> list[int]:
        """Return the partners that have announced any of these blocks of a version."""
        known = [block for block in blocks if block < len(self._have)]
        return [
            number for number, each in self.partners.items() if each.manifest == manifest and each.have[known].any()
        ]

    def offers(self, number: int, manifest: bytes, block: int) -> bool:
        """Whether a partner has announced a block of a version."""
        partner = self.partners.get(number)
        return (
            partner is not None
            and partner.manifest == manifest
            and block < len(partner.have)
            and partner.have[block] == 1
        )

    @property
    def has_claims(self) -> bool:
        """Whether some partner is importing blocks."""
        return any(partner.claims for partner in self.partners.values())

    # -- announcing -----------------------------------------------------------------------------------------

    def announce(self, now_s: float) -> None:
        """Send the announcements that are due. New claims go at once, or a neighbor would import the same blocks."""
        if not self._claims_changed:
            if not self._news or now_s - self._told_s < len(self.partners) / _NEWS_RATE:
                return
            late_s = now_s - self._news_s - _NEWS_S
            if len(self._news) < _NEWS_BLOCKS and (late_s < 0 or late_s < self.slack_s(now_s)) and not self.is_done:
                return
        news, has_claims = self._news, self._claims_changed
        self._news, self._news_s, self._told_s, self._claims_changed = [], math.inf, now_s, False
        messages = self._messages(to_ranges(bits_of(news)), is_first=False, asks=False) if self.partners else []
        for number, partner in self.partners.items():
            if not partner.have.all() and (has_claims or not partner.have[news].all()):
                for message in messages:
                    self._emit(Send(number, message))

    def end(self, now_s: float) -> None:
        """Tell the partners that the copy is abandoned. A complete copy stays on offer, since it becomes a slot."""
        if self._have.all():
            self._told_s = -math.inf
            self.announce(now_s)
            return
        for number in self.partners:
            self._emit(Send(number, BlockHave(self.stream)))

    def _send_map(self, number: int, *, asks: bool) -> None:
        ranges = [(start, stop - 1) for value, start, stop in intervals(self._have) if value]
        for message in self._messages(ranges, is_first=True, asks=asks):
            self._emit(Send(number, message))

    def _messages(self, ranges: list[tuple[int, int]], *, is_first: bool, asks: bool) -> list[BlockHave]:
        claimed = bits_of(block for run in self._runs if run.is_claimed for block in run.blocks)
        claims, count = tuple(to_ranges(claimed)[:MAX_CLAIMS]), len(self._have)
        return [
            BlockHave(
                self.stream, self.manifest, count, tuple(ranges[at : at + MAX_RANGES]), claims,
                is_first and not at, asks and not at,
            )
            for at in range(0, max(len(ranges), 1), MAX_RANGES)
        ]  # fmt: skip

    # -- choosing -------------------------------------------------------------------------------------------

    def pick(self, number: int, most: int, now_s: float) -> list[int]:
        """Return up to `most` blocks to request from a neighbor with the same version, and count them as coming."""
        partner = self.partners[number]
        if now_s < partner.paused_until_s:
            return []
        is_alike = partner.manifest == self.manifest and self._peers[number].site == self.site
        useful = partner.have & self._free if is_alike else bitarray()
        if (count := useful.count()) <= most:
            self.hopeful.discard(number)
            blocks = list(useful.search(1))
        else:
            drawn = [count_n(useful, self._rng.randrange(count - most + 1) + 1) - 1 for _ in range(_DRAWS)]
            maps = [each.have for each in islice(self.partners.values(), _COMPARED)]
            first = min(drawn, key=lambda block: sum([have[block] for have in maps]))
            blocks = list(islice(useful.search(1, first), most))
        self._free[blocks] = 0
        return blocks

    def next_run(self, now_s: float, *, is_near: bool, can_import: bool = True) -> Run | None:
        """Return a run to fetch, if any. Call `confirm` after `settling_s`, and `finished` at its end.

        With `is_near`, this site has a whole copy. Without `can_import`, none can be reached.
        """
        if self.is_done or (self._unanswered and now_s < self._began_s + ANSWER_S):
            return None
        near, far = self._offers(now_s, is_near=True), self._offers(now_s, is_near=False)
        imports = sum(not run.source for run in self._runs)
        run = None
        if len(self._runs) - imports < _CONVERSIONS:
            usable = self._free & ~self._only_whole
            if (same := near.by_version.pop(self.manifest, None)) is not None:
                usable &= ~same
            run = self._conversion(usable, near, now_s, is_near=True)
            is_starved = now_s - self._supplied_s >= _STARVED_S
            if run is None and not is_near and (is_starved or not near.relay_imports or self._passes_relays(now_s)):
                usable = self._free & ~self._only_whole if is_starved and not can_import else usable & ~near.promised
                run = self._conversion(usable, far, now_s, is_near=False)
                if run is not None and self._far_rate == math.inf:
                    self._far_rate = 0.0
        if run is None and can_import and imports < (_IMPORTS if self.partners else _LONE_IMPORTS):
            promised = near.promised if is_near else near.promised | far.promised
            unowned = self._free & ~promised if is_near or not self._is_origin_busy() else self._none()
            run = self._import(unowned | self._free & self._only_whole, now_s, is_near=is_near)
        if run is not None:
            self._free[run.blocks] = 0
            self._runs.append(run)
            self._claims_changed |= run.is_claimed
        return run

    def settling_s(self, run: Run) -> float:
        """Return how long to wait before `confirm`, so that the claims that neighbors made at the same time arrive."""
        peers = (self._peers[number] for number in self.partners)
        rtts_s = [peer.path.min_rtt_s or 0.0 for peer in peers if peer.site == self.site]
        if not rtts_s or not run.is_claimed or run.overtakes or self._yielded >= _MOST_YIELDED:
            return 0.0
        return min(2 * max(rtts_s) + _SETTLING_S, _LONGEST_SETTLING_S)

    def confirm(self, run: Run, now_s: float) -> None:
        """Take those blocks out of a run that a neighbor with a lower ID has claimed too. It may become empty."""
        theirs, run.began_s = self._none(), now_s
        for number, partner in self.partners.items():
            if (peer := self._peers[number]).site == self.site and peer.node < self.node and self._counts(number):
                for first, last in partner.claims:
                    theirs[first : last + 1] = 1
        if lost := [block for block in run.blocks if theirs[block] and not self._only_whole[block]]:
            run.blocks[:] = sorted(set(run.blocks).difference(lost))
            self.release(lost)
            self._yielded += 1
            self._claims_changed = True

    def finished(self, run: Run, left: Sequence[int], now_s: float) -> None:
        """Record that a run has ended, and that all of its blocks except those `left` were written."""
        self._runs.remove(run)
        made = sorted(set(run.blocks).difference(left))
        self.gained(made, now_s, traded=bool(run.source))
        if run.source and not run.is_near and run.blocks:
            self._far_rate = len(made) / max(now_s - run.began_s, 1e-6)
        if made and run.is_claimed and self._yielded >= _MOST_YIELDED:
            self._yielded = 0
        if left:
            self._waiting_s = now_s
            self.release(left)
            for number in self.holders(run.source, left):
                each = self.partners[number]
                if (
                    each.refusing_since_s == math.inf
                    and each.stalled_s < run.began_s
                    and not self.is_passed_over(number)
                ):
                    self._only_whole[left] |= each.have[left]  # the partner did not refuse, so the patches failed
        elif made and not run.source and made[0] not in self._urgent:  # a small file says nothing about the rate
            is_fragment = run.overtakes and len(made) < self._run_blocks()  # the next probe would be no longer
            is_warm = now_s - self._imported_s < _RATE_KNOWN_S
            self._import_s, self._imported_s = max(now_s - run.began_s, 1e-6), now_s
            keeps_rate = is_fragment and is_warm and self._import_s < _RUN_S
            self._import_rate = max(len(made) / self._import_s, self._import_rate if keeps_rate else 0.0)
            self._is_measured = is_fragment or (is_warm and self._run_blocks() < 1.5 * len(made))
        self._claims_changed |= run.is_claimed

    def _offers(self, now_s: float, *, is_near: bool) -> _Offers:
        offers = _Offers(promised=self._none())
        for number, partner in self.partners.items():
            if (self._peers[number].site == self.site) == is_near and self._counts(number):
                if now_s < partner.paused_until_s and (partner.manifest != self.manifest or not is_near):
                    offers.promised |= partner.have
                elif partner.manifest in offers.by_version:
                    offers.by_version[partner.manifest] |= partner.have
                else:
                    offers.by_version[partner.manifest] = partner.have.copy()
                offers.relay_imports |= bool(partner.claims) and self._peers[number].node in self.relays
                for first, last in partner.claims:
                    offers.promised[first : last + 1] = 1
        for blocks in offers.by_version.values():
            offers.promised |= blocks
        return offers

    def _counts(self, number: int) -> bool:
        partner = self.partners[number]
        if self.is_passed_over(number):
            return False
        return partner.manifest == self.manifest or self.can_use(partner.manifest, partner.have.count() + self.window)

    def _passes_relays(self, now_s: float) -> bool:
        """Whether to bypass the site's relays for remote partners, to measure them or because they are faster."""
        if now_s - self._compared_s < _STARVED_S:
            return OVERTAKING_GAIN * self._near_rate < self._far_rate
        self._near_rate, self._supplied, self._compared_s = self._supplied / (now_s - self._compared_s), 0, now_s
        self._far_rate = math.inf  # until a run has begun that measures it
        return True

    def _is_origin_busy(self) -> bool:
        """Whether the whole copies have joiners at their own sites, which import everything and pass it on."""
        joiners, copies = Counter[str](), Counter[str]()
        for number, peer in self._peers.items():
            if number in self.partners:
                joiners[peer.site] += self._counts(number)
            elif peer.record and any(head.stream == self.stream for head in peer.record.block_heads):
                copies[peer.site] += 1
        copies.pop(self.site, None)
        return bool(copies) and all(joiners[site] >= count for site, count in copies.items())

    def _conversion(self, usable: bitarray, offers: _Offers, now_s: float, *, is_near: bool) -> Run | None:
        versions = offers.by_version
        for version in dict.fromkeys([self.manifest, *self._recent, *versions]):
            if version in versions and (blocks := usable & versions[version]).any():
                self._recent = [version, *(each for each in self._recent if each != version)][:_CONVERSIONS]
                count = max(self.window // 4, 1) if is_near else min(self._share(), max(self.window // 4, 1))
                return Run(self._nearby(blocks, self._anywhere(blocks), count), version, is_near, now_s)
        return None

    def _import(self, unowned: bitarray, now_s: float, *, is_near: bool) -> Run | None:
        """Return a run of blocks that no partner will supply or, if partners are too slow, of any others."""
        if urgent := [block for block in self._urgent if unowned[block]][: max(self.window // 2, 1)]:
            return Run(urgent, b"", is_near, now_s)
        count = self._run_blocks()
        if unowned.any():
            self._traded, self._period_s, self._waiting_s = 0, now_s, now_s
            blocks = self._nearby(unowned, self._start(unowned), count)
            self._cursor = blocks[-1] + 1
            return Run(blocks, b"", is_near, now_s)
        if not self._overtakes(now_s):
            return None
        late = self._free if self._free.any() else self._wanted.copy()
        for run in self._runs if late is not self._free else ():
            late[run.blocks] &= bitarray([bool(run.source)] * len(run.blocks))
        if not late.any():
            return None
        return Run(self._nearby(late, self._anywhere(late), count), b"", is_near, now_s, overtakes=True)

    def _run_blocks(self) -> int:
        most, timely = max(self.window // 2, 1), int(self._import_rate * _RUN_S)
        if self.partners:
            return min(most, self._share(), max(timely, 1))
        return min(most, max(timely, min(len(self._have) // _LONE_RUNS, _LEAST_LONE), 1))

    def _start(self, unowned: bitarray) -> int:
        """Return the next block to import. Continuing in order reuses the chunks of the patches being applied."""
        if 0 <= self._cursor < len(unowned) and unowned[self._cursor]:
            return self._cursor
        return self._anywhere(unowned) if self.partners else unowned.find(1)

    def _overtakes(self, now_s: float) -> bool:
        """Whether to use whole copies instead of partners, to measure their rate or because they are faster."""
        is_known = now_s - self._imported_s < _RATE_KNOWN_S
        period_s = max(_LEAST_PERIOD_S, OVERTAKING_GAIN * self._import_s) if is_known else PROBE_S
        if now_s - self._period_s >= period_s:
            self._trade_rate = self._traded / (now_s - self._period_s)
            self._traded, self._period_s = 0, now_s
        if is_known and OVERTAKING_GAIN * self._trade_rate < self._import_rate:
            return True
        is_due = not (is_known and self._is_measured) and now_s - self._waiting_s >= PROBE_S
        return is_due and all(run.source for run in self._runs)

    def _share(self) -> int:
        return max(len(self._have) // (_RUNS_EACH * (len(self.partners) + 1)), 1)

    def _anywhere(self, blocks: bitarray) -> int:
        """Return a random block of `blocks`, or the start of its range if that is near, to avoid fragments."""
        block = count_n(blocks, self._rng.randrange(blocks.count()) + 1) - 1
        start = blocks.find(0, 0, block, right=True) + 1
        return start if block - start < min(self._share(), self.window) else block

    def _nearby(self, blocks: bitarray, first: int, count: int) -> list[int]:
        return list(islice(blocks.search(1, first, first + max(self.window // 2, count)), count))
