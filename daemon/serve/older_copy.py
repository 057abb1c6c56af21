"""Get the files of an older version for an engine to start on: from a slot, or else as a copy beside its folder."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import cast

import msgspec

from ..client.aio_client import AsyncClient, AsyncLease
from ..client.errors import LocalError, StorageFailedError, UnknownVersionError
from ..client.lease import Hold
from ..client.schemas import LeaseInfo, VersionInfo
from ..config.units import format_size
from ..gateway.version_policy import Applied
from ..runtime.threads import finish
from .processes import Processes, child_environment, describe_exit


class _Copy(Hold):
    """Stands in for a lease. Nobody else writes to these files, so it is never lost."""

    def __init__(self, version: VersionInfo, path: Path) -> None:
        super().__init__()
        fields = msgspec.structs.asdict(version) | {"lease": "", "path": str(path), "expires_at": math.inf}
        self._info = msgspec.convert(fields, LeaseInfo)


class _Pulled(msgspec.Struct):
    version: VersionInfo


class OlderCopy:
    """Keeps at most one version, beside the engine's `folder`."""

    def __init__(self, processes: Processes, client: AsyncClient, stream: str, folder: Path) -> None:
        self._processes, self._client, self._stream = processes, client, stream
        self._root = folder.with_name(f".{folder.name}.older")
        self._copy: _Copy | None = None

    async def lease(self, wanted: Applied, holds: contextlib.AsyncExitStack, tell: Callable[[str], None]) -> AsyncLease:
        """Return a version's files, with a lease in `holds` if they are in a slot. Raises LocalError or OSError."""
        if self._copy is None or self._copy.info.manifest != wanted.manifest:
            versions = await self._client.versions(self._stream)
            # Leases and pulls take a number, which means the newest epoch that has it.
            version = next((each for each in versions if each.version == wanted.version), None)
            if version is None or version.manifest != wanted.manifest:
                raise UnknownVersionError("it is no longer retained", remedy="")
            if version.path or version.on_demand:
                with contextlib.suppress(UnknownVersionError):
                    lease = self._client.lease(self._stream, version.version, attached=True)
                    return await holds.enter_async_context(lease)
            await self.remove()
            try:
                await self._pull(version, tell)
            except BaseException:
                await self.remove()
                raise
        return cast("AsyncLease", self._copy)

    async def keep_only(self, version: Applied) -> None:
        """Give the space back unless the copy is of this version."""
        if self._copy is not None and self._copy.info.manifest != version.manifest:
            await self.remove()

    async def remove(self) -> None:
        """Delete the copy, or what a `serve` that was killed has left of one."""
        self._copy = None
        await finish(asyncio.to_thread(shutil.rmtree, self._root, ignore_errors=True))

    async def _pull(self, version: VersionInfo, tell: Callable[[str], None]) -> None:
        needed_bytes = 2 * version.size_bytes  # the daemon rebuilds the version in its home, and then sends it
        if (free_bytes := shutil.disk_usage(self._root.parent).free) < needed_bytes:
            sizes = f"{format_size(needed_bytes)}, and {self._root.parent} has {format_size(free_bytes)} free"
            raise StorageFailedError(f"restoring it needs {sizes}", remedy="")
        tell(f"restoring the files of version {version.version}")
        files = self._root / "files"
        # A process, because a thread could not be stopped during the daemon's rebuild, which may take an hour.
        line = [sys.executable, "-P", "-m", "patchswarm.daemon", "pull", "--json", f"--socket={self._client.socket}"]
        line += [f"--stream={self._stream}", f"--version={version.version}", f"--out={files}"]
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            async with self._processes.run(line, child_environment(), stop_s=1, stdout=output, stderr=errors) as pull:
                code = await pull.wait()
            output.seek(0)
            errors.seek(0)
            if code:
                said = errors.read().decode(errors="replace").strip().rpartition("\n")[2].removeprefix("error: ")
                raise LocalError(said or f"the copy {describe_exit(code)}", remedy="")
            pulled = msgspec.json.decode(output.read(), type=_Pulled).version
        if pulled.manifest != version.manifest:
            raise UnknownVersionError("another version has taken its number", remedy="")
        self._copy = _Copy(pulled, files)
