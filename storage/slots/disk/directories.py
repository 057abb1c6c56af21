"""Create, rename and recover a stream's slot directories.

Under `<slot_dir>/<stream>/`, `v<N>` is a committed version, `.twin-<N>` its standby copy, `.building` the slot being
written and `.trash-<N>` one being deleted. The state file, not the name, says what a directory holds. A crash may
follow any step; the right column shows how the next start recovers:

    take      rename to .building          state still READY or TWIN: `open` renames it back
              state BUILDING or UNDO       journal empty: nothing was touched
    write     journal entry, then bytes    BUILDING: copied back from a slot with the same manifest, else dropped;
                                           UNDO: old bytes written back
    settle    half-made files removed
              layout file, state READY     the version counts as committed: `open` renames the directory
              journal removed
              rename to v<N> or .twin-<N>
    drop      rename to .trash-…           `open` removes it
"""

from __future__ import annotations

import errno
import math
import os
import re
import stat
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from ....protocol.wire.layout import Layout
from ...checkpoint.mapped_files import MappedFiles
from ...errors import HomeError, NoSpaceError, SlotStateError, StorageError
from ...files import Files, make_folders, mode_of, remove_file, remove_tree, sync_folder
from ...ram_folder import RamFolder
from .integrity import SlotTree
from .journal import WHOLE, Touched, read_journal
from .page_cache import write_back
from .relayout import renew_inodes, restore
from .state import (
    BACKUP_NAME,
    JOURNAL_NAME,
    LAYOUT_NAME,
    STATE_NAME,
    Phase,
    SlotState,
    read_layout,
    read_state,
    write_layout,
    write_state,
)
from .undo import roll_back

_BUILDING: Final = ".building"
_BESIDE: Final = ".building-beside"
_TWIN: Final = ".twin-"
_TRASH: Final = ".trash-"
_FOREIGN: Final = ".foreign-"
_TRANSIENT: Final = {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM}
_OURS: Final = re.compile(r"v[0-9]+|\.twin-[0-9]+|\.building(-beside)?")


class _StoppedError(Exception):
    """A rollback was stopped. It is not a StorageError, because that would cause the directory to be dropped."""


@dataclass(slots=True, eq=False)
class Directory:
    """One slot directory. `suspect`: not verified since a reboot or a change by another process."""

    state: SlotState
    suspect: bool
    mapped: MappedFiles
    verified: bytes = b""
    """The fingerprint at the start of the latest verification."""
    exposed: bool = False
    """Whether a reader may have used it since a commit last hashed it. If so, damage in it becomes a doubt."""
    misread: bool = False
    """Whether a reader may have seen the change that made it suspect. Dropping it unverified then records a doubt."""
    cached: bool = True
    """Whether the directory's pages may be in the page cache."""
    proven_s: float = -math.inf
    """The monotonic time at which the directory was marked as verified."""
    synced: SlotState | None = None
    """The directory's state when all of it was last made durable."""

    @property
    def path(self) -> Path:
        """The directory's current path."""
        return self.mapped.directory

    @property
    def layout(self) -> Layout:
        """The layout of the directory's files."""
        return self.mapped.layout

    @property
    def order(self) -> tuple[int, int]:
        """The (epoch, version) pair by which versions are sorted."""
        return self.state.epoch, self.state.version

    @property
    def is_whole(self) -> bool:
        """Whether it is presumed intact: it holds a version, and is neither suspect nor withdrawn."""
        return bool(self.state.manifest) and not self.suspect and not self.state.withdrawn

    @property
    def is_ready(self) -> bool:
        """Whether it holds a committed version, as opposed to a standby copy or an unfinished update."""
        return self.state.phase is Phase.READY


