"""Identify a router to gateways: its stream, cluster and node, and its signature on each control call."""

from __future__ import annotations

import asyncio
import secrets
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...protocol.errors import SignatureError
from ...protocol.wire.control import ControlCall, PauseState, encode_call, encode_pause, verify_pause
from ..client.aio_client import AsyncClient
from ..gateway.access import CALL_HEADER, CLUSTER_HEADER, NODE_HEADER, STREAM_HEADER
from ..gateway.control.control_right import keys_of
from ..gateway.control.pause_state import PAUSE_HEADER
from ..ipc.errors import LocalError

_ASK_S: Final = 2.0


class Caller:
    """A router's identity. The daemon supplies `cluster` and `signed_key`, unless it is of an earlier release."""

    def __init__(self, stream: str, node: str = "") -> None:
        self.stream = stream
        self.node = node
        self.cluster = ""
        self.signed_key = b""
        self.daemon: AsyncClient | None = None
        self.pause = ""
        """The record of the trainer's last pause or resume."""
        self._key = Ed25519PrivateKey.generate()

    @property
    def public_key(self) -> str:
        """The key for the daemon to sign, in hexadecimal."""
        return self._key.public_key().public_bytes_raw().hex()

    @property
    def headers(self) -> dict[str, str]:
        """The headers of every request."""
        named = {
            STREAM_HEADER: self.stream,
            CLUSTER_HEADER: self.cluster,
            NODE_HEADER: self.node,
            PAUSE_HEADER: self.pause,
        }
        return {name: value for name, value in named.items() if value}

    def sign(self, host: str, request: bytes) -> dict[str, str]:
        """Return a signature header for the request with this digest.

        Only the node `host` accepts it, and only once.
        """
        if not (self.signed_key and host):
            return {}
        call = ControlCall(self.signed_key, bytes.fromhex(host), request, secrets.token_bytes(16))
        return {CALL_HEADER: encode_call(call, self._key)}

    def sign_pause(self, state: PauseState) -> str:
        """Return the signed record of a pause state."""
        return encode_pause(state, self._key)

    async def verify_pause(self, record: str) -> PauseState:
        """Return the state in a record if its router may control this stream. Raises ProtocolError."""
        if self.daemon is None:
            raise SignatureError("the router has no daemon with which to verify the pause record")
        try:
            async with asyncio.timeout(_ASK_S):
                known = await self.daemon._controllers()  # noqa: SLF001
        except (LocalError, TimeoutError) as error:
            raise SignatureError(f"the daemon did not list the nodes that may control generation: {error}") from None
        return verify_pause(record, keys_of(each for each in known.controllers if each.controls({self.stream})))
