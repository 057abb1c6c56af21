"""Endpoints about streams, versions and leases."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Final

import msgspec
from aiohttp import web

from ....ipc.errors import (
    ForbiddenError,
    InvalidRequestError,
    LeaseGoneError,
    UnavailableError,
    UnknownLeaseError,
    UnknownStreamError,
    UnknownVersionError,
    VersionNotReadyError,
)
from ....ipc.schemas import (
    MAX_WAIT_S,
    LeaseInfo,
    LeaseRequest,
    RenewRequest,
    StreamList,
    StreamStatus,
    VerifyReport,
    VerifyRequest,
    VersionInfo,
    VersionList,
)
from ..auth import Right
from ..backend import LocalService
from ..router import MAX_VERSION, Call, EndpointGroup, Nothing, endpoint

STREAM: Final = "/v1/streams/{stream}"


class VersionQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of GET …/version: wait up to `wait` seconds until the current version is at least `min`.

    With `epoch`, until (epoch, version) is at least (`epoch`, `min`). With `label`, the answer is the newest version
    with that label, up to the current one. `min` and `epoch` are then its lower bound.
    """

    min: Annotated[int, msgspec.Meta(ge=0, le=MAX_VERSION)] = 0
    wait: Annotated[float, msgspec.Meta(ge=0, le=MAX_WAIT_S)] = 0.0
    epoch: Annotated[int, msgspec.Meta(ge=0, le=MAX_VERSION)] | None = None
    label: Annotated[str, msgspec.Meta(min_length=1, max_length=256)] | None = None


class StreamEndpoints(EndpointGroup):
    """Streams, versions and leases of one node."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    @endpoint("GET", "/v1/streams")
    async def streams(self, _call: Call[Nothing, Nothing]) -> StreamList:
        """The streams this node follows."""
        return StreamList(self._service.streams())

    @endpoint("GET", STREAM, problems=(UnknownStreamError,))
    async def status(self, call: Call[Nothing, Nothing]) -> StreamStatus:
        """State of one stream."""
        return self._service.status(call.stream)

    @endpoint(
        "GET",
        STREAM + "/version",
        problems=(UnknownStreamError, UnknownVersionError, InvalidRequestError, VersionNotReadyError),
    )
    async def version(self, call: Call[VersionQuery, Nothing]) -> VersionInfo:
        """The current version. With min, wait for at least that version; with label, for the newest with that label.

        A timeout is an error response, so that `curl -f` and every other client notice it.
        """
        query = call.query
        if query.label is not None:
            return await find_label(self._service, call.stream, query)
        found = await self._service.wait(call.stream, query.min, query.wait, epoch=query.epoch)
        if found is not None:
            return found
        status = self._service.status(call.stream)
        current = status.current
        here = f"version {current.version}" if current else "no version"
        wanted = f", not yet {query.min}" if query.min else " yet"
        if current is not None:
            epoch = current.epoch if query.epoch is None else query.epoch
            if (current.epoch, current.version) >= (epoch, query.min):
                wanted = ", but the next version is overwriting it" if status.publisher else ", which has just arrived"
                if status.publisher and current.on_demand:
                    wanted = ", but its files are still being rebuilt"
            elif epoch != current.epoch:
                here, wanted = f"{here} of epoch {current.epoch}", f", not yet version {query.min} of epoch {epoch}"
        raise VersionNotReadyError(
            f"stream {call.stream!r} has {here} here after {query.wait:g} s{wanted}",
            remedy="ask with a longer wait",
            current=status.current,
            head=status.head,
        )

    @endpoint("GET", STREAM + "/versions", problems=(UnknownStreamError,))
    async def versions(self, call: Call[Nothing, Nothing]) -> VersionList:
        """Committed versions, newest first."""
        return VersionList(await self._service.versions(call.stream))

    @endpoint(
        "POST",
        STREAM + "/leases",
        status=201,
        problems=(UnknownStreamError, UnknownVersionError, VersionNotReadyError, InvalidRequestError, UnavailableError),
    )
    async def lease(self, call: Call[Nothing, LeaseRequest]) -> LeaseInfo:
        """Lease a version's directory."""
        return await self._service.lease(call.stream, call.body.version, call.body.ttl_s, call.body.group)

    @endpoint(
        "PUT",
        STREAM + "/leases/{lease}",
        problems=(UnknownStreamError, UnknownLeaseError, LeaseGoneError, InvalidRequestError),
    )
    async def renew(self, call: Call[Nothing, RenewRequest]) -> LeaseInfo:
        """Renew a lease."""
        return await self._service.renew(call.stream, call.lease, call.body.ttl_s)

    @endpoint(
        "POST",
        STREAM + "/leases/{lease}/attach",
        problems=(UnknownStreamError, UnknownLeaseError, LeaseGoneError, InvalidRequestError),
        media="application/octet-stream",
    )
    async def attach(self, call: Call[Nothing, RenewRequest]) -> web.StreamResponse:
        """Renew a lease, and let it expire when this connection closes; the empty response never ends.

        The handler is cancelled when the client disconnects.
        """
        response = web.StreamResponse()
        async with self._service.attached(call.stream, call.lease, call.body.ttl_s):
            await response.prepare(call.request)
            await asyncio.Event().wait()
        return response

    @endpoint("DELETE", STREAM + "/leases/{lease}", problems=(UnknownStreamError, UnknownLeaseError, LeaseGoneError))
    async def release(self, call: Call[Nothing, Nothing]) -> None:
        """Release a lease."""
        await self._service.release(call.stream, call.lease)

    @endpoint(
        "POST",
        STREAM + "/verify",
        problems=(UnknownStreamError, InvalidRequestError, ForbiddenError),
        right=Right.ADMIN,
    )
    async def verify(self, call: Call[Nothing, VerifyRequest]) -> VerifyReport:
        """Verify every slot against its signed hashes; with repair, answer after repairing."""
        return VerifyReport(await self._service.verify(call.stream, repair=call.body.repair))


async def find_label(service: LocalService, stream: str, query: VersionQuery) -> VersionInfo:
    """The newest version with a label, as soon as there is one here. Raises VersionNotReadyError after `query.wait`."""
    deadline = time.monotonic() + query.wait
    at_least, epoch = 0, None
    while True:
        current = await service.wait(stream, at_least, max(0.0, deadline - time.monotonic()), epoch=epoch)
        if current is None:
            raise VersionNotReadyError(
                f"stream {stream!r} has no version labelled {query.label!r} here after {query.wait:g} s",
                remedy="wait longer, or see with 'patchswarm versions' whether it is the label that was published",
                current=service.status(stream).current,
            )
        for version in await service.versions(stream):
            passed = (version.epoch, version.version) <= (current.epoch, current.version)
            if version.label == query.label and passed and _is_at_least(version, query):
                return version
        at_least, epoch = current.version + 1, current.epoch


def _is_at_least(version: VersionInfo, query: VersionQuery) -> bool:
    if query.epoch is None:
        return version.version >= query.min
    return (version.epoch, version.version) >= (query.epoch, query.min)
