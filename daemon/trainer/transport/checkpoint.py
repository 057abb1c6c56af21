"""Lay out a Hugging Face checkpoint without writing it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from ....protocol.dtypes import Kind
from ....protocol.safetensors import LENGTH_BYTES, frame_header
from ....protocol.wire.layout import File, Layout, Region, Role
from ....storage.checkpoint.safetensors import file_regions
from ..ranks import INDEX_NAME, shard_index, shard_name
from ..tensors.arrays import Spec
from ..tensors.description import Export
from ..tensors.shard_writer import header_of, plan

ALIGNMENT: Final = 1024
"""The size of a BLAKE3 leaf. Cuts are aligned to it, because nodes must exchange the bytes of any shared leaf."""


@dataclass(frozen=True)
class PlannedCheckpoint:
    """A layout, and the bytes of the safetensors headers and the shard index, by path."""

    layout: Layout
    generated: Mapping[str, bytes]


def plan_checkpoint(
    export: Export, specs: Mapping[str, Spec], shard_bytes: int, alignment: int = 0
) -> PlannedCheckpoint:
    """Lay out the tensors of `specs` with the metadata and side files of `export`.

    By default the files equal staged ones. With an `alignment`, as many tensors as possible start at a multiple of it.
    """
    shards = plan(specs, shard_bytes if export.stem == "model" else 2**63)
    generated, files = {}, {}
    weight_map: dict[str, str] = {}
    for number, names in enumerate(shards, 1):
        path = shard_name(number, len(shards), export.stem)
        if alignment:
            names.sort(key=lambda name: specs[name].size_bytes % alignment != 0)
        text = header_of({name: specs[name] for name in names}, export.metadata)
        header = generated[path] = frame_header(text, alignment or LENGTH_BYTES)
        size = len(header) + sum(specs[name].size_bytes for name in names)
        files[path] = file_regions(header[LENGTH_BYTES:], size, path)
        weight_map |= dict.fromkeys(names, path)
    if len(shards) > 1:
        generated[INDEX_NAME] = shard_index(weight_map, sum(spec.size_bytes for spec in specs.values()))
    for path, data in {**export.side_files, **generated}.items():
        files.setdefault(path, (Region(Role.BLOB, Kind.BYTES, len(data)),) if data else ())
    return PlannedCheckpoint(Layout(tuple(File(path, files[path]) for path in sorted(files))), generated)
