"""Both sides of the enrollment exchange defined in `protocol.wire.enrollment`.

The joiner is not authenticated, so the issuer reads one short frame within a time limit and answers once.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import os
import secrets
import ssl
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from ....protocol.errors import MessageError, ProtocolError
from ....protocol.gossip.membership import Members, verify_membership
from ....protocol.ids import digest, short
from ....protocol.wire.enrollment import (
    MAX_INTRODUCTIONS,
    MAX_JOIN_BYTES,
    Authority,
    Enrol,
    Grant,
    Introduction,
    JoinMessage,
    Possession,
    Reason,
    Refusal,
    Token,
    TokenError,
    Welcome,
    decode_join,
    decode_token,
    encode_join,
    encode_token,
)
from ....protocol.wire.framing import FrameDecoder, encode_frame
from ....protocol.wire.manifest import Locator, MirrorRecord, StreamRecord
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import Signable, object_digest, peek, sign, verify
from ....storage.catalog.database import Catalog
from ....storage.errors import StorageError
from ...config import schema as configuration
from ...config.home import Home
from ...config.proxy import Proxy, environment_variable
from ...config.schema import Config, Node
from ...config.units import format_host, parse_address
from ...errors import BadInputError, DaemonError, RefusedError, UnreachableError
from . import ca, identity, invites, issuers, tls
from .identity import Identity
from .issuers import ClusterView
from .known_peers import Locate, give_addresses, given_addresses, locator_of, store_locators, store_peers
from .publish_right import PublishRight
from .stored import read_gossip
from .term import refuse_if_replaced

EXCHANGE_TIMEOUT_S: Final = 10.0
"""Longest that either side waits for the other to finish the exchange."""

TAIL_TIMEOUT_S: Final = 2.0
"""How long a new member waits for the records that follow its Welcome."""

_NEXT_S: Final = 2.0
"""If an issuer takes longer than this, a joiner also tries the next address."""

_READ_BYTES: Final = 4096
_ATTEMPTS: Final = 3
_OUT_OF_TIME: Final = {9, 10}  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED

_log: Final = structlog.get_logger(__name__)

_SEE: Final = (
    "check that the head's daemon runs and its port is open, or pass --address with its new address or another issuer's"
)
_REFUSALS: Final[dict[Reason, str]] = {
    Reason.MALFORMED: "the head could not read the request; run the same patchswarm version at both ends",
    Reason.NOT_ISSUER: "the node at this address cannot enroll others; make the token on the head",
    Reason.UNKNOWN: "the token is unknown or was withdrawn; make a new one on the head",
    Reason.EXPIRED: "the token has expired; make a new one with 'patchswarm invite' on the head or another issuer",
    Reason.REVOKED: "this node was revoked; run 'patchswarm leave', then join again as a new node",
    Reason.USED: "the token was used already; make a new one with 'patchswarm invite' on the head or another issuer",
}


class _TokenRefusedError(RefusedError):
    """An issuer refused the token itself, so no other issuer is asked."""


class _NotNowError(UnreachableError):
    """An issuer answered, but cannot decide on the enrollment now."""

    remedy = "see 'patchswarm status' on the head, and try again"


def _utc_now() -> dt.datetime:
    return dt.datetime.now(dt.UTC)


@dataclass(frozen=True)
class Issuer:
    """Answers enrollment requests. `seeds` are the addresses that a new node is told to dial."""

    identity: Identity
    invites: Path
    seeds: tuple[str, ...]
    now: Callable[[], dt.datetime] = _utc_now
    introduce: Callable[[], list[tuple[ObjectKind, bytes]]] = list
    """Returns the signed records that a new member gets, in an order in which they verify."""
    cluster: ClusterView | None = None
    """Set by a running daemon."""

    @classmethod
    def of(cls, home: Home, identity: Identity, config: Config) -> Issuer:
        """The issuer that a daemon runs."""
        return cls(identity, home.invites, (*config.node.addresses, *config.node.seeds)[:16])

    def answer(self, request: JoinMessage, challenge: bytes) -> Welcome | Refusal:
        """Answer an enrollment request. A Welcome durably spends one use of the invite. Blocks on the disk."""
        own = self.identity
        if own.issuing is None:
            return Refusal(Reason.NOT_ISSUER)
        if not isinstance(request, Enrol):
            return Refusal(Reason.MALFORMED)
        try:
            node_key = peek(request.proof, Possession).node_key
            proof = verify(request.proof, Possession, node_key)
        except ProtocolError:
            return Refusal(Reason.MALFORMED)
        meant = Possession(challenge, digest(own.ca_der), own.node_id, request.invite, node_key)
        if proof != meant or ca.is_weak(node_key):
            return Refusal(Reason.MALFORMED)
        now = self.now()
        members = self.cluster.members if self.cluster else Members(own.ca_public_key)
        if not issuers.is_issuer(issuers.proof_of(own), own.node_id, members):
            return Refusal(Reason.NOT_ISSUER)
        if members.is_revoked(ca.node_id(node_key)):
            return Refusal(Reason.REVOKED)
        if members.is_revoked(issuers.invite_key_id(request.invite)):
            return Refusal(Reason.UNKNOWN)
        if request.grant:
            grant = issuers.verified(request.grant, Grant, members)
            if grant is None or (grant.invite, grant.secret_digest) != (request.invite, digest(request.secret)):
                return Refusal(Reason.UNKNOWN)
            invites.adopt(self.invites, grant, now_s=now.timestamp())
        try:
            invites.redeem(self.invites, request.invite, request.secret, ca.node_id(node_key), now_s=now.timestamp())
        except invites.InviteRefusedError as error:
            return Refusal(error.reason)
        certificates, membership = own.issuing.issue(node_key, now, invite=request.invite)
        _log.info("node enrolled", node=short(ca.node_id(node_key)), invite=request.invite.hex())
        return Welcome(ca.to_der(certificates), membership, self.seeds)


def invite(home: Home, own: Identity, config: Config, *, ttl_s: float, uses: int = 1, publish: str = "") -> str:
    """Make an invite on this node; returns its one-line token. Raises DaemonError.

    The nodes that join with it may publish the stream `publish` through this one.
    """
    refuse_if_replaced(home.root)
    if publish:
        record, key = read_gossip(own, home).streams.get(publish), own.publisher_key
        if key is None or (record and record.publisher != key.public_key().public_bytes_raw()):
            raise RefusedError(f"this node does not sign stream {publish}; run 'patchswarm invite' on its head")
    if own.issuing is None:
        raise RefusedError("this node cannot enroll others; run 'patchswarm invite' on the head")
    if not config.node.addresses:
        raise BadInputError(
            f"{home.config}: this node has no address that a new node could dial; "
            'set node.advertise = ["HOST:PORT"], restart its daemon, and invite again'
        )
    now_s = _utc_now().timestamp()
    made, secret = invites.create(home.invites, ttl_s=ttl_s, uses=uses, now_s=now_s, publish=publish)
    home.return_to_owner()
    addresses, grant = config.node.addresses, b""
    if uses > 1 and not publish:  # only one node can guarantee a single use, and other issuers may not publish
        not_after = int(min(now_s + ttl_s, own.issuing.not_after.timestamp()))
        grant = sign(Grant(made, digest(secret), not_after, uses, own.issuing.record), own.issuing.key)
        others = issuers.issuer_addresses(read_gossip(own, home), own.node_id)
        addresses = tuple(dict.fromkeys((*addresses, *others)))[:8]
    right = (publish, config.node.site) if publish else None
    locator = locator_of(own, config.mirror.url, made)
    return encode_token(Token(digest(own.ca_der), own.node_id, made, secret, addresses, grant, right, locator))


async def serve_join(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, issuer: Issuer) -> None:
    """Serve one enrollment on a connection that `tls.classify` found to be a `Joiner`, and close it.

    This returns within EXCHANGE_TIMEOUT_S, and nothing that the unauthenticated client does makes it raise.
    """
    challenge = secrets.token_bytes(32)
    try:
        async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
            await _send(writer, Authority(issuer.identity.ca_der, challenge, issuers.proof_of(issuer.identity)))
            request = await _receive(reader)
            if isinstance(request, Introduction) and issuer.cluster and issuer.cluster.accept_unlisted(request.data):
                await _send(writer, request)
            elif request is not None:  # else it only came for the certificate
                answer = await _answer(issuer, request, challenge)
                await _send(writer, answer)
                if isinstance(answer, Welcome):
                    for kind, data in issuer.introduce()[:MAX_INTRODUCTIONS]:
                        await _send(writer, Introduction(kind, data))
                if isinstance(answer, Refusal):
                    _log.warning("join refused", why=answer.reason.name.lower())
            writer.close()
            await writer.wait_closed()
    except (ProtocolError, OSError, TimeoutError) as error:
        _log.info("join attempt failed", why=str(error) or type(error).__name__)
    except DaemonError as error:
        _log.error("could not answer an enrollment request", why=str(error))
    finally:
        writer.transport.abort()  # does nothing when it is closed


async def _answer(issuer: Issuer, request: JoinMessage, challenge: bytes) -> Welcome | Refusal:
    if issuer.cluster is None or not isinstance(request, Enrol):
        return await asyncio.to_thread(issuer.answer, request, challenge)
    await issuer.cluster.count_uses()
    try:
        async with issuer.cluster.admitting(request.invite) as issued:
            answer = await asyncio.to_thread(issuer.answer, request, challenge)
            if isinstance(answer, Welcome):
                issued.append(answer.membership)
    except UnreachableError as error:
        _log.warning("cannot enroll a node now", reason=str(error))
        return Refusal(Reason.UNAVAILABLE)
    if isinstance(answer, Welcome):
        peers = issuer.cluster.peer_addresses(MAX_JOIN_BYTES - len(encode_join(answer)))
        return Welcome(answer.certificate, answer.membership, answer.seeds, peers)
    return answer


async def deliver_record(own: Identity, address: str, record: bytes, proxy: Proxy | None = None) -> bool:
    """Send this node's unlisted record to the member at `address`; return whether it was accepted."""
    message = Introduction(ObjectKind.NODE, record)
    try:
        async with _exchange(address, tls.joiner_context(own.ca_der), proxy) as (reader, writer, _):
            await _send(writer, message)
            return await _receive(reader) == message
    except DaemonError:
        return False


