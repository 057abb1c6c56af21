"""Describe a relative delta that lies in shared memory as it was decoded: in any order, and with gaps.

The memory begins with MAGIC, and the offset and size of the header as two little-endian u64. The header is MessagePack,
and what it says of each changed tensor is a row of integers, so a reader parses no text for a tensor.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

MAGIC: Final = b"PSDELTA2"
"""The first bytes of a mapped delta. No safetensors file begins with them, since the header would be too long."""

PREFIX: Final = struct.Struct("<8sQQ")

# The columns of a changed tensor. NUMBER is its place in `tensors`, and the offsets count from the memory's start.
NUMBER, COUNT, INDICES_AT, INDEX_WIDTH, VALUES_AT, KIND, START_SUM, END_SUM = COLUMNS = range(8)

Tensors = list[tuple[str, tuple[str, tuple[int, ...]]]]
"""The name, dtype and shape of each tensor."""


class Header(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a delta, and where its changes are."""

    words: dict[str, str]
    size_bytes: int
    """The size of the same delta as a safetensors file."""
    tensors: bytes
    """The version's `Tensors` in MessagePack. They rarely change, so a reader keeps the last ones."""
    rows: bytes
    """The columns of each changed tensor as little-endian int64, in rising order of NUMBER."""
