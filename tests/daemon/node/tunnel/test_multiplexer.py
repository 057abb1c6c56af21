"""Two ends of a tunnel on loopback, with a plain TCP server in place of the gateway."""

import os
import socket

import pytest
from daemon.node.tunnel.links import linked
from support.timing import until

from patchswarm.daemon.node.tunnel import multiplexer
from patchswarm.daemon.node.tunnel.stream import REFUSAL
from patchswarm.daemon.node.tunnel.windows import LEAST_BYTES


@pytest.fixture(params=[False, True], ids=["plain", "packed"])
async def link(request, monkeypatch):
    monkeypatch.setattr(multiplexer, "window_for", lambda _: LEAST_BYTES)  # a stall must not pass for distance
    async with linked(is_packed=request.param) as made:
        yield made


async def test_bytes_arrive_unchanged_in_both_directions_and_a_close_follows_the_last_one(link):
    (client_in, client_out), (gateway_in, gateway_out) = await link.connect()
    request, response = os.urandom(1_500_000), os.urandom(2_500_000)
    client_out.write(request)
    assert await gateway_in.readexactly(len(request)) == request
    gateway_out.write(response)
    gateway_out.close()
    assert await client_in.read() == response
    client_out.close()
    await until(lambda: link.host.is_idle and link.router.is_idle)


async def stalled(link):
    """Return a connection whose response has reached the router's end, and mostly waits there for the client."""
    client, gateway = await link.connect()
    client[1].transport.pause_reading()
    (stream,) = link.router._streams
    stream.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    delivered, deliver = [], stream.deliver
    stream.deliver = lambda data, **kind: delivered.append(len(data)) or deliver(data, **kind)
    gateway[1].write(response := os.urandom(LEAST_BYTES))
    await until(lambda: sum(delivered) == len(response))
    assert stream.transport.get_write_buffer_size()
    return client, gateway[1], stream, response


@pytest.mark.parametrize("has_ended", [True, False])
async def test_what_has_reached_the_router_is_delivered_after_the_tunnel_has_closed(link, has_ended):
    (client_in, client_out), gateway_out, stream, response = await stalled(link)
    if has_ended:
        gateway_out.close()
        await until(lambda: stream.is_reset)
    link.host.close("stopping")
    await link.runs[1]
    client_out.transport.resume_reading()
    assert await client_in.read() == response
    assert not link.router.is_idle
    client_out.close()
    await link.router.linger()
    assert link.router.is_idle


async def test_a_client_that_still_sends_gets_the_whole_response_and_no_reset(link):
    (client_in, client_out), gateway_out, stream, response = await stalled(link)
    gateway_out.close()
    await until(lambda: stream.is_reset)
    client_out.write(bytes(1_000_000))
    client_out.transport.resume_reading()
    assert await client_in.read() == response
    assert not stream.outgoing


async def test_a_host_is_idle_only_when_the_router_has_received_the_last_byte(link):
    (client_in, _), (_, gateway_out) = await link.connect()
    link.router._writer.transport.pause_reading()
    gateway_out.write(response := os.urandom(30_000))
    gateway_out.close()
    await until(lambda: not link.host._by_number)
    assert not link.host.is_idle
    link.router._writer.transport.resume_reading()
    await until(lambda: link.host.is_idle)
    link.host.close("stopping")
    assert await client_in.read() == response


@pytest.mark.extended
async def test_a_client_that_does_not_read_stalls_only_its_own_stream(link):
    (slow_in, _), (_, flood) = await link.connect()
    (client_in, _), (_, gateway_out) = await link.connect()
    total = 32 * 2**20
    flood.write(bytes(total))
    unsent = None
    while unsent != (unsent := flood.transport.get_write_buffer_size()):
        for _ in range(4):
            gateway_out.write(bytes(LEAST_BYTES))
            await client_in.readexactly(LEAST_BYTES)
    assert unsent > 0  # the pressure reached the sender
    held = [
        len(stream.outgoing) + stream.transport.get_write_buffer_size()
        for end in (link.host, link.router)
        for stream in end._streams
    ]
    assert max(held) <= 2 * LEAST_BYTES
    await slow_in.readexactly(total)


async def test_a_client_that_leaves_closes_only_its_connection_to_the_gateway(link):
    pairs = [await link.connect() for _ in range(20)]
    for (_, client_out), _ in pairs[1:]:
        client_out.close()
    assert [await gateway_in.read() for _, (gateway_in, _) in pairs[1:]] == [b""] * 19
    (client_in, _), (_, gateway_out) = pairs[0]
    gateway_out.write(b"still here\n")
    assert await client_in.readline() == b"still here\n"
    await until(lambda: len(link.host._streams) == len(link.router._streams) == 1)


@pytest.mark.parametrize("name", ["unknown", "dead"])
async def test_a_gateway_that_is_not_offered_or_does_not_listen_ends_only_that_connection(link, name):
    reader, writer = await link.dial(name)
    writer.write(b"?")
    assert await reader.read() == REFUSAL
    await link.connect()


async def test_connections_beyond_the_limit_are_refused(link, monkeypatch):
    monkeypatch.setattr(multiplexer, "MAX_STREAMS", 1)
    await link.connect()
    reader, _ = await link.dial()
    assert (await reader.read()).startswith(b"HTTP/1.1 503 ")


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_silent_tunnel_is_closed_with_its_connections(link, monkeypatch):
    (client_in, _), _ = await link.connect()
    monkeypatch.setattr(link.host, "_flush", lambda: None)
    monkeypatch.setattr(link.host, "_heard_s", float("inf"))
    link.raw.transport.pause_reading()
    assert await link.runs[1] == "nothing received for 20 s"
    assert await client_in.read() == b""


async def test_bytes_that_are_no_frames_end_the_tunnel_without_an_exception(link):
    await link.connect()
    link.raw.write(b"\0\0\1\x08" + bytes(6))  # a WINDOW_UPDATE of the wrong length
    assert await link.runs[1] not in {"", "stopping"}


async def test_many_streams_that_were_abandoned_before_the_host_read_them_do_not_close_the_tunnel(link):
    (client_in, _), (_, gateway_out) = await link.connect()
    h2 = link.router._h2
    for _ in range(200):  # as if the host had stalled: one read brings each stream's start and its reset
        number = h2.get_next_available_stream_id()
        h2.send_headers(number, [(b":method", b"CONNECT"), (b":authority", b"known")])
        h2.reset_stream(number)
    await link.connect()
    gateway_out.write(b"token")
    assert await client_in.readexactly(5) == b"token"
