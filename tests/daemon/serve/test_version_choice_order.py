"""An engine that cannot catch up by deltas does not restart below the version that it has served."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import msgspec

from patchswarm.daemon.gateway.core.state import GatewayState
from patchswarm.daemon.gateway.version_policy import identity
from patchswarm.daemon.serve.other_nodes import OtherNodes
from patchswarm.daemon.serve.starts import Starts
from patchswarm.daemon.serve.version_choice import VersionChoice


class Version(msgspec.Struct):
    version: int
    manifest: str
    epoch: int = 1
    label: str = ""
    on_demand: bool = True
    format: str = ""


async def test_busy_files_are_not_served_after_a_later_version():
    updater = MagicMock(state=GatewayState(), context=AsyncMock())
    choice = VersionChoice(Starts(3), None, "qwen", updater, AsyncMock(), print, None, OtherNodes())
    backlog = SimpleNamespace(start=Version(1, "a"), end=Version(3, "c"), changed_files=[])
    await choice.served(identity(backlog.start))
    assert await choice._old_files(backlog, True) == backlog.start
    await choice.served(identity(Version(2, "b")))
    assert await choice._old_files(backlog, True) is None
