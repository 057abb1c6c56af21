"""Turn the named byte ranges of a weight file other than safetensors into regions.

A wrong range, kind or name only makes patches larger: the regions always cover every byte of the file.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from ...protocol.dtypes import Kind, width_bytes
from ...protocol.wire.layout import Region, Role

MAX_ENTRIES: Final = 1_000_000
"""A file with more tensors is treated as opaque bytes."""


class Extent(NamedTuple):
    """A named byte range of a file."""

    offset: int
    size: int
    kind: Kind
    name: str


def tile(extents: Iterable[Extent], size: int) -> tuple[Region, ...]:
    """Return regions that cover a file of `size` bytes. Raises ValueError if extents overlap or pass its end."""
    regions, at = [], 0
    for extent in sorted(extents):
        if extent.offset < at or extent.offset + extent.size > size:
            raise ValueError(f"{extent.name!r} overlaps another range or passes the end of the file")
        if extent.offset > at:
            regions.append(Region(Role.GAP, Kind.BYTES, extent.offset - at))
        kind = Kind.BYTES if extent.size % width_bytes(extent.kind) else extent.kind
        regions.append(Region(Role.BLOB, kind, extent.size, extent.name))
        at = extent.offset + extent.size
    if at < size:
        regions.append(Region(Role.GAP, Kind.BYTES, size - at))
    return tuple(regions)
