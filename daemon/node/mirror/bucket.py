"""Access an object store, web server or directory through obstore.

obstore takes credentials from the environment or the instance's role; it does not read ~/.aws. Its error messages may
quote requests, so only their status and error code are passed on.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import secrets
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import obstore
from obstore.store import ObjectStore, from_url

from ....protocol.ids import digest
from ....storage.errors import NoSpaceError
from ....storage.files import Files, sync_folder, write_file
from ...config.mirror_url import WEB, environment_problem
from ...errors.bucket import AccessDeniedError, BucketError, NoConditionsError, NotThereError, TooLongError
from ...runtime.threads import finish

__all__ = ["AccessDeniedError", "Bucket", "BucketError", "Got", "NotThereError", "Revision", "TooLongError"]

Revision = tuple[str, str]
"""An object's ETag and version. S3 and Azure compare the first, and GCS the second."""

CONNECT_TIMEOUT_S: Final = 10
REQUEST_TIMEOUT_S: Final = 120
"""The timeout of one request. It lets a chunk of 4 MiB transfer at 35 kB/s."""

RETRIES: Final = 2

_DELETES_PER_BATCH: Final = 1000  # the most that one S3 request takes
_CONCURRENT_DELETES: Final = 16
_CACHE_FOREVER: Final = "public, max-age=31536000, immutable"
_REVALIDATE: Final = "no-cache"

_STATUS: Final = re.compile(r"status code: (\d{3}[ A-Za-z]*)")


@dataclass(frozen=True, slots=True)
class Got:
    """An object's bytes and its ETag ("" if the store sends none)."""

    data: bytes
    tag: str


