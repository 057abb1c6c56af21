"""On the head, authorise and sign the publishes of the nodes that joined with a publish token.

The head takes part as the first trainer node, with no batches. Its part of a patch has only the metadata, so hosts of
all releases see an ordinary sharded version.

A token, and the order of the jobs, belong to a main stream and hold for all of its formats.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import structlog
from msgspec.structs import replace

from ....protocol.errors import MessageError
from ....protocol.gossip.formats import format_stream, main_stream, owner, possible_main
from ....protocol.ids import check_stream_name, digest, short
from ....protocol.sharding.records import Mode, Numbering, PartReport, View
from ....protocol.wire.manifest import MAX_CONTROLLERS, MAX_FORMATS
from ...errors import DaemonError
from ...ipc import messages
from ...ipc.errors import ConnectionLostError, NotPublisherError, PublishBusyError, UnavailableError
from ...runtime.threads import finish, first
from ..net.copy_query import sync_recipe
from ..pki import invites
from ..pki.issuers import invite_key_id
from ..pki.tls import Streams
from ..publish.restore_guard import wait_for_evidence
from ..publish.stalls import GiveWay
from ..sharded.hand_off import stranded_version
from ..sharded.job_order import JobOrder
from .head_link import Announced, Enter, Entered, HeadLink, Received, until
from .sharded_session import ShardedSessions, failure_of

_log: Final = structlog.get_logger(__name__)

_ENTER_BYTES: Final = 8192
_ENTER_S: Final = 10.0
_LINKS_PER_NODE: Final = 32
_RECONNECT_S: Final = 120.0
_RIGHTS_S: Final = 1.0
_DISK_S: Final = 5.0
_FORMAT_STREAMS: Final = 2 * MAX_FORMATS
"""The most further formats that a token creates for its stream, including the dropped ones."""


@dataclass
class _Publish:
    """A stream's running publish. Its `deadline` is there for a later job to end it."""

    main: str
    job: int
    attempt: str
    nodes: Sequence[bytes]
    deadline: asyncio.Timeout
    give_way: GiveWay
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    reports: dict[bytes, View] = field(default_factory=dict)
    """The reports that arrived before the commit, by their signed receipts."""
    report_bytes: int = 0


