"""Split a GGUF file into regions, from its header alone.

Format: https://github.com/ggml-org/ggml/blob/master/docs/gguf.md. The `gguf` package is not used because it maps the
file, which the trainer may truncate. Tests check this reader against that package's writer.
"""

from __future__ import annotations

import math
from typing import BinaryIO, Final

from ...protocol.dtypes import Kind, width_bytes
from .extents import MAX_ENTRIES, Extent

MAGICS: Final = (b"GGUF\2\0\0\0", b"GGUF\3\0\0\0")
"""Versions 2 and 3, little-endian."""

_MAX_HEADER_BYTES: Final = 100_000_000
_MAX_NAME_BYTES: Final = 65535
_MAX_DIMENSIONS: Final = 8
_LARGE_VALUE_BYTES: Final = 1024  # metadata of this size, such as a vocabulary, gets a region of its own
_UINT32, _STRING, _ARRAY = 4, 8, 9
_VALUE_BYTES: Final = {0: 1, 1: 1, 2: 2, 3: 2, 4: 4, 5: 4, 6: 4, 7: 1, 10: 8, 11: 8, 12: 8}

# fmt: off
_KINDS: Final = {
    0: Kind.F32, 1: Kind.F16, 24: Kind.I8, 25: Kind.I16, 26: Kind.I32, 27: Kind.I64, 28: Kind.F64, 30: Kind.BF16,
}
# (elements, bytes) of one block, by ggml type.
_BLOCKS: Final = {
    2: (32, 18), 3: (32, 20), 6: (32, 22), 7: (32, 24), 8: (32, 34), 10: (256, 84), 11: (256, 110), 12: (256, 144),
    13: (256, 176), 14: (256, 210), 15: (256, 292), 16: (256, 66), 17: (256, 74), 18: (256, 98), 19: (256, 50),
    20: (32, 18), 21: (256, 110), 22: (256, 82), 23: (256, 136), 29: (256, 56), 34: (256, 54), 35: (256, 66),
    39: (32, 17), 40: (64, 36), 41: (128, 18),
} | {number: (1, width_bytes(kind)) for number, kind in _KINDS.items()}
# fmt: on


def gguf_extents(file: BinaryIO, size: int) -> list[Extent]:
    """Return the tensors and large metadata values of a file of `size` bytes that starts with one of `MAGICS`.

    Raises EOFError if the file is truncated, and ValueError if its header is malformed.
    """
    header = _Header(file, size)
    tensor_count, value_count = header.count(8, MAX_ENTRIES), header.count(8, MAX_ENTRIES)
    extents, alignment = [], 32
    for _ in range(value_count):
        name, value_type, start = header.name(), header.number(4), header.offset
        if name == "general.alignment" and value_type == _UINT32:
            alignment = max(1, header.number(4))
        else:
            header.skip_values(value_type, 1)
        if header.offset - start >= _LARGE_VALUE_BYTES:
            extents.append(Extent(start, header.offset - start, Kind.BYTES, name))
    tensors = []
    for _ in range(tensor_count):
        name = header.name()
        elements = math.prod(header.number(8) for _ in range(header.count(4, _MAX_DIMENSIONS)))
        tensor_type = header.number(4)
        tensors.append((header.number(8), elements, tensor_type, name))
    data_start, end = header.offset + -header.offset % alignment, size
    for offset, elements, tensor_type, name in sorted(tensors, reverse=True):
        start, block = data_start + offset, _BLOCKS.get(tensor_type)
        length = elements // block[0] * block[1] if block else max(0, end - start)  # a newer type ends at the next
        if start + length > size:
            raise EOFError(f"tensor {name!r} ends at byte {start + length}, the file at {size}")
        extents.append(Extent(start, length, _KINDS.get(tensor_type, Kind.BYTES), name))
        end = start
    return extents


class _Header:
    """Reads the header's fields in order, checking each length before it is used."""

    def __init__(self, file: BinaryIO, size: int) -> None:
        self._file = file
        self._size = size
        self.offset = file.seek(len(MAGICS[0]))

    def take(self, length: int) -> bytes:
        self.offset += length
        if self.offset > _MAX_HEADER_BYTES:
            raise ValueError(f"the header is over the limit of {_MAX_HEADER_BYTES} bytes")
        if self.offset > self._size:
            raise EOFError(f"the file ends at byte {self._size}, inside its header")
        return self._file.read(length)

    def number(self, width: int) -> int:
        return int.from_bytes(self.take(width), "little")

    def count(self, width: int, limit: int) -> int:
        if (count := self.number(width)) > limit:
            raise ValueError(f"a count of {count} is over the limit of {limit}")
        return count

    def name(self) -> str:
        return self.take(self.count(8, _MAX_NAME_BYTES)).decode("utf-8", "replace")

    def skip_values(self, value_type: int, count: int, depth: int = 0) -> None:
        if value_type in _VALUE_BYTES:
            self.take(count * _VALUE_BYTES[value_type])
        elif value_type == _STRING:
            for _ in range(count):
                self.take(self.number(8))
        elif value_type == _ARRAY and depth < _MAX_DIMENSIONS:
            for _ in range(count):
                self.skip_values(self.number(4), self.number(8), depth + 1)
        else:
            raise ValueError(f"unknown or too deeply nested value type {value_type}")
