"""Who is not a member gets nothing out of a running daemon and keeps nobody else out."""

import asyncio
import contextlib
import datetime as dt
import secrets
import ssl

import msgspec
import pytest
from daemon.nodes import UTC_NOW, make_head, make_member
from support.daemons.raw_member import RawMember
from support.timing import PATIENCE_S, until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import RefusedError
from patchswarm.daemon.node.net.listener import PendingHandshakes
from patchswarm.daemon.node.pki import enrollment, tls
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.protocol.wire.data_frames import encode_preamble
from patchswarm.protocol.wire.enrollment import decode_token, encode_token
from patchswarm.protocol.wire.framing import encode_frame
from patchswarm.protocol.wire.messages import Hello


def identity_of(head, root, **options):
    return Identity.load(make_member(head, root, **options))


async def answered(head, context=None, said=b""):
    """What the daemon says to this connection before it ends it; nothing it may know of the cluster."""
    async with asyncio.timeout(PATIENCE_S):  # outside, because TimeoutError is an OSError
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", head.port, ssl=context)
            with contextlib.closing(writer):
                writer.write(said)
                return await reader.read()
        except (OSError, asyncio.IncompleteReadError):
            return b""


def unchanged(head):
    return not head.driver.peers.by_number and list(head.driver.swarm.gossip.nodes) == [head.driver.node]


async def test_outsider_without_certificate_hears_nothing(head):
    context = tls.joiner_context(head.identity.ca_der)
    context.set_alpn_protocols([tls.ALPN])
    assert await answered(head, context) == b""
    assert unchanged(head)


async def test_outsider_with_a_certificate_of_another_cluster_hears_nothing(head, root):
    stranger = make_head(root / "stranger").identity
    context = stranger.client_tls()
    context.load_verify_locations(cadata=head.identity.ca_der)
    assert await answered(head, context) == b""
    assert unchanged(head)


async def test_outsider_with_a_certificate_that_names_our_ca_but_is_not_signed_by_it_hears_nothing(head, root):
    forger = make_head(root / "forger").identity
    keys = make_member(head, root / "forged", signer=forger.ca_key).keys
    context = tls.client_context(head.identity.ca_der, keys / "node.crt", keys / "node.key")
    assert await answered(head, context) == b""
    assert unchanged(head)


async def test_outsider_with_an_expired_certificate_hears_nothing(head, root):
    late = identity_of(head, root / "late", now=UTC_NOW - dt.timedelta(days=91))
    assert await answered(head, late.client_tls()) == b""
    assert unchanged(head)


async def test_certificate_with_an_expired_membership_is_no_way_in_either(head, root):
    """The membership is judged by itself: a renewed certificate beside an old membership opens nothing."""
    late = await RawMember(head, root / "late").dial()
    _, expired = head.identity.issuing.issue(late.own.node_public_key, UTC_NOW - dt.timedelta(days=91))
    late.say(Hello(1, late.record(membership=expired)))
    assert await late.hung_up()
    await until(lambda: unchanged(head))


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize(
    "said",
    [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"\0" * 64, b"SSH-2.0-x\r\n", encode_frame(b"\x92\x01\x00"), b"\x16\x03"],
    ids=["http", "zeros", "ssh", "a frame without TLS", "half a handshake"],
)
async def test_plaintext_on_the_port_is_hung_up_on(head, said):
    assert await answered(head, None, said) == b""
    assert unchanged(head)


async def test_tls_1_2_is_refused(head):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    assert await answered(head, context) == b""


# -- tokens --------------------------------------------------------------------------------------------------


async def join(token, root):
    await enrollment.join(token, Home.at(root), site="x", listen="")


@pytest.mark.extended
async def test_token_replayed_lets_nobody_in(head, root):
    token = head.invite()
    await join(token, root / "first")
    with pytest.raises(RefusedError, match="used already"):
        await join(token, root / "second")
    assert not (root / "second").exists()


async def test_token_guessed_lets_nobody_in(head, root):
    token = decode_token(head.invite())
    guess = encode_token(msgspec.structs.replace(token, secret=secrets.token_bytes(32)))
    with pytest.raises(RefusedError, match="token is unknown"):
        await join(guess, root / "x")


async def test_token_expired_lets_nobody_in(head, root):
    token = head.invite(ttl_s=0)
    with pytest.raises(RefusedError, match="expired"):
        await join(token, root / "x")


# -- lanes ---------------------------------------------------------------------------------------------------


async def test_lane_guessed_opens_nothing(head):
    member = await head.add()
    await until(lambda: any(peer.lanes for peer in head.driver.peers.by_number.values()))
    before = sum(len(peer.lanes) for peer in head.driver.peers.by_number.values())
    for _ in range(20):
        assert await answered(head, None, encode_preamble(secrets.token_bytes(16), secrets.token_bytes(32))) == b""
    assert sum(len(peer.lanes) for peer in head.driver.peers.by_number.values()) == before
    assert list(member.driver.swarm.connected())


async def test_lane_offered_once_is_not_opened_twice_nor_without_its_key(head):
    await head.add()
    await until(lambda: list(head.driver.swarm.connected()))
    desk, (peer,) = head.driver.peers.pool, head.driver.peers.by_number.values()
    offers = []
    peer.send = offers.append
    desk.offer(peer)
    (offer,) = offers
    assert await answered(head, None, encode_preamble(offer.lane, bytes(32))) == b""
    await until(lambda: offer.lane in desk._offers)
    right = encode_preamble(offer.lane, offer.key)
    _, writer = await asyncio.open_connection("127.0.0.1", head.port)
    writer.write(right)
    await until(lambda: offer.lane not in desk._offers)
    assert await answered(head, None, right) == b"", "the offer ended with its first use"
    writer.close()


# -- floods --------------------------------------------------------------------------------------------------


async def test_a_flood_from_few_addresses_pushes_out_only_its_own():
    crowd, gone = PendingHandshakes(), []

    async def stay(host, number):
        try:
            async with crowd.place(host, among=4):
                await asyncio.Event().wait()
        except TimeoutError:
            gone.append((host, number))

    async with asyncio.TaskGroup() as tasks:
        staying = [tasks.create_task(stay("198.51.100.1", 0))]
        for number in range(5):
            staying += [tasks.create_task(stay(host, number)) for host in ("203.0.113.8", "203.0.113.9")]
        await until(lambda: len(gone) == 7)
        assert len(crowd) == 4
        assert gone == sorted(gone, key=lambda each: each[1]), "the oldest first"
        assert "198.51.100.1" not in {host for host, _ in gone}
        for task in staying:
            task.cancel()


@pytest.mark.extended
async def test_strangers_that_join_for_ever_keep_nobody_out(head, root, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.net.control_connection.MAX_JOINERS", 2)
    context = tls.joiner_context(None)
    held = [await asyncio.open_connection("127.0.0.1", head.port, ssl=context) for _ in range(8)]
    await until(lambda: len(head.driver.handshaker.joiners) == 2)
    member = await head.add()
    await until(lambda: list(member.driver.swarm.connected()))
    await join(head.invite(), root / "joiner")
    for _, writer in held:
        writer.transport.abort()
    await until(lambda: not head.driver.handshaker.joiners)
