"""Select the files of a trainer's directory that belong in a version."""

from __future__ import annotations

import fnmatch
import json
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from ...storage import lookup
from ...storage.checkpoint.file_kinds import TRAINING_STATE, is_index, is_weights, matches
from ..errors import BadInputError, reason

_MARKERS: Final = ("STABLE", "NCCL_READY", ".finished", ".started", ".sender_ready", ".receiver_ready")
DEFAULT_EXCLUDES: Final = (*TRAINING_STATE, *_MARKERS)
"""Training state and marker files. Excluding all of these also drops duplicate weights."""

_FSDP_COPIES: Final = ("pytorch_model_fsdp*.bin", "pytorch_model_fsdp*/*", "model_world_size_*.pt")
_OTHER_FORMATS: Final = ("consolidated*", "original/*", "onnx/*", "metal/*", "tf_model*", "flax_model*")
_DUPLICATES: Final = (
    (("model.safetensors", "model.safetensors.index.json"), ("pytorch_model*", *_FSDP_COPIES, *_OTHER_FORMATS)),
    (("pytorch_model.bin", "pytorch_model.bin.index.json"), (*_FSDP_COPIES, *_OTHER_FORMATS)),
    (("adapter_model.safetensors",), ("adapter_model.bin", *_FSDP_COPIES)),
)
"""The files that engines load first, and the copies of the same weights that they make unnecessary."""

INDEX_SUFFIX: Final = ".safetensors.index.json"
_OWN_PREFIX: Final = ".patchswarm"


def files_below(directory: Path) -> list[str]:
    """Return the paths of all files below a directory, with '/' separators. Follows symlinks. Raises BadInputError."""
    found: list[str] = []
    try:
        for folder, folders, names in os.walk(directory, followlinks=True, onerror=_raise):
            folders.sort()
            below = Path(folder).relative_to(directory).as_posix()
            found += [
                name if below == "." else f"{below}/{name}"
                for name in sorted(names)
                if not _is_special(Path(folder, name))
            ]
    except OSError as error:
        raise BadInputError(f"{error.filename or directory}: cannot be read: {reason(error)}") from None
    return [path for path in found if not path.startswith(_OWN_PREFIX)]


def chosen_files(paths: Sequence[str], exclude: Sequence[str], *, duplicates: bool = False) -> list[str]:
    """Return the paths that no glob of `exclude` matches. A glob that matches a directory excludes its contents."""
    patterns = [each.removeprefix("./") for each in ([exclude] if isinstance(exclude, str) else exclude)]
    folders = [each.rstrip("/") for each in patterns if each not in DEFAULT_EXCLUDES]
    chosen = [
        path
        for path in paths
        if not matches(path, patterns) and not any(matches(str(each), folders) for each in Path(path).parents[:-1])
    ]
    if duplicates or not set(patterns) >= set(DEFAULT_EXCLUDES):
        return chosen
    copies = [each for preferred, others in _DUPLICATES if not set(preferred).isdisjoint(chosen) for each in others]
    return [path for path in chosen if not any(_matches_at_top(path, each) for each in copies)]


def side_files_in(directory: Path) -> list[str]:
    """Return the paths of a checkpoint's files other than weights, indexes, training state and download caches."""
    paths = chosen_files(files_below(directory), (*DEFAULT_EXCLUDES, ".git", ".cache"))
    return [path for path in paths if not is_weights(path) and not is_index(path)]


def link_side_files(directory: Path, files: Path) -> None:
    """Link the side files of `directory` into `files`, except those that exist there."""
    for path in side_files_in(directory):
        if not (files / path).exists():
            _link(directory.absolute() / path, files / path)


def copy_side_files(directory: Path, files: Path) -> None:
    """Like `link_side_files`, but copy them, so that the daemon needs no access to `directory`."""
    for path in side_files_in(directory):
        if not lookup.exists(files / path):
            (files / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(directory / path, files / path)


def is_delta(directory: Path) -> bool:
    """Return whether a directory is a slime delta instead of a checkpoint."""
    try:
        index = json.loads((directory / f"model{INDEX_SUFFIX}").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    return isinstance(index, dict) and isinstance(index.get("metadata"), dict) and "delta_encoding" in index["metadata"]


def _matches_at_top(path: str, pattern: str) -> bool:
    return ("/" in pattern) == ("/" in path) and fnmatch.fnmatchcase(path, pattern)


def _link(target: Path, link: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(target)


def _is_special(path: Path) -> bool:
    """Return whether a path is a pipe, socket or device. The daemon skips those, and reports broken symlinks."""
    return not path.is_file() and path.exists()


def _raise(error: OSError) -> None:
    raise error
