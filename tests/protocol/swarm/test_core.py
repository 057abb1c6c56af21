"""The behavior of whole nodes, connected in memory and run on a virtual clock."""

from collections import Counter

import pytest
from support.protocol.swarm_world import Host, Liar, World

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.downloader import RETRY_S
from patchswarm.protocol.swarm.core import SILENT_S
from patchswarm.protocol.swarm.effects import Send, Serve, StreamKnown
from patchswarm.protocol.swarm.peer import REFUSING_S
from patchswarm.protocol.wire.messages import (
    Claim,
    Have,
    Hello,
    Object,
    ObjectKind,
    Piece,
    Ping,
    Pong,
    Reason,
    Reject,
    Request,
)

# -- delivering a version ------------------------------------------------------------------------------------


def test_a_version_published_on_one_reaches_all(world):
    head, *_ = world.fleet(a=2, b=3, c=3)
    world.run(5)
    version = world.publish(head, chunks=24)
    world.until(lambda: world.all_have(version), 10)
    assert world.offences == []
    assert world.unanswered() == 0


@pytest.mark.extended
def test_no_chunk_is_requested_twice_without_need(world):
    head, *others = world.fleet(a=2, b=3, c=3)
    world.run(5)
    version = world.publish(head, chunks=48)
    world.until(lambda: world.all_have(version), 10)
    world.run(5)
    assert {world.received[host.name, name] for host in others for name in version.chunks} == {1}
    assert sum(host.swarm.downloader.duplicate_bytes for host in others) == 0


@pytest.mark.extended
def test_each_chunk_crosses_into_a_site_about_once(world):
    head, *_ = world.fleet(b=4, c=4)
    world.run(5)
    crossings = dict.fromkeys("bc", 0)
    serve = world.serve

    def counting(host, wire, request, name, *, secure):
        site = wire.other(host).site
        crossings[site] += name in version.chunks and host.site != site
        serve(host, wire, request, name, secure=secure)

    world.serve = counting
    version = world.draft(head, chunks=48, after=None)
    head.publish(version)
    world.until(lambda: world.all_have(version), 10)
    assert all(48 <= count <= 52 for count in crossings.values()), crossings


def test_peers_fetch_while_the_head_still_encodes(world):
    head, *others = world.fleet(a=1, b=2)
    world.run(5)
    version = world.draft(head, chunks=16)
    head.begin(version)
    head.send_pages(version, 2)
    world.run(2)
    listed = list(version.chunks)[: 2 * world.page]
    assert all(name in host.store for host in others for name in listed)
    assert not any(host.held for host in others), "nothing is committed before the manifest exists"
    head.send_pages(version)
    head.finish(version)
    world.until(lambda: world.all_have(version), 10)


@pytest.mark.extended
def test_the_head_leaves_after_one_copy_is_out_and_the_others_finish(world):
    head, *others = world.fleet(a=1, b=3, c=3)
    world.run(5)
    version = world.publish(head, chunks=40)
    names = {*version.chunks, *version.lists}
    world.until(lambda: names <= set().union(*(host.store for host in others)), 10)
    assert not any(host.has(version) for host in others), "the head must leave before any host is complete"
    head.stop()
    world.until(lambda: world.all_have(version), 30)


@pytest.mark.parametrize("seed", range(4))
def test_a_download_continues_within_a_second_after_its_relay_stops(seed):
    world = World(seed)
    head, relay = world.fleet(b=1)
    world.run(5)
    version = world.publish(head, chunks=40)
    world.until(lambda: relay.has(version), 10)
    relay.uplink = 100_000.0
    late = world.add("late", "b")
    world.until(lambda: len(late.store.keys() & version.chunks.keys()) >= 2, 10)
    missing = version.chunks.keys() - late.store.keys()
    assert len(missing) > 20
    relay.stop()
    assert world.until(lambda: missing & late.store.keys(), 10) < 1.0
    world.until(lambda: late.has(version), 10)
    assert {world.received[late.name, name] for name in version.chunks} == {1}


