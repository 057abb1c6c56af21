"""Publish a staged checkpoint whose files are in RAM.

The daemon gets their descriptors, so its threads read them without the trainer's CPU or GIL. Daemons up to 0.4.0 ignore
the descriptors, and ask for each block as in a blocking publish.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec
import numpy as np

from ....protocol.wire.layout import Layout, decode_layout
from ....protocol.wire.manifest import Format
from ....storage.checkpoint.completeness import check_complete
from ....storage.checkpoint.reader import Source, scan
from ....storage.errors import StorageError
from ...ipc.messages import Describe, Described, Done, Publish
from ...ipc.schemas import PublishResult
from ..host_copy import HostCopy
from .channel import Channel


class CopiedCheckpoint:
    """The files of `copy` below `folder`. Create and use it while holding the copy's lock.

    `previous` is the layout of the stream's latest version, if the trainer has it.
    """

    def __init__(self, copy: HostCopy, folder: Path, previous: Layout | None, *, allow_incomplete: bool) -> None:
        self._copy = copy
        self._previous = previous
        self._allow_incomplete = allow_incomplete
        self._source: Source | None = None
        with contextlib.suppress(StorageError):
            self._source = scan(folder, copy) if copy.is_in_ram else None
        self.layout = self._source.layout if self._source else None

    def publish(
        self,
        channel: Channel,
        label: str,
        version: int | None,
        engine_settings: str | None,
        format: Format | None = None,
    ) -> PublishResult | None:
        """Publish, or return None if the daemon must check the files on disk. Raises as `Client.publish` does."""
        if (source := self._source) is None:
            return None

        def fill(file: int, offset: int, out: memoryview) -> None:
            source.read_into(file, offset, np.frombuffer(out, np.uint8))

        with source:
            if (warnings := self._check(source, channel)) is None:
                return None
            request = Publish(source.layout.encode(), label, version, False, engine_settings, format)
            files = [self._copy.descriptor(source.directory / file.path) for file in source.layout.files]
            with contextlib.closing(channel.serve(request, fill, files)) as messages:
                result = next(each.result for each in messages if isinstance(each, Done))
        return msgspec.structs.replace(result, warnings=[*warnings, *result.warnings])

    def _check(self, source: Source, channel: Channel) -> list[str] | None:
        """Return the warnings of the daemon's check of a directory, or None unless that check passes here."""
        if self._allow_incomplete:
            return []
        latest_root = channel.welcome.layout
        previous = source.layout if latest_root == source.layout.root() else self._previous
        if previous is None and latest_root:  # the disk may have no room for the files
            encoded = channel.call(Describe(with_layout=True), Described).layout
            previous = decode_layout(encoded) if encoded else None
        if previous is not None or not latest_root:
            with contextlib.suppress(StorageError):
                return check_complete(source, previous)
        return None
