"""Serve version timelines, server-sent events, patch details and metrics."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager
from typing import Final, Protocol

import msgspec
from aiohttp import web

from ....ipc.errors import InvalidRequestError, UnknownStreamError, UnknownVersionError
from ....ipc.schemas import LifeList, StreamStatus, VersionLife
from ..router import Call, EndpointGroup, Nothing, endpoint

STREAM: Final = "/v1/streams/{stream}"
LOOK_S: Final = 0.5
"""How often a stream's state is compared with what was last sent."""
HEARTBEAT_S: Final = 15.0
METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class PatchInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One patch that leads to a version."""

    epoch: int
    version: int
    kind: str
    """`step` (incremental patch), `skip` (cumulative patch), `full` (snapshot) or `base`."""
    chunks: int
    size_bytes: int
    """The size of the encrypted chunks."""
    full_bytes: int
    """The size of the whole checkpoint; 0 when its manifest is not known here."""
    here: bool
    """Whether every chunk of it is on this node."""


class PatchList(msgspec.Struct, frozen=True):
    """Answer of GET …/patches."""

    patches: list[PatchInfo]


class GroupChange(msgspec.Struct, frozen=True, kw_only=True):
    """How much of a group of tensors a patch changes. Names that differ only in numbers form a group."""

    group: str
    elements: int
    changed: int


class PatchContents(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of GET …/patches/{version}: what the newest patch to a version changes.

    Small tensors share records, whose changes are then spread over them by size.
    """

    patch: PatchInfo
    groups: list[GroupChange]


class ChunkMap(msgspec.Struct, frozen=True, kw_only=True):
    """The stored and the requested chunks of one patch, as [first, last] ranges of chunk numbers."""

    version: int
    chunks: int
    here: list[tuple[int, int]]
    asked: list[tuple[int, int]]


class ChunkMaps(msgspec.Struct, frozen=True):
    """Answer of GET …/fetching: one entry for each incomplete patch in the chain to the newest version."""

    fetching: list[ChunkMap]


class EventBackend(Protocol):
    """The node's monitoring data. Methods raise UnknownStreamError for a stream that is not followed."""

    def status(self, stream: str) -> StreamStatus:
        """Return one stream's status."""
        ...

    def lives(self, stream: str) -> list[VersionLife]:
        """Return the timelines of the newest versions, newest first."""
        ...

    def listening(self, stream: str) -> AbstractContextManager[asyncio.Queue[VersionLife]]:
        """Provide a queue that receives a version's timeline after each of its events."""
        ...

    def patches(self, stream: str) -> list[PatchInfo]:
        """The known patches, newest version first."""
        ...

    async def patch(self, stream: str, version: int) -> PatchContents:
        """What a patch changes. Raises UnknownVersionError when no patch to the version is complete here."""
        ...

    def fetching(self, stream: str) -> list[ChunkMap]:
        """Return the stored and the requested chunks of each patch that is being downloaded."""
        ...

    def metrics(self) -> bytes:
        """Return all metrics in Prometheus's text format."""
        ...


class EventEndpoints(EndpointGroup):
    """The monitoring endpoints."""

    def __init__(self, service: EventBackend) -> None:
        self._service = service

    @endpoint("GET", STREAM + "/lives", problems=(UnknownStreamError,))
    async def lives(self, call: Call[Nothing, Nothing]) -> LifeList:
        """The timelines of the newest versions on this node, newest first."""
        return LifeList(self._service.lives(call.stream))

    @endpoint("GET", STREAM + "/events", problems=(UnknownStreamError,), media="text/event-stream")
    async def events(self, call: Call[Nothing, Nothing]) -> web.StreamResponse:
        """Server-sent events: 'status' when the stream's state changes, 'version' when something happens to one.

        The first event is the present state.
        """
        self._service.status(call.stream)  # an unknown stream is a problem document, not an empty stream of events
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-cache"})
        await response.prepare(call.request)
        async for event in self._events(call.stream):
            await response.write(event)
        return response

    @endpoint("GET", STREAM + "/patches", problems=(UnknownStreamError,))
    async def patches(self, call: Call[Nothing, Nothing]) -> PatchList:
        """The known patches, newest version first."""
        return PatchList(self._service.patches(call.stream))

    @endpoint(
        "GET", STREAM + "/patches/{version}", problems=(UnknownStreamError, UnknownVersionError, InvalidRequestError)
    )
    async def patch(self, call: Call[Nothing, Nothing]) -> PatchContents:
        """What a patch changes, by group of tensors."""
        version = call.version
        if version is None:
            raise InvalidRequestError("the path has no version number", remedy="name the patch by its version's number")
        return await self._service.patch(call.stream, version)

    @endpoint("GET", STREAM + "/fetching", problems=(UnknownStreamError,))
    async def fetching(self, call: Call[Nothing, Nothing]) -> ChunkMaps:
        """The chunks that are stored and requested."""
        return ChunkMaps(self._service.fetching(call.stream))

    @endpoint("GET", "/metrics", media="text/plain")
    async def metrics(self, _call: Call[Nothing, Nothing]) -> web.Response:
        """Prometheus metrics."""
        return web.Response(body=self._service.metrics(), headers={"Content-Type": METRICS_TYPE})

    async def _events(self, stream: str) -> AsyncIterator[bytes]:
        said: StreamStatus | None = None
        spoke_s = time.monotonic()
        with self._service.listening(stream) as lives:
            while True:
                status = self._service.status(stream)
                if status != said:
                    said = status
                    spoke_s = time.monotonic()
                    yield _event("status", status)
                elif time.monotonic() - spoke_s > HEARTBEAT_S:
                    spoke_s = time.monotonic()
                    yield b": still here\n\n"
                try:
                    async with asyncio.timeout(LOOK_S):
                        life = await lives.get()
                except TimeoutError:
                    continue
                yield _event("version", life)


def _event(name: str, value: msgspec.Struct) -> bytes:
    return b"event: " + name.encode() + b"\ndata: " + msgspec.json.encode(value) + b"\n\n"
