"""Authorise and number the versions that the head publishes, one per stream at a time."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.gossip.formats import RUN_UP, owner
from ....protocol.gossip.state import MAX_STREAMS
from ....protocol.ids import check_stream_name
from ....protocol.wire.manifest import Format, StreamRecord
from ....protocol.wire.messages import ObjectKind
from ....storage import lookup
from ....storage.checkpoint.reader import Source, scan
from ....storage.errors import CatalogError, NoSpaceError, StorageError
from ....storage.files import Files, named
from ....storage.slots.manager import Slot
from ...config.home import TOKENS
from ...errors import ConflictError, NotRisingError, RefusedError
from ...runtime.threads import finish
from ..pki.identity import Identity
from ..replica.replica import Replica
from .bases import remember_base
from .context import PublishContext, signed
from .formats import HeadFormats
from .restore_guard import Backup, surviving_parent, wait_for_metadata, wait_for_peers
from .snapshots import Snapshots
from .stalls import GiveWay, Holders, never
from .version_encoder import Draft, Published, RepairFirstError, VersionEncoder

_FIRST_VERSION: Final = 1
_LAST_VERSION: Final = 2**63 - 1

_ROOM_TRIES: Final = 3
"""The most tries of a publish that lacks room. It may wait for a snapshot, delete old patches, and delete the chain."""
_AS_SNAPSHOT: Final = (
    "the version was sent as a snapshot, because the head's disk lacks room for so large an incremental patch"
)
_NOT_WITHDRAWN: Final = (
    "the signed version could not be deleted from the disk either, "
    "so it may appear if the daemon restarts before the disk has room"
)


@dataclass(frozen=True, slots=True)
class Reservation:
    """The right to publish one version."""

    stream: str
    version: int
    key: Ed25519PrivateKey
    open_stream: Callable[[], Awaitable[int]]
    """Creates the stream if it is new, and returns its epoch."""
    engine_settings: str = ""
    """The declaration to sign with the version."""
    format: Format | None = None
    warnings: tuple[str, ...] = ()


class Publisher:
    """Publishes versions on the head.

    `replica` returns a stream's replica, creating it if needed. `make_way` stops background work on its slots.
    `before_publish` runs before a publish touches them. `snapshots` returns what keeps a stream within its disk.
    """

    def __init__(
        self,
        identity: Identity,
        context: PublishContext,
        replica: Callable[[str], Awaitable[Replica]],
        make_way: Callable[[str], Awaitable[bool]],
        before_publish: Callable[[str], Awaitable[None]] | None = None,
        snapshots: Callable[[str], Snapshots | None] = lambda _stream: None,
    ) -> None:
        self._snapshots = snapshots
        self._before_publish = before_publish
        self._identity = identity
        self._context = context
        self._view, self._records = context.driver.view, context.driver.view.records
        self._replica = replica
        self._make_way = make_way
        self.opened: Callable[[str], Awaitable[None]] = lambda _stream: asyncio.sleep(0)
        """Waits while a stream's slots are being opened, which may raise its high-water mark."""
        self._busy = Holders[str]()
        self._formats = HeadFormats(context)
        self._last: dict[str, tuple[bytes, bytes, bytes]] = {}
        """Per stream, the manifest digest, block checksums and element sums of the version that was published last."""

    async def publish(
        self,
        stream: str,
        directory: Path | Source,
        progress: Callable[[int, int], None],
        *,
        version: int | None = None,
        label: str = "",
        register_only: bool = False,
        streamed: bool = True,
        check: Callable[[Source], None] | None = None,
        engine_settings: str | None = None,
        give_way: GiveWay = never,
        give_way_to_reader: GiveWay = never,
        format: Format | None = None,
    ) -> Published:
        """Publish a directory or an open source, calling `progress(done_bytes, total_bytes)` along the way.

        With `register_only` the hosts already have the bytes, and none are sent. Unless `streamed`, the version is
        announced only when fully encoded. `check` may reject the source by raising.

        Raises RefusedError, ConflictError, MessageError for an invalid stream name, and StorageError for an invalid
        checkpoint or a full disk.
        """
        async with self.reserve(stream, version, engine_settings, give_way, format) as reserved:
            key, number = reserved.key, reserved.version
            source = directory if isinstance(directory, Source) else await asyncio.to_thread(self.scan, directory)
            with source:
                await asyncio.to_thread(self.check_source, source)
                if check is not None:
                    await asyncio.to_thread(check, source)
                await self._begin_stream(stream, key)
                replica, snapshots = await self._replica(stream), self._snapshots(stream)

                async def attempt(*, may_repair: bool, as_snapshot: bool, has_made_room: bool) -> Published:
                    await replica.gate.verified()
                    if self._before_publish is not None and not has_made_room:  # it might fill that room again
                        await self._before_publish(stream)
                    async with replica.building_lock:
                        if snapshots is not None:
                            await snapshots.baseline.settle(source.layout.size, is_base=register_only)
                        replica.gate.publish_advanced()
                        parent = None if as_snapshot else self._parent(stream, replica)
                        checks, sums = self._noted(stream, parent)
                        draft = Draft(
                            stream,
                            self._records.streams[stream].epoch,
                            number,
                            label,
                            secrets.token_bytes(16),
                            secrets.token_bytes(32),
                            source,
                            parent,
                            checks,
                            streamed,
                            sums,
                            may_repair=may_repair,
                            max_patch_bytes=await snapshots.baseline.patch_limit() if snapshots and parent else None,
                            replaces=snapshots.baseline.replaced() if snapshots and as_snapshot else None,
                            engine_settings=reserved.engine_settings,
                            format=reserved.format,
                        )
                        making = VersionEncoder(
                            self._context, draft, replica, key, progress, partial(self._make_way, stream)
                        )
                        made = await making.run(register_only=register_only)
                        self._last[stream] = made.slot.manifest, made.checks, made.sums
                        return made

                with replica.failures.publishing(), replica.gate.publishing(give_way_to_reader):
                    made = await self._retrying(attempt, replica, source.layout.size)
            made = replace(made, warnings=(*reserved.warnings, *made.warnings))
            if register_only and not isinstance(directory, Source):
                # Cumulative patches from the base are made later, from these files.
                base = made.slot.manifest, directory, made.slot.layout
                try:
                    await finish(asyncio.to_thread(remember_base, self._context.catalog, *base))
                except (StorageError, OSError) as error:  # the version exists all the same
                    warning = f"the base's directory was not recorded, so name it as base in config.toml: {error}"
                    return replace(made, warnings=(*made.warnings, warning))
            return made

    async def _retrying(
        self, attempt: Callable[..., Awaitable[Published]], replica: Replica, size_bytes: int
    ) -> Published:
        """Publish, and try again after a repair of the parent, and for as long as room can be made."""
        may_repair, as_snapshot, snapshots = replica.repair_with is not None, False, self._snapshots(replica.stream)
        tries = _ROOM_TRIES
        while True:
            try:
                with named(self._context.store.root.parent):
                    made = await attempt(
                        may_repair=may_repair, as_snapshot=as_snapshot, has_made_room=tries < _ROOM_TRIES
                    )
            except RepairFirstError as error:
                assert replica.repair_with is not None
                await self._make_way(replica.stream)
                await replica.repair_with(error.blocks)
                may_repair = False
            except NoSpaceError:
                if snapshots is None:
                    raise
                tries -= 1
                if tries >= 0 and (await snapshots.wait() or await snapshots.baseline.relieve(size_bytes)):
                    continue
                if as_snapshot or not await snapshots.baseline.takes_snapshot(size_bytes):
                    raise
                as_snapshot = True
            else:
                return replace(made, warnings=(*made.warnings, _AS_SNAPSHOT)) if as_snapshot else made

    @asynccontextmanager
    async def reserve(
        self,
        stream: str,
        version: int | None = None,
        engine_settings: str | None = None,
        give_way: GiveWay = never,
        format: Format | None = None,
    ) -> AsyncIterator[Reservation]:
        """Hold the sole right to publish the next version. Raises RefusedError, ConflictError, MessageError.

        Without `engine_settings` it keeps the latest version's, so that a rollback or a manual publish changes no host.
        """
        check_stream_name(stream)
        await self._busy.end_if_frozen(stream)
        await self._context.driver.fence.confirm()
        is_restored = await wait_for_peers(self._view, self._identity.keys.parent)
        await wait_for_metadata(self._view, stream, is_restored=is_restored)
        await self.opened(stream)
        if self._context.driver.renewal.is_copied:
            raise RefusedError(
                "another daemon runs with the keys of this node, from a copy of its home, so their versions could "
                "conflict: stop one, delete its home, and restart the other"
            )
        key = self._publisher_key(stream)
        main = owner(stream, format)
        is_inherited = self._view.follows(main) and self._context.config().streams.follows(stream, main)
        if not (self._view.follows(stream) or is_inherited):
            raise RefusedError(f"this node does not follow stream {stream}: add it to streams.follow in config.toml")
        if stream in self._busy:
            raise ConflictError(f"a publish to stream {stream} is in progress: wait for it to finish")
        own = self._formats.checked(stream, format)
        if engine_settings is None:
            engine_settings = self._view.engine_settings(self._formats.newest(stream, own))
        number, warnings = self._number(stream, version, own), self._formats.warnings(stream, own)
        begin = partial(self._begin_stream, stream, key)
        with (
            self._busy.holding(stream, give_way),
            self._formats.publishing(stream, number, own),
            self._admitting_leftovers(),
        ):
            yield Reservation(stream, number, key, begin, engine_settings, own, warnings)

    @contextmanager
    def _admitting_leftovers(self) -> Iterator[None]:
        """If a failed version's records could not be deleted, say so in the disk's error."""
        try:
            yield
        except (StorageError, OSError) as error:
            if not self._context.catalog.may_bring_back:
                raise
            raise CatalogError(f"{error}; {_NOT_WITHDRAWN}") from error

    async def make_room(self, stream: str, folder: Path, staged_bytes: int) -> None:
        """Delete data that can be rebuilt, so that a trainer can stage the next version in `folder`."""
        if self.owns(stream) and (snapshots := self._snapshots(stream)):
            await snapshots.before_staging(folder, staged_bytes)

    def scan(self, directory: Path) -> Source:
        """Scan a user's checkpoint. This blocks. It and later reads raise FolderStuckError if its mount hangs.

        Files in RAM, or on a disk that `DiskProbe` watches, are read directly, which is faster.
        """
        mount, files = self._context.mount(directory), Files()
        source = mount.call(scan, directory, mount)
        own = [self._context.store.root, self._context.config().storage.slot_dir]
        with suppress(OSError):
            devices = {files.stat(each).st_dev for each in own}
            if mount.call(files.is_in_memory, directory):
                devices.add(files.stat(directory).st_dev)
            if {device for device, _ in source.inodes()} <= devices:
                source.files = files
        return source

    def check_source(self, source: Source) -> None:
        """Raise RefusedError when a file to be published is one of this node's secrets, whatever name led there."""
        home = self._identity.keys.parent
        secret = [
            *lookup.glob(self._identity.keys, "*"),
            *lookup.glob(home, "invites/*"),
            *(home / name for name in TOKENS),
        ]
        inodes = {(found.st_dev, found.st_ino) for path in secret if (found := lookup.status(path))}
        if inodes & source.inodes():
            raise RefusedError(
                f"{source.directory}: holds keys or tokens of this node, which must not be published: "
                "give the checkpoint a directory of its own"
            )

    def owns(self, stream: str) -> bool:
        """Whether this node publishes the stream."""
        key = self._identity.publisher_key
        record = self._records.streams.get(stream)
        return key is not None and record is not None and record.publisher == key.public_key().public_bytes_raw()

    def is_head_of(self, stream: str) -> bool:
        """Return whether this node publishes the stream, or would create it."""
        if stream in self._records.streams:
            return self.owns(stream)
        return self._identity.publisher_key is not None

    def newest_made(self, stream: str) -> tuple[int, int] | None:
        """Return the (epoch, version) that this node published last.

        The result is None during a publish, in an epoch without versions, and for another node's stream.
        """
        record, mark = self._records.streams.get(stream), self._context.mark(stream)
        if record is None or stream in self._busy or not self.owns(stream):
            return None
        head = self._records.head_header(stream)
        if head is None or head.epoch != record.epoch:
            return None
        made = (mark.epoch, mark.version) if mark is not None else (0, 0)
        if made < (head.epoch, head.version) and self._view.is_seeding(stream):
            backup = Backup.of(self._context.catalog)
            if backup and made <= backup.latest.get(stream, (0, 0)):  # it has no copy to fetch, so the records suffice
                return head.epoch, head.version
        return made

    def is_publishing(self, stream: str) -> bool:
        """Whether a publish is under way."""
        return stream in self._busy

    def holds_back(self, stream: str) -> bool:
        """Return whether background snapshots must wait: during a publish, or on a sharded or foreign stream."""
        return stream in self._busy or not self.owns(stream) or self._view.is_seeding(stream)

    def _publisher_key(self, stream: str) -> Ed25519PrivateKey:
        key = self._identity.publisher_key
        if key is None:
            raise RefusedError(
                "this node has no publisher key: publish on the head, where 'patchswarm init' ran, or see "
                "'patchswarm invite --publish' and 'patchswarm publisher adopt'"
            )
        record = self._records.streams.get(stream)
        if record is None and len(self._records.streams) >= MAX_STREAMS:
            raise RefusedError(
                f"cannot create stream {stream}: the cluster has {MAX_STREAMS} streams, which is the limit; "
                "remove a finished one with 'patchswarm stream delete'"
            )
        if record is None and self._identity.ca_key is None:
            raise RefusedError(
                f"stream {stream} is new, and the cluster's CA key, which creates it, is not in this home: stop the "
                f"daemon, run 'patchswarm publisher adopt {stream} --ca-dir DIR', and start it again"
            )
        if record is not None and record.publisher != key.public_key().public_bytes_raw():
            raise RefusedError(
                f"stream {stream} has another publisher key since epoch {record.epoch}; "
                "'patchswarm publisher adopt' takes it over when its head is lost"
            )
        return key

    def _number(self, stream: str, asked: int | None, own: Format | None) -> int:
        """Return the stream's next number, unless that names another step in one of its formats."""
        free = self._formats.first_free(stream, own)
        if asked is not None and asked < free:
            raise NotRisingError(
                f"version {asked} of {stream} is not free in all of its formats: "
                f"give {free} or higher, or omit the number",
                max(free, self._next_version(stream, None)) - 1,
            )
        return max(self._next_version(stream, asked), free)

    def _next_version(self, stream: str, asked: int | None) -> int:
        head = self._records.head(stream)
        mark = self._context.mark(stream)
        record = self._records.streams.get(stream)
        announced = self._records.head_header(stream)  # a restored head may lack its manifest
        epoch = record.epoch if record else self._records.next_epoch(stream)
        lost = self._context.driver.signed_before.get(stream)  # only the mirror may remember that one
        if lost is not None and lost[0] > epoch:
            raise RefusedError(
                f"stream {stream} has reached epoch {lost[0]}, which this head does not know: connect it to a peer "
                "that does, or publish under another name"
            )
        known = [(each.epoch, each.version) for each in (mark, announced) if each is not None]
        reached, newest = max(filter(None, (*known, lost)), default=(epoch, _FIRST_VERSION - 1))
        if reached < epoch:
            return self._first_of_epoch(stream, asked)
        if mark and mark.epoch >= epoch and (head is None or (head.epoch, head.version) < (mark.epoch, mark.version)):
            raise RefusedError(
                f"version {mark.version} of {stream} was committed here, but its manifest is missing "
                "(was the catalog rebuilt?): connect this node to a peer that has it, then publish again"
            )
        if newest >= _LAST_VERSION:
            raise RefusedError(
                f"stream {stream} has reached version {newest}, the maximum: unless you published it, "
                "the publisher key is stolen; 'patchswarm publisher rotate' starts a new epoch"
            )
        if asked is None:
            return newest + 1
        if (announced is not None or lost) and asked <= newest:
            raise NotRisingError(
                f"version {asked} of {stream} is not above the latest, {newest}: "
                f"give a higher number, or omit it to get {newest + 1}",
                newest,
            )
        return asked

    def _first_of_epoch(self, stream: str, asked: int | None) -> int:
        """Return a new epoch's first version, which continues the numbering unless a stolen key exhausted it."""
        if asked is not None:
            return asked
        before = (self._context.mark(stream), self._records.head(stream), self._records.head_header(stream))
        return max((each.version for each in before if each and each.version < RUN_UP), default=_FIRST_VERSION - 1) + 1

    async def _begin_stream(self, stream: str, key: Ed25519PrivateKey) -> int:
        """Have the CA bind a new stream's name to this node's key. Return the stream's epoch."""
        if stream not in self._records.streams:
            assert self._identity.ca_key is not None
            record = StreamRecord(stream, self._records.next_epoch(stream), key.public_key().public_bytes_raw())
            await self._context.store_and_announce([signed(ObjectKind.STREAM, record, self._identity.ca_key)])
        return self._records.streams[stream].epoch

    def _noted(self, stream: str, parent: Slot | None) -> tuple[bytes, bytes]:
        """Return the parent's block checksums and element sums. They are empty unless this process published it."""
        made, checks, sums = self._last.get(stream, (b"", b"", b""))
        return (checks, sums) if parent is not None and parent.manifest == made else (b"", b"")

    def _parent(self, stream: str, replica: Replica) -> Slot | None:
        """Return the slot with the latest version that is not lost. Without one, the next version is a snapshot."""
        head = self._records.head_digest(stream)
        slot = None if head is None else replica.slots.find(head) or surviving_parent(self._context.driver, replica)
        record = self._records.streams.get(stream)
        here = replica.current()
        deleted = self._records.deleted.get(stream, 0)
        if slot is None and here is not None and record is not None and deleted < here.epoch < record.epoch:
            known = self._records.head(stream)
            if known is None or known.epoch < record.epoch:
                slot = here  # a new epoch continues from the local version, whatever the old key signed later
        return None if slot is None or slot.withdrawn or slot.suspect else slot
