"""Large bodies are compressed between sites. Headers and tokens are not."""

import asyncio
import json
import random

import pytest
import zstandard
from daemon.node.tunnel.links import linked
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.daemon.node.tunnel.compression import COMPRESSED, FRAME_BYTES, Codec, Packer

HEAD = b"POST /generate HTTP/1.1\r\nAuthorization: Bearer " + b"secret" * 2000 + b"\r\nconnection: close\r\n\r\n"
BODY = json.dumps(random.Random(0).choices(range(150_000), k=50_000)).encode()


def frames_of(data, *, compresses=True, size=FRAME_BYTES - 1):
    """Return whether each frame is compressed, and its data."""
    codec, waiting, frames = Codec(), bytearray(data), []
    packer = Packer(codec, waiting, compresses=compresses)
    while waiting:
        frame, taken = packer.pack(waiting, limit := min(size, len(waiting)))
        assert len(frame) <= limit + 1
        is_compressed = frame.startswith(COMPRESSED)
        frames.append((is_compressed, codec.decompress(frame[1:]) if is_compressed else frame[1:]))
        assert frames[-1][1] == waiting[:taken]
        del waiting[:taken]
    return frames


@pytest.mark.parametrize("size", [5000, len(HEAD) - 1, len(HEAD), len(HEAD) + 1, FRAME_BYTES - 1])
def test_only_the_body_is_compressed(size):
    compressed = b"".join(data for is_compressed, data in frames_of(HEAD + BODY, size=size) if is_compressed)
    assert compressed in BODY
    assert len(compressed) >= len(BODY) - 8192


@pytest.mark.parametrize(
    "data",
    [
        HEAD.replace(b"close", b"keep-alive") + BODY + HEAD + BODY,
        b"POST / HTTP/1.1\r\n\r\n\r\nconnection: close\r\n" + BODY + HEAD,
        HEAD[:-2] + b"Cookie: " + BODY,
        b"\x16\3\1" + BODY,
    ],
    ids=["more headers may follow", "the body says close", "the headers have no end", "TLS"],
)
def test_nothing_is_compressed_unless_the_last_header_is_known(data):
    assert not any(is_compressed for is_compressed, _ in frames_of(data))


def test_a_body_that_does_not_shrink_is_seldom_tried(monkeypatch):
    tried, compress = [], Codec.compress
    monkeypatch.setattr(Codec, "compress", lambda self, data: tried.append(len(data)) or compress(self, data))
    frames = frames_of(HEAD + random.Random(0).randbytes(1_500_000) + 4 * BODY)
    assert len(tried) - sum(is_compressed for is_compressed, _ in frames) == 2
    assert frames[-2][0]


def test_a_frame_expands_at_most_32_times_and_to_one_frame():
    codec = Codec()
    assert codec.decompress(codec.compress(bytearray(FRAME_BYTES))) == bytes(FRAME_BYTES)
    without_size = zstandard.ZstdCompressor(write_content_size=False).compress(BODY[:9000])
    for frame in zstandard.compress(bytes(FRAME_BYTES)), zstandard.compress(BODY[: FRAME_BYTES + 1]), without_size:
        with pytest.raises(ValueError, match="does not declare a size within the limits"):
            codec.decompress(frame)


@given(st.integers(0, 3000), st.binary(max_size=8))
def test_a_damaged_frame_raises_only_value_error(at, damage):
    frame = Codec().compress(bytearray(BODY[:6000]))
    try:
        data = Codec().decompress(frame[:at] + damage + frame[at + 4 :])
    except ValueError:
        return
    assert len(data) <= FRAME_BYTES


@pytest.mark.virtual_clock
@pytest.mark.parametrize(
    ("is_packed", "crosses_sites", "round_trip_s", "compresses"),
    [(True, True, 0.001, True), (True, False, 0.05, True), (True, False, 0.001, False), (False, True, 0.05, False)],
    ids=["two sites", "far", "one site", "an earlier release"],
)
async def test_a_tunnel_compresses_between_sites(is_packed, crosses_sites, round_trip_s, compresses):
    async with linked(is_packed=is_packed, crosses_sites=crosses_sites, round_trip_s=round_trip_s) as link:
        await asyncio.sleep(1)
        client_in, client_out = await link.dial()
        client_out.write(HEAD + BODY)
        gateway_in, gateway_out = await link.requests.get()
        assert await gateway_in.readexactly(len(HEAD + BODY)) == HEAD + BODY
        answer, token = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + BODY, b"data: " + 200 * b"a"
        gateway_out.write(answer)
        assert await client_in.readexactly(len(answer)) == answer
        gateway_out.write(token)
        assert await client_in.readexactly(len(token)) == token
        assert HEAD in link.wire
        assert token in link.wire
        host, router = link.host.traffic, link.router.traffic
        assert host.received_bytes == router.sent_bytes == len(HEAD + BODY)
        assert host.sent_bytes == router.received_bytes == len(answer + token)
        assert host.wire_sent_bytes + router.wire_sent_bytes == len(link.wire)
        assert host.wire_sent_bytes / host.sent_bytes == pytest.approx(0.42 if compresses else 1, abs=0.05)


async def test_a_damaged_frame_cuts_only_its_own_connection(monkeypatch):
    async with linked(is_packed=True, crosses_sites=True) as link:
        (client_in, _), (_, gateway_out) = await link.connect()
        (other_in, _), (_, other_out) = await link.connect()
        monkeypatch.setattr(Codec, "compress", lambda *_: b"no frame")
        gateway_out.write(HEAD + BODY)
        assert HEAD.startswith(await client_in.read())
        other_out.write(b"token")
        assert await other_in.readexactly(5) == b"token"
