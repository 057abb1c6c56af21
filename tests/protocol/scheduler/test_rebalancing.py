"""Queued requests move to a faster peer, or are cancelled when a neighbor claims their chunks."""

import pytest
from support.protocol.relay import ATTEMPT, COUNT, NEIGHBOR, ORIGIN, Harness

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.scheduler.endgame import AGAIN_S
from patchswarm.protocol.scheduler.timeouts import RequestTimeouts
from patchswarm.protocol.swarm.peer import FORWARD_WAIT_S
from patchswarm.protocol.swarm.request_window import MIN_WINDOW_BYTES
from patchswarm.protocol.wire.messages import Cancel, Request


@pytest.fixture
def harness():
    return Harness()


@pytest.fixture
def others(harness):
    return harness.relays_elsewhere()


@pytest.fixture
def queue(harness, others):
    """Four requests queued at a peer that has become slow. Another peer has all four chunks."""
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
    """Return the ordinals requested and the requests cancelled since the last call, by connection."""
    harness.rebalancer.rebalance(harness.patch, 1.0)
    asked = [(effect.link, int(e.name)) for effect in harness.sent if isinstance(e := effect.message, Request)]
    cancelled = [(effect.link, e.request) for effect in harness.sent if isinstance(e := effect.message, Cancel)]
    harness.sent.clear()
    return asked, cancelled


def test_requests_queued_at_a_slow_peer_move_to_a_much_faster_one(harness, others, queue):
    slow, quick = others
    numbers = {pending.ordinal: number for number, pending in slow.requests.items()}
    asked, cancelled = moved(harness)
    assert {peer for peer, _ in asked} == {quick.number}
    assert [ordinal for _, ordinal in asked] == queue[: -len(asked) - 1 : -1], "the last one has the longest wait"
    assert cancelled == [(slow.number, numbers[ordinal]) for _, ordinal in asked]
    assert harness.patch.asked.data == bits_of(queue)
    assert not slow.strikes
    while quick.requests:
        quick.close_request(next(iter(quick.requests)), 1.0, arrived=False)
    again, _ = moved(harness)
    assert not {ordinal for _, ordinal in again} & {ordinal for _, ordinal in asked}, "no chunk moves twice"


def test_a_moved_request_that_stays_unanswered_moves_again(harness, others, queue):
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


def test_no_request_moves_to_a_slower_or_unmeasured_peer(harness, others, queue):
    _, quick = others
    quick.path.goodput = 0.0
    assert moved(harness) == ([], [])
    quick.path.goodput = 2e4
    quick.path.measured_rtt(10.0)
    quick.path.min_rtt_s = 10.0
    assert moved(harness) == ([], [])


def test_a_started_transfer_does_not_move_to_another_site(harness, others, queue):
    slow, _ = others
    for pending in list(slow.requests.values())[1:]:
        slow.mark_moved(pending)
    slow.path.rate = 1.0
    assert moved(harness) == ([], [])


def test_a_slow_started_transfer_moves_to_a_neighbor_that_has_the_chunk(harness, others, queue):
    slow, quick = others
    quick.path.goodput = 0.0
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = 1e9
    neighbor.offers.remember(ATTEMPT, ((queue[0], queue[0]),))
    asked, cancelled = moved(harness)
    assert asked == [(neighbor.number, queue[0])]
    assert cancelled == [(slow.number, 0)]


def test_the_last_chunks_may_move_to_another_site_or_the_origin(harness, others, queue):
    slow, quick = others
    harness.patch.missing = bits_of(queue[:1])
    for pending in list(slow.requests.values())[1:]:
        slow.close_request(slow.by_name[pending.name], 0.5, arrived=False)
    more = next(ordinal for ordinal in range(64) if ordinal not in queue)
    harness.patch.asked.add(more)
    assert moved(harness) == ([], []), "not while more than a few are outstanding"
    harness.patch.asked.remove(more)
    assert moved(harness) == ([(quick.number, queue[0])], [(slow.number, 0)]), "although its transfer has started"
    harness.plan.timers.moved_at_s.clear()
    origin = harness.peer(ORIGIN)
    origin.path.goodput = 1e9
    origin.offers.remember(ATTEMPT, ((queue[0], queue[0]),))
    slow.add_request(ATTEMPT, queue[0], *harness.patch.entry(queue[0]), 1.0)
    quick.close_request(0, 1.0, arrived=False)
    harness.patch.asked.add(queue[0])
    asked, _ = moved(harness)
    assert asked == [(origin.number, queue[0])]


@pytest.fixture
def last(harness, others, queue):
    """The only outstanding chunk, at a peer that would need five seconds for it."""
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
def test_a_slow_last_chunk_may_move_to_an_unmeasured_peer(harness, others, last, rate, count, goes):
    slow, quick = others
    harness.patch.named = (1 << count) - 1
    slow.path.rate, quick.path.goodput = rate, 0.0
    assert moved(harness)[0] == [(quick.number, last)] * goes


def test_an_origin_that_has_just_refused_a_chunk_is_not_asked_for_it_again(harness, others, last):
    _, quick = others
    quick.path.goodput = 0.0
    origin = harness.peer(ORIGIN)
    origin.path.goodput = 1e9
    origin.offers.remember(ATTEMPT, ((last, last),))
    harness.plan.timers.refused_until_s[last] = 1.5
    assert origin.number not in dict(moved(harness)[0])
    harness.plan.timers.refused_until_s[last] = 0.5
    harness.plan.timers.moved_at_s.clear()
    quick.offers.doubt(ATTEMPT, last, 1.0)
    assert moved(harness)[0] == [(origin.number, last)]


