"""Make blocks of any retained version from the nearest copy at any version, and the patches between the two.

Joins, repairs, checkouts, rollbacks and trainer nodes' shares get their bytes here.

Invariant: a block is handed out only if it matches the signed digest table. A copy is therefore read without a lock,
and may be damaged or change meanwhile. What one copy does not give is asked of the next.

Locking: the methods run on the event loop, and take no lock. Any number of reads may run at once.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from itertools import groupby, islice
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import structlog

from ....protocol.chain.shortest_path import NOTHING
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.chain.two_way_paths import Move, PathsTo
from ....protocol.errors import ProtocolError
from ....protocol.ids import short
from ....protocol.swarm.block_transfer import SLOW_S
from ....protocol.wire.layout import BLOCK_BYTES, Layout
from ....protocol.wire.manifest import Transition
from ....storage.block_table import block_table
from ....storage.checkpoint.mapped_files import Bytes
from ....storage.chunk_store import ChunkStore
from ....storage.errors import ChunkCorruptError, ChunkMissingError, NotRetainedError
from ....storage.parallel import in_threads
from ....storage.patch.replay import Extent, Hop, Read, Replay, within_blocks
from ....storage.slots.manager import StreamSlots
from ....storage.slots.partial_copy import DIRECTORY_NAME, PartialCopy, first_blocks
from ....storage.verify import right_blocks
from ...runtime.threads import finish
from ..net.block_transfer import Body
from ..net.driver import SwarmDriver
from ..net.range_transfer import BlockPart
from ..net.view import RANGES_REVISION
from .building.patch_reader import chunk_readers, read_digests, read_layout
from .copies import Copy, Distance, blocks_of, copies_elsewhere, count_rivals, crowding
from .patch_supply import PatchSupply

_log: Final = structlog.get_logger(__name__)

Sink = Callable[[int, memoryview], object]
RangeSink = Callable[[int, int, memoryview], object]
Wanted = dict[int, Extent]
Made = dict[int, memoryview]
RunSink = Callable[[Made], object]

_THREAD_BLOCKS: Final = 16
_MOST_BLOCKS: Final = 128
"""The most blocks in a window, which has `_THREAD_BLOCKS` per thread. A read needs about two windows of memory, and one
more for the chunks of its patches."""

_LEAST_RUN: Final = 4
"""Fewer blocks than this are not worth another thread."""

_JOIN_WINDOWS: Final = 4
_LEAST_BLOCKS: Final = 8

_TRIES: Final = 6
"""A window is asked of at most this many copies at each distance, besides those that the site had at first."""

_RETRY_S: Final = 120.0
"""A copy whose patches could not be fetched is passed over for this long."""

_PLAN_S: Final = 5.0
"""How long a plan of paths is reused. Making one visits every record of the stream."""

_REPLAN_S: Final = 0.5
"""Replaces _PLAN_S while the plan has no path from a trading partner's version."""

_DETOUR_SHARE: Final = 4

_APPLY_SHARE: Final = 64
"""Applying this many bytes of a patch counts as much as downloading one from another site."""


class _Given(NamedTuple):
    """The bytes that a copy supplied, and whether they are blocks that have yet to be verified."""

    made: Made
    must_check: bool = False


