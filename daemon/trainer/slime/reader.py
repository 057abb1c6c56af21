"""Apply a slime delta to its base checkpoint, giving a checkpoint that can be published."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ....protocol.safetensors import LENGTH_BYTES, parse_header
from ....protocol.wire.layout import Placed, Role
from ....storage import lookup
from ....storage.checkpoint.reader import Source, scan
from ....storage.errors import StorageError
from ....storage.limits import usable_threads
from ...client.client import Client
from ...ipc.errors import UnknownStreamError, UnknownVersionError
from ...ipc.schemas import LeaseInfo
from .. import staging
from ..errors import StagingError
from ..tensors.shard_writer import write_at
from ..transport.room import make_room
from .format import DeltaError, Index, Unpacker, folder_name, new_hasher, number_of, pieces, read_index

THREADS: Final = usable_threads(8)
"""How many tensors are processed at once. Decompression, XOR and checksums release the GIL."""


@dataclass(frozen=True, slots=True)
class Change:
    """The location of one tensor's packed change in the delta's files, and the checksum of the new tensor."""

    file: int
    offset: int
    size_bytes: int
    checksum: str


@contextlib.contextmanager
def applied(folder: Path, client: Client, stream: str, root: Path) -> Iterator[Path]:
    """Apply a delta folder to the newest version of `stream`, and yield the resulting checkpoint, staged in `root`.

    That version's label (`weight_vNNNNNN`) must name the delta's base. Raises DeltaError if it does not, if the delta
    is damaged, or if a tensor's checksum differs from the trainer's.
    """
    index = read_index(folder)
    try:
        with staging.own_folder(root, stream) as staged:
            out = staged / "files"
            make_room(client, stream, staged)
            with client.lease(stream) as lease:  # it ends before the publish, which may overwrite the only slot
                check_base(stream, lease.info, index)
                apply_delta(folder, lease.path, out)
                with staging.reporting(root):
                    _copy_links(out)
            staging.share_with_group(out)
            yield out
    except (UnknownStreamError, UnknownVersionError):
        raise DeltaError(
            f"stream {stream!r} has no version here: publish the checkpoint that the engines were started with first, "
            f"with --label {folder_name(index.base_version)}"
        ) from None


def _copy_links(directory: Path) -> None:
    for link in [path for path in lookup.descendants(directory) if lookup.is_symlink(path)]:
        target = link.resolve()
        link.unlink()
        shutil.copyfile(target, link)


def check_base(stream: str, newest: LeaseInfo, index: Index) -> None:
    """Raise DeltaError, saying what to do, unless the newest version is the one that the delta builds on."""
    name, wanted, found = folder_name(index.version), folder_name(index.base_version), number_of(newest.label)
    if found == index.version:
        raise DeltaError(f"{name} is published already, as version {newest.version} of {stream!r}")
    if found != index.base_version:
        raise DeltaError(
            f"the delta {name} builds on {wanted}, but the newest version of {stream!r}, {newest.version}, is labelled "
            f"{newest.label!r}: publish the deltas in between, or a full checkpoint with --label {wanted}"
        )


def apply_delta(folder: Path, base: Path, out: Path) -> None:
    """Apply the delta in `folder` to the checkpoint in `base`, and write the result to the new folder `out`.

    Unchanged files become links into `base`. Raises DeltaError or StagingError, after which `out` is unusable.
    """
    index = read_index(folder)
    try:
        with scan(folder) as delta, scan(base) as old:
            changes = _changes(folder, index, delta)
            _Application(index, delta, old, changes, out).run(base)
            delta.check_unchanged()
            old.check_unchanged()
    except StorageError as error:
        raise DeltaError(str(error)) from None
    except OSError as error:
        raise StagingError(f"{out.parent}: cannot stage here: {error.strerror}") from None


class _Application:
    def __init__(self, index: Index, delta: Source, old: Source, changes: dict[str, Change], out: Path) -> None:
        self._index = index
        self._delta = delta
        self._old = old
        self._changes = changes
        self._out = out

    def run(self, base: Path) -> None:
        tensors = {placed.region.name: placed for placed in self._old.layout.placed() if _is_tensor(placed)}
        if unknown := sorted(self._changes.keys() - tensors.keys()):
            raise DeltaError(
                f"{self._delta.directory} changes {len(unknown)} tensors that its base lacks, such as "
                f"{unknown[0]!r}: it belongs to another model"
            )
        rewritten = {tensors[name].file for name in self._changes}
        self._out.mkdir(parents=True)
        with contextlib.ExitStack() as stack:
            fds: dict[int, int] = {}
            for number, file in enumerate(self._old.layout.files):
                target = self._out / file.path
                target.parent.mkdir(parents=True, exist_ok=True)
                if number in rewritten:
                    fds[number] = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
                    stack.callback(os.close, fds[number])
                else:
                    target.symlink_to(base / file.path)
            work = [placed for placed in self._old.layout.placed() if placed.file in rewritten]
            with ThreadPoolExecutor(THREADS) as pool:
                try:
                    for _ in pool.map(lambda placed: self._write(placed, fds[placed.file]), work):
                        pass
                except BaseException:
                    pool.shutdown(cancel_futures=True)
                    raise

    def _write(self, placed: Placed, fd: int) -> None:
        """Write one region's new bytes."""
        change = self._changes.get(placed.region.name) if _is_tensor(placed) else None
        size = placed.region.size
        if change is None:
            for offset, length in pieces(size):
                write_at(fd, self._old.read(placed.file, placed.offset + offset, length).data, placed.offset + offset)
            return
        packed = self._delta.read(change.file, change.offset, change.size_bytes)
        unpacker = Unpacker(placed.region.name, packed, size, self._index.encoding)
        hasher = new_hasher(self._index.checksum)
        for offset, length in pieces(size):
            piece = self._old.read(placed.file, placed.offset + offset, length)
            unpacker.apply(piece, offset)
            hasher.update(piece)
            write_at(fd, piece.data, placed.offset + offset)
        unpacker.finish()
        if hasher.hexdigest() != change.checksum:
            raise DeltaError(
                f"tensor {placed.region.name!r} does not match its checksum in {self._delta.directory}: the base is "
                "not the one it builds on, or the delta is damaged"
            )


