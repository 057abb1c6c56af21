"""Disks that fill up and lose power, for unchanged programs in this process.

The files are real, and are cheapest on tmpfs. `Disks` replaces the calls that change or sync them, and remembers what
each file held at its last sync. A crash compares that with the file, so stores through a mapping can be lost too.
Nothing is written back until it is synced, and no sync reaches the real disk.

`Files` and `Path.stat` report the model's inode numbers and times, which are reproducible and survive `restore`.
Files without a name and SQLite's files take no space. Hard links and holes are not modelled.
"""

# These are the system calls themselves.
# ruff: noqa: PTH101, PTH102, PTH115, PTH116, PTH208, PTH211

from __future__ import annotations

import builtins
import errno
import io
import itertools
import os
import random
import sqlite3
import stat
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from patchswarm.daemon.node.publish import stalls
from patchswarm.storage import batch_sync
from patchswarm.storage.files import AnyPath, Files, remove_tree

from .disk_image import Change, Image, Inode, Saved

_JOURNAL_CHANGES: Final = 1024  # a full journal commits its oldest changes
_WAL_BYTES: Final = 1 << 20  # a longer write-ahead log is checkpointed
_NEVER_MAPPED: Final = ".signed"  # it is large and often synced, so only its changed end is read

Call = Callable[..., Any]
Lock = AbstractContextManager[object]
Key = tuple[int, int]  # the real device and inode number
Table = dict[Key, tuple["Disk", Inode]]


class Observer:
    """Hears of each "sync", "removal" and "rename" on a disk, and of each commit of a catalog."""

    def before(self, what: str, path: str, target: str = "") -> None:
        """Hear of an operation that is about to happen."""

    def after(self, what: str, path: str, target: str = "") -> None:
        """Hear of an operation that has happened."""

    def committed(self, database: sqlite3.Connection, *, is_synced: bool) -> None:
        """Hear of a transaction that has ended."""


