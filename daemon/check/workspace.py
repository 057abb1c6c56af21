"""Manage the temporary folder of a check, and link the user's model into it without copying or changing it."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ...storage import lookup
from ...storage.checkpoint.completeness import find_problem
from ...storage.checkpoint.reader import Source, scan
from ...storage.cleaners import protected
from ...storage.errors import StorageError
from ..config.units import format_size
from ..errors import BadInputError, reason
from ..trainer.file_filter import DEFAULT_EXCLUDES, chosen_files, files_below
from .steps import changes_anything

_LOCK: Final = "check.lock"
_SLOT_SHARE: Final = 1.25
"""One slot with its undo journal and the patches, as a multiple of the model's size."""
_FIXED_BYTES: Final = 256 << 20
_FULL_BYTES: Final = 64 << 20
_LARGER: Final = "give --work-dir a folder on a larger disk"


@contextlib.contextmanager
def temporary_folder(parent: Path) -> Iterator[Path]:
    """Yield a private folder, and delete it afterwards. Also delete those of checks that were killed on this host."""
    host = hashlib.sha256(os.fsencode(os.uname().nodename)).hexdigest()[:8]  # other hosts may not see a lock
    prefix = f"patchswarm-check-{host}-"
    try:
        parent.mkdir(parents=True, exist_ok=True)
        for each in parent.glob(f"{prefix}{'?' * 8}/{_LOCK}"):
            _remove_if_abandoned(each)
        folder = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    except OSError as error:
        raise BadInputError(f"cannot make a temporary folder in {parent}: {reason(error)}") from None
    try:
        with protected(folder), (folder / "new.lock").open("w") as lock:
            with contextlib.suppress(OSError):  # without locks, no other check takes the folder for abandoned
                fcntl.flock(lock, fcntl.LOCK_EX)
                Path(lock.name).rename(folder / _LOCK)
            yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _remove_if_abandoned(lock: Path) -> None:
    with contextlib.suppress(OSError):  # its check is running
        if lock.parent.lstat().st_uid == os.geteuid():
            with lock.open("r+") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(lock.parent)


def open_model(model: Path, links: Path) -> Source:
    """Link the files that `publish` would choose into `links`, and scan them. Raises BadInputError."""
    if not any(lookup.is_file(model / name) for name in ("config.json", "params.json")):
        raise BadInputError(f"{model} has no config.json", remedy="give the folder of a whole model")
    for name in chosen_files(files_below(model), (*DEFAULT_EXCLUDES, ".git", ".cache")):
        (links / name).parent.mkdir(parents=True, exist_ok=True)
        (links / name).symlink_to(model / name)
    try:
        with scan(links) as source:  # it opens its files again when they are read
            problem = find_problem(source)
    except StorageError as error:
        raise BadInputError(str(error).replace(str(links), str(model))) from None
    if problem or not changes_anything(source):
        raise BadInputError(f"{model}: {problem or 'it has no weights in safetensors files, which deltas need'}")
    return source


def require_space(folder: Path, model_bytes: int, slots: int) -> int:
    """Return the bytes that a check with `slots` slots needs. Raises BadInputError unless they are free in `folder`."""
    need, free = int(slots * _SLOT_SHARE * model_bytes) + _FIXED_BYTES, shutil.disk_usage(folder).free
    if need > free:
        raise BadInputError(
            f"{folder} has {format_size(free)} free, but the check of this model needs {format_size(need)}",
            remedy=_LARGER,
        )
    return need


async def watch_space(folder: Path) -> None:
    """Raise BadInputError once the disk is full. The daemons would wait for room."""
    while shutil.disk_usage(folder).free > _FULL_BYTES:  # noqa: ASYNC110 -- there is no event for that
        await asyncio.sleep(1)
    raise BadInputError(f"the disk of {folder} is full", remedy=_LARGER)
