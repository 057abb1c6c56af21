"""Roll back to, pin and export versions that have left the slots."""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
import structlog

from ....protocol.gossip.formats import formats_of, main_stream, tags_of
from ....protocol.gossip.records import Records
from ....protocol.wire.manifest import STEP_BYTES, Format
from ....storage.errors import NotRetainedError, StorageError
from ....storage.files import Files, remove_tree
from ....storage.pins import Checkout, PinStore, VersionId
from ...errors import ConflictError, DaemonError, RefusedError
from ...errors.bucket import BucketError
from ...ipc.errors import (
    NotPublisherError,
    PublishBusyError,
    UnavailableError,
    UnknownStreamError,
    UnknownVersionError,
    VersionNotReadyError,
    require_published,
)
from ...ipc.schemas import PublishRequest, PublishResult, VersionInfo
from ...runtime.threads import Reserved, finish, owned
from ..api.backend import LocalService
from ..mirror.state.pins import PinMirror
from ..publish.context import PublishContext
from ..publish.publisher import Publisher
from ..publish.rollback import RollbackStep
from ..replica.copies import Copy
from ..replica.replica import Replica
from .checkout import CheckoutBuilder, local_copies

_log: Final = structlog.get_logger(__name__)


class History:
    """The older versions of this node's streams. Implements `api.backend.HistoryBackend`.

    `catch_up` waits until a restored head knows the versions that are newer than its backup. With `publishing`, a head
    that has no copy of the model rolls back by an incremental patch too. `mirror` adds the pins of the head that this
    one replaced.
    """

    def __init__(
        self,
        service: LocalService,
        replicas: Mapping[str, Replica],
        gossip: Records,
        builder: CheckoutBuilder,
        pins: PinStore,
        catch_up: Callable[[], Awaitable[object]] | None = None,
        publishing: tuple[PublishContext, Publisher] | None = None,
        mirror: PinMirror | None = None,
    ) -> None:
        self._mirror = mirror
        self._publishing = publishing
        self._catch_up = catch_up
        self._service = service
        self._replicas = replicas
        self._gossip = gossip
        self._builder = builder
        self._pins = pins
        self._threads = Reserved("pins")  # a gateway lists versions, and must not queue behind syncs
        self._readers: Counter[VersionId] = Counter()
        # Each checkout takes a model's worth of disk. Exports queue apart, so a slow reader cannot delay a rollback.
        self._exporting = asyncio.Lock()
        self._changing = asyncio.Lock()

    def is_reading(self, stream: str) -> bool:
        """Return whether a version of the stream is being rebuilt or read."""
        return any(each.stream == stream for each in self._readers)

    async def pins(self, stream: str) -> list[VersionInfo]:
        """Return the stream's pinned versions."""
        return [_pinned(pin) for pin in await self._live_pins(stream)]

    async def _live_pins(self, stream: str) -> list[VersionId]:
        """Return a stream's pins, except those from before a deletion, which are about to be removed."""
        pins = await self._threads.do(self._pins.list, stream)
        if self._mirror is not None:
            here = {(pin.epoch, pin.version) for pin in pins}
            pins += [pin for pin in self._mirror.of(stream) if (pin.epoch, pin.version) not in here]
        return [pin for pin in pins if pin.epoch > self._gossip.deleted.get(stream, -1)]

    async def _pinned_files(self, stream: str) -> dict[bytes, Path]:
        here = filter(self._pins.has, await self._live_pins(stream))
        return {pin.manifest: self._pins.files_of(pin) for pin in here if pin.manifest}

    @asynccontextmanager
    async def export(self, stream: str, version: int | None) -> AsyncIterator[Checkout]:
        """Provide a verified copy of a retained version while the context lasts."""
        async with self._exporting, self._checkout(*await self.find(stream, version)) as checkout:
            yield checkout

    async def rollback(self, stream: str, version: int, label: str) -> PublishResult:
        """Publish a retained version's files as the next version, in each of the stream's formats that has it."""
        if self._catch_up is not None:
            await self._catch_up()
        stream = main_stream(self._gossip, stream)
        if not self._service.status(stream).publisher:
            raise NotPublisherError(f"this node does not publish {stream}", remedy="run the rollback on its head")
        async with self._changing:
            label, results, failures = label or f"rollback to {version}", [], []
            for each, own in (await self._formats_with(stream, version) or {stream: None}).items():
                try:
                    results.append(await self._roll_back(each, version, label, own))
                except (DaemonError, StorageError) as error:
                    failures.append((each, error))
                    if not results and isinstance(error, PublishBusyError):  # that step would replace the others
                        break
        if failures and results:
            done = ", ".join(each.stream for each in results)
            raise UnavailableError(
                f"{done} went back to version {version}, but {failures[0][0]} did not: {failures[0][1]}",
                remedy="roll back again, or publish without that format",
            ) from failures[0][1]
        if failures:
            raise failures[0][1]
        if len({each.version for each in results}) > 1:
            numbers = ", ".join(f"{each.version} in {each.stream}" for each in results)
            raise PublishBusyError(
                "another publish ran between the rollbacks of two formats, "
                f"so version {version} was republished as {numbers}",
                remedy="stop the trainer, and roll back again",
            )
        first, *others = results
        warnings = [*first.warnings, *(f"{each.stream}: {text}" for each in others for text in each.warnings)]
        return msgspec.structs.replace(first, warnings=warnings)

    async def _formats_with(self, stream: str, version: int) -> dict[str, Format | None]:
        """Return the formats to roll back, by stream. Dropped formats count only if no other has the version."""
        having = []
        for member in formats_of(self._gossip, stream):
            with suppress(UnknownVersionError, UnknownStreamError, VersionNotReadyError):
                having.append((member, (await self.find(member.stream, version))[0]))
        having = [each for each in having if not each[0].is_dropped] or having
        # A replaced head, or one of 0.5.0, may have given the number to another step. The current epoch's counts.
        having.sort(key=lambda each: each[1].epoch != each[0].latest.epoch)
        steps = [(member, self._step_of(found)) for member, found in having]
        known = next((step for _, step in steps if step is not None), None)
        chosen = [member for member, step in steps if step in {known, None}]
        if not all(each.name for each in chosen):
            return {}
        step, tags = secrets.token_bytes(STEP_BYTES), tags_of(each.name for each in chosen)
        return {each.stream: Format(each.name, each.stream != stream, step, tags) for each in chosen}

    def _step_of(self, version: VersionId) -> bytes | None:
        """Return `Format.step`, b"" for a version without a format, or None if its manifest has expired."""
        manifest = self._gossip.manifests.get(version.manifest)
        return None if manifest is None else manifest.format.step if manifest.format else b""

    async def _roll_back(self, stream: str, version: int, label: str, own: Format | None) -> PublishResult:
        (wanted, pinned), replica = await self.find(stream, version), self._replicas[stream]
        await replica.apply_pending("a rollback")
        copies = await local_copies(replica, await self._pinned_files(stream))
        if result := await self._step_back(wanted, label, copies, own):
            return result
        async with self._checkout(wanted, pinned) as checkout:
            copy = Copy.of_files(wanted.manifest, checkout.files, checkout.layout)
            request = PublishRequest(directory=str(checkout.files), label=label, allow_incomplete=True, format=own)
            return await self._step_back(wanted, label, [copy], own) or await self._service.publish(
                stream, request, lambda _: None
            )

    async def _step_back(
        self, wanted: VersionId, label: str, copies: Sequence[Copy], own: Format | None
    ) -> PublishResult | None:
        """Roll back without files. Returns None if a slot has the latest version, or a version cannot be read."""
        replica = self._replicas[wanted.stream]
        if self._publishing is None or replica.slots.find(self._gossip.head_digest(wanted.stream) or b""):
            return None
        context, publisher = self._publishing
        try:
            async with publisher.reserve(wanted.stream, format=own) as reserved:
                step = RollbackStep(context, reserved, replica.reader, wanted.manifest, copies)
                return await step.publish(label)
        except NotRetainedError as error:
            _log.warning("the rollback needs a copy of the model on this node", stream=wanted.stream, reason=str(error))
            return None
        except RefusedError as error:
            raise NotPublisherError(str(error), remedy="") from None
        except ConflictError as error:
            raise PublishBusyError(str(error), remedy="") from None

    async def pin(self, stream: str, version: int | None) -> VersionInfo:
        """Keep a copy of a retained version until it is unpinned, in each format that this node has of it.

        An existing pin is verified. The result describes the first format. A dropped format is pinned if it can be.
        """
        dropped = {each.stream for each in formats_of(self._gossip, stream) if each.is_dropped}
        pins, lost = list[VersionInfo](), list[UnknownVersionError]()
        for wanted, _ in await self._in_formats(stream, version):
            try:
                pins.append(await self._pin(wanted.stream, wanted.version))
            except UnknownVersionError as error:
                if wanted.stream not in dropped:
                    raise
                lost.append(error)
        if not pins:
            raise lost[0]
        return pins[0]

    async def _in_formats(self, stream: str, version: int | None) -> list[tuple[VersionId, bool]]:
        """Call `find` for each of a stream's formats that this node follows and that has the version."""
        followed = [each.stream for each in formats_of(self._gossip, stream) if each.stream in self._replicas]
        if version is None:
            here = (self._service.status(each).current for each in followed)
            version = max((each.version for each in here if each), default=None)
        found = []
        for each in followed:
            with suppress(UnknownVersionError):
                found.append(await self.find(each, version))
        return found or [await self.find(followed[0] if followed else stream, version)]

    async def _pin(self, stream: str, version: int) -> VersionInfo:
        async with self._changing:
            wanted, pinned = await self.find(stream, version)
            async with self._checkout(wanted, pinned) as checkout:
                if not self._pins.has(wanted):
                    await finish(asyncio.to_thread(self._pins.add, checkout))
        if self._mirror is not None:
            await self._mirror.add(wanted)
        return _pinned(wanted)

    async def unpin(self, stream: str, version: int | None) -> None:
        """Delete a version's pinned copies, in all formats."""
        async with self._mirror.barrier.changing() if self._mirror else nullcontext(), self._changing:
            found = await self._in_formats(stream, version)
            name = f"version {found[0][0].version} of {stream}"
            if not (pins := [wanted for wanted, pinned in found if pinned]):
                raise UnknownVersionError(f"{name} is not pinned on this node")
            for wanted in pins:
                if wanted in self._readers:
                    raise UnavailableError(f"{name} is being read", remedy="try again when the pull has ended")
                if self._pins.has(wanted):
                    await finish(asyncio.to_thread(self._pins.remove, wanted))
                if self._mirror is not None:
                    await self._mirror.remove(wanted)

    async def find(self, stream: str, version: int | None) -> tuple[VersionId, bool]:
        """Return the version with this number in the newest epoch that has one, and whether it is pinned."""
        current = self._service.status(stream).current
        number = current.version if version is None and current else version
        pins = await self._live_pins(stream)
        known = pins + [
            VersionId(stream, each.epoch, each.version, name, each.label, each.size)
            for name, each in self._gossip.manifests.items()
            if each.stream == stream
        ]
        found = max((each for each in known if each.version == number), key=lambda each: each.epoch, default=None)
        if found is None:
            require_published(stream, number, [each.version for each in known])
            raise UnknownVersionError(f"stream {stream} has no version {'yet' if number is None else number}")
        return found, found in pins

    @asynccontextmanager
    async def _checkout(self, wanted: VersionId, pinned: bool) -> AsyncIterator[Checkout]:
        replica, scratch = self._replicas[wanted.stream], None
        self._readers[wanted] += 1
        try:
            if pinned and self._pins.has(wanted):
                yield await asyncio.to_thread(self._pins.open, wanted, replica.threads)
            else:
                scratch = await owned(self._pins.make_scratch, Path.rmdir)
                yield await self._build(replica, wanted, scratch, {}, pinned=pinned)
        finally:
            self._readers -= Counter([wanted])
            if scratch is not None:
                await finish(asyncio.to_thread(remove_tree, Files(), scratch))

    async def copy(self, wanted: VersionId, scratch: Path, starts: Mapping[bytes, Path]) -> Checkout:
        """Make a verified copy in the empty directory `scratch`. `starts` are further copies, by manifest digest."""
        pinned = wanted in await self._live_pins(wanted.stream)
        if not (pinned and self._pins.has(wanted)):
            return await self._build(self._replicas[wanted.stream], wanted, scratch, starts, pinned=pinned)
        async with self._checkout(wanted, pinned) as pin:
            await finish(asyncio.to_thread(shutil.copytree, pin.files, scratch / "files"))
            return replace(pin, files=scratch / "files")

    async def _build(
        self, replica: Replica, wanted: VersionId, scratch: Path, starts: Mapping[bytes, Path], *, pinned: bool
    ) -> Checkout:
        """Make a version from what the fleet retains, or else from its pin in the mirror."""
        try:
            starts = {**starts, **await self._pinned_files(wanted.stream)}
            return await self._builder.build(replica, wanted, scratch, starts)
        except UnknownVersionError:
            if not pinned or self._mirror is None:
                raise
        try:
            return await self._mirror.download(wanted, scratch / "mirrored", replica.threads)
        except BucketError as error:
            name = f"pinned version {wanted.version} of {wanted.stream}"
            raise UnavailableError(f"cannot read {name} from the mirror: {error}", remedy="") from None


def _pinned(pin: VersionId) -> VersionInfo:
    return VersionInfo(
        stream=pin.stream,
        epoch=pin.epoch,
        version=pin.version,
        label=pin.label,
        manifest=pin.manifest.hex(),
        size_bytes=pin.size_bytes,
        proven=False,
        pinned=True,
    )
