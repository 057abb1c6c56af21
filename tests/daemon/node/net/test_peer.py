"""One peer: its messages, its requests, and what happens when it does not read."""

import asyncio
import contextlib
import socket
import time

import pytest
from support.storage.chunk_files import chunk_file, contents
from support.timing import MS, PATIENCE_S

from patchswarm.daemon.node.net import peer as module
from patchswarm.daemon.node.net.data import uploader
from patchswarm.daemon.node.net.data.congestion import Reading
from patchswarm.daemon.node.net.peer import Peer
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm import message_limit
from patchswarm.protocol.wire.framing import FrameDecoder, encode_frame
from patchswarm.protocol.wire.messages import (
    PIECE_BYTES,
    Lane,
    Lossy,
    Nudge,
    Piece,
    Ping,
    Pong,
    Reason,
    Reject,
    Stray,
    Widen,
    decode_message,
    encode_message,
)

CHUNK = bytes(range(256)) * 600
NAME = digest(CHUNK)


class Owner:
    """A `PeerOwner` that records its calls."""

    def __init__(self):
        self.messages = asyncio.Queue()
        self.came = asyncio.Queue()
        self.left = []
        self.lossy = []
        self.strayed = []
        self.sent_bytes = 0
        self.offers = asyncio.Queue()
        self.requests = {}
        self.chunks = {NAME: CHUNK}
        self.fault = None

    def message(self, peer, message):
        if self.fault:
            raise self.fault
        self.messages.put_nowait(message)

    def lane_offered(self, peer, offer):
        self.messages.put_nowait(offer)

    def path_is_lossy(self, peer):
        self.lossy.append(peer)

    def packet_strayed(self, peer):
        self.strayed.append(peer)

    def offer_lane(self, peer):
        self.offers.put_nowait(peer)

    def piece_of(self, peer, request):
        return self.requests.get(request)

    def chunk_came(self, peer, connection, name, body):
        self.came.put_nowait((connection, name, bytes(body)))

    async def open(self, name):
        return chunk_file(self.chunks[name]) if name in self.chunks else None

    async def load(self, name):
        return self.chunks.get(name)

    def gives_way(self, peer, name):
        return False

    def chunk_left(self, peer, name):
        self.left.append(name)

    def count_sent(self, peer, size_bytes):
        self.sent_bytes += size_bytes


class Wire:
    """A peer over a socket pair, and the other end as frames."""

    def __init__(self, address):
        self.owner = Owner()
        self.address = address
        self.heard = []

    async def open(self):
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=ours)
        self.reader, self.writer = await asyncio.open_connection(sock=theirs)
        self.peer = Peer(self.owner, reader, writer, self.address)
        self.running = asyncio.create_task(self.peer.run())
        self.decoder = FrameDecoder()
        await asyncio.sleep(0)  # let it start
        return self

    def say(self, *messages):
        for message in messages:
            self.writer.write(encode_frame(encode_message(message)))

    async def hear(self):
        """The next message of the peer; None when it has closed."""
        async with asyncio.timeout(PATIENCE_S):
            while not self.heard:
                try:
                    data = await self.reader.read(65536)
                except ConnectionResetError:
                    return None
                if not data:
                    return None
                self.heard += map(decode_message, self.decoder.feed(data))
        return self.heard.pop(0)

    async def ended(self):
        async with asyncio.timeout(PATIENCE_S):
            await self.running

    async def close(self):
        self.writer.close()
        with contextlib.suppress(ConnectionResetError, BrokenPipeError):
            await self.writer.wait_closed()
        await self.ended()


@pytest.fixture
async def wire():
    made = await Wire(None).open()
    yield made
    await made.close()


@pytest.fixture
def no_wait(monkeypatch):
    """Send chunks over TLS at once when there is no data connection."""
    monkeypatch.setattr(uploader, "TLS_FALLBACK_S", 20 * MS)


