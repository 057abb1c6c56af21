"""Make engine deltas, and keep each stream's latest one of either kind, since all workers of an engine request it.

| Delta | Made from | Cost |
|---|---|---|
| Relative | The stored patches | What changed |
| Absolute | Change logs, which are the patches decoded against the old values | What changed |
| Absolute, without logs | Comparing a slot with another, or with a replay of patches | A pass over the model |

A kept delta is dropped when another is requested or wrong bytes are found. A version in doubt (see
`storage.slots.doubts`) cannot be the start of a delta for a reader that loaded it before the finding, and can be the
end of one only once it is committed.

Locking: the classes belong to the event loop. A stream makes one delta of each kind at a time, under its *turn*.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Final, TypeVar

import structlog

from ....protocol.chain.shortest_path import plan_route
from ....protocol.chain.two_way_paths import PathsTo
from ....protocol.errors import ProtocolError
from ....protocol.swarm.patch_state import PatchState
from ....protocol.wire.layout import Layout
from ....protocol.wire.manifest import Manifest, Route, Transition
from ....storage.checkpoint.mapped_files import MappedFiles
from ....storage.errors import ChunkCorruptError, ChunkMissingError, NoSpaceError, SlotGoneError, StorageError
from ....storage.patch.delta_chain import Leg, compose_legs
from ....storage.patch.logged_delta import LoggedDelta, needs_slot
from ....storage.patch.relative_delta import RelativeDelta
from ....storage.patch.tensor_delta import Work, common_tensors, compare, write_delta
from ....storage.slots.change_log import Changes
from ....storage.slots.doubts import Order
from ....storage.slots.manager import Slot
from ...ipc.errors import (
    LoadInFullError,
    LocalError,
    UnavailableError,
    UnknownStreamError,
    UnknownVersionError,
    require_published,
)
from ...ipc.schemas import FORMAT, RELATIVE_FORMAT, NextDelta, TensorSums
from ...runtime.threads import Reserved, finish, shielded
from ..api.backend import OpenDelta
from ..net.driver import SwarmDriver
from ..net.view import View
from ..replica.building.patch_reader import chunk_readers, read_layout
from ..replica.catch_up import PATIENCE_S
from ..replica.replica import Replica
from .delta_sources import checked, is_just_hashed, rewritten_tensors

_log: Final = structlog.get_logger(__name__)

T = TypeVar("T")
_Prepare = Callable[[], Awaitable[asyncio.Event]]
"""A callback that prepares the next delta for a waiting reader. It is called again once its result is set."""

_HASHINGS: Final = 3
"""The most attempts of a request to find its slots hashed, since a new version may replace them meanwhile."""

EARLY_BYTES: Final = 2 << 20
"""Chunks of an incomplete patch wait until there are so many bytes of them, since each round of decoding has a cost."""

IDLE_S: Final = 300.0
"""The memory for relative deltas is freed when no reader has asked or waited for one in this time."""


class _StoppedError(StorageError):
    """Ends the work on a delta for which no reader waits any more."""


@dataclass(frozen=True)
class _End:
    """The version at the end of a delta. It comes from a slot, from change logs, or from a patch chain."""

    manifest: bytes
    epoch: int
    version: int
    label: str
    slot: Slot | None
    route: tuple[Transition, ...] = ()

    @classmethod
    def of(cls, name: bytes, manifest: Manifest, route: tuple[Transition, ...] = ()) -> _End:
        """Describe a version without a slot."""
        return cls(name, manifest.epoch, manifest.version, manifest.label, None, route)

    @property
    def order(self) -> Order:
        """Its epoch and version."""
        return self.epoch, self.version


_Key = tuple[bytes, bytes, object]
"""A delta's two manifests, and what `_findings` returned before it was made."""