@dataclass(frozen=True)
class Joined:
    """A new member."""

    node_id: bytes
    config: Config
    issuer: str
    """HOST:PORT that answered."""
    accepts_records: bool = False
    """Whether the issuer is recent enough for `deliver_record`."""


async def join(
    text: str,
    home: Home,
    *,
    site: str,
    listen: str | None = None,
    advertise: tuple[str, ...] = (),
    storage: Mapping[str, object] | None = None,
    local: Mapping[str, object] | None = None,
    addresses: tuple[str, ...] = (),
    told: Callable[[str], object] = lambda _step: None,
    proxy: str = "",
    no_proxy: tuple[str, ...] = (),
    streams: Mapping[str, object] | None = None,
    locate: Locate | None = None,
) -> Joined:
    """Enroll with a token and write the new home. Raises DaemonError, and then leaves no files.

    `addresses` are issuers to try before those in the token. `listen` None means every interface on the default port.
    Without `advertise`, a wildcard is advertised as the local address that reached the issuer. `storage`, `local` and
    `streams` are config sections. `told` receives progress messages. `proxy` and `no_proxy` are the keys of `[node]`; a
    host with a proxy only dials out unless `listen`, `advertise` or `no_proxy` is given. `locate` finds a moved head.
    """
    try:
        token = decode_token(text)
    except TokenError as error:
        raise BadInputError(str(error)) from None
    node: dict[str, object] = {"site": site}
    if proxy or no_proxy:
        node |= {"proxy": proxy, "no_proxy": no_proxy}
    if listen is not None or (proxy and not advertise and not no_proxy):
        node["listen"] = listen or ""
    if advertise:
        node["advertise"] = advertise
    if token.publish and not streams:
        streams = {"follow": token.publish[:1]}
    settings = {"node": node, "storage": storage or {}, "local": local or {}, "streams": streams or {}}
    node_key = Ed25519PrivateKey.generate()
    public_key = node_key.public_key().public_bytes_raw()
    with home.making():
        config = configuration.write(home, settings)  # first, so that an invalid setting does not use up the invite
        done = await _enroll_anywhere(token, addresses, node_key, told, config.node, locate)
        welcome = done.welcome
        certificates = check_issued(welcome.certificate, welcome.membership, public_key, done.ca_certificate)
        identity.write_member(home, node_key, certificates, welcome.membership, done.ca_certificate)
        if token.publish:
            PublishRight(token.publish[0], token.issuer).save(home.keys)
        if config.node.listen and not config.node.addresses:
            node["advertise"] = (format_host(done.own_host),)  # the port is that of node.listen
        node["seeds"] = tuple(dict.fromkeys((done.address, *addresses, *welcome.seeds)))
        config = configuration.write(home, settings)
    await asyncio.to_thread(_remember, home, token, done)
    return Joined(ca.node_id(public_key), config, done.address, bool(issuers.invite_of(welcome.membership)))