@pytest.fixture
def hoped(harness, others):
    """A chunk prefetched from a relay that should have had it at 0.8 s. Another peer has it."""
    slow, quick = others
    ordinal = next(iterate(harness.plan.mine & ~harness.plan.owned))
    number = slow.add_prefetch(ATTEMPT, ordinal, *harness.patch.entry(ordinal), 0.0)
    slow.promote_prefetch(number, 1.0)
    assert slow.requests[number].sent_at_s == pytest.approx(1.0 - slow.path.min_rtt_s)
    harness.patch.asked.add(ordinal)
    quick.path.goodput = 10e6
    quick.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    return ordinal


def test_a_stalled_prefetch_moves_to_another_peer(harness, others, hoped):
    slow, quick = others
    harness.rebalancer.rebalance(harness.patch, 0.8 + FORWARD_WAIT_S)
    assert harness.sent == [], "it may be on its way"
    harness.rebalancer.rebalance(harness.patch, 0.8 + FORWARD_WAIT_S + 2 * slow.path.min_rtt_s)
    assert [(effect.link, type(effect.message)) for effect in harness.sent] == [
        (slow.number, Cancel),
        (quick.number, Request),
    ]


def test_a_cancelled_prefetch_does_not_move_again(harness, others, hoped):
    _, quick = others
    harness.rebalancer.rebalance(harness.patch, 2.0)
    [number] = quick.requests
    quick.close_request(number, 2.1, arrived=True)
    harness.sent.clear()
    harness.rebalancer.rebalance(harness.patch, 2.0 + 2 * AGAIN_S)
    assert harness.sent == []


@pytest.mark.parametrize(("says", "wait_s"), [(False, 0.0), (True, FORWARD_WAIT_S)], ids=["silent", "has it"])
def test_a_prefetch_is_kept_while_bytes_arrive_and_longer_if_the_chunk_is_advertised(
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


def test_queued_requests_are_cancelled_when_a_neighbor_imports_their_chunks(harness, queue):
    harness.rebalancer.cancel_queued(harness.patch, bits_of(queue[:2]))
    assert [effect.message for effect in harness.sent] == [Cancel(1)]
    assert harness.patch.asked.data == bits_of([queue[0], *queue[2:]])


def test_duplicate_requests_are_cancelled_when_the_chunk_arrives(harness, others, queue):
    slow, quick = others
    name, size = harness.patch.entry(queue[0])
    quick.add_request(ATTEMPT, queue[0], name, size, 1.0)
    slow.close_request(slow.by_name[name], 2.0, arrived=True)
    harness.rebalancer.cancel_duplicates(harness.patch, name)
    assert [(effect.link, type(effect.message)) for effect in harness.sent] == [(quick.number, Cancel)]
    harness.rebalancer.cancel_duplicates(harness.patch, name)
    assert len(harness.sent) == 1, "once"
    assert queue[0] not in harness.patch.asked, "it can be requested again if the store loses it"
    assert len(slow.requests) == len(queue) - 1, "the other requests are still pending"


@pytest.fixture
def sent(harness, others, request):
    """A `queue` of chunks that take a second each, and are so small that the sender's kernel has them all."""
    harness.patch.entry = lambda ordinal: (b"%032d" % ordinal, MIN_WINDOW_BYTES // 4)
    ordinals = request.getfixturevalue("queue")
    others[0].path.rate = MIN_WINDOW_BYTES / 4
    return ordinals


@pytest.mark.parametrize(("transfer_s", "moves"), [(2.0, False), (0.9, True)], ids=["on time", "overdue"])
def test_a_chunk_that_was_sent_is_requested_again_only_if_it_is_overdue(harness, sent, transfer_s, moves):
    harness.plan.progress.mean_transfer_s = transfer_s
    assert bool(moved(harness)[0]) == moves


def test_a_chunk_that_was_not_sent_moves_although_it_is_on_time(harness, queue):
    harness.plan.progress.mean_transfer_s = 2.0
    assert moved(harness)[0]


@pytest.mark.parametrize("shares_uplink", [False, True])
def test_overdue_small_chunks_move_to_the_exit_unless_they_come_from_its_site(harness, others, sent, shares_uplink):
    slow, quick = others
    if shares_uplink:
        harness.plan.origin.sites |= {slow.site}
    quick.path.goodput = 0.0
    origin = harness.peer(ORIGIN)
    origin.path.goodput = 10e6
    origin.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    assert moved(harness)[0] == [(origin.number, ordinal) for ordinal in sent[:0:-1] if not shares_uplink]


def test_a_claim_cancels_no_request_whose_chunk_was_sent(harness, sent):
    assert not harness.rebalancer.cancel_queued(harness.patch, bits_of(sent))


def test_a_peer_that_answers_no_moved_request_is_soon_in_doubt(harness, others, sent):
    slow, released = others[0], []
    assert moved(harness)[0]
    for number in [number for number, pending in slow.requests.items() if not pending.moved]:
        slow.close_request(number, 1.6, arrived=True)
    RequestTimeouts({each.number: each for each in others}, harness.sent.append, released.append).check_stalls(10.0)
    assert slow.is_doubtful
    assert not released, "the chunks are requested from the other peer already"
