"""Give match keys to regions that a tensor name alone does not identify across versions.

These are tensors whose name repeats in several files, the tensors of GGUF and torch files, and all of a file whose
name has a step number. A match needs a key in both versions, so such a file gets keys before it is first renamed.
See `KeyedRegion`.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from ...protocol.wire.layout import File, KeyedRegion, Layout, Region, Role, intern_layout
from .file_kinds import is_weights

UNNAMED: Final = "#"
"""Starts the name that a keyed region gets if it is not a tensor."""

_NUMBER: Final = re.compile(r"[0-9]+")
_NO_STEP: Final = re.compile(r"[0-9]+[-_]of[-_][0-9]+|\.[a-z]+[0-9]+$")
"""Shard numbers, and suffixes such as .h5."""
_MIN_RENAMED_BYTES: Final = 4096
_START_BYTES: Final = 1024

_Identity = tuple[str, str, int, int]


def with_match_keys(
    layout: Layout, parent: Layout | None = None, *, old_peers: bool = False, renames: bool = True
) -> Layout:
    """Return `layout` with the keys that best match its regions to those of `parent`.

    Nodes of the first release apply patches between keyed layouts correctly, but their tensor listings show the keys.
    With `old_peers`, a stream that has no keys yet therefore gets none. With `renames`, a numbered file is
    keyed throughout, so that it matches under its next name.
    """
    inherited = parent is not None and parent.derived(_has_keys)
    if layout is parent or not (inherited or layout.derived(_needs_keys) or (renames and layout.derived(_has_steps))):
        return layout
    before = {file.path: file for file in parent.files} if parent else {}
    files = [_without_keys(file, before.get(file.path)) for file in layout.files]
    if parent is not None and tuple(files) == parent.files:
        return parent
    if old_peers and not inherited:
        return intern_layout(Layout(tuple(files)))
    # Beside safetensors, other formats match by position: keys would end engine deltas on nodes of the first release.
    tensors = any(region.role is Role.TENSOR for file in files for region in file.regions)
    if renames:
        gone = {_NUMBER.sub("", path) for path in before.keys() - {file.path for file in files}}
        for at, file in enumerate(files):
            may_start = not tensors or (not old_peers and (is_weights(file.path) or _NUMBER.sub("", file.path) in gone))
            if _is_all_keyed(before[file.path]) if file.path in before else may_start and _has_step(file):
                files[at] = _all_named(file)
    by_name = [_matches_by_name(file, before.get(file.path), beside_tensors=tensors) for file in files]
    keyed = _assign([file for file, named in zip(files, by_name, strict=True) if named], before)
    return intern_layout(Layout(tuple(keyed.get(file.path, file) for file in files)))


def has_ambiguous_tensors(layout: Layout) -> bool:
    """Return whether several tensors share a name, dtype and size and have no keys to tell them apart."""
    tensors = [
        (_identity(region), _key(region))
        for file in layout.files
        for region in file.regions
        if region.role is Role.TENSOR
    ]
    return len(set(tensors)) < len(tensors)


def _has_keys(layout: Layout) -> bool:
    return any(isinstance(region, KeyedRegion) for file in layout.files for region in file.regions)


def _needs_keys(layout: Layout) -> bool:
    names = [region.name for file in layout.files for region in file.regions if region.name]
    return len(set(names)) < len(names) or _has_keys(layout) or any(map(_is_container, layout.files))


def _has_steps(layout: Layout) -> bool:
    return any(map(_has_step, layout.files))


def _has_step(file: File) -> bool:
    """Whether a file's path may change with the step. Safetensors files match under any name."""
    numbered = _NUMBER.search(_NO_STEP.sub("", file.path)) is not None
    return numbered and file.size >= _MIN_RENAMED_BYTES and file.regions[0].role is not Role.HEADER


def _is_all_keyed(file: File) -> bool:
    return any(region.role is Role.BLOB and region.name.startswith(UNNAMED) for region in file.regions)


def _all_named(file: File) -> File:
    """Name the regions that are not tensors after the file's path without its numbers."""
    regions, name = file.regions, UNNAMED + _NUMBER.sub("", file.path)
    if len(regions) == 1 and file.size > _START_BYTES:  # the first release needs two keys to refuse an engine delta
        regions = tuple(Region(Role.BLOB, regions[0].kind, size) for size in (_START_BYTES, file.size - _START_BYTES))
    if len(regions) < 2:
        return file
    return File(
        file.path, tuple(each if each.name else Region(Role.BLOB, each.kind, each.size, name) for each in regions)
    )


def _is_container(file: File) -> bool:
    """Whether this is a GGUF or torch file that was split into regions."""
    return len(file.regions) > 1 and file.regions[0].role is not Role.HEADER


def _without_keys(file: File, before: File | None) -> File:
    if _is_container(file) and before is not None and len(before.regions) == 1 and before.size == file.size:
        return before  # the first release stored it as one region, which still matches
    return File(file.path, tuple(_with_key(region, "") for region in file.regions))


def _matches_by_name(file: File, before: File | None, *, beside_tensors: bool) -> bool:
    if not _is_container(file) or _is_all_keyed(file):
        return True
    if before is not None and any(map(_key, before.regions)):
        return True
    if beside_tensors or sum(bool(region.name) for region in file.regions) < 2:
        return False
    return before is None or len(before.regions) != len(file.regions)


def _assign(files: list[File], before: dict[str, File]) -> dict[str, File]:
    """Keep the key that a region had in the same file, and give the others the lowest free numbers."""
    keys: dict[tuple[str, int], str] = {}
    taken: defaultdict[_Identity, set[str]] = defaultdict(set)
    for file in files:
        previous = before.get(file.path, File(file.path, ()))
        old_keys = {(identity, nth): _key(previous.regions[at]) for at, identity, nth in _named(previous)}
        for at, identity, nth in _named(file):
            key = old_keys.get((identity, nth))
            if key is not None and key not in taken[identity] and (key or not _is_container(file)):
                keys[file.path, at] = key
                taken[identity].add(key)
    used: Counter[_Identity] = Counter()
    keyed = {}
    for file in files:
        regions = list(file.regions)
        for at, identity, _ in _named(file):
            while (file.path, at) not in keys:
                key = str(used[identity]) if used[identity] or _is_container(file) else ""
                used[identity] += 1
                if key not in taken[identity]:
                    keys[file.path, at] = key
            regions[at] = _with_key(regions[at], keys[file.path, at])
        keyed[file.path] = File(file.path, tuple(regions))
    return keyed


def _named(file: File) -> Iterator[tuple[int, _Identity, int]]:
    """Yield each named region's index, its identity, and how often that occurred in the file so far."""
    seen: Counter[_Identity] = Counter()
    for at, region in enumerate(file.regions):
        if region.name:
            identity = _identity(region)
            seen[identity] += 1
            yield at, identity, seen[identity]


def _identity(region: Region) -> _Identity:
    return region.name, region.dtype, region.kind, region.size


def _key(region: Region) -> str:
    return region.key if isinstance(region, KeyedRegion) else ""


def _with_key(region: Region, key: str) -> Region:
    if key == _key(region):
        return region
    fields = region.role, region.kind, region.size, region.name, region.dtype, region.shape
    return KeyedRegion(*fields, key) if key else Region(*fields)
