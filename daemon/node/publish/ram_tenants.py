"""Share the RAM among a node's baselines and shares: idle ones move to disk when a live one lacks room.

A move copies before it deletes, under the lock that the tenant's own publishes hold. A tenant whose lock is taken is
passed over, so two streams never wait for each other.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import Final

import structlog

from ....storage.errors import StorageError
from ....storage.files import Files
from ....storage.ram_folder import RamFolder

_log: Final = structlog.get_logger(__name__)

_IDLE_S: Final = 3600.0
"""A tenant is idle after twice the time between its last two publishes, or at the latest after this long."""


@dataclass(eq=False)
class Tenant:
    """A folder that may be in RAM. `leave` moves it to disk if it can, and is called under `lock`."""

    stream: str
    folder: RamFolder
    lock: asyncio.Lock
    leave: Callable[[], Awaitable[None]]
    used_s: float = -math.inf
    idle_at_s: float = -math.inf
    leaving: asyncio.Lock = field(default_factory=asyncio.Lock)


class RamTenants:
    """The tenants of one daemon. Call its methods on the event loop.

    `other_formats` names the streams that are published in the same steps as a given one, and are never idle for it.
    """

    def __init__(self, other_formats: Callable[[str], Collection[str]] = lambda _stream: ()) -> None:
        self._other_formats = other_formats
        self._tenants: dict[RamFolder, Tenant] = {}

    def add(self, tenant: Tenant) -> None:
        """Register a folder, which may then claim RAM and be moved to disk for other tenants."""
        self._tenants[tenant.folder] = tenant

    def remove(self, folder: RamFolder) -> None:
        """Unregister a folder. The caller holds its lock."""
        self._tenants.pop(folder, None)

    async def let_go(self, folder: RamFolder) -> None:
        """Forget a folder, and wait for the end of its move, so that it can be deleted. Do not hold its lock."""
        if tenant := self._tenants.pop(folder, None):
            async with tenant.leaving:
                pass

    async def claim(self, folder: RamFolder, size_bytes: int, held_bytes: int) -> None:
        """Record a publish, and move idle tenants to disk if that frees enough RAM. Sizes are as in `lacking_bytes`."""
        if (live := self._tenants.get(folder)) is None:
            return
        now_s = time.monotonic()
        before_s = now_s if live.used_s == -math.inf else live.used_s
        live.used_s, live.idle_at_s = now_s, now_s + min(2 * (now_s - before_s), _IDLE_S)

        def is_idle(each: Tenant) -> bool:
            # Streams that take turns must not displace each other at every step.
            is_silent = each.used_s < max(before_s, now_s - _IDLE_S) and each.idle_at_s <= now_s
            return is_silent and each.folder in self._tenants and each.folder.is_in_ram and not each.lock.locked()

        busy = self._other_formats(live.stream)
        others = (each for each in self._tenants.values() if each.stream not in busy)
        idle = sorted(filter(is_idle, others), key=lambda each: each.used_s)
        if (
            not idle
            or not 0 < (need := await asyncio.to_thread(folder.lacking_bytes, size_bytes, held_bytes)) < math.inf
        ):
            return
        sizes = await asyncio.to_thread(_sizes, idle)
        for each in list(sizes):
            if not 0 < need <= sum(sizes.values()):
                return
            freed_bytes = sizes.pop(each)
            # The live stream still needs the disk for a snapshot, and for its own return from RAM.
            if is_idle(each) and await _evict(each, freed_bytes + 2 * size_bytes):
                need -= freed_bytes
                _log.info("an idle baseline has moved to disk", stream=each.stream, for_stream=live.stream)


def _sizes(tenants: list[Tenant]) -> dict[Tenant, int]:
    sizes = {}
    for each in tenants:
        with contextlib.suppress(OSError):  # it is changing
            sizes[each] = each.folder.size_bytes()
    return sizes


async def _evict(tenant: Tenant, disk_bytes: int) -> bool:
    try:
        if Files().free_bytes(tenant.folder.path.parent) >= disk_bytes:
            async with tenant.leaving, tenant.lock:
                await tenant.leave()
    except (StorageError, OSError) as error:
        _log.warning("an idle baseline stays in RAM", stream=tenant.stream, reason=str(error))
    return not tenant.folder.is_in_ram
