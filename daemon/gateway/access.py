"""Expose a gateway to other sites and to routers: bearer token, TLS and a retryable status."""

from __future__ import annotations

import hmac
import ipaddress
import os
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from ..config.schema import Gateway
from ..config.units import format_address
from ..errors import ConfigError, reason
from .errors import (
    RAN_HEADER,
    WRONG_FORMAT_HEADER,
    GatewayError,
    UnauthorizedError,
    UpdatePendingError,
    WeightVersionNotReadyError,
)

TOKEN_VARIABLE: Final = "PATCHSWARM_GATEWAY_TOKEN"  # noqa: S105 -- its name
ATTEMPTS_HEADER: Final = "X-Patchswarm-Attempts"
"""The number of times that a router tries this request.

Each attempt gets an equal share of the wait, and fails with 503.
"""
STATUS_HEADER: Final = "X-Patchswarm-Status"
"""The original status of a refusal after a wait, in case it was replaced by a retryable status."""
ID_HEADER: Final = "X-Patchswarm-Gateway-Id"
"""In the answer to /health: the ID under which the fleet lists this gateway."""
STREAM_HEADER: Final = "X-Patchswarm-Stream"
CLUSTER_HEADER: Final = "X-Patchswarm-Cluster"
NODE_HEADER: Final = "X-Patchswarm-Node"
"""Names the router's node. Each of a router's requests also names its stream and its cluster."""
GUEST: Final = "guest"
"""The value of NODE_HEADER for a client outside the router's --control-from."""
CALL_HEADER: Final = "X-Patchswarm-Call"
"""A router's signature on a control call."""
PARTIAL_HEADER: Final = "X-Patchswarm-Partial"
"""With "true", a preempted request returns the tokens that it has. With "false", it gets an error."""
BOUND_HEADER: Final = "X-Patchswarm-Bound"
"""Set by a router if only this gateway can serve a request, because it needs state that this engine has stored."""
FLOOR_HEADER: Final = "X-Patchswarm-Floor"
"""EPOCH.VERSION: the oldest version of its own stream that a router accepts from a gateway with several."""
UNREADY_HEADER: Final = "X-Patchswarm-Unready"
"""Names the one stream that a refusal concerns. Its status is 307, which HAProxy does not count as a host failure."""
CREDENTIALS: Final = ("Authorization", "X-Api-Key")
ADAPTER_STREAM: Final[Any] = getattr(web, "RequestKey", web.AppKey)("adapter", str)  # aiohttp 3.10 has only the latter
"""The request key for the only stream that a refusal would concern. It is set if the router knows UNREADY_HEADER."""
HEALTH_HEADERS: Final = web.AppKey("health headers", dict[str, str])

_MIN_TOKEN: Final = 16


