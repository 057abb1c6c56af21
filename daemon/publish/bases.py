"""Keep track of the directories that `publish --base` registered, from which rollbacks and cumulative patches start.

They belong to the user, who may delete them or save another checkpoint over them at any time.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

from ...protocol.chain.snapshot_policy import registered_bases
from ...protocol.ids import digest
from ...protocol.wire.layout import Layout
from ...protocol.wire.manifest import Route, Transition
from ...storage.catalog.database import Catalog
from ...storage.checkpoint.base import verify_base
from ...storage.errors import BaseDiffersError, StorageError
from ..config.schema import Stream
from ..replica.replica import Replica
from .context import PublishContext

_INTACT: Final = b"+"
_ALTERED: Final = b"-"


def base_setting(manifest: bytes) -> str:
    """The catalog's key for the directory of a registered base."""
    return f"base/{manifest.hex()}"


def remember_base(catalog: Catalog, manifest: bytes, directory: Path, layout: Layout) -> None:
    """Record the directory that has just been published as the base with this manifest digest."""
    catalog.put(base_setting(manifest), os.fsencode(directory))
    catalog.put(_verdict_setting(manifest), _stamp(directory, layout) + _INTACT)


def _verdict_setting(manifest: bytes) -> str:
    """The catalog's key for a base's stamp when its bytes were last read, followed by what was found."""
    return f"base verdict/{manifest.hex()}"


def _stamp(directory: Path, layout: Layout) -> bytes:
    """Hash the sizes and times of a base's files. Return b"" if one of them is missing."""
    try:
        found = [(directory / file.path).stat() for file in layout.files]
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

    def any(self) -> bool:
        """Return whether the stream has a base."""
        return bool(registered_bases(self._routes()))

    def stranded(self, lost: Collection[bytes]) -> dict[bytes, int]:
        """Return the versions, by manifest digest, that can be rebuilt only from the bases in `lost`."""
        if not lost:
            return {}
        routes = self._routes()
        reached = {b"", *(each for each in registered_bases(routes) if each not in lost)}
        manifests = self._context.driver.swarm.gossip.manifests
        stranded = {each: manifests[each].version if each in manifests else 0 for each in lost}
        for patch in sorted(routes, key=lambda each: (each.epoch, each.version)):
            if patch.kind is not Route.BASE and patch.source in reached:
                reached.add(patch.target)
            elif patch.kind is not Route.BASE and patch.source in stranded:
                stranded[patch.target] = patch.version
        return {name: version for name, version in stranded.items() if name not in reached}

    def _routes(self) -> list[Transition]:
        return self._context.driver.swarm.gossip.routes(self._replica.stream)

    def directory(self, manifest: bytes) -> Path | None:
        """Return where a base was published from or, if that is gone, where the configuration has it."""
        stored = self._context.catalog.get(base_setting(manifest))
        published = Path(os.fsdecode(stored)) if stored else None
        return published if published and (published.is_dir() or not self._configured) else self._configured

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
            if directory is None:
                lost[manifest] = "its base was not published from a directory; name a copy as base in config.toml"
            elif await self._is_intact(manifest, directory, layout):
                usable[manifest] = directory
            else:
                lost[manifest] = f"its base {directory} was deleted or changed; put it back if you need them"
        return usable, lost

    async def _is_intact(self, manifest: bytes, directory: Path, layout: Layout) -> bool:
        catalog, key = self._context.catalog, _verdict_setting(manifest)
        if not (stamp := await asyncio.to_thread(_stamp, directory, layout)):
            return False
        if (known := await asyncio.to_thread(catalog.get, key)) and known[:-1] == stamp:
            return known.endswith(_INTACT)
        if (digests := await self._replica.metadata.digests_of(manifest)) is None:
            return False

        def verify() -> bool:
            try:
                verify_base(directory, layout, digests, manifest, self._context.threads).close()
            except BaseDiffersError:
                catalog.put(key, stamp + _ALTERED)
                return False
            except (StorageError, OSError):  # it may be readable again later
                return False
            catalog.put(key, stamp + _INTACT)
            return True

        return await asyncio.to_thread(verify)
