"""Connect the sans-IO swarm core to sockets, timers and storage."""

from __future__ import annotations

import asyncio
import random
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Final

import structlog

from ....protocol.errors import ProtocolError
from ....protocol.ids import digest
from ....protocol.swarm.core import Settings, Swarm
from ....protocol.swarm.effects import (
    Dial,
    Dropped,
    Effect,
    Forget,
    Hangup,
    HeadMoved,
    IndexHere,
    Persist,
    Rival,
    RouteReady,
    Send,
    Serve,
    ServeBlock,
    SiteFound,
    StreamKnown,
    Withdraw,
)
from ....protocol.wire.encryption import open_blob
from ....protocol.wire.manifest import (
    MAX_UNSTORED,
    BlobRef,
    CheckResult,
    EngineState,
    Head,
    Locator,
    Opening,
    Revocation,
    StreamRecord,
    Transition,
)
from ....protocol.wire.messages import ObjectKind, Renew, Renewed, Request
from ....protocol.wire.reports import Order
from ....protocol.wire.serialization import pack
from ....protocol.wire.signatures import object_digest, peek
from ....storage.catalog.database import Catalog
from ....storage.chunk_store import ChunkStore
from ....storage.errors import ChunkCorruptError, ChunkMissingError, NoSpaceError, StorageError
from ...config.schema import Config
from ..fence.claims import Fence
from ..pki.enrollment import Issuer
from ..pki.identity import Identity
from ..pki.issuers import ClusterView
from ..pki.known_peers import locator_of, record_scopes, stored_peers
from ..pki.renewal import CertificateRenewal
from ..pki.term import Term
from ..pki.tls import ALPN_EXTRA_TUNNEL, ALPN_GROUP, ALPN_PACKED_TUNNEL, ALPN_PUBLISH, ALPN_TUNNEL
from .control_connection import Handshaker
from .copy_query import CopyQueries
from .data.chunk_io import Kept
from .data.receiver import ChunkStored
from .dial_policy import DialPolicy
from .gossip_store import GossipStore
from .listener import Greet, Listener
from .node_record import DELETED_PARTS, GRANTS, OwnRecord, remembered, stored_grants
from .peers import LEAVE_S, Peers
from .view import View

_log: Final = structlog.get_logger(__name__)

LOOK_S: Final = 0.1
"""The minimum interval between progress reports to the core."""

NODES_PER_SECOND: Final = 50
"""The target rate of new node records across the fleet when all nodes commit a version."""


LocalEffect = StreamKnown | HeadMoved | IndexHere | RouteReady | Dropped | ChunkStored


