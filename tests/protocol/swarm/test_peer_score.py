"""Strikes and penalties, and how they expire."""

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


def test_a_strike_causes_a_temporary_penalty(score):
    score.strike(5.0)
    score.forgive(5.0 + PENALTY_S - 0.1)
    assert score.is_penalized
    score.forgive(5.0 + PENALTY_S)
    assert not score.is_penalized


def test_each_penalty_is_twice_as_long_as_the_last_up_to_a_limit(score):
    now_s, penalties = 0.0, []
    for _ in range(8):
        score.strike(now_s)
        penalties.append(score.penalized_until_s - now_s)
        now_s += ONE_EVENT_S
    assert penalties == [min(PENALTY_S * 2**at, MAX_PENALTY_S) for at in range(8)]
    assert penalties[-1] == MAX_PENALTY_S


def test_simultaneous_failures_are_one_strike(score):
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


def test_a_delivered_chunk_ends_only_the_first_penalties(score):
    for count in range(SECOND_CHANCES + 1):
        score.strike(count * 2 * ONE_EVENT_S)
        score.delivered()
        assert score.is_penalized == (count == SECOND_CHANCES)


def test_false_offers_add_up_to_a_strike_unless_a_chunk_is_delivered(score):
    for _ in range(BROKEN_OFFERS - 1):
        score.broke_offer(1.0)
    score.delivered()
    for _ in range(BROKEN_OFFERS - 1):
        score.broke_offer(1.0)
    assert not score.strikes
    score.broke_offer(1.0)
    assert score.strikes == 1
    assert score.is_penalized


def test_a_score_outlives_its_connection_until_it_is_clean():
    scores = PeerScores()
    scores.of(NODE).strike(0.0)
    scores.expire(frozenset(), 5.0)
    assert scores.of(NODE).is_penalized
    scores.expire(frozenset(), FORGIVE_S + 5)
    assert len(scores) == 0
    scores.of(NODE)
    scores.expire(frozenset({NODE}), FORGIVE_S + 6)
    assert len(scores) == 1, "kept while the node is connected"


def test_strikes_outlive_the_connection():
    scores = PeerScores()
    scores.of(b"struck").strike(0.0)
    scores.expire(frozenset(), 1.0)
    assert [scores.strikes(node) for node in (b"struck", b"stranger")] == [1, 0]


@pytest.mark.parametrize("has_strike", [False, True])
def test_silence_is_penalized_while_it_lasts_and_neither_adds_nor_ends_a_strike(has_strike):
    score = PeerScore()
    if has_strike:
        score.strike(0.0)
    score.set_silent(1.0, is_silent=True)
    score.forgive(2.0)
    assert score.is_penalized
    score.set_silent(3.0, is_silent=False)
    assert (score.is_penalized, score.strikes) == (has_strike, has_strike)
