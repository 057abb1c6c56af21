"""Define the signed objects with which a router proves who makes a control call. None is gossiped.

A router's daemon signs the router's key, and the router signs each call for one host. So a host that receives a call
gets nothing that another host would accept. Only the pause state is meant to be passed on.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from typing import ClassVar, Final, Literal

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..errors import MessageError, SignatureError
from ..ids import Attempt, Counter, Digest, Key, digest
from .manifest import SERIAL_BITS
from .serialization import pack
from .signatures import peek, sign, verify

MAX_AGE_S: Final = 600
"""How much older than its node's latest record a router's key or call may be. Only that node's clock is involved."""

PauseMode = Literal["", "abort", "retract", "in_place", "wait"]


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


class PauseState(msgspec.Struct, frozen=True, array_like=True):
    """Says whether a trainer has paused a stream's fleet. Signed like a ControlCall; `router` may be empty."""

    domain: ClassVar[bytes] = b"patchswarm pause state 1\0"
    router: bytes
    stream: str
    mode: PauseMode
    """What happens to running requests, or "" after a resume."""
    serial: Counter
    """Rises with each pause and resume: the Unix time in milliseconds, or one more than the last."""
    renewed_ms: Counter
    """The Unix time of the trainer's last call."""
    floor: tuple[Counter, Counter] | None
    """The epoch and version of the trainer's last update."""

    @property
    def order(self) -> tuple[int, int]:
        """A sort key that is greater for a newer state."""
        return self.serial, self.renewed_ms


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
    call = verify(data, ControlCall, _router_key(peek(data, ControlCall).router, nodes))
    if call.host != host:
        raise SignatureError("it was signed for another host")
    return call


def encode_pause(state: PauseState, key: Ed25519PrivateKey) -> str:
    """Sign a state, and return it in characters that HAProxy's runtime API accepts."""
    return base64.urlsafe_b64encode(sign(state, key)).decode().rstrip("=")


def peek_pause(text: str) -> PauseState:
    """Return the state in a header, without checking who signed it. Raises MessageError."""
    return peek(_pause_bytes(text), PauseState)


def verify_pause(text: str, nodes: Mapping[bytes, tuple[bytes, int]]) -> PauseState:
    """Return the state in a header if a router on one of `nodes` has recently signed it. Raises as `verify_call`."""
    return verify(_pause_bytes(text), PauseState, _router_key(peek_pause(text).router, nodes))


def _pause_bytes(text: str) -> bytes:
    if not re.fullmatch(r"[\w-]{1,1024}", text, re.ASCII) or len(text) % 4 == 1:
        raise MessageError("it is not a pause state in base64")
    return base64.urlsafe_b64decode(text + "==")


def _router_key(signed: bytes, nodes: Mapping[bytes, tuple[bytes, int]]) -> bytes:
    node = peek(signed, RouterKey).node
    if node not in nodes:
        raise SignatureError(f"node {node.hex()} does not have the right to control generation")
    node_key, serial = nodes[node]
    router = verify(signed, RouterKey, node_key)
    if (serial - router.serial) >> SERIAL_BITS > MAX_AGE_S:
        raise SignatureError("it has expired")
    return router.key
