"""Choose how many slots a new node keeps for a model of a given size."""

from __future__ import annotations

import os
from pathlib import Path

from ...storage.files import Files
from ...storage.slots.disk.root import check_fit, slot_count
from ...storage.space import CHUNKS_SHARE, JOURNAL_SHARE
from ..errors import BadInputError
from .schema import Storage
from .units import format_size


def choose_slots(slot_dir: Path, home: Path, model_bytes: int, *, is_head: bool, files: Files | None = None) -> int:
    """Return the default `storage.slots` if the model fits that often, otherwise 1.

    Raises BadInputError if it does not fit with one slot either.
    """
    for storage in (Storage(), Storage(slots=1)):
        copies = slot_count(storage.slots, is_head=is_head)
        journal_bytes = int(JOURNAL_SHARE * model_bytes) if copies == 1 else 0
        problems = check_fit(slot_dir, home, model_bytes, copies, storage.memory_limit + journal_bytes, files)
        problems = problems or _check_free(slot_dir, home, model_bytes, copies, files or Files())
        if not problems:
            return storage.slots
    raise BadInputError("; ".join(problems), remedy="choose another --slot-dir or --home, or raise the memory limit")


def is_on_disk(slot_dir: Path, files: Files | None = None) -> bool:
    """Return whether a slot directory, which need not exist yet, lies on a disk and not in RAM."""
    return not (files or Files()).is_in_memory(_existing(slot_dir))


def is_on_volume(home: Path) -> bool:
    """Return whether other containers, which have a /dev/shm of their own, may share this home."""
    marks = Path("/.dockerenv"), Path("/run/.containerenv")
    is_container = "KUBERNETES_SERVICE_HOST" in os.environ or any(each.exists() for each in marks)
    return is_container and _existing(home).stat().st_dev != Path("/").stat().st_dev


def _existing(path: Path) -> Path:
    return next(each for each in (path, *path.parents) if each.exists())


def _check_free(slot_dir: Path, home: Path, model_bytes: int, copies: int, files: Files) -> list[str]:
    """Check the space that is free now, which the slots share with the chunks if both are on one file system."""
    slots, chunks = _existing(slot_dir), _existing(home)
    share = max(copies, 1 + JOURNAL_SHARE) + (CHUNKS_SHARE if slots.stat().st_dev == chunks.stat().st_dev else 0)
    need = int(share * model_bytes)
    free = files.free_bytes(slots)
    return [f"{slot_dir} has {format_size(free)} free, but this model needs {format_size(need)}"] if need > free else []
