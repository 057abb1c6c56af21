"""Convert the tensors of a saved safetensors file to another float dtype, in bounded memory and without torch."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from math import prod
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.dtypes import FLOAT_BYTES, NUMPY
from ...protocol.safetensors import LENGTH_BYTES, parse_header
from ...protocol.wire.layout import Region
from .tensors.arrays import Cast, Spec, overflow
from .tensors.shard_writer import File, header_bytes
from .tensors.stored import regions_in, stored_in

_PIECE_BYTES: Final = 512 * 1024
"""The size of the pieces that are converted at once. Their temporaries must fit in the CPU's cache."""


def cast_specs(path: Path, cast: Cast) -> dict[str, Spec]:
    """Return a file's tensors as they are after `cast`, widest first. Raises BadInputError."""
    specs = {name: cast_spec(name, each.spec, cast) for name, each in stored_in([path]).items()}
    return dict(sorted(specs.items(), key=lambda item: -item[1].width_bytes))


def cast_spec(name: str, spec: Spec, cast: Cast) -> Spec:
    """Return a saved tensor as it is after `cast`."""
    if target := cast.target(name, spec.dtype, len(spec.shape)):
        return Spec(target, spec.shape, prod(spec.shape) * FLOAT_BYTES[target], FLOAT_BYTES[target])
    return spec


def cast_file(source: Path, target: Path, specs: dict[str, Spec]) -> None:
    """Write the tensors of `source` to `target` with the dtypes in `specs`."""
    regions, places, offset = regions_in(source), {}, 0
    for region in regions:
        places[region.name] = region, offset
        offset += region.size
    with source.open("rb") as stream:
        metadata = parse_header(stream.read(regions[0].size)[LENGTH_BYTES:]).metadata or {}
        with contextlib.closing(File(target, header_bytes(specs, metadata), metadata)) as file:
            for name, spec in specs.items():
                file.add(name, spec, _pieces(stream, *places[name], spec.dtype))
            file.finish()


def convert(data: bytes, source: str, target: str) -> NDArray[Any]:
    """Convert little-endian floats between safetensors dtypes, rounding to nearest even as torch does."""
    values: NDArray[Any] = np.frombuffer(data, NUMPY[source])
    if source == "BF16":
        values = (values.astype("<u4") << 16).view("<f4")
    with np.errstate(all="ignore"):
        values = values.astype("<f4" if target == "BF16" else NUMPY[target], copy=False)
    if target != "BF16":
        return values
    bits = values.view("<u4")
    rounded: NDArray[Any] = ((bits + (0x7FFF + ((bits >> 16) & 1))) >> 16).astype("<u2")
    rounded[np.isnan(values)] = 0x7FC0
    return rounded


def _pieces(stream: BinaryIO, region: Region, offset: int, dtype: str) -> Iterator[memoryview]:
    stream.seek(offset)
    for start in range(0, region.size, _PIECE_BYTES):
        size = min(_PIECE_BYTES, region.size - start)
        if len(data := stream.read(size)) < size:
            return  # the file shrank, which File.add reports
        if dtype == region.dtype:
            yield memoryview(data)
            continue
        values = convert(data, region.dtype, dtype)
        may_overflow = dtype == "F16" and np.isinf(values).any()
        if may_overflow and (np.isinf(values) & np.isfinite(convert(data, region.dtype, "F64"))).any():
            raise overflow(region.name)
        yield values.view(np.uint8).data
