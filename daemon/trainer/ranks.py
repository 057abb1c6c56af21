"""Assemble a checkpoint from the files that several ranks stage in a shared directory.

Each rank writes a marker last, which lists its files. The commit waits for all markers, so a dead rank causes an error
that names it, and no version. The marker also says which call it is from, because a label that is empty or used again
does not name one step.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ...storage.files import Files
from .calls import Call, common_call
from .errors import BadTensorError, OutOfStepError, RankMissingError, StagingError
from .staging import hold, rank_folder, rank_path, ranks_folder, release, remove_older_ranks, reporting
from .tensors.arrays import Spec
from .tensors.shard_writer import DISK, Written, write_small

DONE_NAME: Final = "done.json"
INDEX_NAME: Final = "model.safetensors.index.json"
FORMAT: Final = 1
_LOOK_AGAIN_S: Final = 0.1
"""The interval at which markers are polled. A network file system sends no change events."""


def default_attempt() -> str:
    """Return torchrun's run ID and restart count, which separate one start of a job from the next."""
    run, restart = os.environ.get("TORCHELASTIC_RUN_ID", ""), os.environ.get("TORCHELASTIC_RESTART_COUNT", "")
    return f"{run}/{restart}" if run else ""


@dataclass
class Turn:
    """A rank's consecutive `stage` calls with one label and `attempt`."""

    folder: Path
    """The rank's own staging folder."""
    label: str
    number: int = 0
    is_staged: bool = False
    is_reused: bool = False
    """Whether a commit has already used this label, so that a later call is a new step and not a retry."""


_TURNS: Final[dict[tuple[Path, str, int], Turn]] = {}
"""The turns by staging root, stream and rank.

They outlive a `Publisher`, which a program may make anew at each step.
"""


def begin_turn(folder: Path, stream: str, rank: int, label: str) -> Turn:
    """Count a call in which a rank stages its part of the version in `folder`."""
    key, own = (folder.parent, stream, rank), rank_path(folder, rank)
    if key not in _TURNS or _TURNS[key].folder != own:
        _TURNS[key] = Turn(own, label)
    turn = _TURNS[key]
    turn.is_reused |= turn.is_staged and not (own / DONE_NAME).exists()
    turn.number, turn.is_staged = turn.number + 1, False
    return turn


@contextlib.contextmanager
def staging_part(root: Path, stream: str, label: str, attempt: str | None, rank: int) -> Iterator[tuple[Path, Turn]]:
    """Yield an empty folder for a rank's files, and its turn. The folder is removed if the block fails."""
    attempt = default_attempt() if attempt is None else attempt
    folder = ranks_folder(root, stream, label, attempt)
    turn = begin_turn(folder, stream, rank, label)
    mine = rank_folder(folder, rank)
    try:
        hold(root, mine, attempt)
        yield mine, turn
    except BaseException:
        release(mine)
        shutil.rmtree(mine, ignore_errors=True)
        raise


@contextlib.contextmanager
def committing(root: Path, stream: str, label: str, attempt: str | None) -> Iterator[Path]:
    """Yield the folder that the ranks share, and remove it afterwards. Older ones are removed first."""
    attempt = default_attempt() if attempt is None else attempt
    folder = ranks_folder(root, stream, label, attempt)
    remove_older_ranks(root, stream, folder)  # before the lock, which would make the folder newer
    try:
        hold(root, folder, attempt)
        yield folder
    finally:
        release(folder)
        shutil.rmtree(folder, ignore_errors=True)


def mark_done(
    folder: Path, world: int, written: Sequence[Written], turn: Turn | None = None, *, is_auto: bool = False
) -> None:
    """Write the marker that says a rank's files are complete, and whether they were cast with dtype="auto"."""
    files = {each.path.name: {name: _encoded(spec) for name, spec in each.specs.items()} for each in written}
    marker: dict[str, object] = {"format": FORMAT, "world": world, "files": files, "auto": is_auto}
    if turn is not None:
        names_step = bool(turn.label) and not turn.is_reused
        marker["call"] = {"label": turn.label, "number": turn.number, "names_step": names_step}
    making = folder / f".{DONE_NAME}"
    making.write_text(json.dumps(marker), encoding="utf-8")
    making.replace(folder / DONE_NAME)
    if turn is not None:
        turn.is_staged = True


def take_parts(folder: Path, world: int, timeout_s: float) -> tuple[list[Written], bool]:
    """Wait for all ranks' parts, and move them to where a rank's next call cannot replace them.

    Returns their files in the order of the ranks, and whether all were cast with dtype="auto". Raises the errors of
    `wait_for` and `join_parts`.
    """
    folders = [rank_path(folder, rank) for rank in range(world)]
    wait_for(folders, timeout_s)
    taken = [_take(own, rank) for rank, own in enumerate(folders)]
    return join_parts(taken), all(marker.get("auto") for _, marker in taken)


