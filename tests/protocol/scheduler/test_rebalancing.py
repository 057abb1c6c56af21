"""Moving: what is queued at another site is asked where it comes sooner, or left to a mate who claims it."""

import pytest
from support.border import ATTEMPT, COUNT, MATE, SEED, Desk

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.scheduler.endgame import AGAIN_S
from patchswarm.protocol.swarm.peer import HOPE_S
from patchswarm.protocol.wire.messages import Cancel, Request


@pytest.fixture
def desk():
    return Desk()


@pytest.fixture
def others(desk):
    return desk.borders_elsewhere()


@pytest.fixture
def queue(desk, others):
    """Four chunks queued at a peer that has become slow, all of which another one has, too."""
    slow, quick = others
    ordinals = list(iterate(desk.plan.mine & ~desk.plan.owned))[:4]
    slow.path.goodput, quick.path.goodput = 1e5, 10e6
    for link in others:
        link.offers.remember(ATTEMPT, tuple((ordinal, ordinal) for ordinal in ordinals))
    for ordinal in ordinals:
        desk.series.asked.add(ordinal)
        slow.depart(ATTEMPT, ordinal, *desk.series.entry(ordinal), 0.0)
    return ordinals


def moved(desk):
    """Ordinals asked for and requests taken back since the last call, by link."""
    desk.moving.move(desk.series, 1.0)
    asked = [(effect.link, int(e.name)) for effect in desk.sent if isinstance(e := effect.message, Request)]
    cancelled = [(effect.link, e.request) for effect in desk.sent if isinstance(e := effect.message, Cancel)]
    desk.sent.clear()
    return asked, cancelled


def test_what_is_queued_at_a_slow_peer_is_asked_for_where_it_comes_much_sooner(desk, others, queue):
    slow, quick = others
    numbers = {flight.ordinal: number for number, flight in slow.flights.items()}
    asked, cancelled = moved(desk)
    assert {link for link, _ in asked} == {quick.number}
    assert [ordinal for _, ordinal in asked] == queue[: -len(asked) - 1 : -1], "the last one has longest to wait"
    assert cancelled == [(slow.number, numbers[ordinal]) for _, ordinal in asked]
    assert desk.series.asked.data == bits_of(queue)
    assert not slow.strikes
    while quick.flights:
        quick.land(next(iter(quick.flights)), 1.0, arrived=False)
    again, _ = moved(desk)
    assert not {ordinal for _, ordinal in again} & {ordinal for _, ordinal in asked}, "no chunk moves twice"


def test_what_was_moved_and_has_not_come_after_a_while_moves_again(desk, others, queue):
    slow, quick = others
    begun, *waiting = [ordinal for _, ordinal in moved(desk)[0]]
    quick.path.rate, slow.path.goodput = 1e5, 10e6
    for number, flight in list(slow.flights.items()):
        if flight.moved:
            slow.land(number, 1.0, arrived=False)
    desk.moving.move(desk.series, 0.99 + AGAIN_S)
    assert desk.sent == []
    desk.moving.move(desk.series, 1.0 + AGAIN_S)
    assert [int(e.name) for effect in desk.sent if isinstance(e := effect.message, Request)] == waiting[::-1]
    assert begun in {flight.ordinal for flight in quick.flights.values() if not flight.moved}


def test_nothing_moves_to_whom_it_would_not_be_quicker_from_or_who_has_brought_nothing(desk, others, queue):
    _, quick = others
    quick.path.goodput = 0.0
    assert moved(desk) == ([], [])
    quick.path.goodput = 2e4
    quick.path.measured_rtt(10.0)
    quick.path.min_rtt_s = 10.0
    assert moved(desk) == ([], [])


def test_what_has_begun_to_come_stays_where_it_is(desk, others, queue):
    slow, _ = others
    for flight in list(slow.flights.values())[1:]:
        slow.move(flight)
    slow.path.rate = 1.0
    assert moved(desk) == ([], [])


def test_what_has_begun_to_come_slowly_is_asked_of_a_mate_who_has_it(desk, others, queue):
    slow, quick = others
    quick.path.goodput = 0.0
    mate = desk.link(MATE)
    mate.path.goodput = 1e9
    mate.offers.remember(ATTEMPT, ((queue[0], queue[0]),))
    asked, cancelled = moved(desk)
    assert asked == [(mate.number, queue[0])]
    assert cancelled == [(slow.number, 0)]


def test_the_last_chunks_are_also_asked_of_another_site_and_of_the_seed(desk, others, queue):
    slow, quick = others
    desk.series.missing = bits_of(queue[:1])
    for flight in list(slow.flights.values())[1:]:
        slow.land(slow.by_name[flight.name], 0.5, arrived=False)
    more = next(ordinal for ordinal in range(64) if ordinal not in queue)
    desk.series.asked.add(more)
    assert moved(desk) == ([], []), "as long as more than a few are to come"
    desk.series.asked.remove(more)
    assert moved(desk) == ([(quick.number, queue[0])], [(slow.number, 0)]), "though it has begun to come"
    desk.plan.moved_s.clear()
    seed = desk.link(SEED)
    seed.path.goodput = 1e9
    seed.offers.remember(ATTEMPT, ((queue[0], queue[0]),))
    slow.depart(ATTEMPT, queue[0], *desk.series.entry(queue[0]), 1.0)
    quick.land(0, 1.0, arrived=False)
    desk.series.asked.add(queue[0])
    asked, _ = moved(desk)
    assert asked == [(seed.number, queue[0])]


