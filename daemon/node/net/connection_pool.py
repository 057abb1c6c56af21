"""Offer, dial, authenticate and monitor data connections."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

import structlog

from ....protocol.errors import FrameError
from ....protocol.wire.data_frames import DataFrameCodec, check_preamble, encode_preamble, preamble_lane
from ....protocol.wire.messages import Lane as LaneOffer
from ...config.proxy import Proxy
from ...config.units import parse_address
from ...runtime import segments
from ..pki import http_connect
from .data.data_connection import DataConnection
from .data.priority import TrafficPriority
from .peer import Peer

_log: Final = structlog.get_logger(__name__)

DIAL_TIMEOUT_S: Final = 10.0
OFFER_S: Final = 30.0

LOOK_S: Final = 0.1
"""Interval between readings of the TCP statistics: about one round trip between continents."""

_KEEP_ALIVE: Final = {
    "TCP_KEEPIDLE": 15,
    "TCP_KEEPINTVL": 1,
    "TCP_KEEPCNT": 5,
    "TCP_USER_TIMEOUT": 20_000,
}
"""Data connections idle between versions for longer than many NATs keep state, so they need keepalives.

The values are seconds, except for the last: the milliseconds within which sent data must be acknowledged. That
also limits the silence of an idle connection, so several probes must fit into it: a full link drops some.
"""


class ConnectionPool:
    """The data connections of all peers, at most `limit` each.

    `make(peer, codec)` creates a connection's protocol object, and `opened(connection)` is called once it is up.
    `proxy_for(address)` returns the proxy through which a peer's address is dialed, if any.

    Data connections have full segments unless their peer `is_narrow`, because small ones can double the CPU time per
    byte. The `listening` socket allows full segments only while such a connection is on offer.
    """

    def __init__(
        self,
        limit: int,
        make: Callable[[Peer, DataFrameCodec], DataConnection],
        opened: Callable[[DataConnection], None] = lambda _: None,
        proxy_for: Callable[[str], Proxy | None] = lambda _: None,
    ) -> None:
        self._limit = limit
        self._create = make
        self._opened = opened
        self._proxy_for = proxy_for
        self._dialling: Counter[Peer] = Counter()
        self._offers: dict[bytes, tuple[Peer, bytes, float]] = {}
        self.listening: socket.socket | None = None
        self._is_limited = True

    def offer(self, peer: Peer) -> None:
        """Offer another data connection to a peer that dialed this node. Only that direction is known to work."""
        self.expire()
        pending = sum(offered is peer for offered, _, _ in self._offers.values())
        if peer.address is not None or len(peer.lanes) + pending >= self._limit:
            return
        offer_id, key = secrets.token_bytes(16), secrets.token_bytes(32)
        self._offers[offer_id] = (peer, key, time.monotonic() + OFFER_S)
        self._limit_listener()
        peer.send(LaneOffer(offer_id, key))

    async def dial(self, peer: Peer, offer: LaneOffer) -> None:
        """Dial a data connection that a peer has offered."""
        assert peer.address is not None
        if len(peer.lanes) >= self._limit:
            return
        if len(peer.lanes) + self._dialling[peer] >= self._limit:
            return
        self._dialling[peer] += 1
        loop = asyncio.get_running_loop()

        def create() -> DataConnection:
            return self._create(peer, DataFrameCodec(offer.key, dialler=True))

        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                if (proxy := self._proxy_for(peer.address)) is None:
                    opened = await segments.connect(*peer.remote, small=peer.is_narrow)
                else:
                    opened = await http_connect.connect(proxy, *parse_address(peer.address), small=peer.is_narrow)
                transport, data_connection = await loop.create_connection(create, sock=opened)
        except (OSError, TimeoutError) as error:
            _log.info(
                "could not open a data connection", address=peer.address, reason=str(error) or type(error).__name__
            )
            return
        finally:
            self._dialling[peer] -= 1
            if not self._dialling[peer]:
                del self._dialling[peer]
        if transport.is_closing():
            return
        _tune(transport.get_extra_info("socket"), peer)
        data_connection.send_preamble(encode_preamble(offer.lane, offer.key))
        self._up(peer, data_connection)

    async def accept(self, connection: socket.socket, preamble: bytes) -> None:
        """Accept an incoming data connection if its preamble matches an offer, and close it otherwise."""
        try:
            peer, key = self._claim(preamble)
        except FrameError as error:
            _log.warning("data connection refused", reason=str(error))
            connection.close()
            return
        _tune(connection, peer)
        transport, data_connection = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: self._create(peer, DataFrameCodec(key, dialler=False)), connection
        )
        if not transport.is_closing():
            self._up(peer, data_connection)

    def _up(self, peer: Peer, data_connection: DataConnection) -> None:
        data_connection.test_path()
        peer.add_connection(data_connection)
        self._opened(data_connection)

    def _claim(self, preamble: bytes) -> tuple[Peer, bytes]:
        """Consume the offer that a preamble answers, and return its peer and key. Raises FrameError."""
        self.expire()
        offered = self._offers.get(preamble_lane(preamble))
        if offered is None:
            raise FrameError("the data connection was not offered by this node")
        peer, key, _ = offered
        check_preamble(preamble, key)
        del self._offers[preamble_lane(preamble)]
        self._limit_listener()
        return peer, key

    def expire(self) -> None:
        """Drop the offers that nobody has taken in time."""
        now_s = time.monotonic()
        for offer_id in [offer_id for offer_id, (_, _, until_s) in self._offers.items() if until_s <= now_s]:
            del self._offers[offer_id]
        self._limit_listener()

    def _limit_listener(self) -> None:
        is_limited = all(peer.is_narrow for peer, _, _ in self._offers.values())
        if self.listening is not None and is_limited != self._is_limited:
            self._is_limited = is_limited
            segments.limit_segments(self.listening, small=is_limited)


class ConnectionMonitor:
    """Polls the TCP statistics of `connections()` ten times a second while any of them is sending."""

    def __init__(self, connections: Callable[[], Iterable[DataConnection]], priority: TrafficPriority) -> None:
        self._connections = connections
        self._sent = asyncio.Event()
        self._priority = priority

    def sent(self) -> None:
        """Start polling, because a data connection has something to send."""
        self._sent.set()

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await self._sent.wait()
            self._sent.clear()
            sending = True
            while sending:
                await asyncio.sleep(LOOK_S)
                connections = list(self._connections())
                sending = sum(each.watch() for each in connections) > 0
                now_s = time.monotonic()
                self._priority.update(connections, now_s)


def _tune(connection: socket.socket, peer: Peer) -> None:
    """Set the congestion control for the path to the peer, and enable keepalives."""
    peer.congestion.choose(connection)
    with contextlib.suppress(OSError, AttributeError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEP_ALIVE.items():
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