@dataclass(eq=False)
class _Kept:
    """A cached delta. Each reader has its own descriptor of it."""

    key: _Key
    file: IO[bytes] | None = None
    """The safetensors file. A relative delta gets one only for a reader that cannot map its buffer."""
    relative: RelativeDelta | None = None

    @property
    def size_bytes(self) -> int:
        """The size of the safetensors file."""
        return self.relative.size_bytes if self.relative else os.fstat(self.descriptor(mapped=False)).st_size

    def descriptor(self, *, mapped: bool) -> int:
        """Return the descriptor of the buffer if that may be `mapped`, or else of the file, or -1 without one."""
        if mapped and self.relative and self.relative.buffer.descriptor is not None:
            return self.relative.buffer.descriptor
        return self.file.fileno() if self.file else -1


@dataclass(frozen=True)
class _Made:
    """A delta for one reader, who must duplicate its descriptor before the next await."""

    start_manifest: bytes
    layout: Layout
    """The layout of the delta's first version."""
    end: _End
    proven: bool
    kept: _Kept


class DeltaCache:
    """The deltas of one node."""

    def __init__(self, driver: SwarmDriver) -> None:
        self._driver = driver
        self._threads = Reserved("deltas")
        self._streams: dict[Replica, tuple[_Absolute, _Relative]] = {}

    def of(self, replica: Replica, *, relative: bool) -> _Deltas:
        """Return a stream's deltas of one kind. Raises UnknownStreamError."""
        return self._both(replica)[relative]

    def _both(self, replica: Replica) -> tuple[_Absolute, _Relative]:
        _check_running(replica)
        if replica not in self._streams:
            given = replica, self._driver.view, self._threads
            self._streams[replica] = _Absolute(*given), _Relative(*given)
        return self._streams[replica]

    async def run(self, replica: Replica) -> None:
        """Decode a stream's patches ahead of its readers until cancelled, and then free all that it keeps."""
        try:
            await self._both(replica)[1].run()
        finally:
            replica.steps.budget.streams.discard(replica.stream)
            for deltas in self._streams.pop(replica, ()):
                deltas.drop()

    @asynccontextmanager
    async def open(
        self,
        replica: Replica,
        start: int,
        end: int | None,
        after_doubts: Collection[str] = (),
        *,
        relative: bool = False,
        mapped: bool = False,
    ) -> AsyncIterator[OpenDelta]:
        """Open the delta from `start` to `end`, or to the current version for None.

        Raises UnknownVersionError if this node lacks either version, and LoadInFullError.
        With `mapped`, a relative delta may be a `mapped_delta`, whose descriptor is handed over and never copied from.
        """
        made = await self.of(replica, relative=relative).get(start, end, after_doubts, mapped=mapped)
        last, descriptor = made.end, os.dup(made.kept.descriptor(mapped=mapped))
        voided = replica.readers.watch(last.manifest)
        try:
            size = os.fstat(descriptor).st_size
            yield OpenDelta(
                descriptor=descriptor,
                size_bytes=size,
                start=start,
                start_manifest=made.start_manifest.hex(),
                epoch=last.epoch,
                version=last.version,
                manifest=last.manifest.hex(),
                proven=made.proven,
                voided=voided,
            )
        finally:
            replica.readers.unwatch(last.manifest, voided)
            self._threads.do(os.close, descriptor)  # it may be the file's last

    def close(self) -> None:
        """Drop all kept deltas."""
        for replica in self._streams:
            self.forget(replica.stream)

    def forget(self, stream: str) -> None:
        """Drop a stream's kept deltas."""
        for replica, both in self._streams.items():
            for deltas in both if replica.stream == stream else ():
                deltas.drop()