class Directories:
    """All slot directories of a stream but the one being built. Not thread-safe: the slot lock guards it."""

    def __init__(self, root: Path, stream: str, files: Files, threads: int) -> None:
        self.root = root
        self.boot = files.boot_id()
        self.all: list[Directory] = []
        self.pending: list[Directory] = []
        self.on_demand = False
        """Whether the slots are rebuilt on demand."""
        self.has_pending = False
        """Whether pending versions follow the newest slot. A head allows this even if it does not rebuild on demand."""
        self.is_only_copy = False
        """Whether nothing else would restore the newest slot."""
        self.skips_standby = False
        """Whether the newest slot is updated in place even though the slots are not rebuilt on demand."""
        self.is_stopped = False
        """Any thread may set this to end a rollback. As after a crash, the next `open` repeats it."""
        self.folder = RamFolder(root)
        self._stream = stream
        self._files = files
        self._threads = threads
        self._trash: list[tuple[Path, MappedFiles | None]] = []
        self._new_file: os.stat_result | None = None

    @property
    def lags(self) -> bool:
        """Whether the newest slot may be older than the committed version, which then depends on it."""
        return self.on_demand or self.has_pending

    @property
    def keeps_one(self) -> bool:
        """Whether a second slot exists only while the first is being read."""
        return self.lags or self.skips_standby

    @property
    def is_durable(self) -> bool:
        """Whether a power cut during or after an update must leave a whole version."""
        return self.lags or self.is_only_copy

    def sync(self, found: Directory) -> None:
        """Make a directory and the path to it survive a power cut. Needs no lock while nobody writes to it."""
        if (state := found.state) is not found.synced:
            write_back(self._files, found.path, found.layout)
            for path in (found.path / STATE_NAME, found.path / LAYOUT_NAME):  # a move from RAM has only copied them
                sync_folder(self._files, path)
            self.sync_names()
            found.synced = state

    def sync_names(self) -> None:
        """Make the names of the directories, and of the stream's folder, survive a power cut."""
        for path in (self.root, self.root.parent):
            sync_folder(self._files, path)

    def make_root(self) -> None:
        """Make the stream's folder if it is missing."""
        self.folder.heal()
        make_folders(self._files, self.root)

    def note_copied(self) -> None:
        """Map the files again and renew their fingerprints, after a move to or from RAM. Raises NoSpaceError."""
        self._new_file = None
        for found in self.all:
            found.mapped.close()
            found.mapped = self._mapped(found.path, found.layout)
        for found in self.all:
            fingerprint = self.tree(found).fingerprint()
            self.restate(found, msgspec.structs.replace(found.state, fingerprint=fingerprint, proven=False))

    def open(self, *, ours: bool = False) -> None:
        """Load the slot directories, and finish, undo or drop interrupted updates as far as serving requires.

        A spare that was being written is left in `pending`: its rollback may be slow, and no reader needs it.

        Raises HomeError for a slot of a later format. A foreign directory with a slot's name raises it too, unless the
        stream's folder is known to be `ours`.
        """
        self.folder.open()
        self.make_root()
        self.all, self.pending = [], []
        half_done: list[Directory] = []
        for entry in self._files.entries(self.root):
            path = self.root / entry.name
            if entry.name.startswith(_TRASH):
                self._trash.append((path, None))
            elif entry.is_folder and _OURS.fullmatch(entry.name):
                found = self._load(path, ours=ours)
                if found is not None:
                    in_use = not entry.name.startswith(_BUILDING) and found.state.phase in (Phase.READY, Phase.TWIN)
                    (self.all if in_use else half_done).append(found)
        self._restore_names()
        for found in self.all:
            self.audit(found)
        for found in half_done:
            if found.state.phase is Phase.BUILDING and found.state.manifest and not found.suspect:
                self.pending.append(found)
            else:
                self.give_back(found)
        for found in self.all:
            self.audit(found)
            with suppress(PermissionError):  # the next lease or update deals with it
                self.tree(found).remove_strays()
        self.empty_trash()

    def _load(self, path: Path, *, ours: bool) -> Directory | None:
        try:
            if not stat.S_ISREG(mode_of(self._files, path / STATE_NAME)):
                if not ours and path.name.startswith("v"):
                    raise HomeError(f"{path} is not a patchswarm slot: move it away, or set another slot_dir")
                self._vacate(path)
                return None
            state = read_state(self._files, path)
            if state.stream != self._stream:
                if not ours:
                    raise HomeError(f"{path} belongs to stream {state.stream!r}, not {self._stream!r}: move it back")
                self._to_trash(path)
                return None
            relaid = state.phase is Phase.UNDO and mode_of(self._files, path / BACKUP_NAME / LAYOUT_NAME)
            layout = read_layout(self._files, path / BACKUP_NAME if relaid else path, state.layout)
        except (SlotStateError, PermissionError):
            self._to_trash(path)
            return None
        same_boot = state.boot == self.boot  # readers outlive the daemon, but not the machine
        return Directory(state, not same_boot, self._mapped(path, layout), exposed=same_boot)

    def _restore_names(self) -> None:
        """Rename slots back that another process renamed or swapped, and drop duplicates."""
        misnamed = [each for each in self.all if each.path != self._named(each)]
        for each in misnamed:
            self._rename(each, self._unused(_TRASH))
        for each in misnamed:
            if any(other.path == self._named(each) for other in self.all):
                self.drop(each)
            else:
                self._name(each)

    # lookups

    def newest(self) -> Directory | None:
        """The newest committed version."""
        return max((each for each in self.all if each.is_ready), key=lambda each: each.order, default=None)

    def holding(self, manifest: bytes) -> list[Directory]:
        """Directories with the bytes of a manifest, committed ones first."""
        found = [each for each in self.all if manifest and each.state.manifest == manifest and each.is_whole]
        return sorted(found, key=lambda each: each.state.phase)

    def vanished(self) -> list[Directory]:
        """Return the directories that are gone, because they were removed or something was mounted over them."""
        return [each for each in self.all if not self._is_there(each)]

    def _is_there(self, found: Directory) -> bool:
        if not stat.S_ISDIR(mode_of(self._files, found.path)):
            return False
        try:
            return stat.S_ISREG(mode_of(self._files, found.path / STATE_NAME))
        except PermissionError:
            return True  # its fingerprint differs, and verification resets the mode

    def tree(self, found: Directory) -> SlotTree:
        """Return the tree that a directory should contain."""
        return SlotTree(self._files, found.path, found.layout)

    def audit(self, found: Directory) -> bool:
        """Mark a directory as suspect if another process has changed it. Returns whether this call did so."""
        if not found.is_whole or self.tree(found).fingerprint() == found.state.fingerprint:
            return False
        found.suspect = True
        return True

    def normalize(self, tree: SlotTree, keep: Sequence[str] = ()) -> list[str]:
        """Remove stray entries, except `keep`, and reset permissions. Returns the paths that were removed."""
        removed = tree.remove_strays(keep)
        if self._new_file is None:
            with suppress(OSError):  # a full disk must not block verification
                self._new_file = tree.probe()
        if self._new_file is not None:
            tree.reset_modes(self._new_file)
        return removed

    # changes

    def create(self, layout: Layout, *, beside: bool = False) -> Directory:
        """Create `.building`, or `.building-beside` with `beside`. It has no checkpoint files and no version yet."""
        path = self._building_path(_BESIDE if beside else _BUILDING)
        self._files.make_folder(path)
        state = SlotState(Phase.BUILDING, self._stream, 0, 0, b"", "", layout.root(), self.boot, False, False)
        try:
            write_layout(self._files, path, layout)
            write_state(self._files, path, state)
        except (OSError, NoSpaceError):
            self._to_trash(path)
            raise
        return Directory(state, suspect=False, mapped=self._mapped(path, layout))

    def take(self, found: Directory, phase: Phase, *, forget: bool) -> None:
        """Rename a directory to `.building` for an update. `forget` clears its version, so an abort drops it."""
        before = found.state
        self._rename(found, self._building_path())
        self.all.remove(found)
        nothing = {"epoch": 0, "version": 0, "manifest": b""} if forget else {}
        try:
            remove_file(self._files, found.path / JOURNAL_NAME)
            found.state = msgspec.structs.replace(before, phase=phase, **nothing)
            write_state(self._files, found.path, found.state)
        except (OSError, NoSpaceError):
            found.state = before
            self._name(found)
            raise

    def settle(self, found: Directory, state: SlotState, mapped: MappedFiles) -> None:
        """Finish an update: write `state` and the layout of `mapped`, then give the directory its final name."""
        if found.state.phase in (Phase.BUILDING, Phase.UNDO):
            tree = SlotTree(self._files, found.path, mapped.layout)
            self.normalize(tree, keep=(JOURNAL_NAME, BACKUP_NAME))
            tree.touch()
            found.proven_s = time.monotonic() if state.proven else -math.inf
            state = msgspec.structs.replace(state, fingerprint=tree.fingerprint())
            if self.is_durable:
                self.sync_names()  # the slot before it may be deleted next
        root = found.state.layout if mapped.layout == found.layout else mapped.layout.root()
        if root != found.state.layout:
            write_layout(self._files, found.path, mapped.layout)
        state = msgspec.structs.replace(state, layout=root)
        write_state(self._files, found.path, state)
        found.state, found.mapped, found.suspect = state, mapped, state.boot != self.boot
        found.verified, found.cached = b"", True
        remove_file(self._files, found.path / JOURNAL_NAME)
        self._to_trash(found.path / BACKUP_NAME)
        self._name(found)

    def give_back(self, found: Directory) -> None:
        """Roll an uncommitted update back to the directory's previous version, or move the directory to the trash."""
        self.put_back(found, self.bring_back(found, self.holding(found.state.manifest)))

    def bring_back(
        self, found: Directory, good: Sequence[Directory], left: list[Touched] | None = None
    ) -> SlotState | None:
        """The slow half of `give_back`: restore the old bytes from the undo journal, or from the `good` copies.

        Only this directory is written, so no lock is needed while `good` stays unchanged. Returns the restored state,
        or None if the directory is unusable. `left` lists the ranges to copy, in place of a spare's journal.
        """
        state = found.state
        try:
            if not self._is_there(found):
                return None
            if state.phase in (Phase.BUILDING, Phase.UNDO):
                # The journal lists our own writes only, so the result has to be verified again.
                state = msgspec.structs.replace(state, proven=False)
                found.mapped.close()
                self.normalize(self.tree(found), keep=(JOURNAL_NAME, BACKUP_NAME))
            if state.phase is Phase.UNDO:
                roll_back(found.mapped, self._files, self._check_running)
                if self.is_durable:
                    write_back(self._files, found.path, found.layout)
                return msgspec.structs.replace(state, phase=Phase.READY)
            if state.phase is not Phase.BUILDING:
                return state  # the crash came before the first write or after the last, so the state is right
            if found.suspect or not state.manifest:
                return None
            touched = read_journal(found.path / JOURNAL_NAME, self._files) if left is None else left
            if touched and not good:
                return None
            if touched:
                restore(self._files, found.path, touched, good[0].mapped, self._threads)
                if any(each.size == WHOLE for each in touched):  # the layout and the inodes may have changed
                    write_layout(self._files, found.path, good[0].layout)
                    found.mapped = self._mapped(found.path, good[0].layout)
            phase = Phase.TWIN if any(each.is_ready for each in good) else Phase.READY
            return msgspec.structs.replace(state, phase=phase)
        except (StorageError, OSError) as error:  # the journal is torn, there is no room, or a file was lost
            can_pass = isinstance(error, OSError) and error.errno in _TRANSIENT
            if state.phase is Phase.UNDO and (can_pass or (self.is_durable and isinstance(error, NoSpaceError))):
                raise  # it is the only copy: the caller tries again later
            return None

    def _check_running(self) -> None:
        if self.is_stopped:
            raise _StoppedError(f"the rollback in {self.root} was stopped")

    def put_back(self, found: Directory, state: SlotState | None) -> None:
        """Do the quick half of `give_back`: return the directory to use with `state`, or drop it if that is None."""
        if state is None:
            self._to_trash(found.path, found.mapped)
            return
        # Delete the journal first to free space on a full disk. After a crash, recovery then finds nothing to undo.
        remove_file(self._files, found.path / JOURNAL_NAME)
        try:
            self.settle(found, state, found.mapped)
        except (NoSpaceError, OSError):
            # It may be the only copy, so keep it. The next `open` derives the same state from the old state file.
            found.state = msgspec.structs.replace(state, fingerprint=self.tree(found).fingerprint())
            self._name(found)

    def renew_inodes(self, found: Directory, numbers: Iterable[int]) -> None:
        """Give files of a directory new inodes, because a reader may have the old ones mapped. Raises NoSpaceError."""
        found.mapped.close()  # or the old inodes would keep their space
        try:
            renew_inodes(self._files, found.path, found.layout, numbers, sync=self.is_durable)
        finally:
            found.mapped = self._mapped(found.path, found.layout)

    def restate(self, found: Directory, state: SlotState) -> None:
        """Rewrite a directory's state file. If this raises NoSpaceError, the new state still applies in memory."""
        if state.proven and not found.state.proven:
            found.proven_s = time.monotonic()
        found.state, found.suspect = state, state.boot != self.boot  # applies even if the write fails
        found.misread = False
        if self._is_there(found):
            write_state(self._files, found.path, state)

    def drop(self, found: Directory) -> None:
        """Move a directory to the trash. `empty_trash` frees its space."""
        self._to_trash(found.path, found.mapped)
        self.all.remove(found)

    def empty_trash(self) -> None:
        """Remove what was dropped. May take seconds for large models, so it is called without a lock.

        A directory that cannot be deleted stays for the next call, so that it does not fail a commit.
        """
        stuck: list[tuple[Path, MappedFiles | None]] = []
        while self._trash:
            try:
                path, mapped = self._trash.pop()
            except IndexError:  # another thread took it
                break
            if mapped:
                mapped.close()
            try:
                remove_tree(self._files, path)
            except OSError:
                stuck.append((path, None))
        self._trash.extend(stuck)

    def _name(self, found: Directory) -> None:
        """Rename a directory after its phase and version. Another slot with that name is dropped."""
        path = self._named(found)
        for other in [each for each in self.all if each.path == path and each is not found]:
            self.drop(other)
        if found.path != path:
            self._vacate(path)
            self._rename(found, path)
        if found not in self.all:
            self.all.append(found)

    def _named(self, found: Directory) -> Path:
        return self.root / f"{_TWIN if found.state.phase is Phase.TWIN else 'v'}{found.state.version}"

    def _rename(self, found: Directory, path: Path) -> None:
        self._files.rename(found.path, path)
        found.mapped.directory = path

    def _building_path(self, name: str = _BUILDING) -> Path:
        path = self.root / name
        self._to_trash(path)
        return path

    def _mapped(self, path: Path, layout: Layout) -> MappedFiles:
        return MappedFiles(path, layout, self._files, writable=True)

    def _vacate(self, path: Path) -> None:
        """Free a name that a slot needs. Remains of a slot are deleted; anything else is only renamed."""
        mode = mode_of(self._files, path)
        if not mode:
            return
        if path.name.startswith(".") or (stat.S_ISDIR(mode) and mode_of(self._files, path / LAYOUT_NAME)):
            self._to_trash(path)
        else:
            self._files.rename(path, self._unused(_FOREIGN))

    def _to_trash(self, path: Path, mapped: MappedFiles | None = None) -> None:
        if mode_of(self._files, path):
            trash = self._unused(_TRASH)
            self._files.rename(path, trash)
            self._trash.append((trash, mapped))

    def _unused(self, prefix: str) -> Path:
        number = 0
        while mode_of(self._files, path := self.root / f"{prefix}{number}"):
            number += 1
        return path