class FakeConnection:
    """A data connection as the peer sees it."""

    has_received_large = True

    def __init__(self, peer):
        self.peer = peer
        self.gone = asyncio.Event()
        self.sent = asyncio.Queue()
        self.is_full = False
        self.is_capped = False
        self.path_is_full = False
        self.works = True
        self.received_bytes = 0
        self.taken = asyncio.Event()
        self.taken.set()

    async def ready(self):
        await self.taken.wait()

    async def send(self, name, chunk):
        self.sent.put_nowait((name, contents(chunk)))
        return self.works

    def close(self):
        if not self.gone.is_set():
            self.gone.set()
            self.peer.remove_connection(self)


async def test_messages_come_through_in_order(wire):
    wire.say(*(Ping(number) for number in range(20)))
    assert [await wire.owner.messages.get() for _ in range(20)] == [Ping(number) for number in range(20)]
    for number in range(20):
        wire.peer.send(Pong(number))
    assert [await wire.hear() for _ in range(20)] == [Pong(number) for number in range(20)]


@pytest.mark.parametrize("said", [b"\0\0\0\0", b"\xff\xff\xff\xff", encode_frame(b"\xc1"), encode_frame(b"\x91\x63")])
async def test_an_undecodable_message_closes_the_connection(wire, said):
    wire.writer.write(said)
    await wire.ended()
    assert await wire.hear() is None


@pytest.mark.parametrize("fault", [MessageError("a rule"), KeyError("a mistake of ours"), OSError("a broken disk")])
async def test_an_error_in_a_message_handler_ends_only_this_connection(wire, fault):
    wire.owner.fault = fault
    wire.say(Ping(1))
    await wire.ended()  # raises nothing, so the driver's task group continues


async def test_bytes_received_on_closed_data_connections_still_count(wire):
    one, two = FakeConnection(wire.peer), FakeConnection(wire.peer)
    for connection, received_bytes in ((one, 1000), (two, 500)):
        wire.peer.add_connection(connection)
        connection.received_bytes = received_bytes
    assert wire.peer.received_bytes == 1500
    one.close()
    two.received_bytes += 1
    assert wire.peer.received_bytes == 1501


@pytest.mark.extended
async def test_a_flooding_peer_is_read_more_slowly(wire, monkeypatch):
    monkeypatch.setattr(message_limit, "BURST", 10 * message_limit.PING)
    monkeypatch.setattr(message_limit, "RATE", 100 * message_limit.PING)
    wire.peer._message_limit = message_limit.MessageLimit(time.monotonic())
    began_s = time.monotonic()
    wire.say(*(Ping(number) for number in range(40)))
    assert [await wire.owner.messages.get() for _ in range(40)] == [Ping(number) for number in range(40)]
    assert time.monotonic() - began_s > 0.25, "ten at once and a hundred a second"


async def test_a_peer_that_stops_reading_is_disconnected(wire, monkeypatch):
    monkeypatch.setattr(module, "MAX_QUEUED_BYTES", 300_000)
    count = 0
    while not wire.peer._closed.is_set():
        wire.peer.send(Reject(count, Reason.BUSY, (bytes(32),) * 16))
        count += 1
        assert count < 10_000
    await wire.ended()


@pytest.mark.virtual_clock
async def test_a_slow_reader_is_awaited_for_as_long_as_it_acknowledges_pieces(monkeypatch):
    wire, acked = await Wire(None).open(), iter([0, PIECE_BYTES, 2 * PIECE_BYTES, 2 * PIECE_BYTES + 1])
    monkeypatch.setattr(wire.peer, "read", lambda: Reading(0.1, 0.1, 0, next(acked)))
    monkeypatch.setattr(wire.peer._writer, "drain", asyncio.Event().wait)
    began_s = time.monotonic()
    with pytest.raises(TimeoutError):
        await wire.peer.drained(10.0)
    assert time.monotonic() - began_s == pytest.approx(30.0, abs=1.0)
    await wire.close()


