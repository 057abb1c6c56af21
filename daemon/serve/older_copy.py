"""Get the files of an older version for an engine to start on: from a slot, or else as a copy beside its folder."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
import sys
import tempfile
import uuid
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Self, cast

import msgspec

from ..client.aio_client import AsyncClient, AsyncLease
from ..client.lease import Hold
from ..config.units import format_size
from ..errors import reason
from ..gateway.version_policy import Applied
from ..ipc.errors import LocalError, StorageFailedError, UnknownVersionError
from ..ipc.schemas import LeaseInfo, VersionInfo
from ..runtime.threads import finish
from .processes import Processes, child_environment, describe_exit


class _Copy(Hold):
    """A private copy with the interface of a lease. Nothing writes to its files, so it is never lost."""

    def __init__(self, version: VersionInfo, path: Path) -> None:
        super().__init__()
        fields = msgspec.structs.asdict(version) | {
            "lease": uuid.uuid4().hex,
            "path": str(path),
            "expires_at": math.inf,
        }
        self._info = msgspec.convert(fields, LeaseInfo)

    def abandon(self) -> None:
        """Do nothing, because these files are never written again anyway."""


class _Pulled(msgspec.Struct):
    version: VersionInfo


class OlderCopy:
    """Provides an older version's files. It keeps at most one copy, beside `folder`, until its context ends."""

    def __init__(
        self, processes: Processes, client: AsyncClient, stream: str, folder: Path, tell: Callable[[str], None]
    ) -> None:
        self._processes, self._client, self._stream, self._tell = processes, client, stream, tell
        self._root = folder.with_name(f".{folder.name}.older")
        self._files = self._root / "files"
        self._copy: VersionInfo | None = None
        self._lock = asyncio.Lock()
        """Serializes requests, since the leader may repeat one while its cancelled predecessor still cleans up."""

    async def __aenter__(self) -> Self:
        await self._remove()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._remove()

    @contextlib.asynccontextmanager
    async def holding(self, wanted: Applied) -> AsyncIterator[AsyncLease]:
        """Yield a version's files, under a lease if they are in a slot. Raises LocalError."""
        async with contextlib.AsyncExitStack() as holds:
            try:
                async with self._lock:
                    lease = await self._lease(wanted, holds)
            except OSError as error:
                raise StorageFailedError(reason(error), remedy="") from None
            yield lease

    async def _lease(self, wanted: Applied, holds: contextlib.AsyncExitStack) -> AsyncLease:
        if self._copy is None or self._copy.manifest != wanted.manifest:
            versions = await self._client.versions(self._stream)
            # Leases and pulls take a number, which means the newest epoch that has it.
            version = next((each for each in versions if each.version == wanted.version), None)
            if version is None or version.manifest != wanted.manifest:
                raise UnknownVersionError("it is no longer retained", remedy="")
            if version.path or version.on_demand:
                with contextlib.suppress(UnknownVersionError):
                    lease = self._client.lease(self._stream, version.version, attached=True)
                    return await holds.enter_async_context(lease)
            await self._remove()
            try:
                self._copy = await self._pull(version)
            except BaseException:
                await self._remove()
                raise
        return cast("AsyncLease", _Copy(self._copy, self._files))

    async def keep_only(self, manifest: str) -> None:
        """Delete the copy unless it is of the version with this manifest."""
        if self._copy is not None and self._copy.manifest != manifest:
            await self._remove()

    async def _remove(self) -> None:
        """Delete the copy, or the remains of one that a killed `serve` has left."""
        self._copy = None
        await finish(asyncio.to_thread(lambda: shutil.rmtree(self._root, ignore_errors=True)))

    async def _pull(self, version: VersionInfo) -> VersionInfo:
        needed_bytes = 2 * version.size_bytes  # the daemon rebuilds the version in its home, and then sends it
        if (free_bytes := shutil.disk_usage(self._root.parent).free) < needed_bytes:
            sizes = f"{format_size(needed_bytes)}, and {self._root.parent} has {format_size(free_bytes)} free"
            raise StorageFailedError(f"restoring it needs {sizes}", remedy="")
        self._tell(f"restoring the files of version {version.version}")
        # A process, because a thread could not be stopped during the daemon's rebuild, which may take an hour.
        line = [sys.executable, "-P", "-m", "patchswarm.daemon", "pull", "--json", f"--socket={self._client.socket}"]
        line += [f"--stream={self._stream}", f"--version={version.version}", f"--out={self._files}"]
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
            raise UnknownVersionError("a different version now has the same number", remedy="")
        return pulled
