"""Data connections between two daemons: what they may carry, and that corruption on the path penalizes nobody."""

import asyncio
import contextlib
import itertools
import math
import socket
import time
from types import SimpleNamespace

import pytest
from daemon.node.replica.hosts import travels
from daemon.single import member_of
from support.running import patient_peers
from support.storage.chunk_files import chunk_file, contents
from support.timing import MS, until

from patchswarm.daemon.node.net import peer as peers
from patchswarm.daemon.node.net.connection_pool import ConnectionMonitor, ConnectionPool
from patchswarm.daemon.node.net.data import congestion, uploader
from patchswarm.daemon.node.net.data import data_connection as connection_module
from patchswarm.daemon.node.net.data.congestion import LEAST_UNSENT_BYTES, Reading
from patchswarm.daemon.node.net.data.data_connection import FIRST_BUFFER_BYTES, DataConnection
from patchswarm.daemon.node.net.data.priority import TrafficPriority
from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.core import QUIET_S, SILENT_S
from patchswarm.protocol.wire.data_frames import DataFrameCodec, encode_preamble
from patchswarm.storage import linux


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A stall of this machine earns no strike."""
    patient_peers.apply(monkeypatch.setattr)


@pytest.fixture
async def member(head, root):
    async with member_of(head, root) as running:
        await until(lambda: connections_of(running) and connections_of(head))
        yield running


def connections_of(single):
    return [connection for peer in single.driver.peers.by_number.values() for connection in peer.lanes]


def state_of(single):
    (state,) = single.driver.swarm.connected()
    return state


def noting_ways(monkeypatch, head):
    """Record whether each of the head's chunks was sent over a data connection or over TLS."""
    ways = []
    over_tls = uploader.PeerUploader._over_tls

    async def noted(self, request, sealed):
        ways.append("tls")
        await over_tls(self, request, sealed)

    monkeypatch.setattr(uploader.PeerUploader, "_over_tls", noted)
    return ways


@pytest.mark.extended
async def test_chunks_go_over_data_connections(head, member, monkeypatch):
    ways = noting_ways(monkeypatch, head)
    await travels(head, member)
    assert ways == []
    assert len(head.driver.peers.by_number[0].lanes) >= 1


@pytest.mark.extended
async def test_a_body_corrupted_on_the_path_is_requested_over_tls_without_a_penalty(head, member, monkeypatch):
    ways = noting_ways(monkeypatch, head)
    send, damaged = DataConnection.send, []

    async def damaging(self, name, chunk):
        if len(damaged) < 2:
            damaged.append(name)
            sealed = contents(chunk)
            chunk = chunk_file(sealed[:-1] + bytes([sealed[-1] ^ 1]))
        return await send(self, name, chunk)

    monkeypatch.setattr(DataConnection, "send", damaging)
    await travels(head, member)
    assert damaged
    assert "tls" in ways
    assert state_of(member).strikes == 0
    assert state_of(member).damaged == set()


@pytest.mark.extended
async def test_a_header_with_a_bad_mac_closes_the_connection_and_its_chunks_are_requested_again(
    head, member, monkeypatch
):
    header, spoiled = DataFrameCodec.header, []

    def spoiling(self, name, size):
        data = header(self, name, size)
        if not spoiled:
            spoiled.append(name)
            data = data[:-1] + bytes([data[-1] ^ 1])
        return data

    before = connections_of(member)
    monkeypatch.setattr(DataFrameCodec, "header", spoiling)
    await travels(head, member)
    assert spoiled
    assert not set(before) <= set(connections_of(member)), "the connection was closed"
    assert state_of(member).strikes == 0


@pytest.mark.extended
async def test_an_unrequested_chunk_closes_the_connection_and_is_not_stored(head, member):
    sealed = b"nobody asked for this chunk"
    (connection, *_) = connections_of(head)
    await connection.send(digest(sealed), chunk_file(sealed))
    await until(lambda: connection not in connections_of(head))
    assert not member.store.has(digest(sealed))
    await travels(head, member)


@pytest.mark.extended
async def test_a_chunk_of_the_wrong_size_closes_the_connection(head, member, monkeypatch):
    send, cut = DataConnection.send, []

    async def cutting(self, name, chunk):
        if not cut:
            cut.append(name)
            chunk = chunk_file(contents(chunk)[:-1])
        return await send(self, name, chunk)

    monkeypatch.setattr(DataConnection, "send", cutting)
    await travels(head, member)
    assert cut


