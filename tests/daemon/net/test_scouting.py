"""Scouting: what gets lost of a connection's first packets shows that its path loses some. The kernel is made up."""

import pytest

from patchswarm.daemon.net import tcp_tuning
from patchswarm.daemon.net.congestion import LEAST_STRAY, Reading, Uplink
from patchswarm.daemon.net.tcp_tuning import FIRST_PACKETS, scout

FAR_S, NEAR_S = 0.1, 0.001


@pytest.fixture(autouse=True)
def _no_time_between_looks(monkeypatch):
    monkeypatch.setattr(tcp_tuning, "SCOUT_S", 0.0)


async def scouted(*looks, rtt_s=FAR_S, quiet_looks=99):
    """(how often loss was found, whether packets are known to get lost, looks left) after `looks`: (sent, resent).

    After `quiet_looks` of them chunks are asked for.
    """
    found, left = [], list(looks)
    uplink = Uplink(lambda _: None)

    def read():
        if not left:
            return None  # the connection is gone
        sent, resent = left.pop(0)
        uplink.is_quiet = len(looks) - len(left) <= quiet_looks
        return Reading(rtt_s, rtt_s, resent, sent_packets=sent)

    await scout(read, uplink.path_to("far", b"node"), lambda: found.append(True))
    return len(found), uplink.is_lossy, len(left)


async def test_words_that_get_lost_tell_of_the_path_before_any_chunk_does():
    assert await scouted(*((10 * number, number) for number in range(LEAST_STRAY))) == (0, False, 0)
    assert await scouted(*((10 * number, number) for number in range(LEAST_STRAY + 3))) == (1, True, 0)


async def test_only_the_first_packets_count_for_in_hours_any_path_loses_some():
    late = ((FIRST_PACKETS + number, number) for number in range(LEAST_STRAY + 3))
    assert await scouted((1, 0), *late) == (0, False, LEAST_STRAY + 2)


async def test_a_mate_is_not_watched():
    assert await scouted((1, 0), (2, 1), (3, 2), rtt_s=NEAR_S) == (0, False, 2)


async def test_once_chunks_are_asked_for_nothing_counts():
    losing = [(10 * number, number) for number in range(LEAST_STRAY + 3)]
    assert await scouted(*losing, quiet_looks=LEAST_STRAY) == (0, False, 2)
