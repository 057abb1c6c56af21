"""Serve the changed positions and values between two versions as one safetensors file."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web

from ....ipc.errors import (
    InvalidRequestError,
    LoadInFullError,
    PreconditionFailedError,
    StorageFailedError,
    UnavailableError,
    UnknownStreamError,
    UnknownVersionError,
    UnsatisfiableRangeError,
    VersionNotReadyError,
)
from ....ipc.schemas import ANY_FORM, DESCRIPTOR, MAX_WAIT_S, Backlog, NextDelta, TensorSums
from ..backend import LocalService, OpenDelta
from ..ranges import serve_span, strong_etag
from ..router import MAX_VERSION, Call, EndpointGroup, Nothing, endpoint
from ..sendfile import FileSender, Span
from .streams import STREAM

_Number = Annotated[int, msgspec.Meta(ge=0, le=MAX_VERSION)]


class DeltaQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of GET …/delta: the two versions. Without `to`, the delta leads to the current version."""

    start: _Number = msgspec.field(name="from")
    to: _Number | None = None
    after_doubts: str = ""
    """The comma-separated IDs of the doubts that the stream already had when the reader loaded the version `from`."""
    relative: bool = False
    """Ask for steps instead of values. Such a delta needs no files on the host."""

    @property
    def options(self) -> dict[str, bool]:
        """The keyword arguments for the service. They omit a false `relative`, which a service may not accept."""
        return {"relative": True} if self.relative else {}

    @property
    def doubts(self) -> list[str]:
        """The IDs in `after_doubts`."""
        return self.after_doubts.replace(",", " ").split()


class NextDeltaQuery(DeltaQuery, frozen=True, forbid_unknown_fields=True):
    """Query of GET …/next-delta: wait up to `wait` seconds. Without `to`, any version after `from` will do."""

    wait: Annotated[float, msgspec.Meta(ge=0, le=MAX_WAIT_S)] = 0.0
    may_stop: bool = False
    """The delta ends on the way to `to` if it would otherwise exceed the node's limit on its size."""


class SumsQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of GET …/sums: which version; without it, the current one."""

    version: _Number | None = None


class BacklogQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of GET …/backlog: the version to start from. The default is the version of the node's files."""

    start: _Number | None = msgspec.field(name="from", default=None)


class DeltaEndpoint(EndpointGroup):
    """GET …/delta, …/next-delta, …/sums and …/backlog."""

    def __init__(self, service: LocalService, sender: FileSender) -> None:
        self._service = service
        self._sender = sender

    @endpoint(
        "GET",
        STREAM + "/delta",
        media="application/octet-stream",
        problems=(
            UnknownStreamError,
            UnknownVersionError,
            InvalidRequestError,
            LoadInFullError,
            UnavailableError,
            StorageFailedError,
            UnsatisfiableRangeError,
            PreconditionFailedError,
        ),
    )
    async def delta(self, call: Call[DeltaQuery, Nothing]) -> web.StreamResponse:
        """What changes from one version to another: NAME.indices and NAME.values, as safetensors.

        The answer begins when the delta is made.
        """
        query, asked = call.query, call.request.headers.get(DESCRIPTOR)
        open_delta = partial(
            self._service.open_delta, call.stream, query.start, query.to, *query.doubts, **query.options
        )
        if asked is not None:
            async with open_delta(mapped=True) if query.relative and asked == ANY_FORM else open_delta() as opened:
                response = web.StreamResponse(headers={**_headers(opened), DESCRIPTOR: "1"})
                if await self._sender.share(call.request, response, opened.descriptor, opened.voided):
                    return response
        async with open_delta() as opened:
            etag = strong_etag(opened.start_manifest, "relative" if query.relative else "delta", opened.manifest)
            span = Span(opened.descriptor, 0, opened.size_bytes)
            return await serve_span(call.request, self._sender, span, etag, _headers(opened), opened.voided)

    @endpoint(
        "GET",
        STREAM + "/next-delta",
        problems=(
            UnknownStreamError,
            UnknownVersionError,
            VersionNotReadyError,
            InvalidRequestError,
            LoadInFullError,
            UnavailableError,
            StorageFailedError,
        ),
    )
    async def next_delta(self, call: Call[NextDeltaQuery, Nothing]) -> NextDelta:
        """Wait until a delta is ready, which can be before its version is committed."""
        query = call.query
        options = query.options | ({"may_stop": True} if query.may_stop else {})
        found = await self._service.next_delta(call.stream, query.start, query.to, query.wait, *query.doubts, **options)
        if found is None:
            wanted = f"no version after {query.start}" if query.to is None else f"no delta to version {query.to}"
            raise VersionNotReadyError(
                f"stream {call.stream!r} has {wanted} here after {query.wait:g} s", remedy="ask with a longer wait"
            )
        return found

    @endpoint(
        "GET",
        STREAM + "/sums",
        problems=(UnknownStreamError, UnknownVersionError, InvalidRequestError, LoadInFullError),
    )
    async def sums(self, call: Call[SumsQuery, Nothing]) -> TensorSums:
        """The signed element sum of each tensor of a version."""
        return await self._service.sums(call.stream, call.query.version)

    @endpoint("GET", STREAM + "/backlog", problems=(UnknownStreamError, UnknownVersionError, InvalidRequestError))
    async def backlog(self, call: Call[BacklogQuery, Nothing]) -> Backlog:
        """The pending steps between the node's files and its current version."""
        return await self._service.backlog(call.stream, call.query.start)


def _headers(opened: OpenDelta) -> dict[str, str]:
    return {
        "Patchswarm-From": str(opened.start),
        "Patchswarm-Epoch": str(opened.epoch),
        "Patchswarm-Version": str(opened.version),
        "Patchswarm-Proven": "true" if opened.proven else "false",
    }