async def rejoin(token: Token, home: Home, locate: Locate | None = None) -> None:
    """Get a new certificate for a home's own key. Its ID, settings and weights stay. Raises DaemonError.

    The membership is written last, and repeating a rejoin that was interrupted costs no further use of the token.
    """
    with home.lock():
        own, config, right = Identity.load(home), Config.load(home), PublishRight.load(home.keys)
        node, is_router = config.node, not config.streams.follow
        if token.publish and not is_router and (right is None or right.stream != token.publish[0]):
            raise RefusedError(
                f"{home.root} did not join as a publisher of stream {token.publish[0]}, "
                "so it cannot rejoin with this publish token",
                remedy="use a token from 'patchswarm invite' without --publish, or another --home",
            )
        done = await _enroll_anywhere(token, given_addresses(home.keys), own.node_key, lambda _: None, node, locate)
        welcome = done.welcome
        certificates = check_issued(welcome.certificate, welcome.membership, own.node_public_key, own.ca_certificate)
        if done.address not in node.seeds:
            give_addresses(home.keys, (done.address,))
        if token.publish and right:
            PublishRight(token.publish[0], token.issuer).save(home.keys)
        await asyncio.to_thread(_remember, home, token, done)
        identity.write_membership(home.keys, certificates, welcome.membership)


