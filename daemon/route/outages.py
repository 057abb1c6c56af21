"""Carry requests through two outages that HAProxy cannot handle alone: lost tunnels, and a frozen gateway.

While no gateway is up, HAProxy sends requests to its backup server `redial`, which is a port of this process. It holds
them for as long as a lost tunnel may come back, and then answers 503, so that HAProxy makes their next attempt.

A frozen gateway's kernel keeps its connections alive, so its requests would never end. They are cut, and HAProxy
repeats those whose response had not begun.
"""

from __future__ import annotations

import asyncio
import contextlib
import csv
import time
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from typing import Final

import structlog

from ..ipc.fleet import Tunnels
from ..ipc.router_answers import is_frozen, no_gateway, unavailable
from ..runtime.threads import first
from .config import BACKEND, STOPPING
from .haproxy import _FIRST_ID, Haproxy, RouterError
from .workers import Gateway

_log: Final = structlog.get_logger(__name__)

WAIT_S: Final = 40.0
"""How long a lost tunnel is waited for. A daemon that restarts first gives its requests 25 s."""
DRAIN_WAIT_S: Final = 15.0
"""The same while a host's daemon is still stopping, which is more often a preemption than a restart."""
_SETTLE_S: Final = 2.0
"""How long the first host that is back waits for the others, so that it does not get all of their requests."""
_UNLISTED_S: Final = 3.0
"""How long a gateway may be missing from the fleet's list, as it is after its daemon has started."""
_LOOK_S: Final = 2.0
_REDIAL: Final = f"{BACKEND}/redial"
_NO_GATEWAY: Final = no_gateway("no gateway is ready: see patchswarm fleet")


@dataclass(slots=True)
class _Tunneled:
    """A gateway's host, when it last worked through a tunnel, and when it was last listed as ready."""

    node: str
    worked_s: float
    listed_s: float


