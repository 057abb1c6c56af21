"""The window counts versions, and records that a version needs outlast it within a fixed limit."""

import random
from unittest.mock import Mock

import pytest
from protocol.gossip.pair import CA, NODE, Node, announce, exchange, learn
from support.protocol.swarm_world import World
from support.protocol.versions import Publisher, raw

from patchswarm.protocol.gossip import state
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.wire.manifest import REVISION, Header, Subject
from patchswarm.protocol.wire.messages import Pull
from patchswarm.protocol.wire.signatures import peek

SIZE = 3


@pytest.fixture(autouse=True)
def short_window(monkeypatch):
    monkeypatch.setattr(state, "WINDOW", SIZE)


@pytest.fixture
def world():
    world = World()
    world.revision = REVISION
    return world


def versions(host):
    return sorted(each.version for each in host.swarm.gossip.routes("qwen"))


@pytest.mark.parametrize("seed", range(20))
def test_both_sets_follow_from_the_headers_in_whatever_order_they_come(seed):
    chance, gossip = random.Random(seed), Gossip(raw(CA))
    gossip.wants_expired = lambda _: True
    said = [announce(chance.randrange(14), epoch=1 + at % 3, subject=Subject(1 + at % 2)) for at in range(48)]
    chance.shuffle(said)
    learn(gossip, [*(Publisher(epoch=epoch).record() for epoch in (1, 2, 3)), *said])
    headers = {data: peek(data, Header) for _, data in said}
    counted, numbered = set(), set()
    for epoch in (2, 3):
        own = {data: each for data, each in headers.items() if each.epoch == epoch}
        made = sorted({each.version for each in own.values() if each.subject is Subject.MANIFEST})
        counted |= {data for data, each in own.items() if each.version >= made[-SIZE]}
        numbered |= {data for data, each in own.items() if each.version > made[-1] - SIZE}
    for held, expected in (gossip, counted), (gossip.by_number, numbered):
        assert {gossip.get(name)[1] for at in range(256) for name in held.bucket(at)} & headers.keys() == expected
    assert {gossip.get(name)[1] for name, _ in gossip.expired("qwen")} == headers.keys() - counted


def test_a_peer_that_counts_numbers_is_sent_nothing_that_it_would_drop():
    new, old = Node(), Node()
    learn(new.gossip, [Publisher().record(), announce(2000), announce(4000)])
    learn(old.gossip, [Publisher().record(), announce(4000)])
    for node in (new, old):
        node.spread.peer_connected(node.links[0], 0.0)
    assert exchange(new, old) == 2


def test_pulls_slow_down_for_a_body_that_older_releases_have_dropped():
    node = Node()
    learn(node.gossip, [Publisher().record(), announce(2000), *Publisher().version(4000, node=NODE).end()])
    for second in range(1000):
        node.spread.tick(float(second))
    assert 5 < sum(isinstance(each, Pull) for each in node.sent()) < 20


def test_a_chain_longer_than_the_window_reaches_new_hosts_until_a_snapshot_replaces_it(world):
    (head,) = world.fleet()
    chain = [world.publish(head, chunks=1) for _ in range(8)]
    world.run(3)
    head.stop()
    head.start()
    late, other = world.add("late", "b"), world.add("other", follow=("other",))
    world.until(lambda: late.has(chain[-1]), 20)
    world.run(5)
    assert versions(head) == versions(late) == list(range(1, 9))
    assert head.swarm.gossip.summary() == late.swarm.gossip.summary() == other.swarm.gossip.summary()
    assert not other.swarm.gossip.expired("qwen")
    world.publish(head, chunks=1, source=b"")
    world.run(5)
    for host in (head, late):
        assert versions(host) == [7, 8, 9]
        assert not host.store.keys() & {name for each in chain[:6] for name in (*each.chunks, *each.lists)}
    assert not world.offences


def test_an_older_chain_stays_while_it_is_needed_and_a_long_one_is_checked_rarely(world, monkeypatch):
    monkeypatch.setattr("patchswarm.protocol.swarm.record_expiry._RECORDS_PER_TICK", 1)
    (head,) = world.fleet()
    needs_before = head.swarm.expiry.needs_before = Mock(return_value=True)
    for _ in range(9):
        world.publish(head, chunks=1, source=b"")
    world.run(30)
    assert versions(head) == list(range(1, 10))
    assert needs_before.call_count <= 5
    needs_before.return_value = False
    world.run(12)
    assert versions(head) == [7, 8, 9]


def test_a_publisher_that_never_makes_a_snapshot_fills_no_memory_and_is_still_followed(world, monkeypatch):
    monkeypatch.setattr(state, "MAX_HEADERS", 16)
    head, host = world.fleet(a=1)
    for _ in range(30):
        version = world.publish(head, chunks=1)
        world.until(lambda: host.has(version), 20)  # noqa: B023
        assert len(list(host.swarm.gossip.headers("qwen"))) <= 16
    assert len(host.swarm.downloader.inventory.patches) <= 8
