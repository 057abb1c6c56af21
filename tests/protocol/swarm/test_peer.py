"""Links: windows, deadlines, strikes and what is remembered of a peer's word."""

import math

import pytest

from patchswarm.protocol.swarm.peer import REFUSING_S, PeerState
from patchswarm.protocol.swarm.request_window import (
    FIRST_WINDOW_BYTES,
    MAX_DEADLINE_S,
    MAX_STALL_S,
    MIN_DEADLINE_S,
    MIN_WINDOW_BYTES,
    NEAR_MEMORY_S,
    PACE_S,
    RATE_MEMORY_S,
    RATED_S,
    STALL_S,
)

ATTEMPT = bytes(16)
CHUNK = 40_000


@pytest.fixture
def peer():
    return PeerState(0, bytes(32), bytes(32), True, 0.0, 0.0)


def ask(peer, count, now_s=0.0, size=CHUNK):
    return [peer.add_request(ATTEMPT, number, b"%032d" % number, size, now_s) for number in range(count)]


def test_the_window_is_small_until_a_rate_is_known(peer):
    assert peer.path.window_bytes() == MIN_WINDOW_BYTES
    asked = 0
    while peer.has_room():
        ask(peer, 1)
        asked += 1
    assert (asked - 1) * CHUNK < MIN_WINDOW_BYTES <= asked * CHUNK


def test_two_chunks_are_asked_for_however_large_they_are(peer):
    ask(peer, 1, size=4 * MIN_WINDOW_BYTES)
    assert peer.has_room()
    ask(peer, 1, size=4 * MIN_WINDOW_BYTES)
    assert not peer.has_room()


def test_a_slow_peer_has_one_chunk_to_send_until_most_of_it_has_come(peer):
    peer.path.measured_rtt(0.2)
    peer.path.goodput = MIN_WINDOW_BYTES
    ask(peer, 1, size=4 * MIN_WINDOW_BYTES)
    assert not peer.has_room()
    peer.progressed(2 * MIN_WINDOW_BYTES, 1.0)
    assert peer.left_bytes() == 2 * MIN_WINDOW_BYTES
    assert not peer.has_room()
    peer.progressed(3 * MIN_WINDOW_BYTES + 1, 2.0)
    assert peer.has_room()


@pytest.mark.parametrize(("rtt_s", "chunks"), [(0.001, 1), (0.2, 2)], ids=["mate", "another site"])
def test_who_is_far_has_the_next_chunk_to_send_well_before_the_first_is_through(peer, rtt_s, chunks):
    peer.path.measured_rtt(rtt_s)
    peer.path.goodput = 16 * MIN_WINDOW_BYTES
    asked = 0
    while peer.has_room():
        ask(peer, 1, size=7 * MIN_WINDOW_BYTES)
        asked += 1
    assert asked == chunks


def test_a_fast_peer_has_two_chunks_to_send_however_small_its_window(peer):
    peer.path.measured_rtt(0.001)
    peer.path.goodput = 1e9
    ask(peer, 1, size=16 * MIN_WINDOW_BYTES)
    assert peer.has_room(), "it would be through before anyone looks"


def test_what_has_come_whole_is_not_left_to_come_nor_what_was_moved(peer):
    first, _, third = ask(peer, 3)
    peer.progressed(CHUNK + 100, 0.1)
    peer.mark_received(peer.request(first).name)
    peer.mark_received(peer.request(first).name)
    assert peer.left_bytes() == 2 * CHUNK - 100
    assert peer.mark_moved(peer.request(third)) == third
    assert peer.left_bytes() == CHUNK - 100
    peer.close_request(first, 0.2, arrived=True)
    assert peer.left_bytes() == CHUNK - 100


def test_the_bytes_of_headers_do_not_add_up_over_time(peer):
    for second in range(9):
        (number,) = ask(peer, 1, now_s=second)
        peer.mark_received(peer.request(number).name)
        peer.close_request(number, second + 0.5, arrived=True)
        peer.progressed((second + 1) * (CHUNK + 100), second + 0.6)
    ask(peer, 1, now_s=10.0)
    assert peer.left_bytes() == CHUNK


