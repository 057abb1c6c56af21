"""Fill a partial copy with blocks of one recent version, from copies at any version.

The target stays fixed as long as its blocks can be made, so each is written once. That ends if the sources move on by
patches that cannot be undone. The copy then goes on at a later version, and the earlier blocks are brought forward in
one pass at the end. No peer has to keep an old version.

Hosts that join together trade their blocks. `BlockTrade` chooses where each one comes from.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from bitarray import bitarray

from ....protocol.chain.two_way_paths import PathsTo
from ....protocol.swarm.block_trade import BlockTrade, Run
from ....protocol.swarm.block_transfer import SILENCE_S
from ....protocol.wire.manifest import TRADING_REVISION, Head, Manifest, Route
from ....storage.block_table import block_table
from ....storage.errors import NotRetainedError, StorageError
from ....storage.patch.replay import Replay
from ....storage.slots.partial_copy import PartialCopy
from ...runtime.threads import cancellable, finish, ungrouped, within
from ..net.driver import SwarmDriver
from .copies import Copy, Distance, copies_elsewhere
from .replica import Replica
from .version_reader import Reading

STALL_S: Final = 15.0
"""After this long with no block made or arriving, other sites are asked too. After as long again, the attempt ends."""

REFUSED_S: Final = 0.1
"""Pause after no copy gave some blocks. Peers may be about to commit their version, or the next one."""

_LOOK_S: Final = 0.1
"""Interval at which partners' news is checked for a run to fetch."""

_SURVEY_S: Final = 2.0
"""Interval at which the list of the peers' whole copies is refreshed."""

_GUESSES: Final = 3
"""Node records lag behind the slots, so after a refusal this many of the newest versions are tried as well."""


class _Run(NamedTuple):
    """Blocks that can be made from the blocks `needs`, which the partial copy has at an earlier version."""

    blocks: list[int]
    needs: frozenset[int]


_Runs = dict[bytes, list[_Run]]
"""The runs that are still to be made, for each earlier version that has been planned."""


