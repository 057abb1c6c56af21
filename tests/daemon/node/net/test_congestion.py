"""Choosing the congestion control: loss without queueing delay marks a path as lossy."""

import functools
import re
import socket
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.daemon.node.net.data.congestion import LEAST_STRAY, LOSSY_S, STANDS_ROUNDS, Reading, Uplink, read

LEAST_S = 0.1


def seen(congestion, *looks, least_s=LEAST_S, deviation_s=0.0):
    """Feed in readings of one connection, given as pairs of queueing delay and retransmitted packets."""
    readings = [
        Reading(least_s + queue_s, least_s, resent, 9000 * at, deviation_s=deviation_s)
        for at, (queue_s, resent) in enumerate(looks)
    ]
    return judged(congestion, *readings)


def judged(congestion, *readings):
    if readings:
        functools.reduce(congestion.look, readings)
    return congestion.uplink.is_lossy


class Here:
    """This host's uplink, its clock, and the sites and nodes that it has sent loss reports for."""

    def __init__(self):
        self.now_s, self.said, self.strayed = 0.0, [], []
        self.uplink = Uplink(self.said.append, lambda: self.now_s, self.strayed.append)

    def to(self, site, node=b"one"):
        return self.uplink.path_to(site, node)


@pytest.fixture
def here():
    return Here()


@pytest.fixture
def congestion(here):
    return here.to("far")


def loses(congestion):
    """Make a path show stray losses."""
    return seen(congestion, *((0.0, number) for number in range(LEAST_STRAY + 1)))


def test_loss_in_a_long_queue_is_congestion_however_often_it_happens(congestion):
    assert not seen(congestion, *((0.05 + 0.001 * (number % 9), 10 * number) for number in range(100)))


def test_a_path_is_lossy_after_the_second_loss_in_a_short_queue(congestion):
    assert not seen(congestion, (0.0, 0), (0.05, 0), (0.001, 0), (0.001, 1))
    assert seen(congestion, (0.001, 1), (0.001, 3))


def test_several_losses_at_once_are_a_brief_queue_overflow(congestion):
    assert not seen(congestion, *((0.0, 5 * number) for number in range(20)))


def test_round_trip_variation_reveals_a_queue_that_has_drained(here):
    assert not seen(here.to("far"), *((0.0, number) for number in range(20)), deviation_s=0.03)
    assert seen(here.to("near"), *((0.0, number) for number in range(3)), deviation_s=0.01)


def full_for_a_moment(congestion):
    """Feed in the losses of a 0.1 s path while a queue fills and drains. A new connection looks the same."""
    for number in range(LEAST_STRAY):
        before = Reading(LEAST_S + 0.013, LEAST_S, number, deviation_s=0.045)
        congestion.look(before, Reading(LEAST_S + 0.01, LEAST_S, number + 1, 20_000, deviation_s=0.008))
    return congestion.uplink.is_lossy


def test_earlier_round_trip_variation_reveals_a_queue(congestion):
    assert not full_for_a_moment(congestion)


def meets_queue(congestion, *, acked_bytes=9000, least_s=LEAST_S):
    judged(congestion, Reading(least_s, least_s, 0), Reading(least_s + 0.06, least_s, 0, acked_bytes))


@pytest.mark.parametrize(("arrives_bytes", "is_lossy"), [(20_000, True), (244, False)], ids=["chunks", "probes"])
def test_only_a_connection_that_carries_data_gives_evidence_of_stray_loss(here, arrives_bytes, is_lossy):
    meets_queue(here.to("far", b"busy"))
    readings = (Reading(LEAST_S, LEAST_S, look, look * arrives_bytes) for look in range(LEAST_STRAY + 1))
    assert judged(here.to("elsewhere"), *readings) == is_lossy


def test_unacknowledged_retransmissions_are_one_loss(congestion):
    """As in the WAN lab's T3, where a full queue dropped the end of a connection's padding."""
    silent = [Reading(0.223, 0.201, resent, deviation_s=0.013, packets=5) for resent in range(3)]
    assert not judged(congestion, *silent, Reading(0.221, 0.201, 4, 9000, deviation_s=0.013, packets=4))


