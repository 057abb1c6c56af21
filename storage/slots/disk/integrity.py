"""Detect and revert changes that other processes make to a slot's directory tree.

A slot's fingerprint is a hash of its inode numbers, sizes, modes and timestamps. It is recorded when the contents
are known to be right, and a slot whose fingerprint differs is not served until it has been hashed again.
Nothing here follows a symbolic link or reads file contents.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from ....protocol.ids import digest
from ....protocol.wire.layout import Layout
from ...files import Files, remove_file, remove_tree
from .state import LAYOUT_NAME, STATE_NAME

_UNREACHABLE: Final = {errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP}
_PERMISSIONS: Final = 0o777
_PROBE_NAME: Final = ".patchswarm-probe"


class SlotTree:
    """The files and folders that `layout` prescribes below `directory`."""

    def __init__(self, files: Files, directory: Path, layout: Layout) -> None:
        self._files = files
        self._directory = directory
        self._paths = [file.path for file in layout.files]
        nested = (path.split("/") for path in self._paths if "/" in path)
        self._folders = sorted({"", *("/".join(parts[:depth]) for parts in nested for depth in range(1, len(parts)))})

    def folders(self) -> list[Path]:
        """Return the directory and its prescribed subfolders."""
        return [self._directory / folder for folder in self._folders]

    def fingerprint(self) -> bytes:
        """Hash the metadata of every prescribed file and folder. Extra entries do not count."""
        folders = [each and (each.st_ino, each.st_mode & ~stat.S_ISVTX) for each in map(self._stat, self._folders)]
        files = [
            each and (each.st_ino, each.st_mode, each.st_nlink, each.st_size, each.st_mtime_ns, each.st_ctime_ns)
            for each in map(self._stat, self._paths)
        ]
        return digest(repr((folders, files)).encode())

    def touch(self) -> None:
        """Set every file's modification time to now, to the nanosecond.

        Stores through a mapping may leave it unchanged, which misleads tools such as rsync. The exact value also
        differs from the coarse one that a foreign write in the same clock tick would get.
        """
        now_ns = time.time_ns()
        for path in self._paths:
            with suppress(FileNotFoundError):
                self._files.set_mtime(self._directory / path, now_ns)

    def remove_strays(self, keep: Collection[str] = ()) -> list[str]:
        """Remove entries that are not prescribed or have the wrong type, except `keep`. Returns their paths."""
        files, folders = {*self._paths, STATE_NAME, LAYOUT_NAME}, set(self._folders)
        removed = []
        for folder in self._folders:  # parents come first, so a link to a folder is gone before it could be entered
            found = self._stat(folder)
            if found is None or not stat.S_ISDIR(found.st_mode):
                if not folder:
                    break
                continue
            if ~found.st_mode & stat.S_IRWXU:
                self._files.chmod(self._directory / folder, stat.S_IMODE(found.st_mode) | stat.S_IRWXU)
            for entry in self._files.entries(self._directory / folder):
                path = f"{folder}/{entry.name}" if folder else entry.name
                if not (path in keep or (entry.is_file and path in files) or (entry.is_folder and path in folders)):
                    remove_tree(self._files, self._directory / path)
                    removed.append(path)
        return removed

    def probe(self) -> os.stat_result:
        """Return the owner and mode that a new file gets here, which depend on the umask and on default ACLs."""
        path = self._directory / _PROBE_NAME
        fd = self._files.open_write(path)
        try:
            return self._files.fstat(fd)
        finally:
            self._files.close(fd)
            remove_file(self._files, path)

    def reset_modes(self, new_file: os.stat_result) -> None:
        """Give our files and folders the permissions of new ones. Call `remove_strays` first."""
        file_mode = new_file.st_mode & _PERMISSIONS
        folder_mode = file_mode | (file_mode & 0o444) >> 2
        for paths, mode in ((self._folders, folder_mode), (self._paths, file_mode)):
            for path in paths:
                found = self._stat(path)
                if found and found.st_uid == new_file.st_uid and found.st_mode & _PERMISSIONS != mode:
                    self._files.chmod(self._directory / path, stat.S_IMODE(found.st_mode) & ~_PERMISSIONS | mode)

    def hard_linked(self) -> list[int]:
        """Return the numbers of the files with hard links, through which an in-place update would be visible."""
        return [number for number, each in enumerate(map(self._stat, self._paths)) if each and each.st_nlink > 1]

    def _stat(self, path: str) -> os.stat_result | None:
        try:
            return self._files.lstat(f"{self._directory}/{path}" if path else self._directory)
        except OSError as error:
            if error.errno in _UNREACHABLE:
                return None
            raise
