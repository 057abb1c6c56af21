"""Moving: what is queued at another site is asked where it comes sooner, or left to a mate who claims it."""

import pytest
from support.relay import ATTEMPT, COUNT, NEIGHBOR, ORIGIN, Harness

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.scheduler.endgame import AGAIN_S
from patchswarm.protocol.swarm.peer import FORWARD_WAIT_S
from patchswarm.protocol.wire.messages import Cancel, Request


@pytest.fixture
def harness():
    return Harness()


@pytest.fixture
def others(harness):
    return harness.relays_elsewhere()


@pytest.fixture
def queue(harness, others):
    """Four chunks queued at a peer that has become slow, all of which another one has, too."""
    slow, quick = others
    ordinals = list(iterate(harness.plan.mine & ~harness.plan.owned))[:4]
    slow.path.goodput, quick.path.goodput = 1e5, 10e6
    for peer in others:
        peer.offers.remember(ATTEMPT, tuple((ordinal, ordinal) for ordinal in ordinals))
    for ordinal in ordinals:
        harness.patch.asked.add(ordinal)
        slow.add_request(ATTEMPT, ordinal, *harness.patch.entry(ordinal), 0.0)
    return ordinals


def moved(harness):
    """Ordinals asked for and requests taken back since the last call, by link."""
    harness.rebalancer.rebalance(harness.patch, 1.0)
    asked = [(effect.link, int(e.name)) for effect in harness.sent if isinstance(e := effect.message, Request)]
    cancelled = [(effect.link, e.request) for effect in harness.sent if isinstance(e := effect.message, Cancel)]
    harness.sent.clear()
    return asked, cancelled


def test_what_is_queued_at_a_slow_peer_is_asked_for_where_it_comes_much_sooner(harness, others, queue):
    slow, quick = others
    numbers = {pending.ordinal: number for number, pending in slow.requests.items()}
    asked, cancelled = moved(harness)
    assert {peer for peer, _ in asked} == {quick.number}
    assert [ordinal for _, ordinal in asked] == queue[: -len(asked) - 1 : -1], "the last one has longest to wait"
    assert cancelled == [(slow.number, numbers[ordinal]) for _, ordinal in asked]
    assert harness.patch.asked.data == bits_of(queue)
    assert not slow.strikes
    while quick.requests:
        quick.close_request(next(iter(quick.requests)), 1.0, arrived=False)
    again, _ = moved(harness)
    assert not {ordinal for _, ordinal in again} & {ordinal for _, ordinal in asked}, "no chunk moves twice"


def test_what_was_moved_and_has_not_come_after_a_while_moves_again(harness, others, queue):
    slow, quick = others
    begun, *waiting = [ordinal for _, ordinal in moved(harness)[0]]
    quick.path.rate, slow.path.goodput = 1e5, 10e6
    for number, pending in list(slow.requests.items()):
        if pending.moved:
            slow.close_request(number, 1.0, arrived=False)
    harness.rebalancer.rebalance(harness.patch, 0.99 + AGAIN_S)
    assert harness.sent == []
    harness.rebalancer.rebalance(harness.patch, 1.0 + AGAIN_S)
    assert [int(e.name) for effect in harness.sent if isinstance(e := effect.message, Request)] == waiting[::-1]
    assert begun in {pending.ordinal for pending in quick.requests.values() if not pending.moved}


def test_nothing_moves_to_whom_it_would_not_be_quicker_from_or_who_has_brought_nothing(harness, others, queue):
    _, quick = others
    quick.path.goodput = 0.0
    assert moved(harness) == ([], [])
    quick.path.goodput = 2e4
    quick.path.measured_rtt(10.0)
    quick.path.min_rtt_s = 10.0
    assert moved(harness) == ([], [])


def test_what_has_begun_to_come_stays_where_it_is(harness, others, queue):
    slow, _ = others
    for pending in list(slow.requests.values())[1:]:
        slow.mark_moved(pending)
    slow.path.rate = 1.0
    assert moved(harness) == ([], [])


def test_what_has_begun_to_come_slowly_is_asked_of_a_mate_who_has_it(harness, others, queue):
    slow, quick = others
    quick.path.goodput = 0.0
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = 1e9
    neighbor.offers.remember(ATTEMPT, ((queue[0], queue[0]),))
    asked, cancelled = moved(harness)
    assert asked == [(neighbor.number, queue[0])]
    assert cancelled == [(slow.number, 0)]


def test_the_last_chunks_are_also_asked_of_another_site_and_of_the_seed(harness, others, queue):
    slow, quick = others
    harness.patch.missing = bits_of(queue[:1])
    for pending in list(slow.requests.values())[1:]:
        slow.close_request(slow.by_name[pending.name], 0.5, arrived=False)
    more = next(ordinal for ordinal in range(64) if ordinal not in queue)
    harness.patch.asked.add(more)
    assert moved(harness) == ([], []), "as long as more than a few are to come"
    harness.patch.asked.remove(more)
    assert moved(harness) == ([(quick.number, queue[0])], [(slow.number, 0)]), "though it has begun to come"
    harness.plan.timers.moved_at_s.clear()
    seed = harness.peer(ORIGIN)
    seed.path.goodput = 1e9
    seed.offers.remember(ATTEMPT, ((queue[0], queue[0]),))
    slow.add_request(ATTEMPT, queue[0], *harness.patch.entry(queue[0]), 1.0)
    quick.close_request(0, 1.0, arrived=False)
    harness.patch.asked.add(queue[0])
    asked, _ = moved(harness)
    assert asked == [(seed.number, queue[0])]


