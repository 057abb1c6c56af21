"""Compress the blocks that go over slow links.

A compressed block is one Zstandard frame with the block's even bytes, and then its odd ones. That separates the
exponents of 16-bit values from their noise, and saves a third of BF16 and a sixth of FP8. No flag marks such a frame:
the receiver tries it if the bytes that came do not have the block's hash.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import zstandard

from .....protocol.codec.decode.dense import expand
from .....protocol.codec.format.record import ZSTD
from .....protocol.errors import CodecError
from .....protocol.wire.layout import BLOCK_BYTES

_LEAST_GAIN: Final = 0.03

_START_RATIO: Final = 20
_STOP_RATIO: Final = 4
"""A peer gets compressed blocks once sending one takes _START_RATIO times as long as preparing it, and until that falls
below _STOP_RATIO. The gap is there because compressing triples the preparation and shortens the sending."""

# Weights have no repeats, so the search for them is cut to the minimum and only the entropy coder does any work.
_PARAMETERS: Final = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST, window_log=17, hash_log=6, min_match=7
)


def is_worthwhile(prepared_s: float, sent_s: float, *, was_compressed: bool) -> bool:
    """Return whether to compress a peer's next block, from the times of its last one. Both include their queues."""
    return sent_s > (_STOP_RATIO if was_compressed else _START_RATIO) * prepared_s


def compress_block(block: bytes | memoryview) -> bytes | memoryview:
    """Return a block compressed, or as it is if that gains too little."""
    data = np.frombuffer(block, np.uint8)
    planes = np.concatenate((data[::2], data[1::2]))
    frame = zstandard.ZstdCompressor(compression_params=_PARAMETERS).compress(planes.data)
    return frame if len(frame) < (1 - _LEAST_GAIN) * len(block) else block


def decompress_block(frame: bytes | bytearray | memoryview) -> memoryview | None:
    """Return the unverified block in a frame, or None if this is not one."""
    try:
        if not 0 < (size := zstandard.frame_content_size(frame)) <= BLOCK_BYTES:
            return None
        planes = expand(memoryview(frame), ZSTD, size)
    except (zstandard.ZstdError, CodecError):
        return None
    block = np.empty(size, np.uint8)
    block[::2], block[1::2] = planes[: (size + 1) // 2], planes[(size + 1) // 2 :]
    return block.data
