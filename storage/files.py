"""Wrap the system calls that durable storage depends on, so that tests can inject faults.

Each method of `Files` is one call. Tests subclass it to fail the n-th call, tear writes or lose unsynced data.
SQLite does its own I/O, but its commits pass through `Files.commit`.
"""

# These are the system calls themselves, one to a method.
# ruff: noqa: PTH101, PTH102, PTH105, PTH106, PTH108, PTH112, PTH116

from __future__ import annotations

import errno
import mmap
import os
import sqlite3
import stat as stat_bits
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from .cgroup import memory_limit_bytes
from .errors import NoSpaceError, StorageError

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
MOUNTS: Final = Path("/proc/self/mountinfo")
_NO_SPACE: Final = {errno.ENOSPC, errno.EDQUOT}
_IOV_BYTES: Final = 1 << 30  # one read or write call moves less than 2 GiB on Linux, whatever is asked

AnyPath = str | Path
"""A path, which may be a string: chunk operations are frequent, and cost a third less with string paths."""


class Entry(NamedTuple):
    """One name in a folder, and what it is without following symlinks."""

    name: str
    is_folder: bool
    is_file: bool


class Files:
    """Thin wrappers of system calls. No method retries, loops or hides an error."""

    lends_descriptors = True
    """Whether kernels may read a descriptor directly.

    If not, a read that has failed may still write to its buffer later.
    """

    def open_read(self, path: AnyPath) -> int:
        """A descriptor for reading."""
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def open_write(self, path: AnyPath) -> int:
        """A descriptor for reading and writing; the file is created when missing, never truncated."""
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)

    def close(self, fd: int) -> None:
        """Close a descriptor."""
        os.close(fd)

    def pread_into(self, fd: int, out: memoryview, offset: int) -> int:
        """Read into `out` from `offset`, and return the number of bytes read, which may be fewer."""
        return os.preadv(fd, [out[:_IOV_BYTES]], offset)

    def pread(self, fd: int, size: int, offset: int) -> bytes:
        """Return up to `size` bytes from `offset`, in a new buffer that is neither zeroed nor copied."""
        return os.pread(fd, size, offset)

    def pwrite(self, fd: int, data: memoryview, offset: int) -> int:
        """Write `data` at `offset`, and return the number of bytes written, which may be fewer."""
        return os.pwrite(fd, data[:_IOV_BYTES], offset)

    def copy(self, fd: int, offset: int, source: int, source_offset: int, size: int) -> int:
        """Copy between two files within the kernel, and return the bytes copied, which may be fewer.

        Moves `fd`'s offset.
        """
        os.lseek(fd, offset, os.SEEK_SET)
        return os.sendfile(fd, source, source_offset, min(size, _IOV_BYTES))

    def allocate(self, fd: int, size: int) -> None:
        """Make sure that bytes 0 to `size` exist on the device, so that writing them cannot fail for space."""
        os.posix_fallocate(fd, 0, size)

    def truncate(self, fd: int, size: int) -> None:
        """Set a file's size."""
        os.ftruncate(fd, size)

    def sync(self, fd: int) -> None:
        """Wait until a file's data and size are on the device."""
        os.fsync(fd)

    def map(self, fd: int, size: int, *, writable: bool) -> mmap.mmap:
        """A shared mapping of a file's first `size` bytes."""
        return mmap.mmap(fd, size, access=mmap.ACCESS_WRITE if writable else mmap.ACCESS_READ)

    def rename(self, old: AnyPath, new: AnyPath) -> None:
        """Rename, replacing a file (or an empty folder) of the new name."""
        os.replace(old, new)

    def unlink(self, path: AnyPath) -> None:
        """Remove a file's name."""
        os.unlink(path)

    def make_folder(self, path: AnyPath) -> None:
        """Make one folder; no error when it is there."""
        try:
            os.mkdir(path, 0o755)
        except FileExistsError:
            if not os.path.isdir(path):
                raise

    def remove_folder(self, path: Path) -> None:
        """Remove an empty folder."""
        os.rmdir(path)

    def entries(self, path: Path) -> list[Entry]:
        """Return a folder's entries, sorted by name."""
        with os.scandir(path) as found:
            return sorted(
                Entry(each.name, each.is_dir(follow_symlinks=False), each.is_file(follow_symlinks=False))
                for each in found
            )

    def stat(self, path: Path) -> os.stat_result:
        """Size, times and kind of what is at `path`, symlinks followed."""
        return os.stat(path)

    def lstat(self, path: AnyPath) -> os.stat_result:
        """Like `stat`, but describes a symlink itself."""
        return os.lstat(path)

    def chmod(self, path: AnyPath, mode: int) -> None:
        """Set permission bits."""
        os.chmod(path, mode)

    def set_mtime(self, path: AnyPath, time_ns: int) -> None:
        """Set the access and modification times, without following a symlink."""
        os.utime(path, ns=(time_ns, time_ns), follow_symlinks=False)

    def fstat(self, fd: int) -> os.stat_result:
        """Size, times and kind of an open file."""
        return os.fstat(fd)

    def free_bytes(self, path: Path) -> int:
        """Bytes that this user may still write to the file system of `path`."""
        found = os.statvfs(path)
        return found.f_bavail * found.f_frsize

    def total_bytes(self, path: Path) -> int:
        """Bytes that the file system of `path` can hold in all."""
        found = os.statvfs(path)
        return found.f_blocks * found.f_frsize

    def memory_bytes(self) -> int:
        """Return the machine's memory, or this process's cgroup limit if that is lower."""
        physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return min(physical, memory_limit_bytes() or physical)

    def is_in_memory(self, path: Path) -> bool:
        """Whether `path` is on tmpfs or ramfs."""
        device = os.stat(path).st_dev
        wanted = f"{os.major(device)}:{os.minor(device)}"
        for line in MOUNTS.read_text().splitlines():
            fields = line.split(" ")
            if fields[2] == wanted:
                return fields[fields.index("-") + 1] in ("tmpfs", "ramfs")
        return False

    def commit(self, database: sqlite3.Connection) -> None:
        """Commit the open transaction of a database."""
        database.commit()

    def boot_id(self) -> bytes:
        """Return the kernel's 16-byte boot ID, which changes at every boot."""
        return bytes.fromhex(_BOOT_ID.read_text().strip().replace("-", ""))


