"""The router's ends of tunnels run in worker processes, which the daemon supervises."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from unittest.mock import AsyncMock

import pytest
from daemon.route.routers import complete, served_by, succeeds
from daemon.route.tunneled import gateway_of, serving
from daemon.single import member_of
from support.timing import MS, until

from patchswarm.daemon.ipc.fleet import Tunnels
from patchswarm.daemon.node.pki import tls
from patchswarm.daemon.node.pki.revocation import revocation
from patchswarm.daemon.node.service import routing
from patchswarm.daemon.node.tunnel import dialer, pool
from patchswarm.daemon.node.tunnel.stream import REFUSAL
from patchswarm.daemon.runtime.compiler import Budget
from patchswarm.protocol.wire.messages import ObjectKind

pytestmark = pytest.mark.extended


@pytest.fixture
def children(monkeypatch):
    """The workers that have been started, on a machine with two cores."""
    started, start = [], pool.subprocess.Popen

    def note(line, **options):
        child = start(line, **options)
        if "patchswarm.daemon.node.tunnel.worker" in line:
            started.append(child)
        return child

    monkeypatch.setattr(pool.subprocess, "Popen", note)
    monkeypatch.setattr(Budget, "of_this_process", lambda: Budget(2, None, 2**33))
    return started


async def test_hosts_are_spread_over_the_cores_and_a_turn_is_compressed_both_ways(fleet, root, children, monkeypatch):
    monkeypatch.setattr(dialer, "EXTRA_FROM_S", float("inf"))  # on a busy machine, loopback looks like a far link
    endpoint, routing = await fleet.router(), fleet.head.node._routing
    async with contextlib.AsyncExitStack() as stack:
        members = [await stack.enter_async_context(member_of(fleet.head, root, name)) for name in "xyz"]
        for member in members:
            await stack.enter_async_context(gateway_of(member, fleet))
        await until(lambda: len(routing.traffic()) == 3)
        assert (len(children), sorted(each.connections for each in routing._pool._workers)) == (2, [1, 2])
        await serving(fleet)
        model = " ".join(map(str, range(60_000)))
        assert (await complete(endpoint, model=model)).json()["model"] == model
        await until(lambda: any(each.received_bytes > len(model) for each in routing.traffic().values()))
        traffic = max(routing.traffic().values(), key=lambda each: each.received_bytes)
        assert max(traffic.wire_sent_bytes, traffic.wire_received_bytes) < len(model) / 2 < traffic.sent_bytes
    await fleet.head.stop()
    assert None not in [each.returncode for each in children]


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_request_outlives_a_worker_that_dies_or_freezes(fleet, root, children, monkeypatch, fault):
    endpoint = await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        for ignored in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:  # systemd sends them to the whole unit
            os.kill(children[0].pid, ignored)
        await served_by(endpoint)
        assert [each.poll() for each in children] == [None]
        os.kill(children[0].pid, fault)
        with monkeypatch.context() as patch:
            patch.setattr(pool, "BEAT_S", 20 * MS)
            await until(lambda: children[0].returncode == -signal.SIGKILL)
        assert (await served_by(endpoint)).endswith(".tunnel")


async def test_a_worker_ends_with_its_daemons_channel(fleet, root, children, monkeypatch):
    await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        with monkeypatch.context() as patch:
            patch.setattr(children[0], "kill", lambda: None)  # as if the daemon had been killed
            fleet.head.node._routing._pool._workers[0].channel.hang_up()
            await until(lambda: children[0].returncode is not None)
        assert children[0].returncode == 0


async def test_a_worker_that_cannot_start_is_reported_until_one_does(fleet, root, monkeypatch):
    endpoint, routing = await fleet.router(), fleet.head.node._routing
    async with member_of(fleet.head, root) as member:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "executable", str(root / "deleted"))
            gateway = gateway_of(member, fleet)
            await gateway.__aenter__()
            await until(routing.problems)
            assert routing.problems()[0].startswith("cannot start a process for tunnels: [Errno 2]")
        try:
            await until(lambda: succeeds(complete(endpoint)))
            assert not routing.problems()
        finally:
            await gateway.__aexit__(None, None, None)


async def test_only_a_member_gets_a_tunnel_and_only_a_router_starts_a_worker(fleet, children):
    stranger = tls.joiner_context(None)
    stranger.set_alpn_protocols([tls.ALPN_TUNNEL])
    address, _, port = fleet.head.config.node.listen.rpartition(":")
    for workers in 0, 1:
        reader, writer = await tls.dial(address, int(port), stranger)
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
        writer.transport.abort()
        assert (len(children), fleet.head.node._routing.traffic()) == (workers, {})
        if not workers:
            await fleet.router()


@contextlib.contextmanager
def without_tunnel(member):
    own, is_open = member.node._routing._dialer, asyncio.Event()

    async def dial(*arguments, dial=own._dial):
        await is_open.wait()
        return await dial(*arguments)

    own._dial = dial
    for tunnel in own.tunnels.values():
        tunnel.close("reset")
    yield
    is_open.set()


async def test_requests_wait_in_the_port_for_a_tunnel_unless_their_client_or_their_gateway_leaves(fleet, root):
    await fleet.router()
    acceptor = fleet.head.node._routing._acceptor
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        update, acceptor.update = acceptor.update, lambda *_: None  # as if the router had not heard of the losses
        (port,) = (each.listening.getsockname() for each in acceptor._ports.values())
        with without_tunnel(member):
            await until(lambda: not acceptor.tunnels)
            with socket.create_connection(port) as leaving:
                leaving.sendall(b"GET /health HTTP/1.0\r\nX-Padding: " + 50_000 * b"x" + b"\r\n\r\n")
            reader, writer = await asyncio.open_connection(*port)
            writer.write(b"GET /health HTTP/1.0\r\n\r\n")
        with contextlib.closing(writer):
            assert await reader.readline() == b"HTTP/1.0 200 OK\r\n"
        assert sum(each.received_bytes for each in member.node._routing.traffic().values()) < 50_000
        with without_tunnel(member):
            await until(lambda: not acceptor.tunnels)
            reader, writer = await asyncio.open_connection(*port)
            with contextlib.closing(writer):
                writer.write(b"GET /health HTTP/1.0\r\n\r\n")
                update({}, fleet.head.node._routing._tasks)
                assert await reader.read() == REFUSAL
        acceptor.update = update


@pytest.fixture
def far(monkeypatch):
    monkeypatch.setattr(dialer, "EXTRA_FROM_S", 1e-9)
    monkeypatch.setattr(dialer, "_FIRST_EXTRA_RETRY_S", 50 * MS)


async def four_tunnels(member):
    """Return a host's tunnels, once the router has taken all of them."""

    def answered():
        tunnels = [each for group in member.node._routing._dialer.tunnels.values() for each in group._tunnels]
        return all(each.traffic.round_trip_s and not each.reason for each in tunnels) and len(tunnels) == 4 and tunnels

    return await until(answered)


