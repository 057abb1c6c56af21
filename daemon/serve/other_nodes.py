"""Define the interface through which the engine's supervisor drives the engine's other nodes."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ..client.aio_client import AsyncClient, AsyncLease
from ..gateway.update.group_lease import Restore
from ..gateway.version_policy import Applied, Order
from ..ipc.schemas import VersionInfo
from .processes import Process

FOLDER: Final = "model"
"""The name of the link to a node's start folder."""


@dataclass(frozen=True)
class NodeEnd:
    """Why another node no longer runs its part of the engine. `why` names the node."""

    why: str
    code: int | None = None
    """The exit code of that node's engine, or None if the node itself left or failed. Then no version is to blame."""
    cause: str = ""
    """The error line in that engine's output."""


class OtherNodes:
    """The implementation for an engine on a single node. `Leader` overrides it for several nodes."""

    served = ""
    """The manifest that the engine served last. Nodes may delete their copies of other versions."""
    engine_settings = ""
    """The encoded declaration of the settings that every node adds at the next start."""
    adapter_room: tuple[tuple[str, int], ...] = ()
    """The limits on adapters that every node adds at the next start."""

    @property
    def fixed(self) -> frozenset[str]:
        """The engine settings that another node would not add. No node adds them then, or the ranks would differ."""
        return frozenset()

    def awaited(self, version: Order) -> tuple[str, bool] | None:
        """Return a status line about a node that is absent or lacks this version, or None if all are ready.

        The flag says whether the line is a progress figure, which changes often.
        """
        del version
        return None

    @property
    def is_complete(self) -> bool:
        """Whether every rank has a node on which the engine could start."""
        return True

    def common_files(self, own: int) -> int | None:
        """Return the oldest version to which all nodes can bring their files, or None if that is not known."""
        return own

    def holding(self, client: AsyncClient, version: VersionInfo) -> AbstractAsyncContextManager[AsyncLease]:
        """Return a context that leases a version on all nodes. Entering it raises LocalError.

        It leases `version` if that is rebuilt on demand, and otherwise whichever version is current by then.
        """
        return client.lease(version.stream, version.version if version.on_demand else None, attached=True)

    def restoring(self, stream: str, version: Applied, own: Restore) -> AbstractAsyncContextManager[AsyncLease]:
        """Return a context that leases an older version on all nodes. Entering it raises LocalError.

        `own` provides the files on this node.
        """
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
        """Return why another node has ended, if that explains the failure of this node's process."""
        return None
