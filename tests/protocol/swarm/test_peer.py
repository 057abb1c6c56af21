"""One peer's request window, deadlines and stall detection."""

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


def test_two_chunks_are_requested_however_large_they_are(peer):
    ask(peer, 1, size=4 * MIN_WINDOW_BYTES)
    assert peer.has_room()
    ask(peer, 1, size=4 * MIN_WINDOW_BYTES)
    assert not peer.has_room()


def test_a_slow_peer_has_one_request_until_most_of_it_has_arrived(peer):
    peer.path.measured_rtt(0.2)
    peer.path.goodput = MIN_WINDOW_BYTES
    ask(peer, 1, size=4 * MIN_WINDOW_BYTES)
    assert not peer.has_room()
    peer.progressed(2 * MIN_WINDOW_BYTES, 1.0)
    assert peer.left_bytes() == 2 * MIN_WINDOW_BYTES
    assert not peer.has_room()
    peer.progressed(3 * MIN_WINDOW_BYTES + 1, 2.0)
    assert peer.has_room()


@pytest.mark.parametrize(("rtt_s", "chunks"), [(0.001, 1), (0.2, 2)], ids=["neighbor", "another site"])
def test_a_remote_peer_gets_the_next_request_well_before_the_first_completes(peer, rtt_s, chunks):
    peer.path.measured_rtt(rtt_s)
    peer.path.goodput = 16 * MIN_WINDOW_BYTES
    asked = 0
    while peer.has_room():
        ask(peer, 1, size=7 * MIN_WINDOW_BYTES)
        asked += 1
    assert asked == chunks


def test_a_fast_peer_has_two_requests_however_small_its_window(peer):
    peer.path.measured_rtt(0.001)
    peer.path.goodput = 1e9
    ask(peer, 1, size=16 * MIN_WINDOW_BYTES)
    assert peer.has_room(), "it would finish before the next progress report"


def test_received_and_moved_requests_leave_the_window(peer):
    first, _, third = ask(peer, 3)
    peer.progressed(CHUNK + 100, 0.1)
    peer.mark_received(peer.request(first).name)
    peer.mark_received(peer.request(first).name)
    assert peer.left_bytes() == 2 * CHUNK - 100
    assert peer.mark_moved(peer.request(third)) == third
    assert peer.left_bytes() == CHUNK - 100
    peer.close_request(first, 0.2, arrived=True)
    assert peer.left_bytes() == CHUNK - 100


def test_header_bytes_do_not_accumulate(peer):
    for second in range(9):
        (number,) = ask(peer, 1, now_s=second)
        peer.mark_received(peer.request(number).name)
        peer.close_request(number, second + 0.5, arrived=True)
        peer.progressed((second + 1) * (CHUNK + 100), second + 0.6)
    ask(peer, 1, now_s=10.0)
    assert peer.left_bytes() == CHUNK


