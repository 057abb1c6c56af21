"""Copy a version's files out of the daemon into the caller's directory: all of them, or none."""

from __future__ import annotations

import fcntl
import os
import secrets
import shutil
import tarfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, CancelledError, ThreadPoolExecutor, wait
from contextlib import contextmanager
from http.client import HTTPResponse
from pathlib import Path
from typing import IO, Final

from ...protocol.errors import LayoutError
from ...protocol.wire.file_digest import FileHasher
from ...protocol.wire.layout import check_path
from ...storage import lookup
from ...storage.limits import usable_threads
from ..errors import BadInputError, reason
from ..ipc.errors import ConnectionLostError, LocalError, StorageFailedError
from ..ipc.schemas import FileInfo, FileList, LeaseInfo, VersionInfo
from .connection import DaemonAddress, read_json, stream_path

Progress = Callable[[int, int], None]
"""Called with the bytes done and the bytes in total."""

_BUFFER_BYTES: Final = 1024 * 1024
_LARGE_BYTES: Final = 64 << 20
"""Files of at least this size are copied and hashed side by side."""

_MOST_THREADS: Final = 16
_PROGRESS_S: Final = 0.1
_STAGING: Final = ".patchswarm-pulling"
_IGNORED: Final = frozenset((_STAGING, "lost+found"))


def pull_files(
    address: DaemonAddress, lease: LeaseInfo, out: Path, *, timeout_s: float, progress: Progress | None
) -> VersionInfo:
    """Copy a leased version into `out`.

    Raises BadInputError when `out` is not empty or cannot be written, and LocalError when the daemon fails.
    """
    root = (lease.stream, "versions", lease.version, "files")
    with _staged(out) as folder:
        with address.exchange("GET", stream_path(*root), timeout_s=timeout_s) as response:
            listing = read_json(response, FileList)
        _check_unchanged(listing.version, lease.manifest)
        writer = _Writer(folder, sum(file.size_bytes for file in listing.files), progress)

        def copy(file: FileInfo) -> None:
            with address.exchange("GET", stream_path(*root, _checked(file.path)), timeout_s=timeout_s) as response:
                writer.copy(file.path, file.size_bytes, response, file.digest)

        large = [file for file in listing.files if file.size_bytes >= _LARGE_BYTES]
        for file in listing.files:
            if file.size_bytes < _LARGE_BYTES or len(large) == 1:
                copy(file)
        if len(large) > 1:
            _in_threads(copy, large, writer)
    return listing.version


def _in_threads(copy: Callable[[FileInfo], None], files: Sequence[FileInfo], writer: _Writer) -> None:
    """Copy files in several threads, while the caller's reports the progress. The first error stops them all."""
    with ThreadPoolExecutor(usable_threads(_MOST_THREADS), "pull") as pool:
        try:
            running = {pool.submit(copy, file) for file in files}
            while running:
                done, running = wait(running, _PROGRESS_S, FIRST_EXCEPTION)
                for each in done:
                    each.result()
                writer.report()
        finally:
            writer.stopped = True
            pool.shutdown(cancel_futures=True)


def pull_archive(address: DaemonAddress, version: VersionInfo, out: Path, progress: Progress | None) -> None:
    """Have the daemon rebuild a version that is in no slot, and copy it into `out`. Raises as `pull_files` does."""
    path = stream_path(version.stream, "versions", version.version, "archive")
    with _staged(out) as folder, address.exchange("GET", path, timeout_s=None) as response:
        _check_unchanged(version, response.getheader("ETag", "").strip('"'))
        writer = _Writer(folder, version.size_bytes, progress)
        try:
            with tarfile.open(fileobj=response, mode="r|", bufsize=_BUFFER_BYTES) as archive:
                for member in archive:
                    if member.isfile() and (source := archive.extractfile(member)):
                        writer.copy(_checked(member.name), member.size, source)
        except tarfile.TarError as error:
            raise ConnectionLostError(f"the archive is damaged: {error}", remedy="pull again") from None
        _check_size("the archive", writer.done_bytes, version.size_bytes)


