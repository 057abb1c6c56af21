"""Produce engine deltas from change logs, from two slots, or from one slot and the patches that follow it.

Each stream's latest delta is kept as an unlinked file, because all workers of an engine request the same one. It is
dropped when another is requested or wrong bytes are found. A version in doubt (see `storage.slots.doubts`) starts no
delta for a reader that loaded it before the finding, and ends one only once it is committed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Final

import structlog

from ...protocol.chain.shortest_path import plan_route
from ...protocol.errors import ProtocolError
from ...protocol.wire.manifest import Manifest, Transition
from ...storage.checkpoint.mapped_files import MappedFiles
from ...storage.errors import ChunkCorruptError, ChunkMissingError, NoSpaceError, SlotGoneError, StorageError
from ...storage.patch.delta_chain import Leg, compose_legs
from ...storage.patch.logged_delta import LoggedDelta, needs_slot
from ...storage.patch.tensor_delta import Work, common_tensors, compare, write_delta
from ...storage.slots.change_log import Changes
from ...storage.slots.manager import Slot
from ..api.backend import OpenDelta
from ..client.errors import LoadInFullError, LocalError, UnavailableError, UnknownVersionError
from ..client.schemas import NextDelta
from ..net.driver import SwarmDriver
from ..replica.building.patch_reader import chunk_readers, read_layout
from ..replica.replica import Replica
from ..runtime.threads import Reserved

_log: Final = structlog.get_logger(__name__)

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
    def proven(self) -> bool:
        """Whether the digest table has confirmed its bytes here."""
        return self.slot is not None and self.slot.proven


@dataclass(frozen=True)
class _Kept:
    """A delta that was made. Whoever is reading it has a descriptor of their own."""

    manifests: tuple[bytes, bytes]
    findings: object
    """What `_findings` returned before it was made."""
    file: IO[bytes]


class DeltaCache:
    """The deltas of one node. Used on the event loop."""

    def __init__(self, driver: SwarmDriver) -> None:
        self._driver = driver
        self._threads = Reserved("deltas")
        self._kept: dict[str, _Kept] = {}
        self._turns: dict[str, asyncio.Lock] = {}

    async def wait(
        self, replica: Replica, start: int, end: int | None, timeout_s: float, after_doubts: Collection[str] = ()
    ) -> NextDelta | None:
        """Make the delta from `start` to `end`, or to the newest later version, as soon as that is possible.

        That is before the commit if the step can be staged. Returns None after `timeout_s`. Raises as `open` does.
        """
        deadline_s = time.monotonic() + timeout_s
        replica.deltas.expect(timeout_s, partial(self._prepare, replica))
        while True:
            changed, newest = replica.versions.changes(), self._newest(replica)
            if newest is not None and newest >= (start + 1 if end is None else end):
                break
            try:
                async with asyncio.timeout(max(deadline_s - time.monotonic(), 0)):
                    await changed.wait()
            except TimeoutError:
                return None
        begin, finish, descriptor = await self._file(replica, start, newest if end is None else end, after_doubts)
        size_bytes = os.fstat(descriptor).st_size
        os.close(descriptor)
        return NextDelta(
            stream=replica.stream,
            start=start,
            start_manifest=begin.manifest.hex(),
            epoch=finish.epoch,
            version=finish.version,
            manifest=finish.manifest.hex(),
            label=finish.label,
            size_bytes=size_bytes,
            full_bytes=begin.layout.size,
            changed_files=await replica.metadata.changed_side_files(begin.layout, begin.manifest, finish.manifest),
        )

    def _newest(self, replica: Replica) -> int | None:
        """Return the newest version that is staged or served."""
        found = [replica.current(), replica.deltas.staged.logs[-1].target if replica.deltas.staged else None]
        return max(((each.epoch, each.version) for each in found if each), default=(0, None))[1]

    async def _prepare(self, replica: Replica) -> None:
        """Make the delta of the staged step. A reader that asks for it learns why it cannot be made."""
        staged, version = replica.deltas.staged, self._newest(replica)
        if staged is not None and version is not None:
            with contextlib.suppress(StorageError, LocalError, OSError):
                known = [doubt.id for doubt in replica.slots.doubts.all]  # each reader is asked for its own
                os.close((await self._file(replica, staged.source.version, version, known, may_hash=False))[2])

    async def _file(
        self, replica: Replica, start: int, end: int | None, after_doubts: Collection[str], *, may_hash: bool = True
    ) -> tuple[Slot, _End, int]:
        """Return the two versions and a descriptor of their delta, which the caller closes."""
        for left in reversed(range(_HASHINGS if may_hash else 1)):
            async with self._turns.setdefault(replica.stream, asyncio.Lock()):
                replica.schedule.in_use()
                await self._threads.do(replica.slots.auditor.audit)
                findings = _findings(replica)
                begin = self._start(replica, start, end)
                finish = self._end(replica, begin, end)
                manifests, kept = (begin.manifest, finish.manifest), self._kept.get(replica.stream)
                doubt = replica.slots.doubts.covering(begin.order, after_doubts)
                if doubt is not None and begin.manifest != finish.manifest:
                    raise LoadInFullError(f"weights of version {start} from this host may be wrong: {doubt.reason}")
                if kept is not None and (kept.manifests, kept.findings) == (manifests, findings):
                    return begin, finish, os.dup(kept.file.fileno())
                changes = replica.deltas.logged(begin.version, finish.manifest)
                changes = changes if changes and changes.source.manifest == begin.manifest else None
                read = _slots_read(begin, finish, changes)
                if not replica.slots.leases.hash_on_read or all(slot.proven for slot in read):
                    self.forget(replica.stream)
                    kept = _Kept(manifests, findings, await self._make(replica, begin, finish, changes))
                    self._kept[replica.stream] = kept
                    if findings != _findings(replica):
                        raise UnavailableError(f"wrong bytes were found in {replica.stream}", remedy="try again")
                    return begin, finish, os.dup(kept.file.fileno())
            try:  # outside the turn, which a staged step takes while it holds the build lock
                await replica.gate.proven(read if left else ())
            except SlotGoneError as error:
                raise UnavailableError(str(error), remedy="try again") from None
        raise UnavailableError(f"{replica.stream} moved on while it was hashed for a delta", remedy="try again")

    @asynccontextmanager
    async def open(
        self, replica: Replica, start: int, end: int | None, after_doubts: Collection[str] = ()
    ) -> AsyncIterator[OpenDelta]:
        """The delta between two versions, the current one for an `end` of None, as long as the context lasts.

        Raises UnknownVersionError when the first is not held here or the second not to be had; LoadInFullError.
        """
        begin, finish, descriptor = await self._file(replica, start, end, after_doubts)
        voided = replica.readers.watch(finish.manifest)
        try:
            size = os.fstat(descriptor).st_size
            yield OpenDelta(
                descriptor=descriptor,
                size_bytes=size,
                start=start,
                start_manifest=begin.manifest.hex(),
                epoch=finish.epoch,
                version=finish.version,
                manifest=finish.manifest.hex(),
                proven=begin.proven and finish.proven,
                voided=voided,
            )
        finally:
            replica.readers.unwatch(finish.manifest, voided)
            os.close(descriptor)

    def close(self) -> None:
        """Forget all."""
        for stream in list(self._kept):
            self.forget(stream)

    def forget(self, stream: str) -> None:
        """Drop a stream's cached delta."""
        kept = self._kept.pop(stream, None)
        if kept is not None:
            kept.file.close()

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
            steps = [leg for leg in self._driver.view.complete(replica.stream) if leg.source]
            steps = [leg for leg in steps if not replica.slots.doubts.covering((leg.epoch, leg.version))]
            route = plan_route({begin.manifest}, name, steps, lambda _: 0)
            if route is not None:
                return _End(name, manifest.epoch, manifest.version, manifest.label, None, route)
        raise UnknownVersionError(
            f"version {version} of {replica.stream} is neither held here nor reached from version {begin.version}",
            remedy="wait until it is committed",
        )

    def _manifests(self, replica: Replica, version: int | None) -> list[tuple[bytes, Manifest]]:
        """Return the known manifests of a version number, the newest epoch first."""
        known = self._driver.swarm.gossip.manifests.items()
        found = [(name, each) for name, each in known if each.version == version and each.stream == replica.stream]
        return sorted(found, key=_epoch, reverse=True)

    async def _make(self, replica: Replica, begin: Slot, end: _End, changes: Changes | None) -> IO[bytes]:
        stop = threading.Event()
        replica.slots.exposure.handing_out((end.epoch, end.version))
        if end.slot is None:
            logged = [log.target for log in changes.logs if log.target] if changes else []
            replica.deltas.trust_until_built(end.route or logged)
        making = self._threads.do(_write, replica, begin, end, changes, stop)
        try:
            return await asyncio.shield(making)
        except (ChunkMissingError, ChunkCorruptError) as error:
            raise UnavailableError(
                f"chunks needed for version {end.version} are gone ({error})", remedy="try again"
            ) from None
        except ProtocolError as error:
            raise LoadInFullError(f"a patch to version {end.version} does not fit ({error})") from None
        except asyncio.CancelledError:
            stop.set()
            with contextlib.suppress(Exception):  # the cancellation is what counts now
                (await making).close()
            raise
        finally:
            replica.schedule.slot_freed()


