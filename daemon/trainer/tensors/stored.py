"""Read single tensors from safetensors files. A file that shrinks meanwhile gives an error, as it is not mapped."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from math import prod
from pathlib import Path

from ....protocol.wire.layout import Role
from ...errors import BadInputError, reason
from ..export.precision import regions_in
from .arrays import Raw, Spec, shared_spec


@dataclass(frozen=True, slots=True)
class Stored:
    """Where a tensor is in a file."""

    path: Path
    offset: int
    spec: Spec


def stored_in(paths: Iterable[Path]) -> dict[str, Stored]:
    """Return the tensors of safetensors files. Raises BadInputError if one is unreadable, or two share a name."""
    found: dict[str, Stored] = {}
    for path in paths:
        offset = 0
        for region in regions_in(path):
            if region.role is Role.TENSOR:
                if region.name in found:
                    raise BadInputError(
                        f"tensor {region.name!r} is in both {found[region.name].path} and {path}",
                        remedy="remove the file that is not part of the checkpoint",
                    )
                width = max(1, region.size // max(1, prod(region.shape)))
                found[region.name] = Stored(path, offset, shared_spec(region.dtype, region.shape, region.size, width))
            offset += region.size
    return found


def read(tensors: Mapping[str, Stored], limit_bytes: int | None = None) -> Iterator[tuple[str, Raw]]:
    """Yield tensors in the order of their files, or with `limit_bytes` their first elements. Raises BadInputError."""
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
                    yield name, Raw(spec.dtype, (len(data) // spec.width_bytes,) if limit_bytes else spec.shape, data)
        except OSError as error:
            raise BadInputError(
                f"cannot read {path}: {reason(error)}", remedy="keep the checkpoint until it has been published"
            ) from None