def test_a_late_joiner_gets_everything(world):
    head, *_ = world.fleet(a=2, b=2)
    world.run(5)
    versions = [world.publish(head, chunks=6) for _ in range(5)]
    world.until(lambda: world.all_have(versions[-1]), 20)
    late = world.add("late", "b")
    world.until(lambda: late.has(versions[-1]), 20)
    assert late.held == {version.digest for version in versions}, "from the snapshot through every patch"


@pytest.mark.extended
def test_a_node_that_was_away_catches_up_by_itself(world):
    head, away, *_ = world.fleet(a=2, b=2)
    world.run(5)
    first = world.publish(head)
    world.until(lambda: world.all_have(first), 10)
    away.stop()
    versions = [world.publish(head) for _ in range(3)]
    world.run(5)
    away.start()
    world.until(lambda: away.has(versions[-1]), 20)
    assert not any(world.received[away.name, name] > 1 for name in first.chunks), "what it had was not fetched again"


def test_a_node_behind_nat_downloads_and_uploads_over_its_outgoing_connections(world):
    head = world.add("head", "a", seeds=())
    head.say([world.publisher.record()])
    world.add("nat", "b", dialable=False)
    open_host = world.add("open", "c")
    world.run(5)
    assert world.hosts["nat"].peers() == {"head", "open"}
    version = world.publish(head, chunks=20)
    world.until(lambda: world.all_have(version), 10)
    late = world.add("late", "b", seeds=("open:1",))
    head.stop()
    open_host.liar = Silence()
    world.until(lambda: late.has(version), 60)


def test_only_missing_metadata_and_patches_are_fetched(world):
    head, follower = world.fleet(a=1)
    world.run(2)
    one = world.publish(head)
    two = world.draft(head)
    world.until(lambda: world.all_have(one), 10)
    world.received.clear()
    world.publish(head)
    world.run(5)
    assert {name for host, name in world.received if host == follower.name}.isdisjoint({*one.chunks, *two.chunks})


# -- publish attempts ----------------------------------------------------------------------------------------


@pytest.mark.extended
def test_a_retry_drops_the_earlier_attempt_completely(world):
    head, *others = world.fleet(a=1, b=2)
    world.run(5)
    world.publish(head)
    failed = world.draft(head, chunks=16)
    head.begin(failed)
    head.send_pages(failed, 2)
    world.run(3)
    assert all(name in host.store for host in others for name in list(failed.chunks)[:8])
    retried = world.publish(head)
    world.until(lambda: world.all_have(retried), 10)
    world.run(3)
    for host in world.hosts.values():
        assert not set(failed.chunks) & set(host.store), host
        assert failed.attempt not in host.swarm.downloader.inventory.patches
        assert host.swarm.downloader.plans.get(failed.attempt) is None


def test_a_chunk_that_arrives_after_its_attempt_was_dropped_is_not_kept(world):
    head, follower = world.fleet(b=1)
    head.uplink = 100_000.0
    world.run(5)
    failed = world.draft(head, chunks=30)
    head.begin(failed)
    head.send_pages(failed, 3)
    world.until(lambda: world.unanswered() >= 4, 5)
    world.run(0.1)
    retried = world.publish(head)
    world.until(lambda: world.all_have(retried), 10)
    world.run(5)
    assert not set(failed.chunks) & set(follower.store)
    assert any(world.received[follower.name, name] for name in failed.chunks), "none arrived late"


