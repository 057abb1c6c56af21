"""Decide whether a caller may control generation: pause, resume, abort, flush, update or verify.

Every member knows the gateways' addresses, and sees the token and the engine key that routers pass on. So none of these
authorizes a control call. A call is authorized in either of two ways:

- A router on a node with the right has signed it for this host.
- It is unsigned, and comes from this host, from an address of a node with the right, or from `--control-from`.

Tunnels end on this host too. The daemon therefore leads those of nodes without the right to a second port, the
*guest port*, on which no unsigned call is accepted.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import Final

import structlog
from aiohttp import web

from ....protocol.errors import ProtocolError
from ....protocol.wire.control import PauseState, request_digest, verify_call, verify_pause
from ...client.aio_client import AsyncClient
from ...config.units import parse_address
from ...ipc.errors import LocalError, UnknownRouteError
from ...ipc.fleet import Controller, Controllers
from ..access import CALL_HEADER, GUEST, NODE_HEADER, Access
from ..errors import ControlForbiddenError

_log: Final = structlog.get_logger(__name__)

_REFRESH_S: Final = 10.0
_RETRY_S: Final = 1.0
_ASK_S: Final = 2.0
_REMEMBERED_CALLS: Final = 16384
_FORWARDED: Final = ("Forwarded", "X-Forwarded-For", "X-Real-Ip")

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


class ControlRight:
    """Checks callers against the daemon's list. While the daemon is down, its last list applies. `run` is its task."""

    def __init__(self, client: AsyncClient, streams: AbstractSet[str], access: Access, guest_port: int) -> None:
        self._client = client
        self._streams = streams  # the caller keeps it current
        self._access = access
        self._guest_port = guest_port
        self._known: Controllers | None = None
        self._resolved: dict[str, set[Address]] = {}
        self._is_daemon_old = False
        self._used: dict[bytes, None] = {}

    async def cluster(self) -> str:
        """Return the cluster's ID, or "" if the daemon does not tell it."""
        if self._known is None and not self._is_daemon_old:
            await self.refresh()
        return self._known.cluster if self._known else ""

    async def run(self) -> None:
        """Keep the list current until cancelled."""
        while True:
            await self.refresh()
            await self._resolve()
            await asyncio.sleep(_REFRESH_S if self._known else _RETRY_S)

    async def refresh(self) -> None:
        """Ask the daemon now."""
        try:
            async with asyncio.timeout(_ASK_S):
                self._known = await self._client._controllers()  # noqa: SLF001
        except UnknownRouteError:
            if not self._is_daemon_old:
                _log.warning("any member can pause and abort this engine until this host's daemon is upgraded")
            self._is_daemon_old = True
        except (LocalError, TimeoutError) as error:
            _log.debug("cannot refresh the list of nodes that may control generation", reason=str(error))
        else:
            self._is_daemon_old = False

    @property
    def _entitled(self) -> dict[str, Controller]:
        """The nodes that may control generation.

        Not cached, because a stream may gain its main stream's name at any time.
        """
        streams = set(self._streams)
        return {each.node: each for each in self._known.controllers if each.controls(streams)} if self._known else {}

    async def check(self, request: web.Request) -> None:
        """Raise ControlForbiddenError unless the caller may control generation."""
        refuse_routers_guest(request)
        await self.refresh()
        node = request.headers.get(NODE_HEADER, "")
        node = node if re.fullmatch(r"[0-9a-f]{64}", node) else ""
        is_entitled, remedy = node in self._entitled, f"run 'patchswarm control grant {node or 'NODE'}' on the head"
        what = f"{request.path[:200]} needs the right to control generation"
        if CALL_HEADER in request.headers and self._known and not self._is_daemon_old:
            try:
                await self._check_signed(request, self._known.node)
            except ProtocolError as error:
                raise ControlForbiddenError(
                    f"{what}, and the router's signature is refused: {error}",
                    remedy="check that the router's daemon runs, and send the call again" if is_entitled else remedy,
                ) from None
            return
        if not self.trusts(request):
            await self._resolve()
        if self.trusts(request):
            return
        if self._is_guest(request) or not request.remote:
            raise ControlForbiddenError(f"{what}, which this router's node does not have", remedy=remedy)
        peer = _address(request.remote)
        if self._is_forwarded(request):  # with --control-from, the proxy's address would admit all of its clients
            raise ControlForbiddenError(
                f"{what}, which cannot be verified for a call through a reverse proxy",
                remedy="call the gateway from its own machine, or pause, abort and update with 'patchswarm route'",
            )
        allow = f"start the gateway with --control-from {peer}"
        raise ControlForbiddenError(
            f"{what}, and the address {peer} is not known to have that right",
            remedy=allow if is_entitled else f"{remedy} if that node advertises {peer}, or {allow}",
        )

    async def check_pause(self, record: str) -> PauseState:
        """Return the state in a pause record that an authorized router signed for this gateway.

        Raises ProtocolError.
        """
        if self._known is None and not self._is_daemon_old:
            await self.refresh()
        if verify_pause(record, keys_of(self._entitled.values())).stream not in self._streams:
            raise ProtocolError("the pause record is for another stream")
        await self.refresh()  # only now, so that a forgery costs the daemon nothing
        return verify_pause(record, keys_of(self._entitled.values()))

    def trusts(self, request: web.Request) -> bool:
        """Return whether an unsigned request comes from an authorized address, according to the daemon's last list."""
        if self._is_guest(request) or not request.remote:
            return False
        if self._is_daemon_old:
            return True  # it can neither name the head nor keep tunnels apart
        peer = _address(request.remote)
        if any(peer in network for network in self._access.control_from):
            return True
        if peer.is_loopback or peer == _address(request.get_extra_info("sockname", ("::",))[0]):
            return not self._is_forwarded(request)  # a reverse proxy on this host makes every caller look local
        return any(peer in self._resolved.get(host, ()) for host in self._hosts())

    def _is_forwarded(self, request: web.Request) -> bool:
        return self._access.is_proxied or any(name in request.headers for name in _FORWARDED)

    def _is_guest(self, request: web.Request) -> bool:
        """Return whether a request came through the guest port, or names GUEST or a node without the right.

        The node that a router names is unauthenticated, so it can only deny the right.
        """
        node = request.headers.get(NODE_HEADER)
        is_unentitled = node == GUEST or bool(node and self._known and node not in self._entitled)
        return is_unentitled or request.get_extra_info("sockname", ("", self._guest_port))[1] == self._guest_port

    async def _check_signed(self, request: web.Request, host: str) -> None:
        nodes = keys_of(self._entitled.values())
        call = verify_call(request.headers[CALL_HEADER], bytes.fromhex(host), nodes)
        if call.request != request_digest(request.method, request.raw_path, await request.read()):
            raise ProtocolError("it was signed for another request")
        if call.nonce in self._used:
            raise ProtocolError("it was used before")
        self._used[call.nonce] = None
        if len(self._used) > _REMEMBERED_CALLS:
            del self._used[next(iter(self._used))]

    def _hosts(self) -> set[str]:
        hosts = set()
        for address in (address for each in self._entitled.values() for address in each.addresses):
            with contextlib.suppress(ValueError):
                hosts.add(parse_address(address)[0])
        return hosts

    async def _resolve(self) -> None:
        """Resolve the trusted hosts' names. A name that does not resolve keeps its last addresses."""

        async def look_up(host: str) -> tuple[str, set[Address]]:
            with contextlib.suppress(ValueError):
                return host, {_address(host)}
            with contextlib.suppress(OSError, UnicodeError):
                async with asyncio.timeout(_ASK_S):
                    found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
                return host, {_address(str(each[4][0])) for each in found}
            return host, self._resolved.get(host, set())

        self._resolved = dict(await asyncio.gather(*map(look_up, self._hosts())))


def keys_of(controllers: Iterable[Controller]) -> dict[bytes, tuple[bytes, int]]:
    """Return each node's key and latest serial, by its ID."""
    return {bytes.fromhex(each.node): (each.key, each.serial) for each in controllers}


def refuse_routers_guest(request: web.Request) -> None:
    """Raise ControlForbiddenError for a control call from a client outside its router's --control-from."""
    if request.headers.get(NODE_HEADER) == GUEST:
        raise ControlForbiddenError(
            f"this router takes {request.path[:200]} only from certain addresses",
            remedy="add the caller's with 'patchswarm route --control-from NETWORK'",
        )


def _address(text: str) -> Address:
    address = ipaddress.ip_address(text.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address