class Disk:
    """The file system below `root`. `operations` counts its changes and syncs."""

    def __init__(
        self, table: Table, root: Path, capacity_bytes: int, device: int, lock: Lock, *, in_memory: bool
    ) -> None:
        self.root = root
        self.lock = lock
        """Makes each operation and each capture atomic. Stores through a mapping go on, as they may until a cut."""
        self.capacity_bytes = capacity_bytes
        self.device = device
        self.in_memory = in_memory
        self.used_bytes = 0
        self.operations = 0
        self.journal: deque[Change] = deque(maxlen=0 if in_memory else _JOURNAL_CHANGES)
        self.databases: list[sqlite3.Connection] = []
        self.synced_wal_bytes: dict[str, int] = {}
        self.unsynced_names: dict[int, int] = {}
        """The inodes that have no synced name, with their folders. As in POSIX, only that folder's sync counts."""
        self.observer = Observer()
        self.wait: Callable[[bool], None] = lambda _is_sync: None
        """Takes the time that a change or a sync needs."""
        self._table = table
        self._numbers = itertools.count(1)
        self._trigger: tuple[int, Callable[[str], object] | None] = (0, None)
        for path in (root, *sorted(root.rglob("*"))):
            if ".sqlite" not in path.name:
                found = os.lstat(path)
                self.resize(self.track(found), found.st_size if stat.S_ISREG(found.st_mode) else 0)
        self.sync()

    def after(self, operations: int, callback: Callable[[str], object] | None) -> None:
        """Let so many operations pass, and call back just before the next with its name. The callback may raise."""
        with self.lock:
            self._trigger = (self.operations + operations, callback)

    def has(self, path: str) -> bool:
        """Return whether a path exists on this disk."""
        return self._inode(path) is not None

    def durable(self, path: str, names: int = 1) -> bytes | None:
        """Return a file's synced contents, or None unless the last so many names of its path are synced too."""
        found = self._inode(path)
        for _ in range(names if found and self.unsynced_names else 0):
            if (inode := self._inode(path)) is None or inode.number in self.unsynced_names:
                return None
            path = path.rpartition("/")[0]
        return bytes(found.synced) if found else None

    def capture(self, rng: random.Random | None, *, lose_all: bool = False) -> Image:
        """Return what kill -9 would leave now, or with `rng` a power cut. The disk stays as it is."""
        with self.lock:
            image = Image(journal=list(self.journal))
            image.root = self._scan(str(self.root), image)
        if rng is not None:
            if self.in_memory:
                image.entries.clear()
            else:
                image.cut_power(rng, lose_all=lose_all)
        return image

    def restore(self, image: Image) -> None:
        """Replace the contents. Descriptors, locks and mappings that are still open no longer affect the disk."""
        for database in list(self.databases):
            database.close()
        for key in [key for key, (disk, _) in self._table.items() if disk is self]:
            del self._table[key]
        for path in self.root.iterdir():
            remove_tree(Files(), path)
        self.used_bytes = 0
        self.synced_wal_bytes.clear()
        self.unsynced_names.clear()
        self.journal.clear()
        self.journal.extend(image.journal)
        self._write(str(self.root), image.root, image)

    def wipe(self) -> None:
        """Lose everything."""
        root = self.save(self.root, os.lstat(self.root))
        self.restore(Image(root.inode.number, {root.inode.number: root}))

    def sync(self) -> None:
        """Make everything durable, as the kernel does by itself in time. This reads every file."""
        with self.lock:
            self.unsynced_names.clear()
            self.journal.clear()
            for path in self.root.rglob("*"):
                found = os.lstat(path)
                if tracked := self._table.get(_key(found)):
                    tracked[1].synced = bytearray(_contents(path, found))
                elif path.name.endswith("-wal"):
                    self.synced_wal_bytes[str(path)] = found.st_size

    def begin(self, what: str, needs_bytes: int = 0) -> None:
        """Count an operation that is about to happen. Raises ENOSPC if it does not fit."""
        if not what.startswith("sync"):
            self.wait(False)
        at, callback = self._trigger
        self.operations += 1
        if callback and self.operations > at:
            self._trigger = (0, None)
            callback(what)
        if needs_bytes > self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    @property
    def free_bytes(self) -> int:
        """The space that is left."""
        return max(self.capacity_bytes - self.used_bytes, 0)

    def track(self, found: os.stat_result) -> Inode:
        """Add a new, empty inode to the model."""
        inode = Inode(next(self._numbers), time.time_ns(), time.time_ns())
        self._table[_key(found)] = (self, inode)
        return inode

    def resize(self, inode: Inode, size_bytes: int, changed_from: int = 0) -> None:
        """Record a change to a file's data."""
        self.used_bytes += size_bytes - inode.size_bytes
        inode.size_bytes, inode.clean_bytes = size_bytes, min(inode.clean_bytes, changed_from)
        inode.mtime_ns = _touch(inode)

    def save(self, path: AnyPath, found: os.stat_result) -> Saved:
        """Return a copy of the inode at `path`."""
        data = _contents(path, found)
        if tracked := self._table.get(_key(found)):
            return Saved(tracked[1].copy(), found.st_mode, data)
        synced = bytearray(data[: self.synced_wal_bytes.get(str(path))])
        inode = Inode(next(self._numbers), found.st_mtime_ns, found.st_ctime_ns, synced=synced)
        return Saved(inode, found.st_mode, data, is_tracked=False)

    def _inode(self, path: str) -> Inode | None:
        try:
            disk, inode = self._table[_key(os.lstat(path))]
        except (OSError, KeyError):
            return None
        return inode if disk is self else None

    def _scan(self, path: str, image: Image) -> int:
        saved = self.save(path, os.lstat(path))
        image.inodes[saved.inode.number] = saved
        if stat.S_ISDIR(saved.mode):
            names = [name for name in sorted(os.listdir(path)) if not name.endswith(".sqlite-shm")]
            image.entries[saved.inode.number] = {name: self._scan(f"{path}/{name}", image) for name in names}
        return saved.inode.number

    def _write(self, path: str, number: int, image: Image) -> None:
        """Recreate an inode. It is tracked last, so that the hooks ignore what is written to it."""
        inode, mode, data, is_tracked = image.inodes[number]
        if stat.S_ISDIR(mode):
            if number != image.root:
                os.mkdir(path)
            for name, child in image.entries.get(number, {}).items():
                self._write(f"{path}/{name}", child, image)
        elif stat.S_ISLNK(mode):
            os.symlink(data, path)
        elif stat.S_ISREG(mode):
            with io.FileIO(path, "w") as file:
                file.write(data)
            os.utime(path, ns=(inode.mtime_ns, inode.mtime_ns))
        else:
            os.mknod(path, mode)
        if not stat.S_ISLNK(mode):
            os.chmod(path, stat.S_IMODE(mode))
        if is_tracked:
            self._table[_key(os.lstat(path))] = (self, inode.copy())
            self.used_bytes += inode.size_bytes
        elif path.endswith("-wal"):
            self.synced_wal_bytes[path] = len(inode.synced)