@pytest.mark.virtual_clock
async def test_chunks_go_over_tls_if_no_data_connection_can_be_dialed(head, root, monkeypatch):
    async def blocked(self, peer, offer):
        return None

    monkeypatch.setattr(ConnectionPool, "dial", blocked)
    ways = noting_ways(monkeypatch, head)
    async with member_of(head, root) as member:
        await travels(head, member)
        assert ways
        assert connections_of(member) == []


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_broken_data_connections_are_replaced(head, member):
    for connection in (broken := set(connections_of(head))):
        connection.close()
    await until(lambda: broken.isdisjoint(connections_of(head)))
    await until(lambda: connections_of(head) and connections_of(member))
    await travels(head, member)


async def refused(head, preamble):
    """Whether the head closes a data connection with this preamble."""
    reader, writer = await asyncio.open_connection("127.0.0.1", head.port)
    writer.write(preamble)
    async with asyncio.timeout(10_000 * MS):
        try:
            end = await reader.read()
        except ConnectionResetError:
            end = b""
    writer.close()
    with contextlib.suppress(ConnectionResetError):
        await writer.wait_closed()
    return end == b""


async def test_a_data_connection_needs_an_offer_and_its_key(head, member):
    assert await refused(head, encode_preamble(bytes(16), bytes(32)))
    pool = head.driver.peers.pool
    (peer,) = head.driver.peers.by_number.values()
    peer.send = lambda message: None  # the member does not hear of this offer
    pool.offer(peer)
    del peer.send
    ((offer_id, (_, key, _)),) = [(offer_id, offer) for offer_id, offer in pool._offers.items() if offer[0] is peer][
        -1:
    ]
    assert await refused(head, encode_preamble(offer_id, bytes(32)))
    assert offer_id in pool._offers, "a wrong key does not spend the offer"
    count = len(peer.lanes)
    _, writer = await asyncio.open_connection("127.0.0.1", head.port)
    writer.write(encode_preamble(offer_id, key))
    await until(lambda: len(peer.lanes) == count + 1)
    assert await refused(head, encode_preamble(offer_id, key)), "an offer is good for one connection"
    writer.close()
    await until(lambda: len(peer.lanes) == count)


@pytest.mark.extended
async def test_a_peer_has_no_more_data_connections_than_the_limit(head, member):
    (peer,) = head.driver.peers.by_number.values()
    for _ in range(20):
        head.driver.peers.pool.offer(peer)
    await until(lambda: len(peer.lanes) == head.config.limits.lanes)
    assert len(connections_of(member)) <= head.config.limits.lanes


@pytest.mark.extended
async def test_a_lossy_wan_path_gets_a_second_connection_and_a_local_one_does_not(head, member, monkeypatch):
    connected = member.driver.peers
    connected.uplink.mark_lossy()
    connected.monitor.sent()
    await until(lambda: all(connection._uses_bbr for connection in connections_of(member)))
    assert len(connections_of(member)) == 1
    monkeypatch.setattr(congestion, "NEAR_S", 0.0)
    for connection in connections_of(member):
        connection._uses_bbr = False
    await until(lambda: len(connections_of(member)) == 2)


async def test_loss_detected_at_both_ends_gives_two_connections_not_three(head, member, monkeypatch):
    monkeypatch.setattr(peers, "SECOND_CONNECTION_S", math.inf)
    monkeypatch.setattr(congestion, "NEAR_S", 0.0)
    for connected in (head.driver.peers, member.driver.peers):
        connected.uplink.mark_lossy()
        connected.monitor.sent()
    await until(lambda: len(connections_of(member)) == len(connections_of(head)) == 2)
    (peer,) = member.driver.peers.by_number.values()
    peer._add_if_one()  # the dialing side's wait ends
    await asyncio.sleep(500 * MS)
    assert len(connections_of(member)) == len(connections_of(head)) == 2


@pytest.mark.extended
async def test_an_invalid_gossiped_address_does_no_harm(head, member):
    for address in ("nonsense", "a..b:1", "x" * 70 + ":1", "host\0:1", "[::1:7", "\ud7ff:99", "127.0.0.1:1"):
        head.driver._spawn(head.driver.handshaker.dial(address))
    await asyncio.sleep(0)
    await travels(head, member)


@pytest.mark.extended
async def test_reading_pauses_to_bound_the_memory_of_unstored_chunks(head, member, monkeypatch):
    chunk_io = member.driver.peers.chunk_io
    chunk_io._most_waiting = 25_000
    gate, keep, most = asyncio.Event(), chunk_io.keep, []

    async def slow(name, body):
        most.append(chunk_io._pending_bytes)
        await gate.wait()
        return await keep(name, body)

    monkeypatch.setattr(chunk_io, "keep", slow)
    task = asyncio.create_task(travels(head, member))
    await until(lambda: most and max(most) > 25_000)
    assert not any(connection._transport.is_reading() for connection in connections_of(member))
    gate.set()
    await task
    await until(lambda: all(connection._transport.is_reading() for connection in connections_of(member)))
    assert max(most) < 1_000_000
    assert chunk_io._pending_bytes == 0


