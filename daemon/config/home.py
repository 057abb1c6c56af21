"""The home directory: a node's keys, configuration and state, and the lock that allows one daemon at a time.

format              "patchswarm home 1"; written last, so a directory without it is not a home
config.toml         see `config.schema`
keys/  0700         node.key node.crt ca.crt membership; on the head also ca.key publisher.key (all 0600)
invites/  0700      the invites that this node knows, and their uses
token*              bearer tokens of the local TCP API (0600): token, token-publish, token-admin

`daemon.node.admin.inventory` lists the state that is added later.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ...storage import lookup
from ...storage.cleaners import protected
from ..errors import HomeError, InUseError, reason
from ..runtime import home_holder
from ..runtime.file_lock import alone

FORMAT: Final = 1
_FORMAT_LINE: Final = "patchswarm home "
TOKENS: Final = ("token", "token-publish", "token-admin")
TERM: Final = "term"
"""The file that orders the homes of one head."""
RESTORED: Final = "restored"
"""Marks a home that was restored from a backup and has not published since."""
RESTORED_TEXT: Final = b"this home has not published since its restore\n"
WATCH: Final = "watch"
"""The folder in which `patchswarm watch` keeps its state."""
SERVE: Final = "serve"
"""The folder in which `patchswarm serve` keeps the folders that its engines start on."""
LOG: Final = "daemon.log"
"""The log of `patchswarm daemon --detach`."""
_OWN_NAMES: Final = {"config.toml", "keys", "invites", "lock", home_holder.NAME, "group-token", LOG, RESTORED, *TOKENS}
_VOLUME_NAMES: Final = {"lost+found", ".snapshot", ".snapshots", ".zfs"}
"""Entries that file systems create at the root of an empty volume."""


@dataclass(frozen=True)
class Home:
    """Paths of a home; `root` is absolute."""

    root: Path

    @classmethod
    def at(cls, path: str | os.PathLike[str]) -> Home:
        """Return the home at `path`, which need not exist. Raises HomeError for `~NAME` with an unknown user."""
        try:
            expanded = Path(path).expanduser()
        except RuntimeError:
            raise HomeError(f"{path}: no such user; give --home as a path") from None
        return cls(Path(os.path.abspath(expanded)))  # noqa: PTH100 -- keeps symlinks as given

    @property
    def config(self) -> Path:
        """The configuration file."""
        return self.root / "config.toml"

    @property
    def keys(self) -> Path:
        """Keys and certificates, for the owner only."""
        return self.root / "keys"

    @property
    def invites(self) -> Path:
        """Invites that this node gave out."""
        return self.root / "invites"

    @property
    def catalog(self) -> Path:
        """The SQLite catalog."""
        return self.root / "catalog.sqlite"

    @property
    def chunks(self) -> Path:
        """Sealed chunks."""
        return self.root / "chunks"

    @property
    def lock_file(self) -> Path:
        """The lock file, held by the one process that may change the home."""
        return self.root / "lock"

    def is_initialised(self) -> bool:
        """Whether `init` or `join` once finished here. Raises HomeError when it cannot be seen."""
        try:
            return lookup.exists(self.root / "format")
        except OSError as error:
            raise HomeError(
                f"{self.root}: cannot open the home: {error.strerror}; run as its owner, "
                "or join its group and give the directory mode 0750"
            ) from None

    def check(self, *, write: bool = True) -> None:
        """Raise HomeError unless this is a complete home that this user may use. Clients pass `write=False`."""
        if not self.is_initialised():
            state = "not a home yet" if lookup.exists(self.root) else "no such home"
            raise HomeError(f"{self.root}: {state}; make one there with 'patchswarm init' or 'patchswarm join'")
        if not write and not os.access(self.root / "format", os.R_OK):
            return
        if write and not os.access(self.root, os.R_OK | os.W_OK | os.X_OK):
            raise HomeError(f"{self.root}: this command needs write access to the home; run as its owner or root")
        text = _read(self.root / "format").decode(errors="replace").strip()
        number = text.removeprefix(_FORMAT_LINE)
        if not text.startswith(_FORMAT_LINE) or not number.isdigit():
            raise HomeError(
                f"{self.root / 'format'}: does not say {_FORMAT_LINE + str(FORMAT)!r}; "
                "choose another --home, or restore the file"
            )
        if int(number) != FORMAT:
            age = "newer" if int(number) > FORMAT else "older"
            raise HomeError(
                f"{self.root}: home format {number}, but this patchswarm reads format {FORMAT}; "
                f"use the {age} patchswarm that wrote it"
            )

    @contextlib.contextmanager
    def making(self) -> Iterator[None]:
        """Create a home under its lock. The body writes the files; if it raises, they are removed.

        Raises HomeError if the directory is already a home, holds other files or cannot be created. An attempt
        that crashed left no format file and can be repeated.
        """
        created = not lookup.exists(self.root)
        try:
            self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._check_free()
        except (FileExistsError, NotADirectoryError):
            raise HomeError(f"{self.root}: not a directory; choose another --home") from None
        except OSError as error:
            raise HomeError(f"{self.root}: cannot make a home here: {reason(error)}") from None
        with self.lock():
            self._check_free()
            try:
                self._undo_restore()
                for folder in (self.keys, self.invites):
                    folder.mkdir(mode=0o700, exist_ok=True)
                    folder.chmod(0o700)
                yield
                write_private(self.root / "format", f"{_FORMAT_LINE}{FORMAT}\n".encode())
            except BaseException:
                self._abandon(created)
                raise

    def obstacles(self) -> list[str]:
        """Return the entries that keep a new home from being made here. Raises OSError."""
        names = {path.name for path in self.root.iterdir() if not path.name.endswith(".tmp")}
        return sorted(names - _OWN_NAMES - _VOLUME_NAMES - {path.name for path in self._half_restored()})

    def _check_free(self) -> None:
        if self.is_initialised():
            raise HomeError(f"{self.root}: already a home; choose another --home, or delete this one first")
        if foreign := self.obstacles():
            raise HomeError(f"{self.root}: not empty (holds {foreign[0]!r}) and not a home; choose another --home")

    def _half_restored(self) -> list[Path]:
        """Return what an unfinished restore may have written. The marker, which it writes first, comes last."""
        if not (lookup.is_file(marker := self.root / RESTORED) and _read(marker) == RESTORED_TEXT):
            return []
        names = "keys", "invites", WATCH, "catalog.*", "config.toml", "group-token", *TOKENS, TERM, RESTORED
        return [path for name in names for path in lookup.glob(self.root, name)]

    def _undo_restore(self) -> None:
        for path in self._half_restored():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    def _abandon(self, created: bool) -> None:
        (self.root / "format").unlink(missing_ok=True)  # an interrupt may come while it is synced
        self._undo_restore()
        for folder in (self.keys, self.invites):
            shutil.rmtree(folder, ignore_errors=True)
        for name in ("config.toml", "lock", home_holder.NAME, *TOKENS):
            (self.root / name).unlink(missing_ok=True)
        if created:
            with contextlib.suppress(OSError):  # something else was put here meanwhile: leave it
                self.root.rmdir()

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Lock the home, also against file cleaners.

        Raises InUseError naming the holder. Any exit releases the lock.
        """

        def unusable(error: OSError) -> HomeError:
            return HomeError(f"{self.lock_file}: cannot open and lock it: {reason(error)}")

        def taken(handle: int) -> InUseError:
            holder = home_holder.refuse_if_elsewhere(self.root)
            where = f" on {holder.machine}" if holder and holder.machine not in {"", os.uname().nodename} else ""
            pid = os.pread(handle, 32, 0).decode(errors="replace").strip() or "unknown"
            return InUseError(f"{self.root}: in use by process {pid}{where}; stop it first, or choose another --home")

        with (
            alone(self.lock_file, unusable=unusable, taken=taken) as handle,
            home_holder.holding(self.root),
            protected(self.root),
        ):
            os.ftruncate(handle, 0)
            os.pwrite(handle, f"{os.getpid()}\n".encode(), 0)
            self.return_to_owner()
            try:
                yield
            finally:
                self.return_to_owner()

    def return_to_owner(self) -> None:
        """After root changed another user's home, give the new files to that user, whose daemon must read them."""
        with contextlib.suppress(FileNotFoundError):
            if os.geteuid() != 0 or self.root.stat().st_uid == 0:
                return
            for folder, folders, files, parent in os.fwalk(self.root.resolve()):
                if Path(folder) == self.root.resolve():
                    folders[:] = [name for name in folders if name in _OWN_NAMES or name == WATCH]
                    files[:] = [
                        name for name in files if name in _OWN_NAMES or name.startswith(("format", "catalog.", TERM))
                    ]
                for name in (*folders, *files):
                    with contextlib.suppress(OSError):  # a symlink, which root must not follow here
                        handle = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
                        try:
                            _inherit_owner(handle, self.root)
                        finally:
                            os.close(handle)