class _SyncPool(threading.local):
    """Stands in for the threads that sync a batch. The syncs run in order, but those that would overlap wait once."""

    shares_wait = False
    _threads = 1

    def __call__(self, threads: int, _name: str) -> AbstractContextManager[Self]:
        self._threads = threads
        return nullcontext(self)

    def map(self, sync: Callable[[str], None], paths: Iterable[str]) -> Iterable[None]:
        try:
            for number, path in enumerate(paths):
                self.shares_wait = number % self._threads > 0
                sync(path)
        finally:
            self.shares_wait = False
        return ()


class Disks:
    """A context in which the calls on each added folder go through its `Disk`. Each hook gets the real call first.

    Pass `scheduled` if threads run one at a time. They need no lock, and may be paused or killed within an operation.
    """

    def __init__(self, *, scheduled: bool = False) -> None:
        self._lock: Lock = nullcontext() if scheduled else threading.RLock()
        self._table: Table = {}
        self._devices = itertools.count(1)
        self._undo = ExitStack()
        self._sync_pool = _SyncPool()

    def add(self, root: Path, capacity_bytes: int, *, in_memory: bool = False) -> Disk:
        """Make `root` a disk, on which all that it holds is durable. One `in_memory` is empty after a power cut."""
        root.mkdir(parents=True, exist_ok=True)
        device = os.makedev(240, next(self._devices))  # a major number that Linux leaves to local use
        return Disk(self._table, root, capacity_bytes, device, self._lock, in_memory=in_memory)

    def __enter__(self) -> Self:
        hooks: list[tuple[object, str, Call]] = [
            (os, "open", self._open),
            (os, "mkdir", self._mkdir),
            (os, "symlink", self._symlink),
            (os, "unlink remove rmdir", self._remove),
            (os, "rename replace", self._rename),
            (os, "chmod utime", self._set_attribute),
            (os, "write pwrite", self._pwrite),
            (os, "sendfile", self._sendfile),
            (os, "posix_fallocate", self._allocate),
            (os, "ftruncate", self._truncate),
            (os, "fsync fdatasync", self._sync),
            (os, "statvfs", self._statvfs),
            (io, "open", self._open_file),
            (builtins, "open", self._open_file),
            (sqlite3, "connect", self._connect),
            (Files, "stat lstat fstat", self._stat),
            (Path, "stat", self._stat),
            (Files, "is_in_memory", self._is_in_memory),
        ]
        for owner, names, hook in hooks:
            for name in names.split():
                self._replace(owner, name, _hooked(hook, getattr(owner, name)))
        # A batch is synced file by file. `syncfs` would hide a file that the caller forgot to list.
        self._replace(batch_sync, "_syncfs_is_cheap", lambda *_: False)
        self._replace(batch_sync, "TrackedPool", self._sync_pool)
        self._replace(stalls, "_sectors_written", lambda _: 0)  # the real device is none of the simulated disks
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()
        self._table.clear()

    def _replace(self, owner: object, name: str, value: object) -> None:
        self._undo.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    def _find(self, path: AnyPath | int, *, follow: bool = True) -> tuple[Disk, Inode] | None:
        try:
            return self._table.get(_key(os.stat(path, follow_symlinks=follow)))
        except OSError:
            return None

    def _entry(self, path: str) -> tuple[Disk, int, str] | None:
        """Return the disk, the folder's number and the name of a path that need not exist."""
        folder, name = os.path.split(path.rstrip("/"))
        parent = self._find(folder or ".")
        return parent and (parent[0], parent[1].number, name)

    # names

    def _create(self, path: str, call: Call) -> Any:
        if not (entry := self._entry(path)) or os.access(path, os.F_OK, follow_symlinks=False):
            return call()
        disk, folder, name = entry
        with disk.lock:
            disk.begin(f"create {name}", 1)
            result = call()
            inode = disk.track(found := os.lstat(path))
            inode.synced += _contents(path, found)
            disk.journal.append(Change([(folder, name, 0)]))
            disk.unsynced_names[inode.number] = folder
        return result

    def _open(self, real: Call, path: AnyPath, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> Any:
        call = partial(real, path, flags, mode, dir_fd=dir_fd)
        if flags & os.O_TRUNC and (tracked := self._find(_at(path, dir_fd))):
            with tracked[0].lock:
                tracked[0].begin("truncate")
                fd = call()
                tracked[0].resize(tracked[1], 0)
            return fd
        return self._create(_at(path, dir_fd), call) if flags & os.O_CREAT else call()

    def _mkdir(self, real: Call, path: AnyPath, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        self._create(_at(path, dir_fd), partial(real, path, mode, dir_fd=dir_fd))

    def _symlink(self, real: Call, target: AnyPath, path: AnyPath, *args: Any, **options: Any) -> None:
        self._create(_at(path, options.get("dir_fd")), partial(real, target, path, *args, **options))

    def _remove(self, real: Call, path: AnyPath, *, dir_fd: int | None = None) -> None:
        if entry := self._entry(name := _at(path, dir_fd)):
            entry[0].observer.before("removal", name)
        self._replace_entry("remove", name, partial(real, path, dir_fd=dir_fd), [])
        if entry:
            entry[0].observer.after("removal", name)

    def _rename(self, real: Call, old: AnyPath, new: AnyPath, **folders: int) -> None:
        old, new = _at(old, folders.get("src_dir_fd")), _at(new, folders.get("dst_dir_fd"))
        source, target, moved = self._entry(old), self._entry(new), self._find(old, follow=False)
        if source == target:
            real(old, new)
            return
        if (source and source[0]) is not (target and target[0]):
            os.lstat(old)  # a missing path is reported first
            os.stat(Path(new).parent)
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV), old)
        assert source is not None
        assert target is not None
        disk, replaced = source[0], self._find(new, follow=False)
        disk.observer.before("rename", old, new)
        before = [(source[1], source[2], moved[1].number)] if moved else []
        with disk.lock:
            self._replace_entry("rename to", new, partial(real, old, new), before)
            if moved:
                _touch(moved[1])
                if replaced and replaced[1].number not in disk.unsynced_names:
                    disk.unsynced_names.pop(moved[1].number, None)
                elif source[1] != target[1] or not Path(new).is_dir():  # a slot is found under either name
                    disk.unsynced_names[moved[1].number] = target[1]
            else:
                disk.journal.clear()  # the rename of an untracked file cannot be undone, so nothing before it can
        disk.observer.after("rename", old, new)

    def _replace_entry(self, what: str, path: str, call: Call, before: list[tuple[int, str, int]]) -> None:
        """Make a call that takes away whatever is at `path`, and journal it together with `before`."""
        if not (entry := self._entry(path)):
            call()
            return
        disk, folder, name = entry
        with disk.lock:
            disk.begin(f"{what} {name}")
            removed = None
            with suppress(FileNotFoundError):
                removed = disk.save(path, found := os.lstat(path))
            call()
            if removed and self._table.pop(_key(found), None):
                disk.used_bytes -= removed.inode.size_bytes
            disk.journal.append(Change([*before, (folder, name, removed.inode.number if removed else 0)], removed))

    # data

    def _change(self, what: str, fd: int, start: int | None, size: int, call: Call) -> Any:
        if not (tracked := self._find(fd)):
            return call()
        disk, inode = tracked
        start = os.lseek(fd, 0, os.SEEK_CUR) if start is None else start
        with disk.lock:
            disk.begin(what, start + size - inode.size_bytes)
            result = call()
            disk.resize(inode, os.fstat(fd).st_size, start)
        return result

    def _pwrite(self, real: Call, fd: int, data: bytes, *offset: int) -> Any:
        start = offset[0] if offset else None
        return self._change("write", fd, start, memoryview(data).nbytes, partial(real, fd, data, *offset))

    def _sendfile(self, real: Call, fd: int, source: int, offset: int | None, count: int) -> Any:
        size = min(count, os.fstat(source).st_size - (offset or 0))
        return self._change("write", fd, None, size, partial(real, fd, source, offset, count))

    def _allocate(self, real: Call, fd: int, offset: int, size: int) -> None:
        self._change("allocate", fd, offset + size, 0, partial(real, fd, offset, size))

    def _truncate(self, real: Call, fd: int, size: int) -> None:
        self._change("truncate", fd, size, 0, partial(real, fd, size))

    def _open_file(self, real: Call, file: Any, mode: str = "r", buffering: int = -1, *args: Any, **text: Any) -> Any:
        """Open a file object that writes through the hooks."""
        if not mode.strip("rbt") or not (self._find(file) if isinstance(file, int) else self._entry(_at(file))):
            return real(file, mode, buffering, *args, **text)
        opener = text.pop("opener", None) or partial(os.open, mode=0o666)
        raw = _RawFile(file, mode.replace("t", ""), text.pop("closefd", True), opener)
        if not buffering:
            return raw
        buffered = io.BufferedRandom(raw) if "+" in mode else io.BufferedWriter(raw)
        return buffered if "b" in mode else io.TextIOWrapper(buffered, *args, **text)

    def _sync(self, _real: Call, fd: int) -> None:
        found = os.fstat(fd)
        if not (tracked := self._table.get(_key(found))):
            return
        disk, inode = tracked
        if not self._sync_pool.shares_wait:
            disk.wait(True)
        found, path = os.fstat(fd), os.readlink(f"/proc/self/fd/{fd}")
        with disk.lock:
            disk.begin(f"sync {path.rpartition('/')[2]}")
            disk.observer.before("sync", path)
            if stat.S_ISDIR(found.st_mode):
                disk.journal.clear()
                disk.unsynced_names = {each: at for each, at in disk.unsynced_names.items() if at != inode.number}
            elif not disk.in_memory:
                start = inode.clean_bytes if path.endswith(_NEVER_MAPPED) else 0
                inode.synced[start:] = _contents(f"/proc/self/fd/{fd}", found, start)
                inode.clean_bytes = found.st_size
            disk.observer.after("sync", path)

    def _connect(self, real: Call, path: AnyPath, **options: Any) -> Any:
        if not (entry := self._entry(_at(path))):
            return real(path, **options)
        database = real(path, **options | {"factory": _Database})
        database.attach(entry[0], f"{path}-wal")
        return database

    # attributes

    def _set_attribute(self, real: Call, path: AnyPath | int, *args: Any, **options: Any) -> None:
        real(path, *args, **options)
        if tracked := self._find(path, follow=options.get("follow_symlinks", True)):
            now_ns = _touch(tracked[1])
            if real.__name__ == "utime":
                tracked[1].mtime_ns = os.stat(path).st_mtime_ns if any(args) else options.get("ns", (0, now_ns))[1]

    def _stat(self, real: Call, *args: Any, **options: Any) -> Any:
        found = real(*args, **options)
        if not (tracked := self._table.get(_key(found))):
            return found
        disk, inode = tracked
        ns = inode.mtime_ns, inode.mtime_ns, inode.ctime_ns
        times = ns[0] / 1e9, ns[1] / 1e9, ns[2] / 1e9
        head = found.st_mode, inode.number, disk.device, *found[3:7]
        return os.stat_result((*head, *map(int, times), *times, *ns, found.st_blksize, found.st_blocks, 0))

    def _statvfs(self, real: Call, path: AnyPath) -> Any:
        if not (tracked := self._find(path)):
            return real(path)
        free = tracked[0].free_bytes
        return os.statvfs_result((4096, 1, tracked[0].capacity_bytes, free, free, 1 << 30, 1 << 30, 1 << 30, 0, 255))

    def _is_in_memory(self, real: Call, files: Files, path: Path) -> Any:
        return tracked[0].in_memory if (tracked := self._find(path)) else real(files, path)


