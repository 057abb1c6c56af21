"""Warming: a new lane to another place carries padding, until TCP has found out that the path takes more than at first.

Each connection begins with ten packets and doubles them every round trip. Between continents that takes the better part
of a second, in which the first version after a host has joined, or has come back, would crawl. Where the kernel forgets
what it found out once a connection was idle (`net.ipv4.tcp_slow_start_after_idle`), this is in vain, and costs little.

Nudging: what was said on a path that loses packets is followed by empty words until the other side has it.

A lost packet is missed when a later one arrives. Nodes say little to each other, so that none may for long: the kernel
then waits for a timer, for half a second at first, and for twice as long each time that what it sends again gets lost
as well. Meanwhile nobody hears what there is to be had, or is asked for it.

Scouting: what gets lost of the first words to a peer tells whether the path loses packets, before chunks have to.

Nodes say little, but each word is a packet of its own: there are more of them than of the padding that warms lanes.

Restraint: on paths that lose packets, all lanes together send little faster than this host gets anything through.

BBR sends 2.9 times as fast as a connection ever got something through, until it has had something to send for several
round trips without a pause. Lanes pause between chunks, so that it goes on like that for good: each chunk leaves at
once, the links that all lanes share drop one packet in six, and now and then a lane waits for one of them for long.
"""

from __future__ import annotations

import asyncio
import statistics
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Final

from ...protocol.wire.data_frames import MAX_PADDING_BYTES
from .congestion import UNLIMITED, Congestion, Reading
from .data_connection import DataConnection

if TYPE_CHECKING:
    from .data_connection import DataConnection

WARM_BYTES: Final = 256 * 1024
"""A window of this size is warm. A larger one would leave all at once when chunks are sent over several lanes, and
overrun the queue of the link that they share."""

ENOUGH_SHARE: Final = 0.1
"""Padding that makes round trips longer by this share fills a good part of the path. Several lanes share it, and begin
at once with a new version: larger windows would overrun its queue."""

_ROUND: Final = 1.25
"""Round trips until the window has grown by what was sent."""

PATIENCE_S: Final = 5.0
"""A lane whose peer reads nothing holds up those that come after it no longer than this."""

LOSSY_PATIENCE_S: Final = 0.2
"""And one on a path that loses packets, of which there are two to each peer."""

NUDGE_S: Final = 0.05
"""Between two empty words, and before the first."""

MOST_NUDGES: Final = 40
"""After so many the path is cut, not lossy."""

SCOUT_S: Final = 0.25
"""Between two looks: a round trip between continents."""

FIRST_PACKETS: Final = 300
"""Only so many count: in hours of words any path loses a few."""

SPREAD: Final = 2.2
"""Lanes may send so many times as fast as was reached, together, or each alone: they have to be able to grow."""

SHORT_QUEUE_S: Final = 0.02
LONG_QUEUE_S: Final = 0.08
"""The longer the queue that they meet the less: with this one as fast as was reached. It keeps the link busy."""

LOOKS: Final = 3
"""A rate is taken over so many looks, a tenth of a second each: what arrives does so in bursts."""

REMEMBERED: Final = 20
"""Looks among which the best rate counts."""

UNPACED: Final = 6
"""Looks that find something before anything is held back."""

PAUSE_S: Final = 1.0
"""When nothing has arrived for so long all of it is forgotten: a few small chunks do not hold back the next version."""

LEAST_RATE: Final = 500_000
"""Bytes per second that every lane may send at."""


class Warming:
    """Warms one lane after another: together they would fill a slow link.

    `may_leave(size)` counts bytes that are about to leave, and waits until the upload limit lets them go.
    """

    def __init__(self, may_leave: Callable[[int], Awaitable[None]]) -> None:
        self._may_leave = may_leave
        self._lanes: asyncio.Queue[DataConnection] = asyncio.Queue()

    def add(self, lane: DataConnection) -> None:
        """Warm a lane when its turn has come, unless it carries chunks by then."""
        self._lanes.put_nowait(lane)

    async def run(self) -> None:
        """Warm lanes until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                lane = await self._lanes.get()
                warmed = tasks.create_task(self._warm(lane))
                await asyncio.wait({warmed}, timeout=LOSSY_PATIENCE_S if lane.path_is_lossy else PATIENCE_S)

    async def _warm(self, lane: DataConnection) -> None:
        """Send a window's worth each round trip, as long as that widens the window and no queue is seen on the path."""
        window = sent = 0
        while lane.is_fresh and sent < MAX_PADDING_BYTES:
            now = lane.read()
            if now is None or now.is_near or not now.queue_is_short or not window < now.window_bytes < WARM_BYTES:
                return
            if window and not now.is_longer_by_less(ENOUGH_SHARE):
                return
            window = now.window_bytes
            size = min(window, MAX_PADDING_BYTES - sent)
            sent += size
            await self._may_leave(size)
            if not await lane.pad(size):
                return
            await asyncio.sleep(_ROUND * now.rtt_s)


