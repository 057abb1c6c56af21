"""Find the checkpoint folders in a trainer's output directory, and decide which are finished.

A folder is finished when it has the marker file or has stopped changing. A slime delta is finished when it has its
index, which is written last.
"""

from __future__ import annotations

import fnmatch
import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from ....storage.checkpoint.completeness import find_problem, has_weights, why_no_weights
from ....storage.checkpoint.file_kinds import is_index, is_weights, matches
from ....storage.checkpoint.reader import scan
from ....storage.errors import StorageError
from ..file_filter import DEFAULT_EXCLUDES, chosen_files, is_delta

Finished = Literal["auto", "marker", "index", "settled"]

OFFERED: Final = ".sender_ready"
ACKNOWLEDGED: Final = ".receiver_ready"
_FINISHED: Final = ".finished"
"""prime-rl's handshake: the trainer offers a step, waits for the acknowledgement, writes it and marks it finished."""

_SHARDS: Final = ("model-*-of-*.safetensors", "pytorch_model-*-of-*.bin")
_UNFINISHED: Final = ("tmp-*", "*.tmp", "*.incomplete")
"""Globs for the names that trainers give to folders while they write them."""


@dataclass(frozen=True, slots=True)
class FolderState:
    """A folder at one poll. `stamp` changes whenever any of its files does."""

    path: Path
    stamp: str
    newest_ns: int
    """When the newest file in it was last written."""
    marked: bool
    indexed: bool
    files: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """Size and modification time by relative path."""
    chosen: Sequence[str] = ()
    """The files that are not excluded."""
    marker_ns: int = 0

    @property
    def weights(self) -> dict[str, tuple[int, int]]:
        """The chosen weight files and shard indexes."""
        return {path: self.files[path] for path in self.chosen if is_weights(path) or is_index(path)}

    @property
    def written_ns(self) -> int:
        """When the weights or the marker were last written."""
        return max([self.marker_ns, *(time for _, time in self.weights.values())]) or self.newest_ns

    @property
    def content_stamp(self) -> str:
        """Like `stamp`, but it ignores excluded files."""
        return hashlib.sha256(ascii([(path, self.files[path]) for path in self.chosen]).encode()).hexdigest()[:32]

    @property
    def delta(self) -> bool:
        """Whether it holds changes instead of a checkpoint. Opens the index, which may be megabytes."""
        return self.indexed and is_delta(self.path)

    @property
    def name(self) -> str:
        """The folder's own name."""
        return self.path.name

    @property
    def age(self) -> tuple[int, list[int | str]]:
        """A sort key: when the folder was finished, and then the numbers in its name."""
        return self.written_ns, natural(self.name)


def natural(name: str) -> list[int | str]:
    """Return a sort key that puts step_9 before step_10. Text and numbers alternate, so keys are always comparable."""
    return [int(part) if part.isdigit() else part for part in re.split(r"([0-9]+)", name)]


def step_of(name: str) -> int | None:
    """The last number in a folder's name."""
    found = re.findall(r"[0-9]+", name)
    return int(found[-1]) if found else None


def look(directory: Path, match: str, marker: str, exclude: Sequence[str] = DEFAULT_EXCLUDES) -> list[FolderState]:
    """List the candidate folders in `directory`, oldest first. Raises OSError."""
    found = []
    for entry in os.scandir(directory):
        hidden = entry.name.startswith(".") or any(fnmatch.fnmatchcase(entry.name, each) for each in _UNFINISHED)
        if not hidden and fnmatch.fnmatchcase(entry.name, match) and entry.is_dir():
            sight = state_of(Path(entry.path), marker, exclude)
            if sight is not None:
                found.append(sight)
    return sorted(found, key=lambda each: (each.written_ns, each.path.is_symlink(), each.age))


def why_nothing_matches(directory: Path, match: str) -> str | None:
    """Point out a likely mistake in the arguments when `look` finds nothing. Raises OSError."""
    entries = [path for path in directory.iterdir() if not path.name.startswith(".")]
    folders = sorted(path.name for path in entries if path.is_dir())
    if folders and not fnmatch.filter(folders, match):
        return f"--match {match!r} matches none of the {len(folders)} folders in {directory}, such as {folders[0]}"
    if any(is_weights(path.name) for path in entries):
        return f"{directory} is itself a checkpoint: watch its parent, or use 'patchswarm publish'"
    return None


def state_of(path: Path, marker: str, exclude: Sequence[str]) -> FolderState | None:
    """Stat a folder's files. Return None if it is empty or vanishes meanwhile."""
    seen = hashlib.sha256()
    newest, names = 0, {}
    try:
        for folder, folders, files in os.walk(path, followlinks=True):
            folders.sort()
            for name in sorted(files):
                found = _stat(Path(folder, name))
                seen.update(os.fsencode(f"{folder}\0{name}\0{found.st_size} {found.st_mtime_ns} {found.st_ino}\0"))
                newest = max(newest, found.st_mtime_ns)
                names[Path(folder, name).relative_to(path).as_posix()] = found.st_size, found.st_mtime_ns
    except OSError:
        return None
    if not newest:
        return None
    indexed = any(is_index(name) and "/" not in name for name in names)
    markers = [names[name][1] for name in ((marker, _FINISHED) if marker == "STABLE" else (marker,)) if name in names]
    chosen = chosen_files(list(names), exclude)
    return FolderState(
        path, seen.hexdigest()[:32], newest, bool(markers), indexed, names, chosen, max(markers, default=0)
    )


def _stat(path: Path) -> os.stat_result:
    """Stat a file, or the link itself if it is broken: the completeness check then names it."""
    try:
        return path.stat()
    except OSError:
        return path.lstat()


class SettleTimer:
    """Tracks how long each folder has been unchanged."""

    def __init__(self, finished: Finished, settle_s: float) -> None:
        self._finished = finished
        self._settle_s = settle_s
        self._since: dict[str, tuple[str, float]] = {}

    def is_finished(self, sight: FolderState, now: float) -> bool:
        """Return whether a folder has the file that its trainer writes last, or has been unchanged for long enough."""
        stamp, since = self._since.get(sight.name, ("", now))
        if stamp != sight.stamp:
            since = now
            self._since[sight.name] = sight.stamp, now
        settled = now - since >= self._settle_s
        match self._finished:
            case "marker":
                return sight.marked
            case "index":
                return sight.indexed
            case "settled":
                return settled
        return sight.marked or (settled and OFFERED not in sight.files) or sight.delta

    def forget(self, names: set[str]) -> None:
        """Drop the timers of all folders except those in `names`."""
        self._since = {name: kept for name, kept in self._since.items() if name in names}


def missing(path: Path, *, needs_index: bool = False) -> str | None:
    """Say what a folder lacks to be a checkpoint, or return None if it is complete.

    With `needs_index`, Hugging Face shards must have their index, which `save_pretrained` writes after them.
    """
    try:
        with scan(path) as source:
            delta = is_delta(path)
            problem = find_problem(source, allow_delta=delta)
    except StorageError as error:
        return str(error).replace(f"{path}/", "")
    except OSError as error:
        return f"{error.filename or path}: {error.strerror}"
    if problem is not None or delta:
        return problem
    paths = [file.path for file in source.layout.files]
    if needs_index and any(matches(each, _SHARDS) for each in paths) and not any(map(is_index, paths)):
        return "its shards have no index yet (use --finished settled if the trainer writes none)"
    return None if has_weights(source.layout) else why_no_weights(source.layout)
