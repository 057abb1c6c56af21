"""Serve the HTTP API on a Unix socket, and optionally on loopback TCP with bearer tokens."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import stat
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import structlog
from aiohttp import web

from ...errors import ConfigError, InUseError, reason
from ...runtime.socket_path import MAX_PATH_BYTES, SocketPath, connect_unix
from ...runtime.threads import finish
from .auth import Right, token_guard, user_guard
from .backend import LocalService
from .openapi import OpenApiEndpoint
from .router import Endpoint, make_app
from .routes.admin import AdminEndpoints
from .routes.deltas import DeltaEndpoint
from .routes.events import EventEndpoints
from .routes.files import FileEndpoints
from .routes.fleet import FleetEndpoints
from .routes.health import NodeEndpoints
from .routes.history import HistoryEndpoints
from .routes.lifecycle import LifecycleEndpoints
from .routes.publish import PublishEndpoint
from .routes.streams import StreamEndpoints
from .sendfile import FileSender
from .status_page import PATH as PAGE
from .status_page import PageEndpoint

_log: Final = structlog.get_logger(__name__)

_BACKLOG: Final = 128
SOCKET_CHECK_S: Final = 2.0

_SHUTDOWN_S: Final = 0.5
"""How long a stopping server waits for responses, and then again for connections, before it aborts them."""
_MIN_TOKEN: Final = 16


def listen_unix(path: Path, mode: int) -> socket.socket:
    """A listening socket at `path` with permissions `mode`.

    A socket file that nobody answers on is replaced. Raises InUseError if a process listens there or the path is no
    socket, and ConfigError when no socket can be made there.
    """
    _clear(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        with contextlib.closing(SocketPath(path)) as address:
            if len(os.fsencode(address)) > MAX_PATH_BYTES:
                listener.close()
                raise ConfigError(f"{path}: a socket's address has at most {MAX_PATH_BYTES} bytes; shorten its name")
            listener.bind(os.fspath(address))
        path.chmod(mode)  # before listen(): until then nobody can connect
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        raise ConfigError(f"{path}: cannot listen here: {reason(error)}") from None
    return listener


@asynccontextmanager
async def serving_unix(
    path: Path, mode: int, serve: Callable[[socket.socket], AbstractAsyncContextManager[object]]
) -> AsyncIterator[None]:
    """Pass a listener at `path` to `serve`, and a new one whenever the file is deleted. Raises as `listen_unix`."""

    async def listen() -> None:
        listener = listen_unix(path, mode)
        stack.push_async_callback(lambda: finish(asyncio.to_thread(remove_unix, path, listener)))
        await stack.enter_async_context(serve(listener))

    async def restore() -> None:
        while True:
            await asyncio.sleep(SOCKET_CHECK_S)
            if not await asyncio.to_thread(os.path.lexists, path):
                with contextlib.suppress(ConfigError, InUseError):  # its folder is gone too, for now
                    await listen()
                    _log.warning("the socket file was deleted and has been created again", path=str(path))

    async with AsyncExitStack() as stack:
        await listen()
        restoring = asyncio.create_task(restore())
        try:
            yield
        finally:
            restoring.cancel()
            await asyncio.wait([restoring])


def listen_tcp(host: str, port: int) -> socket.socket:
    """A listening TCP socket on a loopback address; port 0 takes any. Raises ConfigError or InUseError."""
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
    except ValueError:
        raise ConfigError(f"{host!r} is not a loopback IP address; use 127.0.0.1 or [::1]") from None
    if not address.is_loopback:
        raise ConfigError(
            f"{host} is not a loopback address; use 127.0.0.1 or [::1]: the local API is for this host only"
        )
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((str(address), port))
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        raise InUseError(f"{host}:{port}: cannot listen here: {error.strerror}; choose another port") from None
    return listener


def remove_unix(path: Path, listener: socket.socket) -> None:
    """Close the listener and remove its file."""
    listener.close()
    with contextlib.suppress(FileNotFoundError):
        path.unlink()


def _clear(path: Path) -> None:
    """Remove a stale socket file. Raises InUseError if a daemon listens there or the file is no socket."""
    try:
        found = path.lstat()
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"{path}: cannot be inspected: {reason(error)}") from None
    if not stat.S_ISSOCK(found.st_mode):
        raise InUseError(f"{path}: exists and is not a socket; move it away or choose another path")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        try:
            connect_unix(probe, path)
        except ConnectionRefusedError:
            path.unlink()
            return
        except FileNotFoundError:
            return
        except BlockingIOError:
            pass  # somebody listens, and is busy
        except OSError as error:
            raise InUseError(f"{path}: cannot tell whether a daemon answers here: {reason(error)}") from None
    raise InUseError(f"{path}: another daemon answers here; stop it first or choose another path")


@dataclass(frozen=True)
class LocalConfig:
    """Where the local API listens."""

    socket: Path
    mode: int = 0o660
    tcp: tuple[str, int] | None = None
    """Loopback address and port; needs `token`."""
    token: str = ""
    """Lets a caller read and lease over TCP."""
    publish_token: str = ""
    """The token that lets a caller read, lease and publish over TCP. Empty disables this token."""
    admin_token: str = ""
    """The token that grants every right over TCP. Empty disables this token."""
    others: Right = Right.PUBLISHER
    """Rights on the unix socket of other users than the daemon's own and root."""
    read_timeout_s: float = 60.0
    """A reader that accepts no data for this long is disconnected, which ends its hold on the slot."""


