"""The wait for a response's tail, on the event loop that the commands use."""

import asyncio
import http.client
import socket
import ssl
from contextlib import closing
from types import SimpleNamespace

import pytest
import uvloop
from aiohttp import web
from support.system.certificates import write_certificate
from support.timing import PATIENCE_S, until

from patchswarm.daemon.gateway.access import server_tls
from patchswarm.daemon.runtime import delivery
from patchswarm.daemon.serve import daemon as supervised

BODY = bytes(2_000_000)


def unsupported(*_):
    raise OSError


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # as an error, it hangs the close of a uvloop after a failure
@pytest.mark.parametrize("is_sandbox", [False, True], ids=["linux", "sandbox"])
@pytest.mark.parametrize("connection", ["keep-alive", "close"])
def test_a_tls_server_waits_for_a_client_that_has_not_read(tmp_path, monkeypatch, connection, is_sandbox):
    polls, pause = [], delivery._pause
    monkeypatch.setattr(delivery, "_pause", lambda: polls.append(None) or pause())
    if is_sandbox:
        monkeypatch.setattr(delivery, "fcntl", SimpleNamespace(ioctl=unsupported))
        monkeypatch.setattr(delivery, "Path", unsupported)
        monkeypatch.setattr(socket, "TCP_INFO", 9999)
    certificate, key = write_certificate(tmp_path / "gateway")
    written = asyncio.Event()

    async def answer(request):
        response = web.Response(body=BODY)
        await response.prepare(request)
        await response.write_eof()
        written.set()
        return response

    async def run(listener, client):
        app = web.Application()
        app.router.add_get("/", answer)
        async with delivery.serve_http(app, [listener], server_tls(certificate, key), written.wait) as delivered:
            await asyncio.to_thread(client.request, "GET", "/", headers={"Connection": connection})
            waiting = asyncio.create_task(delivered())
            await until(lambda: waiting.done() or len(polls) > 2)
            assert not waiting.done()
            assert await asyncio.to_thread(lambda: client.getresponse().read()) == BODY
            await asyncio.wait_for(waiting, PATIENCE_S)
            client.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 131072)
        port, trust = listener.getsockname()[1], ssl.create_default_context(cafile=certificate)
        with closing(http.client.HTTPSConnection("localhost", port, timeout=PATIENCE_S, context=trust)) as client:
            uvloop.run(run(listener, client))


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_daemon_that_hangs_does_not_use_up_the_grace_period():
    answer = asyncio.Future()
    await asyncio.wait_for(supervised.until_tunneled(SimpleNamespace(node=lambda: answer)), PATIENCE_S)
    assert answer.cancelled()
