"""Work out which version some disks or the mirror would give after a power cut.

Only the product's record types and ciphers are used. docs/internals/storage.md describes the files.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec import msgpack

from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.encryption import index_entries, open_blob
from patchswarm.protocol.wire.manifest import BlobRef, Route, Transition
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import peek
from patchswarm.storage.log_records import whole_entries

from .disk import Disk
from .scenario import STREAM
from .weights import Tree, Weights, are_equal, read, tensors

STATE: Final = ".patchswarm-slot"
READY: Final = 0
_BUILDING: Final = 2
_IN_PLACE: Final = 3
_FORGOTTEN: Final = 254

Chunks = Callable[[bytes, int], bytes | None]
"""Returns the chunk with this name and size, if it is there."""


class SlotState(NamedTuple):
    """The first fields of a slot's state file."""

    phase: int
    stream: str
    epoch: int
    version: int
    manifest: bytes
    label: str
    layout: bytes
    boot: bytes
    is_verified: bool
    is_withdrawn: bool

    @classmethod
    def of(cls, data: bytes) -> SlotState:
        """Decode the file."""
        return cls(*msgpack.decode(data[11:-32])[: len(cls._fields)])


class SignedLog:
    """The records in a signed log, by digest. Only what was appended is decoded."""

    def __init__(self) -> None:
        self.records: dict[bytes, tuple[int, bytes]] = {}
        self._data = b""

    def update(self, data: bytes) -> list[tuple[int, bytes]]:
        """Take the file's contents, and return the kinds and bytes of the records that are new."""
        if not (self._data and data.startswith(self._data)):
            self.records, self._data = {}, data[:7]
        new, end = {}, len(self._data)
        for size, (kind, name, body) in _entries(data[end:]):
            self.records[name] = new[name] = kind, body
            if kind == _FORGOTTEN:
                del self.records[name], new[name]
            end += size
        self._data = data[:end]
        return list(new.values())


def patches_in(records: Iterable[tuple[int, bytes]], stream: str = STREAM) -> list[Transition]:
    """Return a stream's patches among signed records."""
    found = (_patch(data) for kind, data in records if kind == ObjectKind.TRANSITION)
    return [each for each in found if each.stream == stream]


def intact_chunk(name: bytes, paths: Iterable[Path]) -> bytes | None:
    """Return a chunk from the first of these files that has it whole. A power cut may have torn an unsynced one."""
    return next((data for path in paths if path.exists() and digest(data := path.read_bytes()) == name), None)


def has_blob(blob: BlobRef, chunks: Chunks) -> bool:
    """Return whether a metadata blob is there."""
    return all(chunks(*each) for each in blob.chunks)


def is_whole(patch: Transition, chunks: Chunks) -> bool:
    """Return whether all metadata and data of a patch are there."""
    for part in patch.parts:
        if not all(has_blob(blob, chunks) for blob in part.blobs):
            return False
        if not all(chunks(*each) for each in _index(part.index, *(chunks(*each) for each in part.index.chunks))):
            return False
    return True


def data_chunks(patch: Transition, chunks: Chunks) -> Iterator[bytes]:
    """Yield the names of a patch's data chunks, as far as its indexes are there."""
    for index in (part.index for part in patch.parts if has_blob(part.index, chunks)):
        yield from (name for name, _ in _index(index, *(chunks(*each) for each in index.chunks)))


def gives(version: int, patches: list[Transition], chunks: Chunks, is_copied: Callable[[bytes], bool]) -> bool:
    """Return whether this version or a later one can be made, from nothing, a base, or a manifest that `is_copied`.

    A copy counts only with its digest table, without which it is not served after a reboot.
    """
    leading: dict[bytes, list[Transition]] = {}
    for patch in patches:
        leading.setdefault(patch.target, []).append(patch)
    wanted = [each.target for each in patches if each.version >= version and each.kind is not Route.BASE]
    wanted += [name for name, found in leading.items() if found[0].kind is Route.BASE and found[0].version >= version]
    reached: list[Transition] = []
    while wanted:
        for patch in leading.pop(wanted.pop(), ()):
            reached.append(patch)
            if is_whole(patch, chunks):
                if patch.kind is Route.BASE or not patch.source:
                    return True
                wanted.append(patch.source)
    return any(is_copied(each.target) and has_blob(each.parts[0].digests, chunks) for each in reached)


def durable_slots(disk: Disk, folder: Path) -> Iterator[tuple[Path, SlotState]]:
    """Yield the slots in a stream's folder that would still name a version."""
    with contextlib.suppress(FileNotFoundError):
        for slot in sorted(folder.iterdir()):
            data = not slot.name.startswith(".trash") and disk.durable(f"{slot}/{STATE}", names=3)
            if data and (state := SlotState.of(data)).phase != _BUILDING:
                yield slot, state


def survives(disk: Disk, slot: Path, state: SlotState, weights: Weights) -> bool:
    """Return whether a slot would hold these weights, both if the kernel has written its pages back and if not."""
    paths = {name: slot / name for name in sorted(os.listdir(slot)) if not name.startswith(".")}  # noqa: PTH208
    if state.phase == _IN_PLACE and (slot / ".patchswarm-backup").exists():
        return True  # a change of layout is left to the drills
    synced, written = {name: disk.durable(str(path)) or b"" for name, path in paths.items()}, read(slot)
    for files in (synced, written)[: 1 + (synced != written)]:
        if state.phase == _IN_PLACE and not _undo(disk, f"{slot}/.patchswarm-journal", files):
            return False
        if not (all(files.values()) and are_equal(tensors(files), weights)):
            return False
    return bool(disk.durable(f"{slot}/.patchswarm-layout"))


def _undo(disk: Disk, journal: str, files: Tree) -> bool:
    """Apply the synced part of a journal, and return whether that is possible."""
    names = list(files)
    for path, _, _, undo in reversed([item for _, entry in _entries(disk.durable(journal) or b"") for item in entry]):
        if undo == b"C" and (disk.durable(path) is None or not _undo(disk, path, files)):
            return False
        if undo.startswith(b"V"):
            _, ranges, positions, values = msgpack.decode(undo[1:])
            if positions is not None:
                places = np.frombuffer(positions, "<u4")
                joined = bytearray().join(files[names[n]][at : at + size].ljust(size) for n, at, size in ranges)
                kind = f"u{len(values) // len(places)}"
                np.frombuffer(joined, kind)[places] = np.frombuffer(values, kind)
                values = bytes(joined)
            for number, at, size in ranges:
                data = files[names[number]]
                files[names[number]], values = data[:at] + values[:size] + data[at + size :], values[size:]
    return True


def _entries(data: bytes) -> Iterator[tuple[int, Any]]:
    return ((8 + len(body), msgpack.decode(body)) for body in whole_entries(lambda at, size: data[at : at + size]))


@lru_cache(4096)
def _patch(data: bytes) -> Transition:
    return peek(data, Transition)


@lru_cache(4096)
def _index(blob: BlobRef, *pieces: bytes) -> list[tuple[bytes, int]]:
    return index_entries(open_blob(blob, pieces))
