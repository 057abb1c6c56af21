"""Read a head's state from the mirror once, and then write it after each change.

A head writes and then checks its term, while its replacement takes the next term and then reads. So with
`mirror.fence`, the replacement finds every change that the old head has confirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import structlog
from msgspec.structs import replace

from .....protocol.backoff import doubled
from .....protocol.errors import ProtocolError
from .....protocol.gossip.membership import verify_membership
from .....protocol.wire.messages import ObjectKind
from .....protocol.wire.serialization import pack
from .....storage.catalog.database import Catalog
from .....storage.errors import StorageError
from ....config.home import Home
from ....config.mirror_url import is_writable
from ....errors import DaemonError, Exit, HomeError
from ....errors.bucket import BucketError, TooLongError
from ....runtime.threads import finish, within
from ...net.driver import SwarmDriver
from ...net.node_record import VOUCHES
from ...pki import invites
from ...pki.identity import Identity
from ...pki.issuers import issuing_key_of
from ...pki.state_barrier import WAIT_S
from .. import audit
from ..recovery_format import recovery_folder
from . import roster
from .format import MAX_STATE_BYTES, Stamp, State, folder_of, open_state, path_of, seal, stamps_of
from .home import collect, merge
from .progress import Progress

if TYPE_CHECKING:
    from ..bucket import Bucket

_log: Final = structlog.get_logger(__name__)

POLL_S: Final = 5.0
"""The polling interval for changes that wake no writer, such as a new peer or another issuer's revocation."""
RETRY_S: Final = 0.25
_DELETE_S: Final = 2.0  # the next change waits meanwhile


class _DamagedError(BucketError):
    remedy = "delete that object to continue with the backup's tokens and rights"
    exit = Exit.BAD_INPUT


def connect_barrier(driver: SwarmDriver, is_mirrored: Callable[[], bool]) -> None:
    """Tell the driver's `state_barrier` what to wait for. Raises StorageError."""
    barrier, catalog = driver.state_barrier, driver.catalog

    async def keep(setting: str) -> None:
        progress = Progress.of(catalog)
        if progress.backup_invites is not None or progress.found_none:
            await finish(asyncio.to_thread(replace(progress, kept=progress.kept | {setting}).store, catalog))

    barrier.backup_invites = Progress.of(catalog).backup_invites
    barrier.is_mirrored, barrier.keep = is_mirrored, keep
    barrier.is_required = lambda: driver.fence.is_on
    barrier.trusts_backup = lambda: not driver.term.number


async def read_before_start(url: str, own: Identity, catalog: Catalog) -> None:
    """On a restored head, try to merge the mirror's state, so that its first record and its first dials are right.

    The old head may still write, so the StateWriter reads again. It also reports what fails here.
    """
    with contextlib.suppress(DaemonError, StorageError, OSError, ImportError):
        if own.publisher_key and is_writable(url) and (progress := Progress.of(catalog)).backup_invites is not None:
            from ..bucket import Bucket

            async with asyncio.timeout(WAIT_S):
                found = await _read_after(Bucket(url), own, progress.stamp)
            if found:
                await finish(asyncio.to_thread(merge, Home(own.keys.parent), catalog, *found))


async def _read_after(bucket: Bucket, own: Identity, known: Stamp) -> tuple[Stamp, State] | None:
    """Return the newest state, if it is later than `known`. Raises BucketError."""
    stamp = max(stamps_of(await bucket.sizes(folder_of(own.node_id))), default=known)
    return (stamp, await _read(bucket, own, stamp)) if stamp > known else None


async def _read(bucket: Bucket, own: Identity, stamp: Stamp) -> State:
    path = path_of(own.node_id, stamp)
    try:
        got = await bucket.get(path, MAX_STATE_BYTES)
        return await asyncio.to_thread(open_state, got.data if got else b"", stamp, own.node_key)
    except (ProtocolError, TooLongError) as error:
        raise _DamagedError(f"{bucket.url}/{path} is damaged: {error.args[0]}") from None


