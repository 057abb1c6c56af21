"""Encrypt what a restored head needs to find and open a stream in the mirror.

A stream's prefix and key are random, and may be younger than a backup. So the mirror itself holds them, encrypted to
keys that are as old as the home: the head's node key and the CA's key. Writing takes only their public halves.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from ....protocol.errors import SealError
from ....protocol.ids import Digest, digest
from ....protocol.wire.manifest import MirrorRecord
from ....protocol.wire.messages import ObjectKind, SignedBytes
from ....protocol.wire.serialization import pack, unpack, unpack_as

MAX_RECOVERY_BYTES: Final = 16 * 1024 * 1024

_DOMAIN: Final = b"patchswarm mirror recovery 1\0"
_SUITE: Final = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
_PRIME: Final = 2**255 - 19
_Envelopes = Annotated[list[tuple[Digest, bytes]], msgspec.Meta(min_length=1, max_length=8)]


class Recovery(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a recovery object. Anyone can write one, so only its signed records are trusted."""

    writer: Digest
    """The head's node ID."""
    objects: tuple[tuple[ObjectKind, SignedBytes], ...]
    """The stream's records, the revocations, and the mirror record unless the stream is deleted."""
    earlier: MirrorRecord | None = None
    """The previous mirror record, while the index may still be encrypted under its key."""
    latest: bytes = b""
    """The signed header of the last manifest, whose chunks the mirror may lack."""


def recovery_folder(ca_key: bytes) -> str:
    """Return the folder of a cluster's recovery objects, given its CA's public key."""
    return f"recovery/{_label(ca_key)[:16].hex()}"


def recovery_path(ca_key: bytes, place: bytes) -> str:
    """Return the path of the recovery object for the stream at `place`."""
    return f"{recovery_folder(ca_key)}/{place.hex()}"


def seal_recovery(recovery: Recovery, place: bytes, readers: Iterable[bytes]) -> bytes:
    """Encrypt a recovery object to each of these raw Ed25519 public keys, with HPKE (RFC 9180)."""
    body = pack(recovery)
    return pack([(_label(key), encrypt(body, key, _DOMAIN + place)) for key in readers])


def open_recovery(sealed: bytes, place: bytes, keys: Iterable[Ed25519PrivateKey]) -> Recovery | None:
    """Decrypt a recovery object, or return None if it is for none of the `keys`. Raises ProtocolError for damage."""
    envelopes = dict(unpack(sealed, _Envelopes, limit=MAX_RECOVERY_BYTES))
    for key in keys:
        if (envelope := envelopes.get(_label(key.public_key().public_bytes_raw()))) is not None:
            return unpack_as(decrypt(envelope, key, _DOMAIN + place), Recovery, limit=MAX_RECOVERY_BYTES)
    return None


def encrypt(data: bytes, public_key: bytes, context: bytes) -> bytes:
    """Encrypt data to a raw Ed25519 public key."""
    return _SUITE.encrypt(data, exchange_public(public_key), context)


def decrypt(sealed: bytes, key: Ed25519PrivateKey, context: bytes) -> bytes:
    """Undo `encrypt`. Raises SealError."""
    try:
        return _SUITE.decrypt(sealed, exchange_private(key), context)
    except (InvalidTag, ValueError):
        raise SealError("the object cannot be decrypted") from None


def _label(public_key: bytes) -> bytes:
    return digest(_DOMAIN + public_key)


def exchange_public(public_key: bytes) -> X25519PublicKey:
    """Map an Ed25519 point to Curve25519: u = (1 + y) / (1 - y), by RFC 7748, section 4.1."""
    y = int.from_bytes(public_key, "little") % 2**255
    return X25519PublicKey.from_public_bytes(((1 + y) * pow(1 - y, -1, _PRIME) % _PRIME).to_bytes(32, "little"))


def exchange_private(key: Ed25519PrivateKey) -> X25519PrivateKey:
    """Return the same secret scalar as an X25519 key, by RFC 8032, section 5.1.5."""
    return X25519PrivateKey.from_private_bytes(hashlib.sha512(key.private_bytes_raw()).digest()[:32])
