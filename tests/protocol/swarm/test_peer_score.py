"""Conduct: strikes, benches, and how they pass."""

import pytest

from patchswarm.protocol.swarm.peer_score import (
    BROKEN_OFFERS,
    FORGIVE_S,
    MAX_PENALTY_S,
    ONE_EVENT_S,
    PENALTY_S,
    SECOND_CHANCES,
    PeerScore,
    PeerScores,
)

NODE = bytes(32)


@pytest.fixture
def score():
    return PeerScore()


def test_a_strike_benches_for_a_while(score):
    score.strike(5.0)
    score.forgive(5.0 + PENALTY_S - 0.1)
    assert score.is_penalized
    score.forgive(5.0 + PENALTY_S)
    assert not score.is_penalized


def test_each_bench_is_twice_as_long_as_the_last_up_to_a_limit(score):
    now_s, benches = 0.0, []
    for _ in range(8):
        score.strike(now_s)
        benches.append(score.penalized_until_s - now_s)
        now_s += ONE_EVENT_S
    assert benches == [min(PENALTY_S * 2**at, MAX_PENALTY_S) for at in range(8)]
    assert benches[-1] == MAX_PENALTY_S


def test_what_fails_at_one_time_is_one_strike(score):
    for at in range(8):
        score.strike(3.0 + at * ONE_EVENT_S / 10)
    assert score.strikes == 1


def test_strikes_are_forgiven_one_by_one(score):
    score.strike(0.0)
    score.strike(ONE_EVENT_S)
    score.forgive(FORGIVE_S)
    assert score.strikes == 2
    score.forgive(FORGIVE_S + 2)
    score.forgive(FORGIVE_S + 3)
    assert score.strikes == 1
    score.forgive(2 * FORGIVE_S + 4)
    assert score.strikes == 0


def test_who_brings_it_after_all_is_taken_back_the_first_times_only(score):
    for count in range(SECOND_CHANCES + 1):
        score.strike(count * 2 * ONE_EVENT_S)
        score.delivered()
        assert score.is_penalized == (count == SECOND_CHANCES)


def test_offers_that_are_not_stood_by_add_up_to_a_strike_and_a_chunk_that_comes_makes_up_for_them(score):
    for _ in range(BROKEN_OFFERS - 1):
        score.broke_offer(1.0)
    score.delivered()
    for _ in range(BROKEN_OFFERS - 1):
        score.broke_offer(1.0)
    assert not score.strikes
    score.broke_offer(1.0)
    assert score.strikes == 1
    assert score.is_penalized


def test_conduct_outlives_a_connection_and_is_forgotten_when_all_is_forgiven():
    conducts = PeerScores()
    conducts.of(NODE).strike(0.0)
    conducts.expire(frozenset(), 5.0)
    assert conducts.of(NODE).is_penalized
    conducts.expire(frozenset(), FORGIVE_S + 5)
    assert len(conducts) == 0
    conducts.of(NODE)
    conducts.expire(frozenset({NODE}), FORGIVE_S + 6)
    assert len(conducts) == 1, "as long as it is linked"


def test_what_is_held_against_a_node_outlives_its_connection():
    conducts = PeerScores()
    conducts.of(b"struck").strike(0.0)
    conducts.expire(frozenset(), 1.0)
    assert [conducts.strikes(node) for node in (b"struck", b"stranger")] == [1, 0]
