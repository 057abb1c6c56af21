"""Run the router's ends of some tunnels in a worker process. The daemon makes all decisions."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import ssl
import sys
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import msgspec
import structlog
import uvloop

from ...runtime import allocator
from ...runtime.threads import first, within
from ...telemetry import logs
from ..pki import tls
from .channel import (
    BACKLOG,
    BEAT_S,
    Admit,
    Adopt,
    Alive,
    Beat,
    Channel,
    Close,
    Drain,
    Greeting,
    Offer,
    Probe,
    Report,
    Setup,
    Withdraw,
)
from .group import TunnelGroup
from .multiplexer import Tunnel
from .stream import Resources
from .windows import Budget

_log: Final = structlog.get_logger(__name__)

REPORT_S: Final = 2.0
_DRAIN_POLL_S: Final = 0.05
_NICENESS: Final = 5


class Carrier:
    """Feeds a host's tunnels from its gateways' ports. While it accepts nothing, connections wait in the ports."""

    def __init__(self, group: TunnelGroup, channel: Channel) -> None:
        self._group = group
        self._channel = channel
        self._ports: dict[str, socket.socket] = {}
        self._servers: dict[str, asyncio.Server] = {}
        self._is_draining = self._is_probing = False
        self._changed = asyncio.Event()
        group.first.on_change = self._update

    async def run(self) -> None:
        """Return when the tunnel and its connections have ended. Raises OSError if the daemon hangs up first."""
        try:
            await first(self._carry(), self._obey(), self._serve(), self._report())
        finally:
            self._group.close("stopping")
            for gateway in self._group.carries():
                self._group.cut(gateway)
        await self._channel.send(self._state())

    async def _carry(self) -> None:
        await self._group.run()
        await self._group.linger()

    async def _obey(self) -> None:
        while True:
            match await self._channel.receive():
                case Offer(gateway), [port]:
                    port.setblocking(False)  # or `dup` would make it block, in the daemon too
                    self._ports[gateway] = port
                case Offer(), _:
                    self._group.close("its worker has too many open files")
                case Withdraw(gateway), _ if gateway in self._ports:
                    self._ports.pop(gateway).close()
                case Drain(), _:
                    self._is_draining = True
                case Probe(within_s), _:
                    await self._probe(within_s)
                case Close(reason), _:
                    self._group.close(reason)
            self._update()

    async def _probe(self, within_s: float) -> None:
        self._is_probing = True
        self._update()
        if await self._group.first.answers(within_s):
            await self._channel.send(Alive())
        else:
            self._group.close("the host dialed again")
        self._is_probing = False

    def _wanted(self) -> set[str]:
        return set(self._ports) if self._group.first.is_ready and not (self._is_draining or self._is_probing) else set()

    def _update(self) -> None:
        """Close the ports that must stop accepting. A closed tunnel would use up the retries of their requests."""
        for gateway in self._servers.keys() - self._wanted():
            self._servers.pop(gateway).close()
        while self._ports and self._group.first.reason:
            self._ports.popitem()[1].close()
        self._changed.set()
        self._changed = asyncio.Event()

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            while missing := self._wanted() - self._servers.keys():
                gateway = missing.pop()
                connect, port = partial(self._group.protocol, gateway), self._ports[gateway].dup()
                self._servers[gateway] = await loop.create_server(connect, sock=port, backlog=BACKLOG)
                self._update()
            await self._changed.wait()

    async def _report(self) -> None:
        while True:
            changed = self._changed
            await self._channel.send(state := self._state())
            await within(_DRAIN_POLL_S if self._is_draining and not state.is_drained else REPORT_S, changed.wait())

    def _state(self) -> Report:
        tunnel = self._group.first
        is_drained = self._is_draining and self._group.is_idle
        return Report(tunnel.is_ready, tunnel.was_answered, is_drained, tunnel.reason[:200], self._group.traffic)


class Worker:
    """Takes connections from the daemon."""

    def __init__(self, setup: Setup) -> None:
        self._resources = Resources(Budget(setup.memory_limit_bytes), setup.congestion)
        self._groups: dict[bytes, tuple[TunnelGroup, Admit]] = {}
        """The admitted hosts, by key."""
        self._tls: tuple[Adopt, ssl.SSLContext] | None = None

    async def serve(self, channel: Channel) -> None:
        """Work until the daemon hangs up."""
        with contextlib.closing(channel):
            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(_beat(channel))
                    while True:
                        match await channel.receive():
                            case Adopt() as order, [connection, end]:
                                tasks.create_task(self._adopt(order, connection, Channel(end)))
                            case _, sockets:
                                for each in sockets:
                                    each.close()
                        await asyncio.sleep(0)  # a task that is cancelled before its start would not close its sockets
            except* OSError:
                _log.debug("the daemon has gone")

    async def _adopt(self, order: Adopt, connection: socket.socket, channel: Channel) -> None:
        """Run one tunnel. The daemon limits the handshake's time, and hangs up on a host that it does not admit."""
        with contextlib.closing(channel), connection, contextlib.ExitStack() as stack:

            async def handshake() -> tls.Streams:
                streams = await tls.answer(connection, self._context(order))
                stack.callback(streams[1].transport.abort)
                return streams

            try:
                streams = await first(handshake(), _hung_up(channel))
                session = streams[1].get_extra_info("ssl_object")
                if session and isinstance(host := tls.classify(session), tls.TunnelEnd):
                    is_extra = tls.protocol_of(streams) == tls.ALPN_EXTRA_TUNNEL
                    await channel.send(Greeting(host.node_key, is_extra))
                    await (self._join if is_extra else self._lead)(host.node_key, streams, channel)
            except OSError as error:
                _log.debug("connection refused or given up", reason=str(error))
            except Exception:  # a bug that one host triggers must not end the others' tunnels
                _log.exception("tunnel failed")

    async def _lead(self, key: bytes, streams: tls.Streams, channel: Channel) -> None:
        admit, _ = await channel.receive()
        assert isinstance(admit, Admit)
        entry = self._groups[key] = TunnelGroup(_open(streams, self._resources.share(key), admit)), admit
        try:
            await Carrier(entry[0], channel).run()
        finally:
            if self._groups.get(key) is entry:
                del self._groups[key]

    async def _join(self, key: bytes, streams: tls.Streams, channel: Channel) -> None:
        channel.close()
        if key in self._groups:
            group, admit = self._groups[key]
            await group.run_extra(_open(streams, group.first.resources, admit))

    def _context(self, order: Adopt) -> ssl.SSLContext:
        if self._tls is None or self._tls[0] != order:
            certificate, key = Path(os.fsdecode(order.certificate)), Path(os.fsdecode(order.key))
            self._tls = order, tls.server_context(order.authority_der, certificate, key)
        return self._tls[1]


def _open(streams: tls.Streams, resources: Resources, admit: Admit) -> Tunnel:
    is_packed = tls.protocol_of(streams) != tls.ALPN_TUNNEL
    return Tunnel(streams, resources, is_packed=is_packed, crosses_sites=admit.crosses_sites)


async def _beat(channel: Channel) -> NoReturn:
    while True:
        await channel.send(Beat())
        await asyncio.sleep(BEAT_S)


async def _hung_up(channel: Channel) -> NoReturn:
    while True:
        await channel.receive()


def main() -> None:
    """Serve the channel on standard input. Signals are for the daemon, which lets the tunnels drain first."""
    for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGTTOU:
        signal.signal(number, signal.SIG_IGN)
    setup = msgspec.json.decode(sys.argv[1], type=Setup)
    logs.configure(setup.log_level, setup.log_format)
    # The daemon goes first on a full machine. Without the right to preempt, each turn here also finds more to do.
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        os.nice(_NICENESS)
    allocator.keep_freed()
    allocator.keep_loaded()
    with allocator.trimming():
        uvloop.run(Worker(setup).serve(Channel(socket.socket(fileno=os.dup(0)))))


if __name__ == "__main__":
    main()
