"""The bytes of rollouts that a gateway tells its daemon."""

import asyncio
import contextlib
import gzip
import json

import pytest
from support.timing import MS, until

from patchswarm.daemon.gateway import registration
from patchswarm.daemon.ipc.errors import InvalidRequestError, UnavailableError


@pytest.fixture
def daemon(node, monkeypatch):
    """The daemon, with the `traffic` of each registration that it has accepted. It raises its `refusal` for one."""
    monkeypatch.setattr(registration, "RENEW_S", 10 * MS)
    node.traffic, node.refusal, node.refused = [], None, 0

    def register(_name, body):
        if body and body.traffic and node.refusal:
            node.refused += 1
            raise node.refusal
        node.traffic.append(body and body.traffic)

    node.hosts.register = register
    return node


async def total(daemon):
    """Return the sums once two more registrations have come."""
    count = len(daemon.traffic)
    await until(lambda: len(daemon.traffic) >= count + 2)
    return tuple(map(sum, zip(*daemon.traffic, strict=True)))


@contextlib.asynccontextmanager
async def posted(gateway, encode=bytes, extra="", **fields):
    """Yield the size of a request's headers and body, and the reader of its response."""
    body = encode(json.dumps({"model": "model", "prompt": "a" * 50_000, "max_tokens": 50, **fields}).encode())
    headers = f"Host: h\r\nConnection: close\r\n{extra}Content-Length: {len(body)}\r\n".encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", int(gateway.url.rpartition(":")[2]))
    with contextlib.closing(writer):
        writer.write(b"POST /v1/completions HTTP/1.1\r\n" + headers + b"\r\n" + body)
        yield len(headers + body), reader


@pytest.fixture
async def gateway(daemon, open_serving, vllm):
    return await open_serving(vllm)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"stream": True},
        {"weight_version": "nonsense"},
        {"encode": gzip.compress, "extra": "Content-Encoding: gzip\r\n"},
    ],
    ids=["whole", "streamed", "refused", "compressed"],
)
async def test_a_rollout_counts_once_and_a_health_check_does_not(gateway, daemon, options):
    for path in "/health", "/v1/models":
        assert (await gateway.ask(path)).status == 200
    assert await total(daemon) == (0, 0)
    async with posted(gateway, **options) as (size, reader):
        response = await reader.read()
    assert await total(daemon) == (size, len(response))


async def test_an_abandoned_response_counts_as_far_as_it_was_sent(gateway, daemon, vllm):
    await vllm.allow(1)
    async with posted(gateway, stream=True) as (size, reader):
        begun = await reader.readuntil(b"}\n\n\r\n")
    await vllm.until(lambda: not vllm.running)
    assert await total(daemon) == (size, len(begun))


async def test_the_bytes_wait_for_a_daemon_that_fails(gateway, daemon):
    daemon.refusal = UnavailableError("stopping")
    async with posted(gateway) as (size, reader):
        response = await reader.read()
    before = daemon.refused
    await until(lambda: daemon.refused >= before + 2)
    daemon.refusal = None
    assert await total(daemon) == (size, len(response))


async def test_an_earlier_daemon_gets_the_registration_without_them(gateway, daemon):
    daemon.refusal = InvalidRequestError("Object contains unknown field `traffic`")
    await until(lambda: daemon.traffic[-1:] == [None])
