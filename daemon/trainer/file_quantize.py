"""Quantize a saved checkpoint into a new directory, one tensor at a time."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ...protocol.dtypes import FLOAT_BYTES
from ...storage.checkpoint.file_kinds import is_weights
from ...storage.checkpoint.lost_tensors import counted
from ..errors import BadInputError, reason
from . import ranks
from .errors import BadTensorError
from .export.reference import Reference, ties_head
from .export.side_files import CONFIG
from .file_cast import cast_spec
from .file_filter import side_files_in
from .quantization.basis import ROWS
from .quantization.blocks import as_torch
from .tensors.arrays import Raw, Reader
from .tensors.description import METADATA, Export, Group
from .tensors.shard_writer import SHARD_BYTES, Writer
from .tensors.stored import Stored, read, stored_in


def write_quantized(
    reference: Reference,
    directory: Path,
    paths: Sequence[str],
    files: Path,
    dtype: Any,
    keep: Sequence[str],
    side_files: Path | None = None,
) -> tuple[list[str], list[str]]:
    """Write the quantized weights and the side files to `files`. Raises BadInputError.

    `paths` are the files of `directory` that are published. Return those that this has not replaced, and warnings.
    """
    shards = [path for path in paths if path.endswith(".safetensors") and "/" not in path]
    if not shards:
        other = next(filter(is_weights, paths), "it")
        raise BadInputError(f"cannot quantize {other}: {directory} has no safetensors file", remedy="convert it first")
    stored, cast = stored_in(directory / path for path in shards), reference.cast(dtype, keep)
    groups = [Group({}, [name], partial(_read, name, each)) for name, each in stored.items()]
    specs = {name: cast_spec(name, each.spec, cast) for name, each in stored.items()}
    own = _side_files(side_files) | {path: data for path, data in _side_files(directory).items() if path in paths}
    config = _config(own.get(CONFIG, b"{}") if CONFIG in paths else b"{}", directory)
    plain = Export(
        groups, specs, cast, METADATA, side_files=reference.side_files(own), warnings=reference.compare(config)
    )
    export = reference.applied_to(plain, is_tied=False if ties_head(config) is False else None)
    assert export.quantization is not None
    if absent := sorted(export.quantization.required - export.specs.keys()):
        raise BadTensorError(
            f"{directory} lacks {counted(absent)} of {reference.directory}",
            remedy="name a quantized checkpoint of this model, and check that no file is missing or excluded",
        )
    if (doubts := reference.basis.warnings) is None:
        starts = [Group({}, [name], partial(_read_start, name, each)) for name, each in stored.items()]
        doubts = reference.basis.check_whole(reference.applied_to(replace(plain, groups=starts)).quantization.source)
    writer = Writer(files, ".part", shard_bytes=SHARD_BYTES, reader=Reader(), cast=export.cast)
    ranks.assemble(writer.write_planned(export.specs, export.tensors(), export.metadata), files)
    for path, data in export.side_files.items():
        (files / path).parent.mkdir(parents=True, exist_ok=True)
        (files / path).write_bytes(data)
    replaced = {*shards, *own, *export.side_files, ranks.INDEX_NAME}
    return [path for path in paths if path not in replaced], [*export.warnings, *doubts, *export.departures()]


def _side_files(directory: Path | None) -> dict[str, bytes]:
    try:
        return {path: (directory / path).read_bytes() for path in side_files_in(directory)} if directory else {}
    except OSError as error:
        raise BadInputError(f"cannot read {error.filename}: {reason(error)}") from None


def _config(data: bytes, directory: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(data))
    except (ValueError, TypeError) as error:
        raise BadInputError(f"{directory / CONFIG} is not a JSON object: {error}", remedy="correct the file") from None


def _read_start(name: str, stored: Stored, _inputs: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Read only the rows or the expert that `BasisCheck` samples. The rest is zeros, which take no memory."""
    spec = stored.spec
    rows = {2: ROWS, 3: 1}.get(len(spec.shape), spec.shape[0])
    start = memoryview(read({name: stored}, spec.size_bytes // spec.shape[0] * rows)[name].data)
    data = np.zeros(spec.size_bytes, np.uint8).data
    data[: len(start)] = start
    yield name, as_torch(Raw(spec.dtype, spec.shape, data))


def _read(name: str, stored: Stored, _inputs: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    raw = read({name: stored})[name]
    yield name, as_torch(raw) if raw.dtype in FLOAT_BYTES and stored.spec.size_bytes else raw