@dataclass(frozen=True, kw_only=True)
class Access:
    """How clients reach a gateway. `advertise` is a URL or HOST:PORT, and defaults to the listen address."""

    advertise: str = ""
    token: str = field(default="", repr=False)
    tls: ssl.SSLContext | None = None
    not_ready_status: int = 409
    control_from: tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...] = ()

    @property
    def is_proxied(self) -> bool:
        """Whether a platform terminates TLS in front of this gateway."""
        return self.advertise.startswith("https:") and self.tls is None

    @classmethod
    def of(cls, section: Gateway) -> Self:
        """Load the token and certificate that the configuration names. Raises ConfigError."""
        if section.engine == "none":
            if section.token_file or section.tls_cert or section.tls_key:
                raise ConfigError("--engine none serves only its group: use --group-token, without --token-file or TLS")
            return cls()
        return cls(
            advertise=section.advertise,
            token=read_token(section.token_file),
            tls=server_tls(section.tls_cert, section.tls_key),
            not_ready_status=section.not_ready_status,
            control_from=tuple(map(ipaddress.ip_network, section.control_from)),
        )

    def url(self, host: str, port: int) -> str:
        """Return the URL to advertise for a gateway that listens on `host` and `port`."""
        address = self.advertise.rstrip("/") or format_address(host, port)
        if "://" in address:
            return address
        if ":" not in address.rpartition("]")[2]:
            address += f":{port}"
        return f"{'https' if self.tls else 'http'}://{address}"

    def middleware(self) -> Middleware:
        """Return a middleware that checks the token and gives refusals the status that a router needs."""

        @web.middleware
        async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
            is_probe = request.path == "/health" and request.method in {"GET", "HEAD"}
            if self.token and not is_probe and not has_token(request, self.token):
                refusal = UnauthorizedError("send the gateway's token as 'Authorization: Bearer TOKEN'")
                return web.json_response(refusal.body, status=401, headers={"WWW-Authenticate": "Bearer"})
            try:
                return await handler(request)
            except GatewayError as error:
                status, headers = error.status, error.headers
                if isinstance(error, WeightVersionNotReadyError | UpdatePendingError):
                    status = 503 if status == 503 or attempts(request) > 1 else self.not_ready_status
                    headers[STATUS_HEADER] = str(error.status)
                if (
                    status == 503
                    and ADAPTER_STREAM in request
                    and not headers.keys() & {RAN_HEADER, WRONG_FORMAT_HEADER}
                ):
                    status, headers[UNREADY_HEADER] = 307, request[ADAPTER_STREAM]
                if status == error.status and not isinstance(error, UpdatePendingError):
                    raise
                return web.json_response(error.body, status=status, headers=headers)

        return guard


def is_preflight(request: web.Request) -> bool:
    """Return whether a request may be a browser's CORS preflight, which has no credentials and runs no model."""
    return request.method == "OPTIONS" and not request.body_exists


def attempts(request: web.Request) -> int:
    """Return how many times a router tries this request; 1 without a router."""
    text = request.headers.get(ATTEMPTS_HEADER, "")
    return max(int(text), 1) if text.isdecimal() and len(text) < 4 else 1


def has_token(request: web.Request, token: str) -> bool:
    """Return whether a request has `token` as its bearer token or in X-Api-Key.

    Anthropic clients send X-Api-Key. That header also leaves Authorization free for an engine's own key.
    """
    scheme, _, bearer = request.headers.get("Authorization", "").partition(" ")
    given = (bearer.strip() if scheme.lower() == "bearer" else "", request.headers.get("X-Api-Key", ""))
    return any(hmac.compare_digest(each.encode(errors="replace"), token.encode()) for each in given)


def read_token(file: str) -> str:
    """Read the token from a file or the environment; "" if neither is set. Raises ConfigError."""
    try:
        text = Path(file).expanduser().read_text("utf-8-sig", "replace") if file else os.environ.get(TOKEN_VARIABLE)
    except OSError as error:
        raise ConfigError(f"{file}: cannot read the gateway's token: {reason(error)}") from None
    if text is None:
        return ""
    token = text.strip()
    if len(token) < _MIN_TOKEN or not (token.isascii() and token.isprintable()):
        raise ConfigError(
            f"{file or TOKEN_VARIABLE}: the token must be one line of at least {_MIN_TOKEN} ASCII characters",
            remedy="make one with 'openssl rand -hex 32'",
        )
    return token


def server_tls(certificate: str, key: str) -> ssl.SSLContext | None:
    """Load a PEM certificate chain and its key, which may be in the same file. Raises ConfigError."""
    if not certificate:
        if key:
            raise ConfigError("a TLS key needs its certificate: give --tls-cert")
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(Path(certificate).expanduser(), Path(key or certificate).expanduser(), password="")
    except OSError as error:
        raise ConfigError(
            f"cannot load the TLS certificate {certificate} with the key in {key or certificate}: {error.strerror}",
            remedy="give PEM files that belong together, with an unencrypted key",
        ) from None
    return context
