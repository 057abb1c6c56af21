"""Keep a head that was restored from a backup from reusing version numbers, and any head from a needless snapshot."""

from __future__ import annotations

import asyncio
import math
import time
from pathlib import Path
from typing import Final

import msgspec
import structlog

from ....protocol.gossip.dialer import LAST_RETRY_S
from ....protocol.swarm.availability import DOUBT_S
from ....storage import lookup
from ....storage.catalog.database import Catalog
from ....storage.files import Files
from ....storage.slots.manager import Slot
from ...config.home import RESTORED
from ...errors import UnreachableError
from ..net.driver import SwarmDriver
from ..net.view import View
from ..replica.patch_supply import STALL_S
from ..replica.replica import Replica

_log: Final = structlog.get_logger(__name__)

SYNC_S: Final = 3.0
"""How long a peer must have been connected: several rounds of anti-entropy."""
WAIT_S: Final = LAST_RETRY_S + 1
"""How long a restored head waits for its hosts. Every running host dials again within this time."""
_COPIES: Final = 3
"""To publish an incremental patch, an empty head needs room for this many models: parent, snapshot and new version."""
_METADATA_STALL_S: Final = DOUBT_S + 2
"""Within this time, a peer that has failed once is asked again."""
_POLL_S: Final = 0.1
_SLACK_S: Final = 1.0
_BACKUP_KEY: Final = "restored backup"


class Backup(msgspec.Struct, frozen=True):
    """The backup that a home was restored from: its Unix time, and the latest (epoch, version) of its own streams."""

    made_at: int
    latest: dict[str, tuple[int, int]]
    peers: int = 0
    """How many other nodes the head knew then."""

    @classmethod
    def of(cls, catalog: Catalog) -> Backup | None:
        """Return the backup of the home's last restore, if there was one."""
        stored = catalog.get(_BACKUP_KEY)
        return msgspec.json.decode(stored, type=cls) if stored else None

    def store(self, catalog: Catalog) -> None:
        """Record that the home was restored from this backup."""
        catalog.put(_BACKUP_KEY, msgspec.json.encode(self))

    def __str__(self) -> str:
        return f"the backup of {time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime(self.made_at))}"


def refusal(reason: str) -> UnreachableError:
    """Return the error of a restored head that lacks evidence. Hooks wait it out."""
    return UnreachableError(
        f"this head was restored from a backup, and signs nothing until it knows the latest version: {reason}",
        remedy="let the hosts reach it, or run 'patchswarm publisher confirm' on it if no later version exists",
    )


async def wait_for_evidence(view: View) -> None:
    """Wait a while until a restored head knows the latest versions; see `restore_evidence`. Raises UnreachableError."""
    until_s = time.monotonic() + WAIT_S + SYNC_S + _SLACK_S
    while reason := view.unconfirmed():
        if time.monotonic() >= until_s and not view.is_receiving_any_history():
            raise refusal(reason)
        await asyncio.sleep(_POLL_S)


async def wait_for_peers(swarm: View, home: Path) -> bool:
    """Call `wait_for_evidence` before a publish, then remove the restore marker. Return whether there was one."""
    await wait_for_evidence(swarm)
    if is_restored := lookup.exists(marker := home / RESTORED):
        await asyncio.to_thread(marker.unlink, missing_ok=True)
    return is_restored


async def wait_for_metadata(view: View, stream: str, *, is_restored: bool = False) -> None:
    """Delay a publish while a seeding head gets back metadata that new hosts need. Its loss would cost a snapshot."""
    if is_restored:  # only the first publish is told, but it holds for each stream and format
        view.inherited.update(view.records.streams)
    is_inherited = stream in view.inherited
    view.inherited.discard(stream)
    if not view.is_seeding(stream) or not any(state.stream == stream for state in view.wanted_metadata()):
        return
    chain = view.needed_chain(stream)
    states = [view.patches[each.attempt] for each in chain if each.parts[1:] and each.attempt in view.patches]
    least, deadline_s = math.inf, math.inf
    while time.monotonic() < deadline_s:
        unloaded = sum(not state.is_evicted and state.named != state.expected() for state in states)
        if not (left := unloaded + sum(state.missing_meta().bit_count() for state in states)):
            return
        if left < least:
            deadline_s = time.monotonic() + _METADATA_STALL_S
            if is_inherited and least == math.inf:  # it has been asking each peer since that connected
                asked_s = max((peer.since_s for peer in view.connected()), default=math.inf)
                deadline_s = min(deadline_s, max(asked_s + _METADATA_STALL_S, time.monotonic() + SYNC_S))
            least = left
        await asyncio.sleep(_POLL_S)


async def wait_for_parent(driver: SwarmDriver, replica: Replica, catalog: Catalog, *, has_base: bool) -> None:
    """Delay an ordinary publish while the head fetches the latest version, after a restore, a reboot or seeding."""
    view, stream = driver.view, replica.stream
    latest = view.records.head(stream)
    if latest is None or replica.slots.find(view.records.head_digest(stream) or b"") is not None:
        return
    if not view.is_seeding(stream):
        backup = Backup.of(catalog)
        had_version = replica.slots.mark.saved or (backup and stream in backup.latest)
        if (replica.slots.prefers_one or has_base) and had_version and not replica.slots.slots():
            await _download_parent(driver, replica, for_absent_hosts=True)  # as after a reboot
        elif backup is not None:
            is_unread = driver.fence.is_on and driver.mirror_fallback.unread()
            is_mirrored = bool(driver.term.number and (is_unread or view.mirrored(stream)))
            await _download_parent(driver, replica, for_absent_hosts=is_mirrored)  # the hosts may not have dialed yet
    elif await asyncio.to_thread(Files().free_bytes, replica.slots.directory.parent) >= _COPIES * latest.size:
        driver.set_seeding(stream, seeding=False)
        try:
            replica.head_moved()
            await _download_parent(driver, replica)
        finally:
            driver.set_seeding(stream, seeding=True)  # the role ends only if the publish succeeds


def surviving_parent(driver: SwarmDriver, replica: Replica) -> Slot | None:
    """Return a restored head's slot as the parent if all later versions were lost, so that no host has one."""
    slot = replica.current()
    if slot is None or Backup.of(driver.catalog) is None:
        return None
    recipe = driver.view.holdings(replica.stream, driver.view.online()).newest()
    return slot if recipe is not None and recipe.target == slot.manifest else None


async def _download_parent(driver: SwarmDriver, replica: Replica, *, for_absent_hosts: bool = False) -> None:
    view, stream = driver.view, replica.stream
    seen, deadline_s, earlier = (0, 0), time.monotonic() + STALL_S, replica.failures.last
    while (latest := view.records.head_digest(stream)) and replica.slots.find(latest) is None:
        if not (for_absent_hosts or view.hosted_versions(stream)):  # nobody would gain from an incremental patch
            return
        if surviving_parent(driver, replica) is not None:
            return
        fetched = (driver.view.fetching(stream) or seen)[:2]
        is_building = replica.building_lock.locked() or replica.schedule.rebuilding is not None
        if replica.failures.last in (None, earlier) and (fetched != seen or is_building):
            seen, deadline_s = fetched, time.monotonic() + STALL_S
        elif time.monotonic() > deadline_s:
            _log.warning("publishing a snapshot, because the latest version does not arrive here", stream=stream)
            return
        await asyncio.sleep(_POLL_S)