def test_a_version_whose_record_is_late_survives_the_next_announcement(world):
    """The publisher may announce version 2 while the patch record of version 1 is still on its way to a host."""
    head, follower = world.fleet(a=1)
    world.run(2)
    one = world.draft(head, chunks=8)
    head.begin(one)
    head.send_pages(one)
    world.run(2)
    assert set(one.chunks) <= set(follower.store)
    world.received.clear()
    (manifest_header, transition_header, manifest, transition) = one.end()
    head.say([manifest_header, transition_header, manifest])
    two = world.draft(head, after=one)
    head.begin(two)
    world.run(1)
    head.store |= one.chunks
    head.say([transition])
    world.until(lambda: one.digest in follower.held, 10)
    assert not any(world.received[follower.name, name] for name in one.chunks), "its chunks were fetched twice"


def test_objects_far_behind_the_head_are_forgotten_everywhere(monkeypatch):
    monkeypatch.setattr("patchswarm.protocol.gossip.state.WINDOW", 3)
    world = World()
    head, *_ = world.fleet(a=1, b=1)
    world.run(3)
    versions = [world.publish(head, chunks=2, **({"source": b""} if at == 3 else {})) for at in range(6)]
    world.until(lambda: world.all_have(versions[-1], [head]), 20)
    world.run(5)
    old = versions[:3]
    for host in world.hosts.values():
        assert len(host.swarm.gossip.manifests) == 3
        assert not {each.digest for each in old} & set(host.catalog), "the catalog grows for ever"
        assert not {each.attempt for each in old} & set(host.swarm.downloader.inventory.patches)
        assert not {name for each in old for name in each.chunks} & set(host.store)
    lives = {host.name: len(host.catalog) for host in world.hosts.values()}
    world.run(30)
    assert {host.name: len(host.catalog) for host in world.hosts.values()} == lives


# -- corruption, loss and faulty peers -----------------------------------------------------------------------


class Silence(Liar):
    """Offers everything and answers no request."""

    def chunk(self, sealed, *, secure):
        return None


class CorruptDataConnections(Liar):
    """Corrupts every chunk sent over a data connection."""

    def chunk(self, sealed, *, secure):
        return sealed if secure else sealed[:-1] + bytes([sealed[-1] ^ 1])


class WrongBytes(Liar):
    """Sends wrong bytes over both data connections and TLS."""

    def chunk(self, sealed, *, secure):
        return bytes(len(sealed))


class FalseHave(Liar):
    """Repeatedly advertises every chunk."""

    def __init__(self, attempt, count):
        self.have = Have(attempt, ((0, count - 1),))

    def message(self, message):
        return [message, self.have] if not isinstance(message, Piece) else [message]


class AlwaysBusy(FalseHave):
    """Advertises every chunk and rejects every request as busy."""

    def __init__(self, version, host):
        super().__init__(version.attempt, len(version.chunks))
        self.names, self.uploader = set(version.chunks), host.swarm.downloader.uploader
        self.asked, self.uploader.handle_request = self.uploader.handle_request, self.refuse

    def refuse(self, peer, request, now_s):
        if request.name in self.names:
            self.uploader._emit(Send(peer.number, Reject(request.request, Reason.BUSY)))
        else:
            self.asked(peer, request, now_s)


class GarbageOnDataConnections(AlwaysBusy):
    """Advertises every chunk and sends garbage over data connections, even for requests that ask for TLS."""

    def refuse(self, peer, request, now_s):
        if request.name in self.names:
            self.uploader._emit(Serve(peer.number, request.request, request.name, False))
        else:
            self.asked(peer, request, now_s)

    def chunk(self, sealed, *, secure):
        return bytes(len(sealed)) if digest(sealed) in self.names else sealed


class FalseClaim(Liar):
    """Repeatedly claims every chunk and imports none."""

    def __init__(self, attempt, count):
        self.claim = Claim(attempt, 0, ((0, count - 1),))

    def message(self, message):
        return [message, self.claim] if isinstance(message, Ping | Have) else [message]


class Mute(Liar):
    """Sends Hello and then only keepalive traffic. It never answers, because it runs no daemon."""

    def message(self, message):
        return [message] if isinstance(message, Hello | Ping) else []