class _Deltas(ABC):
    """One stream's deltas of one kind."""

    def __init__(self, replica: Replica, view: View, threads: Reserved) -> None:
        self._replica = replica
        self._view = view
        self._threads = threads
        self._turn = asyncio.Lock()
        self._kept: _Kept | None = None

    @abstractmethod
    async def get(self, start: int, end: int | None, after_doubts: Collection[str], *, mapped: bool | None) -> _Made:
        """Return a delta for `DeltaCache.open`. `mapped` is None if the reader does not open it yet."""

    async def wait(
        self, start: int, end: int | None, timeout_s: float, after_doubts: Collection[str], *, may_stop: bool
    ) -> NextDelta | None:
        """Make the delta from `start` to `end`, or to the newest later version, as soon as that is possible.

        That is before the commit if the patch can be staged. A relative delta is made while its patch arrives, and
        offered after the commit. Without `end`, or with `may_stop`, a delta covers only as many steps as `DeltaLimit`
        allows.

        Returns None after `timeout_s`. Raises as `DeltaCache.open` does.
        """
        replica, deadline_s = self._replica, time.monotonic() + timeout_s
        prepare = self._expect(start, end, timeout_s, after_doubts)
        while True:
            _check_running(replica)
            replica.schedule.in_use()
            events, newest = [replica.versions.changes()], self._newest()
            if newest is not None and (newest == end or self._is_after(newest, start if end is None else end)):
                break
            if time.monotonic() >= deadline_s:
                return None
            if prepare and newest == start:
                events.append(await prepare())
            await _first_of(events, deadline_s - time.monotonic())
        if end is None or may_stop:
            end = await self._stop(start, newest if end is None else end)
        made = await self.get(start, end, after_doubts, mapped=None)
        size_bytes, last = made.kept.size_bytes, made.end
        return NextDelta(
            stream=replica.stream,
            start=start,
            start_manifest=made.start_manifest.hex(),
            epoch=last.epoch,
            version=last.version,
            manifest=last.manifest.hex(),
            label=last.label,
            engine_settings=replica.metadata.engine_settings(last.manifest),
            format=replica.metadata.format_name(last.manifest),
            size_bytes=size_bytes,
            full_bytes=made.layout.size,
            changed_files=await replica.metadata.changed_side_files(made.layout, made.start_manifest, last.manifest),
            relative=made.kept.relative is not None,
        )

    @abstractmethod
    def _expect(
        self, start: int, end: int | None, timeout_s: float, after_doubts: Collection[str], /
    ) -> _Prepare | None:
        """Register a waiting reader, so that the next patches are decoded ahead for it."""

    async def _stop(self, start: int, newest: int) -> int:
        """Return how far one delta leads on the way from `start` to `newest`."""
        if newest == start + 1:
            return newest
        try:
            begin, last = self._chain(start, newest)
        except (UnknownVersionError, LoadInFullError):
            return newest  # an absolute delta needs no patches
        route = last.route
        span = await self._threads.do(self._replica.rebuilds.delta_limit.span, route)
        if last.order < begin.order:
            stop = self._view.manifest(span[-1].source)
            return stop.version if stop and stop.epoch == begin.epoch and newest < stop.version < start else newest
        span = route[
            : max(len(span), 1 + sum(patch.order <= begin.order for patch in route))
        ]  # past any undone patches
        if len(span) == len(route) or self._manifests(span[-1].version)[0][0] != span[-1].target:
            return newest  # also if a later epoch has used the stop's number again
        return span[-1].version if self._may_stop_at(start, span[-1]) else newest

    def _may_stop_at(self, _start: int, _patch: Transition, /) -> bool:
        """Whether a delta can end at a patch's version, and the next one begin there."""
        return True

    def _newest(self) -> int | None:
        """Return the newest version that a delta can lead to."""
        return newest.version if (newest := self._replica.newest()) else None

    def _is_after(self, version: int, start: int) -> bool:
        """Whether a version is later than `start`. A new epoch may begin at a lower number."""
        if version >= start:
            return version > start
        later, earlier = self._manifests(version), self._manifests(start)
        return bool(later and earlier) and _epoch(later[0]) > _epoch(earlier[0])

    async def sums(self, version: int | None) -> TensorSums:
        """Return a version's signed element sums. Raises UnknownVersionError, and LoadInFullError if it has none."""
        version = self._newest() if version is None else version
        for name, _ in self._manifests(version):
            if (patch := self._view.transition_to(self._replica.stream, name)) is not None:
                with contextlib.suppress(ChunkMissingError, ChunkCorruptError):
                    return await self._threads.do(self._replica.steps.sums, patch)
        require_published(self._replica.stream, version, self._view.published(self._replica.stream))
        raise UnknownVersionError(f"the metadata of version {version} of {self._replica.stream} is not stored here")

    def _manifests(self, version: int | None) -> list[tuple[bytes, Manifest]]:
        """Return the known manifests of a version number, the newest epoch first."""
        known = self._view.records.manifests.items()
        found = [
            (name, each) for name, each in known if each.version == version and each.stream == self._replica.stream
        ]
        return sorted(found, key=_epoch, reverse=True)

    def _chain(self, start: int, end: int | None) -> tuple[Transition, _End]:
        """Return a patch that leads to `start`, and the stored patches from there to `end`.

        Incremental patches are preferred.

        If the head has skipped `start`, because it believed that version lost, the first patches must be undone. If
        `end` is an earlier, held version, all of them must be undone.
        """
        view, stream = self._view, self._replica.stream
        ends = self._manifests(end)
        is_held = any(end is not None and each.order[1] <= end for each in self._replica.rebuilds.catch_up.held)
        if end is not None and start > end and not (is_held or self._is_after(end, start)):
            raise UnknownVersionError(
                f"a relative delta cannot lead back from version {start} to version {end}",
                remedy="ask for a later version, or load this one in full",
            )
        if not ends or end is None:
            require_published(stream, end, view.published(stream))
            raise UnknownVersionError(f"{stream} has no version {end} here", remedy="wait for it")
        patches = [each for each in view.complete(stream) if each.source and view.is_usable(stream, [each])]
        begins = [found for name, _ in self._manifests(start) if (found := view.transition_to(stream, name))]
        name, manifest = ends[0]
        steps = [each for each in patches if each.kind is Route.STEP]
        for begin in begins:
            for legs in steps, patches:
                if (route := plan_route({begin.target}, name, legs, lambda _: 0)) is not None:
                    return begin, _End.of(name, manifest, route)
        paths = PathsTo(name, steps, lambda _: 1)
        for begin in begins:
            is_allowed = begin.order < (manifest.epoch, end) or (is_held and view.transition_to(stream, name))
            if is_allowed and (route := tuple(m.patch for m in paths.path(begin.target))):
                return begin, _End.of(name, manifest, route)
        if (newest := self._replica.newest()) is None or newest.order < (manifest.epoch, end):
            raise UnknownVersionError(f"version {end} of {stream} has not arrived", remedy="wait until it is committed")
        raise LoadInFullError(f"the patches from version {start} to version {end} are not stored here")

    def drop(self) -> None:
        """Drop the kept delta."""
        if self._kept and self._kept.file:
            self._threads.do(self._kept.file.close)  # this frees the file, which waits for the disk
        self._kept = None

    def _keep(self, kept: _Kept) -> _Kept:
        self._kept = kept
        try:
            self._replica.rebuilds.delta_limit.check(kept.size_bytes)
        except StorageError:
            self.drop()
            raise
        if kept.key[2] != _findings(self._replica):
            raise UnavailableError(
                f"wrong bytes were found in {self._replica.stream} while the delta was being made", remedy="try again"
            )
        return kept

    def _cached(self, key: _Key) -> _Kept | None:
        return self._kept if self._kept and self._kept.key == key else None

    async def _in_thread(self, write: Callable[[Callable[[], None], Path], T]) -> T:
        """Call `write(check, folder)` in a thread, for the home, or for the slots' folder if the home is full."""
        stop = threading.Event()

        def work() -> T:
            try:
                made = write(partial(_check, stop), self._replica.store.root.parent)
            except NoSpaceError:
                made = write(partial(_check, stop), self._replica.slots.directory)
            if isinstance(made, io.IOBase):
                os.fstat(made.fileno())  # on NFS, the first one waits for the writes, which the event loop must not
            return made

        making = self._threads.do(work)
        try:
            return await shielded(making)
        except asyncio.CancelledError:
            stop.set()
            with contextlib.suppress(Exception):  # the cancellation is what counts now
                if isinstance(made := await making, io.IOBase):
                    self._threads.do(made.close)
            raise