@pytest.mark.extended
async def test_a_connection_on_a_lossy_path_changes_its_congestion_control(head, member):
    (peer,) = head.driver.peers.by_number.values()
    changed = []
    peer.congestion.choose = lambda connection: changed.append(connection) or True
    await travels(head, member)
    assert changed == []
    peer.congestion.uplink.mark_lossy()
    await travels(head, member, steps=1)
    await until(lambda: changed)
    assert len(changed) == len(peer.lanes), "once each"


async def test_a_connection_starts_with_a_large_buffer_that_the_kernel_may_grow(head, member):
    for connection in (*connections_of(head), *connections_of(member)):
        sock = connection._transport.get_extra_info("socket")
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) >= FIRST_BUFFER_BYTES
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1


@pytest.mark.extended
@pytest.mark.parametrize(("rtt_s", "holds_little"), [(0.1, True), (0.001, False)], ids=["far", "near"])
async def test_unsent_data_in_the_kernel_is_limited_on_wan_paths(head, member, monkeypatch, rtt_s, holds_little):
    acked = itertools.count(0, 1000)
    monkeypatch.setattr(connection_module, "read", lambda _: Reading(rtt_s, rtt_s, 0, next(acked)))
    connection = connections_of(head)[0]
    sock = connection._transport.get_extra_info("socket")
    connection._sent_at_s = time.monotonic()
    for _ in range(2):
        assert connection.watch()
    held = sock.getsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT)
    assert (held == LEAST_UNSENT_BYTES) == holds_little


@pytest.mark.parametrize(
    ("rtt_s", "acked", "limited_s", "is_full"),
    [(0.05, 10**5, 0.0, True), (0.05, 10**5, 0.05, False), (0.002, 10**8, 0.0, False), (0.04, 0, 0.0, False)],
    ids=["a slow link", "a slow receiver", "a fast link", "an idle link"],
)
async def test_a_local_path_with_a_queue_gets_no_more_connections(
    head, member, monkeypatch, rtt_s, acked, limited_s, is_full
):
    readings = (Reading(rtt_s, 0.0002, 0, acked * look, limited_s=limited_s * look) for look in itertools.count())
    monkeypatch.setattr(connection_module, "read", lambda _: next(readings))
    connection = connections_of(head)[0]
    connection._sent_at_s, connection._queued_at_s, connection._reading = time.monotonic(), 0.0, None
    for _ in range(2):
        connection.watch()
    assert connection.path_is_full == is_full


async def test_an_idle_connection_outlives_the_loss_of_a_few_keepalives(head, member):
    connection = connections_of(head)[0]._out
    options = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_USER_TIMEOUT
    idle_s, interval_s, limit_ms = (connection.getsockopt(socket.IPPROTO_TCP, each) for each in options)
    assert (limit_ms / 1000 - idle_s) / interval_s >= 5


async def test_a_peer_is_not_silent_while_its_data_arrives_and_is_still_pinged(head, member):
    state, now_s = state_of(head), time.monotonic()
    head.driver.peers.report_progress(now_s)
    state.heard_at_s = now_s - 60
    head.driver.peers.report_progress(now_s)
    assert now_s - state.heard_at_s > SILENT_S
    connections_of(head)[0].received_bytes += 1
    head.driver.peers.report_progress(now_s)
    assert QUIET_S < now_s - state.heard_at_s < SILENT_S - 1


@pytest.mark.parametrize(
    ("window_bytes", "limited_s", "is_capped"),
    [(6_000_000, 0.05, True), (6_000_000, 0.0, False), (90_000, 0.05, False)],
    ids=["a full buffer", "room in it", "a new connection"],
)
async def test_a_connection_detects_when_its_buffers_limit_it(
    head, member, monkeypatch, window_bytes, limited_s, is_capped
):
    readings = (Reading(0.25, 0.25, 0, 0, window_bytes, limited_s=limited_s * look) for look in itertools.count())
    monkeypatch.setattr(connection_module, "read", lambda _: next(readings))
    connection = connections_of(head)[0]
    connection._sent_at_s = time.monotonic()
    for _ in range(2):
        connection.watch()
    assert connection.is_capped == is_capped


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_connections_are_polled_only_while_data_is_being_sent():
    looks = []
    connection = SimpleNamespace(watch=lambda: looks.append(1) or len(looks) % 5 != 0, is_sending=False)
    watch = ConnectionMonitor(lambda: [connection], TrafficPriority())
    running = asyncio.create_task(watch.run())
    await asyncio.sleep(10)
    assert looks == []
    watch.sent()
    await until(lambda: len(looks) == 5)
    await asyncio.sleep(10)
    assert len(looks) == 5
    watch.sent()
    await until(lambda: len(looks) == 10)
    running.cancel()