@dataclass(frozen=True)
class _Enrolled:
    address: str
    ca_certificate: x509.Certificate
    welcome: Welcome
    introductions: list[Introduction]
    own_host: str


def _remember(home: Home, token: Token, done: _Enrolled) -> None:
    """Store the peers and records that the issuer sent. The daemon verifies the records when it starts."""
    kinds: dict[ObjectKind, type[Signable]] = {ObjectKind.STREAM: StreamRecord, ObjectKind.MIRROR: MirrorRecord}
    with contextlib.suppress(StorageError), contextlib.closing(Catalog(home.catalog)) as catalog:  # gossip has them too
        known = [each for each in done.introductions if each.kind in kinds]
        catalog.put_objects([(each.kind, object_digest(each.data, kinds[each.kind]), each.data) for each in known])
        store_peers(catalog, done.welcome.peers)
        if token.locator:
            store_locators(catalog, {token.issuer: token.locator})
    home.return_to_owner()


async def _enroll_anywhere(
    token: Token,
    given: tuple[str, ...],
    key: Ed25519PrivateKey,
    told: Callable[[str], object],
    node: Node,
    locate: Locate | None,
) -> _Enrolled:
    """Enroll at the first address where one of the cluster's issuers answers.

    A slow attempt continues in parallel with the next, since one key spends only one use of the invite. The mirror,
    which knows where a head has moved, is read only if the first address is slow or fails.
    """
    failures: list[DaemonError] = []
    waiting, tried = deque((*given, *token.addresses)), set[str]()
    running: list[asyncio.Task[_Enrolled | None]] = []

    async def enroll_at(address: str) -> _Enrolled:
        told(f"looking for an issuer at {address}")
        proxy = node.proxy_for(address)
        ca_certificate = await _fetch_ca(token, address, proxy)
        told(f"enrolling at {address}")
        return _Enrolled(address, ca_certificate, *await _enrol(token, address, ca_certificate, key, proxy))

    async def read_mirror(read: Locate, locator: Locator) -> None:
        try:
            found = await read(token.issuer, locator, key)  # first, since the loop replaces `waiting` meanwhile
            waiting.extendleft(reversed(found))
        except UnreachableError as error:
            failures.insert(0, error)

    try:
        while True:
            refusal = next((each for each in failures if isinstance(each, _TokenRefusedError)), None)
            waiting = deque(each for each in waiting if each not in tried and refusal is None)
            if tried and token.locator and locate and refusal is None:
                running.append(asyncio.create_task(read_mirror(locate, token.locator)))
                locate = None
            elif waiting:
                tried.add(waiting[0])
                running.append(asyncio.create_task(enroll_at(waiting[0])))
            elif not running:
                break
            done, _ = await asyncio.wait(running, timeout=_NEXT_S, return_when=asyncio.FIRST_COMPLETED)
            for attempt in [each for each in running if each in done]:
                running.remove(attempt)
                try:
                    if enrolled := attempt.result():
                        return enrolled
                except (UnreachableError, RefusedError) as error:
                    failures.append(error)
    finally:
        for attempt in running:
            attempt.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    if refusal is not None:
        raise refusal
    if not_now := [each for each in failures if isinstance(each, _NotNowError)]:
        raise not_now[0]
    if all(isinstance(each, UnreachableError) for each in failures):
        remedy = _SEE
        if node.proxy:
            remedy = "check --proxy, and that the proxy can reach the head's port"
        elif variable := environment_variable():
            remedy = f'if this host needs a proxy, pass --proxy "${variable}"; otherwise {_SEE}'
        raise UnreachableError("; ".join(each.args[0] for each in failures), remedy=remedy)
    remedy = next(each.remedy for each in failures if isinstance(each, RefusedError))
    raise RefusedError("; ".join(each.args[0] for each in failures), remedy=remedy)


