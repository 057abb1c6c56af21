"""Upload a trainer node's own parts of sharded patches, which spares the head from passing them on."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from ....protocol.chain.bootstrap_chain import bootstrap_chain
from ....protocol.wire.manifest import MirrorRecord, Transition, TransitionPart
from ....protocol.wire.mirror_index import chunk_path
from ....storage.errors import StorageError
from ...runtime.request_limit import RequestLimit
from ..net.driver import SwarmDriver
from ..net.view import View
from . import audit
from .bucket import AccessDeniedError, Bucket, BucketError
from .recovery_format import recovery_path

POLL_S: Final = 0.5
RETRY_S: Final = 10.0
_REQUESTS: Final = 4


def sharded_patches(view: View, stream: str) -> Iterator[Transition]:
    """Yield the stream's patches of several parts whose chunks this node knows by name."""
    for patch in view.with_metadata(stream):
        state = view.patches[patch.attempt]
        if len(patch.parts) > 1 and state.named == state.expected():
            yield patch


def part_chunks(view: View, patch: Transition, part: TransitionPart) -> list[tuple[bytes, int]]:
    """Return the name and size of each data chunk of a part."""
    state = view.patches[patch.attempt]
    return [state.entry(ordinal) for ordinal in range(part.first, part.first + part.count)]


def _current(view: View, stream: str, patches: list[Transition]) -> list[Transition]:
    """Select the patches that a new host needs: its starting snapshot and all later ones.

    Only these are uploaded again when the mirror loses them. The head may have deleted older ones on purpose.
    """
    gossip = view.records
    head = gossip.head_digest(stream)
    chain = bootstrap_chain(gossip.routes(stream), head) if head and patches else []
    start = min(((each.epoch, each.version) for each in chain), default=(0, 0))
    return [each for each in patches if (each.epoch, each.version) >= start]


class PartUploader:
    """Uploads the parts that this node made for other nodes' streams. `run` is its task."""

    def __init__(
        self,
        bucket: Bucket,
        driver: SwarmDriver,
        selects: Callable[[str], bool] = lambda _: True,
        *,
        is_inherited: bool = False,
        memory_limit: int = 0,
    ) -> None:
        self._requests = RequestLimit(_REQUESTS, memory_limit // 8, failures=lambda: bucket.repeats)
        self._selects = selects
        self._is_inherited = is_inherited
        self._bucket = bucket
        self._driver = driver
        self._done: set[tuple[bytes, bytes]] = set()  # the mirror's place and the publish id
        self._audit_at_s: dict[bytes, float] = {}  # by the mirror's place
        self.problems: list[str] = []

    async def run(self) -> None:
        """Upload until cancelled."""
        while True:
            try:
                await self._upload_new()
                self.problems = []
            except (BucketError, StorageError) as error:
                self.problems = [f"this trainer node cannot upload its part to the mirror: {error}"]
            await asyncio.sleep(RETRY_S if self.problems else POLL_S)

    async def _upload_new(self) -> None:
        driver = self._driver
        self._done = {each for each in self._done if each[1] in driver.view.patches}
        records = [each for stream, each in driver.view.records.mirrors.items() if self._selects(stream)]
        self._audit_at_s = {each.place: self._audit_at_s.get(each.place, 0.0) for each in records}
        for record in records:
            await self._upload_stream(record)

    async def _upload_stream(self, record: MirrorRecord) -> None:
        driver = self._driver
        present: dict[bytes, int] = {}
        if time.monotonic() >= self._audit_at_s[record.place] and self._own_parts(record.stream):
            # With this node's endpoint and credentials, the same URL may name another store.
            marker = recovery_path(driver.identity.ca_public_key, record.place)
            if self._is_inherited and not await self._bucket.size(marker):
                raise BucketError(f"{self._bucket.url} does not show the head's objects")
            with contextlib.suppress(AccessDeniedError):  # then each chunk is looked up by itself
                is_first = not self._audit_at_s[record.place]
                present = (await audit.list_contents(self._bucket, record, is_urgent=is_first)).chunks
            patches = list(sharded_patches(driver.view, record.stream))
            self._done -= {(record.place, patch.attempt) for patch in _current(driver.view, record.stream, patches)}
            count = sum(part.count for patch in patches for part in patch.parts)
            self._audit_at_s[record.place] = time.monotonic() + audit.interval_s(count)
        due = [
            (
                patch.attempt,
                [(name, size) for name, size in part_chunks(driver.view, patch, part) if present.get(name) != size],
            )
            for patch, part in self._own_parts(record.stream)
            if (record.place, patch.attempt) not in self._done
        ]
        for attempt, chunks in due:
            await self._requests.run((size, partial(self._upload, record, name, size)) for name, size in chunks)
            self._done.add((record.place, attempt))

    def _own_parts(self, stream: str) -> list[tuple[Transition, TransitionPart]]:
        patches = sharded_patches(self._driver.view, stream)
        return [(patch, part) for patch in patches for part in patch.parts[1:] if part.node == self._driver.node]

    async def _upload(self, record: MirrorRecord, name: bytes, size: int) -> None:
        path = chunk_path(record, name)
        with self._requests.measuring(0):
            is_there = await self._bucket.size(path) == size
        if not is_there and (data := await self._driver.peers.load(name)) is not None:
            with self._requests.measuring(size):
                await self._bucket.put(path, data, immutable=True)