class Bucket:
    """The store at `url`, opened at the first use."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._scheme = urlsplit(url).scheme
        self._stores: dict[bool, ObjectStore] = {}  # by whether bulk deletes are disabled
        self._opening = asyncio.Lock()

    @property
    def is_writable(self) -> bool:
        """Whether objects can be put there: a web server is only read."""
        return self._scheme not in WEB

    async def _open(self, *, single_deletes: bool = False) -> ObjectStore:
        # Unless it is told otherwise, obstore deletes even one S3 object with a bulk request.
        single_deletes &= self._scheme == "s3"
        async with self._opening:  # in one thread, because a mount may hang
            if single_deletes not in self._stores:
                settings = {"disable_bulk_delete": True} if single_deletes else {}
                self._stores[single_deletes] = await asyncio.to_thread(self._connect, **settings)
        return self._stores[single_deletes]

    def _connect(self, **settings: Any) -> ObjectStore:
        if self._scheme == "file":
            self._require_directory()
            return from_url(self.url)
        if problem := environment_problem(self.url, os.environ):
            raise BucketError(f"{self.url}: {problem}", remedy="correct it and restart the daemon")
        store: ObjectStore = from_url(
            self.url,
            client_options={
                "allow_http": True,  # the contents are encrypted and signed
                "connect_timeout": f"{CONNECT_TIMEOUT_S}s",
                "timeout": f"{REQUEST_TIMEOUT_S}s",
            },
            retry_config={"max_retries": RETRIES, "retry_timeout": timedelta(seconds=REQUEST_TIMEOUT_S)},
            **settings,
        )
        return store

    def _require_directory(self) -> Path:
        """Refuse a missing directory. obstore would create it, and fill the disk below a missing mount."""
        if not (root := Path(unquote(urlsplit(self.url).path))).is_dir():
            raise BucketError(f"{self.url}: no such directory", remedy="mount it, or make it if the mirror is new")
        return root

    async def check(self) -> None:
        """Raise BucketError if the store is unreachable, has no such bucket or rejects the credentials."""
        # Readers need no permission to list, and without it a store answers 403 for a missing object.
        with contextlib.suppress(NotThereError, TooLongError, AccessDeniedError):
            await self.get("patchswarm-probe", 0)

    async def get(self, path: str, limit_bytes: int, tag: str = "") -> Got | None:
        """Read an object of at most `limit_bytes`; None if its ETag is still `tag`. Raises BucketError."""
        with self._errors(path):
            try:
                found = await obstore.get_async(
                    await self._open(), path, options={"if_none_match": tag} if tag else None
                )
            except obstore.exceptions.NotModifiedError:
                return None
            data = bytearray()
            async for part in found.stream():
                if len(data) + len(part) > limit_bytes:
                    raise TooLongError(f"{self.url}/{path}: longer than {limit_bytes} bytes")
                data += part
            return Got(bytes(data), found.meta["e_tag"] or "")

    async def put(self, path: str, data: bytes | bytearray, *, immutable: bool = False) -> None:
        """Write or replace an object. Caches must revalidate it unless it is `immutable`. Raises BucketError."""
        with self._errors(path):
            if self._scheme == "file":
                await finish(asyncio.to_thread(self._put_file, path, data))
            else:
                caching = _CACHE_FOREVER if immutable else _REVALIDATE
                await obstore.put_async(await self._open(), path, data, attributes={"Cache-Control": caching})

    async def revision(self, path: str) -> Revision | None:
        """Return an object's (ETag, version) for `swap`, or None if it is missing. Raises BucketError."""
        with contextlib.suppress(NotThereError), self._errors(path):
            if self._scheme == "file":
                return await asyncio.to_thread(self._file_revision, path)
            meta = await obstore.head_async(await self._open(), path)
            return meta["e_tag"] or "", meta["version"] or ""
        return None

    async def swap(self, path: str, data: bytes, expected: Revision | None) -> Revision | None:
        """Write an object only if it is as `expected`, and return its new revision. Raises BucketError.

        None means that the condition failed. The cause may be this very write, which obstore repeats after a 5xx.
        """
        with self._errors(path):
            if self._scheme == "file":
                return await asyncio.to_thread(self._swap_file, path, data, expected)
            mode: Any = {"e_tag": expected[0], "version": expected[1]} if expected else "create"
            try:
                made = await obstore.put_async(
                    await self._open(), path, data, mode=mode, attributes={"Cache-Control": _REVALIDATE}
                )
            except (obstore.exceptions.PreconditionError, obstore.exceptions.AlreadyExistsError):
                return None
            except Exception as error:
                if isinstance(error, NotImplementedError) or "status code: 501" in str(error):
                    raise NoConditionsError(f"{self.url}: the store has no conditional writes") from None
                raise
            return made["e_tag"] or "", made["version"] or ""

    def _file_revision(self, path: str) -> Revision | None:
        try:
            return digest((self._require_directory() / path).read_bytes()).hex(), ""
        except FileNotFoundError:
            return None

    def _swap_file(self, path: str, data: bytes, expected: Revision | None) -> Revision | None:
        """Compare and write under a lock, since obstore has no conditional update of a file."""
        with (self._require_directory() / "lock").open("ab") as lock:
            deadline_s = time.monotonic() + CONNECT_TIMEOUT_S
            while True:  # a blocking call would keep its thread for as long as the holder is frozen
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    if time.monotonic() > deadline_s:
                        raise BucketError(f"{self.url}/lock: another head holds it") from None
                    time.sleep(0.01)
                except OSError as error:
                    raise NoConditionsError(f"{self.url}: files cannot be locked: {error.strerror}") from None
            if self._file_revision(path) != expected:
                return None
            self._put_file(path, data)
            return digest(data).hex(), ""

    def _put_file(self, path: str, data: bytes | bytearray) -> None:
        """Write an object durably, which obstore does not. Its listings skip names that end in # and digits."""
        files, root = Files(), self._require_directory()
        for folder in reversed(Path(path).parents[:-1]):
            if not (root / folder).is_dir():
                (root / folder).mkdir(exist_ok=True)
                sync_folder(files, root / folder.parent)
        try:
            write_file(files, root / path, data, sync=True, temporary=f"{root / path}#{secrets.randbits(63)}")
        except NoSpaceError:
            raise BucketError(f"{self.url}: no space left on device") from None

    async def delete(self, paths: Iterable[str]) -> None:
        """Delete objects in batches, ignoring missing ones. Raises BucketError."""
        paths = list(paths)
        for start in range(0, len(paths), _DELETES_PER_BATCH):
            batch = paths[start : start + _DELETES_PER_BATCH]
            try:
                with self._errors(batch[0]):
                    await obstore.delete_async(await self._open(), batch)
            except BucketError:
                # Some stores have no bulk delete, and say so in many ways. Others stop at the first missing object.
                for at in range(0, len(batch), _CONCURRENT_DELETES):
                    await asyncio.gather(*map(self._delete_one, batch[at : at + _CONCURRENT_DELETES]))

    async def _delete_one(self, path: str) -> None:
        with contextlib.suppress(NotThereError), self._errors(path):
            await obstore.delete_async(await self._open(single_deletes=True), path)

    async def size(self, path: str) -> int | None:
        """Return an object's size, or None if it is missing or access to it is denied. Raises BucketError."""
        with contextlib.suppress(NotThereError, AccessDeniedError), self._errors(path):
            return (await obstore.head_async(await self._open(), path))["size"]
        return None

    async def sizes(self, folder: str) -> dict[str, int]:
        """Return the size of every object below a prefix, by the last part of its path. Raises BucketError."""
        try:
            with self._errors(folder):
                if self._scheme == "file":
                    await asyncio.to_thread(self._require_directory)
                return {
                    meta["path"].rpartition("/")[2]: meta["size"]
                    async for batch in obstore.list(await self._open(), f"{folder}/")
                    for meta in batch
                }
        except NotThereError:
            return {}
        except AccessDeniedError as error:
            error.remedy = "give this node permission to list the mirror (s3:ListBucket on S3)"
            raise

    @contextlib.contextmanager
    def _errors(self, path: str) -> Iterator[None]:
        """Turn every obstore failure into a BucketError."""
        try:
            yield
        except BucketError:
            raise
        except BaseException as error:
            # A Rust panic is not an Exception, and its class cannot be imported.
            if not isinstance(error, Exception) and type(error).__name__ != "PanicException":
                raise
            raise self._translate(path, error) from None

    def _translate(self, path: str, error: BaseException) -> BucketError:
        text, kind = str(error), type(error).__name__
        for marker, meaning in _CAUSES.items():
            if marker in text:
                return BucketError(f"{self.url}: {meaning}")
        if isinstance(error, FileNotFoundError):
            return NotThereError(f"{self.url}/{path}: not found")
        status = _STATUS.search(text)
        cause = f"the store returned {status[1].strip()}" if status else _KINDS.get(kind, "invalid URL or settings")
        # obstore has no error type for a denied listing.
        is_denied = kind == "PermissionDeniedError" or (status is not None and status[1].startswith("403"))
        return (AccessDeniedError if is_denied else BucketError)(f"{self.url}/{path}: {cause}")