async def test_an_upload_ends_with_the_peer_s_close_although_the_transport_has_not_reported_it():
    with socket.create_server(("127.0.0.1", 0)) as server:
        reader, writer = await asyncio.open_connection(*server.getsockname())
        server.accept()[0].close()
    peer = Peer(Owner(), reader, writer, None)
    await reader.read()
    with pytest.raises(ConnectionResetError):
        await peer.drained()
    assert peer.is_closed


async def test_sending_on_a_closed_connection_does_nothing(wire):
    wire.peer.close()
    await wire.ended()
    wire.peer.send(Ping(1))
    wire.peer.uploader.serve(0, NAME, secure=True)
    wire.peer.close()


# -- chunks over the control connection ----------------------------------------------------------------------


async def pieces(wire, request):
    body = bytearray()
    while True:
        piece = await wire.hear()
        assert (piece.request, piece.offset, piece.size) == (request, len(body), len(CHUNK))
        body += piece.data
        if len(body) == piece.size:
            return bytes(body)


async def test_a_chunk_requested_over_tls_comes_in_pieces(wire):
    wire.peer.uploader.serve(7, NAME, secure=True)
    assert await pieces(wire, 7) == CHUNK
    assert wire.owner.left == [NAME]


@pytest.mark.extended
async def test_without_data_connections_chunks_go_over_tls(wire, no_wait):
    wire.peer.uploader.serve(7, NAME, secure=False)
    assert await pieces(wire, 7) == CHUNK


async def test_a_chunk_that_is_gone_is_rejected_as_missing(wire):
    wire.peer.uploader.serve(3, bytes(32), secure=True)
    assert await wire.hear() == Reject(3, Reason.MISSING)
    assert wire.owner.left == [bytes(32)]


async def test_more_requests_than_the_queue_holds_are_rejected_as_busy(wire, monkeypatch):
    full = asyncio.Queue(1)
    full.put_nowait((0, NAME))
    wire.peer.uploader._plain = full
    wire.peer.uploader.serve(9, NAME, secure=False)
    assert await wire.hear() == Reject(9, Reason.BUSY)
    assert wire.owner.left == [NAME]


def in_pieces(request, data=CHUNK):
    return [Piece(request, at, len(data), data[at : at + PIECE_BYTES]) for at in range(0, len(data), PIECE_BYTES)]


async def test_pieces_make_up_a_requested_chunk(wire):
    wire.owner.requests[4] = NAME, len(CHUNK)
    wire.say(*in_pieces(4))
    assert await wire.owner.came.get() == (None, NAME, CHUNK)


async def test_unrequested_pieces_are_ignored(wire):
    wire.say(*in_pieces(4), Ping(1))
    assert await wire.owner.messages.get() == Ping(1)
    assert wire.owner.came.empty()
    assert not wire.peer._pieces


@pytest.mark.parametrize(
    "wrong",
    [
        lambda first, second: [second],
        lambda first, second: [first, first],
        lambda first, second: [Piece(4, 0, len(CHUNK) + 1, first.data)],
    ],
)
async def test_pieces_out_of_order_close_the_connection(wire, wrong):
    wire.owner.requests[4] = NAME, len(CHUNK)
    wire.say(*wrong(*in_pieces(4)[:2]))
    await wire.ended()
    assert wire.owner.came.empty()


async def test_half_a_chunk_is_not_kept_once_its_request_is_closed(wire):
    for request in range(20):
        wire.owner.requests = {request: (NAME, len(CHUNK))}
        wire.say(in_pieces(request)[0], Ping(request))
        assert await wire.owner.messages.get() == Ping(request)
    assert len(wire.peer._pieces) == 1


# -- data connections ----------------------------------------------------------------------------------------


