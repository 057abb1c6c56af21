"""Define the client's calls of the fleet API: host list, barrier and gateway registration."""

from __future__ import annotations

import time
from typing import Any
from urllib.parse import quote

from ..ipc.fleet import (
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
from .calls import ApiCall
from .connection import stream_path
from .fleet_log import POLL_S, FleetLog


def fleet_call(stream: str) -> ApiCall[FleetStatus]:
    """List the hosts of a stream."""
    return ApiCall("GET", stream_path(stream, "fleet"), FleetStatus)


def turns_call(stream: str) -> ApiCall[FleetTurns]:
    """List the engines of a stream that take turns."""
    return ApiCall("GET", stream_path(stream, "turns"), FleetTurns)


def register_call(name: str, registration: Registration | None) -> ApiCall[dict[str, Any]]:
    """Register a gateway, or remove it with None."""
    method = "DELETE" if registration is None else "PUT"
    return ApiCall(method, f"/v1/gateways/{quote(name, safe='')}", dict, body=registration)


def router_call(name: str, registration: RouterRegistration | None) -> ApiCall[Tunnels]:
    """Register a router, or remove it with None."""
    method = "DELETE" if registration is None else "PUT"
    return ApiCall(method, f"/v1/routers/{quote(name, safe='')}", Tunnels, body=registration)


def controllers_call() -> ApiCall[Controllers]:
    """List the nodes that may control generation."""
    return ApiCall("GET", "/v1/controllers", Controllers)


def grant_call(node: str, *, granted: bool) -> ApiCall[dict[str, Any]]:
    """Grant the right to control generation, or withdraw it."""
    return ApiCall("PUT" if granted else "DELETE", f"/v1/controllers/{quote(node, safe='')}", dict)


def vouches_call() -> ApiCall[Vouches]:
    """List the results of delta checks for which an issuer vouches."""
    return ApiCall("GET", "/v1/vouches", Vouches)


def witness_call(witness: str, *, granted: bool) -> ApiCall[dict[str, Any]]:
    """Vouch for the delta checks of a node or of an invite's nodes, or withdraw that."""
    return ApiCall("PUT" if granted else "DELETE", f"/v1/witnesses/{quote(witness, safe='')}", dict)


class BarrierCall:
    """A barrier as a series of short polls, between which it logs why hosts are late."""

    def __init__(
        self,
        stream: str,
        version: int | None,
        hosts: int | str,
        until: Until,
        timeout_s: float | None,
        *,
        alone: bool = False,
    ) -> None:
        self._path = stream_path(stream, "barrier")
        self._query = {"version": version, "hosts": hosts, "until": until, "alone": "true" if alone else None}
        self._deadline_s = float("inf") if timeout_s is None else time.monotonic() + timeout_s
        self.log = FleetLog(stream).barrier()
        """Takes the timeout of each poll but the last."""

    def turn(self) -> ApiCall[BarrierResult]:
        """Return the next poll."""
        wait_s = max(0.0, min(POLL_S, self._deadline_s - time.monotonic()))
        return ApiCall("GET", self._path, BarrierResult, {**self._query, "wait": wait_s}, wait_s=wait_s)

    def continues(self, context: dict[str, Any]) -> bool:
        """Return whether to poll again after a timeout. "The latest version" stays the one that was first seen."""
        self._query["version"] = context.get("version", self._query["version"])
        return time.monotonic() < self._deadline_s
