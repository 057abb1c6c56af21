"""Access an object store, web server or directory through obstore.

Every call terminates. It is retried while the store is busy or briefly away, and fails once the store has made no
progress for PATIENCE_S. So a frozen or very slow store is treated like one that is down.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import math
import os
import random
import secrets
import ssl
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import unquote, urlsplit

import obstore
from obstore.store import ObjectStore, from_url

from ....protocol.backoff import doubled
from ....protocol.ids import digest
from ....storage import lookup
from ....storage.errors import NoSpaceError
from ....storage.files import Files, sync_folder, write_file
from ....storage.limits import waiting_threads
from ...config.aws_profile import profile_settings
from ...config.mirror_url import WEB, environment_problem
from ...errors.bucket import (
    AccessDeniedError,
    BucketError,
    BusyError,
    DownError,
    NoConditionsError,
    NoCredentialsError,
    NotThereError,
    SettingsError,
    TooLongError,
)
from ...runtime.threads import Reserved, first, shielded, together
from .diagnosis import diagnose

__all__ = ["AccessDeniedError", "Bucket", "BucketError", "Got", "NotThereError", "Revision", "TooLongError"]

Revision = tuple[str, str]
"""An object's ETag and version. S3 and Azure compare the first, and GCS the second."""

T = TypeVar("T")

PATIENCE_S: Final = 10.0
_STRIDE_BYTES: Final = 128 * 1024
"""The fewest bytes that count as progress within PATIENCE_S. That is 13 kB/s for each request."""
REQUEST_TIMEOUT_S: Final = 120.0
"""The time for a listing's page, a bulk delete or a small write, while the store answers other requests."""
CONNECT_TIMEOUT_S: Final = 10
RETRIES: Final = 2
"""The settings of obstore's own retries, which resume an interrupted download or listing."""
_PROBE: Final = "patchswarm-probe"

_DELETES_PER_BATCH: Final = 1000  # the most that one S3 request takes
_CONCURRENT_DELETES: Final = 16
_CACHE_FOREVER: Final = "public, max-age=31536000, immutable"
_REVALIDATE: Final = "no-cache"


@dataclass(frozen=True, slots=True)
class Got:
    """An object's bytes and its ETag ("" if the store sends none)."""

    data: bytes
    tag: str


