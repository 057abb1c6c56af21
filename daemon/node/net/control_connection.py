"""Dial and accept control connections, and admit authenticated members."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import structlog

from ....protocol.swarm.core import Swarm
from ...config.proxy import environment_variable
from ..pki import tls
from ..pki.enrollment import Issuer, serve_join
from ..pki.tls import Streams
from .bans import BanList
from .dial_policy import DIAL_TIMEOUT_S, DialPolicy
from .listener import PendingHandshakes

_log: Final = structlog.get_logger(__name__)

_OUTSIDE_VALIDITY: Final = (9, 10)  # X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED
_FOREIGN: Final = "the head is missing, and the node at its address {} belongs to another cluster"
_FOREIGN_REMEDY: Final = "restore the head from its backup, or join the new cluster with an empty home"

MAX_JOINERS: Final = 32
"""The most concurrent enrollments. `serve_join` puts a time limit on each."""

MAX_CONNECTIONS_PER_NODE: Final = 4
"""The most control connections from one node. All but one are duplicates that are about to be closed."""

MAX_NAMED: Final = 3
"""The number of failed addresses listed when no peer can be reached."""


class Handshaker:
    """Establishes control connections.

    `run_peer(node_key, streams, dialed_address)` runs a member's connection until it closes and returns whether the
    member violated the protocol. `failed(address)` reports a failed dial.
    """

    def __init__(
        self,
        swarm: Swarm,
        issuer: Issuer,
        client_tls: ssl.SSLContext,
        dial_policy: DialPolicy,
        run_peer: Callable[[bytes, Streams, str | None], Awaitable[bool]],
        failed: Callable[[str], None],
    ) -> None:
        self._swarm = swarm
        self._issuer = issuer
        self._client_tls = client_tls
        self.dial_policy = dial_policy
        self.bans = BanList()
        self.joiners = PendingHandshakes()
        """The enrollments in progress."""
        self.accept_trainer: Callable[[bytes, Streams], Awaitable[None]] | None = None
        """On a head, serves a connection on which the member with this key wants to publish."""
        self.accept_query: Callable[[bytes, Streams], Awaitable[None]] | None = None
        """Serves a connection on which the member with this key asks whether it can delete its copies."""
        self._run_peer = run_peer
        self._failed = failed
        self._unreached: dict[str, str] = {}  # the addresses that failed last, with the reasons
        self._is_foreign: dict[str, bool] = {}  # by address of a missing head, whether a non-member answers there

    def expect_head_at(self, addresses: Iterable[str]) -> None:
        """Set the addresses at which a missing head is sought."""
        self._is_foreign = {each: self._is_foreign.get(each, False) for each in addresses}

    def problems(self) -> list[str]:
        """Return the reasons why this node cannot reach its head, or any peer."""
        foreign = [f"{_FOREIGN.format(at)}; {_FOREIGN_REMEDY}" for at, is_so in self._is_foreign.items() if is_so]
        return [*foreign[:1], *self._isolation()]

    def _isolation(self) -> list[str]:
        """Explain why this node has no peer, if it has none and has tried to connect."""
        skew = self._swarm.clock_skew
        if any(peer.node not in skew for peer in self._swarm.connected()):
            return []
        if problem := skew.problem(time.monotonic()):
            return [problem]
        if not self._unreached:
            return []
        reasons = [f"{at}: {why}" for at, why in self._unreached.items()]
        if not self.dial_policy.has_proxy and (variable := environment_variable()):
            reasons.append(f"{variable} is set but not used: set node.proxy if this host needs a proxy")
        return ["no other node can be reached: " + "; ".join(reasons)]

    async def dial(self, address: str) -> None:
        """Connect to `address` and run the connection until it closes."""
        try:
            streams = await self.dial_policy.dial(address, self._client_tls)
        except (OSError, TimeoutError, ValueError) as error:  # a gossiped address may be anything (UnicodeError too)
            self._note_failure(address, _why(error))
            self._note_cluster(address, is_foreign=_is_foreign(error))
            self._failed(address)
            return
        self._unreached.clear()
        self._note_cluster(address, is_foreign=False)
        try:
            await self._admit(streams, address)
        except Exception:
            self._failed(address)  # or the dial would count as running, and never be repeated
            raise

    def _note_cluster(self, address: str, *, is_foreign: bool) -> None:
        """Record whether another cluster answers at an address. Anyone could answer, so this is only reported."""
        if address in self._is_foreign:
            if is_foreign and not any(self._is_foreign.values()):
                _log.warning(_FOREIGN.format(address), remedy=_FOREIGN_REMEDY)
            self._is_foreign[address] = is_foreign

    def _note_failure(self, address: str, why: str) -> None:
        _log.debug("dial failed", address=address, reason=why)
        self._unreached.pop(address, None)
        self._unreached = dict([*self._unreached.items(), (address, why)][-MAX_NAMED:])

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle an incoming connection after its TLS handshake."""
        match tls.classify(writer.get_extra_info("ssl_object")):
            case tls.Member():
                await self._admit((reader, writer), None)
            case tls.Joiner():
                await self._serve_join(reader, writer)
            case tls.PublishEnd(key) if self.accept_trainer is not None:
                await self.accept_trainer(key, (reader, writer))
            case tls.CopiesEnd(key) if self.accept_query is not None:
                await self.accept_query(key, (reader, writer))
            case refused:
                _log.debug("connection refused", reason=refused.why if isinstance(refused, tls.Refused) else "unserved")
                writer.transport.abort()

    async def _serve_join(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = writer.get_extra_info("peername")  # None if it has already closed
        try:
            async with self.joiners.place(str(peer[0]) if peer else "", among=MAX_JOINERS):
                await serve_join(reader, writer, self._issuer)
        except TimeoutError:
            _log.info("enrollment connection closed", reason="too many concurrent enrollments")

    async def _admit(self, streams: Streams, address: str | None) -> None:
        _, writer = streams
        if (connection := writer.get_extra_info("socket")) is None:
            self._refuse(writer, address, "the peer closed the connection after the handshake")
            return
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            key = tls.peer_node_key(writer.get_extra_info("ssl_object"))
        except (OSError, ValueError) as error:  # already closed, or not a node certificate
            self._refuse(writer, address, str(error))
            return
        if self.bans.is_banned(key, time.monotonic()):
            self._refuse(writer, address, "the node is temporarily banned for a protocol violation")
        elif sum(peer.node_key == key for peer in self._swarm.peers.values()) >= MAX_CONNECTIONS_PER_NODE:
            self._refuse(writer, address, "too many connections from this node")
        elif await self._run_peer(key, streams, address):
            self.bans.add_violation(key, time.monotonic())

    def _refuse(self, writer: asyncio.StreamWriter, address: str | None, reason: str) -> None:
        _log.debug("connection refused", address=address, reason=reason)
        writer.transport.abort()
        if address is not None:
            self._failed(address)


def _is_foreign(error: Exception) -> bool:
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code not in _OUTSIDE_VALIDITY


def _why(error: OSError | TimeoutError | ValueError) -> str:
    """Return a short reason for a failed dial."""
    if isinstance(error, TimeoutError) and not error.args:
        return f"no answer within {DIAL_TIMEOUT_S:g} s"
    if _is_foreign(error):
        return "its certificate is not from this cluster"
    if isinstance(error, ssl.SSLCertVerificationError):
        now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time.time()))
        return f"its {error.verify_message} by this host's clock, which reads {now}"
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError | socket.gaierror):
        return os.strerror(error.errno)  # each event loop words its own message differently
    return str(error) or type(error).__name__
