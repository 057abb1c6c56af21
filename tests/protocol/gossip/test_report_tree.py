"""Host reports in simulated fleets, including ones too large for a full mesh."""

import dataclasses
import itertools

import pytest
from msgspec.structs import replace
from simulator.places import GBIT, Patch, map_of_sites
from simulator.release import STREAM
from simulator.trust import remembered_signatures
from simulator.world import Options
from support.protocol.reporting_world import ReportingWorld

from patchswarm.protocol.errors import MessageError, SignatureError
from patchswarm.protocol.gossip import report_tree
from patchswarm.protocol.gossip.fleet_table import HostState, RouterState, Source
from patchswarm.protocol.wire.manifest import COUNTING_REVISION
from patchswarm.protocol.wire.messages import Report
from patchswarm.protocol.wire.reports import HostReport, TrafficReport
from patchswarm.protocol.wire.signatures import peek, sign


@pytest.fixture(autouse=True)
def cached_signatures():
    with remembered_signatures():
        yield


def start(*sites, released=(), observe=True):
    places = map_of_sites(sites, wan=GBIT, access=GBIT, seed=1)
    world = ReportingWorld(places, Patch(100_000, 2), Options(), released)
    world.advance(5)
    if observe:
        assert not world.tally(1).met
        world.advance(1)
    return world


def remote(world):
    """Return the hosts without a connection to the head node."""
    peers = {link.node for link in world.head.swarm.connected()}
    return [node for node in world.nodes[1:] if node.id not in peers]


@pytest.mark.extended
def test_the_barrier_opens_with_the_last_remote_host_and_traffic_is_linear():
    world = start(10, 22, 22)
    last, before = remote(world)[0], world.report_bytes
    for node in world.nodes[1:]:
        if node is not last:
            world.serve(node, 2)
    world.advance(0.5)
    assert [host.node for host in world.tally(2).stragglers] == [last.id]
    assert world.tally(2, "90%").met
    assert not world.tally(2).met
    world.serve(last, 2)
    world.advance(0.5)
    assert len(world.tally(2).reached) == 53
    assert world.report_bytes - before < 53 * 1000


@pytest.mark.extended
@pytest.mark.parametrize(("closes", "within_s"), [(True, 3), (False, 11)])
def test_a_dead_relay_departs_and_the_hosts_behind_it_do_not(closes, within_s):
    world = start(10, 22, 22)
    leaf, other = remote(world)[:2]
    parent = leaf.swarm.peers[leaf.swarm.reports._branches[world.head.id].parent].node
    dead = [other, next(node for node in world.nodes if node.id == parent)]
    for node in dead:
        world.kill(node, said=closes)
    world.serve(leaf, 2)
    for _ in range(2 * within_s):
        world.advance(0.5)
        assert {host.node for host in world.hosts() if not host.online} <= {node.id for node in dead}
    assert [host.node for host in world.tally(2).reached] == [leaf.id]
    assert not next(host.online for host in world.hosts() if host.node == parent)
    world.advance(5)
    assert len(world.tally(1).reached) == 51


@pytest.mark.extended
def test_any_host_can_observe_and_one_that_died_earlier_is_never_counted():
    world = start(10, 22, 22, observe=False)
    dead, observer = remote(world)[:2]
    world.kill(dead, said=False)
    world.hosts()
    world.hosts(observer=observer)
    world.advance(1)
    assert sum(host.source is Source.REPORT for host in world.hosts(observer=observer)) == 53
    assert not world.tally(1, "53").met
    world.advance(6)
    assert world.tally(1).met


@pytest.mark.extended
def test_reports_cover_more_streams_than_fit_in_a_frame():
    world = start(3)
    streams = [f"{number:064}" for number in range(700)]
    for stream in streams:
        world.hosts(stream)
    world.advance(1)
    assert all([host.serving for host in world.hosts(stream)].count((1, 1)) == 2 for stream in streams)
    assert not world.complaints


def test_a_released_host_is_sent_no_subscription_and_stays_listed():
    world = start(3, released={2})
    world.advance(20)
    assert not world.nodes[2].swarm.reports._branches
    assert [(host.node, host.source) for host in world.tally(1).stragglers] == [(world.nodes[2].id, Source.RECORD)]