_CAUSES: Final = {
    "<Code>NoSuchBucket<": "the bucket does not exist",
    "<Code>ContainerNotFound<": "the container does not exist",
    "<Code>InvalidAccessKeyId<": "the store does not know the access key",
    "<Code>SignatureDoesNotMatch<": "the secret key is wrong",
    "<Code>AuthenticationFailed<": "the credentials are wrong",
    "<Code>ExpiredToken<": "the session token has expired",
    "incorrectly configured region": "the bucket is not in AWS_REGION",
    "/latest/api/token": "no credentials in the environment and no instance role (~/.aws is not read)",
    "Connection refused": "connection refused",
    "failed to lookup address": "the server's name does not resolve",
    "InvalidContentType": "the server does not speak TLS, so its address may need http://",
    "InvalidCertificate": "the server's TLS certificate is not trusted",
    "kind: Timeout": "the request timed out",
    "EmptySegment": "the path contains '//'",
    "No space left on device": "no space left on device",
    "Read-only file system": "read-only file system",
}
_KINDS: Final = {
    "GenericError": "the request failed",
    "PermissionDeniedError": "access denied",
    "PermissionError": "permission denied",
    "UnauthenticatedError": "no valid credentials in the environment",
    "NotSupportedError": "the store does not support this operation",
    "InvalidPathError": "invalid path",
    "FileExistsError": "the directory cannot be used",
    "NotADirectoryError": "the directory cannot be used",
    "OSError": "the directory cannot be used",
}
