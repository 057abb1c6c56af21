"""Decide whether a directory holds a complete checkpoint.

The daemon runs this check on every publish, and `watch` runs it to know what to wait for. It works on a scanned
`Source`, so it judges exactly the files that would be published. The scan itself rejects truncated safetensors files.
"""

from __future__ import annotations

import contextlib
import io
import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgspec

from ...protocol.dtypes import width_bytes
from ...protocol.ids import digest
from ...protocol.wire.layout import File, Layout, Region, Role
from ..errors import NotACheckpointError
from . import gguf, torch_zip
from .extents import tile
from .file_kinds import PROCESSOR_FOLDERS, is_index, is_weights, matches
from .lost_tensors import Shapes, counted, is_quantized, listed, lost_data
from .match_keys import UNNAMED
from .reader import Source

_SERIES: Final = (
    (re.compile(r"[-_](?P<number>[0-9]{1,6})[-_]of[-_](?P<total>[0-9]{1,6})\.[^/]+$"), 1),
    (re.compile(r"_world_size_(?P<total>[0-9]{1,6})_rank_(?P<number>[0-9]{1,6})\.[^/]+$"), 0),
)
"""File names that state how many shards there are, and the usual number of the first shard."""

_ENGINE_JSON: Final = (
    "*config.json",
    "tokenizer.json",
    "*vocab.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.json",
    "normalizer.json",
    "params.json",
    "tekken.json",
    "modules.json",
)
"""The JSON files that engines parse when they load a checkpoint."""

_ENGINE_FILES: Final = (*_ENGINE_JSON, "*.jinja", "*.model", "*.tiktoken", "merges.txt", "vocab.txt")
_MAX_JSON_BYTES: Final = 128 * 1024 * 1024
_SMALL_TORCH_BYTES: Final = 1024 * 1024
_MAX_WARNINGS: Final = 8
_MAX_INDEX_BYTES: Final = 256 * 1024 * 1024
_ZIP_START: Final = b"PK\x03\x04"
_ZIP_END: Final = b"PK\x05\x06"
_ZIP_END_BYTES: Final = 22
_ZIP_COMMENT_BYTES: Final = 65535
_LFS_POINTER: Final = b"version https://git-lfs"
_DELTA: Final = "it is a slime delta, which 'patchswarm publish --slime-delta' applies"


class IncompleteCheckpointError(NotACheckpointError):
    """A shard, a tensor or all of the weights are missing from a checkpoint."""


class _Index(msgspec.Struct):
    weight_map: dict[str, str]
    metadata: dict[str, Any] | None = None


def check_complete(source: Source, previous: Layout | None) -> list[str]:
    """Raise IncompleteCheckpointError unless `source` can follow `previous`, the stream's latest version.

    Return warnings of the losses that may be intended.
    """
    problem = find_problem(source)
    if problem is None and previous is not None and has_weights(previous) and not has_weights(source.layout):
        problem = f"{why_no_weights(source.layout)}, but the stream's previous version has weights"
    warnings = []
    if problem is None and source.layout is not previous:
        shapes, before = _source_shapes(source), _layout_shapes(previous) if previous else {}
        problem = lost_data(shapes, before)
        paths = {file.path for file in source.layout.files}
        files = [each.path for each in (previous.files if previous else ()) if matches(each.path, _ENGINE_FILES)]
        gone = {
            "tensor": [name for name in before if name not in shapes],
            "file": [path for path in files if path not in paths and "/" not in path],
        }
        warnings += [
            f"this version lacks {counted(names, noun)} of the previous one" for noun, names in gone.items() if names
        ]
        if previous and _is_quantized(previous) and not _is_quantized(source.layout):
            warnings.append(
                "the previous version is quantized, but this one is not: to keep the format, name the served "
                "checkpoint in --quantize-like (quantize_like in Python)"
            )
    if problem is not None:
        raise IncompleteCheckpointError(f"{source.directory} is not a complete checkpoint: {problem}")
    for number, file in enumerate(source.layout.files):
        if file.path.endswith(".json") and not is_index(file.path):
            warnings += _side_file_problems(source, number, _content_problem)
    return warnings[:_MAX_WARNINGS]


