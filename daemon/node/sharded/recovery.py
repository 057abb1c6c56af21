"""Recover a trainer node's share of the parent version, so that a publish after a restart is an incremental patch.

The ranks lead all nodes through the stages of `Stage`. A node rarely holds a whole block, so the nodes verify what they
have made together, by joining their hashes. Nothing that has not passed that check enters the share.

A source that fails is passed over. A batch that no source gives is sent whole, and `warning` says why.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Final, ParamSpec, TypeVar

import msgspec
import numpy as np
import structlog
from numpy.typing import NDArray

from ....protocol.codec.kernels.memory import address_of
from ....protocol.errors import MessageError, ProtocolError
from ....protocol.gossip.dialer import HEAD_START_S
from ....protocol.gossip.topology import wanted_links
from ....protocol.ids import short
from ....protocol.sharding.block_hashes import BlockHasher, PartialHashes
from ....protocol.sharding.records import BATCH_BYTES, Grant, Stage
from ....protocol.wire.layout import BLOCK_BYTES, Role, match_regions
from ....protocol.wire.manifest import Transition
from ....protocol.wire.serialization import pack, unpack_as
from ....storage.checkpoint.mapped_files import Bytes
from ....storage.errors import NotRetainedError, StorageError
from ....storage.parallel import for_each
from ....storage.shares.baseline import Baseline
from ....storage.shares.batches import BatchLayout, PlacedBatch
from ....storage.shares.encoder import SlotParent
from ....storage.shares.parent_draft import ParentDraft, ParentPlaces, Window
from ....storage.shares.pieces import ShareReader
from ...errors import ConflictError
from ...runtime.threads import finish, first, within
from ..publish.context import PublishContext
from ..replica.building.patch_reader import read_layout, read_sums
from ..replica.version_reader import VersionReader

_log: Final = structlog.get_logger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

_GOSSIP_S: Final = 15.0
"""The longest wait for a daemon that has just started to learn the stream's versions, and who offers them."""

_UNSUPPLIED: Final = "no connected peer supplied them"
_POLL_S: Final = 0.02
_VERSIONS_AT_ONCE: Final = 16
_FUTILE_WINDOWS: Final = 4
"""Peers are given up after so many windows in a row of which they supplied nothing."""


class _Match(msgspec.Struct, frozen=True, array_like=True):
    """The version that the ranks' weights match, except for some regions."""

    manifest: bytes
    differing: frozenset[int]


