"""Stock: which chunks exist, as pages and openings tell, in whatever order they come."""

import math
from types import SimpleNamespace

import pytest
from support.versions import Publisher, raw

from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.effects import Send
from patchswarm.protocol.swarm.index_relay import EARLY_BYTES
from patchswarm.protocol.swarm.inventory import HAVE_DELAY_S, LATER_S, ChunkInventory
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import IndexPage, RosterSite
from patchswarm.protocol.wire.messages import Have
from patchswarm.protocol.wire.signatures import sign

NODE = digest(b"node")
PEER = PeerState(7, bytes(32), digest(b"peer"), True, 0.0, 0.0)
ALL_TOLD = SimpleNamespace(tells_few=lambda *_: False, brought=lambda _: -1)
FROM_MATES = SimpleNamespace(tells_few=lambda *_: False, brought=lambda _: 0)


@pytest.fixture
def publisher():
    return Publisher()


@pytest.fixture
def version(publisher):
    return publisher.version(1, node=NODE, chunks=6, page=2)


@pytest.fixture
def stock(publisher):
    """The stock of a node that knows the stream and nothing else."""
    gossip = Gossip(raw(publisher.ca))
    gossip.learn(*publisher.record())
    return ChunkInventory(gossip, {}, lambda _: None, lambda _: False, ALL_TOLD, lambda: "a")


def test_pages_that_come_before_their_opening_are_kept_for_it(stock, version):
    for page in version.pages:
        assert stock.add_page(page, PEER.number, 0.0) is None
    stock.describe(version.opening, 0.0)
    assert stock.series[version.attempt].named == 0b111111


def test_a_page_that_somebody_else_has_signed_is_dropped_and_blames_nobody_who_sent_the_opening(stock, version):
    page = IndexPage("qwen", version.attempt, 0, 0, bytes(36))
    stock.add_page(sign(page, Publisher(epoch=2).key), PEER.number, 0.0)
    stock.add_page(version.pages[1], PEER.number, 0.0)
    stock.describe(version.opening, 0.0)
    assert stock.series[version.attempt].named == 0b1100


def test_what_one_peer_says_too_early_is_bounded_and_goes_with_its_link(stock, publisher, version):
    others = [
        publisher.version(1, node=NODE, chunks=2, page=2) for _ in range(2 + EARLY_BYTES // len(version.pages[0]))
    ]
    stock.add_page(version.pages[0], PEER.number, 0.0)
    stock.add_page(version.pages[1], PEER.number + 1, 0.0)
    for other in others:
        stock.add_page(other.pages[0], PEER.number, 0.0)
    stock.describe(version.opening, 0.0)
    assert stock.series[version.attempt].named == 0b1100, "the oldest went, of that peer's own"
    stock.describe(others[-1].opening, 0.0)
    assert stock.series[others[-1].attempt].named == 0b11
    stock.lost(PEER)
    stock.describe(others[-2].opening, 0.0)
    assert stock.series[others[-2].attempt].named == 0


@pytest.fixture
def said():
    """What a `telling` stock has sent: (link, ranges) of each HAVE."""
    return []


@pytest.fixture
def telling(publisher, said):
    """Makes a stock at site "a" that knows the chunks of a version and is linked to nodes: (id, site) by number."""

    def make(version, peers, whom=ALL_TOLD):
        gossip = Gossip(raw(publisher.ca))
        gossip.learn(*publisher.record())
        links = {number: PeerState(number, bytes(32), node, True, 0.0, 0.0) for number, (node, _) in peers.items()}
        for number, (_, site) in peers.items():
            links[number].record = SimpleNamespace(site=site)

        def emit(effect):
            if isinstance(effect, Send) and isinstance(effect.message, Have):
                said.append((effect.link, effect.message.ranges))

        stock = ChunkInventory(gossip, links, emit, lambda _: False, whom, lambda: "a")
        stock.describe(version.opening, 0.0)
        for page in version.pages:
            stock.add_page(page, -1, 0.0)
        return stock, links

    return make


def test_what_a_benched_peer_says_it_has_is_told_to_it_all_the_same(telling, said, version):
    stock, links = telling(version, {7: (digest(b"peer"), "b")})
    first, second, *_ = version.chunks
    links[7].offers.remember(version.attempt, ((0, 5),))

    def told(now_s):
        said.clear()
        stock.say(now_s)
        return [ranges for _, ranges in said]

    stock.stored(first, 1.0)
    assert told(1.1) == []
    links[7].strike(2.0)
    stock.stored(second, 2.0)
    assert told(2.1) == [((0, 1),)], "what was kept from it before, too"
    stock.stored(second, 3.0)
    assert told(3.1) == []


def test_a_chunk_is_offered_at_once_and_what_comes_soon_after_together(telling, version):
    stock, _ = telling(version, {7: (digest(b"peer"), "a")}, FROM_MATES)
    for name, now_s in zip(version.chunks, (1.0, 1.005, 1.01), strict=False):
        stock.stored(name, now_s)
        due_s = stock.due_s()
        if now_s == 1.0:
            assert due_s == now_s
            stock.say(now_s)
    assert due_s == 1.0 + HAVE_DELAY_S


def test_what_this_node_brings_in_waits_for_nothing(telling, version):
    stock, _ = telling(version, {7: (digest(b"peer"), "a")})
    for name, now_s in zip(version.chunks, (1.0, 1.005, 1.01), strict=False):
        stock.stored(name, now_s)
        assert stock.due_s() == now_s
        stock.say(now_s)


def test_in_a_large_site_few_are_told_at_once_and_all_later(telling, said, version):
    child, other = digest(b"child"), digest(b"other")
    few = SimpleNamespace(tells_few=lambda *_: True, told=lambda _, new: {child: new}, brought=lambda _: 0)
    stock, _ = telling(version, {1: (child, "a"), 2: (other, "a")}, few)
    stock.stored(next(iter(version.chunks)), 0.0)
    stock.say(stock.due_s())
    assert said == [(1, ((0, 0),))]
    said.clear()
    while stock.due_s() < math.inf:
        stock.say(stock.due_s())
    assert said == [(1, ((0, 0),)), (2, ((0, 0),))]


def test_who_brings_nothing_into_another_site_is_told_later_and_all_at_once(telling, said, publisher):
    border, mate, stranger = digest(b"border"), digest(b"mate"), digest(b"stranger")
    version = publisher.version(1, node=NODE, chunks=3, roster=(RosterSite("b", 16, (border,)),))
    stock, _ = telling(version, {1: (border, "b"), 2: (mate, "b"), 3: (stranger, "c"), 4: (digest(b"near"), "a")})
    for ordinal, name in enumerate(version.chunks):
        stock.stored(name, ordinal / 40)
        stock.say(stock.due_s())
        assert said == [(link, ((ordinal, ordinal),)) for link in (1, 3, 4)], "no roster deals for site c"
        said.clear()
    assert stock.due_s() == pytest.approx(LATER_S)
    stock.say(stock.due_s())
    assert said == [], "the last came only just before"
    assert stock.due_s() == pytest.approx(2 * LATER_S)
    stock.say(stock.due_s())
    assert said == [(2, ((0, 2),))]
    assert stock.due_s() == math.inf
