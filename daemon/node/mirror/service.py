"""Choose the mirrors that a node uses, and keep their failures from stopping the daemon.

A node uses its own `mirror.url`. Without one, it inherits the URL that each stream's publisher has signed. An inherited
mirror may well be out of its reach, so that is a problem only while no peer has what the node needs.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....storage.errors import StorageError
from ...config.mirror_url import is_writable
from ...config.schema import Mirror
from ...errors import BadInputError, DaemonError
from ...errors.bucket import BucketError
from ...runtime.threads import cancellable
from ..fence.head_object import Store
from ..publish.context import PublishContext
from ..replica.replica import Replica
from .head_address import keep_addresses
from .record import current_record, inherited_url, signed_before, written_records
from .state.pins import PinMirror
from .state.writer import StateWriter, connect_barrier

RETRY_S: Final = 10.0
TURN_S: Final = 0.5
_NO_OBSTORE: Final = "obstore is not installed: run pip install '.[mirror]' in the checkout"

_log: Final = structlog.get_logger(__name__)


class MirrorService:
    """Reads the mirror and, on a node with a publisher `key`, writes it.

    `follows` and `owns` select the streams; `report(stream, message)` sets a stream's last error.
    Raises BadInputError if `config` has a URL and obstore is not installed.
    """

    def __init__(
        self,
        config: Mirror,
        context: PublishContext,
        key: Ed25519PrivateKey | None,
        *,
        follows: Callable[[str], bool],
        owns: Callable[[str], bool],
        report: Callable[[str, str], None],
        replica: Callable[[str], Replica | None] = lambda _stream: None,
        pins: PinMirror | None = None,
    ) -> None:
        if config.url and importlib.util.find_spec("obstore") is None:
            raise BadInputError(f"mirror.url is set, but {_NO_OBSTORE}")
        self.config = config
        """May be replaced while the service runs."""
        self.context, self.key, self.replica = context, key, replica
        self.follows, self.owns, self.report = follows, owns, report
        self._view = context.driver.view
        self._sessions: dict[str, _Session] = {}  # by URL
        self._unusable: dict[str, str] = {}  # by URL
        context.driver.mirror_fallback.unread = self._unread
        context.driver.fence.open_store = _open_store
        context.driver.signed_before |= signed_before(context.catalog)
        self.pins = pins
        connect_barrier(context.driver, lambda: key is not None and is_writable(self.config.url))

    def url_of(self, stream: str) -> str:
        """Return the URL at which this node uses a stream's mirror, or ""."""
        record = self._view.records.mirrors.get(stream)
        return (self.config.url or inherited_url(record)) if record and self.follows(stream) else ""

    def problems(self) -> list[str]:
        """Return the current mirror problems, one line each."""
        if self.config.url:
            return self._problems_at(self.config.url)
        problems = []
        for stream in self._view.records.mirrors:
            if (url := self.url_of(stream)) and self.owns(stream):
                problems.append(f"stream {stream} is not mirrored: this head has no mirror.url; it was {url}")
            elif url and self._view.needs_mirror(stream):
                problems += self._problems_at(url)
        return list(dict.fromkeys(problems))

    def _problems_at(self, url: str) -> list[str]:
        if url in self._unusable:
            return [f"the mirror is unusable: {self._unusable[url]}"]
        return self._sessions[url].problems() if url in self._sessions else []

    def _unread(self) -> str:
        if not (url := self.config.url) or self.key is None:
            return ""
        if (session := self._sessions.get(url)) is None or not session.is_own:
            return self._unusable.get(url, f"{url} has not been read yet")
        return session.writer.unread() if session.writer else ""

    async def run(self) -> None:
        """Mirror until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        used: dict[str, str] = {}
        config = self.config
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._withdraw_url()
                is_changed, config = config != self.config, self.config
                before, used = used, {stream: self.url_of(stream) for stream in self._view.records.mirrors}
                wanted = {config.url, *used.values()} - {""}
                for url in [url for url in running if is_changed or url not in wanted]:
                    running[url].cancel()
                    await asyncio.wait([running.pop(url)])
                    await self._withdraw_url()  # its writer may have announced it again before it ended
                for stream, url in before.items():
                    if url and (is_changed or url != used.get(stream)):
                        self.context.driver.mirror_holds(stream, frozenset())
                for url in sorted(wanted - running.keys()):
                    running[url] = tasks.create_task(self._use(url, is_own=url == config.url))
                await asyncio.sleep(TURN_S)

    async def _use(self, url: str, *, is_own: bool) -> None:
        try:
            while url not in self._sessions:
                try:
                    self._sessions[url] = _Session(self, url, is_own=is_own)
                except (ImportError, StorageError) as error:
                    self._unusable[url] = _NO_OBSTORE if isinstance(error, ImportError) else str(error)
                    await asyncio.sleep(RETRY_S)
            self._unusable.pop(url, None)
            await cancellable(self._sessions[url].run())
        finally:
            self._sessions.pop(url, None)
            self._unusable.pop(url, None)

    async def _withdraw_url(self) -> None:
        """Stop other nodes from using a mirror that was taken out of this head's configuration."""
        for stream, record in list(self._view.records.mirrors.items()):
            if record.url and self.key is not None and not self.config.url and self.owns(stream):
                with contextlib.suppress(StorageError):  # `problems` names the stream meanwhile
                    if stream in written_records(self.context.catalog):
                        await current_record(self.context, self.key, stream, "")


