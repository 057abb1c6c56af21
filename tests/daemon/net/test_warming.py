"""Warming: how much padding a new lane carries, and when none. What the kernel says is made up: all is near here."""

import asyncio

import pytest
from daemon.single import member_of, until

from patchswarm.daemon.net import tcp_tuning
from patchswarm.daemon.net.congestion import Reading
from patchswarm.daemon.net.data_connection import DataConnection
from patchswarm.daemon.net.tcp_tuning import WARM_BYTES, Warming
from patchswarm.protocol.wire.data_frames import MAX_PADDING_BYTES

RTT_S = 0.01
FIRST_BYTES = 14_480


class Path:
    """A lane on a path whose window grows by `growth` with each window's worth that is sent."""

    def __init__(self, growth=2.0, rtt_s=RTT_S, window=FIRST_BYTES, queue_s=0.0):
        self.window, self.growth, self.rtt_s, self.queue_s = window, growth, rtt_s, queue_s
        self.is_fresh, self.path_is_lossy = True, False
        self.sent = []

    def read(self):
        return Reading(self.rtt_s + self.queue_s, self.rtt_s, 0, sum(self.sent), int(self.window))

    async def pad(self, size):
        if not self.is_fresh:
            return False
        self.sent.append(size)
        self.window *= self.growth
        return True


class Last(Path):
    """Comes after all others, and is near."""

    def __init__(self):
        super().__init__(rtt_s=0.0)
        self.has_its_turn = asyncio.Event()

    def read(self):
        self.has_its_turn.set()
        return super().read()


async def warm(*lanes, may_leave=lambda _: asyncio.sleep(0)):
    """Give each lane its turn."""
    warmer, last = Warming(may_leave), Last()
    for lane in (*lanes, last):
        warmer.add(lane)
    task = asyncio.create_task(warmer.run())
    async with asyncio.timeout(10):
        await last.has_its_turn.wait()
    task.cancel()


async def test_a_window_s_worth_is_sent_each_round_trip_until_the_window_is_warm():
    path = Path()
    await warm(path)
    assert path.sent == [FIRST_BYTES * 2**n for n in range(5)]
    assert path.window >= WARM_BYTES


async def test_where_packets_get_lost_the_next_lane_does_not_wait_long(monkeypatch):
    monkeypatch.setattr(tcp_tuning, "LOSSY_PATIENCE_S", 0.001)
    both = Path(rtt_s=1.0), Path(rtt_s=1.0)
    for path in both:
        path.path_is_lossy = True
    began = []
    for path in both:
        path.pad = lambda size, pad=path.pad, path=path: began.append(path) or pad(size)
    await warm(*both)
    assert began[:2] == list(both)


@pytest.mark.parametrize(
    "path",
    [
        Path(rtt_s=0.001),
        Path(queue_s=RTT_S / 2),
        Path(window=WARM_BYTES),
    ],
    ids=["near", "behind a queue", "warm already"],
)
async def test_no_padding_goes(path):
    await warm(path)
    assert path.sent == []


async def test_it_ends_when_the_window_grows_no_more():
    path = Path(growth=1.0)
    await warm(path)
    assert path.sent == [FIRST_BYTES]


@pytest.mark.parametrize(("windows", "sent"), [(9, 1), (11, 2)], ids=["a ninth of it", "an eleventh, then more"])
async def test_it_ends_when_a_window_s_worth_fills_a_good_part_of_the_path(windows, sent):
    path = Path()
    carries = windows * FIRST_BYTES  # in a round trip
    path.read = lambda: Reading(RTT_S * (1 + sum(path.sent[-1:]) / carries), RTT_S, 0, 0, int(path.window))
    await warm(path)
    assert path.sent == [FIRST_BYTES, 2 * FIRST_BYTES][:sent]
    assert path.window == 2**sent * FIRST_BYTES


async def test_a_window_that_grows_slowly_takes_no_more_than_a_peer_stands():
    path = Path(growth=1.01, window=WARM_BYTES // 2)
    await warm(path)
    assert sum(path.sent) == MAX_PADDING_BYTES


async def test_it_ends_when_a_chunk_is_sent():
    path = Path()

    async def may_leave(size):
        path.is_fresh = size == FIRST_BYTES

    await warm(path, may_leave=may_leave)
    assert path.sent == [FIRST_BYTES]


async def test_lanes_are_warmed_one_after_another_and_within_the_upload_limit():
    one, other, booked = Path(), Path(), []

    async def may_leave(size):
        booked.append(size)
        assert not other.sent or one.window >= WARM_BYTES

    await warm(one, other, may_leave=may_leave)
    assert one.sent == other.sent
    assert booked == one.sent + other.sent


async def test_a_peer_that_reads_nothing_does_not_hold_up_the_others(monkeypatch):
    monkeypatch.setattr(tcp_tuning, "PATIENCE_S", 0.05)
    stuck, path = Path(), Path()
    stuck.pad = lambda _: asyncio.Event().wait()
    await warm(stuck, path)
    assert path.sent


async def test_a_daemon_warms_the_first_lane_to_each_peer_and_sees_how_that_fares(head, root, monkeypatch):
    added, seen = [], []
    watch = DataConnection.watch
    monkeypatch.setattr(Warming, "add", lambda _, lane: added.append(lane))
    monkeypatch.setattr(DataConnection, "watch", lambda lane: seen.append(lane) or watch(lane))
    async with member_of(head, root) as member:
        await until(member.fleet.contacts.lanes)
        (peer,) = member.fleet.contacts.peers.values()
        peer._more_lanes()
        await until(lambda: len(peer.lanes) == 2)
        assert [lane for lane in added if lane in peer.lanes] == peer.lanes[:1]
        await until(lambda: peer.lanes[0] in seen)