class _Relative(_Deltas):
    """Makes relative deltas. `run` decodes the next patch while it arrives, or while the last one is applied."""

    def __init__(self, replica: Replica, view: View, threads: Reserved) -> None:
        super().__init__(replica, view, threads)
        self._steps = replica.steps
        self._source = b""  # the patch after this version is decoded ahead
        self._unfollowed = asyncio.Event()
        self._applied = b""  # a reader has waited at this version
        self._idle_at_s: float | None = None
        self._is_mapped = True  # False if the last reader needed a safetensors file

    async def run(self) -> None:
        threads = Reserved("steps")
        while True:
            await self._replica.arrival.wait()
            if self._idle_at_s is None:
                self._replica.arrival.clear()
                continue
            try:
                await self._decode_until_idle(threads)
            finally:
                self._idle_at_s = None
                self._unfollow()
                if not self._turn.locked():
                    self.drop()
                    self._steps.budget.streams.discard(self._replica.stream)
                await finish(threads.do(self._steps.release))

    async def _decode_until_idle(self, threads: Reserved) -> None:
        while True:
            try:
                async with asyncio.timeout_at(self._idle_at_s):
                    await self._replica.arrival.wait()
            except TimeoutError:
                return
            self._replica.arrival.clear()
            patch = self._step_after(self._source) if self._source else None
            if patch is None or (of := patch.transition or patch.opening) is None:
                continue
            if patch.complete():
                self._unfollow()
            new = self._steps.ahead.lacks(patch)
            if sum(patch.chunks[ordinal][1] for ordinal, _ in new) >= EARLY_BYTES:
                is_applied = self._kept is not None and self._kept.key[1] == self._applied == patch.source
                if is_applied and not (self._turn.locked() or self._steps.ahead.has_begun(patch.attempt)):
                    self.drop()  # the patch takes over its memory
                await finish(threads.do(self._steps.decode, of, new))

    def _unfollow(self) -> None:
        """Stop decoding ahead. Waiting readers then make their delta, or name their version again."""
        self._unfollowed.set()
        self._source, self._unfollowed = b"", asyncio.Event()

    def _step_after(self, manifest: bytes) -> PatchState | None:
        """Return the most recently published incremental patch from a version, once its layout is here."""
        coming = [each for each in self._view.patches.values() if each.source == manifest and not each.lacks_layout()]
        steps = (each for each in reversed(coming) if each.transition is None or each.transition.kind is Route.STEP)
        return max(steps, key=lambda each: each.version, default=None)

    def _note_reader(self) -> None:
        """Give this stream its share of the memory for IDLE_S from now, and wake `run`."""
        if not self._replica.is_stopped:  # nothing would take the share back
            self._steps.budget.streams.add(self._replica.stream)
            self._idle_at_s = asyncio.get_running_loop().time() + IDLE_S
            self._replica.arrival.set()

    def _expect(self, start: int, _end: int | None, _timeout_s: float, after_doubts: Collection[str], /) -> _Prepare:
        tried: set[bytes] = set()

        async def prepare() -> asyncio.Event:
            self._applied = newest.manifest if (newest := self._replica.newest()) else b""
            patch = self._step_after(self._applied) if newest else None
            if patch is None or not patch.complete():
                self._source = self._applied
            elif patch.transition and patch.attempt not in tried:
                tried.add(patch.attempt)
                with contextlib.suppress(StorageError, LocalError, OSError):  # the reader learns of it after the commit
                    await self.get(start, patch.transition.version, after_doubts, mapped=self._is_mapped)
            self._note_reader()
            return self._unfollowed

        return prepare

    async def get(self, start: int, end: int | None, after_doubts: Collection[str], *, mapped: bool | None) -> _Made:
        replica, steps = self._replica, self._steps
        _check_running(replica)
        self._is_mapped = self._is_mapped if mapped is None else mapped
        self._note_reader()
        async with self._turn:
            begin, last = self._chain(start, self._newest() if end is None else end)
            key = begin.target, last.manifest, _findings(replica)
            rest = [each for each in replica.pending.steps if each.order > last.order]
            size_bytes = self._manifests(last.version)[0][1].size
            replica.rebuilds.catch_up.asked(begin.order, last.order, rest, size_bytes, replica.rebuilds.being_read())
            _check_doubts(replica, begin.order, begin.target != last.manifest, after_doubts)
            for patch in last.route:
                doubt = replica.slots.doubts.about_patch(patch.order)
                if doubt is not None and patch.order > replica.slots.mark.highest():
                    raise LoadInFullError(f"the patch to version {patch.version} may be wrong: {doubt.reason}")
            try:
                layout = await self._threads.do(steps.layout_of, begin)
                words = _words(replica, start, begin.target, last) | {"format": RELATIVE_FORMAT}
                if (kept := self._cached(key)) is None:
                    self.drop()
                    replica.slots.exposure.handing_out(last.order)
                    held = self._view.transition_to(replica.stream, last.manifest) if last.order < begin.order else None
                    make = partial(steps.make, begin, last.route, held or (begin, *last.route)[-1], words)
                    kept = self._keep(_Kept(key, relative=await self._in_thread(make)))
                    replica.rebuilds.refusal = ""
                self._source = last.manifest
                if kept.relative and kept.descriptor(mapped=mapped is not False) < 0:
                    kept.file = await self._in_thread(partial(steps.write, kept.relative, words))
                    self._keep(kept)
                return _Made(begin.target, layout, last, False, kept)
            except NoSpaceError as error:
                problem = f"the relative delta to version {last.version} fits neither the home nor the slots ({error})"
                replica.rebuilds.refusal = problem
                replica.failures.report(problem)
                raise LoadInFullError(problem) from None
            except (ChunkMissingError, ChunkCorruptError, ProtocolError) as error:
                raise LoadInFullError(f"the patches to version {last.version} cannot be read ({error})") from None
            finally:
                self._note_reader()  # a delta that is refused or cancelled has taken memory too