def side_file_problem(path: str, data: bytes) -> str | None:
    """Describe a configuration or tokenizer file that is cut off or not yet written. Return None for any other file."""
    is_cut = data.lstrip()[:1] in (b"", b"\0", b"{", b"[") or data.startswith(_LFS_POINTER)
    return _content_problem(path, data) if is_cut and _is_loaded(path) else None


def _is_loaded(path: str) -> bool:
    """Return whether engines read a side file. Processors keep their further tokenizers in folders."""
    folder = posixpath.dirname(path)
    return matches(path, _ENGINE_FILES) and (not folder or matches(folder, PROCESSOR_FOLDERS))


def _is_quantized(layout: Layout) -> bool:
    return is_quantized((region.name, region.dtype) for file in layout.files for region in file.regions)


def _layout_shapes(layout: Layout) -> Shapes:
    return _shapes(region for file in layout.files if is_weights(file.path) for region in file.regions)


def _source_shapes(source: Source) -> Shapes:
    """Return the shapes of the weights. A file of an unknown format counts as one tensor."""
    regions: list[Region] = []
    for number, file in enumerate(source.layout.files):
        if not is_weights(file.path):
            continue
        found = file.regions
        if len(found) == 1 and found[0].role is Role.BLOB:
            found = (msgspec.structs.replace(found[0], name=file.path),)
            if file.size <= _SMALL_TORCH_BYTES:  # a scan does not split small files
                with contextlib.suppress(ValueError, EOFError, OSError):
                    data = io.BytesIO(source.read(number, 0, file.size).tobytes())
                    found = tile(torch_zip.torch_extents(data), file.size)
        regions += found
    return _shapes(regions)


