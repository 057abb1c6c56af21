"""Produce engine deltas from change logs, from two slots, or from one slot and the patches that follow it.

A relative delta comes from the patches alone. A host that rebuilds on demand first rebuilds for any other.

Each stream's latest delta of either sort is kept, since all workers of an engine request it. It is
dropped when another is requested or wrong bytes are found. A version in doubt (see `storage.slots.doubts`) starts no
delta for a reader that loaded it before the finding, and ends one only once it is committed.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import threading
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Final, TypeVar

import structlog

from ...protocol.chain.shortest_path import plan_route
from ...protocol.chain.two_way_paths import PathsTo
from ...protocol.errors import ProtocolError
from ...protocol.swarm.patch_state import PatchState
from ...protocol.wire.layout import Layout
from ...protocol.wire.manifest import Manifest, Route, Transition
from ...storage.checkpoint.mapped_files import MappedFiles
from ...storage.errors import ChunkCorruptError, ChunkMissingError, NoSpaceError, SlotGoneError, StorageError
from ...storage.patch.delta_chain import Leg, compose_legs
from ...storage.patch.logged_delta import LoggedDelta, needs_slot
from ...storage.patch.relative_delta import RelativeDelta
from ...storage.patch.tensor_delta import Work, common_tensors, compare, write_delta
from ...storage.slots.change_log import Changes
from ...storage.slots.doubts import Order
from ...storage.slots.manager import Slot
from ..api.backend import OpenDelta
from ..client.delta import FORMAT, RELATIVE_FORMAT
from ..client.errors import LoadInFullError, LocalError, UnavailableError, UnknownStreamError, UnknownVersionError
from ..client.reading import require_published
from ..client.schemas import NextDelta, TensorSums
from ..net.driver import SwarmDriver
from ..replica.building.patch_reader import chunk_readers, read_layout
from ..replica.building.relative_steps import RelativeSteps
from ..replica.catch_up import PATIENCE_S
from ..replica.replica import Replica
from ..runtime.threads import Reserved
from .delta_sources import checked, is_just_hashed, rewritten_tensors

_log: Final = structlog.get_logger(__name__)

T = TypeVar("T")

_HASHINGS: Final = 3
"""How often a request looks at the slots again after it had them hashed."""


class _StoppedError(StorageError):
    """Nobody waits for the delta any more."""


@dataclass(frozen=True)
class _End:
    """Where a delta leads: a slot, the end of logged steps, or the end of a route from the slot where it starts."""

    manifest: bytes
    epoch: int
    version: int
    label: str
    slot: Slot | None
    route: tuple[Transition, ...] = ()

    @property
    def order(self) -> Order:
        """Its epoch and version."""
        return self.epoch, self.version

    @property
    def proven(self) -> bool:
        """Whether the digest table has confirmed its bytes here."""
        return self.slot is not None and self.slot.proven


@dataclass(eq=False)
class _Kept:
    """A delta that was made. Whoever is reading it has a descriptor of their own."""

    manifests: tuple[bytes, bytes]
    findings: object
    """What `_findings` returned before it was made."""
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
    """That of the first version."""
    end: _End
    proven: bool
    kept: _Kept


class DeltaCache:
    """The deltas of one node. Used on the event loop."""

    def __init__(self, driver: SwarmDriver) -> None:
        self._driver = driver
        self._threads = Reserved("deltas")
        self._kept: dict[tuple[str, bool], _Kept] = {}  # by stream, and whether it is relative
        self._turns: defaultdict[tuple[str, bool], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._awaited: dict[str, bytes] = {}  # by stream, the publish ID of the step that is arriving
        self._decoders: dict[str, RelativeSteps] = {}  # by stream, those that have readers
        self._copied: set[str] = set()  # the streams whose last reader needed a safetensors file

    async def wait(
        self,
        replica: Replica,
        start: int,
        end: int | None,
        timeout_s: float,
        after_doubts: Collection[str] = (),
        *,
        relative: bool = False,
        may_stop: bool = False,
    ) -> NextDelta | None:
        """Make the delta from `start` to `end`, or to the newest later version, as soon as that is possible.

        That is before the commit if the step can be staged. A relative delta is made while its step arrives, and
        offered after the commit. Without `end`, or with `may_stop`, a delta covers only as many steps as `DeltaLimit`
        allows.

        Returns None after `timeout_s`. Raises as `open` does.
        """
        deadline_s = time.monotonic() + timeout_s
        if not relative:
            replica.deltas.expect(timeout_s, partial(self._prepare, replica))
            if end is None:
                replica.deltas.follows_from(start, timeout_s)
        prepared: set[bytes] = set()
        while True:
            _check_running(replica)
            replica.schedule.in_use()
            events, newest = [replica.versions.changes()], self._newest(replica, staged=not relative)
            if newest is not None and (self._is_after(replica, newest, start) if end is None else newest >= end):
                break
            if newest is not None and end is not None and self._is_after(replica, newest, end):
                break
            if time.monotonic() >= deadline_s:
                return None
            if relative and newest == start:
                events.append(replica.deltas.arrival())
                await self._stage_steps(replica, start, after_doubts, prepared)
            await _first_of(events, deadline_s - time.monotonic())
        if end is None or may_stop:
            end = await self._stop(replica, start, newest if end is None else end, relative=relative)
        made = await self._get(replica, start, end, after_doubts, relative=relative)
        size_bytes, finish = made.kept.size_bytes, made.end
        return NextDelta(
            stream=replica.stream,
            start=start,
            start_manifest=made.start_manifest.hex(),
            epoch=finish.epoch,
            version=finish.version,
            manifest=finish.manifest.hex(),
            label=finish.label,
            engine_settings=replica.metadata.engine_settings(finish.manifest),
            size_bytes=size_bytes,
            full_bytes=made.layout.size,
            changed_files=await replica.metadata.changed_side_files(made.layout, made.start_manifest, finish.manifest),
            relative=relative,
        )

    async def _stop(self, replica: Replica, start: int, newest: int, *, relative: bool) -> int:
        """Return how far one delta leads on the way from `start` to `newest`."""
        if newest == start + 1:
            return newest
        try:
            begin, last = self._chain(replica, start, newest)
        except (UnknownVersionError, LoadInFullError):
            return newest  # an absolute delta needs no patches
        route = last.route
        span = await self._threads.do(replica.rebuilds.delta_limit.span, route)
        if last.order < begin.order:
            stop = self._driver.view.manifest(span[-1].source)
            return stop.version if stop and stop.epoch == begin.epoch and newest < stop.version < start else newest
        span = route[: max(len(span), 1 + sum(patch.order <= begin.order for patch in route))]  # past any undone steps
        if len(span) == len(route) or self._manifests(replica, span[-1].version)[0][0] != span[-1].target:
            return newest  # also if a later epoch has used the stop's number again
        if relative or span[-1] in replica.pending.steps:
            return span[-1].version
        changes = replica.deltas.logged(start, span[-1].target)
        if changes is None or needs_slot(changes.source.layout):
            return newest  # nothing would give the delta after that stop
        replica.slots.history.behind_until_s = time.monotonic() + PATIENCE_S
        return span[-1].version

    def _is_after(self, replica: Replica, version: int, start: int) -> bool:
        """Whether a version is later than `start`. A new epoch may begin at a lower number."""
        if version >= start:
            return version > start
        later, earlier = self._manifests(replica, version), self._manifests(replica, start)
        return bool(later and earlier) and _epoch(later[0]) > _epoch(earlier[0])

    async def sums(self, replica: Replica, version: int | None) -> TensorSums:
        """Return a version's signed element sums. Raises UnknownVersionError, and LoadInFullError if it has none."""
        version = self._newest(replica, staged=False) if version is None else version
        for name, _ in self._manifests(replica, version):
            if (patch := self._driver.view.transition_to(replica.stream, name)) is not None:
                with contextlib.suppress(ChunkMissingError, ChunkCorruptError):
                    return await self._threads.do(replica.steps.sums, patch)
        require_published(replica.stream, version, self._driver.view.published(replica.stream))
        raise UnknownVersionError(f"the metadata of version {version} of {replica.stream} is not stored here")

    def _newest(self, replica: Replica, *, staged: bool = True) -> int | None:
        """Return the newest version that is committed, with or without files, or else `staged`."""
        changes = replica.deltas.staged if staged else None
        newest = replica.newest()
        if staged and isinstance(newest, Slot) and replica.current() is None and needs_slot(newest.layout):
            newest = None  # it is being overwritten, and the logs alone do not give its absolute delta
        found = [newest, changes.logs[-1].target if changes else None]
        return max(((each.epoch, each.version) for each in found if each), default=(0, None))[1]

    async def _get(
        self,
        replica: Replica,
        start: int,
        end: int | None,
        after_doubts: Collection[str],
        *,
        relative: bool,
        mapped: bool = True,
    ) -> _Made:
        if relative:
            return await self._relative(replica, start, end, after_doubts, mapped=mapped)
        try:
            async with replica.gate.in_slot(end, "a reader asked for an absolute delta") as rebuilt:
                if end is None and replica.slots.prefers_one:
                    with contextlib.suppress(UnknownVersionError):
                        return await self._file(replica, start, rebuilt, after_doubts)
                    await replica.gate.overwrite_ended()  # no version is current during a publish
                return await self._file(replica, start, rebuilt, after_doubts)
        except SlotGoneError as error:
            if not replica.on_demand:
                raise
            raise UnavailableError(str(error), remedy="try again") from None

    # -- relative deltas ------------------------------------------------------------------------------------

    async def _stage_steps(
        self, replica: Replica, start: int, after_doubts: Collection[str], prepared: set[bytes]
    ) -> None:
        """Have the step after the newest version, `start`, decoded, and make its delta once all of it has arrived.

        `prepared` has the publish IDs of the steps for which this reader has tried that. It learns of a failure later.
        """
        if (newest := replica.newest()) is None:
            return
        self._share_memory(replica)
        replica.ahead.follow(newest.manifest)
        replica.ahead.on_step = partial(self._make_room, replica.stream, newest.manifest)
        patch = replica.ahead.step_after(newest.manifest)
        if patch is None or patch.attempt in prepared or (of := patch.transition or patch.opening) is None:
            return
        self._make_room(replica.stream, newest.manifest, patch)
        if patch.complete():
            prepared.add(patch.attempt)
            with contextlib.suppress(StorageError, LocalError, OSError):
                await self._relative(
                    replica, start, of.version, after_doubts, mapped=replica.stream not in self._copied
                )

    def _share_memory(self, replica: Replica) -> None:
        """Give a stream its part of the memory for relative deltas, until its readers have gone."""
        _check_running(replica)  # nothing would take the part back
        replica.ahead.on_idle = partial(self._readers_gone, replica.stream)
        replica.ahead.note_reader()
        self._decoders[replica.stream] = replica.steps
        self._divide_memory()

    def _readers_gone(self, stream: str) -> None:
        if not self._turns[stream, True].locked():
            self._drop((stream, True))
            self._decoders.pop(stream, None)
            self._divide_memory()

    def _divide_memory(self) -> None:
        for steps in self._decoders.values():
            steps.streams = len(self._decoders)

    def _make_room(self, stream: str, applied: bytes, patch: PatchState) -> None:
        """Drop the delta that a reader has applied, so that the next step can have its memory."""
        if patch.source == applied and self._awaited.get(stream) != patch.attempt:
            self._awaited[stream] = patch.attempt  # once, since a slower reader may have it made again
            if (kept := self._kept.get((stream, True))) and kept.manifests[1] == applied:
                self._drop_if_idle((stream, True))

    async def _relative(
        self, replica: Replica, start: int, end: int | None, after_doubts: Collection[str], *, mapped: bool = True
    ) -> _Made:
        key, steps = (replica.stream, True), replica.steps
        self._share_memory(replica)
        async with self._turns[key]:
            findings = _findings(replica)
            begin, last = self._chain(replica, start, self._newest(replica, staged=False) if end is None else end)
            rest = [each for each in replica.pending.steps if each.order > last.order]
            size_bytes = self._manifests(replica, last.version)[0][1].size
            replica.rebuilds.catch_up.asked(begin.order, last.order, rest, size_bytes, replica.rebuilds.being_read())
            _check_doubts(replica, begin.order, begin.target != last.manifest, after_doubts)
            for patch in last.route:
                doubt = replica.slots.doubts.about_patch(patch.order)
                if doubt is not None and patch.order > replica.slots.mark.highest():
                    raise LoadInFullError(f"the patch to version {patch.version} may be wrong: {doubt.reason}")
            try:
                layout = await self._threads.do(steps.layout_of, begin)
                manifests, kept = (begin.target, last.manifest), self._kept.get(key)
                words = _words(replica, start, begin.target, last) | {"format": RELATIVE_FORMAT}
                if kept is None or (kept.manifests, kept.findings) != (manifests, findings):
                    kept = None  # frees its memory
                    self._drop(key)
                    replica.slots.exposure.handing_out(last.order)
                    make = partial(steps.make, begin, last.route, words)
                    if last.order < begin.order:
                        make = partial(make, end=self._driver.view.transition_to(replica.stream, last.manifest))
                    made = await self._in_thread(replica, make)
                    kept = self._keep(replica, key, _Kept(manifests, findings, relative=made))
                    replica.rebuilds.refusal = ""
                replica.ahead.follow(last.manifest)
                if kept.relative and kept.descriptor(mapped=mapped) < 0:
                    kept.file = await self._in_thread(replica, partial(steps.write, kept.relative, words))
                    self._keep(replica, key, kept)
                return _Made(begin.target, layout, last, False, kept)
            except NoSpaceError as error:
                problem = f"the relative delta to version {last.version} fits neither the home nor the slots ({error})"
                replica.rebuilds.refusal = problem
                replica.failures.report(problem)
                raise LoadInFullError(problem) from None
            except (ChunkMissingError, ChunkCorruptError, ProtocolError) as error:
                raise LoadInFullError(f"the patches to version {last.version} cannot be read ({error})") from None
            finally:
                replica.ahead.note_reader()  # a delta that is refused or cancelled has taken memory too

    def _chain(self, replica: Replica, start: int, end: int | None) -> tuple[Transition, _End]:
        """Return a patch that leads to `start`, and the stored patches from there to `end`. Steps are preferred.

        If the head has skipped `start`, as it does when it believes a step lost, the first patches are to be undone.
        On the way back to a held version, all are.
        """
        view, stream = self._driver.view, replica.stream
        ends = self._manifests(replica, end)
        is_held = any(end is not None and each.order[1] <= end for each in replica.rebuilds.catch_up.held)
        if end is not None and start > end and not (is_held or self._is_after(replica, end, start)):
            raise UnknownVersionError(
                f"a relative delta cannot lead back from version {start} to version {end}",
                remedy="ask for a later version, or load this one in full",
            )
        if not ends or end is None:
            require_published(stream, end, view.published(stream))
            raise UnknownVersionError(f"{stream} has no version {end} here", remedy="wait for it")
        patches = [each for each in view.complete(stream) if each.source and view.is_usable(stream, [each])]
        begins = [found for name, _ in self._manifests(replica, start) if (found := view.transition_to(stream, name))]
        name, manifest = ends[0]
        steps = [each for each in patches if each.kind is Route.STEP]
        for begin in begins:
            for legs in steps, patches:
                if (route := plan_route({begin.target}, name, legs, lambda _: 0)) is not None:
                    return begin, _End(name, manifest.epoch, manifest.version, manifest.label, None, route)
        paths = PathsTo(name, steps, lambda _: 1)
        for begin in begins:
            is_allowed = begin.order < (manifest.epoch, end) or (is_held and view.transition_to(stream, name))
            if is_allowed and (route := tuple(m.patch for m in paths.path(begin.target))):
                return begin, _End(name, manifest.epoch, manifest.version, manifest.label, None, route)
        if (newest := replica.newest()) is None or newest.order < (manifest.epoch, end):
            raise UnknownVersionError(f"version {end} of {stream} has not arrived", remedy="wait until it is committed")
        raise LoadInFullError(f"the patches from version {start} to version {end} are not stored here")

    # -- absolute deltas ------------------------------------------------------------------------------------

    async def _prepare(self, replica: Replica) -> None:
        """Make the delta of the staged step. A reader that asks for it learns why it cannot be made."""
        staged, version = replica.deltas.staged, self._newest(replica)
        if staged is not None and version is not None:
            with contextlib.suppress(StorageError, LocalError, OSError):
                known = [doubt.id for doubt in replica.slots.doubts.all]  # each reader is asked for its own
                await self._file(replica, staged.source.version, version, known, may_hash=False)

    async def _file(
        self, replica: Replica, start: int, end: int | None, after_doubts: Collection[str], *, may_hash: bool = True
    ) -> _Made:
        key = replica.stream, False
        for left in reversed(range(_HASHINGS if may_hash else 1)):
            async with self._turns[key]:
                replica.schedule.in_use()
                await self._threads.do(replica.slots.auditor.audit)
                findings = _findings(replica)
                begin = self._start(replica, start, end)
                finish = self._end(replica, begin, end)
                manifests, kept = (begin.manifest, finish.manifest), self._kept.get(key)
                _check_doubts(replica, begin.order, begin.manifest != finish.manifest, after_doubts)
                made = partial(_Made, begin.manifest, begin.layout, finish, begin.proven and finish.proven)
                if kept is not None and (kept.manifests, kept.findings) == (manifests, findings):
                    return made(kept)
                changes = replica.deltas.logged(begin.version, finish.manifest)
                changes = changes if changes and changes.source.manifest == begin.manifest else None
                read = _slots_read(begin, finish, changes)
                if not replica.slots.leases.hash_on_read or all(slot.proven for slot in read):
                    self._drop(key)
                    kept = _Kept(manifests, findings, await self._make(replica, begin, finish, changes))
                    return made(self._keep(replica, key, kept))
            try:  # outside the turn, which a staged step takes while it holds the build lock
                await replica.gate.proven(read if left else ())
            except SlotGoneError as error:
                raise UnavailableError(str(error), remedy="try again") from None
        raise UnavailableError(f"{replica.stream} moved on while it was hashed for a delta", remedy="try again")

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
        """The delta between two versions, the current one for an `end` of None, as long as the context lasts.

        Raises UnknownVersionError when the first is not held here or the second not to be had; LoadInFullError.
        With `mapped`, a relative delta may be a `mapped_delta`, whose descriptor is handed over and never copied from.
        """
        made = await self._get(replica, start, end, after_doubts, relative=relative, mapped=mapped)
        if relative:
            (self._copied.discard if mapped else self._copied.add)(replica.stream)
        finish, descriptor = made.end, os.dup(made.kept.descriptor(mapped=mapped))
        voided = replica.readers.watch(finish.manifest)
        try:
            size = os.fstat(descriptor).st_size
            yield OpenDelta(
                descriptor=descriptor,
                size_bytes=size,
                start=start,
                start_manifest=made.start_manifest.hex(),
                epoch=finish.epoch,
                version=finish.version,
                manifest=finish.manifest.hex(),
                proven=made.proven,
                voided=voided,
            )
        finally:
            replica.readers.unwatch(finish.manifest, voided)
            os.close(descriptor)

    def close(self) -> None:
        """Forget all."""
        for stream in {stream for stream, _ in self._kept}:
            self.forget(stream)

    def forget(self, stream: str) -> None:
        """Drop a stream's cached deltas."""
        self._awaited.pop(stream, None)
        self._copied.discard(stream)
        self._drop((stream, False))
        self._drop((stream, True))

    def remove(self, stream: str) -> None:
        """Forget a stream whose replica has stopped."""
        self.forget(stream)
        self._decoders.pop(stream, None)
        self._divide_memory()

    def _drop_if_idle(self, key: tuple[str, bool]) -> None:
        if not self._turns[key].locked():
            self._drop(key)

    def _drop(self, key: tuple[str, bool]) -> None:
        kept = self._kept.pop(key, None)
        if kept is not None and kept.file is not None:
            kept.file.close()

    def _keep(self, replica: Replica, key: tuple[str, bool], kept: _Kept) -> _Kept:
        self._kept[key] = kept
        try:
            replica.rebuilds.delta_limit.check(kept.size_bytes)
        except StorageError:
            self._drop(key)
            raise
        if kept.findings != _findings(replica):
            raise UnavailableError(f"wrong bytes were found in {replica.stream}", remedy="try again")
        return kept

    def _start(self, replica: Replica, version: int, end: int | None) -> Slot:
        """Return the first version as its slot holds it, or held it before the logged steps up to `end`."""
        current = replica.current()
        targets = [name for name, _ in self._manifests(replica, end)] if end is not None else []
        targets += [current.manifest] if current and end in (None, current.version) else []
        changes = next(filter(None, (replica.deltas.logged(version, target) for target in targets)), None)
        found = _slot(replica, version) or (changes.source if changes else None)
        if found is None:
            raise UnknownVersionError(
                f"version {version} of {replica.stream} is not held here",
                remedy="keep a lease on the engine's version, or load the new one in full",
            )
        return found

    def _end(self, replica: Replica, begin: Slot, version: int | None) -> _End:
        slot = replica.current() if version is None else _slot(replica, version)
        if slot is None and version is None:
            raise UnknownVersionError(f"{replica.stream} has no version that is served now", remedy="name one, or wait")
        if slot is not None:
            return _End(slot.manifest, slot.epoch, slot.version, slot.label, slot)
        for name, manifest in self._manifests(replica, version):
            if replica.deltas.logged(begin.version, name) and not needs_slot(begin.layout):
                return _End(name, manifest.epoch, manifest.version, manifest.label, None)
            steps = [leg for leg in self._driver.view.complete(replica.stream) if leg.source and not replica.on_demand]
            steps = [leg for leg in steps if not replica.slots.doubts.covering(leg.order)]
            route = plan_route({begin.manifest}, name, steps, lambda _: 0)
            if route is not None:
                return _End(name, manifest.epoch, manifest.version, manifest.label, None, route)
        require_published(replica.stream, version, self._driver.view.published(replica.stream))
        raise UnknownVersionError(
            f"version {version} of {replica.stream} is neither held here nor reached from version {begin.version}",
            remedy="wait until it is committed",
        )

    def _manifests(self, replica: Replica, version: int | None) -> list[tuple[bytes, Manifest]]:
        """Return the known manifests of a version number, the newest epoch first."""
        known = self._driver.view.records.manifests.items()
        found = [(name, each) for name, each in known if each.version == version and each.stream == replica.stream]
        return sorted(found, key=_epoch, reverse=True)

    async def _make(self, replica: Replica, begin: Slot, end: _End, changes: Changes | None) -> IO[bytes]:
        replica.slots.exposure.handing_out(end.order)
        if end.slot is None:
            logged = [log.target for log in changes.logs if log.target] if changes else []
            replica.deltas.trust_until_built(end.route or logged)
        signed = {
            each.manifest: self._driver.view.transition_to(replica.stream, each.manifest) for each in (begin, end)
        }
        try:
            return await self._in_thread(replica, partial(_write, replica, begin, end, changes, signed))
        except (ChunkMissingError, ChunkCorruptError) as error:
            raise UnavailableError(
                f"chunks needed for version {end.version} are gone ({error})", remedy="try again"
            ) from None
        except ProtocolError as error:
            raise LoadInFullError(f"a patch to version {end.version} does not fit ({error})") from None
        finally:
            replica.schedule.slot_freed()

    async def _in_thread(self, replica: Replica, write: Callable[[Callable[[], None], Path], T]) -> T:
        """Call `write(check, folder)` in a thread, for the home, or for the slots' folder if the home is full."""
        stop = threading.Event()

        def work() -> T:
            try:
                return write(partial(_check, stop), replica.store.root.parent)
            except NoSpaceError:
                return write(partial(_check, stop), replica.slots.directory)

        making = self._threads.do(work)
        try:
            return await asyncio.shield(making)
        except asyncio.CancelledError:
            stop.set()
            with contextlib.suppress(Exception):  # the cancellation is what counts now
                if isinstance(made := await making, io.IOBase):
                    made.close()
            raise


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


