"""Start and replace a modeled engine through `SupervisedUpdater`, with the calls that `patchswarm serve` makes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.core.planning import old_files_will_do, takes_relative
from patchswarm.daemon.gateway.drivers.base import EngineGoneError
from patchswarm.daemon.gateway.update.loader import VersionRefusedError
from patchswarm.daemon.gateway.update.startup_files import StartupFiles
from patchswarm.daemon.gateway.update.supervised import SupervisedUpdater
from patchswarm.daemon.ipc.errors import LocalError
from patchswarm.daemon.runtime.threads import first

from .engine_api import EngineApi
from .scenario import MODEL, STALL_S
from .world import Version, World

_POLL_S: Final = 0.5
_HUNG_S: Final = 4 * STALL_S


class _Files(StartupFiles):
    def __init__(self, world: World, version: Version) -> None:
        self._world, self.setup = world, f"{version.setup:016x}"

    def compare(self, folder: Path) -> tuple[str, str]:
        setup = f"{self._world.at(str(folder)).setup:016x}"
        return "" if setup == self.setup else "it changes config.json", setup


class Supervisor:
    """`sockets` are those of the daemons on all nodes of the engine, and `boot` makes the engine's process."""

    def __init__(self, world: World, api: EngineApi, sockets: list[Path], boot: Callable[[Version], None]) -> None:
        self._world, self._api, self._sockets, self._boot = world, api, sockets, boot

    async def run(self, updater: SupervisedUpdater) -> None:
        """Keep an engine running until cancelled."""
        clients = [AsyncClient(each) for each in self._sockets]
        while True:
            try:
                why = await self._run_once(updater, clients)
            except (LocalError, EngineGoneError, VersionRefusedError) as error:
                why = str(error)
            self._world.note(self._api.name, f"is replaced: {why}")
            updater.engine_stopped(why)
            self._api.kill()
            await asyncio.sleep(_POLL_S)

    async def _run_once(self, updater: SupervisedUpdater, clients: list[AsyncClient]) -> str:
        world = self._world
        held = [each.version for each in await clients[0].versions(MODEL) if each.path or each.on_demand]
        version = next((world.versions[MODEL][each] for each in held if not world.versions[MODEL][each].bad), None)
        if version is None:
            return "there is no version to start on"
        skipped = world.versions[MODEL][version.number + 1 : held[0] + 1]
        updater.gate.dispatch(events.starts_failed({each.manifest: "it did not start" for each in skipped if each.bad}))
        least, state = None, updater.state
        if world.scenario.on_demand and len(clients) == 1 and takes_relative(state, has_plugin=world.scenario.plugin):
            backlog = await updater.context.model.backlog()
            if backlog and old_files_will_do(state, backlog) and not world.versions[MODEL][backlog.start.version].bad:
                version, least = world.versions[MODEL][backlog.start.version], backlog.end
                world.reach(self._api.name, "start on files that are behind")
        async with contextlib.AsyncExitStack() as holds:
            leases = [await holds.enter_async_context(each.lease(MODEL, version.number)) for each in clients]
            await asyncio.sleep(world.scenario.reload_s)
            self._boot(version)
            updater.limits.measured(world.scenario.reload_s)

            async def attend() -> str:
                await updater.engine_started(leases[0], _Files(world, version), holds, least)
                with contextlib.suppress(LocalError):
                    await holds.aclose()
                return await first(self._outdated(updater), self._hung(updater))

            return await first(self._exit(), attend())

    async def _outdated(self, updater: SupervisedUpdater) -> str:
        why = await updater.wait_outdated()
        updater.engine_stopped(why, planned=True)
        self._world.reach(self._api.name, "restart in a turn" if self._world.scenario.hosts > 1 else "planned restart")
        return why

    async def _exit(self) -> str:
        while self._api.engine:  # noqa: ASYNC110 -- the gateway should sometimes notice first
            await asyncio.sleep(_POLL_S)
        return "it has exited"

    async def _hung(self, updater: SupervisedUpdater) -> str:
        troubled_s = 0.0
        while troubled_s < _HUNG_S:
            await asyncio.sleep(_POLL_S)
            troubled_s = troubled_s + _POLL_S if updater.state.trouble else 0.0
        return f"it serves nothing: {updater.state.trouble}"