@pytest.fixture
def last(harness, others, queue):
    """The only chunk still to come, at a peer that would take five seconds for it."""
    slow, _ = others
    harness.patch.missing = harness.patch.asked.data = bits_of(queue[:1])
    for pending in list(slow.requests.values())[1:]:
        slow.close_request(slow.by_name[pending.name], 0.5, arrived=False)
    return queue[0]


@pytest.mark.parametrize(
    ("rate", "count", "goes"),
    [(1e5, COUNT, True), (1e6, COUNT, False), (1e5, 3, False)],
    ids=["long", "soon", "one of three"],
)
def test_a_last_chunk_that_takes_long_is_also_asked_of_who_has_brought_nothing_yet(
    harness, others, last, rate, count, goes
):
    slow, quick = others
    harness.patch.named = (1 << count) - 1
    slow.path.rate, quick.path.goodput = rate, 0.0
    assert moved(harness)[0] == [(quick.number, last)] * goes


def test_a_seed_that_has_just_refused_a_chunk_is_not_asked_for_it_again(harness, others, last):
    _, quick = others
    quick.path.goodput = 0.0
    seed = harness.peer(ORIGIN)
    seed.path.goodput = 1e9
    seed.offers.remember(ATTEMPT, ((last, last),))
    harness.plan.timers.refused_until_s[last] = 1.5
    assert seed.number not in dict(moved(harness)[0])
    harness.plan.timers.refused_until_s[last] = 0.5
    harness.plan.timers.moved_at_s.clear()
    quick.offers.doubt(ATTEMPT, last, 1.0)
    assert moved(harness)[0] == [(seed.number, last)]


@pytest.fixture
def hoped(harness, others):
    """A chunk asked in advance of a border that was to have it at 0.8 s, and that another one has."""
    slow, quick = others
    ordinal = next(iterate(harness.plan.mine & ~harness.plan.owned))
    number = slow.add_prefetch(ATTEMPT, ordinal, *harness.patch.entry(ordinal), 0.0)
    slow.promote_prefetch(number, 1.0)
    assert slow.requests[number].sent_at_s == pytest.approx(1.0 - slow.path.min_rtt_s)
    harness.patch.asked.add(ordinal)
    quick.path.goodput = 10e6
    quick.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    return ordinal


def test_what_a_border_was_to_get_from_its_mates_and_has_not_got_is_asked_of_another(harness, others, hoped):
    slow, quick = others
    harness.rebalancer.rebalance(harness.patch, 0.8 + FORWARD_WAIT_S)
    assert harness.sent == [], "it may be on its way"
    harness.rebalancer.rebalance(harness.patch, 0.8 + FORWARD_WAIT_S + 2 * slow.path.min_rtt_s)
    assert [(effect.link, type(effect.message)) for effect in harness.sent] == [
        (slow.number, Cancel),
        (quick.number, Request),
    ]


def test_a_request_that_was_taken_back_of_a_silent_border_does_not_move_once_more(harness, others, hoped):
    _, quick = others
    harness.rebalancer.rebalance(harness.patch, 2.0)
    [number] = quick.requests
    quick.close_request(number, 2.1, arrived=True)
    harness.sent.clear()
    harness.rebalancer.rebalance(harness.patch, 2.0 + 2 * AGAIN_S)
    assert harness.sent == []


@pytest.mark.parametrize(("says", "wait_s"), [(False, 0.0), (True, FORWARD_WAIT_S)], ids=["silent", "has it"])
def test_a_border_is_waited_for_as_long_as_something_comes_and_longer_if_it_says_that_it_has_the_chunk(
    harness, others, hoped, says, wait_s
):
    slow, _ = others
    if says:
        slow.offers.remember(ATTEMPT, ((hoped, hoped),))
    slow.path.moved_at_s = 3.0
    harness.rebalancer.rebalance(harness.patch, 3.0 + wait_s)
    assert harness.sent == []
    harness.rebalancer.rebalance(harness.patch, 3.0 + wait_s + 2 * slow.path.min_rtt_s)
    assert harness.sent


def test_what_waits_is_taken_back_when_a_mate_brings_it(harness, queue):
    harness.rebalancer.cancel_queued(harness.patch, bits_of(queue[:2]))
    assert [effect.message for effect in harness.sent] == [Cancel(1)]
    assert harness.patch.asked.data == bits_of([queue[0], *queue[2:]])


def test_what_has_come_is_taken_back_from_whoever_was_asked_for_it_too(harness, others, queue):
    slow, quick = others
    name, size = harness.patch.entry(queue[0])
    quick.add_request(ATTEMPT, queue[0], name, size, 1.0)
    slow.close_request(slow.by_name[name], 2.0, arrived=True)
    harness.rebalancer.cancel_duplicates(harness.patch, name)
    assert [(effect.link, type(effect.message)) for effect in harness.sent] == [(quick.number, Cancel)]
    harness.rebalancer.cancel_duplicates(harness.patch, name)
    assert len(harness.sent) == 1, "once"
    assert queue[0] not in harness.patch.asked, "it can be asked for again, should the store lose it"
    assert len(slow.requests) == len(queue) - 1, "what has not come is still to come"
