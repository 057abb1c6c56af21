"""Tell gateways who calls: the router's stream, cluster and node, and its signature on each control call."""

from __future__ import annotations

import secrets

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...protocol.wire.control import ControlCall, encode_call
from ..gateway.access import CALL_HEADER, CLUSTER_HEADER, NODE_HEADER, STREAM_HEADER


class Caller:
    """A router's identity. The daemon supplies `cluster` and `signed_key`, unless it is of an earlier release."""

    def __init__(self, stream: str, node: str = "") -> None:
        self.stream = stream
        self.node = node
        self.cluster = ""
        self.signed_key = b""
        self._key = Ed25519PrivateKey.generate()

    @property
    def public_key(self) -> str:
        """The key for the daemon to sign, in hexadecimal."""
        return self._key.public_key().public_bytes_raw().hex()

    @property
    def headers(self) -> dict[str, str]:
        """The headers of every request."""
        named = {STREAM_HEADER: self.stream, CLUSTER_HEADER: self.cluster, NODE_HEADER: self.node}
        return {name: value for name, value in named.items() if value}

    def sign(self, host: str, request: bytes) -> dict[str, str]:
        """Return the header with which only the node `host` accepts the request with this digest, and only once."""
        if not (self.signed_key and host):
            return {}
        call = ControlCall(self.signed_key, bytes.fromhex(host), request, secrets.token_bytes(16))
        return {CALL_HEADER: encode_call(call, self._key)}