class ShareRecovery:
    """One node's recovery in one publish. Call its methods on the event loop, except those that block."""

    def __init__(
        self,
        context: PublishContext,
        grant: Grant,
        layout: BatchLayout,
        baseline: Baseline,
        reader: VersionReader | None,
    ) -> None:
        self.ranks: list[list[PlacedBatch]] = []
        self.slot: SlotParent | None = None
        self.patience_s = math.inf
        """How much longer the encoder may wait for batches that it finds damaged."""
        self._context = context
        self._view = context.driver.view
        self._grant = grant
        self._layout = layout
        self._baseline = baseline
        self._source = reader
        self._loop = asyncio.get_running_loop()
        self._draft: ParentDraft | None = None
        self._stages: dict[Stage, asyncio.Task[bytes]] = {}
        self._sums: list[tuple[PlacedBatch, bytes]] = []
        self._given_up: set[str] = set()
        self._whole_bytes = 0
        self._cause = ""
        self._fetching = asyncio.Lock()
        self._closed = asyncio.Event()

    def has(self, batch: PlacedBatch) -> bool:
        """Return whether this node has a batch's bytes in the parent."""
        is_made = self._draft is not None and batch.key in self._draft.made
        return is_made or self._baseline.has(batch.key) or (self.slot is not None and self.slot.has(batch))

    def left(self) -> tuple[int, bool]:
        """Return how many bytes are missing between two stages, and whether any that were made are unverified."""
        draft = self._draft
        return (sum(batch.size for batch in draft.missing()), bool(draft.unverified)) if draft else (0, False)

    def warning(self) -> str:
        """Say why bytes that exist in the parent were sent whole, if any were."""
        if not self._whole_bytes:
            return ""
        return (
            f"trainer node {short(self._view.node)} sent {self._whole_bytes} bytes whole, because it has no intact "
            f"share of the previous version for them, and {self._cause or _UNSUPPLIED}"
        )

    async def run(self, stage: Stage, inputs: Sequence[bytes], wait_s: float | None) -> bytes | None:
        """Begin a stage unless it has begun. Return its result, or None if it needs more than `wait_s`."""
        if self._closed.is_set():
            raise ConflictError(
                f"a newer publish to stream {self._grant.stream} has replaced this one",
                remedy="run one trainer per stream",
            )
        if stage not in self._stages:
            if not all(each.done() for each in self._stages.values()):
                raise MessageError("a stage of a share's recovery began before the previous stage had ended")
            self._stages[stage] = asyncio.create_task(self._run(stage, inputs))
        await asyncio.wait([task := self._stages[stage]], timeout=wait_s)
        return task.result() if task.done() and not task.cancelled() else None

    def note_weights(self, batch: PlacedBatch, data: Bytes) -> None:
        """Sum a batch of the ranks' weights, and keep it if the share lacks it. Blocks."""
        data = data[: batch.size]
        if len(data) < batch.size or not data.flags.c_contiguous:
            raise ValueError("the buffer must be contiguous and as large as the batch")
        self._sums.append((batch, batch.sums_at(address_of(data)).tobytes()))
        if self._draft is not None:
            with self._passing_over("the ranks' weights could not be stored"):
                self._draft.keep_weights(batch, data)

    def install(self) -> None:
        """Move the recovered bytes into the share, once no other node reads the old share. Blocks."""
        if not all(each.done() for each in self._stages.values()):
            raise MessageError("a rank began to send during a share's recovery")
        if (draft := self._draft) is not None and draft.made:
            index = self._layout.table_of(self.ranks).index(self._layout.layout, draft.places.layout)
            draft.install(self._grant.parent_attempt, index)
            _log.info("share recovered", stream=self._grant.stream, batches=len(draft.made))

    def read(self, batch: PlacedBatch) -> Bytes | None:
        """Return the parent's bytes of a batch that the encoder finds missing or damaged, or None. Blocks."""
        old = self.slot.read(batch) if self.slot else None
        if old is None and batch.key not in self._given_up and self._grant.parent:
            return asyncio.run_coroutine_threadsafe(self._read_late(batch), self._loop).result()
        return old

    async def close(self) -> None:
        """Stop all work."""
        self._closed.set()
        for task in self._stages.values():
            task.cancel()
        await asyncio.gather(*self._stages.values(), return_exceptions=True)

    @property
    def _reader(self) -> VersionReader:
        if self._source is None:
            raise NotRetainedError("this trainer node cannot read earlier versions")
        return self._source

    async def _run(self, stage: Stage, inputs: Sequence[bytes]) -> bytes:
        if stage is Stage.SUM:
            return await _in_thread(self._part_sums)
        if (draft := await self._open() if stage is Stage.OWN_SHARE else self._draft) is None:
            return b""
        with self._passing_over("rebuilding them failed"):
            match stage:
                case Stage.OWN_SHARE:
                    await self._from_own_share(draft)
                case Stage.IDENTIFY:
                    return await self._identify(inputs)
                case Stage.OWN_WEIGHTS:
                    await self._from_weights(draft, b"".join(inputs))
                case Stage.PEERS:
                    await self._from_peers(draft)
                case Stage.HASH:
                    return pack(await _in_thread(draft.hashes))
                case Stage.COMPARE:
                    return await self._compare(inputs)
                case Stage.REPAIR:
                    await self._repair(draft, b"".join(inputs))
        return b""

    @contextlib.contextmanager
    def _passing_over(self, what: str) -> Iterator[None]:
        try:
            yield
        except (StorageError, ProtocolError, OSError) as error:
            self._cause = f"{what}: {error}"
            _log.info(
                "skipped a source that failed during a share's recovery", stream=self._grant.stream, reason=self._cause
            )

    async def _open(self) -> ParentDraft | None:
        batches = [batch for rank in self.ranks for batch in rank]
        if self._draft is None and not self._cause:
            await within(_GOSSIP_S if self._source else 0, self._hear_of_parent())
            while self._view.is_receiving_history(self._grant.stream):  # noqa: ASYNC110 - the swarm has no event for it
                await asyncio.sleep(_POLL_S)
            with self._passing_over("that version's metadata is unavailable"):
                parent, _ = await self._reader.metadata(self._grant.parent)
                places, threads = await _in_thread(ParentPlaces, parent, self._layout.layout), self._context.threads
                self._draft = await _in_thread(ParentDraft, self._baseline, self.slot, places, batches, threads)
        if self._draft is None:
            self._give_up(batch for batch in batches if not self.has(batch))
        return self._draft

    async def _hear_of_parent(self) -> None:
        stream, parent, gossip = self._grant.stream, self._grant.parent, self._view.records
        while self._context.driver.view.transition_to(stream, parent) is None or gossip.lacks_records(stream):
            with contextlib.suppress(StorageError):
                await self._reader.patches.patch_to(parent)
            if self._is_parent_lost():
                return
            await asyncio.sleep(_POLL_S)

    def _is_parent_lost(self) -> bool:
        """Whether its metadata was lost with a head, and the stream has no host that could yet dial in with it."""
        stream, gossip, now_s = self._grant.stream, self._view.records, time.monotonic()
        patches = gossip.patches_to(stream, self._grant.parent)
        return (
            bool(patches)
            and all(self._view.is_metadata_lost(each, now_s) for each in patches)
            and not any(head.stream == stream for record in gossip.nodes.values() for head in record.all_heads)
        )

    async def _meet_neighbors(self) -> None:
        """Wait for a new daemon's connections, because the head can only pass on whole blocks."""
        view = self._view
        wanted = wanted_links(view.online(), view.node, view.records.publishers())
        while wanted := wanted - {peer.node for peer in view.connected()}:
            await asyncio.sleep(_POLL_S)
            wanted = set(filter(view.is_online, wanted))

    def _give_up(self, batches: Iterable[PlacedBatch]) -> None:
        new = [batch for batch in batches if batch.key not in self._given_up]
        self._given_up.update(batch.key for batch in new)
        self._whole_bytes += sum(batch.size for batch in new)

    async def _windows(self, draft: ParentDraft, batches: Iterable[PlacedBatch]) -> AsyncIterator[Window]:
        count = max(1, min(self._reader.window_blocks, self._context.memory_limit // (4 * BATCH_BYTES)))
        windows = await _in_thread(draft.windows, batches, count)
        while (window := await _in_thread(lambda: next(windows, None))) is not None:
            yield window

    # -- sources ----------------------------------------------------------------------------------------------

    async def _from_own_share(self, draft: ParentDraft) -> None:
        baseline, attempt = self._baseline, self._baseline.committed.attempt
        if draft.missing() or not baseline.is_checked:
            batches = (batch for rank in self.ranks for batch in rank)
            await _in_thread(for_each, lambda each: baseline.check(each.key, each.size), batches, self._context.threads)
        held = next((name for name, each in self._view.records.manifests.items() if each.attempt == attempt), None)
        if held is None or not (missing_bytes := self.left()[0]):
            return
        is_near = self._reader.paths_to(self._grant.parent).costs.get(held, math.inf) <= missing_bytes
        if is_near and (share := await _in_thread(baseline.reader, attempt)) is not None:
            await self._replay(draft, draft.missing(), held, share, is_verified=held == self._grant.parent)

    async def _from_weights(self, draft: ParentDraft, found: bytes) -> None:
        try:
            match = unpack_as(found, _Match, limit=len(found)) if found else None
            if match and (batches := [each for each in draft.missing() if match.differing.isdisjoint(each.extents)]):
                layout, _ = await self._reader.metadata(match.manifest)
                index = await _in_thread(lambda: self._layout.table_of(self.ranks).index(self._layout.layout, layout))
                await self._replay(draft, batches, match.manifest, draft.weights(index), is_verified=False)
        finally:
            await _in_thread(draft.drop_weights)

    async def _replay(
        self, draft: ParentDraft, batches: list[PlacedBatch], version: bytes, source: ShareReader, *, is_verified: bool
    ) -> None:
        async with self._reader.replay(version, self._grant.parent) as replay:
            async for window in self._windows(draft, batches):
                await _in_thread(window.replay, replay, source)
                await _in_thread(draft.keep, window, is_verified=is_verified)

    async def _from_peers(self, draft: ParentDraft) -> None:
        futile = 0
        if draft.missing():
            await within(2 * HEAD_START_S, self._meet_neighbors())
        async with self._reader.reading(self._grant.parent, later_bytes=self.left()[0]) as reading:
            async for window in self._windows(draft, draft.missing()):
                window.drop(await reading.ranges(window.extents, window.write))
                await _in_thread(draft.keep, window, is_verified=False)
                if (futile := 0 if window.data else futile + 1) == _FUTILE_WINDOWS:
                    break

    async def _repair(self, draft: ParentDraft, verdict: bytes) -> None:
        """Fetch verified blocks for the missing and wrong batches. Without a `verdict`, all blocks count as wrong."""
        every_block, futile = range(draft.places.files[-1] // BLOCK_BYTES), 0
        wrong = set(unpack_as(verdict, list[int], limit=len(verdict)) if verdict else every_block)
        doubted = await _in_thread(draft.judge, wrong)
        try:
            async with self._reader.reading(self._grant.parent, later_bytes=self.left()[0]) as reading:
                async for window in self._windows(draft, draft.missing()):
                    numbers = await _in_thread(draft.blocks_needed, window, doubted, wrong)
                    window.drop(blocks=await reading.blocks(numbers, window.write_block))
                    await _in_thread(draft.keep, window, is_verified=True)
                    if (futile := 0 if window.data else futile + 1) == _FUTILE_WINDOWS:
                        break
        finally:
            self._give_up(draft.missing())

    async def _until_closed_or_late(self) -> None:
        await within(self.patience_s, self._closed.wait())

    async def _read_late(self, batch: PlacedBatch) -> Bytes | None:
        async with self._fetching:
            began_s, old = time.monotonic(), None
            if self.patience_s > 0:
                old = await first(self._fetch(batch), self._until_closed_or_late())
            self.patience_s -= time.monotonic() - began_s
            if old is None and (self._draft is None or self._draft.places.has(batch)):
                self._give_up([batch])
                if self.patience_s <= 0:
                    self._cause = self._cause or "fetching them would have exceeded timeout_s"
            return old

    async def _fetch(self, batch: PlacedBatch) -> Bytes | None:
        if (draft := await self._open()) is not None and draft.places.has(batch):
            with self._passing_over("fetching them failed"):
                window, numbers = Window(draft.places, [batch]), sorted(draft.places.blocks(batch))
                if not await self._reader.blocks(self._grant.parent, numbers, window.write_block):
                    return window.data[batch.key]
            self.patience_s, self._cause = 0, self._cause or _UNSUPPLIED  # the next batch would wait in vain too
        return None

    # -- what needs all nodes ---------------------------------------------------------------------------------

    def _part_sums(self) -> bytes:
        regions = np.array([region for batch, _ in self._sums for region in batch.extents], np.int64)
        return self._layout.part_sums(regions, np.frombuffer(b"".join(sums for _, sums in self._sums), np.uint64))

    async def _identify(self, parts: Sequence[bytes]) -> bytes:
        """Find the nearest version that has the most bytes in tensors with the element sums of the ranks' weights."""
        layout, store = self._layout.layout, self._context.store
        sums = np.frombuffer(await _in_thread(self._layout.version_sums, parts), "<u8")
        sizes = np.array([each.size * (each.role is Role.TENSOR) for file in layout.files for each in file.regions])

        def differing(patch: Transition) -> NDArray[np.bool_]:
            regions = np.array(match_regions(read_layout(store, patch), layout))
            signed = np.frombuffer(read_sums(store, patch), "<u8")
            differs = (regions < 0) | (signed[regions] != sums) if len(signed) else True
            return np.asarray(differs & (sizes > 0), np.bool_)

        async def compare(version: bytes) -> NDArray[np.bool_] | None:
            try:
                return await _in_thread(differing, await self._reader.patches.patch_to(version))
            except StorageError as error:
                if isinstance(error, NotRetainedError):
                    gone.add(version)
                return None

        def still_reachable() -> list[bytes]:
            return [each for each in versions if gone.isdisjoint(move.patch.target for move in paths.path(each))]

        paths, gone = self._reader.paths_to(self._grant.parent), set[bytes]()
        costs, best, least = paths.costs, b"", math.inf
        versions = sorted((each for each in costs if each and costs[each] <= layout.size), key=costs.__getitem__)
        while versions and least:
            some, versions = versions[:_VERSIONS_AT_ONCE], versions[_VERSIONS_AT_ONCE:]
            for version, found in zip(some, await asyncio.gather(*map(compare, some)), strict=True):
                if found is not None and (size := sizes[found].sum()) < least:
                    best, least = pack(_Match(version, frozenset(found.nonzero()[0].tolist()))), size
            if least and not gone.isdisjoint(some):  # peers' offers outlast their retention, and each costs a wait
                versions = await _in_thread(still_reachable)
        return best

    async def _compare(self, parts: Sequence[bytes]) -> bytes:
        layout, digests = await self._reader.metadata(self._grant.parent)

        def compare() -> bytes:
            hashes = [unpack_as(each, PartialHashes, limit=len(each)) for each in parts if each]
            return pack(BlockHasher([file.size for file in layout.files]).wrong_blocks(hashes, digests))

        return await _in_thread(compare)


async def _in_thread(work: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
    return await finish(asyncio.to_thread(work, *arguments, **options))
