"""Hand a checkpoint to the local daemon, and repeat that through an outage until it has become a version."""

from __future__ import annotations

import mmap
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from ....protocol.wire.layout import Layout
from ...ipc.job import as_trainer
from ...ipc.schemas import PublishResult
from .. import staging
from ..declarer import Declarer
from ..host_copy import HostCopy
from ..outage import Patience
from ..retry import Attempts
from ..saved import Prepared
from ..tensors.arrays import Reader
from ..tensors.description import Export
from ..transport.channel import Channel, NoChannelError
from ..transport.copied import CopiedCheckpoint
from ..transport.direct import DirectCheckpoint
from .cache import StreamCache
from .planner import with_side_files
from .request import Request, Target
from .stager import Staged


class Mappings(dict[tuple[int, int], mmap.mmap]):
    """The daemon's buffers, which stay mapped between publishes. They do not travel with a pickled Publisher."""

    def __reduce__(self) -> tuple[type[Mappings], tuple[()]]:
        return Mappings, ()


class CheckpointSender:
    """Turns a checked `Export` or a directory into a `PublishResult`. Raises the errors of `Client.publish`."""

    def __init__(
        self, cache: StreamCache, reader: Reader, patience: Patience, declarer: Declarer, mappings: Mappings
    ) -> None:
        self._cache = cache
        self._reader = reader
        self._patience = patience
        self._declarer = declarer
        self._mappings = mappings

    def send_export(
        self, export: Export, request: Request, fallback: Callable[[], AbstractContextManager[Prepared]]
    ) -> tuple[PublishResult, Layout | None]:
        """Send through shared memory, and also return the layout. If the daemon offers none, send `fallback()`."""
        layout: Layout | None = None

        def send(version: int | None) -> PublishResult:
            nonlocal layout
            try:
                channel = self._connect(request.target)
            except NoChannelError:
                with fallback() as staged:
                    return self._send_once(staged.path, request, version)
            with channel:
                whole = with_side_files(export, request)
                checkpoint = DirectCheckpoint(whole, self._reader, request.target.shard_bytes)
                layout = checkpoint.layout
                return checkpoint.publish(
                    channel,
                    label=request.label,
                    version=version,
                    base=request.base,
                    progress=request.progress,
                    engine_settings=self._declarer.encoded,
                    format=request.target.format,
                )

        result = self._repeat(send, request)
        self._cache.remember(result, export.specs)
        return result, layout

    def send_directory(self, directory: Path, request: Request) -> PublishResult:
        """Have the daemon read a directory."""
        return self._repeat(partial(self._send_once, directory, request), request)

    def send_staged(self, staged: Prepared, request: Request) -> PublishResult:
        """Like `send_directory`, for a staged checkpoint, whose warnings are added to the result."""
        return self._finish(staged, self.send_directory(staged.path, request))

    def send_copy(self, staged: Staged, request: Request, copy: HostCopy, copied: CopiedCheckpoint) -> PublishResult:
        """Like `send_staged`, for files in `copy`. They are spilled to disk if the daemon cannot read them from RAM."""

        def send(version: int | None) -> PublishResult:
            with copy.lock:
                try:
                    if copy.is_in_ram:
                        with self._connect(request.target) as channel:
                            declared = self._declarer.encoded, request.target.format
                            if result := copied.publish(channel, request.label, version, *declared):
                                return result
                except NoChannelError:
                    request.target.client.node()  # raises in an outage, which is no reason to write the model
                with staging.reporting(staged.path):
                    copy.spill()
            return self._send_once(staged.path, request, version)

        return self._finish(staged, self._repeat(send, request))

    def _finish(self, staged: Prepared, result: PublishResult) -> PublishResult:
        if isinstance(staged, Staged):
            self._cache.remember(result, staged.specs)
        return staged.finish(result)

    def _repeat(self, send: Callable[[int | None], PublishResult], request: Request) -> PublishResult:
        attempts = Attempts(self._patience, request.target.stream, request.target.last)
        return attempts.publish(request.label, send, base=request.base)

    def _connect(self, target: Target) -> Channel:
        return Channel(target.client.socket, target.stream, None, self._mappings)

    @as_trainer()
    def _send_once(self, directory: Path, request: Request, version: int | None) -> PublishResult:
        request.check_source()
        # A subclass of `Client` that was written for an earlier release does not take the argument.
        named: dict[str, Any] = {"format": own} if (own := request.target.format) else {}
        return request.target.client.publish(
            directory,
            stream=request.target.stream,
            version=version,
            label=request.label,
            base=request.base,
            allow_incomplete=request.allow_incomplete,
            progress=request.progress,
            engine_settings=self._declarer.declaration,
            **named,
        )