def _inherit_owner(handle: int, directory: Path) -> None:
    """If root created an open file, give it to the owner of `directory`."""
    file, owner = os.fstat(handle), directory.stat()
    if os.geteuid() == file.st_uid == 0 and owner.st_uid != 0 and (file.st_nlink == 1 or stat.S_ISDIR(file.st_mode)):
        with contextlib.suppress(OSError):  # root in a container may lack CAP_CHOWN
            os.fchown(handle, owner.st_uid, owner.st_gid)


def write_private(path: Path, data: bytes, *, inherit_owner: bool = False) -> None:
    """Replace a file atomically and durably, with mode 0600. Raises HomeError.

    With `inherit_owner`, a file that root writes belongs to the owner of its directory.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.{threading.get_ident()}.tmp")
    try:
        handle = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            with os.fdopen(handle, "wb") as file:
                if inherit_owner:
                    _inherit_owner(handle, path.parent)
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise
        sync_folder(path.parent)
    except OSError as error:
        raise HomeError(f"{path}: cannot write it: {reason(error)}") from None


def read_token(path: Path) -> str:
    """The token in a file. Raises HomeError when it cannot be read, or others than the owner can."""
    text = _read(path).decode(errors="replace").strip()
    if stat.S_IMODE(path.stat().st_mode) & 0o007:
        raise HomeError(f"{path}: every user may read this token; run 'chmod o= {path}', and replace it if they did")
    return text


def sync_folder(path: Path) -> None:
    """Make the names in a folder durable."""
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise HomeError(f"{path}: cannot read it: {reason(error)}") from None
