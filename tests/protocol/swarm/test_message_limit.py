"""A peer that sends too many messages is slowed down, and useful traffic is free."""

import pytest

from patchswarm.protocol.swarm.message_limit import BUCKETS, BURST, PING, RANGES, RATE, REFUSAL, MessageLimit
from patchswarm.protocol.wire.messages import Buckets, Have, Piece, Ping, Reason, Reject, Request

NAME, ATTEMPT = bytes(32), bytes(16)
HAVE = Have(ATTEMPT, ((0, 1),))
NO = Reject(1, Reason.MISSING)


@pytest.fixture
def allowance():
    return MessageLimit(0.0)


def test_a_new_peer_may_send_a_burst_and_then_a_steady_rate(allowance):
    for _ in range(int(BURST)):
        allowance.charge(HAVE, 0.0)
    assert allowance.wait_s(0.0) == 0.0
    for _ in range(100):
        allowance.charge(HAVE, 0.0)
    assert allowance.wait_s(0.0) == pytest.approx(100 / RATE)
    assert allowance.wait_s(100 / RATE) == 0.0


def test_many_ranges_are_expensive(allowance):
    """They are merged one by one on the event loop."""
    many = Have(ATTEMPT, tuple((4 * number, 4 * number) for number in range(4096)))
    for _ in range(int(BURST / (1 + 4096 / RANGES))):
        allowance.charge(many, 0.0)
    assert allowance.wait_s(0.0) == 0.0
    allowance.charge(many, 0.0)
    assert allowance.wait_s(0.0) > 0.0


def test_bucket_digests_are_expensive(allowance):
    for _ in range(int(BURST / BUCKETS)):
        allowance.charge(Buckets(bytes(2048)), 0.0)
    assert allowance.wait_s(0.0) == 0.0
    allowance.charge(Buckets(bytes(2048)), 0.0)
    assert allowance.wait_s(0.0) > 0.0


def test_served_requests_and_requested_pieces_are_free(allowance):
    for number in range(100_000):
        allowance.charge(Request(number, NAME), 0.0)
        allowance.charge(Piece(number, 0, 1, b"x"), 0.0)
    assert allowance.wait_s(0.0) == 0.0


def test_rejects_and_pings_are_expensive(allowance):
    for _ in range(int(BURST / (REFUSAL + PING))):
        allowance.charge_reply(NO, 0.0)
        allowance.charge(Ping(1), 0.0)
    assert allowance.wait_s(0.0) == 0.0
    allowance.charge_reply(NO, 0.0)
    assert allowance.wait_s(0.0) > 0.0


def test_replies_other_than_rejects_cost_nothing(allowance):
    for _ in range(2 * int(BURST)):
        allowance.charge_reply(HAVE, 0.0)
    assert allowance.wait_s(0.0) == 0.0


def test_unrequested_bytes_are_charged(allowance):
    for _ in range(int(BURST) + 10):
        allowance.charge_unrequested(0.0)
    assert allowance.wait_s(0.0) == pytest.approx(10 / RATE)


def test_tokens_accumulate_only_up_to_the_burst(allowance):
    assert allowance.wait_s(1e6) == 0.0
    for _ in range(int(BURST) + 10):
        allowance.charge(HAVE, 1e6)
    assert allowance.wait_s(1e6) == pytest.approx(10 / RATE)