def _findings(replica: Replica) -> object:
    """Return a value that changes whenever wrong bytes are found in a stream."""
    return replica.slots.doubts.all, replica.readers.withdrawals


def _is_logged(begin: Slot, end: _End, changes: Changes | None) -> bool:
    return changes is not None and (end.slot is not None or not needs_slot(begin.layout))


def _slots_read(begin: Slot, end: _End, changes: Changes | None) -> list[Slot]:
    """Return the slots whose bytes a delta is made from."""
    ends = [end.slot] if end.slot else []
    return (ends if needs_slot(begin.layout) else []) if _is_logged(begin, end, changes) else [begin, *ends]


def _write(replica: Replica, begin: Slot, end: _End, changes: Changes | None, stop: threading.Event) -> IO[bytes]:
    """Write the delta in the home, or beside the slots if the home is full. Blocking."""
    try:
        return _write_in(replica.store.root.parent, replica, begin, end, changes, stop)
    except NoSpaceError:
        return _write_in(replica.slots.directory, replica, begin, end, changes, stop)


def _write_in(
    folder: Path, replica: Replica, begin: Slot, end: _End, changes: Changes | None, stop: threading.Event
) -> IO[bytes]:
    words = {
        "format": "patchswarm delta 1",
        "stream": replica.stream,
        "from": str(begin.version),
        "from_manifest": begin.manifest.hex(),
        "to": str(end.version),
        "to_manifest": end.manifest.hex(),
        "label": end.label,
    }
    threads, hold = replica.threads, partial(replica.slots.hold, expose=True)
    with contextlib.ExitStack() as stack:
        if changes is not None and _is_logged(begin, end, changes):
            last = next((stack.enter_context(hold(each)) for each in _slots_read(begin, end, changes)), None)
            first = None
            if _slot(replica, begin.version) == begin and replica.slots.leases.is_leased(begin):
                with contextlib.suppress(SlotGoneError):
                    first = stack.enter_context(hold(begin))
            made = LoggedDelta(changes, first, last, threads).write(folder, words, partial(_check, stop))
            return _unless_cut_short(made, *filter(None, (first, last)))
        old = stack.enter_context(hold(begin))
        if end.slot is not None:
            new = stack.enter_context(hold(end.slot))
            tensors = common_tensors(old.layout, new.layout)
            made = write_delta(tensors, _until(compare(tensors, old, new), stop), folder, words, threads)
            return _unless_cut_short(made, old, new)
        legs = [Leg(read_layout(replica.store, leg), chunk_readers(replica.store, leg)) for leg in end.route]
        tensors = common_tensors(old.layout, legs[-1].layout if legs else old.layout)
        _log.info(
            "computing a delta from patches",
            stream=replica.stream,
            start=begin.version,
            end=end.version,
            legs=len(legs),
        )
        made = write_delta(tensors, _until(compose_legs(tensors, old, legs), stop), folder, words, threads)
        return _unless_cut_short(made, old)


def _unless_cut_short(made: IO[bytes], *read: MappedFiles) -> IO[bytes]:
    """A delta, unless a file that it was made of was cut short meanwhile: zeros were read in its place then."""
    try:
        for files in read:
            files.check()
    except BaseException:
        made.close()
        raise
    return made


def _until(works: Iterable[Work], stop: threading.Event) -> Iterator[Work]:
    for work in works:
        _check(stop)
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