def test_chunks_come_in_turn_at_the_rate_of_the_moment(peer):
    peer.path.measured_rtt(0.1)
    peer.path.goodput = 10e6
    ask(peer, 2, now_s=1.0)
    assert [left_s for _, left_s in peer.queue()] == pytest.approx([CHUNK / 10e6, 2 * CHUNK / 10e6])
    peer.progressed(CHUNK // 4, 1.2)
    assert peer.path.rate is None, "it cannot have come before a round trip: that is too short a time to measure"
    peer.progressed(CHUNK // 2, 1.1 + RATED_S)
    assert peer.path.rate == pytest.approx(CHUNK / 2 / RATED_S)
    assert [left_s for _, left_s in peer.queue()] == pytest.approx([RATED_S, 3 * RATED_S])
    peer.progressed(CHUNK // 2, 1.2 + 2 * RATED_S)
    assert next(left_s for _, left_s in peer.queue()) > 3600, "nothing comes"
    assert peer.wait_s(CHUNK) > 3600


def test_the_window_holds_twice_what_fills_the_path(peer):
    peer.path.measured_rtt(0.2)
    (number,) = ask(peer, 1, size=1_000_000)
    peer.close_request(number, 0.2, arrived=True)
    assert peer.path.goodput == pytest.approx(5e6)
    assert peer.path.window_bytes() == pytest.approx(2 * 5e6 * 0.2, rel=0.01)


def test_a_chunk_takes_a_round_trip_and_its_turn_behind_what_is_under_way(peer):
    peer.path.measured_rtt(0.2)
    assert peer.wait_s(9 * FIRST_WINDOW_BYTES) == pytest.approx(0.2 + 0.2 * math.log2(10)), "as long as slow start"
    peer.path.goodput = 10e6
    ask(peer, 3)
    assert peer.wait_s(CHUNK) == pytest.approx(0.2 + 4 * CHUNK / 10e6)


def test_what_a_peer_has_yet_to_get_stays_outside_the_window_until_it_has_it(peer):
    peer.path.measured_rtt(0.2)
    number = peer.add_prefetch(ATTEMPT, 7, b"name", MIN_WINDOW_BYTES, 1.0)
    assert peer.inflight_bytes == 0
    assert not peer.is_stuck
    assert math.isinf(peer.request(number).deadline_s)
    peer.promote_prefetch(number, 5.0)
    assert peer.prefetch_bytes == 0
    assert peer.inflight_bytes == MIN_WINDOW_BYTES
    assert 5.0 < peer.request(number).deadline_s < 5.0 + MAX_DEADLINE_S
    peer.close_request(number, 5.2, arrived=True)
    assert peer.path.goodput == pytest.approx(MIN_WINDOW_BYTES / 0.4), "as if asked for a round trip before"


def test_what_comes_before_the_peer_has_said_so_measures_nothing(peer):
    number = peer.add_prefetch(ATTEMPT, 7, b"name", CHUNK, 1.0)
    assert peer.close_request(number, 1.5, arrived=True).ordinal == 7
    assert peer.path.goodput == 0.0
    assert (peer.inflight_bytes, peer.prefetch_bytes, peer.by_name) == (0, 0, {})


@pytest.mark.parametrize("windows", [1, 2])
def test_as_much_is_asked_for_in_advance_as_so_many_windows_hold(peer, windows):
    asked = 0
    while peer.has_prefetch_room(windows):
        peer.add_prefetch(ATTEMPT, asked, b"%032d" % asked, CHUNK, 0.0)
        asked += 1
    assert (asked - 1) * CHUNK < windows * MIN_WINDOW_BYTES <= asked * CHUNK


def test_within_a_site_the_best_rate_is_forgotten_soon_for_mates_share_their_links(peer):
    peer.path.measured_rtt(0.0002)
    (quick,) = ask(peer, 1, 0.0)
    peer.close_request(quick, 0.001, arrived=True)
    best = peer.path.goodput
    (slow,) = ask(peer, 1, 0.5)
    peer.close_request(slow, 1.0, arrived=True)
    assert peer.path.goodput == best
    (slow,) = ask(peer, 1, NEAR_MEMORY_S)
    peer.close_request(slow, NEAR_MEMORY_S + 0.5, arrived=True)
    assert peer.path.goodput < best / 10


def test_the_best_rate_counts_for_a_while(peer):
    peer.path.measured_rtt(0.1)
    (fast,) = ask(peer, 1)
    peer.close_request(fast, 0.01, arrived=True)
    best = peer.path.goodput
    (slow,) = ask(peer, 1, 1.0)
    peer.close_request(slow, 2.0, arrived=True)
    assert peer.path.goodput == best
    (slow,) = ask(peer, 1, RATE_MEMORY_S + 1)
    peer.close_request(slow, RATE_MEMORY_S + 2, arrived=True)
    assert peer.path.goodput < best


def test_a_request_that_is_rejected_gives_its_room_back_and_measures_nothing(peer):
    numbers = ask(peer, 3)
    for number in numbers:
        assert peer.close_request(number, 1.0, arrived=False) is not None
        assert peer.close_request(number, 1.0, arrived=False) is None, "closed once"
    assert peer.inflight_bytes == 0
    assert peer.path.goodput == 0
    assert not peer.by_name


def test_deadlines_grow_with_what_is_asked_and_have_an_end(peer):
    numbers = ask(peer, 200, size=4_000_000)
    deadlines = [peer.requests[number].deadline_s for number in numbers]
    assert deadlines == sorted(deadlines)
    assert deadlines[0] >= MIN_DEADLINE_S
    assert deadlines[-1] == MAX_DEADLINE_S


def test_a_deadline_moves_on_with_what_comes_and_not_without(peer):
    peer.path.measured_rtt(0.1)
    peer.path.goodput = 20e6
    numbers = ask(peer, 2, size=2_000_000)
    first, second = (peer.requests[number] for number in numbers)
    assert second.deadline_s == MIN_DEADLINE_S
    assert not peer.extend_deadline(first, MIN_DEADLINE_S), "nothing has come"
    for tenth in range(1, 21):
        peer.progressed(tenth * 100_000, tenth / 10)
    assert peer.extend_deadline(second, MIN_DEADLINE_S)
    assert MIN_DEADLINE_S + 3 * 2.0 < second.deadline_s < MIN_DEADLINE_S + 5 * 2.0, (
        "as long as the rest takes at 1 MB/s"
    )
    assert not peer.extend_deadline(second, MAX_DEADLINE_S), "not for ever"


def test_a_trickle_cannot_make_a_deadline_of_days(peer):
    peer.path.goodput = 1.0
    (number,) = ask(peer, 1)
    assert peer.requests[number].deadline_s <= MAX_DEADLINE_S


def test_a_request_stalls_when_nothing_of_any_chunk_comes_for_a_while(peer):
    peer.path.measured_rtt(0.05)
    patience_s = STALL_S + 4 * 0.05
    first, second = ask(peer, 2, 10.0)
    assert not peer.has_stalled(peer.requests[first], 10.0 + patience_s)
    assert peer.has_stalled(peer.requests[first], 10.1 + patience_s)
    peer.progressed(1, 11.0)
    assert not peer.has_stalled(peer.requests[second], 11.0 + patience_s), "what comes of another chunk counts"
    peer.progressed(1, 12.0)
    assert peer.has_stalled(peer.requests[second], 11.1 + patience_s), "the same bytes do not count again"


def test_what_was_just_asked_for_does_not_stall_because_of_a_pause_before(peer):
    (number,) = ask(peer, 1, 100.0)
    assert not peer.has_stalled(peer.requests[number], 100.5)


def test_a_peer_that_makes_its_round_trips_look_long_is_not_waited_for_longer(peer):
    peer.path.measured_rtt(5.0)
    (number,) = ask(peer, 1)
    assert peer.has_stalled(peer.requests[number], MAX_STALL_S + 0.1)


def test_a_chunk_that_is_here_and_being_verified_does_not_stall(peer):
    first, second = ask(peer, 2)
    peer.mark_received(peer.requests[first].name)
    assert not peer.has_stalled(peer.requests[first], 60.0)
    assert peer.has_stalled(peer.requests[second], 60.0)


def test_nobody_is_blamed_for_what_this_node_did_not_read(peer):
    (number,) = ask(peer, 1)
    peer.extend_deadlines(9.9)
    assert not peer.has_stalled(peer.requests[number], 10.0)


def test_the_pace_is_what_came_while_something_was_asked_for(peer):
    peer.path.measured_rtt(0.01)
    peer.progressed(500_000, 4.0)
    ask(peer, 1, 5.0)
    peer.path.measure_pace(5.0 + PACE_S)
    assert peer.path.pace is None, "too early to say"
    peer.progressed(520_000, 6.0)
    peer.path.measure_pace(7.0)
    assert peer.path.pace == pytest.approx(10_000)


def test_a_peer_is_stuck_when_all_it_was_asked_is_late(peer):
    numbers = ask(peer, 2)
    assert not peer.is_stuck
    peer.time_out(peer.requests[numbers[0]], 5.0)
    assert not peer.is_stuck
    peer.time_out(peer.requests[numbers[1]], 5.0)
    assert peer.is_stuck
    peer.close_request(numbers[0], 6.0, arrived=True)
    assert peer.is_stuck
    peer.close_request(numbers[1], 6.0, arrived=True)
    assert not peer.is_stuck
    assert peer.late_requests == 0


def test_a_peer_that_never_has_time_is_not_waited_for_until_it_sends_something(peer):
    peer.refused(10.0)
    peer.refused(10.0 + REFUSING_S - 0.1)
    assert not peer.is_doubtful
    peer.refused(10.0 + REFUSING_S)
    assert peer.is_doubtful
    (number,) = ask(peer, 1, 20.0)
    peer.close_request(number, 21.0, arrived=True)
    assert not peer.is_doubtful
    peer.refused(22.0)
    peer.progressed(peer.path.moved_bytes + 1000, 24.0)
    peer.refused(22.0 + REFUSING_S)
    assert not peer.is_doubtful, "a part of a chunk has come meanwhile"


@pytest.mark.parametrize(("rtt_s", "chunks"), [(0.25, 8), (0.001, 2)], ids=["far", "near"])
def test_over_a_long_path_every_lane_has_a_chunk_to_carry(peer, rtt_s, chunks):
    peer.path.measured_rtt(rtt_s)
    peer.data_connections = 8
    for _ in range(chunks):
        assert peer.has_room()
        ask(peer, 1, size=16 * MIN_WINDOW_BYTES)
    assert not peer.has_room()
