"""Serve the fleet's host list, the barrier, the registration of gateways and routers, and who may control them."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Protocol

import msgspec

from .....protocol.gossip.barrier import Quorum
from ....ipc.errors import (
    BarrierTimeoutError,
    ForbiddenError,
    InvalidRequestError,
    SettingsRefusedError,
    UnavailableError,
    UnknownStreamError,
)
from ....ipc.fleet import (
    BarrierResult,
    Controllers,
    FleetStatus,
    FleetTurns,
    Registration,
    RouterRegistration,
    Tunnels,
    Until,
    Vouches,
)
from ....ipc.schemas import MAX_WAIT_S
from ..auth import Right
from ..router import MAX_VERSION, Call, EndpointGroup, Nothing, endpoint

_admin = partial(endpoint, problems=(InvalidRequestError, ForbiddenError), right=Right.ADMIN)


class BarrierQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of GET …/barrier. `hosts` is "all", "most", a percentage or a count; `version` defaults to the latest."""

    version: Annotated[int, msgspec.Meta(ge=0, le=MAX_VERSION)] | None = None
    hosts: str = "all"
    until: Until = "serving"
    wait: Annotated[float, msgspec.Meta(ge=0, le=MAX_WAIT_S)] = 0.0
    alone: bool = False
    """Count the hosts of this stream only, and not those of its further formats."""


class FleetBackend(Protocol):
    """The interface through which the fleet endpoints use the node."""

    async def status(self, stream: str) -> FleetStatus:
        """List a stream's hosts. Raises UnknownStreamError."""
        ...

    async def barrier(
        self, stream: str, version: int | None, quorum: Quorum, until: Until, timeout_s: float, *, alone: bool = False
    ) -> BarrierResult:
        """Wait until a quorum has a version. Raises BarrierTimeoutError."""
        ...

    def turns(self, stream: str) -> FleetTurns:
        """List the engines of a stream that take turns to restart."""
        ...

    def published(self, stream: str, version: tuple[int, int], duration_s: float) -> None:
        """Record how long the publish of (epoch, version) took on this node."""
        ...

    async def is_running(self, name: str) -> bool:
        """Return whether a local gateway still runs, which takes a few seconds to tell."""
        ...

    def register(self, name: str, registration: Registration | None) -> None:
        """Register a local gateway, or remove it with None."""
        ...

    async def register_router(self, name: str, router: RouterRegistration | None) -> Tunnels:
        """Register a local router, or remove it with None."""
        ...

    def controllers(self) -> Controllers:
        """List the nodes that may control generation."""
        ...

    async def set_controller(self, node: str, *, granted: bool) -> None:
        """Grant the right to control generation, or withdraw it. Raises InvalidRequestError or ForbiddenError."""
        ...

    def vouches(self) -> Vouches:
        """List the results of delta checks for which an issuer vouches."""
        ...

    async def set_witness(self, witness: str, *, granted: bool) -> None:
        """Name a witness of delta checks, or withdraw it. Raises InvalidRequestError or ForbiddenError."""
        ...


class _Node(Protocol):
    hosts: FleetBackend


class FleetEndpoints(EndpointGroup):
    """The fleet endpoints. Registering needs the publish right, because routers send requests to the address."""

    def __init__(self, node: _Node) -> None:
        self._node = node

    @endpoint("GET", "/v1/streams/{stream}/fleet", problems=(UnknownStreamError,))
    async def _status(self, call: Call[Nothing, Nothing]) -> FleetStatus:
        """List each host's committed and served version."""
        return await self._node.hosts.status(call.stream)

    @endpoint(
        "GET", "/v1/streams/{stream}/barrier", problems=(BarrierTimeoutError, SettingsRefusedError, InvalidRequestError)
    )
    async def _barrier(self, call: Call[BarrierQuery, Nothing]) -> BarrierResult:
        """Wait until enough hosts have committed or serve a version."""
        try:
            quorum = Quorum.parse(call.query.hosts)
        except ValueError as error:
            raise InvalidRequestError(f"hosts: {error}", remedy="") from None
        return await self._node.hosts.barrier(
            call.stream, call.query.version, quorum, call.query.until, call.query.wait, alone=call.query.alone
        )

    @endpoint("GET", "/v1/streams/{stream}/turns")
    async def _turns(self, call: Call[Nothing, Nothing]) -> FleetTurns:
        """List the engines that take turns to restart."""
        return self._node.hosts.turns(call.stream)

    @endpoint("PUT", "/v1/gateways/{name}", problems=(InvalidRequestError, ForbiddenError), right=Right.PUBLISH)
    async def _register(self, call: Call[Nothing, Registration]) -> None:
        """Report what an engine on this host serves."""
        self._node.hosts.register(call.name, call.body)

    @endpoint("DELETE", "/v1/gateways/{name}", problems=(ForbiddenError,), right=Right.PUBLISH)
    async def _remove(self, call: Call[Nothing, Nothing]) -> None:
        """Remove an engine from the fleet."""
        self._node.hosts.register(call.name, None)

    @endpoint(
        "PUT",
        "/v1/routers/{name}",
        problems=(InvalidRequestError, ForbiddenError, UnavailableError),
        right=Right.PUBLISH,
        max_body_bytes=4 * 1024 * 1024,
    )
    async def _register_router(self, call: Call[Nothing, RouterRegistration]) -> Tunnels:
        """Report what a router on this host reaches, and get ports that lead through tunnels."""
        return await self._node.hosts.register_router(call.name, call.body)

    @endpoint("DELETE", "/v1/routers/{name}", problems=(ForbiddenError,), right=Right.PUBLISH)
    async def _remove_router(self, call: Call[Nothing, Nothing]) -> None:
        """Remove a router from the fleet."""
        await self._node.hosts.register_router(call.name, None)

    @endpoint("GET", "/v1/controllers")
    async def _controllers(self, _call: Call[Nothing, Nothing]) -> Controllers:
        """List the nodes that may pause, resume and abort generation."""
        return self._node.hosts.controllers()

    @endpoint("GET", "/v1/vouches")
    async def _vouches(self, _call: Call[Nothing, Nothing]) -> Vouches:
        """List the results of delta checks for which an issuer vouches."""
        return self._node.hosts.vouches()

    @_admin("PUT", "/v1/controllers/{name}")
    @_admin("DELETE", "/v1/controllers/{name}", summary="Withdraw this node's grant")
    async def _set_controller(self, call: Call[Nothing, Nothing]) -> None:
        """Grant a node the right to control generation."""
        await self._node.hosts.set_controller(call.name, granted=call.request.method == "PUT")

    @_admin("PUT", "/v1/witnesses/{name}")
    @_admin("DELETE", "/v1/witnesses/{name}", summary="Withdraw a witness and its results")
    async def _set_witness(self, call: Call[Nothing, Nothing]) -> None:
        """Vouch for the delta checks of a node or an invite."""
        await self._node.hosts.set_witness(call.name, granted=call.request.method == "PUT")