class _RawFile(io.FileIO):
    def write(self, data: Any) -> int:
        return os.write(self.fileno(), data)

    def truncate(self, size: int | None = None) -> int:
        size = self.tell() if size is None else size
        os.ftruncate(self.fileno(), size)
        return size


class _Database(sqlite3.Connection):
    """Records how much of its write-ahead log is synced. SQLite itself recovers from the torn rest."""

    def attach(self, disk: Disk, wal: str) -> None:
        self._disk, self._wal, self._is_durable = disk, wal, True
        disk.databases.append(self)
        if not os.access(wal, os.F_OK):
            disk.synced_wal_bytes[wal] = 0
            disk.journal.clear()  # SQLite syncs the folder of a new log
        with suppress(sqlite3.DatabaseError):  # the caller's first statement reports a damaged file
            super().execute("PRAGMA synchronous = OFF")
            super().execute("PRAGMA wal_autocheckpoint = 0")

    def execute(self, statement: str, values: Any = (), /) -> sqlite3.Cursor:
        if statement.startswith("PRAGMA synchronous ="):
            self._is_durable = statement.endswith("FULL")
            return self.cursor()
        if statement.startswith("PRAGMA wal_checkpoint"):
            self._disk.wait(True)
            with self._disk.lock:
                self._disk.synced_wal_bytes[self._wal] = 0
                return super().execute(statement, values)
        return super().execute(statement, values)

    def commit(self) -> None:
        if self._is_durable:
            self._disk.wait(True)
        with self._disk.lock:
            self._disk.begin("commit")
            if not self._disk.free_bytes:
                error = sqlite3.OperationalError("database or disk is full")
                error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
                raise error
            super().commit()
            with suppress(FileNotFoundError):
                if (size_bytes := os.stat(self._wal).st_size) > _WAL_BYTES:
                    self.execute("PRAGMA wal_checkpoint(TRUNCATE)")
                elif self._is_durable:
                    self._disk.synced_wal_bytes[self._wal] = size_bytes
        if self._wal.endswith("catalog.sqlite-wal"):
            self._disk.observer.committed(self, is_synced=self._is_durable)

    def close(self) -> None:
        with suppress(ValueError):
            self._disk.databases.remove(self)
        with self._disk.lock:
            super().close()


def _hooked(hook: Call, real: Call) -> Call:
    """Return `partial(hook, real)` in a form that binds as a method exactly if `real` does."""
    if not hasattr(real, "__get__"):
        return partial(hook, real)
    return lambda *args, **options: hook(real, *args, **options)


def _key(found: os.stat_result) -> Key:
    return found.st_dev, found.st_ino


def _at(path: AnyPath, dir_fd: int | None = None) -> str:
    text = os.fsdecode(path)
    return text if dir_fd is None or text.startswith("/") else f"/proc/self/fd/{dir_fd}/{text}"


def _touch(inode: Inode) -> int:
    """Advance the inode's change time, even if the virtual clock stands still, and return it."""
    inode.ctime_ns = max(time.time_ns(), inode.ctime_ns + 1)
    return inode.ctime_ns


def _contents(path: AnyPath, found: os.stat_result, start: int = 0) -> bytes:
    if stat.S_ISLNK(found.st_mode):
        return os.fsencode(os.readlink(path))
    if not (stat.S_ISREG(found.st_mode) and found.st_size):
        return b""
    with io.FileIO(path) as file:
        return os.pread(file.fileno(), found.st_size - start, start)
