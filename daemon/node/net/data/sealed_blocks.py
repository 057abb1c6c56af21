"""Encrypt blocks for data connections, and track the keys of the requests that await one.

A block request may carry a random key, which TLS keeps secret. The answer may then be one frame on a data connection,
encrypted with AES-256-GCM in a worker thread. TLS would instead encrypt and copy the block on the event loop.
"""

from __future__ import annotations

import secrets
from collections.abc import Container
from typing import Final, NamedTuple

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from .....protocol.wire.encryption import TAG_BYTES, unfilled
from .....protocol.wire.layout import BLOCK_BYTES

KEY_BYTES: Final = 32

_NONCE: Final = bytes(12)  # a key encrypts one block
_CONTEXT: Final = b"patchswarm block 1\0"
_REMEMBERED: Final = 256
"""Keys kept per peer. The answer to a request that was given up may still be on its way."""


def frame_name(key: bytes) -> bytes:
    """Return the name of the frame that answers a request with this key."""
    return blake3(_CONTEXT + key).digest()


def seal_block(key: bytes, data: bytes | memoryview, buffer: memoryview) -> memoryview:
    """Encrypt a block into `buffer`, which must not overlap it. The result is 16 bytes longer."""
    sealed = buffer[: len(data) + TAG_BYTES]
    AESGCM(key).encrypt_into(_NONCE, data, _CONTEXT, sealed)
    return sealed


def open_block(key: bytes, sealed: memoryview, buffer: memoryview | None = None) -> memoryview | None:
    """Decrypt a block into `buffer`, which must not overlap it. Returns None if it was altered on the way."""
    data = (unfilled(len(sealed)) if buffer is None else buffer)[: len(sealed[:-TAG_BYTES])]
    try:
        AESGCM(key).decrypt_into(_NONCE, sealed, _CONTEXT, data)
    except InvalidTag:
        return None
    return data


class Awaited(NamedTuple):
    """A request whose answer may come on a data connection."""

    request: int
    key: bytes


class BlockKeys:
    """The keys of the unanswered block requests to one peer."""

    def __init__(self) -> None:
        self._awaited: dict[bytes, Awaited] = {}

    def issue(self, request: int) -> bytes:
        """Return a new key for a request."""
        key = secrets.token_bytes(KEY_BYTES)
        self._awaited[frame_name(key)] = Awaited(request, key)
        if len(self._awaited) > _REMEMBERED:
            del self._awaited[next(iter(self._awaited))]
        return key

    def expects(self, name: bytes, size: int) -> bool:
        """Whether a frame with this name and size can be an answer."""
        return name in self._awaited and TAG_BYTES < size <= BLOCK_BYTES + TAG_BYTES

    def take(self, name: bytes) -> Awaited | None:
        """Remove and return the request that a frame answers, if any."""
        return self._awaited.pop(name, None)

    def forget(self, request: int) -> None:
        """Drop the key of a request that is being answered over TLS."""
        self._awaited = {name: each for name, each in self._awaited.items() if each.request != request}

    def requests(self, but: Container[bytes] = ()) -> list[int]:
        """Return the numbers of the unanswered requests, except those whose frames are named in `but`."""
        return [each.request for name, each in self._awaited.items() if name not in but]
