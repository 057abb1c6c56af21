"""Mirror sharded patches. Each trainer node uploads its own part, and the head lists complete patches."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from typing import Final

from ...protocol.ids import short
from ...protocol.sharding.bootstrap_chain import bootstrap_chain
from ...protocol.wire.manifest import MirrorRecord, Transition, TransitionPart
from ...protocol.wire.mirror_index import chunk_path
from ...storage.errors import StorageError
from ..net.driver import SwarmDriver
from . import audit
from .bucket import AccessDeniedError, Bucket, BucketError

POLL_S: Final = 0.5
RETRY_S: Final = 10.0
STALLED_S: Final = 30.0
_REQUESTS: Final = 4


def _sharded(driver: SwarmDriver, stream: str) -> Iterator[Transition]:
    """Yield the stream's patches of several parts whose chunks this node knows by name."""
    for patch in driver.view.with_metadata(stream):
        state = driver.swarm.downloader.inventory.patches[patch.attempt]
        if len(patch.parts) > 1 and state.named == state.expected():
            yield patch


def _chunks(driver: SwarmDriver, patch: Transition, part: TransitionPart) -> list[tuple[bytes, int]]:
    state = driver.swarm.downloader.inventory.patches[patch.attempt]
    return [state.entry(ordinal) for ordinal in range(part.first, part.first + part.count)]


def _current(driver: SwarmDriver, stream: str, patches: list[Transition]) -> list[Transition]:
    """Select the patches from the snapshot on that a new host starts from.

    Only these are uploaded again when the mirror loses them. The head may have deleted older ones on purpose.
    """
    gossip = driver.swarm.gossip
    head = gossip.head_digest(stream)
    chain = bootstrap_chain(gossip.routes(stream), head) if head and patches else []
    start = min(((each.epoch, each.version) for each in chain), default=(0, 0))
    return [each for each in patches if (each.epoch, each.version) >= start]


class PartUploader:
    """Uploads the parts that this node made for other nodes' streams. `run` is its task."""

    def __init__(self, bucket: Bucket, driver: SwarmDriver) -> None:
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
        self._done = {each for each in self._done if each[1] in driver.swarm.downloader.inventory.patches}
        records = list(driver.swarm.gossip.mirrors.values())
        self._audit_at_s = {each.place: self._audit_at_s.get(each.place, 0.0) for each in records}
        for record in records:
            await self._upload_stream(record)

    async def _upload_stream(self, record: MirrorRecord) -> None:
        driver = self._driver
        present: dict[bytes, int] = {}
        if time.monotonic() >= self._audit_at_s[record.place] and self._own_parts(record.stream):
            with contextlib.suppress(AccessDeniedError):  # then each chunk is looked up by itself
                present = (await audit.list_contents(self._bucket, record)).chunks
            patches = list(_sharded(driver, record.stream))
            self._done -= {(record.place, patch.attempt) for patch in _current(driver, record.stream, patches)}
            count = sum(part.count for patch in patches for part in patch.parts)
            self._audit_at_s[record.place] = time.monotonic() + audit.interval_s(count)
        due = [
            (patch.attempt, [(name, size) for name, size in _chunks(driver, patch, part) if present.get(name) != size])
            for patch, part in self._own_parts(record.stream)
            if (record.place, patch.attempt) not in self._done
        ]
        for attempt, chunks in due:
            for at in range(0, len(chunks), _REQUESTS):
                await asyncio.gather(*(self._upload(record, *chunk) for chunk in chunks[at : at + _REQUESTS]))
            self._done.add((record.place, attempt))

    def _own_parts(self, stream: str) -> list[tuple[Transition, TransitionPart]]:
        patches = _sharded(self._driver, stream)
        return [(patch, part) for patch in patches for part in patch.parts[1:] if part.node == self._driver.node]

    async def _upload(self, record: MirrorRecord, name: bytes, size: int) -> None:
        path = chunk_path(record, name)
        if await self._bucket.size(path) != size and (data := await self._driver.peers.load(name)) is not None:
            await self._bucket.put(path, data, immutable=True)


class RemoteParts:
    """On the head, tracks which of the other nodes' parts have reached the mirror."""

    def __init__(self, bucket: Bucket, driver: SwarmDriver) -> None:
        self._bucket = bucket
        self._driver = driver
        self._arrived: set[bytes] = set()
        self._awaited: dict[str, dict[tuple[bytes, bytes], float]] = {}  # stream -> (node, chunk) -> since when

    def patches(self, stream: str, *, arrived: bool) -> list[Transition]:
        """Return the patches of which the head has only its part, and whose other parts have `arrived` or have not."""
        found = []
        for patch in _sharded(self._driver, stream):
            missing = self._driver.swarm.downloader.inventory.patches[patch.attempt].missing_data()
            has_own = not missing & ((1 << patch.parts[0].count) - 1)
            if missing and has_own and (patch.attempt in self._arrived) == arrived:
                found.append(patch)
        return found

    async def check(self, record: MirrorRecord, sizes: dict[bytes, int]) -> None:
        """Look for awaited chunks, and add them to `sizes`, the mirror's known contents. Raises BucketError."""
        self._arrived &= self._driver.swarm.downloader.inventory.patches.keys()
        pending = self.patches(record.stream, arrived=False)
        current = {patch.attempt for patch in _current(self._driver, record.stream, pending)}
        due = {
            patch.attempt: [
                (part.node, *chunk) for part in patch.parts[1:] for chunk in _chunks(self._driver, patch, part)
            ]
            for patch in pending
        }
        before, awaited = self._awaited.get(record.stream, {}), {}
        for attempt, chunks in due.items():
            unseen = [each for each in chunks if sizes.get(each[1]) != each[2]]
            if unseen and attempt not in current:
                continue  # no node uploads it again; if it is merely late, the next listing finds it
            absent = await self._first_absent(record, unseen, sizes)
            if absent is None:
                self._arrived.add(attempt)
            else:
                awaited[absent] = before.get(absent, time.monotonic())
        self._awaited[record.stream] = awaited

    def recheck(self, stream: str) -> None:
        """Count none of the stream's patches as arrived until the next `check`."""
        self._arrived -= {patch.attempt for patch in _sharded(self._driver, stream)}

    def problems(self) -> list[str]:
        """Name the trainer nodes whose uploads have stalled."""
        return [
            f"stream {stream} is not mirrored: trainer node {short(node)} has not uploaded its part; "
            "give it the head's mirror.url and write access"
            for stream, awaited in self._awaited.items()
            if self.patches(stream, arrived=False)
            for node in {node for (node, _), since_s in awaited.items() if time.monotonic() - since_s > STALLED_S}
        ]

    async def _first_absent(
        self, record: MirrorRecord, chunks: list[tuple[bytes, bytes, int]], sizes: dict[bytes, int]
    ) -> tuple[bytes, bytes] | None:
        for at in range(0, len(chunks), _REQUESTS):
            some = chunks[at : at + _REQUESTS]
            found = await asyncio.gather(*(self._bucket.size(chunk_path(record, name)) for _, name, _ in some))
            for (node, name, size), stored in zip(some, found, strict=True):
                if stored != size:
                    return node, name
                sizes[name] = size
        return None