def _is_logged(begin: Slot, end: _End, changes: Changes | None) -> bool:
    return changes is not None and (end.slot is not None or not needs_slot(begin.layout))


def _slots_read(begin: Slot, end: _End, changes: Changes | None) -> list[Slot]:
    """Return the slots whose bytes a delta is made from."""
    ends = [end.slot] if end.slot else []
    return (ends if needs_slot(begin.layout) else []) if _is_logged(begin, end, changes) else [begin, *ends]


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
        if changes is not None and _is_logged(begin, end, changes):
            first = last = rewritten = None
            for slot in _slots_read(begin, end, changes):
                last = hold(slot, () if len(changes.logs) == 1 and is_just_hashed(replica, slot) else None)
            is_leased = _slot(replica, begin.version) == begin and replica.slots.leases.is_leased(begin)
            if is_leased and signed[begin.manifest] and (rewritten := rewritten_tensors(changes)) != set():
                with contextlib.suppress(SlotGoneError):
                    first = hold(begin, rewritten)
            return LoggedDelta(changes, first, last, threads, rewritten).write(folder, words, check)
        old = hold(begin)
        if end.slot is not None:
            new = hold(end.slot)
            tensors = common_tensors(old.layout, new.layout)
            return write_delta(tensors, _until(compare(tensors, old, new), check), folder, words, threads)
        legs = [Leg(read_layout(replica.store, leg), chunk_readers(replica.store, leg)) for leg in end.route]
        tensors = common_tensors(old.layout, legs[-1].layout if legs else old.layout)
        versions = {"start": begin.version, "end": end.version}
        _log.info("computing a delta from patches", stream=replica.stream, **versions, legs=len(legs))
        return write_delta(tensors, _until(compose_legs(tensors, old, legs, threads), check), folder, words, threads)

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
    """The slot that is served as a version: of the highest epoch that has it."""
    found = [slot for slot in replica.slots.slots() if slot.version == version and not slot.twin]
    good = [slot for slot in found if not slot.withdrawn and not slot.suspect]
    return good[-1] if good else None


def _epoch(item: tuple[bytes, Manifest]) -> int:
    return item[1].epoch
