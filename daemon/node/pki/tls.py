"""Set up TLS 1.3 between nodes, verified against the cluster CA only.

A node is identified by its key; host names are not checked. An enrolling node has no certificate yet, so the server
accepts handshakes without one and `classify` decides what the connection may carry.

`dial` and `answer` abort the connection when cancelled. The event loop's own functions would wait up to 30 s for a
TLS shutdown.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509

from ...config.proxy import Proxy
from ...runtime import segments
from . import http_connect
from .ca import public_key_of

ALPN: Final = "patchswarm/1"
ALPN_JOIN: Final = "patchswarm-join/1"
ALPN_TUNNEL: Final = "patchswarm-tunnel/1"
ALPN_PACKED_TUNNEL: Final = "patchswarm-tunnel/2"
ALPN_EXTRA_TUNNEL: Final = "patchswarm-tunnel/2-extra"
ALPN_TUNNELS: Final = "patchswarm-tunnel/"
"""The common prefix of the three ALPN names for tunnels."""
ALPN_GROUP: Final = "patchswarm-group/"
"""Prefix of an ALPN name that identifies a host, and is never selected. It keeps the host's tunnels in one worker."""
ALPN_PUBLISH: Final = "patchswarm-publish/1"
ALPN_COPIES: Final = "patchswarm-copies/1"

SILENT: Final = f"although it accepts connections: its process is frozen, or {segments.CAUSE}"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True)
class Member:
    """The other side proved, under the cluster's CA, that it holds this raw 32-byte public key."""

    node_key: bytes


@dataclass(frozen=True)
class TunnelEnd:
    """Like `Member`, on a connection that carries requests for gateways."""

    node_key: bytes


@dataclass(frozen=True)
class PublishEnd:
    """Like `Member`, on a connection between a trainer node and its head."""

    node_key: bytes


@dataclass(frozen=True)
class CopiesEnd:
    """Like `Member`, on a connection that asks which versions would remain without that member."""

    node_key: bytes


_ENDS: Final[dict[str, type[Member | TunnelEnd | PublishEnd | CopiesEnd]]] = {
    ALPN: Member,
    ALPN_TUNNEL: TunnelEnd,
    ALPN_PACKED_TUNNEL: TunnelEnd,
    ALPN_EXTRA_TUNNEL: TunnelEnd,
    ALPN_PUBLISH: PublishEnd,
    ALPN_COPIES: CopiesEnd,
}


@dataclass(frozen=True)
class Joiner:
    """The other side is unauthenticated, so the connection may be used only for enrollment."""


@dataclass(frozen=True)
class Refused:
    """The connection is to be closed at once."""

    why: str


def server_context(authority_der: bytes, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the context for incoming connections. A certificate that does not verify fails the handshake."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, authority_der)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.load_cert_chain(certificate, key)
    tunnels = ALPN_EXTRA_TUNNEL, ALPN_PACKED_TUNNEL, ALPN_TUNNEL
    context.set_alpn_protocols([ALPN, ALPN_JOIN, *tunnels, ALPN_PUBLISH, ALPN_COPIES])
    context.num_tickets = 0  # no resumption: every connection proves its key afresh
    return context


def show(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Present another certificate in future handshakes."""
    context.load_cert_chain(certificate, key)


def client_context(authority_der: bytes, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the context in which a member dials other members."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, authority_der)
    context.load_cert_chain(certificate, key)
    context.set_alpn_protocols([ALPN])
    return context


def joiner_context(authority_der: bytes | None) -> ssl.SSLContext:
    """Return the context for enrolling without a certificate. With None, the server is not verified."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, authority_der)
    context.set_alpn_protocols([ALPN_JOIN])
    return context


def classify(tls: ssl.SSLObject | ssl.SSLSocket) -> Member | TunnelEnd | PublishEnd | CopiesEnd | Joiner | Refused:
    """Decide what an accepted connection may be used for, after its handshake."""
    protocol = tls.selected_alpn_protocol()
    if protocol == ALPN_JOIN:
        return Joiner()
    if protocol not in _ENDS:
        return Refused("unsupported ALPN protocol")
    try:
        return _ENDS[protocol](peer_node_key(tls))
    except ValueError as error:
        return Refused(str(error))


def protocol_of(streams: Streams) -> str | None:
    """Return the ALPN protocol of a connection, or None if it has closed."""
    session = streams[1].get_extra_info("ssl_object")
    return session.selected_alpn_protocol() if session else None


def peer_node_key(tls: ssl.SSLObject | ssl.SSLSocket) -> bytes:
    """Return the peer's authenticated 32-byte public key. Raises ValueError if it presented no certificate."""
    der = tls.getpeercert(binary_form=True)
    if der is None:
        raise ValueError("the peer presented no certificate")
    return public_key_of(x509.load_der_x509_certificate(der))


def _context(purpose: int, authority_der: bytes | None) -> ssl.SSLContext:
    context = ssl.SSLContext(purpose)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    if authority_der is None:
        context.verify_mode = ssl.CERT_NONE
    else:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(cadata=authority_der)
    return context


async def dial(
    host: str,
    port: int,
    context: ssl.SSLContext,
    proxy: Proxy | None = None,
    connected: Callable[[], None] = lambda: None,
) -> Streams:
    """Connect with small segments, call `connected`, and run the TLS handshake. Raises OSError."""
    loop = asyncio.get_running_loop()
    opened = await (segments.connect(host, port) if proxy is None else http_connect.connect(proxy, host, port))
    connected()
    return await _streams(
        lambda factory: loop.create_connection(factory, sock=opened, ssl=context, server_hostname=host)
    )


async def dial_first(
    places: Sequence[tuple[str, int]],
    context: ssl.SSLContext,
    stagger_s: float,
    proxy: Proxy | None = None,
    connected: Callable[[], None] = lambda: None,
) -> Streams:
    """Return a connection to whichever (host, port) completes the handshake first, as in RFC 8305.

    The next address is tried after `stagger_s`, or at once after a failure. The race includes TLS, because a stale
    address may belong to another server by now. Raises OSError if all fail, preferring a TLS error.
    """
    waiting, running = list(places), set[asyncio.Task[Streams]]()
    errors: list[OSError] = []
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.create_task(dial(*waiting.pop(0), context, proxy, connected)))
            done, _ = await asyncio.wait(
                running, timeout=stagger_s if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in done:
                running.remove(attempt)
                try:
                    return attempt.result()
                except OSError as error:
                    errors.append(error)
        raise max(errors, key=lambda error: isinstance(error, ssl.SSLError))
    finally:
        for attempt in running:
            if not attempt.cancel() and not attempt.cancelled() and attempt.exception() is None:
                attempt.result()[1].transport.abort()


async def answer(connection: socket.socket, context: ssl.SSLContext) -> Streams:
    """Run the TLS handshake on an accepted socket. Raises OSError."""
    loop = asyncio.get_running_loop()
    return await _streams(lambda factory: loop.connect_accepted_socket(factory, connection, ssl=context))


async def _streams(connect: Callable[[Callable[[], asyncio.StreamReaderProtocol]], Awaitable[object]]) -> Streams:
    made: list[Streams] = []
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader, lambda *streams: made.append(streams))
    try:
        await connect(lambda: protocol)
    except BaseException:
        for _, writer in made:
            writer.transport.abort()
        raise
    return made[0]