def test_a_host_that_reports_from_a_new_start_is_not_listed_with_the_release_of_its_old_record():
    world = start(2)
    head, host = (each.swarm for each in world.nodes)

    def release(**changes):
        head.gossip.nodes[host.node] = replace(head.gossip.nodes[host.node], **changes)
        hosts = head.reports.hosts(STREAM, head.presence.online(), world.clock.now_s)
        return next(each.release for each in hosts if each.node == host.node)

    assert release(release="0.4.0") == "0.4.0"
    assert release(incarnation=b"an earlier start", serial=0) is None


def test_nothing_is_sent_while_nobody_observes():
    world = start(3, observe=False)
    assert world.report_bytes == 0
    world.hosts()
    world.advance(report_tree.INTEREST_S + report_tree.EXPIRY_S + 2)
    before = world.report_bytes
    world.serve(world.nodes[1], 2)
    world.advance(20)
    assert world.report_bytes == before > 0
    assert not world.tally(1, "1").met  # old reports are not trusted
    world.advance(1)
    assert world.tally(2, "1").met


def test_a_late_copy_is_ignored_and_a_report_under_another_key_is_refused():
    world = start(3)
    head, host, other = world.nodes
    host.version = 2
    host.swarm.reports.changed(STREAM, world.clock.now_s)
    [late] = [effect.message for effect in host.swarm.effects()]
    world.serve(host, 2)
    world.advance(0.5)
    link = next(iter(head.swarm.peers))
    head.swarm.receive(link, late, world.clock.now_s)
    wrong = Report(sign(replace(peek(late.data, HostReport), serial=10**6), other.identity.key))
    with pytest.raises(SignatureError):
        head.swarm.receive(link, wrong, world.clock.now_s)
    assert world.tally(2, "1").met


def test_a_relay_of_0_5_0_is_not_blamed_for_a_field_that_it_cannot_check():
    world = start(3)
    head, relay, liar = world.nodes
    report = HostReport(head.id, 1, liar.id, bytes(16), 10**6, "liar", (), traffic=TrafficReport((-1, 0)))
    message = Report(sign(report, liar.identity.key))
    peer = next(each for each in head.swarm.connected() if each.node == relay.id)
    with pytest.raises(MessageError, match=">= 0"):
        head.swarm.receive(peer.number, message, world.clock.now_s)
    peer.record = replace(peer.record, revision=COUNTING_REVISION)
    head.swarm.receive(peer.number, message, world.clock.now_s)
    assert [host.traffic for host in world.hosts()] == [None] * 3


def with_traffic(world, counts):
    """Give a host the next of `counts` whenever it is asked. Returns a list with an item per wake-up of a barrier."""
    arrived = []
    for node in world.nodes:
        changes = {"traffic": lambda: TrafficReport((next(counts), 0)), "updated": lambda: arrived.append(None)}
        node.swarm.reports.local = dataclasses.replace(node.swarm.reports.local, **changes)
    return arrived


@pytest.mark.parametrize("sites", [(3,), pytest.param((10, 22, 22), marks=pytest.mark.extended)])
def test_traffic_goes_with_each_round_and_causes_no_report(sites):
    world = start(*sites)
    world.advance(report_tree.ROUND_S / 2)
    arrived, seen = with_traffic(world, itertools.count()), []
    for _ in range(2):
        for node in world.nodes[1:]:
            world.serve(node, 1)  # as when its gateway registers again
        world.advance(report_tree.ROUND_S)
        seen.append([host.traffic.rollouts for host in world.hosts()])
    assert len(arrived) == 2 * sum(sites)
    assert all(earlier < later for earlier, later in zip(*seen, strict=True))


def test_a_hosts_round_trip_is_the_longest_to_the_given_routers():
    near, far, unknown = (RouterState(bytes([number]) * 32, "", None, frozenset()) for number in range(3))
    traffic = TrafficReport(round_trips_us=((near.node[:8], 0), (far.node[:8], 150_000)))
    host = HostState(b"host", "", None, None, Source.REPORT, online=True, age_s=0, traffic=traffic)
    found = [host.round_trip_s(routers) for routers in ([near], [near, far, unknown], [unknown], [])]
    assert found == [0, 0.15, None, None]