def _changes(folder: Path, index: Index, delta: Source) -> dict[str, Change]:
    """Return each tensor's change. Raises DeltaError unless the files hold exactly the tensors in the index."""
    changes: dict[str, Change] = {}
    checksums: dict[int, dict[str, str]] = {}
    for placed in delta.layout.placed():
        path, region = delta.layout.files[placed.file].path, placed.region
        if region.role is Role.HEADER:
            checksums[placed.file] = _metadata(delta, placed)
        elif _is_tensor(placed):
            checksum = checksums[placed.file].get(region.name)
            if index.files.get(region.name) != path or region.dtype != "U8" or checksum is None:
                raise DeltaError(f"{folder / path}: tensor {region.name!r} does not match the index, or is not a delta")
            changes[region.name] = Change(placed.file, placed.offset, region.size, checksum)
    if missing := sorted(index.files.keys() - changes.keys()):
        raise DeltaError(
            f"{folder}: the change of tensor {missing[0]!r} should be in {index.files[missing[0]]!r} and is not there: "
            "the delta is incomplete"
        )
    return changes


def _metadata(delta: Source, header: Placed) -> dict[str, str]:
    metadata = parse_header(delta.read(header.file, LENGTH_BYTES, header.region.size - LENGTH_BYTES).tobytes()).metadata
    return metadata if isinstance(metadata, dict) else {}


def _is_tensor(placed: Placed) -> bool:
    return placed.region.role is Role.TENSOR
