"""Read single tensors from safetensors files. A file that changes meanwhile gives an error."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby
from math import prod
from pathlib import Path

from ....protocol.safetensors import LENGTH_BYTES
from ....protocol.wire.layout import Region, Role
from ....storage.checkpoint.safetensors import file_regions, header_length
from ....storage.errors import StorageError
from ...errors import BadInputError, reason
from .arrays import Raw, Spec, shared_spec


@dataclass(frozen=True, slots=True)
class Stored:
    """Where a tensor is in a file."""

    path: Path
    offset: int
    spec: Spec
    stamp: tuple[int, int, int]
    """The file's inode, size and modification time when its header was read."""


def regions_in(path: Path) -> tuple[Region, ...]:
    """Read the header of a safetensors file. Raises BadInputError."""
    try:
        with path.open("rb") as file:
            size = path.stat().st_size
            return file_regions(file.read(header_length(file.read(LENGTH_BYTES), size, str(path))), size, str(path))
    except OSError as error:
        raise BadInputError(f"cannot read {path}: {reason(error)}") from None
    except StorageError as error:
        raise BadInputError(str(error), remedy="check that the file is complete") from None


def stored_in(paths: Iterable[Path]) -> dict[str, Stored]:
    """Return the tensors of safetensors files. Raises BadInputError if one is unreadable, or two share a name."""
    found: dict[str, Stored] = {}
    for path in paths:
        offset, stamp = 0, _stamp(path)
        for region in regions_in(path):
            if region.role is Role.TENSOR:
                if region.name in found:
                    raise BadInputError(
                        f"tensor {region.name!r} is in both {found[region.name].path} and {path}",
                        remedy="remove the file that is not part of the checkpoint",
                    )
                width = max(1, region.size // max(1, prod(region.shape)))
                found[region.name] = Stored(
                    path, offset, shared_spec(region.dtype, region.shape, region.size, width), stamp
                )
            offset += region.size
    return found


def _stamp(path: Path) -> tuple[int, int, int]:
    try:
        found = path.stat()
    except OSError as error:
        raise BadInputError(f"cannot read {path}: {reason(error)}") from None
    return found.st_ino, found.st_size, found.st_mtime_ns


def read(tensors: Mapping[str, Stored], limit_bytes: int | None = None) -> dict[str, Raw]:
    """Return tensors, or with `limit_bytes` their first elements. Raises BadInputError."""
    found = {}
    ordered = sorted(tensors.items(), key=lambda each: (each[1].path, each[1].offset))
    for path, run in groupby(ordered, lambda each: each[1].path):
        try:
            with path.open("rb") as file:
                for name, each in run:
                    spec = each.spec
                    data = bytearray(min(spec.size_bytes, limit_bytes or spec.size_bytes))
                    file.seek(each.offset)
                    if file.readinto(data) < len(data):
                        raise BadInputError(f"{path} ends within tensor {name!r}", remedy="check that it is complete")
                    found[name] = Raw(spec.dtype, (len(data) // spec.width_bytes,) if limit_bytes else spec.shape, data)
            if _stamp(path) != each.stamp:
                raise BadInputError(
                    f"{path} has changed since it was opened", remedy="restart the program that publishes"
                )
        except OSError as error:
            raise BadInputError(
                f"cannot read {path}: {reason(error)}", remedy="keep the checkpoint until it has been published"
            ) from None
    return found
