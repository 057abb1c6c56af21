"""Decide when a head that was restored from a backup knows the last version that was signed before.

Every member holds the headers of all streams, so the evidence covers them all. A fenced mirror is proof, unless a peer
shows that it is out of date. Without one, the head relies on a *survivor*, which is a daemon that has run ever since it
was connected to the lost head. Failing that, it relies on an unfenced mirror, or on having heard from every known node.
Either way, it first gives the absent nodes the time to dial in.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Final

import structlog

from ....protocol.gossip.membership import Member, said_at_s, verify_membership
from ....protocol.ids import short
from ....protocol.wire.manifest import COUNTING_REVISION, Beacon, Head, NodeRecord, Subject
from ....storage import lookup
from ....storage.errors import StorageError
from ...config.home import RESTORED, write_private
from ...errors import HomeError
from ...runtime.threads import finish
from ..net.driver import SwarmDriver
from ..pki.ca import NODE_VALIDITY
from . import restore_guard

_log: Final = structlog.get_logger(__name__)

_CONFIRMED: Final = b"confirmed\n"
_POLL_S: Final = 0.2
_LATE_POLL_S: Final = 10.0
_SKEW_S: Final = 60
_NAMED: Final = 3


class RestoreEvidence:
    """Answers `Swarm.unconfirmed`. `run` is its task."""

    def __init__(self, driver: SwarmDriver) -> None:
        self._driver, self._view, self._gossip = driver, driver.view, driver.view.records
        self._marker = driver.identity.keys.with_name(RESTORED)
        self._started_s, self._started_at = time.monotonic(), time.time()
        self._backup = restore_guard.Backup.of(driver.catalog) or restore_guard.Backup(0, {})
        self._restored_at = driver.term.stored.term / 1e6 or self._started_at
        self._members: dict[bytes, Member] = {}
        self._heard: dict[bytes, NodeRecord] = {}
        self._has_member = self._has_survivor = False
        is_restored = driver.identity.publisher_key is not None and lookup.exists(self._marker)
        self._reason = "it has just started" if is_restored and self._marker.read_bytes() != _CONFIRMED else ""
        driver.doubt_while(self._unconfirmed)

    def _unconfirmed(self) -> str:
        return self._reason if self._reason and lookup.exists(self._marker) else ""

    def problems(self) -> list[str]:
        """Say why this head signs nothing, once that has lasted longer than usual."""
        is_late = self._unconfirmed() and time.monotonic() >= self._started_s + restore_guard.WAIT_S
        return [str(restore_guard.refusal(self._reason))] if is_late else []

    async def run(self) -> None:
        """Wait until the evidence is durable or the marker is deleted. Then watch for versions without a claim."""
        if not self._reason:
            return
        while self._unconfirmed():
            await asyncio.sleep(_POLL_S)
            self._reason = self._missing() or await self._confirm()
            self._driver.dial_seeds(always=not self._has_survivor)  # new nodes must not stand in for the backup's
        _log.info("this restored head can now publish", forced=bool(self._reason))
        if not (self._reason or self._driver.locator):  # any later term is a successor's now, whatever the clocks say
            self._driver.term.store(is_new=False)
        self._reason = ""
        self._driver.dial_seeds(always=False)
        self._driver.announce_evidence()
        while self._driver.fence.knows_all and self._check_claims():  # noqa: ASYNC110
            await asyncio.sleep(_LATE_POLL_S)

    async def _confirm(self) -> str:
        try:
            await self._driver.persist()
            if lookup.exists(self._marker):
                await finish(asyncio.to_thread(write_private, self._marker, _CONFIRMED))
        except (StorageError, HomeError) as error:
            return f"it cannot store what it has learned ({error})"
        return ""

    def _missing(self) -> str:
        """Return why this head may not know the latest version yet, or ""."""
        view, gossip, waited_s = self._view, self._gossip, time.monotonic() - self._started_s
        is_early = waited_s < restore_guard.WAIT_S
        self._listen()
        if url := self._inherit_fence():
            return f"the head that it replaces has a fence at {url}, so start it with that mirror.url"
        absent = self._absent()
        has_peers = self._has_survivor or (self._has_member and not absent and not self._unknown())
        if (unread := self._driver.mirror_fallback.unread()) and (is_early or not has_peers):
            return f"its mirror may hold later versions ({unread})"
        if view.is_receiving_any_history() or (is_early and view.lacks_any_records()):
            return "it is still receiving records"
        if self._driver.fence.knows_all and self._check_claims():
            return "a host may have a version that the mirror lacks" if is_early and not self._has_survivor else ""
        for beacon, _ in gossip.beacons.values():
            if not self._has_header(beacon):
                return f"version {beacon.version} of {beacon.stream} exists, but no peer has sent its record"
        if has_peers or self._has_mirror():
            is_complete = self._has_survivor and all(each.stopped for each in absent.values())
            return "other nodes may still connect" if is_early and not is_complete else ""
        if not self._has_member:
            return (
                "it has reached no node from before the restore that either has a version or joined before the backup"
            )
        if not absent:
            return f"its peers have restarted and may lag, and {self._unknown()} of the backup's nodes may be missing"
        names = ", ".join(f"{short(node)} at {each.site}" for node, each in sorted(absent.items())[:_NAMED])
        return f"its peers have restarted and may lag, and it has not heard from {len(absent)} more nodes ({names})"

    def _is_own(self, stream: str) -> bool:
        record, key = self._gossip.streams.get(stream), self._driver.identity.publisher_key
        is_live = record is not None and record.epoch > self._gossip.deleted.get(stream, -1)
        return bool(record and key and is_live and record.publisher == key.public_key().public_bytes_raw())

    def _inherit_fence(self) -> str:
        """Inherit a fence that was enabled after the backup. Return its URL if this head does not use that mirror."""
        fence = self._driver.fence
        if fence.is_on or fence.config.fence != "auto":
            return ""
        records = (each for each in self._gossip.mirrors.values() if each.is_fenced and self._is_own(each.stream))
        urls = {each.url or fence.config.url for each in records}  # a very long one does not travel
        if fence.config.url not in urls:
            return min(urls, default="")
        self._driver.term.store(inherits_fence=True)
        return ""

    def _check_claims(self) -> bool:
        """Return whether the mirror has a claim for every known version, and report it if not."""
        driver, gossip = self._driver, self._gossip
        for stream in filter(self._is_own, gossip.streams):
            headers = (each for each in gossip.headers(stream) if each.subject is Subject.MANIFEST)
            known = {(each.epoch, each.version, each.digest) for each in headers}
            if beacon := gossip.beacons.get(stream):
                known.add((beacon[0].epoch, beacon[0].version, beacon[0].manifest))
            # Without a claim, earlier epochs say nothing: the stream may have been adopted since the last start.
            claimed = driver.signed_before.get(stream, (gossip.streams[stream].epoch, -1))
            for order, count in sorted(Counter(each[:2] for each in known).items()):
                if order > claimed and (count > 1 or order > driver.fence.signed_here.get(stream, claimed)):
                    cause = f"{driver.fence.config.url} is older than version {order[1]} of {stream}"
                    driver.state_barrier.report_doubt(cause)
                    return False
        return True

    def _listen(self) -> None:
        """Record the peers that have been connected long enough to pass on all their versions' headers."""
        for peer in self._view.connected():
            record = peer.record
            if record is None or record is self._heard.get(peer.node) or peer.node not in self._gossip.nodes:
                continue
            is_member = self._was_member(peer.node, record)
            if time.monotonic() - peer.since_s >= restore_guard.SYNC_S and all(map(self._has_header, record.all_heads)):
                self._heard[peer.node] = record
                self._has_member |= is_member
                if record.revision >= COUNTING_REVISION and self._driver.identity.issuing:
                    self._has_survivor |= self._view.node in record.survived
                else:  # earlier releases do not say whom they have met
                    self._has_survivor |= is_member and record.started_ms < 1000 * self._restored_at

    def _was_member(self, node: bytes, record: NodeRecord) -> bool:
        """Whether a node is older than the backup, or older than the restore and has or made a version."""
        if record.all_heads or node in self._gossip.publishers():
            return self._issued_at(node) < self._restored_at
        # An issuing key that is about to end shortens its memberships, which then look older.
        return self._issued_at(node) < self._backup.made_at and self._members[node].issuer is None

    def _issued_at(self, node: bytes) -> float:
        """Return the Unix time of the first membership seen of a node. A renewal must not make it look new."""
        if node not in self._members:
            self._members[node] = verify_membership(self._gossip.nodes[node].membership, self._gossip.members.ca_key)
        return self._members[node].not_after - NODE_VALIDITY.total_seconds()

    def _unknown(self) -> int:
        """Return how many of the backup's nodes are not among the known ones. The backup has only their count."""
        others = self._gossip.nodes.keys() - {self._view.node}
        return max(self._backup.peers - sum(self._issued_at(node) <= self._backup.made_at for node in others), 0)

    def _absent(self) -> dict[bytes, NodeRecord]:
        """Return the nodes that may know later versions than the backup, and whose state this head has not learned."""
        return {
            node: each
            for node, each in self._gossip.nodes.items()
            if not (node == self._view.node or node in self._heard or each.unlisted)
            and (said_at_s(each) < self._started_at + _SKEW_S or node in self._gossip.connected)
        }

    def _has_mirror(self) -> bool:
        """Whether this head has a mirror that was in use. An empty one is evidence only if no stream is known."""
        has_versions = self._view.is_any_mirrored() or self._driver.signed_before
        return bool(self._driver.locator and (has_versions or not self._gossip.streams))

    def _has_header(self, version: Head | Beacon) -> bool:
        latest = self._gossip.head_header(version.stream)
        is_deleted = version.epoch <= self._gossip.deleted.get(version.stream, -1)
        return is_deleted or (latest is not None and (version.epoch, version.version) <= (latest.epoch, latest.version))
