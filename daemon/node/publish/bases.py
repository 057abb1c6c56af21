"""Keep track of the directories that `publish --base` registered, from which rollbacks and cumulative patches start.

They belong to the user, who may delete them or save another checkpoint over them at any time. One whose mount hangs
counts as lost until it answers.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from ....protocol.chain.durability import Holding, find_recipe
from ....protocol.chain.snapshot_policy import registered_bases
from ....protocol.ids import digest
from ....protocol.wire.layout import Layout
from ....protocol.wire.manifest import Transition
from ....storage.catalog.database import Catalog
from ....storage.checkpoint.base import BaseSource, verify_base
from ....storage.errors import BaseDiffersError, BaseUnreadableError, FolderStuckError, StorageError
from ....storage.files import Files
from ....storage.slots.disk.page_cache import write_back
from ...config.schema import Stream
from ...runtime.mount import Mount
from ..replica.copies import Copy
from ..replica.replica import Replica
from .context import PublishContext

_INTACT: Final = b"+"
_ALTERED: Final = b"-"

_Files = tuple[bytes, Path, bytes]
"""A base's manifest digest, directory and stamp."""


def base_setting(manifest: bytes) -> str:
    """The catalog's key for the directory of a registered base."""
    return f"base/{manifest.hex()}"


def remember_base(catalog: Catalog, manifest: bytes, directory: Path, layout: Layout) -> None:
    """Record the directory that has just been published as the base with this manifest digest."""
    catalog.put(_verdict_setting(manifest), _stamp(Mount(directory), directory, layout) + _INTACT)
    catalog.put(base_setting(manifest), os.fsencode(directory))  # last, or a check in between would hash the base


def _verdict_setting(manifest: bytes) -> str:
    """The catalog's key for the result of a base's last verification, stored with the stamp that it had then."""
    return f"base verdict/{manifest.hex()}"


def _stamp(mount: Mount, directory: Path, layout: Layout) -> bytes:
    """Hash the sizes and times of a base's files. Return b"" if one of them is missing. Raises FolderStuckError."""
    try:
        found = mount.call(lambda: [mount.stat(directory / file.path) for file in layout.files])
    except OSError:
        return b""
    return digest(ascii([(each.st_ino, each.st_size, each.st_mtime_ns) for each in found]).encode())


