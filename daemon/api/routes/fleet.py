"""Serve the fleet's host list, the barrier, the registration of gateways and routers, and who may control them."""

from __future__ import annotations

from typing import Annotated, Any, Protocol

import msgspec

from ....protocol.gossip.barrier import Quorum
from ...client.errors import (
    BarrierTimeoutError,
    ForbiddenError,
    InvalidRequestError,
    SettingsRefusedError,
    UnavailableError,
    UnknownStreamError,
)
from ...client.fleet import (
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
from ...client.schemas import MAX_WAIT_S
from ..auth import Right
from ..router import MAX_VERSION, Call, Endpoint, Nothing


class BarrierQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query of GET …/barrier. `hosts` is "all", "most", a percentage or a count; `version` defaults to the latest."""

    version: Annotated[int, msgspec.Meta(ge=0, le=MAX_VERSION)] | None = None
    hosts: str = "all"
    until: Until = "serving"
    wait: Annotated[float, msgspec.Meta(ge=0, le=MAX_WAIT_S)] = 0.0


class FleetBackend(Protocol):
    """What these endpoints need from the node."""

    async def status(self, stream: str) -> FleetStatus:
        """List a stream's hosts. Raises UnknownStreamError."""
        ...

    async def barrier(
        self, stream: str, version: int | None, quorum: Quorum, until: Until, timeout_s: float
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


class FleetEndpoints:
    """The fleet endpoints. Registering needs the publish right, because routers send requests to the address."""

    def __init__(self, node: _Node) -> None:
        self._node = node

    def table(self) -> tuple[Endpoint[Any, Any], ...]:
        """Return the endpoints."""
        return (
            Endpoint(
                "GET",
                "/v1/streams/{stream}/fleet",
                "List each host's committed and served version",
                self._status,
                Nothing,
                Nothing,
                FleetStatus,
                problems=(UnknownStreamError,),
            ),
            Endpoint(
                "GET",
                "/v1/streams/{stream}/barrier",
                "Wait until enough hosts have committed or serve a version",
                self._barrier,
                BarrierQuery,
                Nothing,
                BarrierResult,
                problems=(BarrierTimeoutError, SettingsRefusedError, InvalidRequestError),
            ),
            Endpoint(
                "GET",
                "/v1/streams/{stream}/turns",
                "List the engines that take turns to restart",
                self._turns,
                Nothing,
                Nothing,
                FleetTurns,
            ),
            Endpoint(
                "PUT",
                "/v1/gateways/{name}",
                "Report what an engine on this host serves",
                self._register,
                Nothing,
                Registration,
                status=204,
                problems=(InvalidRequestError, ForbiddenError),
                right=Right.PUBLISH,
            ),
            Endpoint(
                "DELETE",
                "/v1/gateways/{name}",
                "Remove an engine from the fleet",
                self._remove,
                Nothing,
                Nothing,
                status=204,
                problems=(ForbiddenError,),
                right=Right.PUBLISH,
            ),
            Endpoint(
                "PUT",
                "/v1/routers/{name}",
                "Report what a router on this host reaches, and get ports that lead through tunnels",
                self._register_router,
                Nothing,
                RouterRegistration,
                Tunnels,
                problems=(InvalidRequestError, ForbiddenError, UnavailableError),
                right=Right.PUBLISH,
                max_body_bytes=4 * 1024 * 1024,
            ),
            Endpoint(
                "DELETE",
                "/v1/routers/{name}",
                "Remove a router from the fleet",
                self._remove_router,
                Nothing,
                Nothing,
                status=204,
                problems=(ForbiddenError,),
                right=Right.PUBLISH,
            ),
            Endpoint(
                "GET",
                "/v1/controllers",
                "List the nodes that may pause, resume and abort generation",
                self._controllers,
                Nothing,
                Nothing,
                Controllers,
            ),
            Endpoint(
                "GET",
                "/v1/vouches",
                "List the results of delta checks for which an issuer vouches",
                self._vouches,
                Nothing,
                Nothing,
                Vouches,
            ),
            *(
                Endpoint(
                    method,
                    f"/v1/{group}/{{name}}",
                    summary,
                    handler,
                    Nothing,
                    Nothing,
                    status=204,
                    problems=(InvalidRequestError, ForbiddenError),
                    right=Right.ADMIN,
                )
                for method, group, handler, summary in (
                    ("PUT", "controllers", self._set_controller, "Grant a node the right to control generation"),
                    ("DELETE", "controllers", self._set_controller, "Withdraw this node's grant"),
                    ("PUT", "witnesses", self._set_witness, "Vouch for the delta checks of a node or an invite"),
                    ("DELETE", "witnesses", self._set_witness, "Withdraw a witness and its results"),
                )
            ),
        )

    async def _controllers(self, _call: Call[Nothing, Nothing]) -> Controllers:
        return self._node.hosts.controllers()

    async def _set_controller(self, call: Call[Nothing, Nothing]) -> None:
        await self._node.hosts.set_controller(call.name, granted=call.request.method == "PUT")

    async def _vouches(self, _call: Call[Nothing, Nothing]) -> Vouches:
        return self._node.hosts.vouches()

    async def _set_witness(self, call: Call[Nothing, Nothing]) -> None:
        await self._node.hosts.set_witness(call.name, granted=call.request.method == "PUT")

    async def _status(self, call: Call[Nothing, Nothing]) -> FleetStatus:
        return await self._node.hosts.status(call.stream)

    async def _turns(self, call: Call[Nothing, Nothing]) -> FleetTurns:
        return self._node.hosts.turns(call.stream)

    async def _barrier(self, call: Call[BarrierQuery, Nothing]) -> BarrierResult:
        try:
            quorum = Quorum.parse(call.query.hosts)
        except ValueError as error:
            raise InvalidRequestError(f"hosts: {error}", remedy="") from None
        return await self._node.hosts.barrier(
            call.stream, call.query.version, quorum, call.query.until, call.query.wait
        )

    async def _register(self, call: Call[Nothing, Registration]) -> None:
        self._node.hosts.register(call.name, call.body)

    async def _remove(self, call: Call[Nothing, Nothing]) -> None:
        self._node.hosts.register(call.name, None)

    async def _register_router(self, call: Call[Nothing, RouterRegistration]) -> Tunnels:
        return await self._node.hosts.register_router(call.name, call.body)

    async def _remove_router(self, call: Call[Nothing, Nothing]) -> None:
        await self._node.hosts.register_router(call.name, None)
