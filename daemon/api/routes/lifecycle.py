"""Endpoints that list the cluster's streams and free an unfollowed one."""

from __future__ import annotations

from typing import Any

import msgspec

from ...client.errors import (
    ForbiddenError,
    InvalidRequestError,
    StorageFailedError,
    UnavailableError,
    UnknownStreamError,
)
from ...client.schemas import ClusterStreams
from ..auth import Right
from ..backend import LocalService
from ..router import Call, Endpoint, Nothing
from .streams import STREAM


class _FreeQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of DELETE …/data. With `force`, even the only copy of a version is deleted."""

    force: bool = False


class LifecycleEndpoints:
    """Stream lifecycle. A deletion is a signed record, which goes to POST /v1/objects."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    def table(self) -> tuple[Endpoint[Any, Any], ...]:
        """Return the endpoints."""
        return (
            Endpoint(
                "GET",
                "/v1/cluster/streams",
                "All streams of the cluster, followed or not",
                self.cluster_streams,
                Nothing,
                Nothing,
                ClusterStreams,
            ),
            Endpoint(
                "DELETE",
                STREAM + "/data",
                "Delete this node's slots, chunks and pins of a stream that it does not follow",
                self.free,
                _FreeQuery,
                Nothing,
                status=204,
                problems=(
                    UnknownStreamError,
                    InvalidRequestError,
                    UnavailableError,
                    ForbiddenError,
                    StorageFailedError,
                ),
                right=Right.ADMIN,
            ),
        )

    async def cluster_streams(self, _call: Call[Nothing, Nothing]) -> ClusterStreams:
        """GET /v1/cluster/streams."""
        return self._service.lifecycle.cluster_streams()

    async def free(self, call: Call[_FreeQuery, Nothing]) -> None:
        """DELETE …/data."""
        await self._service.lifecycle.free(call.stream, force=call.query.force)
