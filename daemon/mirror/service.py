"""Run the mirror's reader and writer, and keep their failures from stopping the daemon."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..config.schema import Mirror
from ..errors import BadInputError, DaemonError
from ..publish.context import PublishContext
from ..runtime.threads import cancellable

RETRY_S: Final = 10.0

_log: Final = structlog.get_logger(__name__)


class MirrorService:
    """Reads the mirror and, on a node with a publisher `key`, writes it.

    `follows` and `owns` select the streams; `report(stream, message)` sets a stream's last error.
    Raises BadInputError if obstore is not installed.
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
    ) -> None:
        try:
            from .bucket import Bucket
            from .parts import PartUploader
            from .reader import Reader
            from .writer import Writer
        except ModuleNotFoundError as error:
            if error.name is None or error.name.partition(".")[0] != "obstore":
                raise
            raise BadInputError(
                "mirror.url is set, but obstore is not installed: run pip install '.[mirror]' in the checkout"
            ) from None
        bucket = self._bucket = Bucket(config.url)
        self._failures: dict[str, str] = {}
        self._reader = Reader(
            bucket, context.driver, follows, report, poll_s=config.poll_s, memory_limit=context.memory_limit, owns=owns
        )
        self._parts = PartUploader(bucket, context.driver)
        self._writer = None
        if key is not None and bucket.is_writable:
            self._writer = Writer(bucket, context, key, owns, partial(self._reader.look, must_exist=True))
        elif key is not None:
            _log.warning("an http(s) mirror is read-only: use an s3, gs, az or file URL to mirror this node's streams")

    def problems(self) -> list[str]:
        """Return the current mirror problems, one line each."""
        if unusable := self._failures.get("check"):
            return [unusable]  # every stream fails for the same reason
        written = [] if self._writer is None else self._writer.problems()
        return [*self._failures.values(), *written, *self._parts.problems, *self._reader.problems()]

    async def run(self) -> None:
        """Mirror until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._check())
            tasks.create_task(self._supervise("reader", self._reader.run))
            if self._bucket.is_writable:
                tasks.create_task(self._supervise("part uploader", self._parts.run))
            if self._writer is not None:
                tasks.create_task(self._supervise("writer", self._writer.run))

    async def _check(self) -> None:
        """Test the store at start, before any stream needs it, and again until it works."""
        while True:
            try:
                await self._bucket.check()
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