@pytest.mark.parametrize(("queue_s", "is_lossy"), [(0.001, True), (0.05, False)])
def test_a_loss_is_judged_at_the_next_acknowledgment(congestion, queue_s, is_lossy):
    unanswered = [Reading(LEAST_S, LEAST_S, resent, packets=3) for resent in (0, 1, 1)]
    for _ in range(LEAST_STRAY):
        judged(congestion, *unanswered, Reading(LEAST_S + queue_s, LEAST_S, 1, 9000, packets=1))
    assert congestion.uplink.is_lossy == is_lossy


def test_a_spurious_retransmission_is_no_loss(congestion):
    for _ in range(9):
        assert not seen(congestion, (0.0, 0), (0.0, 1), (0.0, 0))


def test_a_queue_just_before_the_loss_counts(congestion):
    for number in range(9):
        assert not seen(congestion, (0.05, number), (0.001, number + 1))


def test_an_occasional_late_retransmission_after_a_queue_is_no_stray_loss(congestion):
    for number in range(40):
        assert not seen(congestion, (0.05, 10 * number), *((0.05, 10 * number + more) for more in range(1, 6)))
        assert not seen(congestion, (0.001, number), (0.001, number + (number % 2)))


def test_one_lossy_path_marks_all_paths_until_it_expires(here):
    assert loses(here.to("far"))
    assert here.to("near").uplink.is_lossy
    here.now_s = LOSSY_S - 1
    assert loses(here.to("far"))
    here.now_s = 2 * LOSSY_S - 2
    assert here.uplink.is_lossy, "it was seen again"
    here.now_s = 2 * LOSSY_S - 1
    assert not here.uplink.is_lossy


def test_losses_are_counted_per_site(here):
    assert not seen(here.to("far"), (0.0, 0), (0.0, 1))
    assert not seen(here.to("near"), (0.0, 0), (0.0, 1))
    assert not seen(here.to(""), (0.0, 0), (0.0, 1))
    assert not seen(here.to(""), (0.0, 0), (0.0, 1))
    assert seen(here.to("far", b"other"), (0.0, 0), (0.0, 1))


def test_a_lossy_path_is_reported_once_and_after_two_witnesses(here):
    assert not seen(here.to("far", b"two"), (0.0, 0), (0.0, 0))
    assert loses(here.to("far", b"one"))
    assert here.said == [], "a single node may be at fault"
    for _ in range(2):
        assert loses(here.to("far", b"two"))
    assert here.said == ["far"]
    here.now_s = LOSSY_S
    assert loses(here.to("far", b"two"))
    assert here.said == ["far"], "the first witness has expired"
    assert loses(here.to("far", b"one"))
    assert here.said == ["far", "far"]


def test_witnesses_at_two_sites_suffice_and_both_sites_are_told(here):
    assert not seen(here.to("far", b"idle"), (0.0, 0), (0.0, 0))
    assert not seen(here.to("near", b"two"), (0.0, 0), (0.0, 1))
    assert loses(here.to("far", b"one"))
    assert sorted(here.said) == ["far", "near"]


def test_a_received_report_counts_as_one_witness(here):
    assert not seen(here.to("far", b"idle"), (0.0, 0), (0.0, 0))
    assert not seen(here.to("far", b"two"), (0.0, 0), (0.0, 0))
    here.to("near", b"one").hear()
    assert here.uplink.is_lossy
    assert here.said == [], "the reporter has already told those concerned"
    assert seen(here.to("far", b"two"), (0.0, 0), (0.0, 1))
    assert sorted(here.said) == ["far", "near"]


def test_a_late_packet_is_no_witness(here):
    assert not seen(here.to("far", b"idle"), (0.0, 0), (0.0, 0))
    assert not seen(here.to("near", b"two"), (0.0, 0), (0.0, 1), (0.0, 0))
    assert loses(here.to("far", b"one"))
    assert here.said == []