class Lazy(Liar):
    """A relay that speaks the protocol but requests no chunks."""

    def message(self, message):
        return [] if isinstance(message, Request | Have) else [message]


class SlowClock(Silence):
    """Answers pings as if a round trip took a week, to get long deadlines."""

    def message(self, message):
        return [Pong(0)] if isinstance(message, Pong) else [message]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(6))
def test_every_request_is_answered_once_while_connections_break_and_everyone_finishes(seed):
    world = World(seed)
    head, *_ = world.fleet(a=2, b=3, c=2)
    world.run(5)
    versions = []

    def cut_one():
        wires = sorted({id(w): w for h in world.hosts.values() for w in h.wires.values()}.values(), key=id)
        if wires and world.now_s < 1025:
            world.cut(world.random.choice(wires))
            world.later(world.random.uniform(0.01, 0.15), cut_one)

    cut_one()
    for _ in range(3):
        versions.append(world.publish(head, chunks=30))
        world.run(3)
    world.until(lambda: world.all_have(versions[-1]), 60)
    world.run(3)
    assert world.unanswered() == 0  # a duplicate or unrequested answer fails at once
    for host in world.hosts.values():
        for peer in host.swarm.peers.values():
            assert not peer.requests, host
            assert not peer.prefetches, host
            assert peer.inflight_bytes == 0
            assert not peer.by_name
        assert host.swarm.downloader.uploader.idle, host


def test_corruption_on_a_data_connection_is_retried_over_tls_without_a_penalty(world):
    head, follower = world.fleet(b=1)
    head.liar = CorruptDataConnections()
    world.run(5)
    version = world.publish(head, chunks=12)
    world.until(lambda: world.all_have(version), 20)
    (peer,) = follower.swarm.peers.values()
    assert peer.strikes == 0
    assert not peer.damaged
    assert {world.received[follower.name, name] for name in version.chunks} == {2}


def test_a_peer_that_sends_wrong_bytes_is_penalized_and_others_are_asked(world):
    head, liar, *_ = world.fleet(b=3)
    world.run(5)
    liar.liar = WrongBytes()
    version = world.publish(head, chunks=24)
    world.until(lambda: world.all_have(version), 30)
    strikes = dict.fromkeys(world.hosts, 0)
    for host in world.hosts.values():
        for peer in host.swarm.connected():
            strikes[world.by_node[peer.node].name] += peer.strikes
    assert strikes.pop(liar.name) > 0
    assert set(strikes.values()) == {0}


def test_a_peer_with_false_offers_is_soon_no_longer_asked(world):
    head, liar, *_ = world.fleet(b=3)
    world.run(5)
    version = world.draft(head, chunks=40)
    liar.liar = FalseHave(version.attempt, 40)
    liar.store.clear()
    asked_before = world.asked_of[liar.name]
    head.publish(version)
    honest = [host for host in world.hosts.values() if host is not liar]
    world.until(lambda: world.all_have(version, honest), 30)
    assert world.asked_of[liar.name] - asked_before < 400


def test_a_silent_peer_delays_its_chunks_and_nothing_else(world):
    head, silent, *_ = world.fleet(b=3)
    world.run(5)
    silent.liar = Silence()
    version = world.publish(head, chunks=40)
    took = world.until(lambda: world.all_have(version), 60)
    assert took < 20


def test_a_member_that_runs_no_daemon_gets_no_chunks_assigned(world):
    head, mute, *honest = world.fleet(b=4)
    mute.liar = Mute()
    world.run(5)
    assert all("b0" in host.peers() for host in honest), "it is connected"
    version = world.publish(head, chunks=40)
    assert world.until(lambda: world.all_have(version, honest), 30) < 1.5


