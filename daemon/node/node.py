"""Assemble a daemon from its parts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from ...protocol.chain.bootstrap_chain import is_sharded
from ...protocol.codec.chunk import CodecOptions
from ...protocol.errors import ProtocolError, SealError
from ...protocol.gossip.formats import formats_of, likely_main, named_main
from ...protocol.gossip.window import Order
from ...protocol.ids import short
from ...protocol.swarm.effects import Dropped, HeadMoved, IndexHere, RouteReady, StreamKnown
from ...protocol.wire.encryption import index_entries
from ...protocol.wire.layout import Layout
from ...protocol.wire.manifest import Header, IndexPage, Manifest, Opening, StreamRecord, Transition
from ...protocol.wire.serialization import expect
from ...storage import lookup
from ...storage.catalog.database import Catalog
from ...storage.checkpoint.sigbus import outlive_cut_files
from ...storage.chunk_store import ChunkStore
from ...storage.cleaners import protected
from ...storage.errors import StorageError
from ...storage.limits import usable_threads
from ...storage.pins import PinStore
from ...storage.ram_folder import free_orphans
from ...storage.recovery import open_catalog
from ...storage.slots.disk.root import Found, SlotDirectory, open_slot_dir, slot_count
from ...storage.slots.manager import StreamSlots
from ...storage.slots.write_buffer import BufferBudget
from ...storage.space import Space
from ..config.home import RESTORED, Home, read_token
from ..config.schema import NOT_SERVED, Config, Local, Storage
from ..config.units import parse_address
from ..errors import ConflictError, HomeError
from ..gateway.admission import PARTIAL_S
from ..gateway.main import configured, keep_gateway
from ..ipc.errors import UnavailableError
from ..runtime import allocator
from ..runtime.compiler import Budget, all_variants
from ..runtime.threads import finish
from .api.auth import Right
from .api.server import LocalConfig, serve_local
from .followed_formats import FollowedFormats
from .history.checkout import CheckoutBuilder
from .history.held_copies import HeldStore
from .history.service import History
from .kernel_loader import KernelLoader
from .kubernetes.keeper import Keeper
from .kubernetes.state import Settings
from .mirror.head_address import AddressReader
from .mirror.service import MirrorService
from .mirror.state.pins import PinMirror
from .mirror.state.writer import read_before_start
from .net.data.receiver import ChunkStored
from .net.driver import LocalEffect, SwarmDriver
from .net.head_search import HeadSearch
from .net.listener import bind
from .pki.enrollment import Issuer
from .pki.identity import Identity
from .pki.publish_right import PublishRight
from .pki.term import ReplacedError
from .publish.bases import Bases
from .publish.context import PublishContext
from .publish.heartbeat import Heartbeat
from .publish.publisher import Publisher
from .publish.ram_tenants import RamTenants
from .publish.restore_evidence import RestoreEvidence
from .publish.restore_guard import Backup, wait_for_parent, wait_for_peers
from .publish.snapshots import Snapshots
from .publish.stalls import DiskProbe
from .replica.block_reader import BlockReader
from .replica.block_relay import BlockRelay
from .replica.bootstrap import Bootstrap
from .replica.building.patch_reader import read_blob
from .replica.building.relative_steps import DeltaBudget
from .replica.replica import Replica
from .replica.upkeep.maintenance import Maintenance, going_on
from .replica.upkeep.reservations import Reservations
from .replica.upkeep.retention import Retention
from .replica.upkeep.scrubber import Scrubber
from .service import served_streams
from .service.durability import DurabilityCollector
from .service.fleet_service import FleetService
from .service.holds import StreamHolds, is_held
from .service.node_service import NodeService
from .service.patch_info import PatchInspector
from .service.stream_lifecycle import StreamLifecycle
from .sharded.trainer_node import TrainerNode
from .systemd import ServiceManager, attend
from .telemetry.fleet_metrics import FleetCollector
from .telemetry.metrics import Metrics
from .telemetry.recorder import TimelineRecorder
from .telemetry.timeline import TimelineEvent, Timelines
from .tensor_socket.remote_head import RemoteHead
from .tensor_socket.remote_trainers import RemoteTrainers
from .tensor_socket.server import TensorServer
from .tensor_socket.sharded_session import ShardedSessions

_log: Final = structlog.get_logger(__name__)

_START_S: Final = 10.0
"""Startup waits this long for the streams' slots. A slower stream, as during an undo of 1 TB, is followed later."""