def _open_store(url: str) -> Store:
    try:
        from .bucket import Bucket
    except ImportError:
        raise BucketError(_NO_OBSTORE, remedy="") from None
    return Bucket(url)


class _Session:
    """The tasks that use one store. Raises ImportError without obstore."""

    def __init__(self, service: MirrorService, url: str, *, is_own: bool) -> None:
        from .bucket import Bucket
        from .parts import PartUploader
        from .reader import Reader
        from .writer import Writer

        def is_here(stream: str) -> bool:
            return service.url_of(stream) == url

        context, owns = service.context, service.owns
        self.is_own = is_own
        self.bucket = bucket = Bucket(url)
        self.reader = Reader(
            bucket,
            context.driver,
            is_here,
            service.report,
            poll_s=service.config.poll_s,
            memory_limit=context.memory_limit,
            owns=lambda stream: self.writer is not None and owns(stream),
            is_inherited=not is_own,
        )
        self.writer: Writer | None = None
        self._pins, self._barrier = service.pins, context.driver.state_barrier
        self._state = StateWriter(bucket, context.driver)
        if is_own and bucket.is_writable and service.key is not None:
            look = partial(self.reader.look, must_exist=True)
            self.writer = Writer(bucket, context, service.key, owns, look, service.replica)
        self._keep_addresses = partial(keep_addresses, bucket, context.driver, self._state, self._knows_rights)
        self._parts = None
        if bucket.is_writable and (is_own or urlsplit(url).scheme != "file"):  # no other machine names files to write
            self._parts = PartUploader(
                bucket, context.driver, is_here, is_inherited=not is_own, memory_limit=context.memory_limit
            )
        self._owned: Callable[[], list[str]] = lambda: list(filter(owns, context.driver.view.records.streams))
        self._failures: dict[str, str] = {}

    def problems(self) -> list[str]:
        """Return what is wrong, one line each."""
        if unusable := self._failures.get("check"):
            return [unusable]  # every stream fails for the same reason
        problems = [*self._failures.values(), *self.reader.problems()]
        if self.writer is not None:
            problems += self.writer.problems() + (self._pins.problems() if self._pins else [])
            problems += filter(None, [self._barrier.doubt])
            if cause := self._barrier.error:
                what = "have not been read from the mirror" if self._barrier.is_unread else "are not mirrored"
                problems.append(f"the head's tokens and rights {what}: {cause}")
        elif self.is_own:
            cause = "an http(s) mirror is read-only; give the head an s3, gs, az or file URL"
            problems += (f"stream {stream} is not mirrored: {cause}" for stream in self._owned())
        return problems + (self._parts.problems if self._parts and self.is_own else [])

    async def run(self) -> None:
        """Use the store until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            if self.is_own:
                tasks.create_task(self._check())
            if self.writer is not None:
                tasks.create_task(self._supervise("address writer", self._keep_addresses))
                tasks.create_task(self._supervise("state writer", self._state.run))
                if self._pins is not None:
                    upload = partial(self._pins.run, self.bucket, self._state.write)
                    tasks.create_task(self._supervise("pin uploader", upload))
            for name, each in ("reader", self.reader), ("part uploader", self._parts), ("writer", self.writer):
                if each is not None:
                    tasks.create_task(self._supervise(name, each.run))

    def _knows_rights(self) -> bool:
        """Whether this head has read its state or, if that is lost, the revocations in the recovery objects."""
        if self._state.is_lost:
            return self.writer is not None and self.writer.has_recovered
        return not self._barrier.is_unread or self._state.is_unstored

    async def _check(self) -> None:
        """Test the store at start, before any stream needs it, and again until it works."""
        while True:
            try:
                await self.bucket.check()
            except DaemonError as error:
                if "check" not in self._failures:
                    _log.error("mirror is unusable; continuing without it", reason=str(error))
                self._failures["check"] = f"the mirror is unusable: {error}"
                await asyncio.sleep(RETRY_S)
            else:
                self._failures.pop("check", None)
                return

    async def _supervise(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await cancellable(run())
            except Exception:  # the node must go on without its mirror
                _log.exception("mirror task failed; restarting it", task=name)
                self._failures[name] = f"the mirror {name} failed and will restart; see the daemon's log"
            await asyncio.sleep(RETRY_S)
            self._failures.pop(name, None)
