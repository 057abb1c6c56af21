"""Round-trip times, windows and delivery rates."""

import pytest

from patchswarm.protocol.swarm.request_window import LEAST_RTT_S, RATED_RTTS, RATED_S, RequestWindow


@pytest.fixture
def path():
    return RequestWindow()


def test_round_trips_are_smoothed_as_rfc_6298_says(path):
    path.measured_rtt(0.1)
    assert (path.srtt_s, path.rttvar_s) == (0.1, 0.05)
    path.measured_rtt(0.2)
    assert path.rttvar_s == pytest.approx(0.75 * 0.05 + 0.25 * 0.1)
    assert path.srtt_s == pytest.approx(0.875 * 0.1 + 0.125 * 0.2)
    assert path.min_rtt_s == 0.1


def test_queueing_delay_does_not_widen_the_window(path):
    path.measured_rtt(0.1)
    for _ in range(50):
        path.measured_rtt(3.0)
    path.goodput = 10e6
    assert path.window_bytes() == pytest.approx(2 * 10e6 * 0.1, rel=0.01)


def test_within_a_site_the_window_exceeds_the_bandwidth_delay_product(path):
    path.measured_rtt(0.0002)
    path.goodput = 100e6
    assert path.window_bytes() == pytest.approx(2 * 100e6 * LEAST_RTT_S)


def test_a_pause_of_one_round_trip_does_not_make_a_path_look_dead(path):
    rtt_s = 0.5
    assert rtt_s > RATED_S
    path.measured_rtt(rtt_s)
    path.begin(0.0)
    path.moved(100_000, 2 * rtt_s, asked=True)
    path.moved(100_000, 3 * rtt_s - 0.01, asked=True)
    assert path.rate is None, "TCP's window may have been full"
    path.moved(100_000, (1 + RATED_RTTS) * rtt_s, asked=True)
    assert path.rate == pytest.approx(100_000 / (RATED_RTTS * rtt_s))
