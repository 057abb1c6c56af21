"""Define what the engine's supervisor needs of the other nodes."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ..client.aio_client import AsyncClient, AsyncLease
from ..client.schemas import VersionInfo
from ..gateway.update.group_lease import Restore
from ..gateway.version_policy import Applied, Order
from .processes import Process

FOLDER: Final = "model"
"""The name of the link to a node's start folder."""


@dataclass(frozen=True)
class NodeEnd:
    """Why another node no longer runs its part of the engine. `why` names the node."""

    why: str
    code: int | None = None
    """Its engine's exit code, or None if the node itself has left or failed, which says nothing of the version."""
    cause: str = ""
    """The error line in that engine's output."""


class OtherNodes:
    """The other nodes of an engine that has none. `Leader` has the real ones."""

    served = ""
    """The manifest that the running engine has served last. No node needs its copy of another version any more."""

    def awaited(self, version: Order) -> tuple[str, bool] | None:
        """Name a node that is absent or lacks this version, and say whether that text is a figure of progress."""
        del version
        return None

    def common_files(self, own: int) -> int | None:
        """Return the oldest version that the files on all nodes can have, or None if that is not known."""
        return own

    def holding(self, client: AsyncClient, version: VersionInfo) -> AbstractAsyncContextManager[AsyncLease]:
        """Lease a version that is `on_demand`, or else the current one, on all nodes. Entering raises LocalError."""
        return client.lease(version.stream, version.version if version.on_demand else None, attached=True)

    def restoring(self, stream: str, version: Applied, own: Restore) -> AbstractAsyncContextManager[AsyncLease]:
        """Return a context that holds an older version on all nodes, and here with `own`. It raises LocalError."""
        del stream
        return own(version)

    def folder(self, own: Path) -> Path:
        """Return the path under which every node finds its start folder."""
        return own

    def beside(
        self, own: AbstractAsyncContextManager[Process], lease: AsyncLease
    ) -> AbstractAsyncContextManager[Process]:
        """Return a context that runs this node's process, and the other nodes' on the same version."""
        del lease
        return own

    async def ended(self) -> NodeEnd:
        """Wait until another node's process has ended, or that node is lost."""
        never: asyncio.Future[NodeEnd] = asyncio.get_running_loop().create_future()
        return await never

    async def suspect(self) -> NodeEnd | None:
        """Return the end of another node, if that explains why this node's process has just failed."""
        return None
