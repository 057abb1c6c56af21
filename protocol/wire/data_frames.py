r"""Frame encrypted chunks on data connections, which are plain TCP. Wire fields call them `lane`.

A data connection is offered over TLS with a one-time ID and a 32-byte key. The dialing side opens it with a preamble.
Then both sides send chunks, each behind a 64-byte header with a MAC. Bodies need no MAC: their BLAKE3 is their name.

    preamble  magic "PSLANE1\n" (8) | offer ID (16) | MAC (16)
    header    sequence (8) | size (4) | zero (4) | name (32) | MAC (16)        integers big-endian

A header whose name is 32 zero bytes carries padding, MAX_PADDING_BYTES in each direction at most, and MAX_PROBES more
after each chunk. Receivers discard it.

The MAC is keyed BLAKE3 over a direction byte and what precedes it, cut to 16 bytes. The sequence counts headers
of one direction from 0, so a replayed or reordered one is recognised.
"""

from __future__ import annotations

import hmac
import struct
from typing import Final

import blake3

from ..errors import FrameError
from ..ids import MAX_CHUNK_BYTES

MAGIC: Final = b"PSLANE1\n"
PREAMBLE_BYTES: Final = 40
HEADER_BYTES: Final = 64
MAC_BYTES: Final = 16

PADDING: Final = bytes(32)
"""The chunk name that marks padding."""

MAX_PADDING_BYTES: Final = 1024 * 1024
"""The limit per data connection and direction."""

MAX_PROBES: Final = 4
"""Single bytes of padding that may follow a chunk."""

_FIELDS: Final = struct.Struct(">QII32s")


def _mac(key: bytes, direction: bytes, data: bytes) -> bytes:
    return blake3.blake3(direction + data, key=key).digest(length=MAC_BYTES)


def encode_preamble(lane: bytes, key: bytes) -> bytes:
    """Return the 40 bytes with which the dialing side opens a data connection, given its offer's ID and key."""
    opening = MAGIC + lane
    return opening + _mac(key, b"P", opening)


def preamble_lane(data: bytes) -> bytes:
    """Return the 16-byte offer ID in a preamble. Raises FrameError if it is not a preamble."""
    if len(data) != PREAMBLE_BYTES or not data.startswith(MAGIC):
        raise FrameError("invalid data connection preamble")
    return data[len(MAGIC) : len(MAGIC) + 16]


def check_preamble(data: bytes, key: bytes) -> None:
    """Raise FrameError unless the preamble was made with `key`."""
    if not hmac.compare_digest(_mac(key, b"P", data[:-MAC_BYTES]), data[-MAC_BYTES:]):
        raise FrameError("a data connection's preamble does not carry the key it was offered with")


class DataFrameCodec:
    """Encodes and checks the headers of one data connection. `dialler` tells which end this is."""

    def __init__(self, key: bytes, *, dialler: bool) -> None:
        self._key = key
        self._out, self._in = (b"D", b"A") if dialler else (b"A", b"D")
        self._sent = 0
        self._received = 0

    def header(self, name: bytes, size: int) -> bytes:
        """Return the header of the next chunk to send."""
        fields = _FIELDS.pack(self._sent, size, 0, name)
        self._sent += 1
        return fields + _mac(self._key, self._out, fields)

    def open_header(self, data: bytes) -> tuple[bytes, int]:
        """Return the (name, size) of the next incoming chunk. Raises FrameError if the header is not authentic."""
        if not hmac.compare_digest(_mac(self._key, self._in, data[:-MAC_BYTES]), data[-MAC_BYTES:]):
            raise FrameError("a data frame's MAC does not match")
        sequence, size, zero, name = _FIELDS.unpack(data[:-MAC_BYTES])
        if sequence != self._received or zero:
            raise FrameError(f"data frame {sequence} arrived when frame {self._received} was expected")
        if size > MAX_CHUNK_BYTES:
            raise FrameError(f"data frame announces a chunk of {size} bytes, over the limit")
        self._received += 1
        return name, size
