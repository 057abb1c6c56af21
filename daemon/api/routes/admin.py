"""Report the node's status and accept records that the CA signed."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, Protocol

import msgspec

from ...client.connection import DaemonAddress, read_json
from ...client.errors import ForbiddenError, InvalidRequestError, UnavailableError
from ...client.schemas import NodeStatus
from ..auth import Right
from ..router import Call, EndpointGroup, Nothing, endpoint

_TIMEOUT_S = 30.0


class ObjectRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of POST /v1/objects: a signed object, base64."""

    kind: Literal["stream", "revocation"]
    data: Annotated[bytes, msgspec.Meta(min_length=65, max_length=4096)]


class Accepted(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of POST /v1/objects."""

    new: bool
    """False when the node knew it already."""


def spread(socket: Path, kind: Literal["stream", "revocation"], data: bytes) -> bool:
    """Have the daemon on `socket` gossip a CA-signed record, and return whether it was new. Raises LocalError."""
    body = ObjectRequest(kind=kind, data=data)
    with DaemonAddress(socket, "").exchange("POST", "/v1/objects", body=body, timeout_s=_TIMEOUT_S) as response:
        return read_json(response, Accepted).new


def save_state(socket: Path) -> None:
    """Have the daemon on this socket write the head's state to its mirror. Raises LocalError."""
    with DaemonAddress(socket, "").exchange("POST", "/v1/node/save", timeout_s=_TIMEOUT_S):
        pass


class AdminBackend(Protocol):
    """The node, as these endpoints see it."""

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
