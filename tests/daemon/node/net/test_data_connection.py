"""One data connection: a chunk is sent whole from its file or the connection closes, and slow readers are awaited."""

import asyncio
import os
import socket
import threading
import time
from contextlib import closing

import pytest
from support.storage.chunk_files import chunk_file
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.node.net.data import data_connection as module
from patchswarm.daemon.node.net.data.chunk_io import ChunkIo
from patchswarm.daemon.node.net.data.congestion import Reading, unshared
from patchswarm.daemon.node.net.data.data_connection import MAX_GATHERED_BYTES, DataConnection
from patchswarm.daemon.runtime.threads import LazyWorkers
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.data_frames import HEADER_BYTES, MAX_PADDING_BYTES, MAX_PROBES, DataFrameCodec
from patchswarm.storage.chunk_store import ChunkStore

SIZE = 4 * 1024 * 1024


def sealed(number):
    return bytes([number]) + os.urandom(SIZE - 1)


class Ends:
    """Both ends of a data connection in one process, and the chunks received at the far end."""

    def __init__(self, threads=None):
        self.came, self.threads = asyncio.Queue(), threads

    def connection(self, *, dialler):
        return DataConnection(
            DataFrameCodec(bytes(32), dialler=dialler),
            unshared(),
            expected=lambda _: SIZE,
            received=lambda _, name, body: self.came.put_nowait((name, bytes(body))),
            closed=lambda _: None,
            threads=self.threads,
        )

    async def open(self, receive_bytes=None):
        loop, self.far = asyncio.get_running_loop(), self.connection(dialler=False)
        self.server = await loop.create_server(lambda: self.far, "127.0.0.1", 0)
        if receive_bytes:  # the connection inherits it; shrinking an open one's buffer would drop segments
            self.server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        _, self.near = await loop.create_connection(
            lambda: self.connection(dialler=True), *self.server.sockets[0].getsockname()
        )
        await until(lambda: self.far._transport)
        return self

    async def next(self):
        async with asyncio.timeout(PATIENCE_S):
            return await self.came.get()

    async def close(self):
        for connection in (self.near, self.far):
            connection.close()
            await connection.gone.wait()
        self.server.close()
        await self.server.wait_closed()


@pytest.fixture(params=[0, 4], ids=["loop", "threads"])
def threads(request):
    made = LazyWorkers(request.param, "sockets")
    yield made
    made.join()


@pytest.fixture
async def ends(threads):
    made = await Ends(threads).open()
    yield made
    await made.close()