class _Absolute(_Deltas):
    """Makes absolute deltas. A host that rebuilds on demand first rebuilds the last version."""

    def _expect(self, start: int, end: int | None, timeout_s: float, _after_doubts: Collection[str], /) -> None:
        self._replica.deltas.expect(timeout_s, self._prepare)
        if end is None:
            self._replica.deltas.follows_from(start, timeout_s)

    async def _prepare(self) -> None:
        """Make the delta of the staged patch. Errors are ignored here, because a reader's request repeats them."""
        if staged := self._replica.deltas.staged:
            with contextlib.suppress(StorageError, LocalError, OSError):
                known = [doubt.id for doubt in self._replica.slots.doubts.all]  # each reader is asked for its own
                await self._file(staged.source.version, self._newest(), known, may_hash=False)

    def _newest(self) -> int | None:
        newest = self._replica.newest()
        if isinstance(newest, Slot) and self._replica.current() is None and needs_slot(newest.layout):
            newest = None  # it is being overwritten, and the logs alone do not give its delta
        return max((each.order for each in (newest, self._replica.deltas.staged_patch) if each), default=(0, None))[1]

    def _may_stop_at(self, start: int, patch: Transition, /) -> bool:
        if patch not in self._replica.pending.steps:
            changes = self._replica.deltas.logged(start, patch.target)
            if changes is None or needs_slot(changes.source.layout):
                return False
            self._replica.slots.history.behind_until_s = time.monotonic() + PATIENCE_S
        return True

    async def get(self, start: int, end: int | None, after_doubts: Collection[str], **_: object) -> _Made:
        replica = self._replica
        try:
            async with replica.gate.in_slot(end, "a reader asked for an absolute delta") as rebuilt:
                if end is None and replica.slots.prefers_one:
                    with contextlib.suppress(UnknownVersionError):
                        return await self._file(start, rebuilt, after_doubts)
                    await replica.gate.overwrite_ended()  # no version is current during a publish
                return await self._file(start, rebuilt, after_doubts)
        except SlotGoneError as error:
            if not replica.on_demand:
                raise
            raise UnavailableError(str(error), remedy="try again") from None

    async def _file(
        self, start: int, end: int | None, after_doubts: Collection[str], *, may_hash: bool = True
    ) -> _Made:
        replica = self._replica
        for left in reversed(range(_HASHINGS if may_hash else 1)):
            async with self._turn:
                replica.schedule.in_use()
                await self._threads.do(replica.slots.auditor.audit)
                findings, begin = _findings(replica), self._start(start, end)
                last, changes = self._end(begin, end)
                _check_doubts(replica, begin.order, begin.manifest != last.manifest, after_doubts)
                key, ends = (begin.manifest, last.manifest, findings), [last.slot] if last.slot else []
                read = [begin, *ends] if changes is None else ends if needs_slot(begin.layout) else []
                kept = self._cached(key)
                if not kept and (not replica.slots.leases.hash_on_read or all(slot.proven for slot in read)):
                    self.drop()
                    kept = self._keep(_Kept(key, await self._make(begin, last, changes)))
                if kept:
                    proven = begin.proven and last.slot is not None and last.slot.proven
                    return _Made(begin.manifest, begin.layout, last, proven, kept)
            try:  # outside the turn, which a staged patch takes while it holds the build lock
                await replica.gate.proven(read if left else ())
            except SlotGoneError as error:
                raise UnavailableError(str(error), remedy="try again") from None
        raise UnavailableError(
            f"{replica.stream} kept changing versions while its files were being hashed for a delta", remedy="try again"
        )

    def _start(self, version: int, end: int | None) -> Slot:
        """Return the first version as its slot holds it, or held it before the logged changes up to `end`."""
        current = self._replica.current()
        targets = [name for name, _ in self._manifests(end)] if end is not None else []
        targets += [current.manifest] if current and end in (None, current.version) else []
        changes = next(filter(None, (self._replica.deltas.logged(version, target) for target in targets)), None)
        found = _slot(self._replica, version) or (changes.source if changes else None)
        if found is None:
            raise UnknownVersionError(
                f"version {version} of {self._replica.stream} is not held here",
                remedy="keep a lease on the engine's version, or load the new one in full",
            )
        return found

    def _end(self, begin: Slot, version: int | None) -> tuple[_End, Changes | None]:
        """Return the version at the end of the delta, and the change logs that lead to it, if there are any."""
        replica = self._replica

        def logged(target: bytes) -> Changes | None:
            changes = replica.deltas.logged(begin.version, target)
            return changes if changes and changes.source.manifest == begin.manifest else None

        slot = replica.current() if version is None else _slot(replica, version)
        if slot is None and version is None:
            raise UnknownVersionError(
                f"{replica.stream} has no version that is served now",
                remedy="name a version, or wait until one is committed",
            )
        if slot is not None:
            return _End(slot.manifest, slot.epoch, slot.version, slot.label, slot), logged(slot.manifest)
        for name, manifest in self._manifests(version):
            if (changes := logged(name)) and not needs_slot(begin.layout):
                return _End.of(name, manifest), changes
            steps = [leg for leg in self._view.complete(replica.stream) if leg.source and not replica.on_demand]
            steps = [leg for leg in steps if not replica.slots.doubts.covering(leg.order)]
            route = plan_route({begin.manifest}, name, steps, lambda _: 0)
            if route is not None:
                return _End.of(name, manifest, route), None
        require_published(replica.stream, version, self._view.published(replica.stream))
        raise UnknownVersionError(
            f"version {version} of {replica.stream} is not held here, and no stored patches lead to it "
            f"from version {begin.version}",
            remedy="wait until it is committed",
        )

    async def _make(self, begin: Slot, end: _End, changes: Changes | None) -> IO[bytes]:
        self._replica.slots.exposure.handing_out(end.order)
        if end.slot is None:
            logged = [log.target for log in changes.logs if log.target] if changes else []
            self._replica.deltas.trust_until_built(end.route or logged)
        signed = {each.manifest: self._view.transition_to(self._replica.stream, each.manifest) for each in (begin, end)}
        try:
            return await self._in_thread(partial(_write, self._replica, begin, end, changes, signed))
        except (ChunkMissingError, ChunkCorruptError) as error:
            raise UnavailableError(
                f"chunks needed for version {end.version} are gone ({error})", remedy="try again"
            ) from None
        except ProtocolError as error:
            raise LoadInFullError(f"a patch to version {end.version} cannot be applied ({error})") from None
        finally:
            self._replica.schedule.slot_freed()


