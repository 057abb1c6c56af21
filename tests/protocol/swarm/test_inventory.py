"""The inventory learns chunks from announcements and index pages in any order, and advertises them."""

import math
from types import SimpleNamespace

import pytest
from support.protocol.versions import Publisher, raw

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
ALL_TOLD = SimpleNamespace(uses_tree=lambda *_: False, imported=lambda _: -1)
FROM_NEIGHBORS = SimpleNamespace(uses_tree=lambda *_: False, imported=lambda _: 0)


@pytest.fixture
def publisher():
    return Publisher()


@pytest.fixture
def version(publisher):
    return publisher.version(1, node=NODE, chunks=6, page=2)


@pytest.fixture
def inventory(publisher):
    """The inventory of a node that knows only the stream."""
    gossip = Gossip(raw(publisher.ca))
    gossip.learn(*publisher.record())
    return ChunkInventory(gossip, {}, lambda _: None, lambda _: False, ALL_TOLD, lambda: "a")


def test_pages_that_precede_their_announcement_are_buffered(inventory, version):
    for page in version.pages:
        assert inventory.add_index_page(page, PEER.number, 0.0) is None
    inventory.describe(version.opening, 0.0)
    assert inventory.patches[version.attempt].named == 0b111111


def test_an_early_page_with_a_wrong_signature_is_dropped_without_an_error(inventory, version):
    page = IndexPage("qwen", version.attempt, 0, 0, bytes(36))
    inventory.add_index_page(sign(page, Publisher(epoch=2).key), PEER.number, 0.0)
    inventory.add_index_page(version.pages[1], PEER.number, 0.0)
    inventory.describe(version.opening, 0.0)
    assert inventory.patches[version.attempt].named == 0b1100


@pytest.mark.extended
def test_early_pages_are_bounded_per_peer_and_dropped_with_its_connection(inventory, publisher, version):
    others = [
        publisher.version(1, node=NODE, chunks=2, page=2) for _ in range(2 + EARLY_BYTES // len(version.pages[0]))
    ]
    inventory.add_index_page(version.pages[0], PEER.number, 0.0)
    inventory.add_index_page(version.pages[1], PEER.number + 1, 0.0)
    for other in others:
        inventory.add_index_page(other.pages[0], PEER.number, 0.0)
    inventory.describe(version.opening, 0.0)
    assert inventory.patches[version.attempt].named == 0b1100, "that peer's oldest pages were dropped"
    inventory.describe(others[-1].opening, 0.0)
    assert inventory.patches[others[-1].attempt].named == 0b11
    inventory.peer_lost(PEER)
    inventory.describe(others[-2].opening, 0.0)
    assert inventory.patches[others[-2].attempt].named == 0


@pytest.fixture
def advertised():
    """The (connection, ranges) of each HAVE sent by an inventory from `fanout`."""
    return []


@pytest.fixture
def fanout(publisher, advertised):
    """Makes an inventory at site "a" that knows a version's chunks. `nodes` maps connection numbers to (ID, site)."""

    def make(version, nodes, whom=ALL_TOLD):
        gossip = Gossip(raw(publisher.ca))
        gossip.learn(*publisher.record())
        peers = {number: PeerState(number, bytes(32), node, True, 0.0, 0.0) for number, (node, _) in nodes.items()}
        for number, (_, site) in nodes.items():
            peers[number].record = SimpleNamespace(site=site, follow=("*",))

        def emit(effect):
            if isinstance(effect, Send) and isinstance(effect.message, Have):
                advertised.append((effect.link, effect.message.ranges))

        inventory = ChunkInventory(gossip, peers, emit, lambda _: False, whom, lambda: "a")
        inventory.describe(version.opening, 0.0)
        for page in version.pages:
            inventory.add_index_page(page, -1, 0.0)
        return inventory, peers

    return make


def test_a_penalized_peer_gets_haves_even_for_chunks_it_advertises(fanout, advertised, version):
    inventory, peers = fanout(version, {7: (digest(b"peer"), "b")})
    first, second, *_ = version.chunks
    peers[7].offers.remember(version.attempt, ((0, 5),))

    def told(now_s):
        advertised.clear()
        inventory.send_haves(now_s)
        return [ranges for _, ranges in advertised]

    inventory.stored(first, 1.0)
    assert told(1.1) == []
    peers[7].strike(2.0)
    inventory.stored(second, 2.0)
    assert told(2.1) == [((0, 1),)], "including those that were skipped earlier"
    inventory.stored(second, 3.0)
    assert told(3.1) == []


def test_the_first_chunk_is_offered_at_once_and_the_next_ones_in_a_batch(fanout, version):
    inventory, _ = fanout(version, {7: (digest(b"peer"), "a")}, FROM_NEIGHBORS)
    for name, now_s in zip(version.chunks, (1.0, 1.005, 1.01), strict=False):
        inventory.stored(name, now_s)
        due_s = inventory.due_s()
        if now_s == 1.0:
            assert due_s == now_s
            inventory.send_haves(now_s)
    assert due_s == 1.0 + HAVE_DELAY_S


def test_imported_chunks_are_offered_without_delay(fanout, version):
    inventory, _ = fanout(version, {7: (digest(b"peer"), "a")})
    for name, now_s in zip(version.chunks, (1.0, 1.005, 1.01), strict=False):
        inventory.stored(name, now_s)
        assert inventory.due_s() == now_s
        inventory.send_haves(now_s)


def test_in_a_large_site_few_are_told_at_once_and_all_later(fanout, advertised, version):
    child, other = digest(b"child"), digest(b"other")
    few = SimpleNamespace(uses_tree=lambda *_: True, recipients=lambda _, new: {child: new}, imported=lambda _: 0)
    inventory, _ = fanout(version, {1: (child, "a"), 2: (other, "a")}, few)
    inventory.stored(next(iter(version.chunks)), 0.0)
    inventory.send_haves(inventory.due_s())
    assert advertised == [(1, ((0, 0),))]
    advertised.clear()
    while inventory.due_s() < math.inf:
        inventory.send_haves(inventory.due_s())
    assert advertised == [(1, ((0, 0),)), (2, ((0, 0),))]


@pytest.mark.extended
def test_remote_nodes_that_are_no_relays_get_one_delayed_batch(fanout, advertised, publisher):
    relay, neighbor, stranger = digest(b"border"), digest(b"mate"), digest(b"stranger")
    version = publisher.version(1, node=NODE, chunks=3, roster=(RosterSite("b", 16, (relay,)),))
    inventory, _ = fanout(version, {1: (relay, "b"), 2: (neighbor, "b"), 3: (stranger, "c"), 4: (digest(b"near"), "a")})
    for ordinal, name in enumerate(version.chunks):
        inventory.stored(name, ordinal / 40)
        inventory.send_haves(inventory.due_s())
        assert advertised == [(peer, ((ordinal, ordinal),)) for peer in (1, 3, 4)], "site c is not in the assignment"
        advertised.clear()
    assert inventory.due_s() == pytest.approx(LATER_S)
    inventory.send_haves(inventory.due_s())
    assert advertised == [], "the last chunk arrived too recently"
    assert inventory.due_s() == pytest.approx(2 * LATER_S)
    inventory.send_haves(inventory.due_s())
    assert advertised == [(2, ((0, 2),))]
    assert inventory.due_s() == math.inf
