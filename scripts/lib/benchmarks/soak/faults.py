"""Carry out one fault of the schedule on a running fleet."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from typing import Any

import aiohttp

from .clients import Clients, ask
from .engine import DEADLY, FAULT_PATH
from .fleet import Fleet, Key
from .relay import LOOPBACK
from .schedule import Fault


class Injector:
    """Two faults of one target take turns, and all others overlap."""

    def __init__(self, fleet: Fleet, clients: Clients) -> None:
        self._fleet, self._clients = fleet, clients
        self._turns: defaultdict[Key, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def inject(self, fault: Fault) -> None:
        """Return when the fault's cause is gone, and a process that it ended listens again."""
        fleet, clients = self._fleet, self._clients
        key = "route" if fault.target == "HAProxy" else fault.target, fault.host
        async with self._turns[key]:
            if key in fleet.links:
                async with fleet.links[key].failing(fault.way):
                    await asyncio.sleep(fault.for_s)
            elif fault.target == "HAProxy":  # route ends with it, and starts another when it is started again
                await fleet.processes[key].fail(fault.way, fault.for_s, of_children=True)
            elif fault.way == "deadly request":
                clients.exchanges.append(await ask(clients.session, clients.url, 1, {}, form="plain", prompt=DEADLY))
            elif fault.way in {"SIGTERM", "kill -9", "freeze", "restart"}:
                await fleet.processes[key].fail(fault.way, fault.for_s)
            else:
                assert fault.host is not None
                await self._fail_host(fault, fault.host)

    async def _fail_host(self, fault: Fault, host: int) -> None:
        if fault.way == "copied home":
            async with self._fleet.copy_of(host):
                await asyncio.sleep(fault.for_s)
        elif fault.way == "other weights":  # under the label that the gateway expects
            label = (await self._tell_engine(host, ""))["weight_version"]
            (self._fleet.root / f"host{host}.label").write_text(label)
            await self._fleet.processes["engine", host].fail("restart", 0)
        else:
            await self._tell_engine(host, fault.way)
            await asyncio.sleep(fault.for_s)
            await self._tell_engine(host, "")

    async def _tell_engine(self, host: int, way: str) -> Any:
        """Wait for an engine that is still starting."""
        url = f"http://{LOOPBACK}:{self._fleet.engine_ports[host]}{FAULT_PATH}"
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                async with self._clients.session.post(url, json={"way": way}) as response:
                    return await response.json()
            await asyncio.sleep(0.1)