class Outages:
    """Call `note` after every sync, inside `watching`."""

    def __init__(self) -> None:
        self._tunneled: dict[str, _Tunneled] = {}
        self._down_s = 0.0
        """The last time at which no gateway was working."""
        self.is_waiting = False
        """Whether requests should wait for a lost tunnel."""
        self.is_stopping = False
        """Whether the router is aborting its last requests. Held requests then get the STOPPING error."""
        self._noted = asyncio.Event()
        self._held: set[asyncio.Task[None]] = set()

    def note(self, gateways: Collection[Gateway], tunnels: Tunnels | None) -> None:
        """Record the selector's view, and the daemon's answer, which is None if the daemon is down."""
        now_s, connected = time.monotonic(), set(tunnels.connected if tunnels else ())
        works = False
        for gateway in (each for each in gateways if each.is_used):
            paths = [each for each in gateway.working if gateway.node in connected or not each.tunnel]
            works |= bool(paths)
            if any(each.tunnel for each in paths):
                self._tunneled[gateway.id] = _Tunneled(gateway.node, now_s, now_s)
            elif paths:
                self._tunneled.pop(gateway.id, None)
            elif (gateway.ready or gateway.is_kept) and (known := self._tunneled.get(gateway.id)):
                known.listed_s = now_s
        self._tunneled = {
            key: each
            for key, each in self._tunneled.items()
            if now_s < min(each.worked_s + WAIT_S, each.listed_s + _UNLISTED_S)
        }
        self._down_s = self._down_s if works else now_s
        draining = set(tunnels.draining if tunnels else ())
        is_awaited = any(
            0 < now_s - each.worked_s < (DRAIN_WAIT_S if each.node in draining else WAIT_S)
            for each in self._tunneled.values()
        )
        self.is_waiting = is_awaited and now_s < self._down_s + _SETTLE_S
        self._noted.set()
        self._noted = asyncio.Event()

    @contextlib.asynccontextmanager
    async def watching(self, router: Haproxy) -> AsyncIterator[None]:
        """Hold requests and cut frozen ones while the context lasts. Held requests then get their 503."""
        self._noted.clear()  # the end of the previous HAProxy has left it set
        server = await asyncio.start_server(self._hold, "127.0.0.1", 0, backlog=65535)
        try:
            async with asyncio.TaskGroup() as tasks:
                own = [
                    tasks.create_task(self._keep_server(router, server.sockets[0].getsockname()[1])),
                    tasks.create_task(_cut_frozen(router)),
                ]
                yield
                for task in own:
                    task.cancel()
        except* RouterError as errors:
            raise errors.exceptions[0] from None
        finally:
            with contextlib.suppress(RouterError, TimeoutError):
                await asyncio.wait_for(_send(router, f"disable server {_REDIAL}"), _LOOK_S)
            server.close()
            self.is_waiting = False
            self._noted.set()
            await asyncio.gather(*self._held, return_exceptions=True)

    async def _keep_server(self, router: Haproxy, port: int) -> None:
        """Resend the `redial` server's commands, because HAProxy may be reloaded.

        An older configuration refuses them.
        """
        was_wanted, due_s = False, 0.0
        while True:
            if bool(self._tunneled) != was_wanted or (was_wanted and time.monotonic() > due_s):
                was_wanted, due_s = bool(self._tunneled), time.monotonic() + _LOOK_S
                change = f"set server {_REDIAL} addr 127.0.0.1 port {port:d}; enable" if was_wanted else "disable"
                with contextlib.suppress(RouterError):
                    await _send(router, f"{change} server {_REDIAL}")
            await self._noted.wait()

    async def _hold(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._held.add(task)
        with contextlib.closing(writer), contextlib.suppress(OSError):
            try:
                await first(self._until_over(), _discard(reader))
                writer.write(unavailable(*STOPPING) if self.is_stopping else _NO_GATEWAY)
            finally:
                self._held.remove(task)

    async def redial(self) -> bool:
        """Wait for lost tunnels to return, and return True. Return False at once if no gateway has used a tunnel."""
        if not self._tunneled:
            return False
        await self._until_over()
        return True

    async def _until_over(self) -> None:
        """Wait up to WAIT_S for the outage to end. First await a `note`, since HAProxy may see a loss earlier."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                await self._noted.wait()
                while self.is_waiting:
                    await self._noted.wait()


async def _discard(reader: asyncio.StreamReader) -> None:
    """Read until the client has gone. HAProxy has its own copy of the request."""
    while await reader.read(65536):
        pass


async def _cut_frozen(router: Haproxy) -> None:
    """Cut the requests of frozen gateways.

    This probes each server that has or may get requests, if it is out of the list or its check is pending.
    """
    probed: set[tuple[str, str]] = set()

    async def probe(backend: str, name: str, address: str) -> None:
        host, _, port = address.rpartition(":")
        if await is_frozen(host.strip("[]"), int(port)):
            _log.warning("gateway frozen, so its requests are sent elsewhere", server=name)
            with contextlib.suppress(RouterError):  # only BACKEND has checks, which bring a server up again
                await _send(
                    router, f"set server {BACKEND}/{name} health down; shutdown sessions server {backend}/{name}"
                )
        probed.remove((backend, name))

    async with asyncio.TaskGroup() as tasks:
        while True:
            await asyncio.sleep(_LOOK_S)
            with contextlib.suppress(RouterError):
                for server, address in _suspects(await _send(router, "show stat -1 4 -1")).items():
                    if server not in probed:
                        probed.add(server)
                        tasks.create_task(probe(*server, address))


def _suspects(statistics: str) -> dict[tuple[str, str], str]:
    """Return IP:PORT by backend and name. One gateway can be a server of the same name in several backends."""
    rows = [row for row in csv.DictReader(statistics.splitlines()) if int(row.get("sid") or 0) >= _FIRST_ID]
    doubtful = {
        row["svname"]
        for row in rows
        if row["# pxname"] == BACKEND and (row["status"] != "UP" or row["check_status"].startswith("*"))
    }
    return {
        (row["# pxname"], row["svname"]): row["addr"]
        for row in rows
        if row["svname"] in doubtful and row["# pxname"].startswith(BACKEND) and ":" in row["addr"]
        if int(row["scur"]) or row["status"].startswith("UP")  # control calls wait for one that is up
    }


async def _send(router: Haproxy, command: str) -> str:
    return await router._send(command)  # noqa: SLF001
