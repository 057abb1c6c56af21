"""Decide whether a watched folder holds a new checkpoint, or one that was already handled.

Publishing an old folder again would roll the fleet back. Pruning, annotating, touching, renaming, copying or linking
a folder therefore does not make it new. Writing its weights again does, as a run that resumes from an earlier step
will.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from ....protocol import ids
from ....storage.checkpoint.file_kinds import is_index, is_weights, matches
from ....storage.checkpoint.reader import scan
from ....storage.limits import usable_threads
from ....storage.verify import block_digests
from .checkpoint_folders import FolderState, natural
from .watcher_state import Done

_ENGINE_FILES: Final = ("*config.json", "tokenizer*", "*token*.json", "vocab.*", "merges.txt", "chat_template.*")
_SAMPLES: Final = 64
_SAMPLE_BYTES: Final = 16 * 1024


def sample(folder: FolderState) -> str:
    """Hash up to 1 MiB of each weight file, evenly spread. Return "" if a file cannot be read."""
    digest = hashlib.sha256()
    try:
        for path, (size, _) in sorted(folder.weights.items()):
            with (folder.path / path).open("rb") as file:
                for offset in range(0, size, max(_SAMPLE_BYTES, size // _SAMPLES)):
                    file.seek(offset)
                    digest.update(file.read(_SAMPLE_BYTES))
    except OSError:
        return ""
    return digest.hexdigest()[:32]


def content_of(checkpoint: Path) -> str:
    """Return the `VersionInfo.content` of a version with these files. Reads them all. Raises StorageError, OSError."""
    with scan(checkpoint) as source:
        return ids.digest(block_digests(source, usable_threads())).hex()


def is_rewritten(folder: FolderState, done: Done, *, latest: bool) -> bool:
    """Return whether a handled folder has new weights.

    In the `latest` folder, a late config or tokenizer counts too.
    """
    changed = {path for path, seen in folder.files.items() if done.files.get(path) != seen}
    if latest and any(is_weights(path) or is_index(path) or matches(path, _ENGINE_FILES) for path in changed):
        return not changed.isdisjoint(folder.chosen)
    # A new file beside the old weights is a conversion of them, not a new step.
    old = folder.weights.keys() & done.files.keys()
    return not changed.isdisjoint(old or folder.weights)


def stale_shard(folder: FolderState, done: Done) -> str | None:
    """Return a shard of the previous save that the trainer has not overwritten yet, if it has overwritten others."""
    shards = [path for path in folder.weights if "-of-" in path and path in done.files]
    stale = [path for path in shards if done.files[path] == folder.files[path]]
    return stale[0] if 0 < len(stale) < len(shards) else None


def reason_to_skip(folder: FolderState, history: Mapping[str, Done], latest: str | None) -> str | None:
    """Say why a finished folder must not become a version, or return None. `latest` was published last."""
    if folder.delta or latest is None:
        return None
    sampled = sample(folder)
    for name, done in history.items():
        if done.outcome == "refused" or name == folder.name == latest:
            continue
        if name == folder.name:
            if not done.gone and folder.marker_ns == done.marker_ns and done.sample == sampled:
                return "its weights have not changed"
        elif done.sample == sampled:
            same_files = all(done.files.get(path) == folder.files[path] for path in folder.chosen)
            # A copy such as "best" has new timestamps. A trainer that returns to old weights continues its numbering.
            old_copy = sampled not in ("", history[latest].sample) and natural(folder.name)[::2] != natural(name)[::2]
            if same_files or old_copy:
                return f"it is the same checkpoint as {name}"
    if folder.written_ns < history[latest].written_ns and natural(folder.name) < natural(latest):
        return f"a newer folder, {latest}, is already published"
    return None


def precedes(folder: FolderState, other: FolderState) -> bool:
    """Return whether `folder` is an earlier step: by number if the names differ only in numbers, otherwise by time."""
    mine, theirs = natural(folder.name), natural(other.name)
    return mine < theirs if mine[::2] == theirs[::2] else folder.written_ns < other.written_ns
