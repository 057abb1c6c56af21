"""Name and encrypt a stream's objects in an untrusted mirror.

Chunks are stored as they travel: encrypted and content-addressed. The signed records contain the chunk keys, so
they are stored in one index under a key that only members have. Everything read from a mirror is verified by
hash or signature.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

import msgspec
import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ..errors import SealError
from .manifest import MirrorRecord
from .messages import ObjectKind, SignedBytes
from .serialization import pack, unpack

MAX_LIST_BYTES: Final = 64 * 1024 * 1024
"""The largest index, compressed or not: a thousand versions whose metadata has a thousand chunks each."""

NONCE_BYTES: Final = 12

_HEAD: Final = struct.Struct("<8sBQQ12s")
EDITION_BYTES: Final = _HEAD.size - 4
"""Two indexes whose first EDITION_BYTES bytes are equal differ only in their heartbeat.

The rest of the nonce counts heartbeats.
"""
_MAGIC: Final = b"PSMIRROR"
_FORMAT: Final = 1
_DOMAIN: Final = b"patchswarm mirror list 1\0"
_MAX_WINDOW: Final = 8 * 1024 * 1024


class LaterKeyError(SealError):
    """The index is encrypted under a newer mirror record than this node knows."""


class Listed(msgspec.Struct, frozen=True, array_like=True):
    """One signed object in the index."""

    kind: ObjectKind
    data: SignedBytes


def seal_list(objects: Iterable[tuple[ObjectKind, bytes]], record: MirrorRecord, nonce: bytes) -> bytes:
    """Return the encrypted index of these signed objects. `nonce` is 12 bytes, never used again.

    Raises SealError if there are too many.
    """
    body = pack([Listed(kind, data) for kind, data in objects])
    if len(body) > MAX_LIST_BYTES:
        raise SealError(
            f"the signed metadata of {record.stream} has {len(body)} bytes, over a mirror's limit of {MAX_LIST_BYTES}"
        )
    head = _HEAD.pack(_MAGIC, _FORMAT, record.epoch, record.serial, nonce)
    packed = zstandard.ZstdCompressor(level=3).compress(body)
    return head + AESGCM(record.key).encrypt(nonce, packed, _DOMAIN + record.place + head)


def open_list(sealed: bytes, record: MirrorRecord) -> list[tuple[ObjectKind, bytes]]:
    """Return the signed objects in a mirror's index, unverified.

    Raises SealError if it is no index, is damaged, or is encrypted under another record; LaterKeyError if that record
    is newer; MessageError if its contents are malformed.
    """
    if len(sealed) < _HEAD.size or not sealed.startswith(_MAGIC):
        raise SealError(f"the mirror's index of {record.stream} is not a patchswarm index file")
    _, version, epoch, serial, nonce = _HEAD.unpack_from(sealed)
    if version != _FORMAT:
        raise SealError(
            f"the mirror's index of {record.stream} has format {version}, not {_FORMAT}: upgrade patchswarm"
        )
    if (epoch, serial) != (record.epoch, record.serial):
        what = f"the mirror's index of {record.stream} is encrypted under"
        if (epoch, serial) > (record.epoch, record.serial):
            raise LaterKeyError(f"{what} a newer key: this node must connect to a peer to get that key")
        raise SealError(f"{what} an older key: its publisher will renew it")
    head, body = sealed[: _HEAD.size], sealed[_HEAD.size :]
    try:
        packed = AESGCM(record.key).decrypt(nonce, body, _DOMAIN + record.place + head)
        with zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW).stream_reader(packed) as reader:
            data = reader.read(MAX_LIST_BYTES + 1)
    except (InvalidTag, zstandard.ZstdError):
        raise SealError(
            f"the mirror's index of {record.stream} cannot be decrypted: it is damaged or of another stream or cluster"
        ) from None
    listed: list[Listed] = unpack(data, list[Listed], limit=MAX_LIST_BYTES)
    return [(each.kind, each.data) for each in listed]


def list_path(record: MirrorRecord) -> str:
    """Return the path of the index, below the mirror's URL."""
    return f"{record.place.hex()}/objects"


def heartbeat_path(record: MirrorRecord) -> str:
    """Return the path of the publisher's last heartbeat, which is sealed as an index of one record."""
    return f"{record.place.hex()}/heartbeat"


def chunks_path(record: MirrorRecord) -> str:
    """Return the folder of the chunks."""
    return f"{record.place.hex()}/chunks"


def chunk_path(record: MirrorRecord, name: bytes) -> str:
    """Return the path of a chunk."""
    text = name.hex()
    return f"{chunks_path(record)}/{text[:2]}/{text}"