@pytest.fixture
async def narrow(threads):
    """Ends whose buffers together do not hold a chunk."""
    made = await Ends(threads).open(SIZE // 16)
    made.near._out.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SIZE // 16)
    yield made
    await made.close()


@pytest.fixture
def store(tmp_path):
    return ChunkStore(tmp_path / "chunks")


async def stalled(ends, name, chunk):
    """Send to a peer that does not read until the socket is full, and return the sending task."""
    ends.far.pause_reading()
    task = asyncio.create_task(ends.near.send(name, chunk))
    await until(lambda: not ends.near._writable.is_set() and time.monotonic() - ends.near._sent_at_s > 100 * MS)
    return task


async def test_chunks_are_sent_from_their_files_and_arrive_whole(ends, store):
    for data in map(sealed, range(5)):
        with closing(store.open(store.add(data))) as chunk:
            assert await ends.near.send(digest(data), chunk)
        assert await ends.next() == (digest(data), data)


async def test_both_ends_send_at_once(ends):
    there, back = sealed(1), sealed(2)
    sending = (ends.near.send(digest(there), chunk_file(there)), ends.far.send(digest(back), chunk_file(back)))
    assert await asyncio.gather(*sending) == [True, True]
    assert {await ends.next(), await ends.next()} == {(digest(there), there), (digest(back), back)}


@pytest.mark.extended
async def test_a_chunk_that_is_removed_while_being_sent_arrives_whole(narrow, store):
    data, others = sealed(1), [sealed(number) for number in range(2, 6)]
    name = store.add(data)
    with closing(store.open(name)) as chunk:
        task = await stalled(narrow, name, chunk)
        store.remove(name)
        for other in others:  # a reusable file would be overwritten by now
            store.add(other)
        narrow.far.resume_reading()
        assert await task
    assert await narrow.next() == (name, data)


async def test_a_chunk_that_is_removed_when_the_kernel_has_all_of_it_arrives_whole(ends, store):
    data, others = sealed(1)[: SIZE // 64], [sealed(number) for number in range(2, 6)]
    name = store.add(data)
    ends.far._expected = lambda _: len(data)
    ends.far.pause_reading()
    with closing(store.open(name)) as chunk:
        assert await ends.near.send(name, chunk)
    store.remove(name)
    for other in others:
        store.add(other)
    ends.far.resume_reading()
    assert await ends.next() == (name, data)


@pytest.mark.extended
async def test_a_peer_that_does_not_read_does_not_block_the_event_loop(narrow):
    data = sealed(1)
    task = await stalled(narrow, digest(data), chunk_file(data))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(50 * MS):
            await narrow.near.ready()
    assert not task.done()
    narrow.far.resume_reading()
    assert await task
    assert await narrow.next() == (digest(data), data)
    await narrow.near.ready()
    assert not narrow.near.is_full


@pytest.mark.extended
@pytest.mark.parametrize("side", ["near", "far"])
async def test_a_connection_that_breaks_in_mid_chunk_ends_the_send(narrow, side):
    data = sealed(1)
    task = await stalled(narrow, digest(data), chunk_file(data))
    getattr(narrow, side).close()
    async with asyncio.timeout(PATIENCE_S):
        assert not await task
        await narrow.near.gone.wait()
        await narrow.near.ready()
    assert not await narrow.near.send(digest(data), chunk_file(data))
    assert narrow.came.empty()


async def test_a_file_that_is_shorter_than_its_chunk_closes_the_connection(ends, store, tmp_path):
    name = store.add(sealed(1))
    with closing(store.open(name)) as chunk:
        (path,) = [path for path in tmp_path.rglob("*") if path.is_file()]
        os.truncate(path, SIZE // 2)
        assert not await ends.near.send(name, chunk)
    async with asyncio.timeout(PATIENCE_S):
        await ends.far.gone.wait()
    assert ends.came.empty()


async def test_the_last_data_arrives_before_the_connection_closes(ends):
    data = sealed(1)
    assert await ends.near.send(digest(data), chunk_file(data))
    finishing = asyncio.create_task(ends.near.finish())
    assert await ends.next() == (digest(data), data)
    async with asyncio.timeout(PATIENCE_S):
        await finishing


async def test_a_chunk_that_may_not_be_cached_is_read_in_a_thread_and_verified(store, tmp_path):
    data = sealed(1)
    name, bad = store.add(data), store.add(sealed(2))
    (path,) = tmp_path.rglob(bad.hex())
    path.write_bytes(b"torn")
    found = ChunkStore(tmp_path / "chunks")  # as after a restart
    chunk_io = ChunkIo(found, Limits(), 1 << 30, list)
    assert not found.is_at_hand(name)
    chunk = await chunk_io.open(name)
    assert chunk.size == SIZE
    chunk.close()
    assert found.is_at_hand(name)
    assert await chunk_io.open(bad) is None
    assert not found.has(bad)
    assert await chunk_io.open(bytes(32)) is None
    chunk_io.close()


@pytest.mark.extended
async def test_a_chunk_that_arrives_in_many_small_packets_takes_few_reads(ends, monkeypatch):
    monkeypatch.setattr(module, "GATHER_S", PATIENCE_S)  # so the count does not depend on this machine's speed
    data, part, reads = sealed(1), 16 * 1024, []
    monkeypatch.setattr(
        DataConnection,
        "_gather",
        lambda connection, gather=DataConnection._gather: reads.append(connection.received_bytes) or gather(connection),
    )
    await slowly(ends, data, part)
    assert await ends.next() == (digest(data), data)
    assert len(reads) < SIZE / part / 2
    assert await ends.near.send(digest(data), chunk_file(data))  # the next chunk wakes the reader at its first byte
    assert await ends.next() == (digest(data), data)


async def test_the_receive_buffer_is_far_larger_than_the_low_water_mark(ends):
    """A buffer that fills below the mark, as with large segments that the kernel prunes, is never read again."""
    for connection in (ends.near, ends.far):
        assert connection._out.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) >= 4 * MAX_GATHERED_BYTES


@pytest.mark.extended
async def test_every_part_of_a_slow_chunk_is_reported_as_progress(ends):
    data = sealed(1)[: SIZE // 32]
    ends.far._expected = lambda _: len(data)
    task = asyncio.create_task(slowly(ends, data, 8 * 1024, 40 * MS))
    await until(lambda: ends.far.received_bytes > len(data) // 4)
    assert ends.far.received_bytes < len(data) * 3 // 4
    await task
    assert await ends.next() == (digest(data), data)


async def slowly(ends, data, part, pause_s=MS):
    """Send a chunk packet by packet, as a slow path delivers it."""
    whole = ends.near._codec.header(digest(data), len(data)) + data
    for begin in range(0, len(whole), part):
        await asyncio.get_running_loop().sock_sendall(ends.near._out, whole[begin : begin + part])
        await asyncio.sleep(pause_s)


async def pad(connection, size):
    """Send padding as a peer of revision 0 does."""
    frame = connection._codec.header(module.PADDING, size) + bytes(size)
    await connection._write_all(len(frame), lambda offset: connection._out.send(frame[offset:]))


async def test_padding_is_thrown_away_and_chunks_arrive_whole_behind_it(ends):
    data = sealed(1)
    assert ends.near.is_fresh
    await pad(ends.near, MAX_PADDING_BYTES)
    assert await ends.near.send(digest(data), chunk_file(data))
    assert await ends.next() == (digest(data), data)
    assert ends.came.empty()
    assert not ends.near.is_fresh


async def test_probes_follow_a_chunk_that_is_not_fully_acknowledged(ends, monkeypatch):
    monkeypatch.setattr(module, "read", lambda _: Reading(0.1, 0.1, 0, is_under_way=True))
    await pad(ends.near, MAX_PADDING_BYTES)
    for data in map(sealed, range(3)):
        assert await ends.near.send(digest(data), chunk_file(data))
        assert await ends.next() == (digest(data), data)
        for _ in range(3 * MAX_PROBES):
            ends.near.watch()
    padding, chunk, probe = (HEADER_BYTES + size for size in (MAX_PADDING_BYTES, SIZE, 1))
    await until(lambda: ends.far.received_bytes == padding + 3 * (chunk + MAX_PROBES * probe))


async def test_bbr_is_reset_after_a_pause(ends, monkeypatch):
    monkeypatch.setattr(module, "PAUSE_S", PATIENCE_S)
    connection, anew = ends.near, []
    connection._congestion.restart_bbr = anew.append

    async def send():
        data = sealed(1)
        assert await connection.send(digest(data), chunk_file(data))
        assert await ends.next() == (digest(data), data)
        return len(anew)

    assert await send() == 0
    connection._uses_bbr = True
    assert await send() == 0
    connection._sent_at_s -= module.PAUSE_S
    assert await send() == 1
    assert await send() == 1


async def test_no_probe_follows_a_chunk_that_is_acknowledged_or_still_being_sent(ends, monkeypatch):
    monkeypatch.setattr(module, "read", lambda _: Reading(0.1, 0.1, 0))
    data = sealed(1)
    for _ in range(2):
        assert await ends.near.send(digest(data), chunk_file(data))
        ends.near.watch()
        ends.near.watch()
        assert await ends.next() == (digest(data), data)
    assert ends.far.received_bytes == 2 * (HEADER_BYTES + SIZE)


@pytest.mark.parametrize("size", [0, MAX_PADDING_BYTES])
async def test_excessive_or_empty_padding_closes_the_connection(ends, size):
    ends.far._expected = lambda _: None
    await pad(ends.near, 1)
    await pad(ends.near, size)
    async with asyncio.timeout(PATIENCE_S):
        await ends.far.gone.wait()
    assert ends.came.empty()


async def test_the_event_loop_copies_no_byte_of_a_large_body(monkeypatch):
    monkeypatch.setattr(module, "_THREAD_WAIT_MS", PATIENCE_S * 1000)
    ends, data, on_loop, senders = await Ends(threads := LazyWorkers(2, "sockets")).open(), sealed(1), [], set()
    updated, sendfile = DataConnection.buffer_updated, os.sendfile
    monkeypatch.setattr(DataConnection, "buffer_updated", lambda *call: on_loop.append(call[1]) or updated(*call))
    monkeypatch.setattr(os, "sendfile", lambda *call: senders.add(threading.current_thread()) or sendfile(*call))
    assert await ends.near.send(digest(data), chunk_file(data))
    assert await ends.next() == (digest(data), data)
    assert await ends.near.send_bytes(digest(data), memoryview(data), 1, PATIENCE_S)
    assert await ends.next() == (digest(data), data)
    assert (on_loop, ends.far.received_bytes) == (2 * [HEADER_BYTES], 2 * (HEADER_BYTES + SIZE))
    assert threading.current_thread() not in senders
    await ends.close()
    threads.join()


@pytest.mark.parametrize("early", [0, 10, HEADER_BYTES, HEADER_BYTES + 5000])
async def test_any_part_of_the_next_frame_may_follow_a_block_at_once(ends, early):
    first, second, loop = sealed(1), sealed(2), asyncio.get_running_loop()
    ends.far._expected_block = lambda name, _: name == digest(first)
    one, two = (ends.near._codec.header(digest(data), SIZE) + data for data in (first, second))
    await loop.sock_sendall(ends.near._out, one + two[:early])
    assert await ends.next() == (digest(first), first)
    await loop.sock_sendall(ends.near._out, two[early:])
    assert await ends.next() == (digest(second), second)
    assert ends.far.received_bytes == len(one + two)


async def test_the_thread_that_reads_a_block_takes_the_next_header_and_a_false_one_closes(monkeypatch):
    for name in "_THREAD_WAIT_MS", "_NEXT_WAIT_MS":
        monkeypatch.setattr(module, name, PATIENCE_S * 1000)
    ends, data, asked = await Ends(threads := LazyWorkers(2, "sockets")).open(), sealed(1), []
    ends.far._expected_block, get_buffer = lambda *_: True, ends.far.get_buffer
    ends.far.get_buffer = lambda hint: asked.append(len(buffer := get_buffer(hint))) or buffer
    frames = [ends.near._codec.header(digest(data), SIZE) + data for _ in range(3)]
    await asyncio.get_running_loop().sock_sendall(ends.near._out, b"".join(frames) + bytes(HEADER_BYTES))
    await until(ends.far.gone.is_set)
    await ends.close()
    threads.join()
    assert [ends.came.get_nowait() for _ in frames] == 3 * [(digest(data), data)]
    assert asked.count(HEADER_BYTES) == 1, "the event loop has begun only the first header"


async def test_large_frames_pass_while_every_thread_is_taken():
    ends, data, ended = await Ends(threads := LazyWorkers(1, "sockets")).open(), sealed(1), threading.Event()
    taken = threads.do(ended.wait)
    assert await ends.near.send(digest(data), chunk_file(data))
    assert await ends.next() == (digest(data), data)
    ended.set()
    await taken
    await ends.close()
    threads.join()


async def test_a_body_that_stalls_gives_its_thread_back_and_shows_its_progress(ends):
    data, loop = sealed(1), asyncio.get_running_loop()
    await loop.sock_sendall(ends.near._out, ends.near._codec.header(digest(data), SIZE) + data[:5000])
    await until(lambda: ends.far.incoming == (digest(data), 5000) and not ends.far._thread_reads)
    await loop.sock_sendall(ends.near._out, data[5000:])
    assert await ends.next() == (digest(data), data)


async def test_a_block_that_the_peer_does_not_take_times_out_and_closes_the_connection(narrow):
    narrow.far.pause_reading()
    with pytest.raises(TimeoutError):
        await narrow.near.send_bytes(bytes([1]) * 32, memoryview(sealed(1)), 1, 50 * MS)
    await until(lambda: narrow.near._out.fileno() < 0)


async def test_a_cancelled_send_closes_the_connection_and_leaves_no_thread_on_its_file(narrow):
    data = sealed(1)
    narrow.far.pause_reading()
    task = asyncio.create_task(narrow.near.send(digest(data), chunk_file(data)))
    await until(lambda: narrow.near.is_full)
    task.cancel()
    await asyncio.wait([task])
    assert (task.cancelled(), narrow.near._users <= 1) == (True, True)
    await until(narrow.near.gone.is_set)


async def test_a_block_waits_for_as_long_as_the_peer_acknowledges_what_the_kernel_holds(narrow, monkeypatch):
    acked = list(range(6, 0, -1))
    monkeypatch.setattr(narrow.near, "read", lambda: Reading(0.15, 0.15, 0, acked.pop() if acked else 6))
    narrow.far.pause_reading()
    with pytest.raises(TimeoutError):
        await narrow.near.send_bytes(bytes([1]) * 32, memoryview(sealed(1)), 1, 20 * MS)
    assert acked == []


@pytest.mark.parametrize(("own", "other", "is_choked"), [(60, 60, True), (1500, 60, False), (60, 1500, False)])
def test_a_few_timeouts_are_blamed_on_the_size_only_if_no_full_segment_has_reached_the_peer(own, other, is_choked):
    congestion, choked = unshared(), []
    for acked_bytes, timeouts in (other, 0), (own, module.LOST_TIMEOUTS):
        connection = DataConnection(None, congestion, None, None, None, choked=lambda: choked.append(True))
        connection._check_path(Reading(0.05, 0.0002, 0, acked_bytes, timeouts=timeouts, segment_bytes=1448))
    assert bool(choked) == is_choked


def test_a_connection_that_times_out_puts_the_path_in_doubt_again():
    congestion = unshared()
    connection = DataConnection(None, congestion, None, None, lambda _: None)
    connection._check_path(Reading(0.3, 0.3, 0, 1 << 20, timeouts=4, segment_bytes=1448))
    assert congestion.passes_large
    connection._release_socket = lambda: None
    connection.connection_lost(TimeoutError())
    assert not congestion.passes_large
