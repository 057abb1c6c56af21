"""Choose how many slots a new node keeps for a model of a given size."""

from __future__ import annotations

import os
from pathlib import Path

from ...storage.files import Files
from ...storage.slots.disk.root import check_fit, slot_count
from ..errors import BadInputError
from .schema import Storage
from .units import format_size


def choose_slots(slot_dir: Path, home: Path, model_bytes: int, *, is_head: bool, files: Files | None = None) -> int:
    """Return the default `storage.slots` if the model fits that often, otherwise 1.

    Raises BadInputError if it does not fit with one slot either.
    """
    for storage in (Storage(), Storage(slots=1)):
        copies = slot_count(storage.slots, is_head=is_head)
        size_bytes = model_bytes + (model_bytes // 10 if copies == 1 else 0)  # an in-place update keeps an undo journal
        problems = check_fit(slot_dir, home, size_bytes, copies, storage.memory_limit, files)
        problems = problems or _check_free(slot_dir, home, size_bytes, copies, files or Files())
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
    need = copies * model_bytes + (model_bytes * 5 // 4 if slots.stat().st_dev == chunks.stat().st_dev else 0)
    free = files.free_bytes(slots)
    return [f"{slot_dir} has {format_size(free)} free, but this model needs {format_size(need)}"] if need > free else []