class Bucket:
    """The store at `url`, opened at the first use."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.answers = 0
        """How many requests have been answered, other than by an error."""
        self.repeats = 0
        """How often a request was repeated because the store was busy or away."""
        self.trouble = ""
        """Why a request is being repeated."""
        self._scheme = urlsplit(url).scheme
        self._stores: dict[bool, ObjectStore] = {}  # by whether bulk deletes are disabled
        self._profile: dict[str, str] = {}
        self._is_settled = False  # whether the store has accepted the role or the profile
        self._opening = asyncio.Lock()
        self._is_up = False
        self._upload_s_per_byte = math.inf
        self._threads, self._free_threads = Reserved("mirror"), asyncio.Semaphore(waiting_threads())

    @property
    def is_writable(self) -> bool:
        """Whether objects can be put there: a web server is only read."""
        return self._scheme not in WEB

    async def _call(self, path: str, request: Callable[[ObjectStore], Awaitable[T]], *, is_delete: bool = False) -> T:
        try:
            return await self._repeat(path, request, is_delete=is_delete)
        except BucketError:
            if self._profile and not self._is_settled:  # the machine's role may only have been away for a moment
                self._profile = {}
                self._stores.clear()
            raise

    async def _repeat(self, path: str, request: Callable[[ObjectStore], Awaitable[T]], *, is_delete: bool) -> T:
        """Make a request, and repeat it while that may help. GCS and R2 take one write per second to an object."""
        waited_s, may_renew = 0.0, True
        for failures in itertools.count():
            profile, began_s = self._profile, time.monotonic()
            try:
                with self._errors(path):
                    result = await request(await self._open(single_deletes=is_delete))
                break
            except NotThereError:
                self._note_answer(profile)
                raise
            except SettingsError as error:
                self._stores.clear()  # their files may have been replaced
                if not (may_renew and await self._renew(profile, error)):
                    raise
                may_renew = False
            except (BusyError, DownError) as error:
                # A store that has never answered is more likely misspelled than restarting.
                pause_s = doubled(PATIENCE_S / 200, failures, PATIENCE_S / 20) * random.uniform(0.5, 1)  # noqa: S311
                waited_s += time.monotonic() - began_s + pause_s
                if waited_s >= PATIENCE_S or not (self._is_up or isinstance(error, BusyError)):
                    self._is_up, self.trouble = False, ""
                    raise
                self.trouble, self.repeats = str(error), self.repeats + 1
                await asyncio.sleep(pause_s)
        self._note_answer(profile)
        return result

    def _note_answer(self, used: dict[str, str]) -> None:
        self._is_settled |= used is self._profile
        self.answers, self.trouble, self._is_up = self.answers + 1, "", True

    async def _renew(self, used: dict[str, str], error: SettingsError) -> bool:
        """Reload the AWS profile, and return whether its credentials changed. A working IAM role is never replaced."""

        def read() -> None:
            self._profile = profile_settings(os.environ)
            self._stores.clear()

        if used or (self._scheme == "s3" and isinstance(error, NoCredentialsError) and not self._is_settled):
            async with self._opening:
                if self._profile is used:
                    await _within(REQUEST_TIMEOUT_S, self._in_thread(read))
        return self._profile != used

    async def _watched(self, store: ObjectStore, request: Awaitable[T]) -> T:
        """Await a request whose progress obstore does not show, for as long as the store answers small ones."""

        async def ping() -> T:
            while True:
                await asyncio.sleep(PATIENCE_S / 5)
                with contextlib.suppress(obstore.exceptions.BaseError, FileNotFoundError):
                    await _within(PATIENCE_S, obstore.head_async(store, _PROBE))

        return await first(request, ping())

    async def _in_thread(self, work: Callable[[], T]) -> T:
        """Run `work` in this store's own threads, so that a hanging mount blocks no others and no queue builds up."""

        def free(ended: asyncio.Future[T]) -> None:
            self._free_threads.release()
            ended.exception()  # its caller may have given up

        await self._free_threads.acquire()
        (done := self._threads.do(work)).add_done_callback(free)
        try:
            return await shielded(done)
        except asyncio.CancelledError:
            await asyncio.wait([done], timeout=PATIENCE_S / 10)  # a healthy write should not outlive its task
            raise

    async def _open(self, *, single_deletes: bool = False) -> ObjectStore:
        # Unless it is told otherwise, obstore deletes even one S3 object with a bulk request.
        single_deletes &= self._scheme == "s3"

        async def connect() -> ObjectStore:
            async with self._opening:
                if single_deletes not in self._stores:
                    settings = {"disable_bulk_delete": True} if single_deletes else {}
                    self._stores[single_deletes] = await self._in_thread(partial(self._connect, **settings))
                return self._stores[single_deletes]

        if (store := self._stores.get(single_deletes)) is not None:
            return store
        return await _within(PATIENCE_S, connect())

    def _connect(self, **settings: Any) -> ObjectStore:
        if self._scheme == "file":
            self._require_directory()
            return from_url(self.url)
        if problem := environment_problem(self.url, os.environ):
            raise BucketError(f"{self.url}: {problem}", remedy="correct it and restart the daemon")
        # The contents are encrypted and signed, so they need no TLS. Progress limits a request, and not its duration.
        options: Any = {"allow_http": True, "connect_timeout": f"{CONNECT_TIMEOUT_S}s", "timeout": "1day"}
        if self._scheme == "s3" and (bundle := os.environ.get("AWS_CA_BUNDLE")):
            with contextlib.suppress(OSError):  # the store may not need it, and otherwise the error names it
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(bundle := os.path.expanduser(bundle))  # noqa: PTH111
                options["root_certificate"] = Path(bundle).read_bytes()
        settings |= self._profile
        store: ObjectStore = from_url(
            self.url, client_options=options, retry_config={"max_retries": RETRIES}, **settings
        )
        return store

    def _require_directory(self) -> Path:
        """Refuse a missing directory. obstore would create it, and fill the disk below a missing mount."""
        if not lookup.is_dir(root := Path(unquote(urlsplit(self.url).path))):
            raise BucketError(f"{self.url}: no such directory", remedy="mount it, or make it if the mirror is new")
        return root

    async def check(self) -> None:
        """Raise BucketError if the store is unreachable, has no such bucket or rejects the credentials."""
        # Readers need no permission to list, and without it a store answers 403 for a missing object.
        with contextlib.suppress(NotThereError, TooLongError, AccessDeniedError):
            await self.get(_PROBE, 0)

    async def get(self, path: str, limit_bytes: int, tag: str = "", *, only_start: bool = False) -> Got | None:
        """Read an object of at most `limit_bytes`, or only its first bytes. Return None if its ETag is still `tag`.

        Raises BucketError.
        """
        options: Any = ({"if_none_match": tag} if tag else {}) | ({"range": (0, limit_bytes)} if only_start else {})
        return await self._call(path, lambda store: self._get(store, path, limit_bytes, options))

    async def _get(self, store: ObjectStore, path: str, limit_bytes: int, options: Any) -> Got | None:
        try:
            found = await _within(PATIENCE_S, obstore.get_async(store, path, options=options))
        except obstore.exceptions.NotModifiedError:
            return None
        found_tag, data = found.meta["e_tag"] or "", bytearray()
        if found_tag == options.get("if_none_match"):  # the server ignores the condition
            return None

        async def read() -> None:
            async for part in found.stream(_STRIDE_BYTES):
                if len(data) + len(part) > limit_bytes:
                    raise TooLongError(f"{self.url}/{path}: longer than {limit_bytes} bytes")
                data.extend(part)

        await _within(PATIENCE_S, read(), lambda: len(data))
        return Got(bytes(data), found_tag)

    async def _head(self, store: ObjectStore, path: str, *, expects_denial: bool = False) -> obstore.ObjectMeta:
        try:
            with self._errors(path):
                return await _within(PATIENCE_S, obstore.head_async(store, path))
        except BucketError as error:
            is_denied = isinstance(error, AccessDeniedError) and not expects_denial
            if is_denied or type(error) is BucketError:  # the answer to a HEAD has no body, which would name the cause
                with contextlib.suppress(TooLongError):
                    await self._get(store, path, 0, {})
            raise

    async def put(self, path: str, data: bytes | bytearray, *, immutable: bool = False) -> None:
        """Write or replace an object. Caches must revalidate it unless it is `immutable`. Raises BucketError."""
        if self._scheme == "file":
            await self._with_files(path, partial(self._put_file, path, data))
        else:
            caching = _CACHE_FOREVER if immutable else _REVALIDATE
            await self._call(path, lambda store: self._watched(store, self._upload(store, path, data, caching)))

    async def _upload(
        self, store: ObjectStore, path: str, data: bytes | bytearray, caching: str, mode: Any = None
    ) -> Revision:
        """Send an object in one request, because a multipart upload that is cut off leaves billed parts behind.

        An upload that takes far longer than the last one probably has a stuck connection, and gets a new one.
        """

        async def send(limit_s: float) -> Revision:
            began_s, headers = time.monotonic(), {"Cache-Control": caching}
            sent = obstore.put_async(store, path, data, mode=mode, attributes=headers, use_multipart=False)
            made = await _within(limit_s, sent)
            if len(data) >= _STRIDE_BYTES:
                self._upload_s_per_byte = (time.monotonic() - began_s) / len(data)
            return made["e_tag"] or "", made["version"] or ""

        usual_s = PATIENCE_S + (8 * len(data) * self._upload_s_per_byte if len(data) >= _STRIDE_BYTES else 0)
        most_s = max(REQUEST_TIMEOUT_S, PATIENCE_S * len(data) / _STRIDE_BYTES)
        if usual_s < most_s:
            with contextlib.suppress(TimeoutError):
                return await send(usual_s)
        return await send(most_s)

    async def _with_files(self, path: str, work: Callable[[], T]) -> T:
        return await self._call(
            path, lambda store: self._watched(store, _within(REQUEST_TIMEOUT_S, self._in_thread(work)))
        )

    async def revision(self, path: str) -> Revision | None:
        """Return an object's (ETag, version) for `swap`, or None if it is missing. Raises BucketError."""
        with contextlib.suppress(NotThereError):
            if self._scheme == "file":
                return await self._with_files(path, partial(self._file_revision, path))
            meta = await self._call(path, lambda store: self._head(store, path))
            return meta["e_tag"] or "", meta["version"] or ""
        return None

    async def swap(self, path: str, data: bytes, expected: Revision | None) -> Revision | None:
        """Write an object only if it is as `expected`, and return its new revision. Raises BucketError.

        None means that the condition failed. The cause may be this very write, which is repeated after a lost answer.
        """
        if self._scheme == "file":
            return await self._with_files(path, partial(self._swap_file, path, data, expected))

        async def write(store: ObjectStore) -> Revision | None:
            mode = {"e_tag": expected[0], "version": expected[1]} if expected else "create"
            try:
                return await self._watched(store, self._upload(store, path, data, _REVALIDATE, mode))
            except (obstore.exceptions.PreconditionError, obstore.exceptions.AlreadyExistsError):
                return None
            except Exception as error:
                if isinstance(error, NotImplementedError) or "status code: 501" in str(error):
                    raise NoConditionsError(f"{self.url}: the store has no conditional writes") from None
                raise

        return await self._call(path, write)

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
                    store = await self._open()
                    await self._watched(store, _within(REQUEST_TIMEOUT_S, obstore.delete_async(store, batch)))
            except BucketError:
                # Some stores have no bulk delete, and say so in many ways. Others stop at the first missing object.
                for at in range(0, len(batch), _CONCURRENT_DELETES):
                    await together(map(self._delete_one, batch[at : at + _CONCURRENT_DELETES]))

    async def _delete_one(self, path: str) -> None:
        with contextlib.suppress(NotThereError):
            await self._call(path, lambda store: _within(PATIENCE_S, obstore.delete_async(store, path)), is_delete=True)

    async def size(self, path: str) -> int | None:
        """Return an object's size, or None if it is missing or access to it is denied. Raises BucketError."""
        with contextlib.suppress(NotThereError, AccessDeniedError):
            return (await self._call(path, lambda store: self._head(store, path, expects_denial=True)))["size"]
        return None

    async def sizes(self, folder: str, enough: float = math.inf) -> dict[str, int]:
        """Return the size of every object below a prefix, by the last part of its path. Raises BucketError.

        The listing ends early once it has `enough` objects.
        """

        async def listed(store: ObjectStore) -> dict[str, int]:
            if self._scheme == "file":
                await self._in_thread(self._require_directory)
            found, batches = dict[str, int](), aiter(obstore.list(store, f"{folder}/"))
            while len(found) < enough and (batch := await _within(REQUEST_TIMEOUT_S, anext(batches, None))) is not None:
                found |= {meta["path"].rpartition("/")[2]: meta["size"] for meta in batch}
            return found

        try:
            return await self._call(folder, lambda store: self._watched(store, listed(store)))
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
        except TimeoutError:
            raise DownError(f"{self.url}: no answer in {PATIENCE_S:g} s, or the transfer has almost stopped") from None
        except BaseException as error:
            # A Rust panic is not an Exception, and its class cannot be imported.
            if not isinstance(error, Exception) and type(error).__name__ != "PanicException":
                raise
            raise diagnose(self.url, path, error) from None


async def _within(limit_s: float, work: Awaitable[T], progress: Callable[[], int] = int) -> T:
    """Await `work`, or raise TimeoutError once `progress` has stood still for `limit_s`.

    Time is counted in ticks, so a freeze of this process counts as one.
    """
    task, idle = asyncio.ensure_future(work), 0
    try:
        while idle < 10 * limit_s / PATIENCE_S:
            before = progress()
            if (await asyncio.wait([task], timeout=PATIENCE_S / 10))[0]:
                return task.result()
            idle = idle + 1 if progress() == before else 0
        raise TimeoutError
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
