"""Keep the versions at which this host's engines are held, while the stream goes on.

Invariant: a held version can be made from what is on this host. It is in the slot or pending, or a short chain of
incremental patches leads to it, back from the slot or on from a copy. Before a build would end that, the version gets a
copy. A hold is refused without room for that copy. If the room is gone when it is needed, the build waits. A publish
must not wait and a reboot cannot, so no hold depends on a head's slot or on a slot in RAM. Any other slot is synced
while there is a hold, and so are the patches.

Locking: everything runs on the event loop. One lock covers the records and the copies, and follows the build lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from ....protocol.chain.bootstrap_chain import is_sharded
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.chain.two_way_paths import Move
from ....protocol.errors import ProtocolError
from ....protocol.gossip.window import Order
from ....protocol.wire.manifest import Route, Transition
from ....storage.catalog.database import Catalog
from ....storage.errors import NoSpaceError, StorageError
from ....storage.patch.replay import is_reversible
from ....storage.pins import VersionId
from ....storage.space import DISK_SHARE
from ...config.units import format_size
from ...ipc.errors import InvalidRequestError, LocalError, UnknownVersionError
from ...ipc.schemas import TRIAL_SUFFIX, HoldInfo, HoldRequest, LeaseInfo, VersionInfo
from ...runtime.threads import finish, within
from ..history.held_copies import HeldCopies, HeldStore, fields_of
from ..history.service import History
from ..net.driver import SwarmDriver
from ..replica.building.patch_reader import chunk_names, chunk_readers
from ..replica.catch_up import MAX_PENDING_STEPS, HeldVersion
from ..replica.policy import MIN_PENDING_BYTES
from ..replica.replica import Replica
from ..replica.upkeep.maintenance import going_on

_log: Final = structlog.get_logger(__name__)

MAX_HOLDS: Final = 32
MAX_STEPS: Final = MAX_PENDING_STEPS // 2
"""The longest chain that stands in for a copy. With the pending steps, it stays within the gossip window."""
_UNKNOWN: Final = b"?"
"""A placeholder manifest for a version from which no patches lead back."""
_LOOK_S: Final = 5.0
_RETRY_S: Final = 30.0
_TRIAL_S: Final = 6 * 3600.0
_FAILURES: Final = (LocalError, StorageError, ProtocolError, OSError)


class _Record(msgspec.Struct, frozen=True):
    version: int | None
    initial: int | None
    deleted: int
    """The stream's last deleted epoch when the hold was set. Another deletion ends the hold."""
    target: VersionId | None = None
    """The version with that number, once it has arrived."""
    copy: VersionId | None = None
    """The copy from which it is made, or None for the slot."""
    engine_settings: str = ""
    """The target's declared engine settings, kept because a hold outlasts the version's manifest."""
    format: str = ""


def _stored(catalog: Catalog, stream: str) -> dict[str, _Record]:
    return msgspec.json.decode(catalog.get(f"holds/{stream}") or b"{}", type=dict[str, _Record])


def is_held(catalog: Catalog, stream: str) -> bool:
    """Return whether a stream has a stored hold."""
    return any(each.version is not None for each in _stored(catalog, stream).values())


