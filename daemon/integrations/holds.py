"""Hold a host at a version, or release it, through `patchswarm route`."""

from __future__ import annotations

import asyncio
import logging
import operator
import os
import re
import time
from typing import Final

import msgspec

from ..ipc.holds import ROUTER_HOLD_PATH, HoldRequest, HostHold
from .endpoint import _RETRIED, Endpoint, RolloutError, _TryAgainError, run_blocking

_POLL_S: Final = 20.0
"""How long one call waits, so that no proxy takes its connection for idle."""
_PAUSE_S: Final = 0.25
"""The time between calls, in case a host answers without waiting."""
_LEAST_S: Final = 20.0
"""The time that a call gets to pass through the router, however short the timeout is."""


class _Error(msgspec.Struct):
    type: str
    message: str
    retryable: bool


class _Refusal(msgspec.Struct):
    error: _Error


def hold(
    endpoint: str,
    host: str,
    version: int,
    *,
    stream: str | None = None,
    wait: bool = True,
    force: bool = False,
    future: bool = False,
    timeout_s: float = 1800.0,
    token: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
) -> HostHold:
    """Keep a host on a version, or move its hold forwards or back. With `wait`, return once it serves that version.

    `endpoint` is the address of `patchswarm route`, or several with commas. `host` is a name, a node ID or a gateway's
    URL, as `patchswarm fleet` shows them. `stream` is the one that has this version, such as an adapter's; the default
    is the router's. `force` allows a hold that leaves no host for training. A version that is not published yet needs
    `future`, if you name the stream or it could be mistaken for an adapter's.

    The call is safe to repeat, and waits for a router that is down. Raises RolloutError for a refusal or a timeout. A
    timeout leaves the hold in place.
    """
    request = HoldRequest(host=host, version=operator.index(version), force=force, stream=stream, future=future)
    return run_blocking(change_hold(Endpoint.of(endpoint, token, ca_file, timeout_s), request, wait=wait))


def release(
    endpoint: str,
    host: str,
    *,
    stream: str | None = None,
    wait: bool = True,
    timeout_s: float = 1800.0,
    token: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
) -> HostHold:
    """Let a host follow the latest version again. With `wait`, return once it has caught up. See `hold`."""
    request = HoldRequest(host=host, version=None, stream=stream)
    return run_blocking(change_hold(Endpoint.of(endpoint, token, ca_file, timeout_s), request, wait=wait))


async def change_hold(endpoint: Endpoint, request: HoldRequest, *, wait: bool) -> HostHold:
    """Make the call, and with `wait` repeat it until the host has its version. Raises RolloutError."""
    timeout_s, began_s, reason = endpoint.timeout_s, time.monotonic(), ""
    until_s = began_s + timeout_s
    async with endpoint.connect() as connection:

        async def attempt(url: str) -> HostHold:
            wait_s = min(max(until_s - time.monotonic(), 0), _POLL_S) if wait else 0
            body = msgspec.to_builtins(msgspec.structs.replace(request, wait_s=wait_s))
            async with connection.session.post(url + ROUTER_HOLD_PATH, json=body) as response:
                return _result(url, response.status, await response.read())

        while True:
            endpoint.timeout_s = round(max(until_s - time.monotonic(), 0)) + _LEAST_S
            result = await connection.retrying(ROUTER_HOLD_PATH, attempt, "confirmation")
            if result.reached or not wait:
                return result
            if time.monotonic() >= until_s:
                state = "released" if result.version is None else f"held at version {result.version}"
                problem = f"{result.host} is {state}, but its engine has not followed after {timeout_s:g} s"
                raise RolloutError(f"{problem}: {result.reason}", remedy="repeat the call to wait longer")
            if result.reason != reason and time.monotonic() >= began_s + _POLL_S:
                reason = result.reason
                logging.getLogger("patchswarm").warning("still waiting for %r: %r", result.host, reason)
            await asyncio.sleep(_PAUSE_S)


def _result(url: str, status: int, body: bytes) -> HostHold:
    try:
        if status == 200:
            return msgspec.json.decode(body, type=HostHold)
        error = msgspec.json.decode(body, type=_Refusal).error
    except (msgspec.DecodeError, UnicodeDecodeError):
        if status in _RETRIED:  # from a load balancer
            raise _TryAgainError(f"HTTP {status}") from None
        remedy = (
            "give the address of 'patchswarm route', newer than 0.4.0; for your own HAProxy, regenerate its "
            "configuration with --print-config"
        )
        raise RolloutError(f"{url} cannot hold hosts (HTTP {status})", remedy=remedy) from None
    if error.retryable:
        raise _TryAgainError(error.message)
    if re.search("unknown field `(stream|future)`", error.message):
        remedy = "upgrade it, or leave both out and call a router of the stream that you mean"
        raise RolloutError(f"the router at {url} is too old for `stream` and `future`", remedy=remedy)
    raise RolloutError(error.message, remedy="")