def check_free(out: Path) -> None:
    """Raise BadInputError unless `out` does not exist or is an empty directory."""
    try:
        if lookup.is_dir(out) and all(each.name in _IGNORED for each in out.iterdir()):
            return
    except OSError as error:
        raise BadInputError(f"{out}: cannot be listed: {reason(error)}") from None
    if lookup.exists(out) or lookup.is_symlink(out):
        raise BadInputError(f"{out}: exists and is not an empty directory; choose another path")


@contextmanager
def _staged(out: Path) -> Iterator[Path]:
    """Provide a hidden directory whose contents move to `out` if the block succeeds."""
    out = out.resolve()  # a link to an empty directory is filled where it points
    check_free(out)
    try:
        with _inside(out) if out.is_dir() else _beside(out) as folder:
            yield folder
    except OSError as error:
        raise BadInputError(f"{error.filename or out}: cannot write here: {reason(error)}") from None


@contextmanager
def _beside(out: Path) -> Iterator[Path]:
    folder = out.parent / f".{out.name}.pulling-{secrets.token_hex(4)}"
    folder.mkdir(parents=True)
    try:
        yield folder
        folder.rename(out)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _inside(out: Path) -> Iterator[Path]:
    """Fill an existing directory without replacing it: it may be a mount point or a shell's working directory."""
    folder, lock = out / _STAGING, os.open(out, os.O_RDONLY)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BadInputError(f"{out}: another pull is writing here; choose another path") from None
        except OSError:
            pass  # NFS cannot lock a directory; the mkdir below then keeps a second pull out
        else:
            shutil.rmtree(folder, ignore_errors=True)  # left by a pull that was killed
        folder.mkdir()
        try:
            yield folder
            check_free(out)
            # Loaders start from config.json and the index, so these appear last.
            for each in sorted(folder.iterdir(), key=lambda each: each.suffix == ".json"):
                each.rename(out / each.name)
        finally:
            shutil.rmtree(folder, ignore_errors=True)
    finally:
        os.close(lock)


class _Writer:
    """Writes files below one directory and reports the overall progress, in the thread that made it."""

    def __init__(self, folder: Path, total_bytes: int, progress: Progress | None) -> None:
        self._folder = folder
        self._total_bytes = total_bytes
        self._progress = progress
        self._thread = threading.current_thread()
        self._lock = threading.Lock()
        self.done_bytes = 0
        self.stopped = False

    def report(self) -> None:
        if self._progress is not None and threading.current_thread() is self._thread:
            self._progress(self.done_bytes, self._total_bytes)

    def copy(self, path: str, size_bytes: int, source: IO[bytes] | HTTPResponse, digest: str = "") -> None:
        target, written = self._folder / path, 0
        target.parent.mkdir(parents=True, exist_ok=True)
        hasher = FileHasher()
        with target.open("xb") as output:
            while piece := source.read(_BUFFER_BYTES):
                if self.stopped:
                    raise CancelledError
                written += output.write(piece)
                with self._lock:
                    self.done_bytes += len(piece)
                if digest:
                    hasher.update(piece)
                self.report()
        _check_size(path, written, size_bytes)
        if digest and hasher.hexdigest() != digest:
            raise StorageFailedError(
                f"{path}: the daemon's copy differs from the published file",
                remedy="run 'patchswarm verify --repair', then pull again",
            )


def _check_size(what: str, received_bytes: int, expected_bytes: int) -> None:
    if received_bytes != expected_bytes:
        raise ConnectionLostError(f"{what}: received {received_bytes} of {expected_bytes} bytes", remedy="pull again")


def _check_unchanged(version: VersionInfo, manifest: str) -> None:
    if version.manifest != manifest:
        raise LocalError(
            f"version {version.version} of {version.stream!r} changed while it was pulled", remedy="pull again"
        )


def _checked(path: str) -> str:
    """Return a path from the daemon after checking that it stays inside the directory."""
    try:
        check_path(path)
    except LayoutError as error:
        raise LocalError(f"the daemon names a file that cannot be written: {error}") from None
    return path