class StreamHolds:
    """One stream's holds, by the name of their holder. `run` is its task."""

    def __init__(
        self, replica: Replica, driver: SwarmDriver, catalog: Catalog, history: History, store: HeldStore
    ) -> None:
        self._replica, self._driver, self._catalog, self._history = replica, driver, catalog, history
        self._stream, self._key = replica.stream, f"holds/{replica.stream}"
        self._store, self.copies = store, HeldCopies(replica, history, store)
        self._records = _stored(catalog, replica.stream)
        self._failures: dict[str, tuple[Exception, float]] = {}  # with the time of the next try
        self._reversible: dict[bytes, bool] = {}  # by publish ID
        self._synced: dict[bytes, Transition] = {}  # likewise
        self._began_syncing = False
        self._building, self._put_s = b"", time.monotonic()
        self._lock, self._used = asyncio.Lock(), asyncio.Event()
        replica.before_build = self._before_build
        self._tell_retention()

    def describe(self) -> list[HoldInfo]:
        """Return the holds for the stream's status."""
        return [
            HoldInfo(
                name=name,
                version=each.version,
                initial=each.initial,
                target=self._info(each.target) if each.target else None,
                problem=str(self._failures[name][0]) if name in self._failures else "",
            )
            for name, each in self._records.items()
        ]

    def _info(self, target: VersionId) -> VersionInfo | None:
        if target.order > self._replica.slots.mark.committed():
            return None  # the build that brings it is still running
        path, (declared, name) = self.copies.path(target), self._declared(target)
        return VersionInfo(
            **fields_of(target), proven=bool(path), path=path, on_demand=not path, engine_settings=declared, format=name
        )

    def _declared(self, target: VersionId) -> tuple[str, str]:
        """Return a version's engine settings and the name of its format."""
        stored = ((each.engine_settings, each.format) for each in self._records.values() if each.target == target)
        view, version = self._driver.view, (self._stream, target.manifest)
        return next(stored, (view.engine_settings(*version), view.format_name(*version)))

    def target(self, version: int | None) -> VersionId | None:
        """Return the held version with this number."""
        return next((each.target for each in self._records.values() if each.target and each.version == version), None)

    def spans(self) -> list[tuple[Order, Order]]:
        """Return the first and last version of each chain that stands in for a copy. Their records must stay."""
        base = self._replica.pending.base()
        slot = base.order if base else self._replica.slots.mark.committed()
        chained = (each for each in self._replica.rebuilds.catch_up.held if each.copy != each.order)
        ends = ((each.copy or slot, each.order) for each in chained)
        return [(min(pair), max(pair)) for pair in ends]

    async def put(self, name: str, request: HoldRequest) -> None:
        """Set, move or release a hold. Raises UnknownVersionError or StorageError, and then changes nothing."""
        async with self._lock:
            records = {holder: each for holder, each in self._records.items() if holder != name}
            self._used.set()
            with contextlib.ExitStack() as kept:
                if request.version is not None or request.initial is not None:
                    if len(records) >= MAX_HOLDS:
                        raise InvalidRequestError(
                            f"{self._stream} has {MAX_HOLDS} holds here, which is the limit", remedy="release one"
                        )
                    record = _Record(request.version, request.initial, self._deleted, self.target(request.version))
                    records[name] = await self._secured(record, kept)
                    if request.version not in {None, *(each.version for each in self._records.values())}:
                        await self._require_room(name, records)
                self._failures.pop(name, None)
                self._put_s = time.monotonic()
                await self._save(records)
        await self._sync_slots()

    async def _sync_slots(self) -> None:
        """Have a host that otherwise relies on its peers after a power cut sync its slots while it has a hold."""
        replica, slots = self._replica, self._replica.slots
        if replica.on_demand or replica.is_on_head or self._store.outlasts_slots:
            return
        if all(each.version is None for each in self._records.values()):
            if self._began_syncing:
                slots.is_only_copy, self._began_syncing = is_sharded(self._driver.view.records, self._stream), False
        elif not slots.is_only_copy:
            async with replica.building_lock:
                self._began_syncing = True
                with going_on("the slot of a held version was not synced"):  # the next commit syncs it
                    await finish(asyncio.to_thread(slots.secure))
                    if base := replica.pending.base():
                        await replica.sync_metadata(base.manifest)

    async def _require_room(self, name: str, records: dict[str, _Record]) -> None:
        """Raise NoSpaceError unless a new hold's copy fits. An engine that crashes would need it at once."""
        record, latest = records[name], self._driver.view.records.head(self._stream)
        if record.target and self.copies.path(record.target):
            return
        size_bytes = record.target.size_bytes if record.target else latest.size if latest else 0
        staying = [record, *(each for holder, each in records.items() if holder != name.removesuffix(TRIAL_SUFFIX))]
        unused = set(self.copies.stored) - {one for each in staying for one in (each.target, each.copy)}
        await self._require_free(size_bytes, sum(each.size_bytes for each in unused))

    async def _require_free(self, size_bytes: int, freed_bytes: int = 0) -> None:
        """Raise NoSpaceError unless a copy fits, and leaves a head the room that its publishes need."""
        free_bytes = await asyncio.to_thread(self._store.free_bytes) + freed_bytes
        spare_bytes = int(DISK_SHARE * size_bytes) if self._replica.is_on_head else 0
        if free_bytes < size_bytes + spare_bytes:
            spare = f" beside {format_size(spare_bytes)} for this head's publishes" if spare_bytes else ""
            raise NoSpaceError(
                f"a held version needs room for a copy of {format_size(size_bytes)}{spare}, but {self._store.place} "
                f"has {format_size(free_bytes)} free: free some space, or hold another host"
            )

    async def rename(self, old: str, new: str) -> None:
        """Pass a hold on to a holder that has none."""
        async with self._lock:
            if new not in self._records:
                self._failures.pop(old, None)
                await self._save({new if name == old else name: each for name, each in self._records.items()})

    async def lease(self, target: VersionId, ttl_s: float) -> LeaseInfo:
        """Lease a verified copy of a held version, which is made if there is none."""
        async with self._lock:
            self._used.set()
            await self.copies.provide(target)
            return self.copies.lease(target, ttl_s)

    async def run(self) -> None:
        """Look after the holds whenever the stream has moved, until cancelled."""
        changed = self._replica.versions.changes()
        while True:
            if not (self._records or self.copies.stored):
                self._used.clear()
                await self._used.wait()
            await within(_LOOK_S, changed.wait())
            changed = self._replica.versions.changes()
            async with self._lock:
                # After a start, stored patches would seem to be missing.
                if not self._driver.view.uncounted(self._stream):
                    await self._tend()
            await self._sync_slots()

    async def _before_build(self, manifest: bytes | None) -> None:
        """Secure the held versions before a build. Raises StorageError if the build has to wait for a copy."""
        async with self._lock:
            self._building = manifest or b""
            if self._records and self._replica.pending.base():
                await self._tend(manifest or _UNKNOWN)
                for name, record in self._records.items():
                    if record.copy is None and (error := self._write_failure(name)) and not self._replica.is_on_head:
                        raise StorageError(
                            f"the files are not updated until held version {record.version} has a copy: {error}"
                        )

    def _write_failure(self, name: str) -> Exception | None:
        """Return why a hold's copy could not be written. Waiting would not bring back a version that is lost."""
        error, _ = self._failures.get(name, (None, 0.0))
        return error if isinstance(error, NoSpaceError | OSError) else None

    @property
    def _deleted(self) -> int:
        return self._driver.view.records.deleted.get(self._stream, 0)

    async def _tend(self, coming: bytes = b"") -> None:
        """Drop obsolete holds, keep the others' versions available, and save. A failure is reported and retried."""
        records = {name: each for name, each in self._records.items() if each.deleted >= self._deleted}
        if time.monotonic() > self._put_s + _TRIAL_S:  # its gateway was killed during the call
            records = {name: each for name, each in records.items() if not name.endswith(TRIAL_SUFFIX)}
        with contextlib.ExitStack() as kept, going_on("holds not saved"):
            for name, record in records.items():
                before, retry_s = self._failures.get(name, (None, 0.0))
                is_urgent = coming and (self._replica.on_demand or isinstance(before, NoSpaceError))
                if time.monotonic() < retry_s and not is_urgent:
                    continue
                try:
                    records[name] = await self._secured(record, kept, coming)
                    self._failures.pop(name, None)
                except _FAILURES as error:
                    self._failures[name] = error, time.monotonic() + _RETRY_S
                    if type(error) is not type(before):
                        about = {"stream": self._stream, "version": record.version}
                        _log.error("a held version cannot be kept", **about, reason=str(error))
            await self._save(records)

    async def _save(self, records: dict[str, _Record]) -> None:
        async def store() -> None:
            await asyncio.to_thread(self._catalog.put, self._key, msgspec.json.encode(records))
            self._records = records

        try:
            if records != self._records:
                await finish(store())
        finally:
            self._tell_retention()
        with going_on("the copy of a held version was not deleted"):
            await self.copies.keep_only({one for each in records.values() for one in (each.target, each.copy) if one})

    def _tell_retention(self) -> None:
        held = [
            HeldVersion(each.target.order, each.target.manifest, each.copy.order if each.copy else None)
            for each in self._records.values()
            if each.target and (each.copy or not self._is_left_behind(each.target))
        ]
        self._replica.rebuilds.catch_up.hold(held)
        self._synced = {name: step for name, step in self._synced.items() if any(each.needs(step) for each in held)}

    def _is_left_behind(self, target: VersionId) -> bool:
        """Return whether the slot is too far past a held version to keep the patches between them.

        Builds do not wait for a version that is lost, so its patches and records would pile up without end.
        """
        base, since = self._replica.pending.base(), self._driver.view.records.versions_since
        return base is not None and since(self._stream, target.order) - since(self._stream, base.order) > 3 * MAX_STEPS

    async def _secured(self, record: _Record, kept: contextlib.ExitStack, coming: bytes = b"") -> _Record:
        """Return the record, updated so that its version can still be made once the slot has the version `coming`."""
        replica, view = self._replica, self._driver.view
        base, newest = replica.pending.base(), replica.slots.mark.committed()
        coming = coming or (self._building if replica.schedule.rebuilding is not None else b"")
        if record.version is None or base is None:
            return record
        slot, order = coming or base.manifest, base.order
        if manifest := view.manifest(coming):
            order = manifest.epoch, manifest.version
        trusts_slot = not (replica.is_on_head or self._store.outlasts_slots)
        target = await self._find(record, max(newest, order))
        if target is None or (not trusts_slot and newest < target.order == order):  # it is copied once it is built
            return record
        declared, name = self._declared(target)
        record = replace(record, target=target, copy=target, engine_settings=declared, format=name)
        if self.copies.path(target):
            return record
        is_pending = target.order > order and any(step.target == target.manifest for step in replica.pending.steps)
        if trusts_slot and (target.manifest == slot or (is_pending and slot != _UNKNOWN)):
            return replace(record, copy=None)
        paths = replica.reader.paths_to(target.manifest)
        recent = [each for each in self.copies.stored if view.lag(self._stream, each.order).versions <= 2 * MAX_STEPS]
        for copy in *([None] if trusts_slot else []), *filter(self.copies.path, recent):
            with contextlib.suppress(StorageError, ProtocolError):
                path = paths.path(copy.manifest if copy else slot)
                if await self._will_do(path, target, kept, backward=copy is None) and target.epoch == order[0]:
                    await self._sync(path, copy or target)
                    return replace(record, copy=copy)
        if replica.is_on_head:
            await self._require_free(target.size_bytes)
        await self.copies.provide(target)
        return record

    async def _sync(self, path: Sequence[Move], oldest: VersionId) -> None:
        """Make a chain's patches durable, and the metadata of its oldest version."""
        if not (new := {move.patch.attempt: move.patch for move in path if move.patch.attempt not in self._synced}):
            return
        store, first = self._replica.store, await self._replica.reader.patches.patch_to(oldest.manifest)

        def sync() -> None:
            metadata = (name for part in first.parts for ref in part.blobs for name, _ in ref.chunks)
            steps = (name for step in new.values() for name in chunk_names(store, step))
            store.sync({*filter(store.has, metadata), *steps})

        await finish(asyncio.to_thread(sync))
        await self._driver.persist()
        self._synced |= new

    async def _find(self, record: _Record, newest: tuple[int, int]) -> VersionId | None:
        """Return the version with a hold's number, or None if it has not arrived yet."""
        assert record.version is not None
        try:
            found, _ = await self._history.find(self._stream, record.version)
        except UnknownVersionError:
            if record.target is None and record.version <= newest[1]:
                raise
            return record.target
        is_outdated = record.target is not None and record.target.epoch > found.epoch
        return record.target if found.order > newest or is_outdated else found

    async def _will_do(
        self, path: Sequence[Move], target: VersionId, kept: contextlib.ExitStack, *, backward: bool
    ) -> bool:
        """Fetch a short chain of patches in one direction, and return whether it gives every byte of `target`."""
        steps, supply = [move.patch for move in path], self._replica.reader.patches
        if not 0 < len(steps) <= MAX_STEPS or sum(map(size_of, steps)) > max(target.size_bytes, MIN_PENDING_BYTES):
            return False
        if any(move.backward != backward or move.patch.kind is not Route.STEP for move in path):
            return False
        kept.enter_context(supply.keeping(steps))
        await supply.fetch(steps)
        first = await supply.patch_to(target.manifest if backward else path[0].start)
        return not backward or await finish(asyncio.to_thread(self._can_undo, steps, first))

    def _can_undo(self, steps: Sequence[Transition], first: Transition) -> bool:
        """Return whether undoing the patches restores every byte of the version that `first` leads to. Blocks."""
        known, layout_of = self._reversible, self._replica.steps.layout_of
        for step, parent in zip(steps, [*steps[1:], first], strict=True):
            if step.attempt not in known:
                is_alike = layout_of(step).root() == layout_of(parent).root()
                known[step.attempt] = is_alike and all(map(is_reversible, chunk_readers(self._replica.store, step)))
                if len(known) > 2 * MAX_PENDING_STEPS:
                    del known[next(iter(known))]
            if not known[step.attempt]:
                return False
        return True
