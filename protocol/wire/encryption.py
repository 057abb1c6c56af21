"""Encrypt chunks and metadata blobs once, on the publisher. Relays and mirrors forward them unchanged.

The cipher is AES-256-GCM with a random key per publish, the chunk index as nonce, and the chunk's position as
associated data. A chunk's name is the BLAKE3 of its ciphertext, so anyone can verify it and only members can
read it.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

import numpy as np
import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ..errors import SealError
from ..ids import MAX_CHUNK_BYTES, digest, short
from .manifest import BlobRef, Opening, Transition
from .serialization import pack

TAG_BYTES: Final = 16
MAX_BLOB_BYTES: Final = 256 * 1024 * 1024
"""Longest layout, digest table or index: enough for 30 TB of weights."""

INDEX_ENTRY: Final = struct.Struct("<32sI")
"""One chunk in an index page or blob: its name, then its encrypted size in bytes, little-endian."""

_BLOB_PIECE: Final = 4 * 1024 * 1024
_MAX_WINDOW: Final = 8 * 1024 * 1024

_SKIPPABLE_MAGIC: Final = 0x184D2A50  # RFC 8878, section 3.1.2
_SKIPPABLE_HEADER: Final = struct.Struct("<II")
_TRAILER_MAGIC: Final = b"PSTRAIL1"
_TRAILER_END: Final = struct.Struct("<I8s")


class ChunkSealer:
    """Encrypts and decrypts the chunks of one part of a patch.

    Thread-safe. The caller must never encrypt two chunks under one index.
    """

    def __init__(self, of: Opening | Transition, part: int) -> None:
        self._aead = AESGCM(of.parts[part].key)
        self._context = pack((of.stream, of.epoch, of.version, of.source, of.attempt))

    def _aad(self, ordinal: int) -> bytes:
        return b"patchswarm chunk 1\0" + self._context + ordinal.to_bytes(4, "big")

    def seal(self, ordinal: int, contents: bytes | memoryview) -> memoryview:
        """Encrypt a chunk's contents. The result is 16 bytes longer."""
        sealed = unfilled(len(contents) + TAG_BYTES)
        self._aead.encrypt_into(ordinal.to_bytes(12, "big"), contents, self._aad(ordinal), sealed)
        return sealed

    def open(self, ordinal: int, sealed: bytes | memoryview) -> memoryview:
        """Decrypt a chunk. Raises SealError if it does not belong under this ordinal."""
        if not TAG_BYTES <= len(sealed) <= MAX_CHUNK_BYTES:
            raise SealError(f"chunk {ordinal} has {len(sealed)} bytes, outside {TAG_BYTES} to {MAX_CHUNK_BYTES}")
        contents = unfilled(len(sealed) - TAG_BYTES)
        try:
            self._aead.decrypt_into(ordinal.to_bytes(12, "big"), sealed, self._aad(ordinal), contents)
        except InvalidTag:
            raise SealError(f"chunk {ordinal} cannot be decrypted with its patch's key") from None
        return contents


def unfilled(size: int) -> memoryview:
    """Return an uninitialized buffer. Zeroing it would add a tenth to the time of encrypting into it."""
    return np.empty(size, np.uint8).data


def seal_blob(data: bytes, key: bytes, trailer: bytes = b"") -> tuple[BlobRef, list[bytes]]:
    """Encrypt `data` under a fresh 32-byte `key`, and return its reference and its chunks.

    A `trailer` follows the data as a skippable zstd frame, so that earlier releases relay it without reading it. The
    reference's root does not cover it, but the names of the chunks do.
    """
    if (size := max(len(data), len(trailer))) > MAX_BLOB_BYTES:
        raise SealError(f"metadata blob of {size} bytes is over the limit of {MAX_BLOB_BYTES}")
    root = digest(data)
    packed = zstandard.ZstdCompressor(level=3).compress(data)
    if trailer:
        packed += _trailer_header(len(trailer)) + trailer + _TRAILER_END.pack(len(trailer), _TRAILER_MAGIC)
    aead = AESGCM(key)
    pieces = [
        aead.encrypt((at // _BLOB_PIECE).to_bytes(12, "big"), packed[at : at + _BLOB_PIECE], _blob_aad(root))
        for at in range(0, len(packed), _BLOB_PIECE)
    ]
    names = tuple((digest(piece), len(piece)) for piece in pieces)
    return BlobRef(root=root, size=len(data), key=key, chunks=names), pieces


def open_blob(ref: BlobRef, pieces: Sequence[bytes | memoryview]) -> bytes:
    """Return the blob that `ref` names, from its encrypted chunks in order. Raises SealError on a mismatch."""
    if ref.size > MAX_BLOB_BYTES:
        raise SealError(f"metadata blob of {ref.size} bytes is over the limit of {MAX_BLOB_BYTES}")
    packed = _decrypt_blob(ref, pieces)
    try:
        with zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW).stream_reader(packed) as reader:
            data = reader.read(ref.size + 1)  # bounded, whatever size the zstd frame declares
    except zstandard.ZstdError:
        raise SealError(f"metadata blob {short(ref.root)} cannot be decompressed") from None
    if len(data) != ref.size or digest(data) != ref.root:
        raise SealError(f"metadata blob {short(ref.root)} does not match its signed size or hash")
    return data


def open_trailer(ref: BlobRef, pieces: Sequence[bytes | memoryview]) -> bytes:
    """Return a blob's trailer, which is empty if it has none. Raises SealError."""
    if [digest(piece) for piece in pieces] != [name for name, _ in ref.chunks]:
        raise SealError(f"metadata blob {short(ref.root)} has chunks that do not match its signed reference")
    packed = _decrypt_blob(ref, pieces)
    end = len(packed) - _TRAILER_END.size
    if end < 0 or not packed.endswith(_TRAILER_MAGIC):
        return b""
    size, _ = _TRAILER_END.unpack_from(packed, end)
    if size > min(end, MAX_BLOB_BYTES) or not packed.endswith(_trailer_header(size), 0, end - size):
        raise SealError(f"metadata blob {short(ref.root)} has a malformed trailer")
    return packed[end - size : end]


def _trailer_header(size: int) -> bytes:
    return _SKIPPABLE_HEADER.pack(_SKIPPABLE_MAGIC, size + _TRAILER_END.size)


def _decrypt_blob(ref: BlobRef, pieces: Sequence[bytes | memoryview]) -> bytes:
    aead = AESGCM(ref.key)
    try:
        return b"".join(
            aead.decrypt(number.to_bytes(12, "big"), piece, _blob_aad(ref.root)) for number, piece in enumerate(pieces)
        )
    except InvalidTag:
        raise SealError(f"metadata blob {short(ref.root)} cannot be decrypted") from None


def _blob_aad(root: bytes) -> bytes:
    return b"patchswarm blob 1\0" + root


def index_entries(data: bytes) -> list[tuple[bytes, int]]:
    """Return the (name, encrypted size) entries of an index page or blob. Raises SealError if it is malformed."""
    if len(data) % INDEX_ENTRY.size:
        raise SealError(f"index of {len(data)} bytes is not a whole number of {INDEX_ENTRY.size}-byte entries")
    entries = list(INDEX_ENTRY.iter_unpack(data))
    for name, size in entries:
        if not TAG_BYTES <= size <= MAX_CHUNK_BYTES:
            raise SealError(f"index gives chunk {short(name)} {size} bytes, outside {TAG_BYTES} to {MAX_CHUNK_BYTES}")
    return entries