async def _fetch_ca(token: Token, address: str, proxy: Proxy | None) -> x509.Certificate:
    """Fetch the CA's certificate and check it against the token."""
    async with _exchange(address, tls.joiner_context(None), proxy) as (_, _, greeting):
        if digest(greeting.certificate) != token.authority:
            raise RefusedError(
                f"{address}: belongs to another cluster than the token does",
                remedy="pass --address, or get a new invite",
            )
        return x509.load_der_x509_certificate(greeting.certificate)


async def _enrol(
    token: Token, address: str, ca_certificate: x509.Certificate, node_key: Ed25519PrivateKey, proxy: Proxy | None
) -> tuple[Welcome, list[Introduction], str]:
    """Enroll at one address. Return the Welcome, the introductions, and this host's address on that connection.

    A broken connection is retried. The issuer answers the same key again without spending another use of the invite.
    """
    context = tls.joiner_context(ca_certificate.public_bytes(Encoding.DER))
    members = Members(ca.public_key_of(ca_certificate))
    members.unix_s = int(_utc_now().timestamp())
    for left in reversed(range(_ATTEMPTS)):
        try:
            async with _exchange(address, context, proxy) as (reader, writer, greeting):
                node = ca.node_id(tls.peer_node_key(writer.get_extra_info("ssl_object")))
                if node != token.issuer and not (
                    token.grant and issuers.is_issuer(greeting.issuer_proof, node, members)
                ):
                    if token.grant:
                        raise RefusedError(
                            f"{address}: this node cannot enroll hosts",
                            remedy="pass --address with the head, or with a node where 'patchswarm issuer' was run",
                        )
                    raise RefusedError(
                        f"{address}: this token works only at the node that created it",
                        remedy="pass --address with that node, or get a reusable token ('patchswarm invite --uses N')",
                    )
                public_key = node_key.public_key().public_bytes_raw()
                possession = Possession(greeting.challenge, token.authority, node, token.invite, public_key)
                if (own_address := writer.get_extra_info("sockname")) is None:
                    raise ConnectionResetError("the connection closed after the greeting")
                own_host = str(own_address[0])
                await _send(writer, Enrol(token.invite, token.secret, sign(possession, node_key), token.grant))
                answers = await _receive_all(reader)
                if not answers:
                    raise ConnectionResetError("the connection closed without an answer")
        except UnreachableError:
            if not left:
                raise
            continue
        answer = answers[0]
        if isinstance(answer, Welcome):
            return answer, [each for each in answers if isinstance(each, Introduction)], own_host
        reason = answer.reason if isinstance(answer, Refusal) else Reason.MALFORMED
        if reason is Reason.UNAVAILABLE:
            raise _NotNowError(f"{address}: the head cannot reach its mirror, or was replaced")
        raise (RefusedError if reason is Reason.NOT_ISSUER else _TokenRefusedError)(_REFUSALS[reason])
    raise AssertionError("unreachable")


