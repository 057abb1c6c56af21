"""Define the signed objects with which a router proves who makes a control call. Neither is gossiped or stored.

A router's daemon signs the router's key, and the router signs each call for one host. So a host that receives a call
gets nothing that another host would accept.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import ClassVar, Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..errors import MessageError, SignatureError
from ..ids import Attempt, Counter, Digest, Key, digest
from .manifest import SERIAL_BITS
from .serialization import pack
from .signatures import peek, sign, verify

MAX_AGE_S: Final = 600
"""How much older than its node's latest record a router's key or call may be. Only that node's clock is involved."""


class RouterKey(msgspec.Struct, frozen=True, array_like=True):
    """Says that `key` belongs to a router on `node`. Signed by that node, whose record then had this `serial`."""

    domain: ClassVar[bytes] = b"patchswarm router key 1\0"
    node: Digest
    key: Key
    serial: Counter


class ControlCall(msgspec.Struct, frozen=True, array_like=True):
    """One HTTP request to a gateway on `host`. Signed by the key in `router`, which is a signed RouterKey."""

    domain: ClassVar[bytes] = b"patchswarm control call 1\0"
    router: bytes
    host: Digest
    request: Digest
    nonce: Attempt


def request_digest(method: str, path: str, body: bytes) -> bytes:
    """Return the digest that names a request. `path` includes the query."""
    return digest(pack([method, path.encode(errors="replace"), body]))


def encode_call(call: ControlCall, key: Ed25519PrivateKey) -> str:
    """Sign a call, and return it as the value of an HTTP header."""
    return base64.b64encode(sign(call, key)).decode()


def verify_call(text: str, host: bytes, nodes: Mapping[bytes, tuple[bytes, int]]) -> ControlCall:
    """Return the call in a header if a router on one of `nodes` has recently signed it for `host`.

    `nodes` maps IDs to the node's key and the serial of its latest record. Raises SignatureError or MessageError.
    """
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError:
        raise MessageError("it is not base64") from None
    signed = peek(data, ControlCall).router
    node = peek(signed, RouterKey).node
    if node not in nodes:
        raise SignatureError(f"node {node.hex()} does not have the right")
    node_key, serial = nodes[node]
    router = verify(signed, RouterKey, node_key)
    call = verify(data, ControlCall, router.key)
    if call.host != host:
        raise SignatureError("it was signed for another host")
    if (serial - router.serial) >> SERIAL_BITS > MAX_AGE_S:
        raise SignatureError("it has expired")
    return call
