"""Rebuild a damaged or lost catalog from its readable rows, the signed log and the slots.

A high-water mark becomes the highest that the old catalog or any slot shows. If leases cannot be read, every slot
is treated as still mapped by a reader.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..protocol.errors import MessageError
from ..protocol.ids import check_stream_name
from ..protocol.wire.messages import ObjectKind
from . import lookup
from .catalog.database import Catalog, LeaseRow, Mark, log_path
from .catalog.signed_log import SETTING, SignedLog
from .errors import CatalogError, HomeError, NotNewerError, SlotStateError
from .files import Files, exists, remove_file, sync_folder
from .slots.disk.root import HOME_KEY, home_of
from .slots.disk.state import Phase, SlotState, read_state
from .slots.leases import LeaseState


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """The result of rebuilding a damaged or lost catalog."""

    reason: str
    kept_as: Path | None
    """The damaged file, under its new name; None when there was none."""
    objects: int
    """Signed objects that could still be read, from the file or from the signed log."""
    marks: int
    leases_lost: bool
    """Whether leases were unreadable. If so, a slot is retired once it is not current, since a reader may have it."""


def open_catalog(path: Path, slot_dir: Path, files: Files | None = None) -> tuple[Catalog, Rebuilt | None]:
    """Open the catalog at `path`. Rebuild it if it is damaged, or if it is missing although its signed log exists.

    A damaged file is kept under another name. Raises CatalogError for a catalog of a later format.

    The new catalog is filled under a temporary name and renamed when it is complete, so a crash during the rebuild
    loses no high-water mark.
    """
    files = files or Files()
    made = path.with_name(path.name + ".rebuilt")
    if exists(files, made) and not exists(files, path):
        files.rename(made, path)
    if exists(files, path) or not exists(files, log_path(path)):
        try:
            return Catalog(path, files), None
        except CatalogError as error:
            if error.later_format:
                raise
            reason = str(error)
    else:
        reason = f"{path} is missing"
    draft = path.with_name(path.name + ".rebuilding")
    for leftover in (draft, made):
        _remove(files, leftover)
    catalog = Catalog(draft, files, logged=False)
    try:
        rebuilt = _fill(catalog, path, slot_dir, files, reason)
        catalog.fold()
    except CatalogError:
        catalog.close()
        _remove(files, draft)
        raise
    finally:
        catalog.close()
    _remove(files, draft, but=draft)
    files.rename(draft, made)
    if rebuilt.kept_as is not None:
        _set_aside(files, path, rebuilt.kept_as)
    files.rename(made, path)
    sync_folder(files, path.parent)
    return Catalog(path, files), rebuilt


def _remove(files: Files, path: Path, *, but: Path | None = None) -> None:
    for each in (Path(f"{path}-wal"), Path(f"{path}-shm"), path):
        if each != but:
            remove_file(files, each)


def _set_aside(files: Files, path: Path, aside: Path) -> None:
    # The main file goes last: as long as it is there, the next start finds it damaged again.
    for suffix in ("-wal", "-shm", ""):
        if exists(files, Path(f"{path}{suffix}")):
            files.rename(Path(f"{path}{suffix}"), Path(f"{aside}{suffix}"))


def _free_name(files: Files, path: Path) -> Path:
    number = 1
    while exists(files, aside := path.with_name(f"{path.name}.damaged-{number}")):
        number += 1
    return aside


def _fill(catalog: Catalog, damaged: Path, slot_dir: Path, files: Files, reason: str) -> Rebuilt:
    states = list(_slot_states(files, slot_dir))
    objects: dict[bytes, tuple[ObjectKind, bytes, bytes]] = {}
    for name, kind, data in _salvage(damaged, "objects", [bytes, int, bytes]):
        with suppress(ValueError):
            objects[name] = (ObjectKind(kind), name, data)
    settings: dict[str, bytes] = {}
    for name, data in _salvage(damaged, "settings", [bytes, bytes]):
        with suppress(ValueError):
            settings[name.decode()] = data
    for entry in SignedLog(log_path(damaged), files).read().values():
        if entry.what == SETTING:
            settings.setdefault(entry.name.decode(), entry.data)
        else:
            with suppress(ValueError):
                objects.setdefault(entry.name, (ObjectKind(entry.what), entry.name, entry.data))
    catalog.put_objects(objects.values())
    for key, value in settings.items():
        catalog.put(key, value)
    home = home_of(slot_dir, files)
    if home is not None and HOME_KEY not in settings:
        catalog.put(HOME_KEY, home)
    marks = _marks(damaged, states)
    for stream, mark in marks.items():
        with suppress(NotNewerError):
            catalog.raise_mark(stream, *mark)
    lost = not _restore_leases(catalog, damaged)
    if lost:
        for state in states:
            catalog.put_lease(
                LeaseRow(
                    f"lost-{state.stream}-{state.epoch}-{state.version}",
                    state.stream,
                    state.epoch,
                    state.version,
                    state.manifest,
                    0.0,
                    LeaseState.EXPIRED,
                    files.boot_id(),
                )
            )
    there = any(exists(files, Path(f"{damaged}{suffix}")) for suffix in ("", "-wal"))
    kept_as = _free_name(files, damaged) if there else None
    return Rebuilt(reason, kept_as, len(objects), len(marks), lost)


def _slot_states(files: Files, slot_dir: Path) -> Iterator[SlotState]:
    if not exists(files, slot_dir):
        return
    for stream in files.entries(slot_dir):
        if stream.is_folder or lookup.is_dir(slot_dir / stream.name):  # a link leads to slots in RAM
            for entry in files.entries(slot_dir / stream.name):
                with suppress(FileNotFoundError, NotADirectoryError, SlotStateError, HomeError):
                    state = read_state(files, slot_dir / stream.name / entry.name)
                    if state.phase is Phase.READY and state.stream == stream.name:
                        yield state


def _marks(damaged: Path, states: Sequence[SlotState]) -> dict[str, Mark]:
    found: dict[str, Mark] = {}
    rows: list[tuple[Any, ...]] = [(each.stream.encode(), each.epoch, each.version, each.manifest) for each in states]
    for row in [*rows, *_salvage(damaged, "marks", [bytes, int, int, bytes])]:
        with suppress(ValueError, MessageError):
            stream, mark = check_stream_name(row[0].decode()), Mark(*row[1:])
            if len(mark.manifest) == 32 and (stream not in found or mark > found[stream]):
                found[stream] = mark
    return found


def _restore_leases(catalog: Catalog, damaged: Path) -> bool:
    """Copy the old catalog's leases, and return whether all could be read."""
    try:
        with closing(_open_damaged(damaged)) as database:
            rows = database.execute("SELECT * FROM leases").fetchall()
        for row in rows:
            if [*map(type, row)] != [bytes, bytes, int, int, bytes, float, int, bytes]:
                return False
            catalog.put_lease(LeaseRow(row[0].decode(), row[1].decode(), *row[2:]))
    except (sqlite3.Error, ValueError, CatalogError):
        return False
    return True


def _open_damaged(path: Path) -> sqlite3.Connection:
    """Open a catalog so that its text reads as bytes, because damage may have turned either into the other."""
    database = sqlite3.connect(f"file:{path}?mode=ro", uri=True)
    database.text_factory = bytes
    return database


def _salvage(damaged: Path, table: str, types: list[type]) -> Iterator[tuple[Any, ...]]:
    """Yield the readable rows of a damaged table, scanning from each end up to the first error. Rows may repeat."""
    for order in ("ASC", "DESC"):
        with suppress(sqlite3.Error), closing(_open_damaged(damaged)) as database:
            for row in database.execute(f"SELECT * FROM {table} ORDER BY 1 {order}"):  # noqa: S608 - our own names
                if [*map(type, row)] == types:
                    yield row