class RemoteTrainers:
    """Answers trainer nodes. `folder` holds the invites, and the order of each stream's jobs. `run` is its task."""

    def __init__(self, sessions: ShardedSessions, folder: Path) -> None:
        self._sessions = sessions
        self._driver = sessions.context.driver
        self._gossip = self._driver.view.records
        self._folder = folder
        self._orders: dict[str, JobOrder] = {}
        self._barrier = self._driver.state_barrier
        self._barrier.reloads.append(self._orders.clear)
        self._mirrored: dict[str, JobOrder] = {}
        self._running: dict[str, _Publish] = {}
        self._layouts: dict[str, tuple[bytes, bytes]] = {}
        self._links: Counter[bytes] = Counter()
        self._started_s = time.monotonic()

    async def run(self) -> None:
        """Let the nodes that may publish a stream also control its generation, until cancelled."""
        while True:
            with contextlib.suppress(DaemonError):  # a damaged file, of which the next publish tells
                self._advertise(await self._entitled())
            await asyncio.sleep(_RIGHTS_S)

    async def accept(self, node_key: bytes, streams: Streams) -> None:
        """Answer one call of the member with this key."""
        node = digest(node_key)
        self._links += {node: 1}
        with contextlib.closing(HeadLink(streams)) as link:
            try:
                if self._links[node] <= _LINKS_PER_NODE:
                    link.send(await first(self._answer(link, node), self._watch_disk(link)))
            except Exception as error:  # the trainer raises it, and a bug is also logged
                link.send(failure_of(error))
            finally:
                self._links -= {node: 1}

    async def _watch_disk(self, link: HeadLink) -> NoReturn:
        """End a call that waits for a stuck disk. Its work cannot be cancelled, so the outcome is open."""
        while True:
            await asyncio.sleep(_DISK_S)
            try:
                if not link.is_receiving:
                    self._sessions.context.disk.check()
            except UnavailableError as error:
                lost = ConnectionLostError(f"on the head, {error.detail}", remedy=error.remedy)
                link.send(messages.Failed(lost.problem))
                link.close()
                raise lost from None

    def _give_way(self, link: HeadLink, node: bytes) -> bool:
        """Abort the publish that `node` leads if its trainer is frozen or offline, and return whether it did."""
        if is_frozen := link.is_trainer_frozen or not self._driver.view.is_online(node):
            _log.warning("ending a publish", reason="its trainer is frozen or cut off", node=short(node))
            link.abort()
        return is_frozen

    async def _answer(self, link: HeadLink, node: bytes) -> messages.Message:
        async with asyncio.timeout(_ENTER_S):
            enter = await link.receive(Enter, _ENTER_BYTES)
        if enter.report_bytes:
            return await self._take_reports(link, node, enter)
        stream = _stream_of(enter)
        await self._barrier.read_for_publish()
        entitled = await self._require_right(enter.stream, [node])
        await wait_for_evidence(self._driver.view)  # the jobs' order follows from the signed patches too
        if enter.format and await self._is_unrelated(stream, enter.stream, entitled):
            raise NotPublisherError(
                f"the format {enter.format} needs the name of stream {stream}, which is in use",
                remedy="give the format another name, or delete that stream and withdraw its tokens",
            )
        number = await self._number(enter, [node], publishes=False) if enter.job else 0
        self._advertise(entitled)
        root, layout = self._layouts.get(stream, (b"", b""))
        is_publishing = stream in self._running and node in self._running[stream].nodes
        latest, incarnation = self._gossip.head_digest(stream) or b"", self._driver.renewal.incarnation
        entered = Entered(latest, root, number, incarnation, is_publishing, True, True)
        match request := await link.call(entered, messages.Message):
            case messages.Describe():
                return await self._sessions.describe(stream, with_rule=request.with_rule)
            case messages.HandOff():
                await until(lambda: stream not in self._running or node not in self._running[stream].nodes, _ENTER_S)
                lasting = self._driver.view.holdings(stream).without_trainers()
                if (stranded := stranded_version(lasting, node)) is None and (newest := lasting.newest()):
                    # A head with a copy does not sync that, but relies on its chain from a snapshot.
                    for recipe in newest, self._driver.view.stored_recipe(stream, newest.target):
                        await sync_recipe(self._driver.view, self._sessions.context.store, recipe)
                return messages.Stranded(stranded)
            case messages.Begin() if request.nodes[:1] == [node]:
                if owner(stream, request.format) != enter.stream:
                    raise NotPublisherError(
                        f"this node's token is for stream {enter.stream} and its formats, "
                        f"but this publish to {stream} names none of them",
                        remedy="publish with the stream's name and its formats",
                    )
                await self._require_right(enter.stream, request.nodes)
                async with self._turn(enter, request.nodes, partial(self._give_way, link, node)) as job:
                    self._require_room(stream, enter.stream)
                    return await self._publish(link, stream, replace(request, layout=request.layout or layout), job)
            case _:
                raise MessageError(f"unexpected {type(request).__name__}")

    async def _take_reports(self, link: HeadLink, node: bytes, enter: Enter) -> Received:
        """Keep reports for the publish that this node leads. The commit verifies them."""
        publish = self._running.get(_stream_of(enter))
        if publish is None or publish.nodes[0] != node:
            raise MessageError("a node sent part reports, but it is not leading a publish")
        if publish.report_bytes + enter.report_bytes > messages.MAX_MESSAGE_BYTES:
            raise MessageError("the trainer nodes' reports are too large")
        publish.report_bytes += enter.report_bytes
        message = await first(link.receive(messages.Commit, enter.report_bytes), publish.ended.wait())
        if not isinstance(message, messages.Commit):
            raise MessageError("the publish ended before the trainer nodes' reports had arrived")
        publish.reports.update(message.parts)
        return Received()

    async def _publish(self, link: HeadLink, stream: str, begin: messages.Begin, job: int) -> messages.Done:
        began, sessions = time.perf_counter(), self._sessions
        with_head = replace(begin, nodes=[self._driver.node, *begin.nodes])
        async with (
            sessions.assembling(stream, with_head, self._running[stream].give_way) as (assembly, granted),
            sessions.trainer.join(granted.grant, granted.records, begin.layout) as part,
        ):
            if self._layouts.get(stream, (b"", b""))[0] != assembly.grant.layout:
                self._layouts[stream] = digest(begin.layout), begin.layout
            due = granted.snapshot_due or sessions.trainer.lost_chunks(stream, assembly.grant.parent)
            request = await link.call(replace(granted, snapshot_due=due, job=job), messages.Message)
            numberings: list[Numbering] = []
            if isinstance(request, messages.Start):
                numberings = [Numbering(part.key, 0, 0), *request.numberings[1:]]
                await assembly.announce(request.mode, numberings)
                request = await link.call(Announced(), messages.Message)
            if not isinstance(request, messages.Commit) or not request.parts:
                raise MessageError("expected a Commit message with the trainer nodes' parts")
            ahead = self._running[stream].reports
            parts = [(receipt, report or ahead.get(receipt, b"")) for receipt, report in request.parts]
            committing, (_, data) = time.perf_counter(), parts[0]
            other = PartReport.decode(data)
            await part.start(other.mode, numberings)
            own = await part.seal([0] * (1 + (other.mode is Mode.BOTH)), sessions.node_key, streamed=other.streamed)
            await self._require_right(self._running[stream].main, begin.nodes)
            made = await assembly.commit([own, *parts], job)
        return sessions.done(assembly, made, began, committing)

    # -- jobs -----------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _turn(self, enter: Enter, nodes: Sequence[bytes], give_way: GiveWay) -> AsyncIterator[int]:
        """Supersede the earlier jobs, and yield this one's number. Raises NotPublisherError once it is superseded."""
        main, stream, job = enter.stream, _stream_of(enter), await self._number(enter, nodes, publishes=True)

        def is_current(number: int = job, attempt: str = enter.attempt) -> bool:
            return number == self._order(main).publishing and not self._order(main).is_replaced(number, attempt)

        def in_the_way() -> _Publish | None:
            formats = (each for each in self._running.values() if each.main == main)
            return next((each for each in formats if not is_current(each.job, each.attempt)), self._running.get(stream))

        while is_current() and (other := in_the_way()):
            # A node leads one publish of a job and format at a time, so it has given up its earlier one.
            is_rival = is_current(other.job, other.attempt) and other.nodes[0] != nodes[0]
            if other.main != main or (is_rival and not other.give_way()):
                raise PublishBusyError(f"a publish to stream {stream} is in progress", remedy="wait for it to finish")
            if not other.deadline.expired():
                other.deadline.reschedule(0)
            await other.ended.wait()
        if is_current():
            own = self._running[stream] = _Publish(main, job, enter.attempt, nodes, asyncio.timeout(None), give_way)
            try:
                async with own.deadline:
                    yield job
                    return
            except TimeoutError:
                if not own.deadline.expired():
                    raise
            finally:
                self._running.pop(stream).ended.set()
        _log.warning("refused a superseded job", stream=stream, job=enter.job, node=short(nodes[0]))
        if job == self._order(main).publishing and self._order(main).is_replaced(job, enter.attempt):
            raise NotPublisherError(
                f"{enter.attempt} of job {enter.job} is superseded: a later one has begun to publish stream {main}",
                remedy="stop this attempt",
            )
        raise NotPublisherError(
            f"job {enter.job or 'of this node'} is superseded: a later job has begun to publish stream {main}",
            remedy="stop this job, or start it again with a new name in PATCHSWARM_JOB",
        )

    async def _number(self, enter: Enter, nodes: Sequence[bytes], *, publishes: bool) -> int:
        """Return a job's number, once the order is durable."""
        async with self._barrier.lock:
            before = self._order(enter.stream)
            streams = (each for each in self._gossip.streams if main_stream(self._gossip, each) == enter.stream)
            signed = (patch.job for each in streams for patch in self._gossip.routes(each))
            known = before.with_signed(max(signed, default=0))
            number = known.number(enter.job, nodes[0], enter.number)
            order = known.with_job(enter.job, number, nodes, publishes=publishes)
            if (order := order.with_attempt(number, enter.attempt, publishes=publishes)) != before:
                await finish(asyncio.to_thread(order.save, self._path(enter.stream)))
                self._orders[enter.stream] = order
            if order.publishing != known.publishing:
                _log.info("a new job has begun to publish", stream=enter.stream, job=enter.job, nodes=len(nodes))
        if self._mirrored.get(enter.stream) != order:
            await self._barrier.save("the order of the jobs")
            self._mirrored[enter.stream] = order
        return number

    def _order(self, stream: str) -> JobOrder:
        if stream not in self._orders:
            self._orders[stream] = JobOrder.load(self._path(stream))
        return self._orders[stream]

    def _path(self, stream: str) -> Path:
        return self._folder / f"stream-{stream}.jobs"

    # -- rights ---------------------------------------------------------------------------------------------

    async def _entitled(self) -> dict[bytes, str]:
        """Return the stream that each member may publish."""
        entitled, gossip = dict[bytes, str](), self._gossip
        for stream, invite in await asyncio.to_thread(invites.for_publishing, self._folder):
            if not gossip.members.is_revoked(invite_key_id(bytes.fromhex(invite.id))):
                entitled |= {node: stream for node in map(bytes.fromhex, invite.spent_by) if gossip.is_member(node)}
        return entitled

    async def _require_right(self, stream: str, nodes: Sequence[bytes]) -> dict[bytes, str]:
        """Return the result of `_entitled`. Raises NotPublisherError unless all `nodes` may publish the stream."""
        gossip = self._gossip

        def unknown() -> list[str]:
            return [short(each) for each in nodes if each not in gossip.nodes and not gossip.members.is_revoked(each)]

        await until(lambda: not unknown(), _ENTER_S)
        if unknown() and time.monotonic() < self._started_s + _RECONNECT_S:
            raise UnavailableError(f"the head has just started, and has not heard of node {', '.join(unknown())} yet")
        await self._driver.count_invite_uses()  # a restored head learns of the nodes that joined after its backup
        entitled = await self._entitled()
        if refused := [short(node) for node in nodes if entitled.get(node) != stream]:
            raise NotPublisherError(
                f"node {', '.join(refused)} may not publish stream {stream}: it has no token for that, "
                "or the token was withdrawn",
                remedy=f"join with a token from 'patchswarm invite --publish {stream}'",
            )
        return entitled

    async def _is_unrelated(self, stream: str, main: str, entitled: dict[bytes, str]) -> bool:
        """Return whether a stream is not a format of `main`.

        One without a version is unrelated if it has its own token.
        """
        if self._gossip.head_header(stream):
            return main_stream(self._gossip, stream) != main
        rights = await asyncio.to_thread(invites.for_publishing, self._folder)
        unspent = (name for name, invite in rights if invite.uses_left and time.time() < invite.expires_s)
        return stream in (*entitled.values(), *unspent)

    def _require_room(self, stream: str, main: str) -> None:
        """Raise NotPublisherError if a running publish would give `main` more streams than a token may create."""
        known = self._gossip.streams.keys() | self._running.keys()
        count = sum(each != main and possible_main(self._gossip, each) == main for each in known)
        if stream != main and stream not in self._gossip.streams and count > _FORMAT_STREAMS:
            raise NotPublisherError(
                f"stream {main} has {_FORMAT_STREAMS} further formats, which is the limit for a publish token",
                remedy=f"remove a dropped one with 'patchswarm stream delete {main}.FORMAT'",
            )

    def _advertise(self, entitled: dict[bytes, str]) -> None:
        """List the current trainer nodes in this node's record, which lets them control generation.

        A router stays listed while it is down, because the head may be down when it returns.
        """
        nodes, online = self._gossip.nodes, self._driver.view.online() if entitled else {}
        listed = [
            node
            for node, stream in entitled.items()
            if (node in online or (node in nodes and nodes[node].is_router))
            and (order := self._order(stream)).number("", node) >= order.publishing
        ]
        listed.sort(key=lambda node: (node not in online, not nodes[node].is_router, node))
        self._driver.set_trainers({node: entitled[node] for node in listed[:MAX_CONTROLLERS]})


def _stream_of(enter: Enter) -> str:
    """Return the stream that a call is about. Raises MessageError."""
    return check_stream_name(format_stream(enter.stream, enter.format)) if enter.format else enter.stream
