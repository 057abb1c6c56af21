"""Choose how many slots a new node keeps for a model of a given size."""

from __future__ import annotations

from pathlib import Path

from ...storage.files import Files
from ...storage.slots.root import check_fit
from ..errors import BadInputError
from .schema import Storage


def choose_slots(slot_dir: Path, home: Path, model_bytes: int, *, is_head: bool, files: Files | None = None) -> int:
    """Return the default `storage.slots` if the model fits that often, otherwise 1.

    Raises BadInputError if it does not fit with one slot either.
    """
    for storage in (Storage(), Storage(slots=1)):
        copies = storage.slots + is_head
        problems = check_fit(slot_dir, home, model_bytes, copies, storage.memory_limit, files)
        if not problems:
            return storage.slots
    raise BadInputError("; ".join(problems), remedy="choose another --slot-dir or --home, or a larger host")