@pytest.fixture
def last(desk, others, queue):
    """The only chunk still to come, at a peer that would take five seconds for it."""
    slow, _ = others
    desk.series.missing = desk.series.asked.data = bits_of(queue[:1])
    for flight in list(slow.flights.values())[1:]:
        slow.land(slow.by_name[flight.name], 0.5, arrived=False)
    return queue[0]


@pytest.mark.parametrize(
    ("rate", "count", "goes"),
    [(1e5, COUNT, True), (1e6, COUNT, False), (1e5, 3, False)],
    ids=["long", "soon", "one of three"],
)
def test_a_last_chunk_that_takes_long_is_also_asked_of_who_has_brought_nothing_yet(
    desk, others, last, rate, count, goes
):
    slow, quick = others
    desk.series.named = (1 << count) - 1
    slow.path.rate, quick.path.goodput = rate, 0.0
    assert moved(desk)[0] == [(quick.number, last)] * goes


def test_a_seed_that_has_just_refused_a_chunk_is_not_asked_for_it_again(desk, others, last):
    _, quick = others
    quick.path.goodput = 0.0
    seed = desk.link(SEED)
    seed.path.goodput = 1e9
    seed.offers.remember(ATTEMPT, ((last, last),))
    desk.plan.refused[last] = 1.5
    assert seed.number not in dict(moved(desk)[0])
    desk.plan.refused[last] = 0.5
    desk.plan.moved_s.clear()
    quick.offers.doubt(ATTEMPT, last, 1.0)
    assert moved(desk)[0] == [(seed.number, last)]


@pytest.fixture
def hoped(desk, others):
    """A chunk asked in advance of a border that was to have it at 0.8 s, and that another one has."""
    slow, quick = others
    ordinal = next(iterate(desk.plan.mine & ~desk.plan.owned))
    number = slow.expect(ATTEMPT, ordinal, *desk.series.entry(ordinal), 0.0)
    slow.begin(number, 1.0)
    assert slow.flights[number].sent_at_s == pytest.approx(1.0 - slow.path.min_rtt_s)
    desk.series.asked.add(ordinal)
    quick.path.goodput = 10e6
    quick.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    return ordinal


def test_what_a_border_was_to_get_from_its_mates_and_has_not_got_is_asked_of_another(desk, others, hoped):
    slow, quick = others
    desk.moving.move(desk.series, 0.8 + HOPE_S)
    assert desk.sent == [], "it may be on its way"
    desk.moving.move(desk.series, 0.8 + HOPE_S + 2 * slow.path.min_rtt_s)
    assert [(effect.link, type(effect.message)) for effect in desk.sent] == [
        (slow.number, Cancel),
        (quick.number, Request),
    ]


def test_a_request_that_was_taken_back_of_a_silent_border_does_not_move_once_more(desk, others, hoped):
    _, quick = others
    desk.moving.move(desk.series, 2.0)
    [number] = quick.flights
    quick.land(number, 2.1, arrived=True)
    desk.sent.clear()
    desk.moving.move(desk.series, 2.0 + 2 * AGAIN_S)
    assert desk.sent == []


@pytest.mark.parametrize(("says", "wait_s"), [(False, 0.0), (True, HOPE_S)], ids=["silent", "has it"])
def test_a_border_is_waited_for_as_long_as_something_comes_and_longer_if_it_says_that_it_has_the_chunk(
    desk, others, hoped, says, wait_s
):
    slow, _ = others
    if says:
        slow.offers.remember(ATTEMPT, ((hoped, hoped),))
    slow.path.moved_at_s = 3.0
    desk.moving.move(desk.series, 3.0 + wait_s)
    assert desk.sent == []
    desk.moving.move(desk.series, 3.0 + wait_s + 2 * slow.path.min_rtt_s)
    assert desk.sent


def test_what_waits_is_taken_back_when_a_mate_brings_it(desk, queue):
    desk.moving.yield_queued(desk.series, bits_of(queue[:2]))
    assert [effect.message for effect in desk.sent] == [Cancel(1)]
    assert desk.series.asked.data == bits_of([queue[0], *queue[2:]])


def test_what_has_come_is_taken_back_from_whoever_was_asked_for_it_too(desk, others, queue):
    slow, quick = others
    name, size = desk.series.entry(queue[0])
    quick.depart(ATTEMPT, queue[0], name, size, 1.0)
    slow.land(slow.by_name[name], 2.0, arrived=True)
    desk.moving.came(desk.series, name)
    assert [(effect.link, type(effect.message)) for effect in desk.sent] == [(quick.number, Cancel)]
    desk.moving.came(desk.series, name)
    assert len(desk.sent) == 1, "once"
    assert queue[0] not in desk.series.asked, "it can be asked for again, should the store lose it"
    assert len(slow.flights) == len(queue) - 1, "what has not come is still to come"
