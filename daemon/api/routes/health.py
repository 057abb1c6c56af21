"""The peer list, and the liveness and readiness endpoints."""

from __future__ import annotations

from typing import Any

from ...client.errors import NotReadyError
from ...client.schemas import Health, PeerList, Readiness
from ..backend import LocalService
from ..readiness_query import ReadinessQuery
from ..router import Call, Endpoint, Nothing


class NodeEndpoints:
    """Endpoints about the node rather than one stream."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    def table(self) -> tuple[Endpoint[Any, Any], ...]:
        """The endpoints."""
        return (
            Endpoint("GET", "/v1/peers", "List the other nodes", self.peers, Nothing, Nothing, PeerList),
            Endpoint("GET", "/healthz", "Liveness check", self.healthz, Nothing, Nothing, Health),
            Endpoint(
                "GET",
                "/readyz",
                "Whether this node serves current weights",
                self.readyz,
                ReadinessQuery,
                Nothing,
                Readiness,
                problems=(NotReadyError,),
            ),
        )

    async def peers(self, _call: Call[Nothing, Nothing]) -> PeerList:
        """GET /v1/peers."""
        return PeerList(self._service.peers())

    async def healthz(self, _call: Call[Nothing, Nothing]) -> Health:
        """GET /healthz: succeeds while the event loop runs."""
        return Health(ok=True)

    async def readyz(self, _call: Call[ReadinessQuery, Nothing]) -> Readiness:
        """GET /readyz. 503 with the reasons when not."""
        readiness = self._service.ready(_call.query)
        if not readiness.ready:
            raise NotReadyError("not ready: " + "; ".join(readiness.reasons), reasons=readiness.reasons)
        return readiness
