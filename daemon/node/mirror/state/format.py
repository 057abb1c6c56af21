"""Name, sign and encrypt the objects that hold a head's state.

Each write makes a new object, named by the head's term and a serial. So neither a replaced head nor a delayed request
can overwrite a later state, even in a store without conditional writes. No private key is part of the state, because a
stolen backup would then follow every rotation.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from .....protocol.errors import SealError
from .....protocol.ids import digest
from .....protocol.wire.serialization import pack, unpack_as
from .....protocol.wire.signatures import SIGNATURE_BYTES
from ..recovery_format import decrypt, encrypt

MAX_STATE_BYTES: Final = 256 * 1024 * 1024

_DOMAIN: Final = b"patchswarm head state 1\0"
_NAME: Final = re.compile("([0-9a-f]{16})-([0-9a-f]{16})")

Stamp = tuple[int, int]
"""A term and a serial."""


class State(msgspec.Struct, frozen=True, array_like=True):
    """The state that a replacement head needs besides the backup and the streams' own objects."""

    invites: dict[str, bytes]
    """The contents of the invite files, by file name. `jobs` is keyed in the same way."""
    jobs: dict[str, bytes]
    settings: dict[str, bytes]
    revocations: tuple[bytes, ...]
    peers: tuple[str, ...]
    deletions: tuple[bytes, ...] = ()
    roster: bytes = b""


def folder_of(node: bytes, kind: str = "state") -> str:
    """Return the folder with a head's objects of one kind, given its node ID."""
    return f"{kind}/{digest(_DOMAIN + node)[:16].hex()}"


def path_of(node: bytes, stamp: Stamp) -> str:
    """Return the path of one state."""
    return f"{folder_of(node)}/{stamp[0]:016x}-{stamp[1]:016x}"


def stamps_of(names: Iterable[str]) -> list[Stamp]:
    """Return the stamps in a listing of the folder, oldest first."""
    return sorted((int(found[1], 16), int(found[2], 16)) for name in names if (found := _NAME.fullmatch(name)))


def seal(body: bytes, name: Stamp | str, key: Ed25519PrivateKey) -> bytes:
    """Sign a state with its stamp, or a pin's key with its prefix, and encrypt it. Both use the head's node key."""
    return encrypt(key.sign(_DOMAIN + pack(name) + digest(body)) + body, key.public_key().public_bytes_raw(), _DOMAIN)


def unseal(sealed: bytes, name: Stamp | str, key: Ed25519PrivateKey) -> bytes:
    """Decrypt an object that `seal` made with this key and name, and verify its signature. Raises SealError."""
    signed = decrypt(sealed, key, _DOMAIN)
    signature, body = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
    try:
        key.public_key().verify(signature, _DOMAIN + pack(name) + digest(body))
    except InvalidSignature:
        raise SealError("this head did not sign it") from None
    return body


def open_state(sealed: bytes, stamp: Stamp, key: Ed25519PrivateKey) -> State:
    """Return the state with this stamp. Raises ProtocolError."""
    return unpack_as(unseal(sealed, stamp, key), State, limit=MAX_STATE_BYTES)