class Nudging:
    """Looks after the words on one connection. `read()` is what the kernel says of it, `nudge()` sends an empty one."""

    def __init__(self, read: Callable[[], Reading | None], nudge: Callable[[], None]) -> None:
        self._read = read
        self._nudge = nudge
        self._is_waiting = False
        self._has_spoken = False  # since the last look
        self._nudges = 0  # since the last word

    def said(self) -> None:
        """Note a word."""
        self._has_spoken = True
        self._wait()

    def _wait(self) -> None:
        if not self._is_waiting:
            self._is_waiting = True
            asyncio.get_running_loop().call_later(NUDGE_S, self._look)

    def _look(self) -> None:
        self._is_waiting = False
        has_spoken, self._has_spoken = self._has_spoken, False
        if has_spoken:  # which was a nudge for all that came before
            self._nudges = 0
        now = self._read()
        # The last packets are the nudges: when no more than those are under way, every word has arrived.
        if now is None or now.is_near or now.packets <= self._nudges or self._nudges == MOST_NUDGES:
            return
        if not has_spoken:
            self._nudges += 1
            self._nudge()
        self._wait()


async def scout(read: Callable[[], Reading | None], congestion: Congestion, found: Callable[[], object]) -> None:
    """Watch the first packets of a connection; `read()` is what the kernel says of it.

    Calls `found` when they have shown that packets get lost on paths from here. Ends with the connection, or when
    chunks are asked for: full links lose packets, too.
    """
    uplink = congestion.uplink
    before = read()
    while before is not None and uplink.is_quiet and not before.is_near and before.sent_packets < FIRST_PACKETS:
        await asyncio.sleep(SCOUT_S)
        now = read()
        if now is None or not uplink.is_quiet:
            return
        was_lossy = uplink.is_lossy
        before = congestion.look(before, now)
        if uplink.is_lossy and not was_lossy:
            found()


class Restraint:
    """Limits the lanes to other places that bear loss, by what arrives over all of them, and over each."""

    def __init__(self) -> None:
        self._looks: deque[tuple[float, dict[DataConnection, int]]] = deque(
            maxlen=LOOKS
        )  # seconds, and bytes that arrived
        self._rates: deque[dict[DataConnection, float]] = deque(maxlen=REMEMBERED)
        self._arrived_at_s = 0.0
        self._arrived: dict[DataConnection, int] = {}

    def look(self, lanes: Iterable[DataConnection], now_s: float) -> None:
        """See what has arrived since the last look, a tenth of a second ago."""
        far = {lane: reading for lane in lanes if (reading := lane.lossy_reading) is not None}
        before, self._arrived = self._arrived, {lane: reading.acked_bytes for lane, reading in far.items()}
        moved = {lane: now - before[lane] for lane, now in self._arrived.items() if now > before.get(lane, now)}
        passed_s = now_s - self._arrived_at_s
        if passed_s >= PAUSE_S and self._looks:
            self._looks.clear()
            self._rates.clear()
            for lane in far:
                lane.pace(UNLIMITED)
        if not moved:
            return
        self._arrived_at_s = now_s
        if passed_s < PAUSE_S:
            self._looks.append((passed_s, moved))
            self._rates.append(self._rates_now())
        if len(self._rates) > UNPACED:
            queues_s = [each.queue_s for lane, each in far.items() if each.is_under_way or lane.has_more]
            spread = _spread(statistics.median(queues_s or [0.0]))
            share = max(sum(rates.values()) for rates in self._rates) / max(len(queues_s), 1)
            for lane in far:
                own = max(rates.get(lane, 0.0) for rates in self._rates)  # one may be far faster than the others
                lane.pace(max(int(spread * max(share, own)), LEAST_RATE))

    def _rates_now(self) -> dict[DataConnection, float]:
        """Bytes per second over each lane in the last LOOKS looks."""
        passed_s = sum(each_s for each_s, _ in self._looks)
        arrived: Counter[DataConnection] = Counter()
        for _, moved in self._looks:
            arrived.update(moved)
        return {lane: size / passed_s for lane, size in arrived.items()}


def _spread(queue_s: float) -> float:
    """How many times as fast as was reached lanes may send, by the queue that they meet."""
    full = (queue_s - SHORT_QUEUE_S) / (LONG_QUEUE_S - SHORT_QUEUE_S)
    return SPREAD + (1.0 - SPREAD) * min(max(full, 0.0), 1.0)
