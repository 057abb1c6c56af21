"""Compress the large bodies in a tunnel, each frame on its own.

A frame never waits for more data, and shares no history with another. Headers carry credentials, which the size of
compressed data could betray. So only the bytes after the headers are compressed, and only if these say
`Connection: close`, as all of HAProxy's do: no further headers can then follow.
"""

from __future__ import annotations

import math
import re
from typing import Final

import zstandard

PLAIN: Final = b"\0"
COMPRESSED: Final = b"\1"
FRAME_BYTES: Final = 64 * 1024
"""The most data in one frame, before and after compression."""
SMALL_BYTES: Final = 4096
"""Less than this, such as a streamed token, is not worth compressing."""

_MAX_RATIO: Final = 32
"""Limits the work that a byte from the other end can cause. Padding keeps a frame within it."""
_SKIPPED_BYTES: Final = 16 * FRAME_BYTES
"""How much is sent as it is after a frame that has not shrunk by a tenth."""
_CLOSES: Final = re.compile(rb"\r\nconnection: *close\r\n", re.IGNORECASE)


class Codec:
    """The working memory of zstd, which the tunnels of one thread share."""

    def __init__(self) -> None:
        self._compressor = zstandard.ZstdCompressor(level=1)
        self._decompressor = zstandard.ZstdDecompressor()

    def compress(self, data: bytearray) -> bytes:
        """Return a Zstandard frame, and any padding."""
        return self._compressor.compress(data).ljust(len(data) // _MAX_RATIO + 1, b"\0")

    def decompress(self, frame: bytes) -> bytes:
        """Undo `compress`. Raises ValueError."""
        if not declared_bytes(frame):
            raise ValueError("a compressed frame does not declare a size within the limits")
        try:
            return self._decompressor.decompress(frame, allow_extra_data=True)
        except zstandard.ZstdError as error:
            raise ValueError(f"a compressed frame is damaged: {error}") from None


def declared_bytes(frame: bytes) -> int:
    """Return the size of a compressed frame's data, or 0 if it declares none within the limits."""
    try:
        size = zstandard.frame_content_size(frame)
    except zstandard.ZstdError:
        return 0
    return size if 0 < size <= min(len(frame) * _MAX_RATIO, FRAME_BYTES) else 0


class Packer:
    """Cuts one direction of one connection into frames, of which the first byte is PLAIN or COMPRESSED."""

    def __init__(self, codec: Codec, start: bytearray, *, compresses: bool) -> None:
        self._codec = codec
        end = start.find(b"\r\n\r\n", 0, FRAME_BYTES) + 4 if compresses else 0
        self._plain_bytes = end if _CLOSES.search(start, 0, end) else math.inf
        """How many of the next bytes are sent as they are."""

    def pack(self, waiting: bytearray, size: int) -> tuple[bytes, int]:
        """Return a frame for up to `size` of the first bytes of `waiting`, and how many of them it holds."""
        if 0 < self._plain_bytes <= size - SMALL_BYTES:
            size = int(self._plain_bytes)
        data = waiting[:size]
        if self._plain_bytes <= 0 and size >= SMALL_BYTES:
            if len(frame := self._codec.compress(data)) < 0.9 * size:
                return COMPRESSED + frame, size
            self._plain_bytes = _SKIPPED_BYTES
        self._plain_bytes -= size
        return PLAIN + data, size
