"""Keep the head's pins in the mirror.

The head's state lists each pin with the key of its objects. A replacement inherits that list, and downloads a pin only
when it is used, so that a model's worth of bytes for each does not delay the next step.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from ....protocol.backoff import doubled
from ....storage.errors import StorageError
from ....storage.pins import Checkout, PinStore, VersionId
from ....storage.space import Space
from ...errors import DaemonError, UnreachableError
from ...errors.bucket import BucketError
from ...net.driver import SwarmDriver
from ...runtime.threads import finish
from .. import audit
from .format import folder_of
from .pin_objects import PinObjects, prefix_of

if TYPE_CHECKING:
    from ..bucket import Bucket

PINS: Final = "mirrored pins"
"""The catalog's key for the pins and their keys."""
TURN_S: Final = 1.0
_FAILURES: Final = (DaemonError, StorageError, OSError)


class PinMirror:
    """The pins that the mirror holds or should hold. It outlasts changes of `mirror.url`."""

    def __init__(self, driver: SwarmDriver, store: PinStore, space: Space) -> None:
        self.barrier = driver.state_barrier
        self._driver, self._store, self._space = driver, store, space
        self._folder = folder_of(driver.node, "pins")
        self._bucket: Bucket | None = None
        self._keys: dict[VersionId, bytes] = {}
        self._whole: set[VersionId] = set()
        self._errors: dict[VersionId | None, str] = {}  # None stands for all pins
        self._due, self._progress = asyncio.Event(), asyncio.Event()
        self._load()
        self.barrier.reloads.append(self._load)

    def of(self, stream: str) -> list[VersionId]:
        """Return a stream's pins, whether or not this home has their files."""
        return [pin for pin in self._keys if pin.stream == stream]

    def problems(self) -> list[str]:
        """Name the pins that a replacement would not get."""
        return [
            f"pinned version {pin.version} of {pin.stream} is not mirrored: {cause}"
            for pin in self._keys
            if (cause := self._cause(pin))
        ]

    async def add(self, pin: VersionId) -> None:
        """Have a pin of this home uploaded, and with `mirror.fence`, wait for that. Raises UnreachableError."""
        self._whole.discard(pin)
        self._errors = {each: cause for each, cause in self._errors.items() if each not in (pin, None)}
        self._due.set()
        while self.barrier.is_required() and pin not in self._whole:
            self._progress.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TURN_S):
                    await self._progress.wait()
            if not self._store.has(pin):
                raise UnreachableError(f"version {pin.version} of {pin.stream} was unpinned meanwhile", remedy="")
            if cause := self._cause(pin) if self._bucket else "the mirror is not in use":
                raise UnreachableError(
                    f"version {pin.version} of {pin.stream} is pinned on this head, but a replacement would lose it "
                    f"({cause})",
                    remedy="the daemon keeps trying; pin it again to wait for the upload",
                )

    async def remove(self, pin: VersionId) -> None:
        """Forget a pin whose files have left the home, and have its objects deleted. Raises StorageError."""
        async with self.barrier.lock:
            await self._replace({each: key for each, key in self._keys.items() if each != pin})
        self._due.set()

    async def download(self, pin: VersionId, folder: Path, threads: int) -> Checkout:
        """Write a pin's files into a new directory. Raises BucketError and StorageError."""
        if self._bucket is None or pin not in self._keys:
            raise BucketError("this node does not use the mirror that has it")
        return await PinObjects(self._bucket, self._folder, pin, self._keys[pin]).download(folder, self._space, threads)

    async def run(self, bucket: Bucket, write_state: Callable[[], Awaitable[None]]) -> None:
        """Upload, audit and delete until cancelled."""
        self._bucket, failures, objects = bucket, 0, 0
        try:
            while True:
                self._due.clear()
                try:
                    objects = await self._synchronize(bucket, write_state)
                except _FAILURES as error:
                    self._errors[None] = str(error)
                self._progress.set()
                failures, wait_s = failures + 1 if self._errors else 0, audit.interval_s(objects)
                with contextlib.suppress(TimeoutError):
                    idle_s = wait_s if self._keys else None
                    async with asyncio.timeout(doubled(TURN_S, failures, wait_s) if failures else idle_s):
                        await self._due.wait()
        finally:
            self._bucket, self._whole, self._errors = None, set(), {}

    async def _synchronize(self, bucket: Bucket, write_state: Callable[[], Awaitable[None]]) -> int:
        """Make the mirror agree with the pins, and return how many objects it had."""
        await write_state()  # this reads it first, which may replace the keys
        keys = await self._register()
        await write_state()
        listed: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for name, size in (await bucket.sizes(self._folder)).items():
            prefix, _, part = name.partition("-")
            listed[prefix][part] = size
        self._errors.pop(None, None)
        for pin, key in keys.items():
            objects, sizes = PinObjects(bucket, self._folder, pin, key), listed[prefix_of(key)]
            try:
                if self._store.has(pin):
                    local = await asyncio.to_thread(self._store.describe, pin)
                    await objects.upload(local, sizes, self._driver.peers.chunk_io.throttle_upload)
                elif not objects.is_whole(sizes):
                    raise BucketError(
                        "neither this head nor the mirror has all of it", remedy="pin it again, or unpin it"
                    )
            except _FAILURES as error:
                self._whole.discard(pin)
                self._errors[pin] = str(error)
            else:
                if self._keys.get(pin) == key:
                    self._whole.add(pin)
                self._errors.pop(pin, None)
            self._progress.set()
        if unpinned := sorted(listed.keys() - set(map(prefix_of, keys.values()))):
            await self._driver.fence.check()  # after the listing, which therefore has no object of a later head
            await bucket.delete(f"{self._folder}/{prefix}-{part}" for prefix in unpinned for part in listed[prefix])
        return sum(map(len, listed.values()))

    async def _register(self) -> dict[VersionId, bytes]:
        """Give each new pin a key, and drop those of deleted streams."""
        gossip = self._driver.swarm.gossip
        async with self.barrier.lock:
            streams = sorted(gossip.streams)
            local = await asyncio.to_thread(lambda: [pin for stream in streams for pin in self._store.list(stream)])
            live = (pin for pin in (*self._keys, *local) if pin.epoch > gossip.deleted.get(pin.stream, -1))
            await self._replace({pin: self._keys.get(pin) or secrets.token_bytes(32) for pin in live if pin.manifest})
        return self._keys

    async def _replace(self, keys: dict[VersionId, bytes]) -> None:
        try:
            if keys != self._keys:
                await finish(asyncio.to_thread(self._driver.catalog.put, PINS, msgspec.json.encode([*keys.items()])))
        finally:
            self._load()

    def _load(self) -> None:
        stored = self._driver.catalog.get(PINS) or b"[]"
        self._keys = dict(msgspec.json.decode(stored, type=list[tuple[VersionId, bytes]]))
        self._whole.intersection_update(self._keys)
        self._errors = {pin: cause for pin, cause in self._errors.items() if pin is None or pin in self._keys}

    def _cause(self, pin: VersionId) -> str:
        return "" if pin in self._whole else self._errors.get(pin) or self._errors.get(None, "")