class StateWriter:
    """Keeps the head's state in one store, and tells the driver's `state_barrier` how far it is."""

    def __init__(self, bucket: Bucket, driver: SwarmDriver) -> None:
        self._bucket, self._driver, self._own = bucket, driver, driver.identity
        self._barrier, self._catalog = driver.state_barrier, driver.catalog
        self._home = Home(driver.identity.keys.parent)
        self._lock = asyncio.Lock()
        self._has_read = False
        self._written: State | None = None
        self._object = "", 0  # its path and size
        self._audited_s = 0.0
        self._noted: set[tuple[bytes, bytes]] = set()  # memberships, each with its node's issuer proof
        self.is_lost = Progress.of(driver.catalog).found_none
        """Whether the predecessor's state is missing or damaged, so that waiting for it is of no use."""
        self.is_unstored = False
        """Whether the disk has refused that state, so that this head knows its members but not its tokens."""
        self.roster = roster.RosterFile(self._home)

    async def run(self) -> None:
        """Write until cancelled."""
        barrier, failures = self._barrier, 0
        while True:
            barrier.changed.clear()
            try:
                await self.write()
                failures = 0
            except (DaemonError, StorageError, OSError) as error:
                if not barrier.error:
                    _log.warning("could not mirror the head's state; will retry", reason=str(error))
                barrier.error, failures = str(error), failures + 1
            await within(doubled(RETRY_S, failures - 1, POLL_S) if failures else POLL_S, barrier.changed.wait())

    async def write(self) -> None:
        """Return once the mirror has the home's present state. Raises DaemonError, StorageError and OSError."""
        async with self._lock:
            await self._note_members()  # even while the store is down
            if not self._has_read:
                await self._read()
            if self._written and time.monotonic() >= self._audited_s + audit.MIN_INTERVAL_S:
                if await self._bucket.size(self._object[0]) != self._object[1]:
                    self._written = None
                self._audited_s = time.monotonic()
            changes = self._barrier.changes
            outdated = await self._put() if await self._collect() != self._written else []
            self._barrier.error = ""
            self._barrier.advance(changes)
            with contextlib.suppress(BucketError, TimeoutError):  # the next write lists them again
                async with asyncio.timeout(_DELETE_S):
                    await self._bucket.delete(path_of(self._own.node_id, each) for each in outdated)

    async def _read(self) -> None:
        await self._driver.fence.check()
        stamps = stamps_of(await self._bucket.sizes(folder_of(self._own.node_id)))
        is_later, state = bool(stamps) and stamps[-1] > Progress.of(self._catalog).stamp, None
        try:
            if stamps:
                state = await self._read_with_roster(stamps[-1])
        except _DamagedError:
            if is_later and self._barrier.is_unread:
                self.is_lost = True
                raise
        try:
            if state and is_later:
                await self._see(stamps[-1])
                await self._merge(stamps[-1], state)
            await self._finish_reading(stamps)
        except (HomeError, StorageError, OSError):
            self.is_unstored = True
            raise

    async def _read_with_roster(self, stamp: Stamp) -> State:
        """Read a state and add its members, even if it is old: a small backup or a full disk may have left them out."""
        state = await _read(self._bucket, self._own, stamp)
        await finish(asyncio.to_thread(lambda: self.roster.update([roster.decode(state.roster)])))
        return state

    async def _finish_reading(self, stamps: list[Stamp]) -> None:
        barrier, catalog = self._barrier, self._catalog
        if barrier.backup_invites is not None:
            if not stamps:
                self.is_lost = True
                _log.warning(
                    "the mirror has no state, so this head knows only the tokens in its backup", url=self._bucket.url
                )
            if cause := await self._why_in_doubt(stamps):
                barrier.report_doubt(cause)
            async with barrier.lock:
                progress = Progress.of(catalog)
                progress = replace(progress, backup_invites=None, found_none=not stamps, backup_stamp=progress.stamp)
                await finish(asyncio.to_thread(progress.store, catalog))
        self._has_read, self.is_unstored, barrier.backup_invites = True, False, None
        barrier.advance()

    async def _merge(self, stamp: Stamp, state: State) -> None:
        async with self._barrier.lock:
            try:
                await finish(asyncio.to_thread(merge, self._home, self._catalog, stamp, state))
            finally:  # a merge that is cancelled still completes
                self._driver.learn((ObjectKind.REVOCATION, each) for each in state.revocations)
                self._driver.learn((ObjectKind.STREAM, each) for each in state.deletions)
                for reload in self._barrier.reloads:
                    reload()

    async def _awaits_predecessor(self, stamps: list[Stamp]) -> bool:
        """Merge an earlier head's state that has appeared since the restore. Return whether one may still appear."""
        progress, term = Progress.of(self._catalog), self._driver.term.number
        # Without a term, only the serial tells another head's state from this one's.
        earlier = [each for each in stamps if each[0] < term or (not each[0] and each != progress.stamp)]
        if progress.found_none and earlier:
            if max(earlier) > progress.backup_stamp:
                await self._merge(progress.stamp, await self._read_with_roster(max(earlier)))
            else:
                with contextlib.suppress(_DamagedError):
                    await self._read_with_roster(max(earlier))
        return progress.found_none and not earlier

    async def _why_in_doubt(self, stamps: list[Stamp]) -> str:
        """Say why a restored head may allow more than its predecessor did, or return ""."""
        own, progress = self._own, Progress.of(self._catalog)
        if stamps and stamps[-1] >= progress.stamp:
            return "rights were changed before the mirror was read" if progress.kept else ""
        if not any(progress.stamp) and not await self._bucket.sizes(recovery_folder(own.ca_public_key)):
            return ""  # no head has written a state
        held = await asyncio.to_thread(invites.listing, self._home.invites)
        old = [each for each in held if each.id in (progress.backup_invites or ()) and each.uses_left]
        allows = old or self._driver.grants or self._catalog.get(VOUCHES)
        return f"{self._bucket.url} lacks the head's latest state" if allows else ""

    async def _see(self, stamp: Stamp) -> None:
        self._driver.term.see(stamp[0])
        await self._driver.term.save()
        self._driver.term.require()

    async def _note_members(self) -> None:
        """Add the nodes from gossip and from this head's enrollments to the member list."""
        gossip, answered = self._driver.view.records, self._driver.enrolled.copy()
        ca_key, seen = gossip.members.ca_key, {(each.membership, each.issuer_proof) for each in gossip.nodes.values()}
        new = sorted(seen - self._noted)

        def note() -> None:
            is_sent = dict(answered) | {membership: True for membership, _ in new}
            members = {verify_membership(each, ca_key): sent for each, sent in is_sent.items()}
            added = [{each.issuer or b"": {each.node_key: each.not_after}} for each, sent in members.items() if sent]
            added.append({issuing_key_of(proof, ca_key): {} for _, proof in new if proof})
            self.roster.update(added, [each for each in members if not members[each]], gossip.members.unix_s)

        if new or answered:
            await finish(asyncio.to_thread(note))
        self._noted = seen
        del self._driver.enrolled[: len(answered)]

    async def _collect(self) -> State:
        await self._note_members()
        view = self._driver.view
        revocations = [data for _, data in view.records.words_for("", set())]
        online, nodes = view.online(), view.records.nodes
        others = sorted(nodes.keys() - {self._own.node_id}, key=lambda node: (node not in online, node))
        peers = [address for node in others if not nodes[node].unlisted for address in nodes[node].addresses[:2]]
        deletions = view.records.deletions()
        state = await finish(asyncio.to_thread(collect, self._home, self._catalog, revocations, peers, deletions))
        return replace(state, roster=self.roster.data)

    async def _put(self) -> list[Stamp]:
        """Write a new state object, and return the objects that it supersedes."""
        own, driver, self._written = self._own, self._driver, None
        if driver.renewal.is_copied:
            raise BucketError("another daemon runs with the keys of this node", remedy="")
        others = stamps_of(await self._bucket.sizes(folder_of(own.node_id)))
        found_none = await self._awaits_predecessor(others)
        term, serial = Progress.of(self._catalog).stamp
        for other in (each for each in others if each > (term, serial)):
            with contextlib.suppress(_DamagedError):
                await _read(self._bucket, own, other)
                await self._see(other)
                term, serial = other
        stamp = max(term, driver.term.number), serial + 1
        # Stored first, so that a state with a later stamp than a backup's is also younger than that backup.
        async with self._barrier.lock:
            progress = replace(Progress.of(self._catalog), stamp=stamp) if found_none else Progress(stamp)
            await finish(asyncio.to_thread(progress.store, self._catalog))
        state = await self._collect()
        path, sealed = path_of(own.node_id, stamp), await asyncio.to_thread(seal, pack(state), stamp, own.node_key)
        await self._bucket.put(path, sealed)
        await driver.fence.check()
        self._written, self._object, self._audited_s = state, (path, len(sealed)), time.monotonic()
        return [each for each in others if each != stamp]