@pytest.mark.extended
def test_an_idle_relay_delays_its_site_at_most_three_times(world):
    head, lazy, *honest = world.fleet(b=4)
    world.run(5)
    lazy.liar = Lazy()
    took = []
    for _ in range(4):
        version = world.publish(head, chunks=12)
        took.append(world.until(lambda version=version: world.all_have(version, honest), 30))
        world.run(1)
    assert max(took) < 10
    assert took[-1] < 2, took


def test_a_false_round_trip_does_not_extend_deadlines(world):
    head, *_ = world.fleet(b=1)
    slow = world.add("slow", "c")
    slow.liar = SlowClock()
    world.run(20)
    version = world.publish(head, chunks=20)
    world.until(lambda: slow.has(version), 30)
    late = world.add("late", "c", seeds=("slow:1", "head:1"))
    world.until(lambda: late.has(version), 90)


@pytest.mark.parametrize("sites", [{"b": 3}, {"b": 2, "c": 2}])
def test_a_peer_that_claims_everything_and_imports_nothing_only_causes_delay(world, sites):
    head, liar, *_ = world.fleet(**sites)
    world.run(5)
    version = world.draft(head, chunks=40)
    liar.liar = FalseClaim(version.attempt, 40)
    head.publish(version)
    world.until(lambda: world.all_have(version), 60)


@pytest.mark.extended
def test_requested_bytes_stay_within_the_memory_limit():
    world = World(inflight_limit=100_000)
    head, *others = world.fleet(a=3, b=1)
    world.run(5)
    most = 0

    def look():
        nonlocal most
        most = max(most, *(sum(peer.inflight_bytes for peer in host.swarm.peers.values()) for host in others))
        return world.all_have(version)

    version = world.publish(head, chunks=60)
    world.until(look, 30)
    assert 100_000 <= most < 100_000 + 40_000  # one chunk more


def test_a_peer_that_answers_nothing_for_long_is_disconnected(world):
    head, follower = world.fleet(a=1)
    world.run(5)
    head.liar = Silence()
    world.publish(head)
    world.run(2)
    assert follower.peers() == {"head"}
    world.until(lambda: world.hangups[follower.name] > 0, 120)


# -- connections ---------------------------------------------------------------------------------------------


def test_simultaneous_dials_end_in_one_connection(world):
    head = world.add("head", seeds=())
    other = world.add("other", seeds=())
    world.connect(head, other, "other:1")
    world.connect(other, head, "head:1")
    world.run(5)
    assert [wire.open for wire in head.wires.values()] == [True]
    assert [wire.open for wire in other.wires.values()] == [True]
    assert head.peers() == {"other"}
    assert world.hangups["head"] + world.hangups["other"] <= 4


def test_two_nodes_that_list_each_other_as_seeds_keep_one_connection(world):
    world.add("head", seeds=("other:1",))
    world.add("other", seeds=("head:1",))
    world.run(5)
    hangups = sum(world.hangups.values())
    world.run(120)
    assert sum(world.hangups.values()) == hangups, "they keep dialing each other"
    assert world.hosts["head"].peers() == {"other"}


def test_a_silent_connection_is_closed_within_seconds(world):
    head, _ = world.fleet(a=1)
    world.run(3)
    (wire,) = head.wires.values()
    world._arrive = lambda host, wire, act: None  # drop everything from now on
    world.run(SILENT_S + 2)
    assert not wire.open


def test_a_connection_that_is_only_slow_stays_open(world):
    head, other = world.fleet(a=1)
    world.run(3)
    world.delay_s = lambda wire: 2.0  # a stall, of the path or of the host
    world.run(60)
    assert world.hangups[head.name] == world.hangups[other.name] == 0


@pytest.mark.extended
def test_an_idle_fleet_sends_few_messages(world):
    hosts = world.fleet(a=7, b=7, c=7)
    world.run(60)
    words = Counter()
    send = world.send

    def count(host, wire, message):
        words[host.name] += 1
        send(host, wire, message)

    world.send = count
    world.run(60)
    peers = len(hosts) - 1
    assert max(words.values()) < 60 * peers, "less than one message per peer and second"
    assert all(len(host.peers()) == peers for host in hosts), "every connection stays open"


