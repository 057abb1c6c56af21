"""Follow the streams that are served here, and free deleted and unfollowed ones once no reader holds them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from functools import partial
from typing import Final, Protocol

import structlog

from ....protocol.chain.durability import MIRROR
from ....protocol.gossip.carriers import streams_to_carry
from ....protocol.gossip.formats import formats_of, main_stream
from ....protocol.gossip.state import MAX_STREAMS
from ....storage import lookup
from ....storage.errors import StorageError
from ....storage.pins import PinStore
from ....storage.slots.manager import StreamSlots
from ...config.home import Home
from ...config.schema import NOT_SERVED, Config
from ...errors import HomeError
from ...ipc.errors import InvalidRequestError, UnavailableError, UnknownStreamError
from ...ipc.schemas import ClusterStream, ClusterStreams
from ...runtime.threads import finish
from ..admin.copies import Copies
from ..admin.inventory import StateInventory, delete
from ..followed_formats import FollowedFormats
from ..pki.identity import Identity
from ..publish.context import PublishContext
from ..replica.replica import Replica
from ..replica.upkeep.retention import delete_chunks
from . import served_streams
from .fleet_views import stream_formats

_log: Final = structlog.get_logger(__name__)

CARRY_S: Final = 10.0
CHECK_S: Final = 1.0


class StreamHost(Protocol):
    """The node that runs the replicas."""

    config: Config
    formats: FollowedFormats
    replicas: dict[str, Replica]
    unusable: dict[str, str]

    def follow(self, stream: str) -> None:
        """Start a stream's replica if the node follows it."""

    async def opened(self, *streams: str, timeout_s: float | None = None) -> None:
        """Wait until the slots of these streams are no longer being opened, for at most `timeout_s`."""

    def is_busy(self, stream: str) -> bool:
        """Return whether a publish or a rebuild of an older version uses the stream, or it is being opened."""

    async def stop_replica(self, stream: str) -> None:
        """Stop and forget a stream's replica, if it has one."""


