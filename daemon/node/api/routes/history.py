"""Endpoints for older versions: rollback, pins, holds and archives."""

from __future__ import annotations

import asyncio
import tarfile
from typing import Final

from aiohttp import web

from .....storage.pins import Checkout
from ....ipc.errors import (
    ForbiddenError,
    InvalidRequestError,
    NotPublisherError,
    PublishBusyError,
    StorageFailedError,
    UnavailableError,
    UnknownStreamError,
    UnknownVersionError,
)
from ....ipc.schemas import HoldRequest, PublishResult, RollbackRequest, VersionInfo
from ..auth import Right
from ..backend import LocalService
from ..router import Call, EndpointGroup, Nothing, endpoint
from .files import VERSION
from .streams import STREAM

_TAR: Final = "application/x-tar"
_PROBLEMS: Final = (UnknownStreamError, UnknownVersionError, InvalidRequestError, UnavailableError, StorageFailedError)
_PIECE_BYTES: Final = 1 << 20
_READER_TIMEOUT_S: Final = 60.0


class HistoryEndpoints(EndpointGroup):
    """Rollback, pins, holds and archives."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    @endpoint(
        "POST", STREAM + "/rollback", problems=(*_PROBLEMS, NotPublisherError, PublishBusyError), right=Right.PUBLISH
    )
    async def rollback(self, call: Call[Nothing, RollbackRequest]) -> PublishResult:
        """Publish a retained version's files as a new version."""
        return await self._service.history.rollback(call.stream, call.body.to, call.body.label)

    @endpoint("PUT", VERSION + "/pin", problems=(*_PROBLEMS, ForbiddenError), right=Right.PUBLISH)
    async def pin(self, call: Call[Nothing, Nothing]) -> VersionInfo:
        """Keep a version on this node beyond retention."""
        return await self._service.history.pin(call.stream, call.version)

    @endpoint("DELETE", VERSION + "/pin", problems=(*_PROBLEMS, ForbiddenError), right=Right.PUBLISH)
    async def unpin(self, call: Call[Nothing, Nothing]) -> None:
        """Delete a pinned copy."""
        await self._service.history.unpin(call.stream, call.version)

    @endpoint("PUT", STREAM + "/holds/{name}", problems=(*_PROBLEMS, ForbiddenError), right=Right.PUBLISH)
    async def hold(self, call: Call[Nothing, HoldRequest]) -> None:
        """Keep the version at which an engine is held, or release that hold."""
        await self._service.hold(call.stream, call.name, call.body)

    @endpoint("GET", VERSION + "/archive", problems=_PROBLEMS, media=_TAR)
    async def archive(self, call: Call[Nothing, Nothing]) -> web.StreamResponse:
        """Rebuild a retained version and send it as a tar archive.

        The ETag is the manifest digest.
        """
        async with self._service.history.export(call.stream, call.version) as checkout:
            response = web.StreamResponse(headers={"Content-Type": _TAR, "ETag": f'"{checkout.id.manifest.hex()}"'})
            await response.prepare(call.request)
            if call.request.method != "HEAD":
                try:
                    await _write_tar(checkout, response)
                except OSError as error:  # the status is sent already: only a broken connection tells the reader
                    raise ConnectionAbortedError(f"archive not completed: {error!r}") from error
        return response


async def _write_tar(checkout: Checkout, response: web.StreamResponse) -> None:
    async def send(data: bytes) -> None:
        async with asyncio.timeout(_READER_TIMEOUT_S):
            await response.write(data)

    for file in checkout.layout.files:
        member = tarfile.TarInfo(file.path)
        member.size = file.size
        await send(member.tobuf())
        with (checkout.files / file.path).open("rb") as source:
            while piece := await asyncio.to_thread(source.read, _PIECE_BYTES):
                await send(piece)
        await send(bytes(-member.size % tarfile.BLOCKSIZE))
    await send(bytes(2 * tarfile.BLOCKSIZE))