class Bases:
    """The registered bases of one stream on this node."""

    def __init__(self, context: PublishContext, replica: Replica, options: Stream) -> None:
        self._context = context
        self._replica = replica
        self._configured = options.base
        self._layouts: dict[bytes, Layout] = {}
        self._lent: _Files | None = None
        self._checking = asyncio.Lock()
        self._syncing: dict[Path, Mount] = {}  # not shared, because a long sync says nothing about reads
        self._synced: tuple[bytes, Path] | None = None  # by a sync that was given up, and has ended since
        self._hashed: set[_Files] = set()  # since the replica last had a slot
        self._reported: object = None

    def any(self) -> bool:
        """Return whether the stream has a base."""
        return bool(registered_bases(self._routes()))

    def stranded(self, lost: Collection[bytes], versions: Iterable[bytes]) -> bytes | None:
        """Return the first of these manifests that can be rebuilt only from one of the bases in `lost`."""
        if not lost:
            return None
        driver, stream = self._context.driver, self._replica.stream
        stored, intact = driver.view.complete(stream), registered_bases(self._routes()).keys() - lost
        attempts, reached = {each.attempt for each in stored}, set[bytes]()
        for name in (each for each in versions if each not in reached):
            if recipe := find_recipe([name], stored, {driver.node: Holding(intact, attempts)}):
                reached.update(patch.target for patch in recipe.chain)
            elif find_recipe([name], stored, {driver.node: Holding(lost, attempts)}):
                return name
        return None

    def sync(self, manifest: bytes) -> None:
        """Make the files of an intact base survive a power cut. This blocks. Raises FolderStuckError."""

        def write(directory: Path) -> None:
            with suppress(OSError):  # a read-only file system may refuse, and has nothing to write
                write_back(Files(), directory, self._layouts[manifest])
            self._synced = manifest, directory

        if (directory := self.directory(manifest)) and (manifest, directory) != self._synced:
            self._syncing.setdefault(directory, Mount(directory)).call(write, directory)
        self._synced = None

    def _routes(self) -> list[Transition]:
        return self._context.driver.view.records.routes(self._replica.stream)

    def directory(self, manifest: bytes) -> Path | None:
        """Return where a base was published from or, if that is gone, where the configuration has it."""
        stored = self._context.catalog.get(base_setting(manifest))
        published = Path(os.fsdecode(stored)) if stored else None
        with suppress(FolderStuckError):
            if published and (not self._configured or self._context.mount(published).call(published.is_dir)):
                return published
        return self._configured

    async def check(self) -> tuple[dict[bytes, Path], dict[bytes, str]]:
        """Return the directories of the intact bases, and what is wrong with the others, both by manifest digest.

        Files are read only if their sizes or times have changed. A base whose metadata is not here yet is left out.
        """
        usable, lost, lists = {}, {}, self._replica.metadata
        for manifest in registered_bases(self._routes()):
            if (layout := self._layouts.get(manifest) or await lists.layout_of(manifest)) is None:
                continue
            self._layouts[manifest] = layout
            directory = await asyncio.to_thread(self.directory, manifest)
            try:
                if directory is None:
                    lost[manifest] = "its base has no known directory; name a copy as base in config.toml"
                elif await self._is_intact(manifest, directory, layout):
                    usable[manifest] = directory
                else:
                    lost[manifest] = (
                        f"its base {directory} was deleted or changed; put it back if you need those versions"
                    )
            except FolderStuckError as error:
                lost[manifest] = f"its base {error}"
        return usable, lost

    async def lend(self) -> None:
        """Make a base the replica's local base, for only as long as it has no slot, as after a power cut.

        Raises StorageError, ProtocolError and OSError.
        """
        replica = self._replica
        if await self._needed() != self._lent:
            async with replica.exclusive():
                await self._lend(await self._needed())
        if replica.slots.slots():
            self._hashed.clear()
            if replica.failures.last is self._reported:
                replica.failures.last = None

    async def _lend(self, files: _Files | None) -> None:
        replica, base = self._replica, self._replica.base
        if self._lent and base.source:
            base.source.close()
            base.source = self._lent = None
        try:
            if files:
                base.source, self._lent = await self._open(files), files
        except (StorageError, OSError) as error:
            replica.failures.report_postponed(str(error))
            self._reported = replica.failures.last
            raise
        finally:
            replica.versions.advertise()
            replica.schedule.wake()

    async def _needed(self) -> _Files | None:
        """Return the base from which a replica without a version should start."""
        replica, view = self._replica, self._context.driver.view
        has_version = replica.slots.slots() if self._lent else replica.versions.held()
        if has_version or view.is_seeding(replica.stream):
            return None
        usable, _ = await self.check()
        latest = view.records.head_digest(replica.stream)
        if not usable or latest is None or view.plan(replica.stream) is None:
            return None
        route = view.obtainable_chain(replica.stream, frozenset(usable), latest)
        if route is None or (start := route[0].source if route else latest) not in usable:
            return None
        return start, usable[start], await self._stamp(usable[start], self._layouts[start])

    async def _stamp(self, directory: Path, layout: Layout) -> bytes:
        return await asyncio.to_thread(_stamp, self._context.mount(directory), directory, layout)

    async def _open(self, files: _Files) -> BaseSource:
        """Open exactly the files that were hashed. Raises StorageError and OSError."""
        (manifest, directory, stamp), layout = files, self._layouts[files[0]]
        try:
            await self._hash(files)
        except BaseDiffersError:
            await asyncio.to_thread(self._context.catalog.put, _verdict_setting(manifest), b"")  # `check` looks again
            raise
        source = await asyncio.to_thread(BaseSource, directory, layout, manifest, self._context.mount(directory))
        if await self._stamp(directory, layout) != stamp:
            source.close()
            raise StorageError(f"the base {directory} changed while it was being checked")
        return source

    async def _hash(self, files: _Files) -> None:
        """Compare a base with its signed digests. Raises StorageError and OSError."""
        (manifest, directory, _), replica = files, self._replica
        if files in self._hashed:
            return
        if (digests := await replica.metadata.digests_of(manifest)) is None:
            raise StorageError(f"the digest table of the base {directory} is not stored")
        layout, threads, mount = self._layouts[manifest], self._context.threads, self._context.mount(directory)
        replica.base.being_hashed += 1
        try:
            await asyncio.to_thread(lambda: verify_base(directory, layout, digests, manifest, threads, mount).close())
        finally:
            replica.base.being_hashed -= 1
        if not replica.slots.slots():
            self._hashed.add(files)

    async def copies(self) -> list[Copy]:
        """Return the intact bases as copies to make blocks from."""
        usable, _ = await self.check()
        return [Copy.of_files(name, at, self._layouts[name], self._context.mount(at)) for name, at in usable.items()]

    async def _is_intact(self, manifest: bytes, directory: Path, layout: Layout) -> bool:
        catalog, key = self._context.catalog, _verdict_setting(manifest)
        async with self._checking:
            if not (stamp := await self._stamp(directory, layout)):
                return False
            if (known := await asyncio.to_thread(catalog.get, key)) and known[:-1] == stamp:
                return known.endswith(_INTACT)
            verdict = _INTACT
            try:
                await self._hash((manifest, directory, stamp))
            except FolderStuckError:
                raise
            except (StorageError, OSError) as error:
                if isinstance(error, BaseUnreadableError) or not isinstance(error, BaseDiffersError):
                    return False  # it may be readable again later
                verdict = _ALTERED
            await asyncio.to_thread(catalog.put, key, stamp + verdict)
            return verdict == _INTACT