@contextmanager
def named(path: AnyPath) -> Iterator[None]:
    """Turn "no space left on device" into NoSpaceError that names `path`; other errors pass."""
    try:
        yield
    except OSError as error:
        if error.errno in _NO_SPACE:
            raise NoSpaceError(
                f"no space left to write {path}: free some, or move it to a larger file system"
            ) from None
        raise


def read_file(files: Files, path: AnyPath, *, limit: int) -> bytes:
    """The whole of a small file. Raises OSError; ValueError when it is over `limit` bytes."""
    fd = files.open_read(path)
    try:
        size = files.fstat(fd).st_size
        if size > limit:
            raise ValueError(f"{path} has {size} bytes, over the limit of {limit}")
        data = files.pread(fd, size, 0)
        while len(data) < size and (more := files.pread(fd, size - len(data), len(data))):
            data += more
        return data
    finally:
        files.close(fd)


def read_at(files: Files, fd: int, out: memoryview, offset: int) -> int:
    """Fill `out` from `offset`, and return the number of bytes read. It is smaller only at the end of the file."""
    done = 0
    while done < len(out):
        got = files.pread_into(fd, out[done:], offset + done)
        if got == 0:
            break
        done += got
    return done


def write_at(files: Files, fd: int, data: memoryview, offset: int) -> None:
    """Write all of `data` at `offset`."""
    done = 0
    while done < len(data):
        done += files.pwrite(fd, data[done:], offset + done)


def write_file(
    files: Files, path: AnyPath, data: bytes | bytearray | memoryview, *, sync: bool, temporary: AnyPath | None = None
) -> None:
    """Replace the file at `path` atomically, so that a reader finds either the old contents or all of `data`.

    With `sync`, the contents are made durable before the rename, and the rename before this returns. A failure leaves
    no temporary file behind unless the process dies.
    """
    write_pieces(files, path, [data], sync=sync, temporary=temporary)


def write_pieces(
    files: Files,
    path: AnyPath,
    pieces: Iterable[bytes | bytearray | memoryview],
    *,
    sync: bool,
    temporary: AnyPath | None = None,
) -> int:
    """Like `write_file` for the concatenated `pieces`, which are written one at a time. Returns the file's size."""
    temporary, size = temporary or f"{path}.new", 0
    with named(path):
        try:
            fd = files.open_write(temporary)
            try:
                for piece in pieces:
                    write_at(files, fd, memoryview(piece), size)
                    size += len(piece)
                files.truncate(fd, size)  # afterwards: what the file had is written over, not freed first
                if sync:
                    files.sync(fd)
            finally:
                files.close(fd)
            files.rename(temporary, path)
        except (OSError, StorageError):  # the source of the pieces can fail too
            remove_file(files, temporary)
            raise
        if sync:
            sync_folder(files, Path(path).parent)
    return size


def sync_folder(files: Files, path: AnyPath) -> None:
    """Wait until a folder's names are on the device."""
    fd = files.open_read(path)
    try:
        files.sync(fd)
    finally:
        files.close(fd)


def make_folders(files: Files, path: Path) -> None:
    """Make a folder and whatever above it is missing."""
    missing = []
    while not exists(files, path):
        missing.append(path)
        path = path.parent
    for each in reversed(missing):
        files.make_folder(each)


def exists(files: Files, path: Path) -> bool:
    """Whether there is something at `path`."""
    try:
        files.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def remove_file(files: Files, path: AnyPath) -> None:
    """Remove a file's name; no error when it is gone."""
    try:
        files.unlink(path)
    except (FileNotFoundError, NotADirectoryError):
        return


def mode_of(files: Files, path: AnyPath) -> int:
    """Return the type and permission bits of `path` without following a symlink, or 0 if nothing is there."""
    try:
        return files.lstat(path).st_mode
    except (FileNotFoundError, NotADirectoryError):
        return 0


def remove_tree(files: Files, path: Path) -> None:
    """Remove whatever is at `path`, read-only folders included. Follows no symlinks."""
    mode = mode_of(files, path)
    if not stat_bits.S_ISDIR(mode):
        if mode:
            remove_file(files, path)
        return
    if ~mode & stat_bits.S_IRWXU:
        files.chmod(path, stat_bits.S_IRWXU)
    for entry in files.entries(path):
        if entry.is_folder:
            remove_tree(files, path / entry.name)
        else:
            remove_file(files, path / entry.name)
    files.remove_folder(path)


def is_regular(found: os.stat_result) -> bool:
    """Whether a stat result is a regular file's."""
    return stat_bits.S_ISREG(found.st_mode)