async def serve(
    root: Path, config: Config, identity: Identity, manager: ServiceManager, chart: Settings | None = None
) -> None:
    """Run a daemon on the home at `root` until cancelled. Raises DaemonError when it cannot start."""
    home = Home.at(root)
    listening = bind(config.node.listen) if config.node.listen else None
    with contextlib.ExitStack() as stack:
        if listening is not None:
            stack.callback(listening.close)
        allocator.keep_freed()
        kernels = KernelLoader(all_variants(), Budget.of_this_process(), encodes=identity.publisher_key is not None)
        stack.callback(kernels.close)
        await asyncio.to_thread(kernels.open)
        expect(StreamRecord, Header, Opening, IndexPage, Layout, Manifest, Transition)
        outlive_cut_files()
        allocator.keep_loaded()
        try:
            catalog, rebuilt = open_catalog(home.catalog, config.storage.slot_dir)
            stack.callback(catalog.close)
            slot_dir = open_slot_dir(config.storage.slot_dir, catalog)
            if not slot_dir.path.resolve().is_relative_to(home.root.resolve()):
                stack.enter_context(protected(slot_dir.path))
            store = ChunkStore(home.chunks)
        except (StorageError, OSError) as error:
            raise HomeError(str(error)) from None
        if rebuilt is not None:
            _log.error(
                "the catalog was damaged or lost and has been rebuilt; missing records are fetched from peers",
                reason=rebuilt.reason,
                kept_as=str(rebuilt.kept_as or ""),
                objects=rebuilt.objects,
                leases_lost=rebuilt.leases_lost,
            )
        _tell(slot_dir)
        free_orphans()
        await read_before_start(config.mirror.url, identity, catalog)
        node = Node(config, identity, Issuer.of(home, identity, config), store, catalog, slot_dir, home.chunks, chart)
        node.service.kernel_warnings = kernels.warnings

        async def once_ready() -> None:
            if config.streams.follow or identity.publisher_key:  # a router's node needs none
                kernels.start()
            await attend(node, home, manager)

        await node.run(listening, once_ready, kernels.stop)


def _tell(slot_dir: SlotDirectory) -> None:
    """Log if the slot directory was emptied or moved."""
    match slot_dir.found:
        case Found.EMPTIED:
            _log.warning("slot_dir was emptied: its versions will be rebuilt", slot_dir=str(slot_dir.path))
        case Found.MOVED:
            _log.info("slot_dir was moved", slot_dir=str(slot_dir.path))
        case _:
            pass


