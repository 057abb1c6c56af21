"""Keep the head's pins in the mirror.

The head's state lists each pin with the key of its objects. A replacement inherits that list, and downloads a pin only
when it is used, so that a model's worth of bytes for each does not delay the next step. Each pin's key also lies
beside its objects, so a pin outlasts the loss of the state. Only the objects of a pin that was dropped are deleted.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from .....protocol.backoff import doubled
from .....protocol.errors import SealError
from .....storage.errors import StorageError
from .....storage.pins import Checkout, PinStore, VersionId
from .....storage.space import Space
from ....errors import DaemonError, UnreachableError
from ....errors.bucket import BucketError, NotThereError, TooLongError
from ....runtime.threads import finish, within
from ...net.driver import SwarmDriver
from .. import audit
from .format import folder_of, seal, unseal
from .pin_list import PINS, PinList
from .pin_objects import PinObjects, prefix_of

if TYPE_CHECKING:
    from ..bucket import Bucket

TURN_S: Final = 1.0
_KEY: Final = "key"
_MAX_KEY_BYTES: Final = 1 << 16
_FAILURES: Final = (DaemonError, StorageError, OSError)


class PinMirror:
    """The pins that the mirror holds or should hold. It outlasts changes of `mirror.url`."""

    def __init__(self, driver: SwarmDriver, store: PinStore, space: Space) -> None:
        self.barrier = driver.state_barrier
        self._driver, self._store, self._space = driver, store, space
        self._folder = folder_of(driver.node, "pins")
        self._bucket: Bucket | None = None
        self._keys: dict[VersionId, bytes] = {}
        self._strays: list[str] = []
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
        return self._strays + [
            f"pinned version {pin.version} of {pin.stream} is not mirrored: {cause}"
            for pin in self._keys
            if (cause := self._cause(pin))
        ]

    async def add(self, pin: VersionId) -> None:
        """Have a pin of this home uploaded, and with `mirror.fence`, wait for that. Raises UnreachableError."""
        if not self.barrier.is_mirrored():
            return
        async with self.barrier.lock:
            await self._change(add=[pin])
        self._whole.discard(pin)
        self._errors = {each: cause for each, cause in self._errors.items() if each not in (pin, None)}
        self._due.set()
        while self.barrier.is_required() and pin not in self._whole:
            self._progress.clear()
            await within(TURN_S, self._progress.wait())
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
            order = pin.epoch, pin.version  # all that is known of a pin with a damaged record
            await self._change(drop=[each for each in self.of(pin.stream) if (each.epoch, each.version) == order])
        self._due.set()

    async def download(self, pin: VersionId, folder: Path, threads: int) -> Checkout:
        """Write a pin's files into a new directory. Raises BucketError and StorageError."""
        if self._bucket is None or pin not in self._keys:
            raise BucketError("this node does not use the mirror that holds this pinned version")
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
                idle_s = wait_s if self._keys or self._strays else None
                await within(doubled(TURN_S, failures, wait_s) if failures else idle_s, self._due.wait())
        finally:
            self._bucket, self._whole, self._errors, self._strays = None, set(), {}, []

    async def _synchronize(self, bucket: Bucket, write_state: Callable[[], Awaitable[None]]) -> int:
        """Make the mirror agree with the pins, and return how many objects it had."""
        listed: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for name, size in (await bucket.sizes(self._folder)).items():
            prefix, _, part = name.partition("-")
            listed[prefix][part] = size
        undeleted = []
        if dropped := sorted(listed.keys() & self._list.dropped):  # first, because a full store takes no write
            try:
                await self._driver.fence.check()
                await bucket.delete(f"{self._folder}/{prefix}-{part}" for prefix in dropped for part in listed[prefix])
            except BucketError as error:
                undeleted.append(f"an unpinned version cannot be deleted from the mirror: {error}")
        await write_state()  # this reads it first, which may change the list
        self._strays = undeleted + await self._adopt(bucket, listed)
        await self._register()
        keys = self._keys
        await write_state()
        self._errors.pop(None, None)
        if (listed.keys() - dropped).intersection(self._list.dropped):
            self._due.set()
        for pin, key in keys.items():
            objects, sizes = PinObjects(bucket, self._folder, pin, key), listed[prefix_of(key)]
            try:
                sealed = seal(PinList(((pin, key),)).encode(), prefix_of(key), self._driver.identity.node_key)
                if sizes.get(_KEY) != len(sealed):
                    await bucket.put(f"{self._folder}/{prefix_of(key)}-{_KEY}", sealed)
                if self._store.has(pin):
                    local = await asyncio.to_thread(self._store.describe, pin)
                    await objects.upload(local, sizes, self._driver.peers.chunk_io.throttle_upload)
                elif not objects.is_whole(sizes):
                    raise BucketError(
                        "neither this head nor the mirror has a complete copy of the pinned version",
                        remedy="pin it again, or unpin it",
                    )
            except _FAILURES as error:
                self._whole.discard(pin)
                self._errors[pin] = str(error)
            else:
                if self._keys.get(pin) == key:
                    self._whole.add(pin)
                self._errors.pop(pin, None)
            self._progress.set()
        return sum(map(len, listed.values()))

    async def _adopt(self, bucket: Bucket, listed: Mapping[str, Mapping[str, int]]) -> list[str]:
        """Add the mirror's unlisted pins to the list, as after the loss of the state.

        Returns a problem for each one whose key cannot be read.
        """
        strays = []
        for prefix in sorted(listed.keys() - {*map(prefix_of, self._keys.values()), *self._list.dropped}):
            try:
                got = await bucket.get(f"{self._folder}/{prefix}-{_KEY}", _MAX_KEY_BYTES)
                found = PinList.decode(unseal(got.data if got else b"", prefix, self._driver.identity.node_key))
            except (NotThereError, TooLongError, SealError):
                strays.append(f"{bucket.url}/{self._folder}/{prefix}-* is a pin without a key: restore or delete it")
                continue
            async with self.barrier.lock:
                pin = found.keys[0][0]
                if key := self._keys.get(pin):  # of two copies, a whole one stays
                    if PinObjects(bucket, self._folder, pin, key).is_whole(listed.get(prefix_of(key), {})):
                        found = PinList(dropped=(prefix,))
                    else:
                        found = PinList(found.keys, (prefix_of(key),))
                await self._merge(found)
        return strays

    async def _register(self) -> None:
        """Drop the pins of deleted streams. With `mirror.fence`, add the local pins that the list lacks."""
        gossip = self._driver.view.records
        async with self.barrier.lock:
            streams = sorted(gossip.streams) if self.barrier.is_required() else []
            local = await asyncio.to_thread(lambda: [pin for stream in streams for pin in self._store.list(stream)])
            await self._change(
                add=[pin for pin in local if pin.manifest and pin.epoch > gossip.deleted.get(pin.stream, -1)],
                drop=[pin for pin in self._keys if pin.epoch <= gossip.deleted.get(pin.stream, -1)],
            )

    async def _change(self, *, add: Iterable[VersionId] = (), drop: Iterable[VersionId] = ()) -> None:
        new = tuple((pin, secrets.token_bytes(32)) for pin in add if pin not in self._keys)
        await self._merge(PinList(new, tuple(prefix_of(self._keys[pin]) for pin in drop)))

    async def _merge(self, other: PinList) -> None:
        try:
            if (merged := self._list.merged(other)) != self._list:
                await finish(asyncio.to_thread(self._driver.catalog.put, PINS, merged.encode()))
        finally:
            self._load()

    def _load(self) -> None:
        self._list = PinList.decode(self._driver.catalog.get(PINS))
        self._keys = dict(self._list.keys)
        self._whole.intersection_update(self._keys)
        self._errors = {pin: cause for pin, cause in self._errors.items() if pin is None or pin in self._keys}

    def _cause(self, pin: VersionId) -> str:
        return "" if pin in self._whole else self._errors.get(pin) or self._errors.get(None, "")
