"""Answer API calls from the node's swarm state, replicas and publisher."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec

from ....protocol.errors import ProtocolError
from ....protocol.wire.layout import Layout
from ....protocol.wire.manifest import Manifest
from ....protocol.wire.messages import ObjectKind
from ....storage.checkpoint.completeness import check_complete
from ....storage.checkpoint.reader import Source
from ....storage.errors import LeaseGoneError, SlotGoneError, UnknownLeaseError
from ....storage.slots.manager import Lease, Slot
from ...errors import ConflictError, NotRisingError, RefusedError
from ...ipc.errors import (
    InvalidRequestError,
    LocalError,
    NotPublisherError,
    PublishBusyError,
    UnavailableError,
    UnknownStreamError,
    UnknownVersionError,
    VersionNotReadyError,
    VersionNotRisingError,
    require_published,
)
from ...ipc.schemas import (
    LONG_POLL_S,
    Backlog,
    Doubt,
    HoldRequest,
    LastError,
    LeaseInfo,
    NextDelta,
    NodeStatus,
    PeerStatus,
    PublishProgress,
    PublishRequest,
    PublishResult,
    Readiness,
    SlotCheck,
    StreamState,
    StreamStatus,
    TensorSums,
    VersionInfo,
    VersionLife,
)
from ...runtime.threads import Reserved, finish, shielded, within
from ..api.auth import describe_caller
from ..api.backend import ExcerptBackend, HistoryBackend, LifecycleBackend, OpenDelta, OpenVersion
from ..api.readiness_query import ReadinessQuery
from ..api.routes.events import ChunkMap, PatchContents, PatchInfo
from ..api.routes.fleet import FleetBackend
from ..deltas.delta_cache import DeltaCache
from ..deltas.excerpts import Excerpts
from ..history.held_copies import LEASE_PREFIX
from ..net.driver import SwarmDriver
from ..publish.publisher import Publisher
from ..publish.restore_guard import Backup
from ..publish.result import publish_result
from ..replica.pending import PendingVersion
from ..replica.replica import Replica
from ..replica.schedule import BUSY_RETRY_S
from ..replica.upkeep.scrubber import Scrubber
from ..telemetry.alerts import Alerts
from ..telemetry.metrics import Metrics
from ..telemetry.timeline import Timelines
from ..tensor_socket.sharded_session import ShardedSessions
from .durability import durability
from .holds import StreamHolds
from .patch_info import PatchInspector
from .readiness import readiness
from .views import (
    backlog_of,
    head_info,
    known_version,
    lease_info,
    peer_statuses,
    slot_check,
    stream_files,
    version_info,
)

_FILES_S: Final = 10.0
"""Even a shorter wait gives a head this long to rebuild the files of a version that it has published."""

_SAVE_S: Final = 0.5
"""The answer to a renewal or a release waits at most this long for the disk. An engine may be paused meanwhile."""

_OPENING_S: Final = 5.0
"""A stream whose slots take longer than this to open is reported. Until then, it counts as not heard of."""

_DETACHED_S: Final = 1.0
"""How long a lease outlives its connection. A daemon that closes the connection because it stops is gone by then."""
HTTP_LEASE_S: Final = 24 * 3600.0
"""The TTL of the lease for an HTTP read. The lease ends with the read, whose stalls `read_timeout_s` limits."""


class NodeService:
    """Implements `api.backend.LocalService`. The node attaches the parts below after it has built them."""

    hosts: FleetBackend
    history: HistoryBackend
    lifecycle: LifecycleBackend
    sharded: ShardedSessions | None = None
    draining_gateways: Callable[[], int] = int
    kernel_warnings: Callable[[], list[str]] = list

    def __init__(
        self,
        driver: SwarmDriver,
        replicas: dict[str, Replica],
        upkeeps: dict[str, Scrubber],
        publisher: Publisher,
        follows: Callable[[str], bool],
        lives: Timelines,
        metrics: Metrics,
        patches: PatchInspector,
        slot_dir: Path,
        mirror_problems: Callable[[], list[str]],
        *,
        slots: int = 0,
        backup: Backup | None = None,
    ) -> None:
        self._driver = driver
        self._mirror_problems = mirror_problems
        self._replicas = replicas
        self._upkeeps = upkeeps
        self._publisher = publisher
        self._follows = follows
        self._lives = lives
        self._metrics = metrics
        self._patches = patches
        self._slot_dir = slot_dir
        self._slots = slots
        self.baseline_place: Callable[[str], str | None] = lambda _stream: None
        self.holds: dict[str, StreamHolds] = {}
        self.opening_since_s: dict[str, float] = {}
        self.excerpts: ExcerptBackend = Excerpts(self._replica)
        self.deltas = DeltaCache(driver)
        self._threads = Reserved("leases")
        self._late_save: asyncio.Future[None] | None = None
        self._appeared = asyncio.Event()
        self._watch = Alerts(driver, publisher, backup)

    def stream_appeared(self) -> None:
        """Wake those who wait for a stream that this node did not know yet."""
        self._watch.track(self._replicas)
        self._appeared.set()
        self._appeared = asyncio.Event()

    def stream_removed(self, stream: str) -> None:
        """Drop what is cached for a stream."""
        self.holds.pop(stream, None)
        self._watch.track(self._replicas)

    # -- streams --------------------------------------------------------------------------------------------

    def streams(self) -> list[StreamStatus]:
        """Every stream this node follows, sorted by name."""
        return [self.status(stream) for stream in self._live_streams()]

    def status(self, stream: str) -> StreamStatus:
        """Return a stream's status."""
        replica = self._replica(stream)
        gossip = self._driver.view.records
        current = replica.newest() or replica.slots.overwritten() or replica.newest()  # a commit may fall between
        head = gossip.head_header(stream)
        lag = self._driver.view.lag(stream, (current.epoch, current.version) if current else None)
        failure, declared = replica.failures.last, self._driver.view.engine_settings(stream)
        return StreamStatus(
            stream=stream,
            state=self._state(replica, current),
            publisher=self._publisher.owns(stream),
            current=version_info(replica, current) if current else None,
            head=head_info(head, declared) if head else None,
            lag=lag.versions,
            lag_s=lag.seconds,
            proven=current.proven if current else False,
            progress=replica.progress.read(),
            last_error=LastError(at=failure.at, detail=failure.detail) if failure else None,
            head_age_s=self._watch.head_age_s(stream),
            doubts=msgspec.convert(replica.slots.doubts.all, list[Doubt], from_attributes=True),
            files=stream_files(replica),
            holds=self.holds[stream].describe() if stream in self.holds else [],
            baseline=self.baseline_place(stream),
            durability=durability(self._driver.view, stream) if self._publisher.owns(stream) else None,
        )

    def _state(self, replica: Replica, current: Slot | PendingVersion | None) -> StreamState:
        head = self._driver.view.records.head_header(replica.stream)
        if self._publisher.is_publishing(replica.stream):
            return StreamState.PUBLISHING
        if self._driver.view.is_seeding(replica.stream):
            return StreamState.SEEDING
        if replica.schedule.rebuilding is not None:
            return StreamState.REBUILDING
        if replica.versions.unchecked() is not None:
            return StreamState.VERIFYING
        if head is None:
            return StreamState.WAITING if current is None else StreamState.CURRENT
        if current is not None and current.manifest == head.digest:
            return StreamState.CURRENT
        if replica.failures.last is not None:
            return StreamState.ERROR
        return StreamState.FETCHING if self._driver.view.planned(replica.stream) else StreamState.BEHIND

    async def versions(self, stream: str) -> list[VersionInfo]:
        """Committed versions that this node knows, newest first."""
        replica = self._replica(stream)
        slots: dict[bytes, Slot | PendingVersion] = {each.manifest: each for each in replica.pending.versions()}
        slots |= {newest.manifest: newest} if (newest := replica.newest()) else {}
        slots |= {slot.manifest: slot for slot in replica.slots.slots() if not slot.twin}
        known = [
            msgspec.structs.replace(
                version_info(replica, slots[name]) if name in slots else known_version(name, manifest),
                content=manifest.parts[0].digests.hex(),
            )
            for name, manifest in self._manifests(stream)
        ]
        pins = {pin.manifest: pin for pin in await self.history.pins(stream)}
        known = [msgspec.structs.replace(each, pinned=pins.pop(each.manifest, None) is not None) for each in known]
        return sorted([*known, *pins.values()], key=lambda info: (info.epoch, info.version), reverse=True)

    def _manifests(self, stream: str) -> list[tuple[bytes, Manifest]]:
        return [(name, each) for name, each in self._driver.view.records.manifests.items() if each.stream == stream]

    async def wait(
        self, stream: str, at_least: int, timeout_s: float, *, epoch: int | None = None
    ) -> VersionInfo | None:
        """Wait until the current version is `at_least` or later and return it, or return None after `timeout_s`.

        The stream need not be announced yet, since an engine starts before its trainer. Raises UnknownVersionError
        instead of waiting on a node that keeps no copy because it has a publish token.
        """
        deadline = time.monotonic() + timeout_s
        while stream not in self._replicas and timeout_s > 0 and self._follows(stream):
            try:
                async with asyncio.timeout(max(deadline - time.monotonic(), 0)):
                    await self._appeared.wait()
            except TimeoutError:
                self._refuse_if_announced(stream, VersionNotReadyError)
                raise VersionNotReadyError(
                    f"stream {stream!r} is not announced after {timeout_s:g} s", remedy="wait longer, or check its name"
                ) from None
        while True:
            replica = self._replica(stream)
            changed = replica.versions.changes()
            is_overwritten = replica.gate.is_overwriting  # first, since a commit may fall between
            current, left_s = replica.newest(), deadline - time.monotonic()
            replica.rebuilds.want_files("a program waited for a version")
            if current is not None and _reached(current, at_least, epoch):
                if lacks_path := isinstance(current, PendingVersion) and replica.slots.prefers_one:
                    left_s += max(_FILES_S - timeout_s, 0)
                # An overwritten version cannot be leased, so it is only for a caller that will not ask again.
                if not (is_overwritten or lacks_path) or (left_s <= 0 and timeout_s < LONG_POLL_S):
                    return version_info(replica, current)
                left_s = min(left_s, BUSY_RETRY_S)  # an aborted publish sets no event
            if left_s <= 0:
                return None
            if self._driver.view.is_seeding(stream) and self.sharded and self.sharded.remote_head(stream):
                raise _no_copy(stream)
            await within(left_s, changed.wait())

    # -- publishing and reading -----------------------------------------------------------------------------

    async def publish(
        self, stream: str, request: PublishRequest, progress: Callable[[PublishProgress], None]
    ) -> PublishResult:
        """Publish a checkpoint directory."""

        def relay(done_bytes: int, total_bytes: int) -> None:
            progress(PublishProgress(stage="encode", done_bytes=done_bytes, total_bytes=total_bytes))

        start_s = time.monotonic()
        previous = await self._latest_layout(stream)
        warnings: list[str] = []

        def check(source: Source) -> None:
            warnings.extend(check_complete(source, previous))

        if self.sharded and self.sharded.remote_head(stream):
            with await asyncio.to_thread(self._publisher.scan, Path(request.directory)) as source:
                if not request.allow_incomplete:
                    await asyncio.to_thread(check, source)
                result = await self.sharded.publish_whole(stream, source, request, progress)
            return msgspec.structs.replace(result, warnings=[*warnings, *result.warnings])
        try:
            made = await self._publisher.publish(
                stream,
                Path(request.directory),
                relay,
                version=request.version,
                label=request.label,
                register_only=request.base,
                streamed=request.streamed,
                check=None if request.allow_incomplete else check,
                engine_settings=request.engine_settings,
                format=request.format,
            )
        except RefusedError as error:
            raise NotPublisherError(str(error), remedy="") from None
        except NotRisingError as error:
            raise VersionNotRisingError(str(error), remedy="", newest=error.newest) from None
        except ConflictError as error:
            raise PublishBusyError(str(error), remedy="") from None
        self.hosts.published(stream, made.slot.order, time.monotonic() - start_s)
        result = publish_result(made)
        return msgspec.structs.replace(result, warnings=[*warnings, *result.warnings])

    async def _latest_layout(self, stream: str) -> Layout | None:
        """Return the layout of the stream's latest version, even if no slot holds it."""
        await self._publisher.opened(stream)
        replica, latest = self._replicas.get(stream), self._driver.view.records.head_digest(stream)
        if replica is None or latest is None:
            return None
        slot = replica.current() or replica.versions.unchecked()
        return slot.layout if slot else await replica.metadata.layout_of(latest)

    async def lease(self, stream: str, version: int | None, ttl_s: float, group: Sequence[str] = ()) -> LeaseInfo:
        """Hold a version's slot, once all of a group have the version."""
        replica = self._replica(stream)
        if not group and (held := self.holds[stream].target(version)):
            is_pending = any(step.target == held.manifest for step in replica.pending.steps)
            if not (is_pending or held.manifest in {slot.manifest for slot in replica.slots.slots() if not slot.twin}):
                return await self.holds[stream].lease(held, ttl_s)
        lease = await self._take_lease(replica, version, ttl_s, durable=True)
        try:
            for prefix in group:
                self._check_host(prefix, lease)
        except LocalError:
            await self._let_go(replica, lease)
            raise
        return lease_info(replica, lease)

    async def hold(self, stream: str, name: str, request: HoldRequest) -> None:
        """Keep a version for an engine that is held at it."""
        await self._once_open(stream)
        if not request.inherit:
            await self._holds(stream).put(name, request)
        elif not await self.hosts.is_running(request.inherit):
            await self._holds(stream).rename(request.inherit, name)

    async def _once_open(self, stream: str) -> Replica:
        """Wait for a stream's slots to open, and return its replica. A gateway would take an error for a lost lease."""
        await self._publisher.opened(stream)
        return self._replicas.get(stream) or self._replica(stream)  # leases also outlast a deletion

    def _holds(self, stream: str) -> StreamHolds:
        return self.holds[self._replica(stream).stream]

    def _check_host(self, prefix: str, lease: Lease) -> None:
        """Raise VersionNotReadyError unless the node whose ID begins with `prefix` reports the lease's version."""
        records = self._driver.view.records.nodes
        found = [node for node in records if node.hex().startswith(prefix)]
        if len(found) != 1:
            what = f"names {len(found)} nodes" if found else "names no node that is known here"
            raise InvalidRequestError(f"group: {prefix!r} {what}", remedy="'patchswarm peers --json' shows their ids")
        record = records[found[0]]
        head, slot = (
            next((each for each in heads if each.stream == lease.stream), None)
            for heads in (record.all_heads, record.block_heads)
        )
        order = lease.epoch, lease.version
        if head and slot and (slot.epoch, slot.version) <= order < (head.epoch, head.version):
            return  # it can make every version from its slot's on, and steps go on arriving during a rebuild
        if head is None or head.manifest != lease.manifest:
            has = f"version {head.version}" if head else "nothing yet"
            raise VersionNotReadyError(
                f"version {lease.version} of {lease.stream} is not on all hosts of the group: {prefix} has {has}"
            )

    async def renew(self, stream: str, lease: str, ttl_s: float) -> LeaseInfo:
        """Renew a lease, so that it expires `ttl_s` from now."""
        replica = await self._once_open(stream)
        if lease.startswith(LEASE_PREFIX):
            return self._holds(stream).copies.renew(lease, ttl_s)
        info = lease_info(replica, replica.slots.leases.renew(lease, ttl_s, time.time()))
        await self._save_leases(replica)
        return info

    async def _save_leases(self, replica: Replica) -> None:
        """Save a renewal, unless the disk is slow. The periodic maintenance saves it then."""
        if self._late_save is None or self._late_save.done():
            saving = self._threads.do(replica.slots.leases.save)
            await asyncio.wait([saving], timeout=_SAVE_S)
            if not saving.done():
                self._late_save = saving

    @contextlib.asynccontextmanager
    async def attached(self, stream: str, lease: str, ttl_s: float) -> AsyncIterator[None]:
        """Renew a lease, and let it expire when the context ends."""
        if lease.startswith(LEASE_PREFIX):  # it keeps nothing from being written, so it may as well run out
            yield
            return
        replica = await self._once_open(stream)
        try:
            replica.slots.leases.attach(lease, ttl_s, time.time())
            await self._save_leases(replica)
            yield
        finally:
            replica.slots.leases.detach(lease, time.time() + _DETACHED_S)

    async def release(self, stream: str, lease: str) -> None:
        """Release a lease."""
        replica = await self._once_open(stream)
        if lease.startswith(LEASE_PREFIX):
            self._holds(stream).copies.renew(lease, 0)
            return
        replica.slots.leases.check(lease)
        releasing = self._threads.do(replica.slots.leases.release, lease)

        def freed(done: asyncio.Future[None]) -> None:
            if not (done.cancelled() or done.exception()):
                replica.schedule.slot_freed()

        releasing.add_done_callback(freed)
        await asyncio.wait([releasing], timeout=_SAVE_S)
        if releasing.done():  # otherwise the slot stays held until it is
            releasing.result()

    async def verify(self, stream: str, *, repair: bool) -> list[SlotCheck]:
        """Verify a stream's slots against their digest tables."""
        self._holds(stream).copies.suspect()
        self.deltas.forget(stream)  # it cannot be verified, but it can be made again
        return [slot_check(found) for found in await self._upkeeps[stream].check_all(repair=repair)]

    @asynccontextmanager
    async def open_version(self, stream: str, version: int | None) -> AsyncIterator[OpenVersion]:
        """Hold a version open for one reader."""
        replica = self._replica(stream)
        lease = await self._take_lease(replica, version, HTTP_LEASE_S, durable=False)
        slot = replica.slots.find(lease.manifest)
        voided = replica.readers.watch(lease.manifest)
        try:
            if slot is None:
                raise UnknownVersionError(f"version {lease.version} of {stream} is not here any more")
            info = version_info(replica, slot)
            yield OpenVersion(
                lease.path, slot.layout, info, voided, lambda: replica.metadata.digests_of(lease.manifest)
            )
        finally:
            replica.readers.unwatch(lease.manifest, voided)
            await self._let_go(replica, lease)

    @asynccontextmanager
    async def open_delta(
        self, stream: str, start: int, end: int | None, *after_doubts: str, relative: bool = False, mapped: bool = False
    ) -> AsyncIterator[OpenDelta]:
        """Provide the delta from `start` to `end` while the context lasts."""
        replica = self._replica(stream)
        async with self.deltas.open(replica, start, end, after_doubts, relative=relative, mapped=mapped) as opened:
            yield opened

    async def next_delta(
        self,
        stream: str,
        start: int,
        end: int | None,
        timeout_s: float,
        *after_doubts: str,
        relative: bool = False,
        may_stop: bool = False,
    ) -> NextDelta | None:
        """Make a delta as soon as that is possible, or return None after `timeout_s`."""
        deltas = self.deltas.of(self._replica(stream), relative=relative)
        return await deltas.wait(start, end, timeout_s, after_doubts, may_stop=may_stop)

    async def backlog(self, stream: str, start: int | None) -> Backlog:
        """Describe the patches after a pending version, or after the files."""
        return await backlog_of(self._replica(stream), start)

    async def sums(self, stream: str, version: int | None) -> TensorSums:
        """Return a version's signed element sums."""
        holds = self._holds(stream)
        try:
            return await self.deltas.of(self._replica(stream), relative=True).sums(version)
        except UnknownVersionError:
            if (held := holds.target(version)) and (sums := await asyncio.to_thread(holds.copies.sums, held)):
                return sums
            raise

    async def _let_go(self, replica: Replica, lease: Lease) -> None:
        """Release a reader's lease, unless it has expired or its version was withdrawn."""
        with contextlib.suppress(UnknownLeaseError, LeaseGoneError):
            await finish(self._threads.do(replica.slots.leases.release, lease.id))
        replica.schedule.slot_freed()

    async def _take_lease(self, replica: Replica, version: int | None, ttl_s: float, *, durable: bool) -> Lease:
        reason = "a lease" if durable else "a download"
        if replica.on_demand and (caller := await describe_caller()):
            reason = f"{reason} by {caller}"
        try:
            async with replica.gate.in_slot(version, reason) as number:
                return await replica.gate.lease_when_served(
                    lambda: self._try_lease(replica, number, ttl_s, durable=durable),
                    latest=number is None,
                    version=number,
                )
        except SlotGoneError as error:
            if self._driver.view.is_seeding(replica.stream):
                raise _no_copy(replica.stream) from None
            require_published(replica.stream, version, self._driver.view.published(replica.stream))
            if version is None and not replica.slots.slots():
                raise UnknownVersionError(
                    f"no version of {replica.stream} is on this node yet", remedy="wait for one"
                ) from None
            raise UnknownVersionError(str(error)) from None

    async def _try_lease(self, replica: Replica, version: int | None, ttl_s: float, *, durable: bool) -> Lease:
        asked_at = time.time()
        taking = self._threads.do(replica.slots.leases.take, version, ttl_s, asked_at, durable=durable)
        try:
            lease = await shielded(taking)
        except asyncio.CancelledError:
            with contextlib.suppress(SlotGoneError):  # nobody will hear of it: a slot must not be held for that
                await self._let_go(replica, await taking)
            raise
        if (waited_s := time.time() - asked_at) > _SAVE_S:  # the reader's time begins only now
            with contextlib.suppress(LeaseGoneError, SlotGoneError):  # its first renewal tells it
                return replica.slots.leases.renew(lease.id, waited_s + ttl_s, asked_at)
        return lease

    # -- watching -------------------------------------------------------------------------------------------

    def lives(self, stream: str) -> list[VersionLife]:
        """Return the timelines of the newest versions, newest first."""
        self._replica(stream)
        return self._lives.of(stream)

    def listening(self, stream: str) -> contextlib.AbstractContextManager[asyncio.Queue[VersionLife]]:
        """Provide a queue that receives a version's timeline after each of its events."""
        self._replica(stream)
        return self._lives.listening(stream)

    def patches(self, stream: str) -> list[PatchInfo]:
        """The known patches, newest version first."""
        self._replica(stream)
        return self._patches.known(stream)

    async def patch(self, stream: str, version: int) -> PatchContents:
        """What a patch changes."""
        self._replica(stream)
        return await self._patches.contents(stream, version)

    def fetching(self, stream: str) -> list[ChunkMap]:
        """Return the stored and the requested chunks of each patch that is being downloaded."""
        self._replica(stream)
        return self._patches.fetching(stream)

    def metrics(self) -> bytes:
        """Return all metrics in Prometheus's text format."""
        return self._metrics.text()

    # -- the node -------------------------------------------------------------------------------------------

    def peers(self) -> list[PeerStatus]:
        """The other nodes this one knows."""
        return peer_statuses(self._driver)

    def node(self) -> NodeStatus:
        """The node itself, and what is wrong with it."""
        driver = self._driver
        return NodeStatus(
            node=driver.node.hex(),
            site=driver.site,
            certificate_ends_at=driver.renewal.ends_at,
            warnings=[*driver.view.warnings(), *self.kernel_warnings()],
            problems=[
                *driver.renewal.problems(),
                *driver.problems(),
                *self._watch.problems(self._replicas),
                *self._mirror_problems(),
                *self.lifecycle.problems(),
                *self._slow_to_open().values(),
            ],
            slot_dir=str(self._slot_dir),
            slots=self._slots,
            draining_gateways=self.draining_gateways(),
            fence=driver.fence.summary(),
        )

    async def accept(self, kind: str, data: bytes) -> bool:
        """Store a signed stream record or revocation durably, gossip it, and return whether it was new."""
        try:
            return await self._driver.accept(ObjectKind[kind.upper()], data)
        except ProtocolError as error:
            raise InvalidRequestError(
                f"the signed record was rejected: {error}",
                remedy="have it signed by this cluster's CA, or an issuing key",
            ) from None

    async def save_state(self) -> None:
        """Mirror the head's state now, and wait for that. Raises UnavailableError."""
        await self._driver.state_barrier.save(always_waits=True)

    def ready(self, query: ReadinessQuery | None = None) -> Readiness:
        """Return whether this node holds the weights that `query` requires."""
        query, is_head = query or ReadinessQuery(), self._driver.renewal.is_head
        if late := [why for name, why in self._slow_to_open().items() if name in query.streams or not query.streams]:
            return Readiness(False, late)
        return readiness(self.streams(), query, is_head=is_head)

    def _slow_to_open(self) -> dict[str, str]:
        return {
            stream: f"stream {stream} is being opened: an interrupted update is being undone, or the disk is slow"
            for stream, since_s in sorted(self.opening_since_s.items())
            if time.monotonic() > since_s + _OPENING_S
        }

    def close(self) -> None:
        """Free the deltas that are cached for readers."""
        self.deltas.close()

    def _refuse_if_announced(self, stream: str, error: type[UnknownStreamError | VersionNotReadyError]) -> None:
        """Raise `error` if a followed stream without a replica has versions, so that it is not called unpublished."""
        if self._driver.view.records.head_header(stream) is not None:
            raise error(
                f"this node has not opened its copy of stream {stream!r}", remedy="see 'patchswarm status'"
            ) from None

    def _live_streams(self) -> list[str]:
        return sorted(stream for stream in self._replicas if not self._driver.view.records.is_deleted(stream))

    def _replica(self, stream: str) -> Replica:
        if self._driver.view.records.is_deleted(stream):
            raise UnknownStreamError(f"stream {stream!r} was deleted", remedy="see 'patchswarm stream list'")
        replica = self._replicas.get(stream)
        if replica is None and (why := self._slow_to_open().get(stream)):
            raise UnavailableError(why, remedy="wait")
        if replica is None and self._follows(stream):
            self._refuse_if_announced(stream, UnknownStreamError)
            others = f", only of {', '.join(sorted(self._replicas))}" if self._replicas else ""
            raise UnknownStreamError(
                f"this node has not heard of a version of stream {stream!r} yet{others}",
                remedy="publish its first version, or check its name",
            )
        if replica is None:
            known = ", ".join(sorted(self._replicas)) or "none yet"
            raise UnknownStreamError(f"this node follows no stream {stream!r}; it follows: {known}")
        return replica


def _no_copy(stream: str) -> UnknownVersionError:
    return UnknownVersionError(
        f"this node publishes {stream} in parts, and holds no whole copy",
        remedy="read it on a rollout host, or set keep_replica for the stream",
    )


def _reached(current: Slot | PendingVersion, at_least: int, epoch: int | None) -> bool:
    if epoch is None:
        return current.version >= at_least
    return current.order >= (epoch, at_least)