@pytest.mark.extended
def test_a_fleet_is_fully_connected_within_seconds(world):
    hosts = world.fleet(a=3, b=3, c=3)
    world.run(5)
    names = {host.name for host in hosts}
    assert all(host.peers() == names - {host.name} for host in hosts)


def test_nodes_find_each_other_again_after_the_only_seed_was_away(world):
    head, *others = world.fleet(a=1, b=2)
    world.run(5)
    for host in others:
        host.stop()
    head.stop()
    world.run(5)
    for host in others:
        host.start()
    world.run(3)
    head.start()
    world.until(lambda: all(len(host.peers()) == 3 for host in world.hosts.values()), 40)


def test_a_restarted_node_takes_its_old_place_at_once(world):
    head, other = world.fleet(a=1)
    world.run(3)
    other.alive = False  # killed: its peers do not notice
    other.wires.clear()
    other.start()
    world.run(3)
    assert other.peers() == {"head"}
    assert sum(peer.node == other.node for peer in head.swarm.connected()) == 1


def test_an_older_incarnation_is_refused_and_sent_the_newer_record(world):
    _, other = world.fleet(a=1)
    world.run(3)
    other.serial = -1
    other.alive = False
    other.wires.clear()
    other.catalog.clear()
    other.start()
    world.run(3)
    assert not other.peers()
    assert other.rivals == {(1).to_bytes(16, "big")}
    other.serial = 10
    other._announce()
    world.run(20)
    assert other.peers() == {"head"}
    assert world.offences == []


# -- protocol rules ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "message",
    [
        Request(0, bytes(32)),
        Object(ObjectKind.NODE, bytes(100)),
        Have(bytes(16), ((2**20, 2**20),)),
        Have(bytes(16), ((0, 2**31),)),
        Have(bytes(16), ((2**31, 2**31 + 5000),)),
    ],
)
def test_a_protocol_violation_closes_the_senders_connection(world, message):
    _, other = world.fleet(a=1)
    world.run(3)
    (wire,) = other.wires.values()
    if isinstance(message, Request):  # no violation: a request for a missing chunk is rejected
        world.send(other, wire, message)
        world.run(1)
        assert world.offences == []
        assert world.unanswered() == 0
    else:
        world.send(other, wire, message)
        world.run(0.5)
        assert [(who, whom) for who, whom, _ in world.offences] == [("head", other.name)]


def test_a_requester_is_told_busy_when_four_copies_are_under_way_and_gets_it_later(world):
    head = world.add("head", seeds=(), uplink=100_000.0)
    head.say([world.publisher.record()])
    for number in range(8):
        world.add(f"host{number}", "a")
    world.run(5)
    version = world.publish(head, chunks=1)
    world.until(lambda: world.all_have(version), 30)
    assert digest(next(iter(version.chunks.values()))) in version.chunks


@pytest.mark.extended
def test_chunks_that_a_busy_neighbor_rejected_are_retried_together_after_a_delay(world, monkeypatch):
    """Another peer may offer them meanwhile, and a full scan after every reject would mostly find nothing."""
    head = world.add("head", seeds=(), uplink=100_000.0)
    head.say([world.publisher.record()])
    for number in range(8):
        world.add(f"host{number}", "a", uplink=1_000_000.0)
    world.run(5)
    hear, refused = Host.hear, 0

    def hear_and_look(self, wire, message):
        nonlocal refused
        requests = sum(world.requests.values())
        hear(self, wire, message)
        if isinstance(message, Reject) and message.reason is Reason.BUSY and wire.other(self).name != "head":
            assert sum(world.requests.values()) == requests
            assert self.swarm.wake_s() <= world.now_s + RETRY_S
            refused += 1

    monkeypatch.setattr(Host, "hear", hear_and_look)
    version = world.publish(head, chunks=16)
    world.until(lambda: world.all_have(version), 30)
    assert refused > 16


