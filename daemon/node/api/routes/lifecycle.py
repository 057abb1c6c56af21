"""Endpoints that list the cluster's streams and free an unfollowed one."""

from __future__ import annotations

import msgspec

from ....ipc.errors import (
    ForbiddenError,
    InvalidRequestError,
    StorageFailedError,
    UnavailableError,
    UnknownStreamError,
)
from ....ipc.schemas import ClusterStreams
from ..auth import Right
from ..backend import LocalService
from ..router import Call, EndpointGroup, Nothing, endpoint
from .streams import STREAM


class _FreeQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of DELETE …/data. With `force`, even the only copy of a version is deleted."""

    force: bool = False


class LifecycleEndpoints(EndpointGroup):
    """Stream lifecycle. A deletion is a signed record, which goes to POST /v1/objects."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    @endpoint("GET", "/v1/cluster/streams")
    async def cluster_streams(self, _call: Call[Nothing, Nothing]) -> ClusterStreams:
        """All streams of the cluster, followed or not."""
        return self._service.lifecycle.cluster_streams()

    @endpoint(
        "DELETE",
        STREAM + "/data",
        problems=(UnknownStreamError, InvalidRequestError, UnavailableError, ForbiddenError, StorageFailedError),
        right=Right.ADMIN,
    )
    async def free(self, call: Call[_FreeQuery, Nothing]) -> None:
        """Delete this node's slots, chunks and pins of a stream that it does not follow."""
        await self._service.lifecycle.free(call.stream, force=call.query.force)
