"""Store and lease the copies of held versions. They have the format of pins, but lie where engines can read them.

Nothing writes to a copy, so a lease only delays its deletion. The caller serializes `provide` and `keep_only`.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from ....storage import lookup
from ....storage.errors import LeaseGoneError, StorageError
from ....storage.files import Files, remove_tree
from ....storage.pins import PinStore, VersionId
from ....storage.slots.disk.root import SlotDirectory
from ....storage.space import Space
from ...ipc.schemas import LeaseInfo, TensorSums
from ...runtime.threads import finish, owned
from ...telemetry.phases import phase
from ..replica.replica import Replica
from .service import History

_log: Final = structlog.get_logger(__name__)

LEASE_PREFIX: Final = "held-"
_FOLDER: Final = ".held"
_SUMS: Final = "sums.json"
_FRESH_S: Final = 3600.0
"""After this long, a copy is hashed again for a reader even if its files look untouched."""


def fields_of(version: VersionId) -> dict[str, Any]:
    """Return the fields by which the API describes a version."""
    return msgspec.structs.asdict(version) | {"manifest": version.manifest.hex()}


class HeldStore(PinStore):
    """The copies of all streams. They lie beside the slots, or in the home if a reboot would take only the slots."""

    def __init__(self, slot_dir: SlotDirectory, home: Path, space: Space) -> None:
        self.outlasts_slots = slot_dir.in_memory and not Files().is_in_memory(home)
        is_in_home = self.outlasts_slots or any(lookup.glob(home / _FOLDER, "*/*"))  # the slots may have left RAM since
        self.place, self._space = home if is_in_home else slot_dir.path, space
        self._beside_slots = slot_dir.path / _FOLDER
        if self._beside_slots.is_symlink():  # the home may have moved
            self._beside_slots.unlink()
        super().__init__(self.place / _FOLDER)

    def path_for_engines(self, version: VersionId) -> str:
        """Return a copy's path below the slot directory. The hosts of one engine share that, but not the home's."""
        files, link = self.files_of(version), self._beside_slots
        if link != self._root and not link.is_symlink():
            try:
                link.symlink_to(self._root.absolute())
            except OSError:
                return str(files)
        return str(link / files.relative_to(self._root))

    def free_bytes(self) -> int:
        """Return the space for copies that nobody has reserved."""
        return self._space.free_bytes(self.place)


class HeldCopies:
    """One stream's copies. Used on the event loop."""

    def __init__(self, replica: Replica, history: History, store: HeldStore) -> None:
        self._replica, self._history, self._store = replica, history, store
        self.stored = store.list(replica.stream)
        self._hashed: dict[VersionId, tuple[float, object]] = {}  # when, and the files' metadata then
        self._damaged: set[VersionId] = set()  # they stay until they are replaced, for their sums
        self._leases: dict[str, tuple[VersionId, float]] = {}

    def path(self, version: VersionId) -> str | None:
        """Return the directory of a version's copy, unless it has none or that is damaged."""
        is_usable = version in self.stored and version not in self._damaged
        return self._store.path_for_engines(version) if is_usable else None

    def suspect(self) -> None:
        """Have every copy hashed before its next lease."""
        self._hashed.clear()

    async def provide(self, version: VersionId) -> None:
        """Verify a version's copy, or make one. Raises UnknownVersionError or StorageError."""
        if version in self.stored and await self._is_sound(version):
            return
        replica, extra = self._replica, {}
        starts = {each.manifest: self._store.files_of(each) for each in self.stored if each not in self._damaged}
        starts.pop(b"", None)  # its record is unreadable
        with contextlib.suppress(StorageError):  # the engine is then verified against the files
            patch = await replica.reader.patches.patch_to(version.manifest)
            extra[_SUMS] = msgspec.json.encode(await asyncio.to_thread(replica.steps.sums, patch))
        scratch = await owned(self._store.make_scratch, Path.rmdir)
        try:
            with phase(_log.info, "copying a held version", stream=version.stream, version=version.version):
                checkout = await self._history.copy(version, scratch, starts)
                for damaged in [each for each in self.stored if each.order == version.order]:
                    await self._remove(damaged)
                await finish(asyncio.to_thread(self._store.add, checkout, extra))
            self._hashed[version] = time.monotonic(), await asyncio.to_thread(self._metadata, version)
        finally:
            self.stored = self._store.list(replica.stream)
            await finish(asyncio.to_thread(remove_tree, Files(), scratch))

    async def _is_sound(self, version: VersionId) -> bool:
        hashed_s, before = self._hashed.get(version, (0.0, None))
        metadata, slots = await asyncio.to_thread(self._metadata, version), self._replica.slots
        if metadata != before or time.monotonic() > hashed_s + _FRESH_S:
            try:
                await finish(asyncio.to_thread(self._store.open, version, self._replica.threads))
                self._damaged.discard(version)
            except StorageError:
                self._damaged.add(version)
                why = f"the copy of held version {version.version} was damaged"
                await asyncio.to_thread(slots.doubts.add, (0, 0), slots.mark.committed(), why)
            self._hashed[version] = time.monotonic(), metadata
        return version not in self._damaged

    def _metadata(self, version: VersionId) -> object:
        found = {path: path.lstat() for path in lookup.descendants(self._store.files_of(version))}
        return {path: (each.st_ino, each.st_size, each.st_ctime_ns) for path, each in found.items()}

    def sums(self, version: VersionId) -> TensorSums | None:
        """Return the signed sums that were saved with a copy, because it outlasts its records. Blocks."""
        try:
            return msgspec.json.decode(self._store.files_of(version).with_name(_SUMS).read_bytes(), type=TensorSums)
        except (OSError, msgspec.DecodeError):
            return None

    def lease(self, version: VersionId, ttl_s: float) -> LeaseInfo:
        """Lease a copy. The lease ID names the copy's directory, so it survives a restart but not a new copy."""
        return self.renew(self._prefix(version) + secrets.token_hex(8), ttl_s)

    def renew(self, lease: str, ttl_s: float) -> LeaseInfo:
        """Let a lease end `ttl_s` from now. Raises LeaseGoneError."""
        for version in self.stored:
            with contextlib.suppress(FileNotFoundError):
                if version not in self._damaged and lease.startswith(self._prefix(version)):
                    self._leases[lease] = version, time.monotonic() + ttl_s
                    path, expires_at = self._store.path_for_engines(version), time.time() + ttl_s
                    return LeaseInfo(**fields_of(version), lease=lease, path=path, proven=True, expires_at=expires_at)
        raise LeaseGoneError(f"the copy under lease {lease[:80]} was deleted or damaged")

    def _prefix(self, version: VersionId) -> str:
        return f"{LEASE_PREFIX}{version.manifest.hex()[:16]}{self._store.files_of(version).stat().st_mtime_ns:x}-"

    async def keep_only(self, wanted: Collection[VersionId]) -> None:
        """Delete the other copies, unless they are leased."""
        self._leases = {name: each for name, each in self._leases.items() if each[1] > time.monotonic()}
        for each in set(self.stored).difference(wanted, (version for version, _ in self._leases.values())):
            await self._remove(each)

    async def _remove(self, version: VersionId) -> None:
        self.stored.remove(version)
        self._hashed.pop(version, None)
        self._damaged.discard(version)
        with contextlib.suppress(FileNotFoundError):
            await finish(asyncio.to_thread(self._store.remove, version))