@pytest.mark.extended
def test_a_neighbor_that_is_always_busy_is_waited_for_only_a_limited_time(world):
    head, liar, *honest = world.fleet(b=3)
    world.run(5)
    first = world.publish(head, chunks=24)
    world.until(lambda: world.all_have(first), 30)
    version = world.draft(head, chunks=40)
    liar.liar = AlwaysBusy(version, liar)
    head.begin(version)
    world.run(1.2)
    head.send_pages(version)
    head.finish(version)
    assert world.until(lambda: world.all_have(version, honest), 30) < REFUSING_S + 5


def test_a_peer_that_ignores_the_request_for_tls_is_penalized_for_corrupt_data(world):
    head, liar, *honest = world.fleet(b=3)
    world.run(5)
    version = world.draft(head, chunks=40)
    liar.liar = GarbageOnDataConnections(version, liar)
    liar.store.update(version.chunks)
    head.begin(version)
    world.run(1.2)
    head.send_pages(version)
    head.finish(version)
    world.until(lambda: world.all_have(version, honest), 10)
    assert world.asked_of[liar.name] < 3 * len(version.chunks), "it is penalized before it has wasted much"
    assert any(peer.strikes for host in honest for peer in host.swarm.connected() if peer.node == liar.node)


def test_a_head_recovers_the_chunks_it_has_lost(world):
    head, *_ = world.fleet(a=2, b=2)
    world.run(5)
    version = world.publish(head, chunks=12)
    world.until(lambda: world.all_have(version), 30)
    world.run(1)
    gone = list(version.chunks)[5]
    del head.store[gone]
    fetch = head.swarm.downloader
    fetch.planner.restore("qwen", fetch.inventory.complete_with("qwen", frozenset([gone])))
    fetch.rescan("qwen", world.now_s)
    head.act()
    world.until(lambda: gone in head.store, 10)


def test_a_node_that_wants_only_metadata_retries_after_a_reject(monkeypatch):
    do = Host._do

    def metadata_only(self, effect):
        if isinstance(effect, StreamKnown) and self.name != "head":
            self.swarm.downloader.hold(effect.stream, self.held, metadata_first=True, now_s=self.world.now_s)
            self.act()
        else:
            do(self, effect)

    monkeypatch.setattr(Host, "_do", metadata_only)
    world = World()
    head = world.add("head", "a", seeds=(), uplink=300.0)
    head.say([world.publisher.record()])
    version = world.publish(head, chunks=12)
    world.run(1)
    hosts = [world.add(f"host{number}", "a", dialable=False) for number in range(6)]  # connected only to the head
    world.until(lambda: all(version.lists.keys() <= host.store.keys() for host in hosts), 60)


def test_the_metadata_of_a_failed_publish_stays_until_all_records_are_here(world):
    (head,) = world.fleet()
    one = world.draft(head)
    head.say(one.end()[:2])
    failed = world.draft(head, after=one)
    head.begin(failed)
    head.send_pages(failed)
    head.begin(world.draft(head, after=one))
    world.run(3)
    layout = failed.opening.parts[0].layout.chunks[0][0]
    assert layout in head.store
    assert not failed.chunks.keys() & head.store.keys()
    head.say(one.end())
    world.run(2)
    assert layout not in head.store


def test_a_late_announcement_of_a_failed_publish_does_not_hide_the_offers_of_the_next(world):
    head, member = world.fleet(a=1)
    world.until(lambda: bool(member.peers()))
    failed, version = world.draft(head, chunks=2), world.draft(head, chunks=8)
    head.begin(version)
    head.send_pages(version)
    world.run(1)
    member.swarm.downloader.learned(failed.opening, world.now_s)
    member.act()
    head.finish(version)
    world.until(lambda: member.has(version), 20)
