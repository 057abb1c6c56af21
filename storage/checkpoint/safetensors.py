"""Split a safetensors file into regions, from its header alone."""

from __future__ import annotations

from typing import Final

from ...protocol import safetensors
from ...protocol.dtypes import SAFETENSORS_KINDS, Kind, width_bytes
from ...protocol.safetensors import LENGTH_BYTES, HeaderError, parse_header
from ...protocol.wire.layout import Region, Role
from ..errors import NotACheckpointError

# Tensors that carry two 4-bit values to a byte under a wider dtype, told by the last part of their name alone:
# GPTQ and AWQ (`qweight`, `qzeros`, I32), compressed-tensors (`weight_packed`: I32 is INT4, U8 is NVFP4),
# gpt-oss (`…_blocks`, U8, MXFP4). A wrong guess costs some bytes on the wire and nothing else: every kind is
# a bijection over all bit patterns.
_PACKED_INT: Final = {"qweight", "qzeros", "weight_packed"}
_PACKED_INT_DTYPES: Final = {"U8", "I8", "I32"}


def element_kind(name: str, dtype: str, size: int) -> Kind:
    """Return the element kind of a tensor of `size` bytes, by dtype or, for packed 4-bit weights, by name."""
    last = name.rsplit(".", 1)[-1]
    if dtype == "U8" and (last == "weight_packed" or last.endswith("_blocks")):
        return Kind.F4
    if last in _PACKED_INT and dtype in _PACKED_INT_DTYPES:
        return Kind.I4
    kind = SAFETENSORS_KINDS.get(dtype, Kind.BYTES)
    return kind if size % width_bytes(kind) == 0 else Kind.BYTES


def header_length(prefix: bytes, file_size: int, path: str) -> int:
    """Bytes of JSON that follow the 8-byte `prefix`. Raises NotACheckpointError before anything is allocated."""
    try:
        return safetensors.header_length(prefix, file_size)
    except HeaderError as error:
        raise NotACheckpointError(f"{path} {error}") from None


def file_regions(header: bytes, file_size: int, path: str) -> tuple[Region, ...]:
    """Regions that tile a safetensors file of `file_size` bytes with the JSON `header`.

    Raises NotACheckpointError for malformed JSON, overlapping tensors, tensors past the end of the file, or a
    size that contradicts dtype and shape.
    """
    try:
        tensors = parse_header(header, file_size).tensors
    except HeaderError as error:
        raise NotACheckpointError(f"{path} {error}") from None
    start = LENGTH_BYTES + len(header)
    room = file_size - start
    regions = [Region(Role.HEADER, Kind.BYTES, start)]
    at = 0
    spans = ((each.data_offsets.begin, each.data_offsets.end, name, each) for name, each in tensors.items())
    for begin, end, name, entry in sorted(spans):
        if begin < at:
            raise NotACheckpointError(f"{path} is malformed: tensor {name!r} overlaps the one before it")
        if begin > at:
            regions.append(Region(Role.GAP, Kind.BYTES, begin - at))
        size, dtype = end - begin, entry.dtype
        regions.append(Region(Role.TENSOR, element_kind(name, dtype, size), size, name, dtype, entry.shape))
        at = end
    if at < room:
        regions.append(Region(Role.GAP, Kind.BYTES, room - at))
    return tuple(regions)