async def test_chunks_use_a_data_connection_if_there_is_one(wire):
    connection = FakeConnection(wire.peer)
    wire.peer.add_connection(connection)
    wire.peer.uploader.serve(1, NAME, secure=False)
    assert await connection.sent.get() == (NAME, CHUNK)
    assert wire.heard == []
    connection.close()


async def test_a_queued_chunk_can_be_withdrawn(wire):
    connection = FakeConnection(wire.peer)
    connection.taken.clear()
    wire.peer.add_connection(connection)
    for request in range(3):
        wire.peer.uploader.serve(request, NAME, secure=False)
    wire.peer.uploader.withdraw(1)
    wire.peer.uploader.withdraw(7)
    assert await wire.hear() == Reject(1, Reason.BUSY)
    assert wire.owner.left == [NAME]
    connection.taken.set()
    for _ in range(2):
        await connection.sent.get()
    await asyncio.sleep(10 * MS)
    assert connection.sent.empty()
    assert wire.heard == []
    connection.close()


async def test_a_request_number_is_not_queued_twice(wire):
    wire.peer.uploader.serve(1, NAME, secure=False)
    wire.peer.uploader.serve(1, NAME, secure=False)
    assert await wire.hear() == Reject(1, Reason.BUSY)
    assert wire.owner.left == [NAME]


async def test_chunks_possibly_lost_on_a_broken_connection_are_rejected(wire):
    connection = FakeConnection(wire.peer)
    wire.peer.add_connection(connection)
    for request in range(3):
        wire.peer.uploader.serve(request, NAME, secure=False)
        await connection.sent.get()
    connection.close()
    assert [await wire.hear() for _ in range(3)] == [Reject(request, Reason.BUSY) for request in range(3)]
    assert wire.owner.left == [NAME] * 3


async def test_a_data_connection_that_opens_after_its_peer_has_gone_is_closed(wire):
    wire.peer.close()
    await wire.ended()
    connection = FakeConnection(wire.peer)
    wire.peer.add_connection(connection)
    assert connection.gone.is_set()
    assert wire.peer.lanes == []


async def test_a_data_connection_that_opens_while_its_peer_is_closing_is_closed(wire):
    """The task group is already shutting down, and starting a task in it would end the daemon."""
    connection = FakeConnection(wire.peer)
    wire.peer._tasks._aborting = True
    wire.peer.add_connection(connection)
    wire.peer._tasks._aborting = False
    assert connection.gone.is_set()
    assert wire.peer.lanes == []


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_peer_whose_data_connections_broke_is_offered_another():
    wire = await Wire(None).open()
    async with asyncio.timeout(PATIENCE_S):
        assert await wire.owner.offers.get() is wire.peer
    await wire.close()


@pytest.mark.virtual_clock
async def test_the_dialing_side_asks_for_connections_and_the_other_offers_them():
    wire = await Wire("host:1").open()
    connection = FakeConnection(wire.peer)
    connection.is_full = connection.path_is_full = True
    held = asyncio.Event()

    async def stuck():
        wire.peer.upload.add(10**9, module.time.monotonic())
        await held.wait()

    connection.ready = stuck
    wire.peer.add_connection(connection)
    for request in range(3):
        wire.peer.uploader.serve(request, NAME, secure=False)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(4):
            await wire.hear()
    connection.path_is_full = False  # until now, more connections would have added nothing
    assert await wire.hear() == Widen()
    held.set()
    await wire.close()


async def test_the_empty_messages_of_older_peers_are_ignored(wire):
    wire.say(Nudge(), Widen())
    assert await wire.owner.offers.get() is wire.peer
    assert wire.owner.messages.empty()


async def test_data_connection_messages_are_passed_to_the_owner(wire):
    offer = Lane(bytes(16), bytes(32))
    wire.say(offer, Lossy(), Stray(), Widen())
    assert await wire.owner.messages.get() == offer
    assert await wire.owner.offers.get() is wire.peer
    assert wire.owner.lossy == wire.owner.strayed == [wire.peer]
