"""Report the node's status and accept records that the CA signed."""

from __future__ import annotations

from typing import Protocol

from ....ipc.errors import ForbiddenError, InvalidRequestError, UnavailableError
from ....ipc.schemas import Accepted, NodeStatus, ObjectRequest
from ..auth import Right
from ..router import Call, EndpointGroup, Nothing, endpoint


class AdminBackend(Protocol):
    """The interface through which the admin endpoints use the node."""

    def node(self) -> NodeStatus:
        """The node itself, and what is wrong with it."""
        ...

    async def accept(self, kind: str, data: bytes) -> bool:
        """Store a CA-signed record durably, gossip it, and return whether it was new.

        Raises InvalidRequestError if its signer is not authorized.
        """
        ...

    async def save_state(self) -> None:
        """Mirror the head's state now, and wait for that. Raises UnavailableError."""
        ...


class AdminEndpoints(EndpointGroup):
    """Node status and signed records."""

    def __init__(self, service: AdminBackend) -> None:
        self._service = service

    @endpoint("GET", "/v1/node")
    async def node(self, _call: Call[Nothing, Nothing]) -> NodeStatus:
        """This node and its problems."""  # noqa: D404
        return self._service.node()

    @endpoint("POST", "/v1/objects", problems=(InvalidRequestError, ForbiddenError), right=Right.ADMIN)
    async def accept(self, call: Call[Nothing, ObjectRequest]) -> Accepted:
        """Distribute a revocation or stream record that the CA has signed."""
        return Accepted(new=await self._service.accept(call.body.kind, call.body.data))

    @endpoint("POST", "/v1/node/save", problems=(UnavailableError, ForbiddenError), right=Right.ADMIN)
    async def save(self, _call: Call[Nothing, Nothing]) -> None:
        """Write the head's tokens and rights to the mirror."""
        await self._service.save_state()
