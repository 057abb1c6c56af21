"""Run the router's ends of some tunnels, in a process of their own. The daemon decides, and this carries the bytes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import msgspec
import structlog
import uvloop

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
from .multiplexer import Tunnel
from .stream import Resources
from .windows import Budget

_log: Final = structlog.get_logger(__name__)

REPORT_S: Final = 2.0
_DRAIN_POLL_S: Final = 0.05


class Carrier:
    """Feeds one tunnel from its gateways' ports. While it accepts nothing, connections wait in the ports' queues."""

    def __init__(self, tunnel: Tunnel, channel: Channel) -> None:
        self.tunnel = tunnel
        self._channel = channel
        self._ports: dict[str, socket.socket] = {}
        self._servers: dict[str, asyncio.Server] = {}
        self._is_draining = self._is_probing = False
        self._changed = asyncio.Event()
        tunnel.on_change = self._update

    async def run(self) -> None:
        """Return when the tunnel and its connections have ended. Raises OSError if the daemon hangs up first."""
        try:
            await first(self._carry(), self._obey(), self._serve(), self._report())
        finally:
            self.tunnel.close("stopping")
            for gateway in self.tunnel.carries():
                self.tunnel.cut(gateway)
        await self._channel.send(self._state())

    async def _carry(self) -> None:
        await self.tunnel.run()
        await self.tunnel.linger()

    async def _obey(self) -> None:
        while True:
            match await self._channel.receive():
                case Offer(gateway), [port]:
                    port.setblocking(False)  # or `dup` would make it block, in the daemon too
                    self._ports[gateway] = port
                case Offer(), _:
                    self.tunnel.close("its worker has too many open files")
                case Withdraw(gateway), _ if gateway in self._ports:
                    self._ports.pop(gateway).close()
                case Drain(), _:
                    self._is_draining = True
                case Probe(within_s), _:
                    await self._probe(within_s)
                case Close(reason), _:
                    self.tunnel.close(reason)
            self._update()

    async def _probe(self, within_s: float) -> None:
        self._is_probing = True
        self._update()
        if await self.tunnel.answers(within_s):
            await self._channel.send(Alive())
        else:
            self.tunnel.close("the host dialed again")
        self._is_probing = False

    def _wanted(self) -> set[str]:
        return set(self._ports) if self.tunnel.is_ready and not (self._is_draining or self._is_probing) else set()

    def _update(self) -> None:
        """Stop accepting at once where that is due. A tunnel that has closed would use up its requests' attempts."""
        for gateway in self._servers.keys() - self._wanted():
            self._servers.pop(gateway).close()
        while self._ports and self.tunnel.reason:
            self._ports.popitem()[1].close()
        self._changed.set()
        self._changed = asyncio.Event()

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            while missing := self._wanted() - self._servers.keys():
                gateway = missing.pop()
                connect, port = partial(self.tunnel.protocol, gateway), self._ports[gateway].dup()
                self._servers[gateway] = await loop.create_server(connect, sock=port, backlog=BACKLOG)
                self._update()
            await self._changed.wait()

    async def _report(self) -> None:
        while True:
            changed = self._changed
            await self._channel.send(state := self._state())
            await within(_DRAIN_POLL_S if self._is_draining and not state.is_drained else REPORT_S, changed.wait())

    def _state(self) -> Report:
        tunnel = self.tunnel
        is_drained = self._is_draining and tunnel.is_idle
        return Report(tunnel.is_ready, tunnel.was_answered, is_drained, tunnel.reason[:200], tunnel.traffic)


async def serve(channel: Channel, setup: Setup) -> None:
    """Take connections from the daemon until it hangs up."""
    resources = Resources(Budget(setup.memory_limit_bytes), setup.congestion)

    async def beat() -> None:
        while True:
            await channel.send(Beat())
            await asyncio.sleep(BEAT_S)

    with contextlib.closing(channel):
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(beat())
                while True:
                    match await channel.receive():
                        case Adopt() as order, [connection, end]:
                            tasks.create_task(_adopt(order, connection, Channel(end), resources))
                        case _, sockets:
                            for each in sockets:
                                each.close()
                    await asyncio.sleep(0)  # a task that is cancelled before its start would not close its sockets
        except* OSError:
            pass  # the daemon has gone


async def _adopt(order: Adopt, connection: socket.socket, channel: Channel, resources: Resources) -> None:
    """Run one tunnel. The daemon limits the handshake's time, and hangs up on a host that it does not admit."""
    with contextlib.closing(channel), connection, contextlib.ExitStack() as stack:

        async def handshake() -> tls.Streams:
            certificate, key = Path(os.fsdecode(order.certificate)), Path(os.fsdecode(order.key))
            streams = await tls.answer(connection, tls.server_context(order.authority_der, certificate, key))
            stack.callback(streams[1].transport.abort)
            return streams

        try:
            streams = await first(handshake(), _hung_up(channel))
            if isinstance(host := tls.classify(streams[1].get_extra_info("ssl_object")), tls.TunnelEnd):
                await channel.send(Greeting(host.node_key))
                admit, _ = await channel.receive()
                assert isinstance(admit, Admit)
                tunnel = Tunnel(streams, resources, is_packed=tls.is_packed(streams), crosses_sites=admit.crosses_sites)
                await Carrier(tunnel, channel).run()
        except OSError as error:
            _log.debug("connection refused or given up", reason=str(error))
        except Exception:  # a bug that one host triggers must not end the others' tunnels
            _log.exception("tunnel failed")


async def _hung_up(channel: Channel) -> NoReturn:
    while True:
        await channel.receive()


def main() -> None:
    """Serve the channel on standard input. Signals are for the daemon, which lets the tunnels drain first."""
    for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGTTOU:
        signal.signal(number, signal.SIG_IGN)
    setup = msgspec.json.decode(sys.argv[1], type=Setup)
    logs.configure(setup.log_level, setup.log_format)
    uvloop.run(serve(Channel(socket.socket(fileno=os.dup(0))), setup))


if __name__ == "__main__":
    main()
