"""Poll a mirror for new versions, and download the chunks that no peer offers.

The mirror is not trusted: records are verified like a peer's, an old index changes nothing, and chunks must match
their hashes.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Final

import structlog

from ....protocol.backoff import doubled
from ....protocol.errors import ProtocolError
from ....protocol.gossip.records import Records
from ....protocol.ids import short
from ....protocol.swarm.mirror_fallback import Order
from ....protocol.wire.manifest import MirrorRecord, Transition
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.mirror_index import (
    EDITION_BYTES,
    MAX_LIST_BYTES,
    chunk_path,
    heartbeat_path,
    list_path,
    open_list,
)
from ....protocol.wire.signatures import object_digest
from ...errors.bucket import BusyError, DownError
from ...runtime.request_limit import RequestLimit
from ...runtime.threads import within
from ..net.data.chunk_io import Kept
from ..net.driver import SwarmDriver
from .bucket import AccessDeniedError, Bucket, BucketError, Got, NotThereError, TooLongError

_log: Final = structlog.get_logger(__name__)

TURN_S: Final = 0.5
CALM: Final = 12
"""The poll interval grows by this factor while peers supply everything."""

MAX_WAIT_S: Final = 60.0
"""Longest time between two tries at a mirror that fails."""

FETCHES: Final = 8
"""The initial number of concurrent chunk downloads. It grows if the round trip is long."""

_MAX_HEARTBEAT_BYTES: Final = 4096


class Reader:
    """Reads the mirror for followed streams. `report(stream, message)` sets a stream's last error.

    The index of a stream that the node `owns` is left to the writer.
    """

    def __init__(
        self,
        bucket: Bucket,
        driver: SwarmDriver,
        follows: Callable[[str], bool],
        report: Callable[[str, str], None],
        *,
        poll_s: float,
        memory_limit: int,
        owns: Callable[[str], bool] = lambda _stream: False,
        is_inherited: bool = False,
    ) -> None:
        self._is_inherited = is_inherited
        self._bucket = bucket
        self._driver = driver
        self._follows = follows
        self._owns = owns
        self._report = report
        self._poll_s = poll_s
        self._limit_bytes = memory_limit // 8
        self._requests = RequestLimit(FETCHES, self._limit_bytes, failures=lambda: bucket.repeats)
        self._looked_s: dict[str, float] = {}
        self._failures: dict[str, int] = {}  # in a row
        self._problems: dict[str, str] = {}  # by stream, while looking at its list fails
        self._said: dict[str, str] = {}  # by stream, what was wrong last
        self._tags: dict[str, tuple[MirrorRecord, Got]] = {}  # the start of the index that was read last
        self._listed: dict[str, frozenset[bytes]] = {}  # its patches
        self._fetching: dict[asyncio.Task[None], int] = {}
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Read until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._looking())
            while True:
                self._order(tasks)
                self._wake.clear()
                await within(TURN_S, self._wake.wait())

    # -- what is new ----------------------------------------------------------------------------------------

    async def _looking(self) -> None:
        while True:
            for stream, record in list(self._driver.view.records.mirrors.items()):
                if not self._follows(stream) or self._owns(stream):
                    self._tags.pop(stream, None)
                    continue
                if not self._is_due(stream):
                    continue
                try:
                    await self.look(stream, record)
                except (BucketError, ProtocolError) as error:
                    self._failures[stream] = self._failures.get(stream, 0) + 1
                    self._problems[stream] = str(error)
                    self._tell(stream, f"could not read the mirror: {error}")
            await asyncio.sleep(TURN_S)

    def _is_due(self, stream: str) -> bool:
        looked_s = self._looked_s.get(stream)
        if looked_s is None:
            return True
        wait_s = self._poll_s if self._is_needed(stream) else CALM * self._poll_s
        if failures := self._failures.get(stream):
            wait_s = max(wait_s, doubled(1.0, failures, MAX_WAIT_S))
        return time.monotonic() - looked_s >= wait_s

    def _is_needed(self, stream: str) -> bool:
        """Whether a stream depends on the mirror: no peer is connected, or none offers the wanted chunks."""
        view = self._driver.view
        return not any(view.connected()) or view.needs_mirror(stream)

    def problems(self) -> list[str]:
        """Return one line for each stream whose index cannot be read, with the reason."""
        mirrored = self._driver.view.records.mirrors
        return [
            f"stream {stream} cannot be read from the mirror: {what}"
            for stream, what in self._problems.items()
            if stream in mirrored
        ]

    async def look(self, stream: str, record: MirrorRecord, *, must_exist: bool = False) -> None:
        """Learn the records in a stream's index, if it has changed. Raises BucketError and ProtocolError.

        A missing index is no error unless it `must_exist`.
        """
        is_first = stream not in self._looked_s
        self._looked_s[stream] = time.monotonic()
        try:
            is_known = await self._is_known(stream, record)
            got = None if is_known else await self._bucket.get(list_path(record), MAX_LIST_BYTES)
        except (NotThereError, AccessDeniedError) as error:
            if must_exist:
                raise
            self._driver.mirror_fallback.holds(stream, frozenset())
            self._failures.pop(stream, None)
            self._problems.pop(stream, None)
            self._tags.pop(stream, None)
            if not is_first or self._is_needed(stream):
                denied = _or_denied(error)
                self._problems[stream] = (
                    f"{self._bucket.url} has no index for it{denied}; check that mirror.url matches the head's, "
                    "or wait for the head's first upload"
                )
            return
        if got is not None:
            objects = await asyncio.to_thread(open_list, got.data, record)
            for what in (invalid := self._driver.learn(objects)):
                self._tell(stream, f"the mirror's index has an invalid record: {what}")
            self._tags[stream] = record, Got(b"" if invalid else got.data[:EDITION_BYTES], got.tag)
            self._listed[stream] = listed_attempts(self._driver.view.records, objects)
            self._driver.mirror_holds(stream, self._listed[stream])
        self._failures.pop(stream, None)
        self._problems.pop(stream, None)
        self._wake.set()

    async def _is_known(self, stream: str, record: MirrorRecord) -> bool:
        """Return whether the index has no new records. If it has a new heartbeat, learn that."""
        known, last = self._tags.get(stream, (None, None))
        if last is None or known != record:
            return False
        try:
            start = await self._bucket.get(list_path(record), EDITION_BYTES, last.tag, only_start=True)
        except (BusyError, DownError):
            raise
        except BucketError:  # a web server may know no ranges
            return False
        if start is None or start.data != last.data:
            return start is None
        with contextlib.suppress(NotThereError, AccessDeniedError, TooLongError, ProtocolError):
            if got := await self._bucket.get(heartbeat_path(record), _MAX_HEARTBEAT_BYTES):
                self._driver.learn(await asyncio.to_thread(open_list, got.data, record))
                self._driver.mirror_holds(stream, self._listed[stream])  # a brief unfollow clears it
                self._tags[stream] = record, start
                return True
        return False

    # -- chunks ---------------------------------------------------------------------------------------------

    def _order(self, tasks: asyncio.TaskGroup) -> None:
        """Start the chunk downloads that are due, within the limits on their number and bytes."""
        room = self._limit_bytes - sum(self._fetching.values())
        while len(self._fetching) < self._requests.count and room > 0:
            orders = self._driver.mirror_fallback.orders(1, time.monotonic(), self._follows)
            if not orders:
                return
            for order in orders:
                task = tasks.create_task(self._fetch(order))
                self._fetching[task] = order.size
                task.add_done_callback(self._fetched)
                room -= order.size

    def _fetched(self, task: asyncio.Task[None]) -> None:
        del self._fetching[task]
        self._wake.set()

    async def _fetch(self, order: Order) -> None:
        arrived = lacks = False
        try:
            kept = await self._take(order)
            arrived, lacks = kept is Kept.STORED, kept is Kept.DAMAGED
        except (NotThereError, TooLongError, AccessDeniedError) as error:
            lacks = True
            denied = _or_denied(error)
            self._tell(order.stream, f"the mirror lacks a chunk that its index lists{denied}", chunk=short(order.name))
        except BucketError as error:
            self._tell(order.stream, f"could not read the mirror: {error}")
        finally:
            self._driver.mirror_fallback.close(order, time.monotonic(), arrived=arrived, lacks=lacks)

    async def _take(self, order: Order) -> Kept:
        """Download one chunk, and store it if it matches its hash. Raises BucketError."""
        await self._driver.peers.chunk_io.allowed()
        record = self._driver.view.records.mirrors.get(order.stream)
        if record is None:
            raise BucketError(f"stream {order.stream} was deleted", remedy="")
        with self._requests.measuring(order.size):
            got = await self._bucket.get(chunk_path(record, order.name), order.size)
        assert got is not None  # no tag was given
        kept = await self._driver.keep(order.name, bytearray(got.data))
        if kept is Kept.DAMAGED:
            what = "refused a chunk from the mirror: it does not match its hash"
            self._tell(order.stream, what, chunk=short(order.name))
        return kept

    def _tell(self, stream: str, what: str, **more: str) -> None:
        """Log a problem once. Also show it in the stream's status if the mirror is needed and not inherited."""
        if self._is_inherited and not self._driver.view.needs_mirror(stream):
            return
        if self._said.get(stream) != what:
            self._said[stream] = what
            _log.warning("mirror", stream=stream, what=what, **more)
        # Peers lack chunks for a while in any long download, and a stream's error stays until its next commit.
        if self._is_needed(stream) and not self._is_inherited:
            self._report(stream, what)


def listed_attempts(gossip: Records, objects: list[tuple[ObjectKind, bytes]]) -> frozenset[bytes]:
    """Return the publish IDs of the patches in an index whose records gossip has verified."""
    names = [object_digest(data, Transition) for kind, data in objects if kind is ObjectKind.TRANSITION]
    return frozenset(gossip.transitions[name].attempt for name in names if name in gossip.transitions)


def _or_denied(error: BucketError) -> str:
    """Return a note that a 403 may mean denied access. S3 also sends 403 for a missing object without list rights."""
    return ", or this node may not read it (403)" if isinstance(error, AccessDeniedError) else ""