class VersionReader:
    """Reads one stream's versions, whether or not this node has a copy of any."""

    def __init__(self, slots: StreamSlots, store: ChunkStore, driver: SwarmDriver, threads: int) -> None:
        self._slots = slots
        self._stream = slots.stream
        self._store = store
        self._driver = driver
        self.threads = threads
        self.window_blocks = min(_THREAD_BLOCKS * threads, _MOST_BLOCKS)
        self.partial = PartialCopy(slots.directory / DIRECTORY_NAME, threads)
        """The copy that a join fills."""
        self.patches = PatchSupply(slots.stream, driver, store, threads)
        self.poor: deque[Copy] = deque(maxlen=_TRIES)
        """The copies at this site that were recently slow or supplied nothing. Other copies are tried first."""

    def limit_memory(self, size_bytes: int) -> None:
        """Shrink the windows so that a join needs about this much memory."""
        self.window_blocks = min(self.window_blocks, max(size_bytes // (_JOIN_WINDOWS * BLOCK_BYTES), _LEAST_BLOCKS))

    async def metadata(self, manifest: bytes) -> tuple[Layout, bytes]:
        """Return a version's layout and digest table, fetching them if necessary. Raises NotRetainedError."""

        def read(patch: Transition) -> tuple[Layout, bytes]:
            return read_layout(self._store, patch), read_digests(self._store, patch)

        for _ in range(_TRIES):
            try:
                return await asyncio.to_thread(read, await self.patches.patch_to(manifest))
            except (ChunkMissingError, ChunkCorruptError):
                self._driver.rescan(self._stream)
        raise NotRetainedError(f"the chunk store keeps losing the metadata of a version of {self._stream}")

    @asynccontextmanager
    async def replay(self, source: bytes, target: bytes) -> AsyncIterator[Replay]:
        """Fetch the patches between two versions, and keep them while the context lasts. Raises NotRetainedError."""
        paths = self.paths_to(target)
        if source not in paths.costs:
            raise NotRetainedError(
                f"neither this node nor its peers retain the patches between the two versions of {self._stream}"
            )
        path = paths.path(source)
        with self.patches.keeping(move.patch for move in path):
            yield await self.prepare(source, path)

    @asynccontextmanager
    async def reading(self, manifest: bytes, later_bytes: int | None = None) -> AsyncIterator[Reading]:
        """Read a version in several calls, which share the preparation of its patches. Raises NotRetainedError.

        `later_bytes` estimates what is read after any one call, and defaults to the whole version. The more it is, the
        longer a chain from a near copy is worth preparing.
        """
        layout, digests = await self.metadata(manifest)
        with ExitStack() as kept:
            yield Reading(self, manifest, layout, digests, kept, layout.size if later_bytes is None else later_bytes)

    async def blocks(
        self, manifest: bytes, numbers: Iterable[int], sink: Sink, *, within_site: bool = False
    ) -> list[int]:
        """Call `Reading.blocks` once. Raises NotRetainedError if nobody has the version's metadata."""
        async with self.reading(manifest, later_bytes=0) as reading:
            return await reading.blocks(numbers, sink, reach=Distance.SHARES if within_site else Distance.FAR)

    # -- for `Reading` --------------------------------------------------------------------------------------

    def paths_to(self, target: bytes, *, stored_forwards: bool = False) -> PathsTo:
        """Plan with the patches that are stored or on offer. A snapshot counts only if it is stored."""

        def cost(move: Move) -> int | None:
            missing = self._driver.view.fetch_cost(move.patch)
            if missing is None or (missing and not move.start) or (stored_forwards and (missing or move.backward)):
                return None
            return missing + size_of(move.patch) // _APPLY_SHARE + 1

        return PathsTo(target, self._driver.view.records.routes(self._stream), cost)

    async def prepare(self, source: bytes, path: Sequence[Move]) -> Replay:
        """Fetch what a path needs. Without a `source`, the replay starts from no bytes. Raises NotRetainedError."""
        await self.patches.fetch([move.patch for move in path])
        versions, leading = [source, *(move.end for move in path)], {move.patch.target: move.patch for move in path}
        layouts = {NOTHING: Layout(())} | {slot.manifest: slot.layout for slot in self._slots.slots()}
        for name in set(versions) - leading.keys() - layouts.keys():
            leading[name] = await self.patches.patch_to(name)

        def prepare() -> Replay:
            layouts.update((name, read_layout(self._store, patch)) for name, patch in leading.items())
            hops = []
            for start, move in zip(versions, path, strict=False):
                before, chunks = move.end if move.backward else start, list(chunk_readers(self._store, move.patch))
                hops.append(Hop(layouts[before], layouts[move.patch.target], chunks, move.backward, move.patch.attempt))
            return Replay(layouts[source], hops, self.threads, self.window_blocks * BLOCK_BYTES)

        return await asyncio.to_thread(prepare)

    def copies(self, target: bytes) -> Iterator[Copy]:
        """Yield the copies that this node knows of."""
        yield from (Copy.of_files(slot.manifest, slot.path, slot.layout) for slot in self._slots.slots())
        yield Copy(NOTHING)
        yield from copies_elsewhere(self._driver.view, self._stream, target)

    def surcharges(self, copies: Sequence[Copy]) -> dict[Copy, float]:
        """Return what the site's copies cost besides their patches, in multiples of the bytes to read."""
        holders = Counter(copy for copy in copies if copy.distance is Distance.SITE)
        rivals = count_rivals(self._driver.view, self._stream) if len(holders) > 1 else 0
        return {
            copy: (copy in self.poor) * (1 / 4 + 2 * rivals) + crowding(self._driver.node, copy, count, rivals)
            for copy, count in holders.items()
        }

    async def download(self, copy: Copy, numbers: Sequence[int], digests: bytes) -> Made:
        """Return those verified blocks of a copy in peers' slots that they supply."""
        is_near, got = copy.distance is Distance.SITE, Made()

        def keep(number: int, data: Body) -> None:
            got[number] = memoryview(data)  # `blocks.fetch` would copy it under the GIL

        blocks = self._driver.peers.blocks
        await blocks.fetch_into(copy.manifest, numbers, digests, keep, within_site=is_near, trade=copy.trade)
        return got

    async def download_parts(self, copy: Copy, extents: Sequence[Extent], layout: Layout) -> Read:
        """Fetch extents of a copy on other nodes, each within one block. Return a reader of those that came."""
        view, firsts = self._driver.view, layout.derived(first_blocks)
        wanted: dict[int, list[tuple[int, int]]] = {}
        for file, offset, size in extents:
            index, start = divmod(offset, BLOCK_BYTES)
            wanted.setdefault(firsts[file] + index, []).append((start, start + size))
        parts = {number: BlockPart(copy.manifest, number, spans) for number, spans in wanted.items()}
        if copy.distance is Distance.SHARES:
            peers = view.share_holders(copy.manifest)
        else:
            peers = view.block_holders(copy.manifest, within_site=copy.distance is Distance.SITE)
        links = [peer.number for peer in peers if peer.speaks(RANGES_REVISION)]
        async with asyncio.TaskGroup() as tasks:
            for number, part in parts.items():
                first = number % len(links) if links and copy.distance is not Distance.SHARES else 0
                tasks.create_task(self._driver.peers.ranges.gather(part, links[first:] + links[:first]))
        return lambda file, offset, size: parts[firsts[file] + offset // BLOCK_BYTES].read(offset % BLOCK_BYTES, size)

    def note_read(self) -> None:
        """Have the pages of slots that are rebuilt on demand dropped again."""
        self._slots.note_read()


class Reading:
    """One version that is being read. Several calls may run at once."""

    def __init__(
        self, reader: VersionReader, manifest: bytes, layout: Layout, digests: bytes, kept: ExitStack, later_bytes: int
    ) -> None:
        self.manifest = manifest
        self.layout = layout
        self.digests = digests
        self._reader = reader
        self._kept = kept
        self._later_bytes = later_bytes
        self._replays: dict[bytes, tuple[Replay, bytes]] = {}  # by source, with its digest table if that is needed
        self._history: Replay | None = None
        self._unreachable: dict[bytes, float] = {}  # by source, until when
        self._attempts: set[bytes] = set()
        self._preparing: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._paths, self._planned_s = reader.paths_to(manifest), time.monotonic()

    def can_use(self, source: bytes, blocks: int) -> bool:
        """Whether the patches from `source` are on offer and cost less than both `blocks` blocks and a fixed cap."""
        is_stale = source not in self._paths.costs and time.monotonic() > self._planned_s + _REPLAN_S
        cost = self._recent_paths(anew=is_stale).costs.get(source)
        is_given_up = self._unreachable.get(source, 0) > time.monotonic()
        most = min(blocks * BLOCK_BYTES, self.layout.size // _DETOUR_SHARE)
        return cost is not None and cost <= most and not is_given_up

    async def blocks(
        self, numbers: Iterable[int], sink: Sink, copies: Sequence[Copy] = (), reach: Distance = Distance.FAR
    ) -> list[int]:
        """Pass verified blocks to `sink(number, data)`, and return the numbers of those that no copy gave.

        `sink` may block, and runs in several threads at once. What it raises ends the call. `copies` are further local
        copies, besides the slots. No copy beyond `reach` is asked.
        """
        return await self.runs(numbers, partial(_singly, sink), copies, reach)

    async def runs(
        self, numbers: Iterable[int], sink: RunSink, copies: Sequence[Copy] = (), reach: Distance = Distance.FAR
    ) -> list[int]:
        """Like `blocks`, but pass `sink` many blocks at a time, by their numbers."""
        return await self._read(self._extents(numbers), sink, copies, reach, whole=True)

    async def runs_from(self, copy: Copy, numbers: Iterable[int], sink: RunSink) -> list[int]:
        """Like `runs`, but for at most one window, and only from `copy`."""
        wanted, paths = self._extents(numbers), self._recent_paths()
        if copy.manifest not in paths.costs:
            return [*wanted]
        given = await self._try(copy, paths.path(copy.manifest), wanted, whole=True)
        done = await self._hand_out(given, sink) if given else set()
        return [number for number in wanted if number not in done]

    def _extents(self, numbers: Iterable[int]) -> Wanted:
        wanted = sorted(set(numbers))
        return dict(zip(wanted, block_table(self.layout)[wanted].tolist(), strict=True))

    async def _hand_out(self, given: _Given, sink: RunSink) -> set[int]:
        """Pass the verified blocks to `sink`, and return their numbers. Each thread hashes one run in one call."""
        if not (numbers := sorted(given.made)):
            return set()

        def hand_out(own: list[int]) -> Iterable[int]:
            run = {number: given.made[number] for number in own}
            sink(run := right_blocks(run, self.digests) if given.must_check else run)
            return list(run)

        count = min(-(-len(numbers) // _LEAST_RUN), self._reader.threads)
        runs = [numbers[len(numbers) * n // count : len(numbers) * (n + 1) // count] for n in range(count)]
        return set[int]().union(*await finish(asyncio.to_thread(in_threads, hand_out, runs, count)))

    def _recent_paths(self, *, anew: bool = False) -> PathsTo:
        if anew or time.monotonic() > self._planned_s + _PLAN_S:
            self._paths, self._planned_s = self._reader.paths_to(self.manifest), time.monotonic()
        return self._paths

    async def ranges(self, extents: Iterable[Extent], sink: RangeSink, reach: Distance = Distance.FAR) -> list[Extent]:
        """Like `blocks`, but for any extents, which are split at block boundaries and not verified.

        The caller checks the data that it assembles from them, and falls back to `blocks`.
        """
        pieces = [piece for extent in sorted(extents) for piece in within_blocks(*extent)]
        take = partial(_singly, lambda number, data: sink(*pieces[number][:2], data))
        missing = await self._read(dict(enumerate(pieces)), take, (), reach, whole=False)
        return [pieces[number] for number in missing]

    async def _read(
        self, extents: Wanted, sink: RunSink, copies: Sequence[Copy], reach: Distance, *, whole: bool
    ) -> list[int]:
        """Read numbered extents a window at a time. If they are `whole` blocks, each is verified."""
        missing, size_bytes = list[int](), self._later_bytes + sum(size for *_, size in extents.values())
        for left in _windows(extents, self._reader.window_blocks):
            tried, tries = set[Copy](), Counter[Distance]()
            tries[Distance.SITE] -= sum(each.distance is Distance.SITE for each in self._reader.copies(self.manifest))
            while left:
                known = [*copies, *self._reader.copies(self.manifest)]
                lacks_path = any(each.manifest and each.manifest not in self._paths.costs for each in known)
                paths = self._recent_paths(anew=bool(tried) or lacks_path)
                poor, began_s = self._reader.poor, time.monotonic()
                costs = {
                    copy: paths.costs[copy.manifest] + size_bytes * copy.distance // Distance.FAR
                    for copy in known
                    if copy.manifest in paths.costs and copy not in tried and tries[copy.distance] < _TRIES
                    if copy.distance <= reach and self._unreachable.get(copy.manifest, 0) <= began_s
                }
                if not costs:
                    break
                distance = min(costs, key=costs.__getitem__).distance
                extra, most = self._reader.surcharges(known), min(costs.values()) + size_bytes // 2
                near = {
                    c: cost + extra.get(c, 0) * size_bytes
                    for c, cost in costs.items()
                    if c.distance is distance and cost <= most  # surcharges add at most half of the bytes in patches
                }
                copy = min(near, key=near.__getitem__)
                tries[copy.distance] += 1
                if (given := await self._try(copy, paths.path(copy.manifest), left, whole=whole)) is not None:
                    tried.add(copy)
                    is_slow = time.monotonic() > began_s + SLOW_S
                    done = await self._hand_out(given, sink)
                    if distance is Distance.SITE and (is_slow or not done):
                        poor.append(copy)
                    size_bytes -= sum(left.pop(number)[2] for number in done)
                    del given  # or its memory would last through the next window
            missing += left
        return missing

    async def _try(self, copy: Copy, path: Sequence[Move], wanted: Wanted, *, whole: bool) -> _Given | None:
        """Return the bytes that a copy supplies, or None if the read should be retried."""
        try:
            return await self._make(copy, path, wanted, whole=whole)
        except (ChunkMissingError, ChunkCorruptError):
            self._replays.pop(copy.manifest, None)
            await self._reader.patches.find_lost(move.patch for move in path)
            return None
        except (NotRetainedError, ProtocolError) as error:
            _log.info("a copy cannot be used", copy=short(copy.manifest), reason=str(error))
            self._unreachable[copy.manifest] = time.monotonic() + _RETRY_S
            return _Given({})

    async def _make(self, copy: Copy, path: Sequence[Move], wanted: Wanted, *, whole: bool) -> _Given:
        reader, read, extents, plan = self._reader, copy.read, list(wanted.values()), None
        by_blocks = whole and copy.distance in (Distance.SITE, Distance.FAR)
        if by_blocks and not path:
            got = await reader.download(copy, [*wanted], self.digests)
            return _Given({number: memoryview(data).toreadonly() for number, data in got.items()})
        async with self._preparing.setdefault(copy.manifest, asyncio.Lock()):
            replay, digests = await self._replay_from(copy, path)
        history = await self._stored_history() if any(move.backward for move in path) else None
        if copy.distance is Distance.LOCAL:
            reader.note_read()
        elif needed := (plan := await finish(asyncio.to_thread(replay.plan, extents))).needs:
            if by_blocks:
                blocks = await reader.download(copy, blocks_of(needed, replay.start), digests)
                read = Copy.of_blocks(copy.manifest, blocks, replay.start).read
            else:
                read = await reader.download_parts(copy, needed, replay.start)
        otherwise = partial(_from_patches, history) if history else None
        results = await finish(asyncio.to_thread(replay.make, extents, read, otherwise, consume=by_blocks, plan=plan))
        return _Given({n: data.data for n, data in zip(wanted, results, strict=True) if data is not None}, whole)

    async def _replay_from(self, copy: Copy, path: Sequence[Move]) -> tuple[Replay, bytes]:
        """Return the replay from a copy, and the copy's digest table unless it is local. The last few are kept."""
        if copy.manifest in self._replays:
            replay, digests = self._replays.pop(copy.manifest)
        else:
            new = [move.patch for move in path if move.patch.attempt not in self._attempts]
            self._attempts.update(patch.attempt for patch in new)
            self._kept.enter_context(self._reader.patches.keeping(new))
            replay, digests = await self._reader.prepare(copy.manifest, path), b""
            for earlier, _ in self._replays.values():  # a copy that follows the stream adds one hop at each step
                replay.reuse(earlier)
        if not digests and copy.distance is not Distance.LOCAL:
            _, digests = await self._reader.metadata(copy.manifest)
        self._replays = dict([*self._replays.items(), (copy.manifest, (replay, digests))][-_TRIES:])
        return replay, digests

    async def _stored_history(self) -> Replay | None:
        """Return the longest stored chain to this version. It has the side files that later patches have replaced."""
        if self._history is None:
            paths = self._reader.paths_to(self.manifest, stored_forwards=True)
            if path := paths.path(NOTHING if NOTHING in paths.costs else max(paths.costs, key=paths.costs.__getitem__)):
                self._history = await self._reader.prepare(NOTHING, path)
        return self._history


def _singly(sink: Sink, made: Made) -> None:
    for number, data in made.items():
        sink(number, data)


def _windows(extents: Wanted, blocks: int) -> Iterator[Wanted]:
    """Split sorted extents into groups that each touch at most `blocks` blocks."""
    by_block = groupby(extents.items(), lambda each: (each[1][0], each[1][1] // BLOCK_BYTES))
    while window := dict(each for _, own in islice(by_block, blocks) for each in own):
        yield window


def _from_patches(history: Replay, extents: Sequence[Extent]) -> Sequence[Bytes | None]:
    try:
        return history.make(extents, lambda *_: None)
    except (ChunkMissingError, ChunkCorruptError):  # retention may delete them
        return [None] * len(extents)