class Node:
    """A running daemon: the swarm, the HTTP API, and one replica per followed stream."""

    def __init__(
        self,
        config: Config,
        identity: Identity,
        issuer: Issuer,
        store: ChunkStore,
        catalog: Catalog,
        slot_dir: SlotDirectory,
        chunks: Path,
        chart: Settings | None = None,
    ) -> None:
        self.config = config
        self._store = store
        self._catalog = catalog
        self._restored = identity.keys.with_name(RESTORED)
        self._is_head = identity.publisher_key is not None
        self._threads = _threads(config, is_head=self._is_head)
        self._slot_dir = slot_dir
        space = self._space = Space()
        self._chunks = chunks
        # On a file system of their own the slots may take everything: only the home's has a catalog to go on.
        shared = slot_dir.path.stat().st_dev == chunks.stat().st_dev
        self._slot_space = space if shared else Space(margin_bytes=0)
        self.replicas: dict[str, Replica] = {}
        self.upkeeps: dict[str, Scrubber] = {}
        self.unusable: dict[str, str] = {}
        """Why each stream whose slots could not be opened failed."""
        self._opening: dict[str, asyncio.Task[Replica | StorageError | OSError]] = {}
        self.driver = SwarmDriver(identity, config, issuer, store, catalog, self._take)
        self._evidence = RestoreEvidence(self.driver)
        if NOT_SERVED in config.streams.follow:
            saved = served_streams.load(chunks.parent)
            served = (each for each in saved if config.streams.follows(each, named_main(each)))
            self.driver.set_follow(tuple(served), announce=False)
        context = PublishContext(
            self.driver,
            store,
            catalog,
            CodecOptions(),
            config.storage.memory_limit,
            self._threads,
            lambda: self.config,
            ram=RamTenants(self._other_formats),
            buffers=BufferBudget(config.storage.memory_limit // 2 if config.storage.limits_memory else None),
            disk=DiskProbe((store.root.parent, config.storage.slot_dir)),
        )
        self._context = context
        self._delta_budget = DeltaBudget(config.storage.memory_limit, not config.storage.limits_memory)
        self._key = identity.publisher_key
        self._anchors: dict[str, Snapshots] = {}
        is_default = slot_dir.path == chunks.parent / Storage().slot_dir and not slot_dir.in_memory
        may_use_ram = is_default and config.storage.baseline != "slot_dir"
        self.publisher = Publisher(
            identity, context, self.open_replica, self._make_way, self._before_publish, self._anchors.get
        )
        self.publisher.opened = self.opened
        relay = BlockRelay(
            BlockReader(self.replicas).read, self.replicas, self.driver, config.storage.memory_limit // 4
        )
        self.driver.peers.blocks.uploader.read, self.driver.peers.ranges.fill = relay, relay.fill
        self.driver.peers.priority.is_stepping = lambda: any(
            each.schedule.is_stepping or each.gate.is_publishing for each in self.replicas.values()
        )
        room = Reservations(space, chunks, self._slots_of)
        retention = Retention(self.driver, store, config.storage, publisher=self._is_head)
        self._chores = Maintenance(self.driver, self.replicas, store, room, retention, config.storage, catalog)
        pins = PinStore(chunks.with_name("pins"))
        self._held_copies = HeldStore(slot_dir, chunks.parent, space)
        pin_mirror = PinMirror(self.driver, pins, space)
        self._mirroring = MirrorService(
            config.mirror,
            context,
            self._key,
            follows=self.driver.view.follows,
            owns=self.publisher.owns,
            report=self._report,
            replica=self.replicas.get,
            pins=pin_mirror,
        )
        metrics = Metrics(self.driver, self.replicas)

        def observe(stream: str, event: TimelineEvent, since_s: float) -> None:
            metrics.observe(stream, event, since_s)
            hosts.changed(stream)

        right = PublishRight.load(identity.keys)
        lives = Timelines(observe, quiet=bool(right and right.job))  # under `train`, the log is the trainer's too
        hosts = FleetService(self.driver, identity, config, self.replicas, lives, self.publisher.owns, context.disk)
        metrics.add(FleetCollector(hosts.owned))
        metrics.add(DurabilityCollector(self.driver.view, self.publisher.owns))
        self.keeper: Keeper | None = None
        if chart is not None:
            self.keeper = Keeper(Home(chunks.parent), chart, config, self.driver, hosts)
            metrics.add(self.keeper.gauge)
        self._witness = TimelineRecorder(self.driver, lives)
        self.service = NodeService(
            self.driver,
            self.replicas,
            self.upkeeps,
            self.publisher,
            self.driver.view.follows,
            lives,
            metrics,
            PatchInspector(self.driver, store),
            config.storage.slot_dir,
            self._problems,
            slots=config.storage.slots,
            backup=Backup.of(catalog),
        )
        holds = self.service.holds
        hosts.stored_holds = lambda stream: holds[stream].describe() if stream in holds else []
        self.driver.consult(
            room=room.ask,
            committed=self._committed,
            needs_before=retention.needs_before,
            held_spans=lambda stream: holds[stream].spans() if stream in holds else [],
        )
        builder = CheckoutBuilder(context, retention, space, config)
        catch_up = partial(wait_for_peers, self.driver.view, chunks.parent)
        self._history = History(
            self.service,
            self.replicas,
            self.driver.view.records,
            builder,
            pins,
            catch_up,
            (context, self.publisher),
            pin_mirror,
        )
        self.formats = FollowedFormats(self.driver, config, self.publisher.owns, right.stream if right else "")
        self._lifecycle = StreamLifecycle(self, context, pins)
        self.service.history, self.service.lifecycle = self._history, self._lifecycle
        self.service.hosts, self._served = hosts, hosts.served
        self.service.draining_gateways = hosts.routing.draining_gateways
        self._routing, self._gateway_problems, self._run_fleet = hosts.routing, hosts.problems, hosts.run
        # The trainer waits for its nodes to encode, so they use as many cores as a head does.
        encoding = replace(context, threads=_threads(config, is_head=True))
        self._trainer = TrainerNode(encoding, config, chunks.with_name("shares"), self.open_replica, self._make_way)
        self._trainer.may_use_ram, self._trainer.upkeep = may_use_ram, self._chores
        self._trainer.snapshots, self._trainer.follow_format = self._anchors, self.formats.add
        self.service.baseline_place = self._baseline_place
        retention.unsigned = self._trainer.pending_chunks
        self.driver.peers.ranges.from_share = self._trainer.share_pieces
        remote_head = None
        if right:
            remote_head = RemoteHead(self.driver, right)
            if not self._is_head:
                self._trainer.seed_only(right.stream)
        sessions = ShardedSessions(
            encoding,
            config,
            self.publisher,
            self._trainer,
            self.replicas,
            identity.node_key,
            hosts.published,
            remote_head,
        )
        self._tensors, self.service.sharded = TensorServer(sessions), sessions
        self._remote_trainers = RemoteTrainers(sessions, issuer.invites)
        if self._is_head:
            self.driver.handshaker.accept_trainer = self._remote_trainers.accept
        self._stream_tasks: dict[str, list[asyncio.Task[None]]] = {}
        self._tasks = asyncio.TaskGroup()

    async def run(
        self,
        listening: socket.socket | None,
        attend: Callable[[], Coroutine[object, object, None]] | None = None,
        drained: Callable[[], None] = lambda: None,
    ) -> None:
        """Serve until cancelled. `attend` runs once the sockets answer, and `drained` is called before they close.

        Raises ReplacedError on a head that another has replaced.
        """
        if not self.driver.term.replaced.is_set():
            try:
                await self._serve(listening, attend, drained)
            except* ReplacedError:
                _log.error("this head was replaced, and has stopped")
        raise self.driver.term.error()

    async def _serve(
        self,
        listening: socket.socket | None,
        attend: Callable[[], Coroutine[object, object, None]] | None,
        drained: Callable[[], None],
    ) -> None:
        local = self.config.local
        async with (
            self._tasks,
            self.driver.running(listening, self._open_known),
            self._tensors.running(),
            serve_local(self.service, _local_config(local), self._context.disk.check),
        ):
            self._tasks.create_task(self.driver.term.run())
            self._tasks.create_task(self._chores.expiring())
            self._tasks.create_task(self._chores.retaining())
            self._tasks.create_task(self._chores.scrubbing())
            self._tasks.create_task(self._lifecycle.run())
            if NOT_SERVED in self.config.streams.follow:
                self._tasks.create_task(self._lifecycle.follow_served(self._served))
            self._tasks.create_task(self.formats.run())
            self._tasks.create_task(self._trainer.run())
            self._tasks.create_task(self._routing.run())
            self._tasks.create_task(self._run_fleet())
            if self._key is not None:
                self._tasks.create_task(self._evidence.run())
                self._tasks.create_task(Heartbeat(self.publisher, self.driver, self._key).run())
                self._tasks.create_task(self._remote_trainers.run())
                self._tasks.create_task(self.driver.fence.run())
            self._tasks.create_task(self._mirroring.run())
            reader = AddressReader(lambda: self.config.mirror.url)
            self._tasks.create_task(HeadSearch(self.driver, self.config.node.seeds, reader.read).run())
            gateway, stop_gateway = None, asyncio.Event()
            if self.config.gateway.listen:
                settings = configured(self.config.gateway, local.socket)
                gateway = self._tasks.create_task(keep_gateway(settings, stop_gateway))
            _log.info("ready", node=short(self.driver.node), site=self.config.node.site, socket=str(local.socket))
            if self.keeper is not None:
                self._tasks.create_task(self.keeper.run())
            if attend is not None:
                self._tasks.create_task(attend())
            try:
                await self.driver.term.replaced.wait()
                raise self.driver.term.error()
            finally:
                self._routing.stop_accepting()
                grace_ends_s = time.monotonic() + self.config.gateway.grace_s
                if gateway is not None:  # first, because it deregisters and releases its leases through the API
                    stop_gateway.set()
                    await asyncio.wait([gateway])
                await self.driver.leave()
                left_s = max(grace_ends_s - time.monotonic(), 0)
                await self._routing.drain(left_s + PARTIAL_S)  # a gateway's last answers come then
                drained()

    def reconfigure(self, config: Config) -> None:
        """Apply a new configuration. Only the keys in `config.reload.RELOADABLE` may differ."""
        self.config = config
        self.driver.peers.chunk_io.set_limits(config.limits)
        self._chores.set_limits(config.storage)
        self._mirroring.config = config.mirror
        self.driver.set_mirror(config.mirror.url)
        self.driver.fence.reconfigure(config.mirror)
        for upkeep in self.upkeeps.values():
            upkeep.set_pace(every_s=config.storage.verify_every_s, share=config.storage.upkeep_share)

    async def open_replica(self, stream: str) -> Replica:
        """The replica of a stream, made and started when it is new. Raises StorageError or OSError if that fails."""
        if stream in self._lifecycle.freeing:
            raise ConflictError(f"the files of deleted stream {stream} are still being removed: try again in a moment")
        if stream in self.replicas:
            return self.replicas[stream]
        self.formats.add(stream)
        self._begin_opening(stream)
        if opening := self._opening.get(stream):
            await asyncio.wait([opening])
        if opening is None or opening.cancelled():
            raise UnavailableError("this node is stopping")
        if isinstance(result := opening.result(), Exception):
            raise result
        return result

    async def _open_known(self) -> None:
        self.formats.refresh()
        self._trainer.follow_shares()
        self._lifecycle.open_deleted()
        await self.opened(timeout_s=_START_S)

    async def opened(self, *streams: str, timeout_s: float | None = None) -> None:
        """Wait until the slots of these streams, or of all, are no longer being opened."""
        if tasks := [task for stream, task in self._opening.items() if stream in streams or not streams]:
            await asyncio.wait(tasks, timeout=timeout_s)

    def _begin_opening(self, stream: str) -> None:
        if stream not in self._opening:
            work = self._open(stream)
            try:
                self._opening[stream] = self._tasks.create_task(work)
            except RuntimeError:  # the node is stopping
                work.close()

    async def _open(self, stream: str) -> Replica | StorageError | OSError:
        self.service.opening_since_s[stream] = time.monotonic()
        try:
            replica = self._start_replica(stream, await self._open_slots(stream))
        except (StorageError, OSError) as error:  # its folder is not ours, or of a later format: others go on
            if self.unusable.get(stream) != str(error):
                _log.error("stream cannot be followed", stream=stream, reason=str(error))
            self.unusable[stream] = str(error)
            return error
        finally:
            del self._opening[stream], self.service.opening_since_s[stream]
        self.follow(stream)
        self._resume_role(stream)
        return replica

    async def _open_slots(self, stream: str) -> StreamSlots:
        slots = await finish(asyncio.to_thread(self._new_slots, stream))
        await finish(asyncio.to_thread(self._opener(stream, slots)), slots.stop_opening)
        return slots

    def _new_slots(self, stream: str) -> StreamSlots:
        storage = self.config.storage
        count = slot_count(storage.slots, is_head=self._is_head)
        return StreamSlots(
            storage.slot_dir / stream, stream, self._catalog, count=count, threads=self._threads, space=self._slot_space
        )

    def _opener(self, stream: str, slots: StreamSlots) -> Callable[[], None]:
        """Configure new slots on the event loop, and return the blocking call that opens them."""
        storage = self.config.storage
        slots.leases.hash_on_read = storage.verify == "on_read"
        slots.on_demand = self.driver.on_demand
        if self._is_head and storage.baseline != "standby":
            slots.prefer_one()
        slots.is_only_copy = self.publisher.is_head_of(stream)  # until its chain has been counted
        if not (self._is_head or slots.on_demand):  # `open` may undo an interrupted update, and must sync that
            slots.is_only_copy = is_sharded(self.driver.view.records, stream) or is_held(self._catalog, stream)

        def open_slots() -> None:
            slots.open()
            slots.use_scratch(self._chunks.parent)

        return open_slots

    def _start_replica(self, stream: str, slots: StreamSlots) -> Replica:
        storage, options = self.config.storage, self._context.options(stream)
        pause_s = 0.0 if self._slot_dir.in_memory else None
        made = Replica(
            stream,
            slots,
            self.driver,
            self._store,
            base=options.base,
            verify_first=storage.verify == "full",
            min_interval_s=pause_s if storage.min_interval_s == "auto" else storage.min_interval_s,
            threads=self._threads,
            pending_share=storage.explicit_pending_share,
        )
        made.steps.budget = self._delta_budget
        made.builder.buffers = self._context.buffers
        if storage.limits_memory:
            made.reader.limit_memory(storage.memory_limit)
        made.rebuilds.delta_limit.max_bytes = int(storage.max_delta_bytes)
        holds = StreamHolds(made, self.driver, self._catalog, self._history, self._held_copies)
        self.replicas[stream], self.service.holds[stream] = made, holds
        bases = None if self._key is None else Bases(self._context, made, options).copies
        upkeep = Scrubber(made, every_s=storage.verify_every_s, share=storage.upkeep_share, bases=bases)
        self.upkeeps[stream] = upkeep
        bootstrap = Bootstrap(made, self.driver)  # before the first plan, which could fetch a far snapshot
        made.start()
        jobs = [
            made.run(),
            made.rebuilds.run(),
            self.service.deltas.run(made),
            upkeep.run(),
            holds.run(),
            self._chores.tending(made),
            self._witness.follow(made),
            bootstrap.run(),
        ]
        if self._key is not None:
            anchors = Snapshots(
                made,
                self._context,
                self._key,
                options,
                partial(self.publisher.holds_back, stream),
                partial(self._space.reserve, self._chunks, what=f"a snapshot of {stream}"),
                self._chores,
            )
            self._anchors[stream] = anchors
            jobs.append(anchors.run())
        with made.builder.activity.tracking():
            self._stream_tasks[stream] = [self._tasks.create_task(job) for job in jobs]
        self.service.stream_appeared()
        return made

    async def stop_replica(self, stream: str) -> None:
        """Stop and forget a stream's replica, if it has one. Its files stay."""
        replica = self.replicas.pop(stream, None)
        if replica is None:
            return
        replica.is_stopped = True
        del self.upkeeps[stream]
        self._anchors.pop(stream, None)
        tasks = self._stream_tasks.pop(stream)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await self._chores.let_go()
        await self._context.ram.let_go(replica.slots.folder)
        replica.versions.changes().set()  # whoever waits for a version learns that none will come
        self.driver.unfollow(stream)
        self.service.stream_removed(stream)

    def is_busy(self, stream: str) -> bool:
        """Return whether a publish or a rebuild of an older version uses the stream, or it is being opened."""
        return stream in self._opening or self.publisher.is_publishing(stream) or self._history.is_reading(stream)

    def _baseline_place(self, stream: str) -> str | None:
        folder, slots = self._trainer.share_folder(stream), self.replicas[stream].slots
        if folder is None and self.publisher.owns(stream) and (slots.slots() or slots.is_updating_in_place):
            folder = slots.folder
        return None if folder is None else "ram" if folder.is_in_ram or self._slot_dir.in_memory else "disk"

    def _other_formats(self, stream: str) -> list[str]:
        """Return the streams that are published in the same steps as this one."""
        members = formats_of(records := self.driver.view.records, likely_main(records, stream))
        return [each.stream for each in members if each.stream != stream and not each.is_dropped]

    async def _make_way(self, stream: str) -> bool:
        """End background work on the slots of a stream, for a publish."""
        return stream in self._anchors and await self._anchors[stream].give_way()

    async def _before_publish(self, stream: str) -> None:
        replica = await self.open_replica(stream)
        await replica.apply_pending("a publish from one process")
        has_base = False
        if stream in self._anchors:
            with contextlib.suppress(StorageError, ProtocolError, OSError):  # its own task reports that
                has_base = await self._anchors[stream].recover_from_base()
        await wait_for_parent(self.driver, replica, self._catalog, has_base=has_base)
        if stream in self._anchors:
            await self._anchors[stream].before_publish()

    def _problems(self) -> list[str]:
        """Return what is wrong with the mirror, the streams' bases, the gateways and the tunnels."""
        retained = self.config.storage.retain_versions
        bases = [f"stream {name}: {what}" for name, each in self._anchors.items() if (what := each.problem(retained))]
        return (
            self.driver.fence.problems()
            + self._evidence.problems()
            + self._mirroring.problems()
            + bases
            + self._gateway_problems()
            + (self.keeper.problems() if self.keeper else [])
        )

    def _take(self, effect: LocalEffect) -> None:
        """Handle an effect of the swarm that concerns this host."""
        self._witness.saw(effect)
        match effect:
            case StreamKnown(stream) | HeadMoved(stream):
                asyncio.get_running_loop().call_soon(self._resume_role, stream)  # the catalog may still be loading
                self.follow(stream)
                self.driver.view.note_versions(stream)
            case RouteReady(stream, route):
                if stream in self.replicas:
                    self.replicas[stream].route_ready(route)
            case ChunkStored(name):
                sizes = {patch.stream: patch.entry(ordinal)[1] for patch, ordinal in self.driver.view.places(name)}
                for stream in sizes.keys() & self.replicas.keys():
                    self.replicas[stream].chunk_stored(sizes[stream])
            case IndexHere():
                for replica in self.replicas.values():
                    self._resume_role(replica.stream)  # a rollback's manifest alone does not tell the role
                    replica.metadata_arrived()
            case Dropped():
                self._remove_soon(effect)

    def _resume_role(self, stream: str) -> None:
        if stream in self.replicas and self.publisher.owns(stream):
            self._trainer.resume_role(self.replicas[stream], is_restored=lookup.exists(self._restored))

    def _report(self, stream: str, what: str) -> None:
        """Record a stream's error for `status`."""
        if stream in self.replicas:
            self.replicas[stream].failures.report(what)

    def _remove_soon(self, dropped: Dropped) -> None:
        async def remove() -> None:
            removed = await asyncio.to_thread(self._remove, dropped)
            for stream in {stream for name in removed for stream in self.driver.view.streams_of(name)}:
                self.driver.rescan(stream)  # a new record named a chunk just as it was deleted

        work = remove()
        try:
            self._tasks.create_task(work)
        except RuntimeError:  # the node is stopping, in the middle of a publish: no task is begun any more
            work.close()
            self._remove(dropped)

    def _remove(self, dropped: Dropped) -> list[bytes]:
        """Delete and return the chunks that no patch has named since they were dropped."""
        listed: list[bytes] = []
        for index in dropped.indexes:
            with contextlib.suppress(StorageError, SealError, OSError):  # usually it was never downloaded
                listed += [name for name, _ in index_entries(read_blob(self._store, index))]
        removed = []
        with going_on("chunks not deleted"):
            for name in (*filter(self._store.has, listed), *dropped.names):
                if not self.driver.view.is_named(name):
                    removed.append(name)
                    self._store.remove(name)
        return removed

    def follow(self, stream: str) -> None:
        """Start a stream's replica if the node follows it. A failure is reported and retried."""
        is_wanted = self.driver.view.follows(stream) and stream not in self._lifecycle.freeing
        if is_wanted and stream not in self.replicas:
            self._begin_opening(stream)
            return
        self.unusable.pop(stream, None)
        if is_wanted:
            replica = self.replicas[stream]
            replica.is_on_head = self.publisher.owns(stream)
            replica.sync_if_sharded()
            replica.head_moved()

    def _committed(self, stream: str) -> tuple[Order, Order] | None:
        """Return the first and last version whose records this node needs to make the one that it has committed."""
        if (replica := self.replicas.get(stream)) is None:  # its slots cannot be read, so any may be needed
            return (0, 0), (self.driver.view.records.next_epoch(stream), 0)
        base, mark = replica.pending.base(), replica.slots.mark.saved
        return None if base is None else (base.order, max(base.order, mark[:2] if mark else base.order))

    def _slots_of(self, stream: str) -> StreamSlots | None:
        return self.replicas[stream].slots if stream in self.replicas else None


def _local_config(local: Local) -> LocalConfig:
    """Return the local API's addresses, tokens and rights. Raises HomeError if a token cannot be read."""
    others = Right.of(local.socket_rights)
    if not local.tcp:
        return LocalConfig(local.socket, local.mode_bits, others=others)
    publish, admin = (
        read_token(path) if lookup.exists(path) else "" for path in (local.publish_token_file, local.admin_token_file)
    )
    return LocalConfig(
        local.socket, local.mode_bits, parse_address(local.tcp), read_token(local.token_file), publish, admin, others
    )


def _threads(config: Config, *, is_head: bool) -> int:
    """A number in `limits.threads` overrides the estimate of what the process's limits allow."""
    cores = usable_threads() if config.limits.threads == "auto" else len(os.sched_getaffinity(0))
    return config.limits.threads_of(cores, is_head=is_head)
