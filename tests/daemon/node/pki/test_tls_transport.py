"""TLS connections that are cancelled just as their handshake completes."""

import asyncio
import contextlib
import socket

import pytest
from daemon.nodes import make_head

from patchswarm.daemon.node.pki import tls

HELD_S = 20.0
"""Less than asyncio's timeout for a TLS shutdown."""


@pytest.fixture
def identity(tmp_path):
    return make_head(tmp_path / "head").identity


async def give_up(connecting, monkeypatch):
    """Cancel the connecting task when the handshake is done, before the task sees the result."""
    task, made = asyncio.create_task(connecting), asyncio.StreamReaderProtocol.connection_made

    def connection_made(protocol, transport):
        made(protocol, transport)
        task.cancel()

    monkeypatch.setattr(asyncio.StreamReaderProtocol, "connection_made", connection_made)
    with pytest.raises(asyncio.CancelledError):
        await task


def hold(connection, context, *, server_side):
    """Complete the handshake, stay silent, and wait until the other end has closed."""
    connection.settimeout(HELD_S)
    with context.wrap_socket(connection, server_side=server_side) as held, socket.socket(fileno=held.detach()) as plain:
        plain.settimeout(HELD_S)
        with contextlib.suppress(ConnectionResetError):
            while plain.recv(65536):
                pass


async def test_a_cancelled_dial_closes_at_once(identity, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        port = listening.getsockname()[1]

        def serve():
            hold(listening.accept()[0], identity.server_tls(), server_side=True)

        serving = asyncio.create_task(asyncio.to_thread(serve))
        await give_up(tls.dial("127.0.0.1", port, identity.client_tls()), monkeypatch)
        await serving


async def test_a_cancelled_accept_closes_at_once(identity, monkeypatch):
    ours, theirs = socket.socketpair()
    with ours:
        holding = asyncio.create_task(asyncio.to_thread(hold, theirs, identity.client_tls(), server_side=False))
        await give_up(tls.answer(ours, identity.server_tls()), monkeypatch)
        await holding


async def test_streams_carry_what_is_written(identity):
    async def echo(reader, writer):
        writer.write(await reader.readexactly(5))
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(echo, "127.0.0.1", 0, ssl=identity.server_tls()) as server:
        reader, writer = await tls.dial("127.0.0.1", server.sockets[0].getsockname()[1], identity.client_tls())
        writer.write(b"hello")
        assert await reader.read() == b"hello"
        writer.close()
