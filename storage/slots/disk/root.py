"""Claim the slot directory for a home, and check whether a model fits into it.

A marker file names the home, and the catalog remembers the marker. This distinguishes a remounted tmpfs, a moved
directory and another home's directory.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

from ....protocol.errors import MessageError
from ....protocol.ids import Attempt
from ....protocol.wire.serialization import pack, unpack_as
from ...catalog.database import Catalog
from ...errors import HomeError
from ...files import Files, exists, make_folders, read_file, write_file
from ...space import CHUNKS_SHARE

MARKER_NAME: Final = ".patchswarm-home"
_SEEN_KEY: Final = "slot_dir"
HOME_KEY: Final = "home_id"
_MAGIC: Final = b"PSHOME\x01"


class Marker(msgspec.Struct, frozen=True, array_like=True):
    """The ID of the home that owns a slot directory, and the random ID that the directory got at its first use."""

    home: Attempt
    directory: Attempt


class _Seen(msgspec.Struct, frozen=True, array_like=True):
    path: str
    directory: Attempt


class Found(Enum):
    """What has happened to a slot directory since this home last used it."""

    NEW = "new"  # never used by this home
    SAME = "as it was left"
    EMPTIED = "emptied"  # a tmpfs that was mounted again, or a replaced disk: versions are rebuilt from elsewhere
    MOVED = "moved"  # ours, under another path


@dataclass(frozen=True, slots=True)
class SlotDirectory:
    """A slot directory that this home has claimed, and the condition in which it was found."""

    path: Path
    found: Found
    in_memory: bool
    """Whether the directory is on tmpfs, and so is lost at a reboot."""


def open_slot_dir(path: Path, catalog: Catalog, files: Files | None = None) -> SlotDirectory:
    """Claim a slot directory for the home of `catalog`. Raises HomeError when it belongs to another home."""
    files = files or Files()
    make_folders(files, path)
    home = catalog.get(HOME_KEY)
    if home is None:
        home = secrets.token_bytes(16)
        catalog.put(HOME_KEY, home)
    marker = _read_marker(files, path)
    if marker is not None and marker.home != home:
        raise HomeError(
            f"{path} holds the slots of another home: set another slot_dir, or remove them and {path / MARKER_NAME}"
        )
    kept = catalog.get(_SEEN_KEY)
    seen = unpack_as(kept, _Seen) if kept else None
    if marker is None:
        found = Found.NEW if seen is None or seen.path != str(path) else Found.EMPTIED
        marker = Marker(home, secrets.token_bytes(16))
        write_file(files, path / MARKER_NAME, encode_marker(marker), sync=True)
    elif seen is None or seen.directory != marker.directory:
        found = Found.SAME  # ours, and the catalog was rebuilt since
    else:
        found = Found.SAME if seen.path == str(path) else Found.MOVED
    now = pack(_Seen(str(path), marker.directory))
    if now != kept:
        catalog.put(_SEEN_KEY, now)
    return SlotDirectory(path, found, files.is_in_memory(path))


def home_of(path: Path, files: Files | None = None) -> bytes | None:
    """Return the ID of the home that owns a slot directory, for a rebuilt catalog. Raises HomeError."""
    marker = _read_marker(files or Files(), path)
    return marker.home if marker else None


def _read_marker(files: Files, path: Path) -> Marker | None:
    if not exists(files, path / MARKER_NAME):
        return None
    try:
        return decode_marker(read_file(files, path / MARKER_NAME, limit=1024), path / MARKER_NAME)
    except ValueError:
        raise HomeError(f"{path / MARKER_NAME} is damaged: remove it if the slots belong to this home") from None


def encode_marker(marker: Marker) -> bytes:
    """Bytes of a marker file."""
    return _MAGIC + pack(marker)


def decode_marker(data: bytes, path: Path) -> Marker:
    """The marker in a marker file's bytes. Raises HomeError."""
    if data[: len(_MAGIC)] != _MAGIC:
        raise HomeError(f"{path} is damaged or of a later version: remove it if the slots belong to this home")
    try:
        return unpack_as(data[len(_MAGIC) :], Marker)
    except MessageError:
        raise HomeError(f"{path} is damaged: remove it if the slots belong to this home") from None


def slot_count(slots: int, *, is_head: bool) -> int:
    """Return how many copies of a model a node keeps with `storage.slots = slots`.

    A head node may keep one more, from which a snapshot is encoded meanwhile, unless it is limited to a single slot.
    """
    return min(slots + 1, 4) if is_head and slots > 1 else slots


def check_fit(
    slot_dir: Path, home: Path, model_bytes: int, slots: int, memory_limit_bytes: int, files: Files | None = None
) -> list[str]:
    """Check that `slots` copies of a model fit into `slot_dir`. Returns one message for each shortage.

    The home also needs room for the chunks of one snapshot and a few patches.
    """
    files = files or Files()
    problems = []
    need = slots * model_bytes
    total, memory = files.total_bytes(_there(files, slot_dir)), files.memory_bytes()
    copies, verb = (f"{slots} slots", "need") if slots > 1 else ("one slot", "needs")
    if need > total:
        fewer = f", or set slots = {total // model_bytes}" if model_bytes <= total else ""
        problems.append(
            f"{slot_dir} is a file system of {_gb(total)}; {copies} of {_gb(model_bytes)} {verb} {_gb(need)}: "
            f"enlarge it{fewer}"
        )
    if files.is_in_memory(_there(files, slot_dir)) and need + memory_limit_bytes > memory:
        problems.append(
            f"this host has {_gb(memory)} of memory; {copies} of {_gb(model_bytes)} on tmpfs and memory_limit "
            f"need {_gb(need + memory_limit_bytes)}: put slot_dir on NVMe{', or use fewer slots' if slots > 1 else ''}"
        )
    free = files.free_bytes(_there(files, home))
    chunks = int(CHUNKS_SHARE * model_bytes)
    if chunks > free:
        problems.append(f"{home} has {_gb(free)} free; a snapshot and a few patches need {_gb(chunks)}")
    return problems


def _there(files: Files, path: Path) -> Path:
    while not exists(files, path):
        path = path.parent
    return path


def _gb(size_bytes: int) -> str:
    return f"{size_bytes / 1e9:.1f} GB"
