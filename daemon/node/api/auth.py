"""Authorize API calls by bearer token or by Unix user.

Reading (with leases), publishing and administration are separate permissions. On the Unix socket, root and the
daemon's user have all three, and other users have those in the configuration.
"""

from __future__ import annotations

import asyncio
import hmac
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextvars import ContextVar
from enum import Flag
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from ...ipc.errors import ForbiddenError, UnauthorizedError
from ...runtime.peer_credentials import describe_process, peer_credentials
from .problems import problem_response

Guard = Callable[[web.Request, Handler], Awaitable[web.StreamResponse]]


class Right(Flag):
    """What a caller may do."""

    NONE = 0
    READ = 1
    PUBLISH = 2
    ADMIN = 4
    PUBLISHER = READ | PUBLISH
    ALL = READ | PUBLISH | ADMIN

    @classmethod
    def of(cls, names: Iterable[str]) -> Right:
        """Return the rights with these lower-case names."""
        rights = cls.NONE
        for name in names:
            rights |= cls[name.upper()]
        return rights


_process: Final[ContextVar[int]] = ContextVar("process", default=0)
_granted: Final[ContextVar[Right]] = ContextVar("granted")
"""The rights of the current request. It is a contextvar because aiohttp's request keys differ between versions."""


def check_right(request: web.Request, right: Right) -> None:
    """Raise ForbiddenError unless the caller has this right. A request that passed no guard has no rights."""
    granted: Right = _granted.get(Right.NONE)
    if right not in granted:
        name = str(right.name).lower()
        if isinstance(request.get_extra_info("sockname"), tuple):
            remedy = (
                f"send the token from the home's file '{'token-admin' if Right.ADMIN in right else 'token-publish'}'"
            )
        else:
            remedy = f"run as root or the daemon's user, or add {name!r} to local.socket_rights"
        raise ForbiddenError(f"{request.method} {request.path[:200]} requires the {name!r} permission", remedy=remedy)


def token_guard(tokens: Mapping[str, Right], open_path: str) -> Guard:
    """Return a middleware that grants a bearer token's rights. Only `open_path` can be read without a token.

    Tokens are compared in constant time.
    """
    expected = [(f"Bearer {token}".encode(), right) for token, right in tokens.items()]

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        given = request.headers.get("Authorization", "").encode("utf-8", "surrogateescape")
        granted = Right.NONE
        for header, right in expected:
            if hmac.compare_digest(given, header):
                granted |= right
        if request.path == open_path:
            granted |= Right.READ
        if granted is Right.NONE:
            problem = UnauthorizedError(
                "the request has no token, or a wrong one",
                remedy="send the header 'Authorization: Bearer …' with the token from the home's file 'token', or from "
                "'token-publish' or 'token-admin' for more permissions",
            )
            return problem_response(problem, {"WWW-Authenticate": "Bearer"})
        _granted.set(granted)
        return await handler(request)

    return guard


def user_guard(others: Right) -> Guard:
    """A middleware for the unix socket: all rights for this process's user and for root, `others` for the rest."""

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = request.get_extra_info("socket")
        _process.set(0 if connection is None else peer_credentials(connection)[0])
        _granted.set(Right.ALL if _user(request) in (0, os.geteuid()) else others)
        return await handler(request)

    return guard


async def describe_caller() -> str:
    """Name the local process whose request is being handled. Return "" if it is unknown, as it is over TCP."""
    if not (process := _process.get()):
        return ""
    try:  # reading its command line waits while the process changes its memory map
        return await asyncio.wait_for(asyncio.to_thread(describe_process, process), 1)
    except TimeoutError:
        return f"process {process}"


def _user(request: web.Request) -> int:
    """Return the user ID of the connected process, or -1 if the connection has closed."""
    connection = request.get_extra_info("socket")
    if connection is None:
        return -1
    return peer_credentials(connection)[1]
