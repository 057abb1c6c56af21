"""Store signed objects, high-water marks, leases and settings in one SQLite database (WAL).

Durable writes survive a power loss. Leases need not, because their readers die with the host. Objects and settings
are also written to the signed log.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from ...protocol.ids import short
from ...protocol.wire.messages import ObjectKind
from ..errors import CatalogError, NoSpaceError, NotNewerError, StorageError
from ..files import Files, make_folders
from .signed_log import SETTING, Entry, SignedLog, deletion
from .withdrawals import Withdrawals

FORMAT: Final = 1

_LOG_BYTES: Final = 1 << 20
"""The signed log is compacted once it exceeds twice its last compacted size by this many bytes."""

_SCHEMA: Final = """
CREATE TABLE objects (digest BLOB PRIMARY KEY, kind INTEGER NOT NULL, data BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE marks (stream TEXT PRIMARY KEY, epoch INTEGER NOT NULL, version INTEGER NOT NULL, manifest BLOB NOT NULL)
  WITHOUT ROWID;
CREATE TABLE settings (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE leases (id TEXT PRIMARY KEY, stream TEXT NOT NULL, epoch INTEGER NOT NULL, version INTEGER NOT NULL,
  manifest BLOB NOT NULL, expires_at REAL NOT NULL, state INTEGER NOT NULL, boot BLOB NOT NULL) WITHOUT ROWID;
"""
_MISTYPED: Final = """
SELECT 'objects' FROM objects WHERE (typeof(digest), typeof(kind), typeof(data)) != ('blob', 'integer', 'blob')
UNION SELECT 'marks' FROM marks
  WHERE (typeof(stream), typeof(epoch), typeof(version), typeof(manifest)) != ('text', 'integer', 'integer', 'blob')
UNION SELECT 'settings' FROM settings WHERE (typeof(key), typeof(value)) != ('text', 'blob')
UNION SELECT 'leases' FROM leases
  WHERE (typeof(id), typeof(stream), typeof(epoch), typeof(version)) != ('text', 'text', 'integer', 'integer')
  OR (typeof(manifest), typeof(expires_at), typeof(state), typeof(boot)) != ('blob', 'real', 'integer', 'blob')
"""
"""Finds rows with a wrong type. One flipped bit can change a value's type, and SQLite's own check accepts that."""


class Mark(NamedTuple):
    """The newest version ever committed in a stream."""

    epoch: int
    version: int
    manifest: bytes


class LeaseRow(NamedTuple):
    """A stored lease. `leases.py` defines `state` and `boot`."""

    id: str
    stream: str
    epoch: int
    version: int
    manifest: bytes
    expires_at: float
    state: int
    boot: bytes


class Catalog:
    """An open catalog. Thread-safe; each method is one transaction. Raises CatalogError for a damaged file.

    `get`, `mark` and `marks` answer from memory with what is committed, so they never wait for a disk.
    Opening it restores entries that only the signed log has. A replacement under construction has `logged=False`.
    """

    def __init__(self, path: Path, files: Files | None = None, *, logged: bool = True) -> None:
        self.path = path
        self._log_limit = _LOG_BYTES
        self._log_due = False  # it has to be written anew before anything is appended
        self._forgotten: dict[bytes, bool] = {}  # objects still to be deleted, and whether the log says so yet
        self._uncut: set[bytes] = set()  # entries of failed writes that the log still has
        self._withdrawn: set[bytes] = set()  # those of `_forgotten` that a restart must not find
        self.may_bring_back = False
        """Whether a restart could find objects that a durable `forget` has failed to drop."""
        self._files = files or Files()
        self._lock = threading.RLock()
        make_folders(self._files, path.parent)
        with self._told():
            self._database = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
        self._log = SignedLog(log_path(path), self._files) if logged else None
        self._withdrawals = Withdrawals(path, self._files)
        try:
            self._open()
            self._agree()
            self._settings: dict[str, bytes] = dict(self._read("SELECT key, value FROM settings"))
            self._marks = {row[0]: Mark(*row[1:]) for row in self._read("SELECT * FROM marks")}
        except BaseException:
            self._database.close()
            raise

    def _open(self) -> None:
        with self._told():
            self._database.execute("PRAGMA journal_mode = WAL")
            self._database.execute("PRAGMA trusted_schema = OFF")
            found = self._database.execute("PRAGMA user_version").fetchone()[0]
            verdict = self._database.execute("PRAGMA quick_check(1)").fetchone()[0]
        if verdict != "ok":
            raise CatalogError(f"{self.path} is damaged ({verdict}): rebuild it")
        if found == 0:
            with self._write(durable=True) as database:
                for statement in _SCHEMA.split(";"):
                    database.execute(statement)
                database.execute(f"PRAGMA user_version = {FORMAT}")
        elif found != FORMAT:
            error = CatalogError(f"{self.path} has format {found}, this version reads {FORMAT}: upgrade patchswarm")
            error.later_format = True
            raise error
        if mistyped := self._read(_MISTYPED):
            raise CatalogError(f"{self.path} is damaged (a row of {mistyped[0][0]} has a wrong type): rebuild it")
        self._read("SELECT id, stream FROM leases")  # text that is no longer UTF-8 must fail here, before any use

    @property
    def is_busy(self) -> bool:
        """Whether another thread is in the middle of a transaction, which may wait for a disk."""
        if not self._lock.acquire(blocking=False):
            return True
        self._lock.release()
        return False

    def close(self) -> None:
        """Close the database."""
        with self._lock:
            self._database.close()
            if self._log is not None:
                self._log.close()

    def fold(self) -> None:
        """Checkpoint the write-ahead log into the main file, so that the main file is complete by itself."""
        busy = self._read("PRAGMA wal_checkpoint(TRUNCATE)")[0][0]
        if busy:
            raise CatalogError(f"{self.path} is in use by another process: stop it first")

    # the signed log

    def _agree(self) -> None:
        """Restore the entries that only the signed log has, then rewrite the log if it differs from the database."""
        if self._log is None:
            return
        logged = self._log.read()
        known = {each.key: each for each in self._entries()}
        with self._told():
            self._withdrawn = self._withdrawals.among(name for is_setting, name in known | logged if not is_setting)
        self._forgotten = dict.fromkeys(sorted(self._withdrawn), False)
        self._forgotten |= {name: True for name in sorted(self._log.forgotten) if (False, name) in known}
        # A setting that the log has another value of was not on the device yet when the machine stopped.
        lost = [
            each
            for key, each in logged.items()
            if key not in known or (each.what == SETTING and self._log.is_whole and each != known[key])
            if each.name not in self._withdrawn
        ]
        if lost:
            kinds = {int(kind) for kind in ObjectKind}
            with self._write(durable=True) as database:
                database.executemany(
                    "INSERT INTO objects (kind, digest, data) VALUES (?, ?, ?)",
                    [(each.what, each.name, each.data) for each in lost if each.what in kinds],
                )
                database.executemany(
                    "INSERT OR REPLACE INTO settings VALUES (?, ?)",
                    [(each.name.decode(), each.data) for each in lost if each.what == SETTING],
                )
        if lost or not self._log.is_whole or logged != known:
            with suppress(NoSpaceError):  # a node whose disk is full starts and serves all the same
                self._rewrite_log(self._log)

    def _entries(self) -> Generator[Entry, None, None]:
        """Yield the entries that belong in the signed log. Node records are omitted, since nodes sign new ones."""
        query = "SELECT kind, digest, data FROM objects WHERE kind != ?"
        with self._lock, self._told(), closing(self._database.execute(query, (int(ObjectKind.NODE),))) as rows:
            yield from (deletion(row[1]) if row[1] in self._forgotten else Entry(*row) for row in rows)
        for key, value in self._read("SELECT key, value FROM settings"):
            yield Entry(SETTING, key.encode(), value)

    def _rewrite_log(self, log: SignedLog) -> None:
        self._log_due = True
        with self._told(), closing(self._entries()) as entries:  # or a failed write would leave its read open
            self._log_limit = 2 * log.replace(entries) + _LOG_BYTES
        self._log_due, self._uncut = False, set()

    @contextmanager
    def _logging(self, entries: Sequence[Entry], *, durable: bool) -> Iterator[None]:
        """Append entries to the signed log, and remove them again if the append or the body fails. Needs the lock."""
        if self._log is None or not entries:
            yield
            return
        if self._log_due or self._log.size_bytes > self._log_limit:
            self._rewrite_log(self._log)
        with self._told():
            start = self._log.end()
            try:
                self._log.append(entries, sync=durable)
                yield
            except Exception:
                try:
                    self._log.truncate(start)
                except OSError:
                    self._log_due, self._uncut = True, {each.name for each in entries}
                raise

    @contextmanager
    def _noted(self, entries: Sequence[Entry]) -> Iterator[sqlite3.Connection]:
        """Log `entries` durably, then open a transaction. If the transaction fails, remove them from the log."""
        with self._lock:
            if self._forgotten:  # or a restart could find a failed version beside the one that took its number
                self.forget(())
            if self._log:
                with self._told():
                    self._withdrawals.replace(())
            with self._logging(entries, durable=True), self._write(durable=not (self._log and entries)) as database:
                yield database

    # signed objects

    def put_objects(self, items: Iterable[tuple[ObjectKind, bytes, bytes]]) -> None:
        """Keep signed objects, given as (kind, digest, data): all of them durable when this returns, or none."""
        with self._lock:
            rows = [(int(kind), digest, data) for kind, digest, data in items if not self._holds(digest)]
            if not rows:
                return
            with self._noted([Entry(*row) for row in rows if row[0] != ObjectKind.NODE]) as database:
                database.executemany(
                    "INSERT INTO objects (kind, digest, data) VALUES (?, ?, ?) ON CONFLICT (digest) DO NOTHING", rows
                )

    def _holds(self, digest: bytes) -> bool:
        return digest not in self._forgotten and self._has_row(digest)

    def _has_row(self, digest: bytes) -> bool:
        return bool(self._read("SELECT 1 FROM objects WHERE digest = ?", (digest,)))

    def objects(self) -> list[tuple[ObjectKind, bytes, bytes]]:
        """All signed objects, as (kind, digest, data)."""
        with self._lock:
            rows = self._read("SELECT kind, digest, data FROM objects")
            return [(ObjectKind(kind), digest, data) for kind, digest, data in rows if digest not in self._forgotten]

    def forget(self, digests: Iterable[bytes], *, durable: bool = False) -> None:
        """Drop signed objects. If this fails, it is completed before another object or setting is stored.

        With `durable`, they stay dropped after a restart even if the write fails. The exception is a disk that also
        refuses a rename, which sets `may_bring_back`.
        """
        with self._lock:
            names = dict.fromkeys(digests, False)
            gone = self._forgotten = names | self._forgotten
            if durable:
                self._withdrawn.update(name for name in names if name in self._uncut or self._has_row(name))
            durable = durable or bool(self._withdrawn)
            try:
                # The log first: what is only there would come back.
                with self._logging([deletion(each) for each in gone if not gone[each]], durable=durable):
                    self._forgotten, self.may_bring_back = dict.fromkeys(gone, True), False
            except (NoSpaceError, CatalogError):
                if durable and self._log:
                    self._withdraw_without_room(self._log)
                raise
            with self._write(durable=durable) as database:
                database.executemany("DELETE FROM objects WHERE digest = ?", [(each,) for each in gone])
            self._forgotten, self._withdrawn = {}, set()

    def _withdraw_without_room(self, log: SignedLog) -> None:
        """Overwrite the withdrawn objects at the log's end, and list the rest in a file's name."""
        with suppress(StorageError, OSError):
            self._forgotten |= dict.fromkeys(log.forget_in_place(self._forgotten), True)
        left = [name for name in self._withdrawn if self._log_due or not self._forgotten[name]]  # it may be torn
        try:
            if left:
                self._withdrawals.replace(left)
        except (NoSpaceError, OSError):
            self.may_bring_back = True
        else:
            self.may_bring_back = False

    # high-water marks

    def raise_mark(self, stream: str, epoch: int, version: int, manifest: bytes) -> None:
        """Record that a version was committed. Durable. Raises NotNewerError rather than going backwards."""
        with self._lock:
            self._store_mark(stream, epoch, version, manifest)
            self._marks[stream] = Mark(epoch, version, manifest)

    def _store_mark(self, stream: str, epoch: int, version: int, manifest: bytes) -> None:
        with self._write(durable=True) as database:
            row = database.execute("SELECT epoch, version, manifest FROM marks WHERE stream = ?", (stream,)).fetchone()
            if row is not None:
                mark = Mark(row[0], row[1], row[2])
                if mark == (epoch, version, manifest):
                    return
                if (epoch, version) <= (mark.epoch, mark.version):
                    raise NotNewerError(
                        f"{stream} version {version} (epoch {epoch}, manifest {short(manifest)}) is not newer than "
                        f"version {mark.version} (epoch {mark.epoch}, manifest {short(mark.manifest)}): "
                        "use a higher version number"
                    )
            database.execute(
                "INSERT INTO marks VALUES (?, ?, ?, ?) ON CONFLICT (stream) DO UPDATE SET "
                "epoch = excluded.epoch, version = excluded.version, manifest = excluded.manifest",
                (stream, epoch, version, manifest),
            )

    def mark(self, stream: str) -> Mark | None:
        """The newest version ever committed in a stream here."""
        return self._marks.get(stream)

    def marks(self) -> dict[str, Mark]:
        """The newest version ever committed here, by stream."""
        return self._marks.copy()

    # settings

    def get(self, key: str) -> bytes | None:
        """Return a stored setting, or None."""
        return self._settings.get(key)

    def put(self, key: str, value: bytes) -> None:
        """Store a small setting durably."""
        with self._lock:
            with self._noted([Entry(SETTING, key.encode(), value)]) as database:
                database.execute(
                    "INSERT INTO settings VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value",
                    (key, value),
                )
            self._settings[key] = value

    # leases

    def put_lease(self, row: LeaseRow) -> None:
        """Store a lease, replacing its earlier row."""
        with self._write(durable=False) as database:
            database.execute("INSERT OR REPLACE INTO leases VALUES (?, ?, ?, ?, ?, ?, ?, ?)", row)

    def drop_leases(self, ids: Iterable[str]) -> None:
        """Forget leases."""
        with self._write(durable=False) as database:
            database.executemany("DELETE FROM leases WHERE id = ?", [(each,) for each in ids])

    def leases(self, stream: str) -> list[LeaseRow]:
        """All leases of a stream."""
        rows = self._read("SELECT * FROM leases WHERE stream = ?", (stream,))
        return [LeaseRow(*row) for row in rows]

    @contextmanager
    def _write(self, *, durable: bool) -> Iterator[sqlite3.Connection]:
        with self._lock, self._told():
            self._database.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            self._database.execute("BEGIN IMMEDIATE")
            try:
                yield self._database
                self._files.commit(self._database)
            except BaseException:
                with suppress(sqlite3.Error):  # the database may have rolled back by itself; the first error counts
                    self._database.rollback()
                raise

    def _read(self, query: str, values: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        with self._lock, self._told():
            return self._database.execute(query, values).fetchall()

    @contextmanager
    def _told(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorname", "") == "SQLITE_FULL":  # the errors of Python's module have none
                raise NoSpaceError(f"no space left to write {self.path}: free some") from error
            raise CatalogError(f"{self.path} cannot be used: {error}") from error
        except OSError as error:
            raise CatalogError(f"the signed log of {self.path} cannot be used: {error}") from error


def log_path(catalog: Path) -> Path:
    """Where the signed log of a catalog lies."""
    return catalog.with_suffix(".signed")