class BlockCopier:
    """One attempt to complete a stream's partial copy. Its methods raise StorageError, ProtocolError or OSError."""

    def __init__(self, replica: Replica, driver: SwarmDriver) -> None:
        self._replica = replica
        self._driver = driver
        self._view = driver.view
        self._stream = replica.stream
        self._reader = replica.reader
        self._copy = replica.reader.partial
        self._blocks = driver.peers.blocks
        self._has_stalled = False
        self._progress_s = 0.0  # when a block last came
        self._next_target = b""

    # -- sources --------------------------------------------------------------------------------------------

    def offered(self, *, within_site: bool = False) -> set[bytes]:
        """Return the versions of which other nodes supply blocks."""
        return self._whole(within_site=within_site) or self._passed_on(within_site=within_site)

    def _whole(self, *, within_site: bool = False) -> set[bytes]:
        """Return the versions of the whole copies that this host can read."""
        copies = copies_elsewhere(self._view, self._stream, b"")
        return self._usable(copy.manifest for copy in copies if copy.distance is Distance.SITE or not within_site)

    def _passed_on(self, *, within_site: bool) -> set[bytes]:
        """Return the versions that joining peers have. In a large fleet, only they may be connected to a whole copy."""
        view = self._view
        partial_copies = self._usable(
            head.manifest
            for peer in view.connected()
            if peer.record and peer.speaks(TRADING_REVISION) and (peer.site == view.site or not within_site)
            for head in peer.record.slot_heads
        )
        records = (each for node, each in view.online().items() if node != view.node) if partial_copies else ()
        heads = (head for each in records if each.site == view.site or not within_site for head in each.block_heads)
        return partial_copies if any(head.stream == self._stream for head in heads) else set()

    def _usable(self, names: Iterable[bytes]) -> set[bytes]:
        known = self._view.records.manifests
        return {name for name in names if name in known and known[name].stream == self._stream} - self._orphans()

    def torn(self) -> set[bytes]:
        """Return the latest version if one of its trainer nodes is offline and no host has it, or else nothing."""
        view = self._view
        patches = view.records.patches_to(self._stream, view.records.head_digest(self._stream) or b"")
        torn = {each.target for each in patches if not all(view.is_online(part.node) for part in each.parts[1:])}
        return torn - view.hosted_versions(self._stream) if torn else set()

    def _orphans(self) -> set[bytes]:
        """Return the result of `torn` if this host should not copy it: it has files, or has already tried once."""
        torn, plan = self.torn(), self._view.plan(self._stream)
        return torn if torn and (self._replica.slots.slots() or (plan and plan.settles)) else set()

    def is_skipped(self) -> bool:
        """Whether the head has skipped this host's version, so that patches must be undone before later ones apply."""
        latest = self._view.records.head_digest(self._stream)
        slots = [slot for slot in self._replica.slots.slots() if not slot.withdrawn]
        if not (latest and slots):
            return False
        steps = (each for each in self._view.records.routes(self._stream) if each.kind is Route.STEP)
        path = PathsTo(latest, steps, lambda _: 1).path(max(slots, key=lambda slot: slot.order).manifest)
        return bool(path) and path[0].backward and path[-1].patch.order > path[0].patch.order

    def target(self) -> bytes:
        """Return the newest version that can be made, or b"". The latest one may have died with its origin."""
        reached = self.offered(within_site=self._is_near())
        if self.is_skipped():  # the files also give the versions before theirs
            reached.update(*(self._reader.paths_to(slot.manifest).costs for slot in self._replica.slots.slots()))
        for patch in sorted(self._view.records.routes(self._stream), key=lambda each: each.order):
            if patch.source in reached and self._view.fetch_cost(patch) is not None:
                reached.add(patch.target)
        # A patch record can arrive before its version's manifest.
        return max(reached & self._view.records.manifests.keys(), key=self.order, default=b"")

    def manifest(self, name: bytes) -> Manifest:
        """Return the manifest with this digest."""
        if (manifest := self._driver.view.manifest(name)) is None:
            raise StorageError("the version being copied is no longer announced")
        return manifest

    def order(self, name: bytes) -> tuple[int, int]:
        """Return a version's (epoch, version)."""
        return self.manifest(name).epoch, self.manifest(name).version

    def _is_near(self) -> bool:
        """Whether the site has a copy that the target, or at first the latest version, can be made from."""
        near = set() if self._has_stalled else self.offered(within_site=True)
        target = self._copy.manifest
        if target not in self._copy:
            target = max(self.offered(), key=self.order, default=b"")
        return target in near or (bool(near) and not near.isdisjoint(self._reader.paths_to(target).costs))

    def _guesses(self) -> list[Copy]:
        """Return the copies that neighbors may have, although their records do not say so yet."""
        versions = {patch.target: patch.order for patch in self._view.records.routes(self._stream)}
        return [Copy(name, Distance.SITE) for name in heapq.nlargest(_GUESSES, versions, versions.__getitem__)]

    # -- copying --------------------------------------------------------------------------------------------

    async def aim_at(self, name: bytes) -> None:
        """Make `name` the version of the partial copy, and fetch the patches that follow its oldest blocks."""
        manifest, copy, known = self.manifest(name), self._copy, self._view.records.manifests
        self._driver.follow_partial(self._stream, min({name} | copy.versions() & known.keys(), key=self.order))
        layout, digests = await self._reader.metadata(name)
        async with self._replica.exclusive():
            await finish(asyncio.to_thread(copy.open, name, layout, digests))
        head = Head(self._stream, manifest.epoch, manifest.version, name)
        self._driver.set_joining(self._stream, head, needs_one_band=bool(copy.versions() - {name}))
        self.show_progress()

    def show_progress(self) -> None:
        """Report how much of the copy is here."""
        copy = self._copy
        self._driver.view.joins[self._stream] = (
            self.manifest(copy.manifest).version,
            copy.present_bytes,
            copy.layout.size,
        )

    async def complete(self) -> None:
        """Return once every block is of one version, and verified. The blocks stay on offer until `close`."""
        runs, copy, stalled_s = _Runs(), self._copy, 0.0
        while True:
            for source in copy.versions() - runs.keys() - {copy.manifest}:
                runs[source] = await self._plan_runs(source)
            async with self._reader.reading(copy.manifest) as reading:
                have = bitarray()
                have.pack(copy.matching().tobytes())
                trade = self._blocks.begin_trade(self._stream, copy.manifest, have, self._reader.window_blocks)
                trade.can_use, self._next_target = reading.can_use, b""
                self._progress_s = time.monotonic() - stalled_s  # this host's own planning is no stall
                with ungrouped():
                    await cancellable(self._gather(reading, trade, runs))
                await self._bring_forward(reading, trade, runs)
                stalled_s = time.monotonic() - self._progress_s
            if self._next_target:
                await self.aim_at(self._next_target)
                runs.pop(self._next_target, None)
                if copy.layout != reading.layout:  # the blocks have other numbers
                    runs.clear()
            elif await finish(asyncio.to_thread(copy.verify)):
                break
        if trade.partners:
            await finish(asyncio.to_thread(copy.sync))

    def _write(self, block: int, data: bytes | bytearray | memoryview) -> None:
        """Store a block as the stream's own work, although a peer's connection has started the thread."""
        self._replica.builder.activity.run(lambda: self._copy.write(block, data))

    def close(self) -> None:
        """Stop trading."""
        self._blocks.end_trade(self._stream)

    async def _gather(self, reading: Reading, trade: BlockTrade, runs: _Runs) -> None:
        """Write the missing blocks, except those whose old bytes `runs` need, until there is a next target."""
        copy, wanted, changed = self._copy, bitarray(len(block_table(reading.layout))), asyncio.Event()
        wanted[copy.missing(len(wanted))] = 1
        wanted[[block for own in runs.values() for run in own for block in run.needs]] = 0
        trade.want(wanted, time.monotonic(), copy.missing_files())
        fetching: dict[Run, asyncio.Task[None]] = {}

        async def fetch(run: Run) -> None:
            if wait_s := trade.settling_s(run):
                await asyncio.sleep(wait_s)
                trade.confirm(run, time.monotonic())
            if not run.blocks:
                left = []
            elif run.source:
                partners = Copy(run.source, Distance.SITE if run.is_near else Distance.FAR, trade=trade)
                left = await reading.runs_from(partners, run.blocks, self._copy.write_all)
            else:
                left = await self._import(reading, run.blocks, is_near=run.is_near)
            trade.finished(run, left, time.monotonic())
            del fetching[run]
            changed.set()

        async with asyncio.TaskGroup() as tasks:
            picking = tasks.create_task(self._blocks.fetch_picked(trade, reading.digests, self._write))
            surveyed_s, is_near, can_import, present = -math.inf, False, False, copy.present
            while not trade.is_done and not (self._next_target and all(run.source for run in fetching)):
                if (now_s := time.monotonic()) > surveyed_s + _SURVEY_S or (self._has_stalled and is_near):
                    surveyed_s, is_near = now_s, self._is_near()
                    can_import = bool(self._whole(within_site=is_near) or self._replica.slots.slots())
                while not self._next_target and (
                    run := trade.next_run(now_s, is_near=is_near, can_import=can_import or not trade.partners)
                ):
                    fetching[run] = tasks.create_task(fetch(run))
                self._blocks.request()
                await within(_LOOK_S, changed.wait())
                changed.clear()
                if present != copy.present:
                    present, self._progress_s = copy.present, time.monotonic()
                    self.show_progress()
                elif not can_import and trade.is_idle:
                    self._check_progress(SILENCE_S if trade.has_claims else 0.0)
            for task in picking, *fetching.values():
                task.cancel()
        trade.want(bitarray(len(wanted)), time.monotonic())  # this withdraws the claims
        self._blocks.request()

    async def _bring_forward(self, reading: Reading, trade: BlockTrade, runs: _Runs) -> None:
        """Write the missing blocks, then update the outdated ones. Stops early if the target version changes."""
        copy, size = self._copy, self._reader.window_blocks
        while not self._next_target and ((blocks := copy.missing(size)) or any(runs.values())):
            copies = list[Copy]()
            if not blocks:
                source = next(name for name, own in runs.items() if own)
                blocks = copy.held_at(source, runs[source].pop(0).blocks)
                copies.append(Copy(source, name="partial", read=partial(copy.read, source)))
            needed = set[int]().union(*(run.needs.intersection(blocks) for own in runs.values() for run in own))
            await finish(asyncio.to_thread(copy.set_aside, needed))
            left = await self._import(reading, blocks, copies, is_near=self._is_near())
            copy.give_up(left)
            copy.release(lambda block: any(block in run.needs for own in runs.values() for run in own))
            trade.gained(set(blocks).difference(left), time.monotonic())
            self._blocks.request()
            self.show_progress()

    async def _import(
        self, reading: Reading, blocks: list[int], copies: Sequence[Copy] = (), *, is_near: bool
    ) -> list[int]:
        """Write blocks from whole copies, and return those that none supplied. A failure may select a new target."""
        reach, write = Distance.SHARES if is_near else Distance.FAR, self._copy.write_all
        left = await reading.runs(blocks, write, copies, reach)
        if left:
            left = await reading.runs(left, write, [*copies, *(self._guesses() if is_near else ())], reach)
        if len(left) < len(blocks):
            self._progress_s = time.monotonic()
        if left:
            self._check_progress()
            if (target := self.target()) not in (b"", reading.manifest):
                self._next_target = target
            else:
                await asyncio.sleep(REFUSED_S)
        return left

    def _check_progress(self, extra_s: float = 0.0) -> None:
        """Turn to other sites if this one has stalled. Raises StorageError if they have too."""
        now_s, due_s = time.monotonic(), self._progress_s + STALL_S + extra_s
        if now_s <= due_s:
            return
        # Later requests do not count, or blocks that come but cannot be used would keep the attempt going.
        if self._blocks.is_receiving(self._stream, due_s) and (now_s <= due_s + SILENCE_S or not self._is_near()):
            return
        if not self._is_near():
            raise StorageError(f"no connected peer serves blocks of version {self.order(self._copy.manifest)[1]}")
        self._has_stalled, self._progress_s = True, time.monotonic()

    async def _plan_runs(self, source: bytes) -> list[_Run]:
        """Plan the last pass over the blocks of `source`. Those that it cannot make are fetched before it begins."""
        copy, size = self._copy, self._reader.window_blocks
        blocks, runs = copy.held_at(source), list[_Run]()
        with suppress(NotRetainedError):
            async with self._reader.replay(source, copy.manifest) as replay:
                for at in range(0, len(blocks), size):
                    runs += await finish(asyncio.to_thread(_runs, copy, replay, source, blocks[at : at + size]))
        copy.give_up(set(blocks).difference(*(run.blocks for run in runs)))
        return runs


def _runs(copy: PartialCopy, replay: Replay, source: bytes, blocks: list[int]) -> list[_Run]:
    """Group blocks into runs. A block is left out if a record with several bands needs old bytes that are not here."""
    extents = replay.needs([(file, at, size) for file, at, size in block_table(copy.layout)[blocks].tolist()])
    needs = {copy.locate(source, file, offset) for file, offset, _ in extents}
    if None not in needs:
        return [_Run(blocks, frozenset(block for block in needs if block is not None))]
    half = len(blocks) // 2
    return _runs(copy, replay, source, blocks[:half]) + _runs(copy, replay, source, blocks[half:]) if half else []
