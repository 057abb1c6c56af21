"""The peer list, and the liveness and readiness endpoints."""

from __future__ import annotations

from ....ipc.errors import NotReadyError
from ....ipc.schemas import Health, PeerList, Readiness
from ..backend import LocalService
from ..readiness_query import ReadinessQuery
from ..router import Call, EndpointGroup, Nothing, endpoint


class NodeEndpoints(EndpointGroup):
    """Endpoints about the node rather than one stream."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    @endpoint("GET", "/v1/peers")
    async def peers(self, _call: Call[Nothing, Nothing]) -> PeerList:
        """List the other nodes."""
        return PeerList(self._service.peers())

    @endpoint("GET", "/healthz")
    async def healthz(self, _call: Call[Nothing, Nothing]) -> Health:
        """Liveness check.

        It succeeds while the event loop runs.
        """
        return Health(ok=True)

    @endpoint("GET", "/readyz", problems=(NotReadyError,))
    async def readyz(self, _call: Call[ReadinessQuery, Nothing]) -> Readiness:
        """Whether this node serves current weights.

        Otherwise the status is 503, with the reasons.
        """
        readiness = self._service.ready(_call.query)
        if not readiness.ready:
            raise NotReadyError("not ready: " + "; ".join(readiness.reasons), reasons=readiness.reasons)
        return readiness