class SwarmDriver:
    """Feeds local events to the swarm core and runs its effects. Call its methods on the event loop.

    `local` receives the effects that concern this host: new streams, versions, metadata, patch chains and deletions.

    Code outside this package reads the core through `view` and changes it through this class. Three parts of the core
    are driven directly by their users: `mirror_fallback`, `reports` and `assembling`.
    """

    def __init__(
        self,
        identity: Identity,
        config: Config,
        issuer: Issuer,
        store: ChunkStore,
        catalog: Catalog,
        local: Callable[[LocalEffect], None],
    ) -> None:
        settings = Settings(
            identity.node_public_key,
            identity.ca_public_key,
            config.node.site,
            (*config.node.seeds, *remembered(catalog), *stored_peers(catalog)),
            config.streams.follow,
            config.storage.memory_limit // 2,
        )
        self.swarm = Swarm(settings, store.has, random.Random(secrets.randbits(64)))  # noqa: S311
        self.view = View(self.swarm)
        self.mirror_fallback = self.swarm.downloader.mirror_fallback
        self.reports = self.swarm.reports
        self.assembling = self.swarm.assembling
        self.node = identity.node_id
        self.identity = identity
        self.addresses = config.node.addresses
        self.wants_snapshot: set[str] = set()
        """The streams whose mirror cannot reach the latest version with the chunks that the fleet still has."""
        self.term = Term(identity.keys.parent, self._announce_soon, is_fenced=config.mirror.fence is True)
        self.fence = Fence(config.mirror, identity, self.term, self.swarm.gossip, catalog)
        self.signed_before = self.fence.signed_before
        self.peers = Peers(self.swarm, config, store, self._run_effects, self._spawn, local, self._on_renewal)
        self._store = store
        self._catalog = catalog
        self._local = local
        self._server_tls = identity.server_tls()
        client_tls = identity.client_tls()
        self.tunnel_tls, self.extra_tunnel_tls = identity.client_tls(), identity.client_tls()
        self.greet_tunnel: Greet | None = None
        """Takes the hosts' tunnels while this node has a router."""
        self.publish_tls = identity.client_tls()
        self.publish_tls.set_alpn_protocols([ALPN_PUBLISH])
        self._record = OwnRecord(identity, catalog, config.node.site, config.node.addresses)
        self._mirror_url = config.mirror.url
        self._record.on_demand = config.storage.rebuild == "on_demand" and identity.publisher_key is None
        self.swarm.downloader.planner.prefers_steps = self._record.on_demand
        self.peers.chunk_io.syncs = identity.publisher_key is not None  # trainer nodes leave once a patch is here
        store.may_be_torn = not self.peers.chunk_io.syncs
        self.renewal = CertificateRenewal(
            identity,
            self.swarm,
            self._record,
            (self._server_tls, client_tls, self.tunnel_tls, self.extra_tunnel_tls, self.publish_tls),
            self.peers.tell,
            self._announce_record,
            dial=lambda address: self._run_effect(Dial(address)),
        )
        # A member that could compute this mark could lead this host's extra tunnels to the wrong worker.
        group = ALPN_GROUP + digest(identity.node_key.sign(b"patchswarm mark 1\0" + self.renewal.incarnation))[:8].hex()
        self.tunnel_tls.set_alpn_protocols([ALPN_PACKED_TUNNEL, ALPN_TUNNEL, group])
        self.extra_tunnel_tls.set_alpn_protocols([ALPN_EXTRA_TUNNEL, group])
        self._record_due: asyncio.TimerHandle | None = None
        self._cluster = ClusterView(identity, issuer.invites, self.swarm.gossip, self.publish)
        self._cluster.require_role = self.fence.glance
        self.state_barrier = self._cluster.barrier
        self.state_barrier.reloads.append(self._load_state)
        self.enrolled = self._cluster.enrolled
        self.count_invite_uses = self._cluster.count_uses
        issuer = replace(issuer, introduce=self.swarm.gossip.introductions, cluster=self._cluster)
        self.handshaker = Handshaker(
            self.swarm, issuer, client_tls, DialPolicy(config.node), self.peers.run_peer, self._dial_failed
        )
        self.handshaker.accept_query = CopyQueries(self.view, store).answer
        self._gossip_store = GossipStore(catalog)
        self._wake = asyncio.Event()
        self._wakes_s = 0.0  # the core's next scheduled tick
        self._tasks = asyncio.TaskGroup()
        self._leaving = False
        self._slicing = asyncio.Lock()

    # -- lifecycle ------------------------------------------------------------------------------------------

    def consult(
        self,
        *,
        room: Callable[[str, int, int], bool],
        committed: Callable[[str], tuple[Order, Order] | None],
        needs_before: Callable[[str, Order], bool],
        held_spans: Callable[[str], list[tuple[Order, Order]]],
    ) -> None:
        """Set the callbacks that tell the core whether a download fits, and which old records this host needs."""
        self.swarm.downloader.planner.room = room
        self.swarm.expiry.committed, self.swarm.expiry.needs_before = committed, needs_before
        self.swarm.gossip.held_spans = held_spans

    def doubt_while(self, reason: Callable[[], str]) -> None:
        """Set the callback that says why a restored head may lack versions; see `view.unconfirmed`."""
        self.swarm.unconfirmed = reason

    def seed_from_start(self, stream: str) -> None:
        """Download no versions of a stream. Once the swarm runs, use `set_seeding`."""
        self.swarm.downloader.planner.seeding.add(stream)

    @asynccontextmanager
    async def running(
        self, listening: socket.socket | None, opened: Callable[[], Awaitable[None]] | None = None
    ) -> AsyncIterator[None]:
        """Run the swarm while the context lasts. Only cancellation or an error ends it.

        `listening` is None for a node that only dials out. Peers are met after `opened`, so that they learn what the
        streams of the restored records hold.
        """
        try:
            async with self._tasks:
                self._restore()
                if opened is not None:
                    await opened()
                    self._announce_record()
                self._tasks.create_task(self._tick())
                self._tasks.create_task(self.peers.monitor.run())
                self._tasks.create_task(self.renewal.run())
                self._tasks.create_task(self._cluster.run())
                self._tasks.create_task(self._gossip_store.run())
                if listening is not None:
                    self.peers.pool.listening = listening
                    control, data = self.handshaker.accept, self.peers.pool.accept
                    accepting = Listener(listening, self._server_tls, control, data, lambda: self.greet_tunnel)
                    self._tasks.create_task(accepting.run())
                yield
        finally:
            if self._record_due is not None:
                self._record_due.cancel()
            self.peers.close()

    async def leave(self) -> None:
        """Disconnect from all peers gracefully and start nothing new. Call it before `running` ends."""
        self._leaving = True
        self.swarm.downloader.hold_off(self._now() + 2 * LEAVE_S)
        self.swarm.downloader.uploader.stop()
        self._record.stopped = True
        self._announce_record()
        await self.peers.leave()

    def _restore(self) -> None:
        """Load the signed objects from the catalog, and delete the superseded ones."""
        held = self._catalog.objects()
        for kind, _, data in sorted(held, key=lambda item: item[0]):
            try:
                self.swarm.publish(kind, data, self._now())
            except ProtocolError as error:
                _log.warning("catalog holds an object that does not verify", kind=kind.name, reason=str(error))
        if not self.swarm.gossip.awaits_stream_record:  # a damaged catalog may have lost only that
            with suppress(NoSpaceError):  # the catalog completes it later
                self._catalog.forget([name for _, name, _ in held if self.swarm.gossip.get(name) is None])
        for effect in self.swarm.effects():
            if not isinstance(effect, Persist | Forget):
                self._run_effect(effect)
        earlier = self.swarm.gossip.nodes.get(self.node)
        if earlier is not None:  # signed before the restart
            self._record.supersede(earlier.serial)
            self.term.see(earlier.term)
        self._announce_record()

    # -- local events ---------------------------------------------------------------------------------------

    def publish(self, kind: ObjectKind, data: bytes) -> None:
        """Gossip a signed object that was created here and is already durable."""
        if kind is ObjectKind.OPENING:
            opening = peek(data, Opening)
            self.swarm.downloader.own_attempts[opening.stream] = opening.attempt
        self.swarm.publish(kind, data, self._now())
        self._run_effects()

    async def accept(self, kind: ObjectKind, data: bytes) -> bool:
        """Add a stream record or a revocation durably, and return whether it is new.

        Raises ProtocolError if its signer is not authorized.
        """
        name = object_digest(data, StreamRecord if kind is ObjectKind.STREAM else Revocation)
        new = not self.swarm.gossip.knows(name)
        self.publish(kind, data)
        if self.swarm.gossip.knows(name):
            await asyncio.to_thread(self._catalog.put_objects, [(kind, name, data)])
            return new
        return False

    @property
    def site(self) -> str:
        """The site in this node's record."""
        return self._record.site

    @property
    def on_demand(self) -> bool:
        """Whether this node rebuilds files on demand. A head never does, because it encodes against its files."""
        return self._record.on_demand

    def problems(self) -> list[str]:
        """Return the reasons why this node cannot connect, download or use its TCP settings."""
        return [*self.handshaker.problems(), *self.peers.problems(), *self.view.problems()]

    def addresses_of(self, node: bytes, *, or_seed: bool = False) -> list[str]:
        """Return where to dial a node. A working connection's address is first, since the record may not list it."""
        links = (self.peers.by_number.get(each.number) for each in self.swarm.connected() if each.node == node)
        dialed = (each.address for each in links if each and each.address)
        record, seeds = self.swarm.gossip.nodes.get(node), self.swarm.settings.seeds[:1] if or_seed else ()
        return list(dict.fromkeys([*dialed, *(record.addresses if record else ()), *seeds]))

    def dial_seeds(self, *, always: bool) -> None:
        """Set whether the seeds are dialed even while this node has peers."""
        self.swarm.dialer.needs_seeds = always

    def add_page(self, signed: bytes) -> None:
        """Send peers an index page that was created here."""
        self.swarm.downloader.add_index_page(signed, -1, self._now())
        self._run_effects()

    def stored(self, name: bytes) -> None:
        """Offer a locally stored chunk to peers."""
        self.swarm.downloader.stored(name, self._now())
        self._run_effects()

    def hold(self, stream: str, held: frozenset[bytes], *, metadata_first: bool = False) -> None:
        """Set the versions of a stream that this host holds, as manifest digests."""
        self.swarm.downloader.hold(stream, held, metadata_first=metadata_first, now_s=self._now())
        self._run_effects()

    def mark_bad(self, stream: str, attempt: bytes) -> None:
        """Exclude a patch from all future chains."""
        self.swarm.downloader.mark_bad(stream, attempt, self._now())
        self._run_effects()

    def rescan(self, stream: str) -> None:
        """Recount a stream's chunks after the store has lost some, and fetch the missing ones."""
        self.swarm.downloader.rescan(stream, self._now())
        self._run_effects()

    def restore(self, stream: str, names: frozenset[bytes]) -> bool:
        """Fetch lost chunks again for the patches that were complete. Returns whether there were any."""
        hit = self.swarm.downloader.inventory.complete_with(stream, names)
        if hit:
            self.swarm.downloader.planner.restore(stream, hit)
            self.rescan(stream)
        return bool(hit)

    def want_patches(self, stream: str, attempts: Iterable[bytes], no_longer: Iterable[bytes]) -> None:
        """Fetch the missing chunks of `attempts` even outside the planned chain, and stop that for `no_longer`."""
        planner = self.swarm.downloader.planner
        if stream in planner.following:  # a deleted stream's replica may still be stopping
            planner.stop_restoring(stream, no_longer)
            planner.restore(stream, attempts)
            self.swarm.downloader.request(self._now())
            self._run_effects()

    def want_metadata(self, stream: str, manifests: frozenset[bytes]) -> None:
        """Fetch the metadata of the patches to these versions, even if they are not in the planned chain."""
        self.swarm.downloader.planner.want_metadata(stream, manifests)
        self.swarm.downloader.request(self._now())
        self._run_effects()

    def follow_partial(self, stream: str, manifest: bytes) -> None:
        """Fetch a version's metadata and the patches after it, for a copy made from blocks. b"" ends this."""
        self.swarm.downloader.planner.follow_partial(stream, manifest)
        self.swarm.downloader.request(self._now())
        self._run_effects()

    def prefer_copy(self, stream: str, prefers: Callable[[tuple[Transition, ...]], bool]) -> None:
        """Hold back the download of a snapshot whenever `prefers` accepts the chain that begins with it."""
        self.swarm.downloader.planner.prefers_copy[stream] = prefers

    def settle(self, stream: str) -> None:
        """Let a host without any version fetch an earlier one while no peer offers the latest."""
        self.swarm.downloader.planner.settle(stream)

    def replan(self, stream: str) -> None:
        """Choose the chain to the latest version again."""
        self.swarm.downloader.planner.plan(stream)

    def relay(self, patches: Iterable[Transition], peer: int) -> None:
        """Fetch patches of a stream that this node only seeds, for the peer with this connection number."""
        for patch in patches:
            if state := self.view.patches.get(patch.attempt):
                self.swarm.downloader.planner.relay(state, peer)

    def request_chunk(self, peer: int, attempt: bytes, ordinal: int, name: bytes, size_bytes: int) -> None:
        """Ask the peer with this connection number for a chunk outside any plan."""
        state = self.swarm.peers[peer]
        number = state.add_request(attempt, ordinal, name, size_bytes, self._now())
        self.peers.tell(peer, Request(number, name, name in state.damaged))

    def forget_chunks(self, attempt: bytes) -> None:
        """Record that the chunks of a patch were deleted."""
        self.swarm.downloader.deleted(attempt)

    def give_up(self, attempt: bytes) -> None:
        """Drop an abandoned local publish attempt and its chunks."""
        self.swarm.downloader.give_up(attempt)
        self._run_effects()

    async def persist(self) -> None:
        """Return once every signed record that this node has learned is durable. Raises StorageError."""
        await self._gossip_store.flush()

    def set_head(self, head: Head, slot: Head | None = None) -> None:
        """Advertise a committed version in this node's record, and the older one in its `slot` if it is pending.

        In a large fleet, updates are delayed and batched.
        """
        self._record.set_head(head, slot)
        self._announce_soon()

    def drop_head(self, stream: str) -> None:
        """Stop advertising a version whose bytes are gone, so that no other node counts on this copy."""
        self._record.drop_head(stream)
        self._announce_soon()

    def set_damaged(self, stream: str, *, damaged: bool) -> None:
        """Tell other nodes whether this node's copy awaits repair. They may still read its sound blocks."""
        if damaged != (stream in self._record.damaged):
            self._record.damaged ^= {stream}
            self._announce_record()

    async def give_up_parts(self, stream: str, through: Order, *, for_good: bool) -> None:
        """Tell other nodes not to count on this node's parts up to a version. Raises StorageError."""
        live = {name: order for name, order in self._record.given_up.items() if name in self.swarm.gossip.streams}
        self._record.given_up = live | {stream: max(through, live.get(stream, through))}
        self._announce_record()
        if for_good:
            await asyncio.to_thread(self._catalog.put, DELETED_PARTS, pack([*self._record.given_up.items()]))

    def set_joining(self, stream: str, partial: Head | None, *, needs_one_band: bool = False) -> None:
        """Advertise the version of a stream's partial copy, or that there is none any more."""
        self._record.joining.pop(stream, None)
        if partial is not None:
            self._record.joining[stream] = partial, needs_one_band
        self._announce_soon()

    def set_engines(self, engines: tuple[EngineState, ...]) -> None:
        """Advertise the state of this host's engines, within `record_lag_s`."""
        if engines != self._record.engines:
            self._record.engines = engines
            self._announce_soon()

    @property
    def record_lag_s(self) -> float:
        """The longest delay of a change that all nodes may make at once."""
        return len(self.swarm.gossip.lively()) / NODES_PER_SECOND

    def _announce_soon(self) -> None:
        if self._record_due is None:
            wait_s = self.renewal.said_s + self.record_lag_s - self._now()
            self._record_due = asyncio.get_running_loop().call_later(max(wait_s, 0.0), self._announce_record)

    def set_follow(self, follow: tuple[str, ...], *, announce: bool = True) -> None:
        """Follow and advertise other streams. The replicas of those that are left out must have stopped."""
        self.swarm.set_follow(follow, self._now())
        if announce:
            self._announce_record()

    def unfollow(self, stream: str) -> None:
        """Stop fetching a stream and advertising a version of it."""
        self.swarm.downloader.planner.unfollow(stream)
        self._record.drop_head(stream)
        self._announce_record()

    def set_seeding(self, stream: str, *, seeding: bool) -> None:
        """Switch between following a stream and only seeding this node's own parts of it."""
        planner = self.swarm.downloader.planner
        if seeding != (stream in planner.seeding):
            planner.seeding ^= {stream}
            planner.discard_plan(stream)
            self._announce_record()

    def set_routing(self, streams: tuple[str, ...]) -> None:
        """Advertise the streams that have a router on this host."""
        if streams != self._record.routing:
            self._record.routing = streams
            self._announce_record()

    @property
    def catalog(self) -> Catalog:
        """The node's catalog."""
        return self._catalog

    def set_checks(self, checks: tuple[CheckResult, ...], vouches: tuple[CheckResult, ...]) -> None:
        """Advertise the results of this host's delta checks, and those for which this node vouches."""
        if (checks, vouches) != (self._record.checks, self._record.vouches):
            self._record.checks, self._record.vouches = checks, vouches
            self._announce_record()

    @property
    def grants(self) -> tuple[bytes, ...]:
        """The nodes to which this one grants the right to control generation."""
        return self._record.controllers

    async def set_grants(self, nodes: tuple[bytes, ...]) -> None:
        """Store and advertise `grants`. Raises StorageError."""
        await asyncio.to_thread(self._catalog.put, GRANTS, b"".join(nodes))
        self._record.controllers = nodes
        self._announce_record()

    def _load_state(self) -> None:
        """Use the grants and peers that a restored head has just read from its mirror."""
        self._record.controllers = stored_grants(self._catalog)
        self.swarm.dialer.add_seeds(stored_peers(self._catalog))
        self._announce_record()

    def set_trainers(self, streams: dict[bytes, str]) -> None:
        """Advertise the nodes that may control generation for one stream each, because they may publish it."""
        if streams != self._record.trainers:
            self._record.trainers = streams
            self._announce_record()

    @property
    def locator(self) -> Locator | None:
        """Where this head writes its addresses, if it has a mirror. The key changes weekly and with each revocation."""
        scope = record_scopes(self.swarm.gossip.members.revoked_digest, time.time())[0]
        return locator_of(self.identity, self._mirror_url, scope)

    def set_mirror(self, url: str) -> None:
        """Advertise the locator that follows from `mirror.url`."""
        self._mirror_url = url
        if self.locator != self._record.locator:
            self._announce_record()

    def announce_evidence(self) -> None:
        """Advertise a change of the core's `survived` or `unconfirmed`, the locator, or the doubt about the term."""
        said = self._record.survived, self._record.unconfirmed, self._record.locator, self._record.term_in_doubt
        if said != (self.swarm.survived, bool(self.swarm.unconfirmed()), self.locator, self.fence.is_in_doubt):
            self._announce_record()

    def _announce_record(self) -> None:
        self._record.locator, self._record.term_in_doubt = self.locator, self.fence.is_in_doubt
        self._record.survived, self._record.unconfirmed = self.swarm.survived, bool(self.swarm.unconfirmed())
        if self.term.replaced.is_set():
            return  # earlier releases would take it for the new head's
        self._record.term = self.term.number
        self._record.follow = tuple(self.swarm.settings.follow)
        self._record.seeding = tuple(sorted(self.swarm.downloader.planner.seeding))
        self._record_due = None
        self.renewal.said_s = self._now()
        self.swarm.set_unix_time(int(time.time()), self._now())  # the record is checked against this time
        self.swarm.announce(self._record.sign(), self._now())
        self._run_effects()

    # -- effects --------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Run the effects of a direct call into the core."""
        self._run_effects()

    def _run_effects(self) -> None:
        """Run the core's pending effects. Called after every call into the core."""
        for effect in self.swarm.effects():
            self._run_effect(effect)
        if self.swarm.wake_s() < self._wakes_s:
            self._wake.set()

    def _run_effect(self, effect: Effect) -> None:
        match effect:
            case Send() | Serve() | Withdraw() | ServeBlock() | Hangup():
                self.peers.run_effect(effect)
            case Dial(address):
                if not self._leaving:
                    self._spawn(self.handshaker.dial(address))
            case Persist(kind, name, data):
                self._gossip_store.keep(kind, name, data)
            case Forget(digests):
                self._gossip_store.forget(digests)
            case SiteFound(site):
                self._record.site = site
                self._announce_record()
            case Rival(incarnation, serial, started_ms, stopped, term):
                self.term.see(term)
                if term < self.term.number:
                    self.renewal.copies.outrank(effect)
                elif term == self.term.number:
                    self.renewal.rival(incarnation, serial, started_ms=started_ms, stopped=stopped)
                elif not self.term.replaced.is_set():
                    self._spawn(self._outrank_once_stored(effect))
            case IndexHere(attempt):
                self._spawn(self._open_index(attempt))
                self._local(effect)
            case _:
                self._local(effect)

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        """Run `work` as a task of the driver, or discard it if the driver is stopping."""
        guarded = _guarded(work)
        try:
            task = self._tasks.create_task(guarded)
        except RuntimeError:
            guarded.close()
            work.close()
        else:  # a task that is canceled before its first step never starts `work`
            task.add_done_callback(lambda _: work.close())

    async def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        reported_s = 0.0
        while True:
            now_s = self._now()
            if now_s >= reported_s + LOOK_S:
                reported_s = now_s
                self.peers.report_progress(now_s)
                self._check_store()
            if self._record.clock_stepped:
                _log.warning("the system clock was set; signing a new node record")
                self._announce_record()
            self.swarm.tick(now_s)
            self._run_effects()
            self._wake.clear()
            self._wakes_s = self.swarm.wake_s()
            due = loop.call_later(max(self._wakes_s - self._now(), 0.001), self._wake.set)
            await self._wake.wait()  # set early if a call into the core brings its next tick forward
            due.cancel()

    def _check_store(self) -> None:
        plans = self.swarm.downloader.planner.following.values()
        cannot_store = tuple(each.stream for each in plans if not each.has_room)
        if self.peers.chunk_io.cannot_store or len(cannot_store) > MAX_UNSTORED:
            cannot_store = ("*",)
        if cannot_store != self._record.cannot_store:
            self._record.cannot_store = cannot_store
            self._announce_soon()

    async def _outrank_once_stored(self, rival: Rival) -> None:
        await self.term.save()
        if rival.term < self.term.number:
            self.renewal.copies.outrank(rival)

    async def _open_index(self, attempt: bytes) -> None:
        patch = self.swarm.downloader.inventory.patches.get(attempt)
        if patch is None or patch.transition is None:
            return
        for number, part in enumerate(patch.transition.parts):
            try:
                data = await asyncio.to_thread(self._read_index, part.index)
                await self._in_slices(self.swarm.downloader.load_index(attempt, number, data, self._now()))
            except (ChunkMissingError, ChunkCorruptError) as error:
                _log.warning("chunk index is missing from the store", stream=patch.stream, reason=str(error))
                self.rescan(patch.stream)
                return
            except (StorageError, ProtocolError, OSError) as error:
                _log.error("could not read a chunk index", stream=patch.stream, reason=str(error))
                patch.is_evicted = not isinstance(error, ProtocolError)  # read again while the patch is wanted
                return
        self.swarm.downloader.request(self._now())
        self._run_effects()

    def _read_index(self, index: BlobRef) -> bytes:
        return open_blob(index, [self._store.get(name) for name, _ in index.chunks])

    async def _in_slices(self, slices: Iterator[None]) -> None:
        """Run at most one slice per turn of the event loop, however many indexes load at once after a restart."""
        while True:
            async with self._slicing:
                if next(slices, "done"):
                    return
                await asyncio.sleep(0)

    def _dial_failed(self, address: str) -> None:
        self.swarm.dial_failed(address, self._now())
        self._run_effects()

    def _on_renewal(self, number: int, message: Renew | Renewed) -> None:
        if isinstance(message, Renewed):
            self._spawn(self.renewal.renewed(message))
        else:
            self.renewal.asked(number)

    # -- input from sources other than peers ----------------------------------------------------------------

    def learn(self, objects: Iterable[tuple[ObjectKind, bytes]]) -> list[str]:
        """Verify and add signed objects as if a peer had sent them. Returns the errors of those refused."""
        refused = []
        for kind, data in objects:
            try:
                self.swarm.publish(kind, data, self._now())
            except ProtocolError as error:
                refused.append(str(error))
        self._run_effects()
        return refused

    def mirror_holds(self, stream: str, attempts: frozenset[bytes]) -> None:
        """Set the patches of a stream that the mirror holds completely."""
        self.swarm.downloader.mirror_fallback.holds(stream, attempts)
        self._run_effects()

    async def keep(self, name: bytes, body: bytearray) -> Kept:
        """Verify, store and offer a chunk that did not come from a peer."""
        kept = await self.peers.receiver.take(name, body)
        if kept is Kept.STORED:
            self.stored(name)
        return kept

    @staticmethod
    def _now() -> float:
        return time.monotonic()


async def _guarded(work: Coroutine[object, object, None]) -> None:
    """Run `work` and log any exception, so that a bug triggered by a peer ends this task and not the node."""
    try:
        await work
    except Exception:
        _log.exception("swarm task failed")