def test_queued_chunks_complete_in_order_at_the_current_rate(peer):
    peer.path.measured_rtt(0.1)
    peer.path.goodput = 10e6
    ask(peer, 2, now_s=1.0)
    assert [left_s for _, left_s in peer.queue()] == pytest.approx([CHUNK / 10e6, 2 * CHUNK / 10e6])
    peer.progressed(CHUNK // 4, 1.2)
    assert peer.path.rate is None, "the first round trip is too short to measure"
    peer.progressed(CHUNK // 2, 1.1 + RATED_S)
    assert peer.path.rate == pytest.approx(CHUNK / 2 / RATED_S)
    assert [left_s for _, left_s in peer.queue()] == pytest.approx([RATED_S, 3 * RATED_S])
    peer.progressed(CHUNK // 2, 1.2 + 2 * RATED_S)
    assert next(left_s for _, left_s in peer.queue()) > 3600, "nothing arrives"
    assert peer.wait_s(CHUNK) > 3600


def test_the_window_is_twice_the_bandwidth_delay_product(peer):
    peer.path.measured_rtt(0.2)
    (number,) = ask(peer, 1, size=1_000_000)
    peer.close_request(number, 0.2, arrived=True)
    assert peer.path.goodput == pytest.approx(5e6)
    assert peer.path.window_bytes() == pytest.approx(2 * 5e6 * 0.2, rel=0.01)


def test_a_chunk_takes_a_round_trip_plus_the_queue_before_it(peer):
    peer.path.measured_rtt(0.2)
    assert peer.wait_s(9 * FIRST_WINDOW_BYTES) == pytest.approx(0.2 + 0.2 * math.log2(10)), "as long as slow start"
    peer.path.goodput = 10e6
    ask(peer, 3)
    assert peer.wait_s(CHUNK) == pytest.approx(0.2 + 4 * CHUNK / 10e6)


def test_a_prefetch_stays_outside_the_window_until_it_is_promoted(peer):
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
    assert peer.path.goodput == pytest.approx(MIN_WINDOW_BYTES / 0.4), "as if requested a round trip earlier"


def test_a_prefetch_that_arrives_before_its_promotion_gives_no_rate_sample(peer):
    number = peer.add_prefetch(ATTEMPT, 7, b"name", CHUNK, 1.0)
    assert peer.close_request(number, 1.5, arrived=True).ordinal == 7
    assert peer.path.goodput == 0.0
    assert (peer.inflight_bytes, peer.prefetch_bytes, peer.by_name) == (0, 0, {})


@pytest.mark.parametrize("windows", [1, 2])
def test_prefetches_fill_the_given_number_of_windows(peer, windows):
    asked = 0
    while peer.has_prefetch_room(windows):
        peer.add_prefetch(ATTEMPT, asked, b"%032d" % asked, CHUNK, 0.0)
        asked += 1
    assert (asked - 1) * CHUNK < windows * MIN_WINDOW_BYTES <= asked * CHUNK


def test_within_a_site_the_best_rate_expires_soon(peer):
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


def test_the_best_rate_is_kept_for_a_while(peer):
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


def test_a_rejected_request_frees_its_window_space_and_gives_no_rate_sample(peer):
    numbers = ask(peer, 3)
    for number in numbers:
        assert peer.close_request(number, 1.0, arrived=False) is not None
        assert peer.close_request(number, 1.0, arrived=False) is None, "closed once"
    assert peer.inflight_bytes == 0
    assert peer.path.goodput == 0
    assert not peer.by_name


def test_deadlines_grow_with_the_queue_up_to_a_limit(peer):
    numbers = ask(peer, 200, size=4_000_000)
    deadlines = [peer.requests[number].deadline_s for number in numbers]
    assert deadlines == sorted(deadlines)
    assert deadlines[0] >= MIN_DEADLINE_S
    assert deadlines[-1] == MAX_DEADLINE_S


def test_a_deadline_is_extended_only_while_bytes_arrive(peer):
    peer.path.measured_rtt(0.1)
    peer.path.goodput = 20e6
    numbers = ask(peer, 2, size=2_000_000)
    first, second = (peer.requests[number] for number in numbers)
    assert second.deadline_s == MIN_DEADLINE_S
    assert not peer.extend_deadline(first, MIN_DEADLINE_S), "nothing has arrived"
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


def test_a_request_stalls_when_no_bytes_of_any_chunk_arrive(peer):
    peer.path.measured_rtt(0.05)
    patience_s = STALL_S + 4 * 0.05
    first, second = ask(peer, 2, 10.0)
    assert not peer.has_stalled(peer.requests[first], 10.0 + patience_s)
    assert peer.has_stalled(peer.requests[first], 10.1 + patience_s)
    peer.progressed(1, 11.0)
    assert not peer.has_stalled(peer.requests[second], 11.0 + patience_s), "bytes of another chunk count"
    peer.progressed(1, 12.0)
    assert peer.has_stalled(peer.requests[second], 11.1 + patience_s), "the same bytes do not count again"


def test_an_earlier_pause_does_not_stall_a_new_request(peer):
    (number,) = ask(peer, 1, 100.0)
    assert not peer.has_stalled(peer.requests[number], 100.5)


def test_an_inflated_round_trip_does_not_delay_stall_detection(peer):
    peer.path.measured_rtt(5.0)
    (number,) = ask(peer, 1)
    assert peer.has_stalled(peer.requests[number], MAX_STALL_S + 0.1)


def test_a_chunk_that_is_being_verified_does_not_stall(peer):
    first, second = ask(peer, 2)
    peer.mark_received(peer.requests[first].name)
    assert not peer.has_stalled(peer.requests[first], 60.0)
    assert peer.has_stalled(peer.requests[second], 60.0)


def test_a_pause_in_reading_does_not_count_against_the_peer(peer):
    (number,) = ask(peer, 1)
    peer.extend_deadlines(9.9)
    assert not peer.has_stalled(peer.requests[number], 10.0)


def test_the_pace_covers_only_time_with_pending_requests(peer):
    peer.path.measured_rtt(0.01)
    peer.progressed(500_000, 4.0)
    ask(peer, 1, 5.0)
    peer.path.measure_pace(5.0 + PACE_S)
    assert peer.path.pace is None, "too early to say"
    peer.progressed(520_000, 6.0)
    peer.path.measure_pace(7.0)
    assert peer.path.pace == pytest.approx(10_000)


def test_a_peer_is_stuck_when_all_its_requests_are_late(peer):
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


def test_a_peer_that_is_always_busy_is_doubtful_until_it_sends_something(peer):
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
    assert not peer.is_doubtful, "part of a chunk has arrived meanwhile"


@pytest.mark.parametrize(("rtt_s", "chunks"), [(0.25, 8), (0.001, 2)], ids=["far", "near"])
def test_on_a_long_path_every_data_connection_may_have_a_request(peer, rtt_s, chunks):
    peer.path.measured_rtt(rtt_s)
    peer.data_connections = 8
    for _ in range(chunks):
        assert peer.has_room()
        ask(peer, 1, size=16 * MIN_WINDOW_BYTES)
    assert not peer.has_room()