@pytest.mark.usefixtures("far")
async def test_a_far_host_spreads_large_requests_over_extra_tunnels_and_one_that_breaks_cuts_only_its_own(
    fleet, root, children
):
    endpoint = await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        tunnels = await four_tunnels(member)
        await fleet.engine.allow(0)
        requests = [asyncio.create_task(complete(endpoint, prompt="long " * 9000)) for _ in range(12)]
        await fleet.engine.until(lambda: len(fleet.engine.running) == 12)
        counts, running = [each.connections for each in tunnels], list(fleet.engine.running)
        assert counts[1:] == [4, 4, 4]
        (before,) = member.node._routing.traffic().values()

        tunnels[2].close("reset")
        assert len(set(await four_tunnels(member)) & set(tunnels)) == 3
        await fleet.engine.until(lambda: sum(each in fleet.engine.running for each in running) == 8)
        (after,) = member.node._routing.traffic().values()
        assert after.received_bytes >= before.received_bytes
        await fleet.engine.allow(None)
        assert [each.status for each in await asyncio.gather(*requests)] == [200] * 12
        assert len(children) == 1


@pytest.mark.usefixtures("far")
async def test_a_fifth_tunnel_is_refused_and_the_extra_ones_end_with_the_membership(fleet, root):
    await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        tunnels, own, router = await four_tunnels(member), member.node._routing._dialer, fleet.head.identity.node_id

        async def is_refused():
            tunnel = own._open(router, await own._dial(router, member.driver.extra_tunnel_tls))
            await tunnel.run()
            return not tunnel.was_answered

        assert await is_refused()
        own.tunnels[router].close = lambda _: None  # a revoked host need not cooperate
        tunnels[0]._writer.transport.pause_reading()
        fleet.head.driver.publish(ObjectKind.REVOCATION, revocation(fleet.head.identity, member.identity.node_id, None))
        await until(lambda: all(each.reason for each in tunnels[1:]))
        await until(lambda: not fleet.head.node._routing.traffic())
        tunnels[0].close("done")


@pytest.mark.usefixtures("far")
async def test_a_host_dials_again_although_an_extra_tunnel_broke_together_with_the_first(fleet, root):
    await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        tunnels = await four_tunnels(member)

        async def break_at_the_end():
            try:
                await asyncio.Event().wait()
            finally:
                raise ConnectionResetError

        tunnels[1].close = lambda reason, close=tunnels[1].close: reason == "reset" or close(reason)
        tunnels[1]._tasks.create_task(break_at_the_end())
        await asyncio.sleep(0)
        tunnels[0].close("reset")
        await until(lambda: all(each.reason for each in tunnels))
        assert set(await four_tunnels(member)).isdisjoint(tunnels)


async def test_a_daemon_that_stops_refuses_the_requests_that_wait_in_its_ports(fleet, root, monkeypatch):
    await fleet.router()
    own = fleet.head.node._routing
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        (port,) = (each.listening.getsockname() for each in own._acceptor._ports.values())
        monkeypatch.setattr(own, "put", AsyncMock(return_value=Tunnels()))  # a router that is slow to let go
        monkeypatch.setattr(routing, "_POLL_S", 10.0)
        monkeypatch.setattr(routing, "_LET_GO_S", 0.0)
        own.stop_accepting()
        await until(lambda: own._acceptor.is_idle)
        with socket.create_connection(port) as waiting:
            waiting.sendall(b"GET /health HTTP/1.0\r\n\r\n")
            waiting.shutdown(socket.SHUT_WR)
            await fleet.head.stop()
            assert waiting.recv(4096) == REFUSAL