def test_a_stray_loss_is_reported_to_the_receiver_once_it_is_confirmed(here):
    path = here.to("far")
    assert not seen(path, (0.0, 0), (0.0, 1), (0.0, 1))
    assert here.strayed == [], "it may have been late"
    here.now_s = STANDS_ROUNDS * LEAST_S
    for _ in range(2):
        assert not seen(path, (0.0, 1), (0.0, 1))
    assert here.strayed == [b"one"]


def test_a_late_packet_is_not_reported(here):
    path = here.to("far")
    assert not seen(path, (0.0, 0), (0.0, 1), (0.0, 0))
    here.now_s = 60.0
    assert not seen(path, (0.0, 0), (0.0, 0))
    assert here.strayed == []


def test_reported_stray_losses_count_like_local_ones(here):
    here.to("far", b"one").hear_stray()
    assert not here.uplink.is_lossy, "it may have been chance"
    here.to("near", b"two").hear_stray()
    assert not here.uplink.is_lossy
    assert seen(here.to("far", b"three"), (0.0, 0), (0.0, 1))
    assert sorted(here.said) == ["far", "near"]


def test_a_paths_only_receiver_suffices_as_a_witness(here):
    assert loses(here.to("far"))
    assert here.said == ["far"]


@given(st.lists(st.tuples(st.floats(0, 1), st.integers(0, 5)), max_size=30))
def test_a_path_within_a_site_is_never_lossy(looks):
    total, said = 0, []
    for queue_s, more in looks:
        total += more
        said.append((queue_s, total))
    assert not seen(Here().to("near"), *said, least_s=0.001)


def control_of(connection):
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0").decode()


def test_a_connection_begins_with_cubic_and_changes_to_bbr_where_the_kernel_lets_it(congestion):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as connection:
        congestion.choose(connection)
        assert control_of(connection) == "cubic"
        congestion.uplink.mark_lossy()
        congestion.choose(connection)
        available = Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text().split()
        assert control_of(connection) == ("bbr" if "bbr" in available else "cubic")
        congestion.restart_bbr(connection)
        assert control_of(connection) == ("bbr" if "bbr" in available else "cubic")


def test_tcp_statistics_are_read_from_the_kernel():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as connection:
        accepted, _ = server.accept()
        with accepted:
            connection.sendall(bytes(100_000))
            while accepted.recv(65536) and not connection.send(b"x"):
                pass
        said = read(connection)
    assert 0.0 < said.least_rtt_s <= said.rtt_s < 1.0
    assert 0.0 < said.deviation_s < 1.0
    assert said.resent == 0
    assert 0 < said.sent_packets < 100_000


@pytest.mark.extended
def test_the_kernel_reports_the_time_limited_by_full_buffers():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as connection:
        assert read(connection).limited_s == 0.0
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):
            connection.sendall(bytes(256 * 2**20))  # which nobody reads
        assert 0.1 < read(connection).limited_s < 10.0


def test_a_closed_connection_has_no_statistics():
    connection = socket.socket()
    connection.close()
    assert read(connection) is None


def test_a_queue_is_told_from_an_idle_path_but_not_within_a_site():
    assert Reading(0.21, 0.2, 0).queue_is_short
    assert not Reading(0.25, 0.2, 0).queue_is_short
    assert not Reading(0.25, 0.2, 0).is_near
    assert Reading(0.002, 0.0002, 0).is_near


@pytest.mark.parametrize("setting", ["system", "reno"])
def test_the_operators_choice_holds_on_a_lossy_path(setting):
    uplink = Uplink(lambda _: None, setting=setting)
    uplink.mark_lossy()
    with socket.socket() as connection:
        expected = control_of(connection) if setting == "system" else setting
        assert not uplink.path_to("far", b"one").choose(connection)
        assert control_of(connection) == expected
    assert uplink.problems() == []


def test_an_algorithm_that_the_kernel_refuses_is_reported():
    uplink = Uplink(lambda _: None, setting="nosuch")
    with socket.socket() as connection:
        default = control_of(connection)
        uplink.path_to("far", b"one").choose(connection)
        assert control_of(connection) == default
    (problem,) = uplink.problems()
    assert re.search(r"congestion control 'nosuch'.*not available", problem)