def check_issued(
    certificates: bytes, membership: bytes, node_key: bytes, ca_certificate: x509.Certificate
) -> list[x509.Certificate]:
    """The certificates that an issuer sent. Raises RefusedError unless they and the membership are for this key."""
    try:
        chain = ca.from_der(certificates)
        ca.check_chain(chain, ca_certificate)
        member = verify_membership(membership, ca.public_key_of(ca_certificate))
        keys = {ca.public_key_of(chain[0]), member.node_key}
    except (ValueError, ProtocolError):
        keys = set()
    if keys != {node_key}:
        raise RefusedError("the head sent a certificate that is not this node's; run the same version at both ends")
    return chain


@contextlib.asynccontextmanager
async def _exchange(
    address: str, context: ssl.SSLContext, proxy: Proxy | None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter, Authority]]:
    """Connect to the issuer and read its Authority message. Any failure in the context becomes an UnreachableError."""
    host, port = parse_address(address)
    writer, connected = None, asyncio.Event()
    try:
        async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
            reader, writer = await tls.dial(host, port, context, proxy, connected.set)
            greeting = await _receive(reader)
            if not isinstance(greeting, Authority):
                raise MessageError("the first message is not an issuer's greeting")
            yield reader, writer, greeting
    except TimeoutError:
        why = f", {tls.SILENT}" if connected.is_set() else ""
        raise UnreachableError(f"{address}: no answer within {EXCHANGE_TIMEOUT_S:.0f} s{why}", remedy=_SEE) from None
    except ssl.SSLCertVerificationError as error:
        step = (
            "check the clocks of both hosts" if error.verify_code in _OUT_OF_TIME else "get a new invite from its head"
        )
        raise RefusedError(
            f"{address}: its certificate is not valid in the token's cluster: {error.verify_message}", remedy=step
        ) from None
    except (ssl.SSLError, ProtocolError):
        raise UnreachableError(f"{address}: does not answer like a patchswarm head", remedy=_SEE) from None
    except OSError as error:
        # asyncio replaces the system's text with "Connect call failed". Resolver errors have negative numbers.
        cause = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or error
        raise UnreachableError(f"{address}: {cause}", remedy=_SEE) from None
    finally:
        if writer is not None:
            writer.transport.abort()


async def _send(writer: asyncio.StreamWriter, message: JoinMessage) -> None:
    writer.write(encode_frame(encode_join(message)))
    await writer.drain()


async def _receive(reader: asyncio.StreamReader) -> JoinMessage | None:
    """The next message, or None at a clean end. Raises ProtocolError or OSError."""
    decoder = FrameDecoder()
    while data := await reader.read(_READ_BYTES):
        if frames := decoder.feed(data):
            return decode_join(frames[0])
    if decoder.at_boundary():
        return None
    raise ConnectionResetError("the connection ended within a message")


async def _receive_all(reader: asyncio.StreamReader) -> list[JoinMessage]:
    """Every message until the end of the connection, none at a clean end. Raises ProtocolError or OSError.

    Only the first message is required. Later ones may be truncated or time out without an error.
    """
    decoder, messages = FrameDecoder(), list[JoinMessage]()
    try:
        async with asyncio.timeout(EXCHANGE_TIMEOUT_S) as limit:
            while len(messages) <= MAX_INTRODUCTIONS and (data := await reader.read(_READ_BYTES)):
                for frame in decoder.feed(data):
                    messages.append(decode_join(frame))  # one by one: what came before a bad one stays
                if messages:
                    limit.reschedule(asyncio.get_running_loop().time() + TAIL_TIMEOUT_S)
    except (ProtocolError, OSError):  # a TimeoutError is an OSError
        if not messages:
            raise
    if not messages and not decoder.at_boundary():
        raise ConnectionResetError("the connection ended within a message")
    return messages