def _shapes(regions: Iterable[Region]) -> Shapes:
    """Return each name's largest shape, since ranks' files repeat names. Only safetensors regions have real shapes."""
    return {
        region.name: region.shape if region.role is Role.TENSOR else (region.size // width_bytes(region.kind),)
        for region in sorted(regions, key=lambda region: region.size)
        if region.name and not region.name.startswith(UNNAMED)
    }


def has_weights(layout: Layout) -> bool:
    """Return whether any file holds model weights."""
    return any(is_weights(file.path) and not _lacks_tensors(file) for file in layout.files)


def _lacks_tensors(file: File) -> bool:
    """Return whether a safetensors file is only a header, as when a sharded model is saved without gathering it."""
    return file.path.endswith(".safetensors") and not any(
        region.role is Role.TENSOR and region.size for region in file.regions
    )


def why_no_weights(layout: Layout) -> str:
    """Describe a layout for which `has_weights` is false."""
    empty = next(filter(_lacks_tensors, layout.files), None)
    return "it has no weight file" if empty is None else f"{empty.path} holds no tensor data"


def find_problem(source: Source, *, allow_delta: bool = False) -> str | None:
    """Describe the first thing that the checkpoint lacks, or return None. Raises SourceChangedError."""
    return next((each for each in _problems(source) if not (allow_delta and each == _DELTA)), None)


def _problems(source: Source) -> Iterator[str]:
    unindexed = {file.path for file in source.layout.files if is_weights(file.path)}
    for number, file in enumerate(source.layout.files):
        if is_weights(file.path):
            yield from _file_problems(source, number)
        elif is_index(file.path):
            data = source.read(number, 0, min(file.size, _MAX_INDEX_BYTES)).data
            sound, name = source.layout.derived(_sound_indexes), digest(data)
            if file.path in sound and sound[file.path][0] == name:
                unindexed -= sound[file.path][1]
                continue
            try:
                index = msgspec.json.decode(data, type=_Index)
            except (ValueError, msgspec.DecodeError, RecursionError) as error:
                yield f"{file.path} is not a valid shard index ({error})"
                continue
            folder = posixpath.dirname(file.path)
            shards = {posixpath.normpath(posixpath.join(folder, name)) for name in set(index.weight_map.values())}
            if not (problems := list(_index_problems(source.layout, file.path, index, shards))):
                sound[file.path] = name, shards
            yield from problems
            unindexed -= shards
        elif _is_loaded(file.path):
            yield from _side_file_problems(source, number, side_file_problem)
    yield from _series_problems(unindexed, {file.path for file in source.layout.files})


def _sound_indexes(_layout: Layout) -> dict[str, tuple[bytes, set[str]]]:
    """Return a layout's cache of the shard indexes that last matched it, each with its digest and its shards."""
    return {}


def _index_problems(layout: Layout, path: str, index: _Index, shards: set[str]) -> Iterator[str]:
    files = {file.path: file for file in layout.files}
    if "delta_encoding" in (index.metadata or {}):
        yield _DELTA
    if absent := shards - files.keys():
        # A download of "*.json" and "*.safetensors" brings the index of the .bin copy too. Loaders ignore it.
        leftover = absent == shards and ".bin.index" in path and any(name.endswith(".safetensors") for name in files)
        if not leftover:
            yield f"missing {listed(sorted(absent))}, which {path} lists"
    elif all(shard.endswith(".safetensors") for shard in shards):
        held = {region.name for shard in shards for region in files[shard].regions if region.role is Role.TENSOR}
        if lost := index.weight_map.keys() - held:
            yield f"no shard holds tensor {listed(sorted(lost))}, which {path} lists"


def _series_problems(unindexed: set[str], paths: set[str]) -> Iterator[str]:
    for pattern, usual_first in _SERIES:
        series: defaultdict[tuple[str, str, int], list[str]] = defaultdict(list)
        for path in sorted(paths):
            if found := pattern.search(path):
                before, after = path[: found.start("number")], path[found.end("number") :]
                series[before, after, int(found["total"])].append(found["number"])
        for (before, after, total), digits in series.items():
            if before + digits[0] + after not in unindexed:
                continue  # an index decides which of these shards belong to the checkpoint
            numbers, width = set(map(int, digits)), min(map(len, digits))
            first = min(usual_first, *numbers)
            if absent := listed(
                f"{before}{n:0{width}}{after}" for n in range(first, first + total) if n not in numbers
            ):
                yield f"missing {absent}"


def _file_problems(source: Source, number: int) -> Iterator[str]:
    file = source.layout.files[number]
    if file.path.endswith(".safetensors"):
        return
    size = file.size
    start = source.read(number, 0, min(size, len(_LFS_POINTER))).tobytes()
    if not size and "model" in posixpath.basename(file.path):
        yield f"{file.path} is empty"
    elif start == _LFS_POINTER:
        yield f"{file.path} is a Git LFS pointer"
    elif start.startswith(gguf.MAGICS) and len(file.regions) == 1:  # or `scan` has found its tensors
        try:
            with (source.directory / file.path).open("rb") as opened:
                gguf.gguf_extents(opened, size)
        except (EOFError, ValueError, OSError) as error:
            yield f"{file.path} is truncated or damaged ({error})"
    elif start.startswith(_ZIP_START):  # torch.save writes the archive's end record last
        length = min(size, _ZIP_END_BYTES + _ZIP_COMMENT_BYTES)
        tail = source.read(number, size - length, length).tobytes()
        if not 0 <= tail.rfind(_ZIP_END) <= length - _ZIP_END_BYTES:
            yield f"{file.path} is truncated"


def _side_file_problems(source: Source, number: int, check: Callable[[str, bytes], str | None]) -> Iterator[str]:
    file = source.layout.files[number]
    if file.size <= _MAX_JSON_BYTES and (problem := check(file.path, source.read(number, 0, file.size).tobytes())):
        yield problem


def _content_problem(path: str, data: bytes) -> str | None:
    if data.startswith(_LFS_POINTER):
        return f"{path} is a Git LFS pointer"
    if not data and path.endswith((".json", ".model", ".tiktoken")):
        return f"{path} is empty"
    if not path.endswith(".json"):
        return None
    try:
        try:
            msgspec.json.decode(data, type=msgspec.Raw)  # builds no objects, so a large tokenizer takes milliseconds
        except msgspec.DecodeError:
            json.loads(data)  # what loaders use: it also accepts NaN and Infinity
    except (ValueError, RecursionError) as error:
        return f"{path} is truncated or not JSON ({error})"
    return None