def wait_for(folders: Sequence[Path], timeout_s: float) -> None:
    """Wait until each rank's folder has its marker. Raises RankMissingError, which names the late ranks."""
    deadline = time.monotonic() + timeout_s
    while missing := [rank for rank, own in enumerate(folders) if not (own / DONE_NAME).exists()]:
        if time.monotonic() >= deadline:
            named = ", ".join(map(str, missing[:8])) + (", …" if len(missing) > 8 else "")
            raise RankMissingError(
                f"rank {named} of {len(folders)} has not staged its part after {timeout_s:g} s: nothing is published; "
                "did it die, or use another label or staging folder? Stage on all ranks again, with a new label"
            )
        time.sleep(_LOOK_AGAIN_S)


def join_parts(parts: Sequence[tuple[Path, Mapping[str, Any]]]) -> list[Written]:
    """Return the files of all ranks, given each one's folder and marker.

    Raises StagingError if ranks disagree on their number, OutOfStepError for parts from different calls, and
    BadTensorError for a tensor that two ranks have written.
    """
    calls = {rank: marker["call"] for rank, (_, marker) in enumerate(parts) if "call" in marker}  # 0.2.0 writes none
    if not all(each["names_step"] for each in calls.values()):
        common_call({rank: Call(each["label"], each["number"], 0) for rank, each in calls.items()})
    written: list[Written] = []
    owner: dict[str, int] = {}
    for rank, (own, marker) in enumerate(parts):
        for each in _files_of(own, marker, rank, len(parts)):
            for name in each.specs:
                if owner.setdefault(name, rank) != rank:
                    raise BadTensorError(
                        f"tensor {name!r} was staged by rank {owner[name]} and by rank {rank}: only one may write it"
                    )
            written.append(each)
    return written


def assemble(written: Sequence[Written], folder: Path, stem: str = "model", files: Files = DISK) -> None:
    """Move the files into `folder` under the names that Hugging Face gives them, with an index if they are several."""
    used = [each for each in written if each.specs]
    total = len(used)
    index: dict[str, str] = {}
    for number, each in enumerate(used, 1):
        name = shard_name(number, total, stem)
        files.rename(each.path, folder / name)
        index |= dict.fromkeys(each.specs, name)
    if total > 1:
        size = sum(spec.size_bytes for each in used for spec in each.specs.values())
        write_small(files, folder / INDEX_NAME, shard_index(index, size))


def shard_name(number: int, total: int, stem: str = "model") -> str:
    """Return Hugging Face's name for a weight file. `number` counts from 1."""
    return f"{stem}.safetensors" if total == 1 else f"{stem}-{number:05}-of-{total:05}.safetensors"


def shard_index(weight_map: Mapping[str, str], size_bytes: int) -> bytes:
    """Return the index that maps each tensor to its file."""
    return json.dumps({"metadata": {"total_size": size_bytes}, "weight_map": weight_map}, indent=2).encode() + b"\n"


def specs_of(written: Sequence[Written]) -> dict[str, Spec]:
    """Return the specs of all tensors, by name."""
    return {name: spec for each in written for name, spec in each.specs.items()}


def _take(own: Path, rank: int) -> tuple[Path, Mapping[str, Any]]:
    """Move a rank's part to where its next call cannot replace it. Return that folder and the marker."""
    taken = own.with_name(f"{own.name}.taken")
    shutil.rmtree(taken, ignore_errors=True)  # left by a commit that was killed
    with reporting(own):
        try:
            return own.rename(taken), read_marker(taken)
        except FileNotFoundError:
            raise OutOfStepError(
                f"nothing was published: rank {rank} began to stage again during the commit",
                remedy="give each step a label of its own",
            ) from None


def read_marker(own: Path) -> Mapping[str, Any]:
    """Return the marker in a rank's folder."""
    marker: Mapping[str, Any] = json.loads((own / DONE_NAME).read_text(encoding="utf-8"))
    return marker


def _files_of(folder: Path, document: Mapping[str, Any], rank: int, world: int) -> Iterator[Written]:
    if document["format"] != FORMAT:
        raise StagingError(f"rank {rank} staged with another version of patchswarm: use the same one on all ranks")
    if document["world"] != world:
        raise StagingError(
            f"rank {rank} staged as one of {document['world']}, but {world} are to be committed: "
            "give all ranks the same world"
        )
    for name, specs in document["files"].items():
        yield Written(folder / name, {tensor: _decoded(spec) for tensor, spec in specs.items()})


def _encoded(spec: Spec) -> list[Any]:
    return [spec.dtype, list(spec.shape), spec.size_bytes, spec.width_bytes]


def _decoded(spec: list[Any]) -> Spec:
    dtype, shape, size, width = spec
    return Spec(dtype, tuple(shape), size, width)