async def _first_of(events: Iterable[asyncio.Event], timeout_s: float) -> None:
    async with asyncio.TaskGroup() as group:
        waits = [group.create_task(event.wait()) for event in events]
        await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        for each in waits:
            each.cancel()


def _check_running(replica: Replica) -> None:
    if replica.is_stopped:
        raise UnknownStreamError(f"this node no longer follows stream {replica.stream!r}")


def _check_doubts(replica: Replica, start: Order, moves: bool, after_doubts: Collection[str]) -> None:
    if moves and (doubt := replica.slots.doubts.covering(start, after_doubts)) is not None:
        raise LoadInFullError(f"weights of version {start[1]} from this host may be wrong: {doubt.reason}")


def _findings(replica: Replica) -> object:
    """Return a value that changes whenever wrong bytes are found in a stream."""
    return replica.slots.doubts.all, replica.readers.withdrawals


def _words(replica: Replica, start: int, start_manifest: bytes, end: _End) -> dict[str, str]:
    return {
        "format": FORMAT,
        "stream": replica.stream,
        "from": str(start),
        "from_manifest": start_manifest.hex(),
        "to": str(end.version),
        "to_manifest": end.manifest.hex(),
        "label": end.label,
    }


def _write(
    replica: Replica,
    begin: Slot,
    end: _End,
    changes: Changes | None,
    signed: Mapping[bytes, Transition | None],
    check: Callable[[], None],
    folder: Path,
) -> IO[bytes]:
    """Make an absolute delta. `signed` has a patch to each of its two versions, whose hashes check their slots."""
    words, threads = _words(replica, begin.version, begin.manifest, end), replica.threads

    def hold(slot: Slot, tensors: Collection[str] | None = None) -> MappedFiles:
        return slots.enter_context(checked(replica, slot, signed[slot.manifest], tensors))

    def write() -> IO[bytes]:
        if changes is not None:
            first = last = rewritten = None
            if end.slot and needs_slot(begin.layout):
                last = hold(end.slot, () if len(changes.logs) == 1 and is_just_hashed(replica, end.slot) else None)
            is_leased = _slot(replica, begin.version) == begin and replica.slots.leases.is_leased(begin)
            if is_leased and signed[begin.manifest] and (rewritten := rewritten_tensors(changes)) != set():
                with contextlib.suppress(SlotGoneError):
                    first = hold(begin, rewritten)
            return LoggedDelta(changes, first, last, threads, rewritten).write(folder, words, check)
        old = hold(begin)
        legs = [Leg(read_layout(replica.store, leg), chunk_readers(replica.store, leg)) for leg in end.route]
        if legs:
            versions = {"start": begin.version, "end": end.version}
            _log.info("computing a delta from patches", stream=replica.stream, **versions, legs=len(legs))
        tensors = common_tensors(old.layout, (legs[-1] if legs else end.slot or begin).layout)
        works = compare(tensors, old, hold(end.slot)) if end.slot else compose_legs(tensors, old, legs, check)
        return write_delta(tensors, _until(works, check), folder, words, threads)

    with contextlib.ExitStack() as unchecked:
        with contextlib.ExitStack() as slots:
            made = unchecked.enter_context(write())
        unchecked.pop_all()
    return made


def _until(works: Iterable[Work], check: Callable[[], None]) -> Iterator[Work]:
    for work in works:
        check()
        yield work


def _check(stop: threading.Event) -> None:
    if stop.is_set():
        raise _StoppedError("the delta request was cancelled")


def _slot(replica: Replica, version: int) -> Slot | None:
    """Return the slot that serves a version number, from the highest epoch that has it."""
    found = [slot for slot in replica.slots.slots() if slot.version == version and not slot.twin]
    good = [slot for slot in found if not slot.withdrawn and not slot.suspect]
    return good[-1] if good else None


def _epoch(item: tuple[bytes, Manifest]) -> int:
    return item[1].epoch
