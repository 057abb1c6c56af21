"""The chunks that a peer advertises, and which of its offers are trusted."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.protocol.swarm.availability import DOUBT_S, MAX_HAVES_BYTES, MAX_PATCHES, Availability
from patchswarm.protocol.swarm.patch_state import MAX_CHUNKS, ChunkSet

ATTEMPT = b"a" * 16


@pytest.fixture
def offers():
    return Availability()


def test_a_failed_offer_is_ignored_for_a_while_even_if_it_is_repeated(offers):
    offers.remember(ATTEMPT, ((0, 3),))
    offers.doubt(ATTEMPT, 2, 0.0)
    assert offers.of(ATTEMPT).data == 0b1011
    assert offers.remember(ATTEMPT, ((0, 3),)).data == 0, "nothing of this is new"
    assert offers.of(ATTEMPT).data == 0b1011
    offers.expire_doubts(DOUBT_S + 1)
    assert offers.of(ATTEMPT).data == 0b1111


def test_a_doubt_can_be_withdrawn(offers):
    offers.remember(ATTEMPT, ((0, 3),))
    offers.doubt(ATTEMPT, 2, 0.0)
    offers.trust(ATTEMPT, 2)
    assert offers.of(ATTEMPT).data == 0b1111


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 50), st.integers(0, 50)), max_size=20))
def test_haves_add_up(advertised):
    offers = Availability()
    known = {}
    for number, first, more in advertised:
        attempt = bytes([number]) * 16
        new = set(range(first, first + more + 1)) - known.setdefault(attempt, set())
        heard = offers.remember(attempt, ((first, first + more),))
        assert {ordinal for ordinal in range(120) if ordinal in heard} == new
        known[attempt] |= new
    for attempt, ordinals in known.items():
        assert {ordinal for ordinal in range(120) if ordinal in offers.of(attempt)} == ordinals
    assert offers._advertised_bytes == sum(each.size_bytes() for each in offers._advertised.values())


def test_a_peers_offers_take_bounded_memory(offers):
    for number in range(MAX_PATCHES + 200):
        offers.remember(number.to_bytes(16, "big"), ((0, 10),))
    assert len(offers._advertised) == MAX_PATCHES
    for number in range(300):
        offers.remember(number.to_bytes(16, "little"), ((MAX_CHUNKS - 1, MAX_CHUNKS - 1),))
    assert sum(each.size_bytes() for each in offers._advertised.values()) <= MAX_HAVES_BYTES
    assert offers.of((299).to_bytes(16, "little")) == ChunkSet(1 << MAX_CHUNKS - 1)


def test_busy_and_missing_chunks_are_told_apart(offers):
    offers.remember(ATTEMPT, ((0, 3),))
    offers.defer(ATTEMPT, 1)
    assert offers.deferred(ATTEMPT) == ChunkSet(0b10)
    assert offers.of(ATTEMPT).data == 0b1111, "the peer still has it"
    offers.undefer(0.0)
    assert offers.deferred(ATTEMPT) is None
    assert offers.retract(ATTEMPT, 2, 0.0)
    assert not offers.retract(ATTEMPT, 2, 0.0), "the offer is retracted"
    assert offers.advertised(ATTEMPT).data == 0b1011
    offers.expire_doubts(DOUBT_S + 1)
    assert offers.of(ATTEMPT).data == 0b1011


def test_a_timed_deferral_outlasts_early_undefer_calls():
    offers = Availability()
    offers.defer(ATTEMPT, 0)
    offers.defer(ATTEMPT, 1, until_s=2.0)
    offers.undefer(1.0)
    assert offers.deferred(ATTEMPT) == ChunkSet(0b10)
    offers.undefer(2.0)
    assert offers.deferred(ATTEMPT) is None