class StreamLifecycle:
    """Implements `api.backend.LifecycleBackend`. `run` is its task."""

    def __init__(self, host: StreamHost, context: PublishContext, pins: PinStore) -> None:
        self._host = host
        self._context = context
        self._view = context.driver.view
        self._gossip = context.driver.view.records
        self._pins = pins
        self._inventory = StateInventory(context.store.root.parent, host.config.storage.slot_dir)
        self._freed: dict[str, int] = {}  # stream -> epoch of the deletion that is carried out
        self._blocked: dict[str, str] = {}
        self.freeing: set[str] = set()
        """Streams whose files are being removed, or whose replica is stopping. No replica may start for them."""

    async def run(self) -> None:
        """Carry out deletions, also after a restart, and retry streams that could not be opened, until cancelled."""
        while True:
            for stream, epoch in list(self._gossip.deleted.items()):
                # Work that began before the deletion, such as a sharded publish, can start the replica again.
                is_back = self._gossip.is_deleted(stream) and stream in self._host.replicas
                if is_back or self._freed.get(stream) != epoch:
                    await self._carry_out(stream, epoch)
            for stream in list(self._host.unusable):
                self._freed.pop(stream, None)
                self._host.follow(stream)
            await asyncio.sleep(CHECK_S)

    async def follow_served(self, served: served_streams.ServedStreams) -> None:
        """Follow the streams that this host's engines use, until cancelled."""
        saved, due_s, carried = self._view.follow, 0.0, set[str]()
        while True:
            if due_s <= time.monotonic():
                carried, due_s = await self._carried(served.live()), time.monotonic() + CARRY_S
            allows = self._host.config.streams.follows
            wanted = {each for each in served.live() | carried if allows(each, main_stream(self._gossip, each))}
            if new := wanted.difference(self._view.follow):
                _log.info("following streams", served=sorted(new - carried), for_earlier_releases=sorted(new & carried))
                self._context.driver.set_follow(tuple(sorted(new.union(self._view.follow))))
            for stream in served.abandoned(set(self._view.follow) - carried - self._host.formats.needed):
                await self._unfollow(stream)
            if (follow := self._view.follow) != saved:
                with contextlib.suppress(HomeError, OSError):  # a full disk is reported elsewhere, and this is retried
                    await finish(asyncio.to_thread(served_streams.save, self._inventory.home, follow))
                    saved = follow
            await asyncio.sleep(CHECK_S)

    async def _carried(self, served: frozenset[str]) -> set[str]:
        """Return the further streams that peers of earlier releases can get only through this node."""
        view, gossip = self._view, self._gossip
        peers, online = [peer.node for peer in view.connected()], set(view.online())
        nodes, streams = dict(gossip.running()), gossip.streams.keys() - served
        return await asyncio.to_thread(streams_to_carry, nodes, view.node, gossip.publishers(), peers, online, streams)

    async def _unfollow(self, stream: str) -> None:
        """Stop fetching a stream, unless a reader or a trainer still uses it. Its files stay."""
        replica = self._host.replicas.get(stream)
        is_used = self._host.is_busy(stream) or self._view.is_seeding(stream)
        if is_used or stream in self.freeing or (replica and replica.slots.leases.count()):
            return
        self.freeing.add(stream)
        try:
            await self._host.stop_replica(stream)
            self._context.driver.set_follow(tuple(each for each in self._view.follow if each != stream))
        finally:
            self.freeing.discard(stream)
        if replica:
            remedy = f"'patchswarm stream free {stream}' deletes its files"
            _log.info("no longer following a stream that is not served here", stream=stream, remedy=remedy)

    def problems(self) -> Iterator[str]:
        """Yield the streams' problems for `status`, one line each."""
        for stream, cause in sorted(self._host.unusable.items()):
            yield f"stream {stream} cannot be followed: {cause}"
        for stream, cause in sorted(self._blocked.items()):
            if self._gossip.is_deleted(stream):
                yield f"stream {stream} is deleted, but its files are still here: {cause}"
            else:
                yield f"stream {stream} still has files here from before it was deleted: {cause}"
        if len(self._gossip.streams) >= MAX_STREAMS:
            yield f"the cluster has {MAX_STREAMS} streams and ignores further ones: see 'patchswarm stream delete'"

    def cluster_streams(self) -> ClusterStreams:
        """Describe every stream of the cluster, and deleted ones that still have files here."""
        gossip, copies, streams = self._gossip, self._copies(), []
        online = self._view.online()
        for name in sorted(gossip.streams.keys() | self._blocked.keys()):
            record, latest = gossip.streams.get(name), gossip.head_header(name)
            others = self._view.holdings(name, online).without({copies.node})
            streams.append(
                ClusterStream(
                    stream=name,
                    epoch=record.epoch if record else gossip.deleted[name],
                    version=latest.version if latest else None,
                    followed=self._view.follows(name),
                    stored=self._is_stored(name) or bool(self._inventory.of_stream(name)),
                    deleted=record is None,
                    only_copy=copies.only_here(name, others.newest_order()) if record else "",
                    mirrored=others.only(MIRROR).newest_order(),
                )
            )
        outdated = sorted(node.hex() for node, record in gossip.nodes.items() if not record.revision)
        catching_up = bool(self._view.unconfirmed())
        formats = {name: own for name in sorted(gossip.streams) if (own := formats_of(gossip, name))}
        newest = {
            name: max((each.latest for each in own), key=lambda each: each.version) for name, own in formats.items()
        }
        return ClusterStreams(
            streams=streams,
            outdated_nodes=outdated,
            deletions=dict(gossip.deleted),
            catching_up=catching_up,
            formats={name: stream_formats(own) for name, own in formats.items()},
            format_tags={name: each.format.tags for name, each in newest.items() if each.format},
        )

    def _copies(self) -> Copies:
        marks = {stream: self._context.catalog.mark(stream) for stream in self._gossip.streams}
        committed = {stream: (mark.epoch, mark.version) for stream, mark in marks.items() if mark}
        return Copies(self._gossip, self._view.node, self._inventory, committed)

    async def _only_copy(self, stream: str) -> str:
        own = await asyncio.to_thread(Identity.load, Home.at(self._inventory.home))
        elsewhere = self._view.holdings(stream).without({own.node_id}).newest_order()
        return await self._copies().unconfirmed(own, self._host.config.node, {stream: elsewhere})

    async def free(self, stream: str, *, force: bool = False) -> None:
        """Delete this node's state of a stream that it does not follow; only with `force` if a version is lost."""
        if stream not in self._gossip.streams:
            raise UnknownStreamError(f"the cluster has no stream {stream!r}", remedy="see 'patchswarm stream list'")
        only_copy = "" if force or self._view.follows(stream) else await self._only_copy(stream)
        if self._view.follows(stream):
            raise InvalidRequestError(
                f"this node follows {stream} and would download it again",
                remedy=f'add "!{stream}" to streams.follow in config.toml and restart the daemon first'
                if NOT_SERVED not in self._host.config.streams.follow
                else "it stops once this host serves only other streams",
            )
        if only_copy:
            raise InvalidRequestError(f"{only_copy}, or pass --force (API: force)", remedy="")
        if cause := await finish(self._remove(stream)):
            raise UnavailableError(f"stream {stream} cannot be freed: {cause}", remedy="try again later")

    def open_deleted(self) -> None:
        """Begin to open the deleted streams that have files, since readers from before a restart renew their leases."""
        for stream in list(self._gossip.deleted):
            self._open_stored(stream)

    def _open_stored(self, stream: str) -> None:
        if stream not in self._host.replicas and self._is_stored(stream):
            self._host.follow(stream)

    async def _carry_out(self, stream: str, epoch: int) -> None:
        self._freed.pop(stream, None)
        self._open_stored(stream)
        await self._host.opened(stream, timeout_s=CHECK_S)  # a long undo must not hold up the other streams
        try:
            if self._gossip.is_deleted(stream):
                cause = await self._remove(stream)
            else:
                cause = await self._remove_through(stream, epoch)
        except (StorageError, OSError) as error:
            cause = str(error)
        if cause:
            self._blocked[stream] = cause
        else:
            self._blocked.pop(stream, None)
            self._freed[stream] = epoch

    async def _remove(self, stream: str) -> str | None:
        """Remove the stream's files, or return what prevents it."""
        if stream in self.freeing or self._host.is_busy(stream):
            return "another operation is using it"
        replica = self._host.replicas.get(stream)
        with self._unopened(stream):
            slots = replica.slots if replica else await finish(asyncio.to_thread(self._open_slots, stream))
            if slots is not None and (leases := slots.leases.count()):
                return f"{leases} lease(s) still hold it"
            await self._host.stop_replica(stream)
            if slots is not None:
                await finish(asyncio.to_thread(slots.destroy))
                _log.info("stream freed", stream=stream)
            await asyncio.to_thread(self._pins.remove_stream, stream)
            await asyncio.to_thread(lambda: delete(self._inventory.of_stream(stream)))
            if not self._view.follows(stream):  # the swarm drops the chunks of a followed one
                await asyncio.to_thread(delete_chunks, self._context.store, self._gossip.routes(stream), ())
            await asyncio.to_thread(self._context.store.free_spares)
        return None

    @contextlib.contextmanager
    def _unopened(self, stream: str) -> Iterator[None]:
        """Let no replica of a stream start while the context lasts."""
        self.freeing.add(stream)
        try:
            yield
        finally:
            self.freeing.discard(stream)
            if not self._gossip.is_deleted(stream):  # its name may have been reused meanwhile
                self._host.follow(stream)

    async def _remove_through(self, stream: str, epoch: int) -> str | None:
        """Remove what is left of a deleted stream whose name is in use again, or return what prevents it.

        This node was offline or had a lease during the deletion, or the name was reused at once.
        """
        replica = self._host.replicas.get(stream)
        if replica is None and (stream in self.freeing or self._host.is_busy(stream)):
            return "another operation is using it"
        with contextlib.nullcontext() if replica else self._unopened(stream):
            opening = partial(self._open_slots, stream, is_kept=True)
            slots = replica.slots if replica else await finish(asyncio.to_thread(opening))
            before = slots and (slots.current(), slots.slots())
            left = await finish(asyncio.to_thread(slots.inventory.delete_through, epoch)) if slots else 0
        if replica is not None and (replica.current(), replica.slots.slots()) != before:
            replica.versions.lost()
            replica.schedule.slot_freed()
        for pin in await asyncio.to_thread(self._pins.list, stream):
            if pin.epoch <= epoch:
                if self._host.is_busy(stream):
                    return "another operation is using it"
                await finish(asyncio.to_thread(self._pins.remove, pin))
        return f"{left} slot(s) are still being read" if left else None

    def _is_stored(self, stream: str) -> bool:
        return lookup.is_dir(self._host.config.storage.slot_dir / stream)

    def _open_slots(self, stream: str, *, is_kept: bool = False) -> StreamSlots | None:
        if not self._is_stored(stream):
            return None
        slots = StreamSlots(self._host.config.storage.slot_dir / stream, stream, self._context.catalog)
        slots.is_only_copy = is_kept  # `open` may undo an interrupted update, and must then sync that
        slots.open()
        slots.leases.expire(time.time())
        return slots
