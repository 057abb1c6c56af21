"""Windows follow the round trip, and slow clients share one budget."""

import asyncio
import contextlib
import os
import socket
import time
from types import SimpleNamespace

import pytest
from daemon.node.tunnel.links import linked
from structlog.testing import capture_logs
from support.timing import until

from patchswarm.daemon.node.tunnel import multiplexer, windows
from patchswarm.daemon.node.tunnel.windows import LEAST_BYTES, MOST_BYTES, Budget, window_for

MIB = 2**20


@pytest.mark.parametrize(
    ("round_trip_s", "kib"), [(None, 256), (0.0002, 256), (0.01, 1024), (0.03, 4096), (0.15, 4096), (4, 4096)]
)
def test_a_window_grows_with_the_round_trip(round_trip_s, kib):
    assert window_for(round_trip_s) == kib * 1024


def test_windows_stay_whole_until_half_of_the_budget_waits_and_are_least_at_three_quarters():
    budget, told = Budget(512 * MIB), []
    budget.watchers.add(lambda: told.append((budget.held_bytes // MIB, budget.window_bytes // 1024)))
    for _ in range(512):
        budget.take(MIB)
    assert told == [(257, 2048), (321, 1024), (353, 512), (369, 256)]
    budget.take(-512 * MIB)
    assert budget.window_bytes == MOST_BYTES


def test_one_node_alone_shrinks_and_stalls_only_its_own_requests():
    whole = Budget(512 * MIB)
    greedy, other = whole.share(b"greedy"), whole.share(b"other")
    greedy.take(2048 * MIB)
    assert (greedy.window_bytes, greedy.tunnel_window_bytes(1, LEAST_BYTES)) == (LEAST_BYTES, 32 * MIB)
    assert whole.share(b"greedy").window_bytes == LEAST_BYTES  # it has dialed again
    greedy.take(1)
    assert greedy.tunnel_window_bytes(1, LEAST_BYTES) == 0
    assert (other.window_bytes, other.tunnel_window_bytes(1, MOST_BYTES)) == (MOST_BYTES, 32 * MIB)
    for node in (others := [whole.share(b"a"), whole.share(b"b")]):
        node.take(129 * MIB)
    assert [each.window_bytes for each in (other, *others)] == [LEAST_BYTES] * 3
    greedy.take(-greedy.held_bytes)
    assert (whole.held_bytes, other.window_bytes) == (258 * MIB, MOST_BYTES // 2)


@pytest.mark.parametrize(("tunnels", "requests", "mib"), [(1, 1, 32), (32, 4, 5), (128, 0, 1.25), (128, 64, 17)])
def test_tunnels_share_a_quarter_of_the_budget_and_each_request_adds_the_least_window(tunnels, requests, mib):
    budget = Budget(512 * MIB)
    budget.watchers.update(lambda: None for _ in range(tunnels))
    assert budget.share(b"host").tunnel_window_bytes(requests, MOST_BYTES) == mib * MIB


async def turn(link, request, response):
    """Return how long a request and its response take."""
    began_s = time.monotonic()
    client_in, client_out = await link.dial()
    client_out.write(request)
    gateway_in, gateway_out = await link.requests.get()
    assert await gateway_in.readexactly(len(request)) == request
    gateway_out.write(response)
    assert await client_in.readexactly(len(response)) == response
    return time.monotonic() - began_s


@pytest.mark.virtual_clock
@pytest.mark.parametrize("is_packed", [False, True])
async def test_an_agents_turn_takes_one_round_trip(is_packed):
    async with linked(round_trip_s=1, is_packed=is_packed) as link:  # the virtual network adds 0.2 s to a turn
        await asyncio.sleep(4)
        assert [end.traffic.round_trip_s for end in (link.host, link.router)] == pytest.approx([1, 1], abs=0.01)
        assert await turn(link, os.urandom(600_000), os.urandom(4_000_000)) < 1.5


@pytest.mark.parametrize(
    ("setting", "round_trip_s", "algorithm"),
    [("auto", 0.15, "bbr"), ("auto", 0.001, "reno"), ("system", 0.15, "reno"), ("cubic", 0.15, "cubic")],
)
async def test_a_far_tunnel_uses_bbr_unless_another_algorithm_is_set(monkeypatch, setting, round_trip_s, algorithm):
    with socket.socket() as trial:
        try:
            trial.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm.encode())
        except OSError:
            pytest.skip(f"the kernel refuses {algorithm}")
    monkeypatch.setattr(multiplexer.Tunnel, "_time_round_trip", lambda _: None)
    async with linked(congestion=setting) as link:
        connection = link.raw.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")  # in place of the system's default
        await until(lambda: link.host.was_answered)
        for measured_s in 0.03, round_trip_s, round_trip_s:  # the first one met a busy router
            link.host._follow(measured_s)
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == algorithm.encode()


async def test_an_algorithm_that_the_kernel_lacks_is_logged_once_and_the_tunnel_works():
    with capture_logs() as logged:
        async with linked(congestion="unheard_of") as link:
            await turn(link, b"?", b"!")
            link.host._select("unheard_of")
    assert [each["algorithm"] for each in logged] == ["unheard_of"] * 2  # one for each end


async def stall(link, response):
    """Send a response to a client that does not read, and return a function that reads it, or closes instead."""
    known = set(link.router._streams)
    (client_in, client_out), (_, gateway_out) = await link.connect()
    (stream,) = link.router._streams - known
    stream.pause_writing()  # the virtual network would take any amount
    gateway_out.write(response)

    async def read(size_bytes=None):
        stream.resume_writing()
        return await client_in.readexactly(size_bytes or len(response))

    return SimpleNamespace(read=read, answer=gateway_out.write, close=client_out.close)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_slow_clients_stay_within_the_budget_lose_nothing_and_give_it_back(monkeypatch):
    monkeypatch.setattr(windows, "_SHARES", 8)
    response = os.urandom(2 * MIB)
    async with linked(round_trip_s=0.15, limit_bytes=12 * MIB, is_packed=True) as link:
        await asyncio.sleep(1)
        at_first_s = await turn(link, b"?", response)
        clients = [await stall(link, response) for _ in range(24)]
        await asyncio.sleep(3 * multiplexer.PING_S)
        assert 6 * MIB < link.budget.held_bytes < 12 * MIB
        assert await turn(link, b"?", b"a short answer") == pytest.approx(0.15, abs=0.01)
        for client in clients[:12]:
            client.close()
        for client in clients[12:]:
            assert await client.read() == response
        assert link.budget.held_bytes == 0
        await asyncio.sleep(multiplexer.PING_S + 1)
        assert await turn(link, b"?", response) == pytest.approx(at_first_s, abs=0.05)


@pytest.mark.virtual_clock
async def test_a_host_that_does_not_confirm_smaller_windows_waits_within_the_budget(monkeypatch):
    monkeypatch.setattr(windows, "_SHARES", 1)
    response = os.urandom(2 * MIB)
    async with linked(round_trip_s=0.15, limit_bytes=4 * MIB) as link:
        await asyncio.sleep(1)
        link.router._is_settling = True  # as if the host had not acknowledged
        clients = [await stall(link, response) for _ in range(6)]
        await asyncio.sleep(2 * multiplexer.PING_S)
        assert 2 * MIB <= link.budget.held_bytes <= 4 * MIB
        link.router._is_settling = False
        link.router._configure()
        await asyncio.sleep(1)
        assert await turn(link, b"?", b"a short answer") == pytest.approx(0.15, abs=0.01)
        assert [await each.read() == response for each in clients] == [True] * 6


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_many_hosts_answer_at_once_while_no_client_reads_and_nothing_is_cut(monkeypatch):
    monkeypatch.setattr(windows, "_SHARES", 4)
    response, whole = os.urandom(MIB + 1), Budget(16 * MIB)
    async with contextlib.AsyncExitStack() as stack:
        shares = [whole.share(bytes([number])) for number in range(12)]
        links = [await stack.enter_async_context(linked(round_trip_s=0.15, budget=each)) for each in shares]
        await asyncio.sleep(1)
        clients = [await stall(link, b"") for link in links for _ in range(2)]
        for client in clients:
            client.answer(response)
        await asyncio.sleep(2 * multiplexer.PING_S)
        assert 12 * MIB < sum(each.held_bytes for each in shares) <= 16 * MIB + len(clients) * LEAST_BYTES
        assert await turn(links[0], b"?", b"a short answer") == pytest.approx(0.15, abs=0.01)
        assert [await each.read(len(response)) == response for each in clients] == [True] * 24


@pytest.mark.virtual_clock
@pytest.mark.extended
async def test_large_answers_that_fill_a_busy_workers_tunnel_leave_room_for_tokens():
    async with linked(round_trip_s=1) as link:
        link.budget.watchers.update(lambda: None for _ in range(127))
        await asyncio.sleep(4)
        await turn(link, b"?", bytes(32 * MIB))  # uses up the window that the tunnel had alone
        (client_in, _), (_, gateway_out) = await link.connect()
        large = asyncio.gather(*(turn(link, b"?", bytes(4 * MIB)) for _ in range(2)))
        await asyncio.sleep(0.7)
        began_s = time.monotonic()
        gateway_out.write(b"token")
        assert await client_in.readexactly(5) == b"token"
        assert time.monotonic() - began_s == pytest.approx(0.5, abs=0.05)
        assert min(await large) > 2


@pytest.mark.virtual_clock
async def test_many_new_requests_widen_their_tunnel_at_once():
    async with linked(round_trip_s=1, limit_bytes=4 * MIB) as link:
        await asyncio.sleep(7)  # the tunnel is silent until the next ping
        assert max(await asyncio.gather(*(turn(link, b"?", bytes(150_000)) for _ in range(16)))) < 1.5


async def test_a_request_for_a_gateway_that_does_not_listen_gives_its_memory_back():
    async with linked() as link:
        client_in, client_out = await link.dial("dead")
        client_out.write(bytes(200_000))
        await client_in.read()
        await until(lambda: link.host.is_idle)
        assert link.host.resources.budget.held_bytes == 0


@pytest.mark.virtual_clock
async def test_draining_and_a_change_of_the_windows_may_overlap():
    async with linked(round_trip_s=0.15) as link:
        await asyncio.sleep(1)
        (_, client_out), (gateway_in, _) = await link.connect()
        link.host.set_draining(True)
        await asyncio.sleep(0.05)
        link.host.resources.budget.take(2**29)
        await asyncio.sleep(0.05)
        client_out.write(request := os.urandom(MIB))  # after the first acknowledgment, and before the second
        assert await gateway_in.readexactly(MIB) == request
        await asyncio.sleep(1)
        assert (link.router.is_ready, link.router._h2.remote_settings.initial_window_size) == (False, LEAST_BYTES)
