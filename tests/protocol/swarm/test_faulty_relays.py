"""A host that is no relay still gets a version when every relay of its site misbehaves. Times are virtual."""

import itertools

import pytest
from msgspec import structs
from support.protocol.swarm_world import Liar, World

from patchswarm.protocol.swarm.effects import Send
from patchswarm.protocol.wire.messages import Have, Ping, Pong, Reason, Reject

CHUNKS = 2  # too few for the false offers alone to earn a penalty
ANSWERS = [None, Reason.MISSING, Reason.BUSY]


class FalseOffers(Liar):
    """Advertises every chunk whenever it advertises any."""

    def message(self, message):
        return [Have(message.attempt, ((0, 4095),))] if isinstance(message, Have) else [message]


class RepeatedOffers(Liar):
    """Advertises every chunk of a patch again at each ping."""

    def __init__(self, attempt):
        self.have = Have(attempt, ((0, 4095),))

    def message(self, message):
        return [message, self.have] if isinstance(message, Ping | Pong) else [message]


class InventedProgress(Liar):
    """Advertises nothing real, and at each ping one more chunk that does not exist."""

    def __init__(self, attempt):
        self.haves = (Have(attempt, ((index, index),)) for index in itertools.count(1000))

    def message(self, message):
        if isinstance(message, Have):
            return []
        return [message, next(self.haves)] if isinstance(message, Ping | Pong) else [message]


def answer_with(relay, reason):
    """Make a relay reject every request, or with None ignore it."""

    def asked(peer, request, now_s):
        if reason is not None:
            relay.swarm.downloader.uploader._emit(Send(peer.number, Reject(request.request, reason)))

    relay.swarm.downloader.uploader.handle_request = asked


def site_of_three():
    """Return the world, the head, the two relays of site b, its third host, and the next version."""
    world = World()
    head, *hosts = world.fleet(b=3)
    world.run(5)
    version = world.draft(head, chunks=CHUNKS)
    (site,) = version.opening.roster
    relays = [world.by_node[node] for node in site.borders]
    (host,) = set(hosts) - set(relays)
    return world, head, relays, host, version


@pytest.mark.parametrize("first", ANSWERS)
@pytest.mark.parametrize("second", ANSWERS)
@pytest.mark.parametrize("repeats", [False, True])
def test_relays_that_offer_chunks_and_send_none_are_bypassed(first, second, repeats):
    world, head, relays, host, version = site_of_three()
    for relay, answer in zip(relays, (first, second), strict=True):
        relay.liar = RepeatedOffers(version.attempt) if repeats else FalseOffers()
        answer_with(relay, answer)
    head.publish(version)
    world.until(lambda: host.has(version), 25)
    assert {world.received[host.name, name] for name in version.chunks} == {1}


def test_relays_that_are_penalized_already_delay_a_version_by_a_few_seconds():
    world, head, relays, host, version = site_of_three()
    for relay in relays:
        host.swarm.scores.of(relay.node).strike(world.now_s)
        answer_with(relay, None)
    head.publish(version)
    world.until(lambda: host.has(version), 5)


@pytest.mark.extended
def test_offers_of_chunks_that_do_not_exist_are_no_progress():
    world, head, relays, host, version = site_of_three()
    for relay in relays:
        relay.liar = InventedProgress(version.attempt)
    head.publish(version)
    world.until(lambda: host.has(version), 60)


@pytest.mark.parametrize("site", ["a", "b"], ids=["the head's site", "another site"])
def test_a_node_that_wants_only_metadata_gets_it_although_no_relay_wants_the_patch(world, site):
    head, *relays = world.fleet(**{site: 2})
    world.run(5)
    version = world.draft(head, chunks=CHUNKS)
    trainer = world.add("trainer", site)
    world.run(5)
    for node in (*relays, trainer):
        node.swarm.downloader.planner.seeding.add(world.publisher.stream)
    trainer.swarm.downloader.planner.want_metadata(world.publisher.stream, frozenset([version.digest]))
    head.publish(version)
    world.until(lambda: version.lists.keys() <= trainer.store.keys(), 10)
    assert trainer.store.keys() == version.lists.keys()
    assert not any(relay.store for relay in relays)


@pytest.mark.extended
@pytest.mark.parametrize(("site", "hosts"), [("a", 1), ("a", 24), ("b", 2), ("b", 24)])
def test_a_trainer_node_soon_offers_its_chunks_however_many_relays_do_not_fetch_its_index(world, site, hosts):
    head, *others = world.fleet(**{site: hosts})
    world.run(5)
    version = world.draft(head, chunks=CHUNKS)
    trainer = world.add("trainer", site)
    world.run(5)
    for name in ("opening", "transition"):
        record = getattr(version, name)
        own = structs.replace(record.parts[0], node=trainer.node, first=CHUNKS)
        setattr(version, name, structs.replace(record, parts=(*record.parts, own)))
    for node in others:
        node.swarm.downloader.planner.unfollow(world.publisher.stream)
    trainer.swarm.downloader.planner.seeding.add(world.publisher.stream)
    trainer.store |= version.chunks
    head.publish(version)
    link = next(peer for node in others for peer in node.swarm.connected() if peer.node == trainer.node)
    world.until(lambda: (offer := link.offers.advertised(version.attempt)) and offer.data >> CHUNKS == 0b11, 8)
    assert not any(node.store for node in others)