@dataclass(frozen=True)
class LocalApi:
    """A running local API."""

    socket: Path
    tcp: tuple[str, int] | None
    """The bound address and port, or None without a TCP listener."""


@asynccontextmanager
async def serve_local(
    service: LocalService, config: LocalConfig, check_disk: Callable[[], None] = lambda: None
) -> AsyncIterator[LocalApi]:
    """Answer for `service` as long as the context lasts.

    Raises InUseError when another daemon has the socket or port, ConfigError when it cannot be bound at all.
    """
    tokens = _tokens(config) if config.tcp is not None else {}
    async with AsyncExitStack() as stack:
        sender = FileSender(read_timeout_s=config.read_timeout_s)
        stack.callback(sender.close)
        stack.callback(service.close)
        table = endpoints(service, sender, check_disk)
        runner = await stack.enter_async_context(_running(make_app(table, [user_guard(config.others)])))
        await stack.enter_async_context(serving_unix(config.socket, config.mode, partial(_site, runner)))
        address: tuple[str, int] | None = None
        if config.tcp is not None:
            tcp = stack.enter_context(listen_tcp(*config.tcp))
            address = tcp.getsockname()[:2]
            guarded = make_app(table, [token_guard(tokens, PAGE)])
            runner = await stack.enter_async_context(_running(guarded))
            await stack.enter_async_context(_site(runner, tcp))
        yield LocalApi(config.socket, address)


def endpoints(
    service: LocalService, sender: FileSender, check_disk: Callable[[], None] = lambda: None
) -> tuple[Endpoint[Any, Any], ...]:
    """Every endpoint of the API. The OpenAPI document is read from this table."""
    table = (
        *StreamEndpoints(service).table(),
        *PublishEndpoint(service).table(),
        *FleetEndpoints(service).table(),
        *HistoryEndpoints(service).table(),
        *LifecycleEndpoints(service).table(),
        *FileEndpoints(service, sender).table(),
        *DeltaEndpoint(service, sender).table(),
        *NodeEndpoints(service, check_disk).table(),
        *AdminEndpoints(service).table(),
        *EventEndpoints(service).table(),
        *PageEndpoint().table(),
    )
    return (*table, *OpenApiEndpoint(table).table())


def _tokens(config: LocalConfig) -> dict[str, Right]:
    """Return each token's rights. Raises ConfigError if a token is too short or two are equal."""
    given = ((config.token, Right.READ), (config.publish_token, Right.PUBLISHER), (config.admin_token, Right.ALL))
    if not config.token or any(0 < len(token) < _MIN_TOKEN for token, _ in given):
        raise ConfigError(
            f"the local TCP socket needs a token of at least {_MIN_TOKEN} characters; write a longer one to its file"
        )
    tokens = {token: right for token, right in given if token}
    if len(tokens) < sum(bool(token) for token, _ in given):
        raise ConfigError("two of the local API's tokens are the same: write a different one to each file")
    return tokens


@asynccontextmanager
async def _running(app: web.Application) -> AsyncIterator[web.AppRunner]:
    """Return a runner for `app` that cancels a handler when its client disconnects."""
    runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=_SHUTDOWN_S)
    try:
        await runner.setup()
        yield runner
    finally:
        await runner.cleanup()


@asynccontextmanager
async def _site(runner: web.AppRunner, listener: socket.socket) -> AsyncIterator[None]:
    site = web.SockSite(runner, listener)
    try:
        await finish(site.start())  # a cancelled start would leave the closed listener registered with the loop
        yield
    finally:
        await site.stop()
