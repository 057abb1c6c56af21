"""Lead one rank's connection through the phases of a sharded publish."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import time
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.errors import MessageError, ProtocolError
from ....protocol.sharding.records import Grant
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import peek
from ....storage.checkpoint.reader import Source
from ....storage.errors import StorageError
from ....storage.limits import exhaustion
from ....storage.shares.batches import PlacedBatch
from ...config.schema import Config
from ...errors import ConflictError, NotRisingError
from ...ipc import messages
from ...ipc.errors import (
    InvalidRequestError,
    LocalError,
    NotPublisherError,
    PublishBusyError,
    StorageFailedError,
    UnavailableError,
    UnknownVersionError,
    VersionNotRisingError,
)
from ...ipc.scale_rule import RECORDED, NoRule, Rule, describe
from ...ipc.schemas import PublishProgress, PublishRequest, PublishResult
from ...runtime.threads import finish, hand_over, shielded
from ...trainer.sharded.lone_rank import LoneRank
from ..api.problems import told_of
from ..publish.context import PublishContext
from ..publish.publisher import Publisher
from ..publish.stalls import GiveWay, never
from ..replica.replica import Replica
from ..sharded.assembly import Assembled, Assembly
from ..sharded.part import THREADS_PER_RANK, Part
from ..sharded.run_queue import RunQueue
from ..sharded.trainer_node import TrainerNode
from .connection import Connection
from .head_link import NO_CHUNKS, until
from .remote_head import RemoteAssembly, RemoteHead

_SETTLE_S: Final = 10.0
"""The longest wait for a daemon that has just started to connect, and for the head's own replica."""

_PATIENCE_SHARE: Final = 1 / 12
"""In a recovery, a rank gets an answer within this share of the connection's timeout (a quarter of the rank's own)."""

BATCHES_AT_ONCE: Final = 16
"""A rank hands over up to this many buffers with one message, because each message costs it time in Python."""


@dataclass(frozen=True)
class ShardedSessions:
    """Answers the ranks on this node."""

    context: PublishContext
    config: Config
    publisher: Publisher
    trainer: TrainerNode
    replicas: Mapping[str, Replica]
    node_key: Ed25519PrivateKey
    published: Callable[[str, tuple[int, int], float], None] = lambda *_: None
    """Takes the stream, the (epoch, version) and the duration of each publish."""
    head: RemoteHead | None = None
    """Set on a node with a publish token."""
    _jobs: dict[str, tuple[tuple[int, int], int]] = field(default_factory=dict, init=False)
    """By stream, the (epoch, version) of the last publish here, and its job's number."""

    def remote_head(self, stream: str) -> RemoteHead | None:
        """Return the head through which this node publishes, unless it signs the stream itself."""
        return None if self.head is None or self.publisher.is_head_of(stream) else self.head.of(stream)

    async def describe(self, stream: str, *, with_rule: bool = False, with_layout: bool = False) -> messages.Described:
        """Return the latest version's tensors. For its rule the head is asked first, because this node may lag."""
        driver, head = self.context.driver, self.remote_head(stream)
        if head and with_rule and (answer := await head.describe(with_rule=True)).scale_rule is not None:
            return answer
        if not head:  # a trainer that is told nothing checks no layout, and chooses its dtypes anew
            await self.publisher.opened(stream)
        replica, latest = self.replicas.get(stream), driver.view.records.head_digest(stream)
        if not (replica and latest and (layout := await replica.metadata.layout_of(latest))):
            return await head.describe() if head else messages.Described(None, None if latest else NoRule.NEW)
        if with_layout:
            return messages.Described(None, layout=await asyncio.to_thread(layout.encode))
        answer = describe(layout)
        if head and answer.scale_rule not in RECORDED:
            return messages.Described(answer.tensors)
        if with_rule and answer.scale_rule == Rule.FRESH and (patch := driver.view.transition_to(stream, latest)):
            with contextlib.suppress(StorageError):
                return replace(answer, sums=await asyncio.to_thread(replica.steps.sums, patch))
        return answer

    async def publish_whole(
        self,
        stream: str,
        source: Source,
        request: PublishRequest,
        progress: Callable[[PublishProgress], None],
        is_alive: Callable[[], bool] = lambda: True,
    ) -> PublishResult:
        """On a node with a publish token, publish a checkpoint as a job of one rank does. Raises LocalError."""
        if request.base:
            raise InvalidRequestError(
                "a node with a publish token cannot register a base, because the head must keep its files",
                remedy="register it on the head, or publish it as an ordinary version",
            )
        await asyncio.to_thread(self.publisher.check_source, source)
        rank = LoneRank(source, request.job, partial(hand_over, asyncio.get_running_loop(), progress), is_alive)
        with ThreadPoolExecutor(1, "rank") as thread:  # its own, because it waits for work in the loop's threads
            arguments = self.config.local.socket, stream, request.label, request.version, request.engine_settings
            context = contextvars.copy_context()  # it has the caller's retry_s
            work = thread.submit(lambda: context.run(lambda: rank.publish(*arguments, request.format)))
            result = asyncio.wrap_future(work)
            result.add_done_callback(lambda done: done.cancelled() or done.exception())  # an abort makes it fail
            try:
                return await shielded(result)
            finally:
                rank.abort()
                await finish(asyncio.wait([result]))

    async def lead(self, connection: Connection, stream: str, begin: messages.Begin, job: str = "") -> None:
        """Serve the rank that authorises and commits the publish, and supplies batches like any other."""

        async def parts(assembly: Assembly | RemoteAssembly, granted: messages.Granted) -> messages.Commit:
            connection.send(granted)
            await self.supply(connection, await connection.receive(messages.Join), assembly)
            return await connection.receive(messages.Commit)

        connection.needs_trainer = True
        if head := self.remote_head(stream):
            async with head.assembling(job, begin, connection) as remote:
                done = await head.commit(remote, (await parts(remote, remote.granted)).parts)
            await head.heard_of(bytes.fromhex(done.result.manifest))
            connection.send(done)
            return
        began = time.perf_counter()
        async with self.assembling(stream, begin, connection.give_way) as (assembly, granted):
            commit = await parts(assembly, granted)
            committing = time.perf_counter()
            made = await assembly.commit(commit.parts)
        if len(begin.nodes) == 1:  # as after any publish on one node, its readers find the version at once
            replica = self.replicas[stream]
            await until(lambda: (here := replica.newest()) and here.order >= made.patch.order, _SETTLE_S)
        connection.send(self.done(assembly, made, began, committing))

    @contextlib.asynccontextmanager
    async def assembling(
        self, stream: str, begin: messages.Begin, give_way: GiveWay = never
    ) -> AsyncIterator[tuple[Assembly, messages.Granted]]:
        """On the head, authorise a publish for as long as the context lasts."""
        view = self.context.driver.view
        async with (
            self.publisher.reserve(stream, begin.version, begin.engine_settings, give_way, begin.format) as reserved,
            contextlib.AsyncExitStack() as stack,
        ):
            layout = await self.trainer.layout(stream, begin.layout)
            await until(lambda: all(map(view.is_online, begin.nodes)), _SETTLE_S)
            assembly = await Assembly.begin(self.context, reserved, begin.label, layout, begin.nodes)
            stack.push_async_callback(assembly.close)
            records = [data for kind, data in view.records.words_for(stream, set()) if kind is ObjectKind.STREAM]
            due = assembly.snapshot_due(self.context.options(stream).full_every)
            yield assembly, messages.Granted(assembly.signed_grant, records, due, probes_disk=True)

    def done(self, assembly: Assembly, made: Assembled, began: float, committing: float) -> messages.Done:
        """Record a committed publish, and return the leader's answer. The times are of `time.perf_counter`."""
        ended = time.perf_counter()
        self.published(made.manifest.stream, (made.manifest.epoch, made.manifest.version), ended - began)
        seconds = {"join": assembly.join_s, "commit": ended - committing, "total": ended - began}
        return messages.Done(replace(_result(made, seconds), warnings=list(assembly.warnings)))

    async def supply(
        self, connection: Connection, join: messages.Join, assembly: Assembly | RemoteAssembly | None = None
    ) -> None:
        """Encode a rank's batches, and seal the node's part if this rank asks for it. The leader has the `assembly`."""
        self._check_job(join.granted)
        async with self.trainer.join(join.granted.grant, join.granted.records, join.layout) as part:
            batches, known_bytes = await part.expect(join.batches)
            lost_chunks = self.trainer.lost_chunks(part.grant.stream, part.grant.parent)
            lost_chunks |= part.room is not None and await part.room.wants_snapshot()  # either asks for a snapshot
            at_once = max(min(BATCHES_AT_ONCE, len(connection.buffers) // 2, len(batches) // (2 * THREADS_PER_RANK)), 1)
            with part.queue.connected(batches, connection.memory.whole, connection.fileno()) as rank:
                direct = rank if connection.share(part.queue.inlet) else None
                needs = part.needs_recovery if join.can_recover else None
                connection.send(
                    messages.Joined(known_bytes, lost_chunks, at_once, part.key, part.indexes_wanted(), direct, needs)
                )
                start = await _recover_until_start(connection, part, batches)
                if join.granted.job and start.numberings:
                    start = replace(start, numberings=[NO_CHUNKS, *start.numberings])
                await part.start(start.mode, start.numberings)
                if assembly is not None and start.numberings:
                    await assembly.announce(start.mode, start.numberings)
                await part.serve_queue()
                await _encoded(connection, part.queue, rank)
            connection.memory.is_worth_keeping = True
            connection.send(messages.Encoded(await part.chunk_counts()))
            seal = await connection.receive(messages.Seal)
            signed = await part.seal(seal.firsts, self.node_key, streamed=seal.streamed)
            connection.send(messages.Sealed(signed, part.recovery.warning()))

    def _check_job(self, granted: messages.Granted) -> None:
        """Keep a late rank of a superseded job from replacing its successor's part, on a node that is in both."""
        if granted.job:
            grant = peek(granted.grant, Grant)
            order, job = self._jobs.get(grant.stream, ((0, 0), 0))
            if order == (grant.epoch, grant.version) and granted.job < job:
                raise NotPublisherError(
                    "this job is superseded: a later one has begun to publish", remedy="stop this job"
                )
            self._jobs[grant.stream] = (grant.epoch, grant.version), granted.job

    async def outcome(self, request: messages.Await) -> PublishResult:
        """Return the result of a publish whose answer was lost. Raises UnknownVersionError if it made no version.

        Raises PublishBusyError while it may still make one, because another attempt would publish the weights twice.
        """
        grant, gossip = peek(request.grant, Grant), self.context.driver.view.records

        def find() -> Assembled | None:
            attempts = grant.attempt, grant.streamed_attempt
            patch = next((each for each in gossip.routes(grant.stream) if each.attempt in attempts), None)
            manifest = gossip.manifests.get(patch.target) if patch else None
            return Assembled(manifest, patch, 0, 0) if patch and manifest else None

        if self.publisher.owns(grant.stream):
            await until(lambda: not self.publisher.is_publishing(grant.stream), request.timeout_s)
        else:
            await until(find, request.timeout_s)
        if find() is None and self.publisher.is_publishing(grant.stream):
            raise PublishBusyError(f"a publish to stream {grant.stream} is in progress", remedy="wait for it to finish")
        if find() is None and (head := self.remote_head(grant.stream)):
            await head.settle()
        if (made := find()) is None:
            raise UnknownVersionError(f"this publish made no version of {grant.stream}")
        return _result(made, {})


async def _recover_until_start(connection: Connection, part: Part, batches: list[PlacedBatch]) -> messages.Start:
    """Answer a rank's requests while the nodes recover their shares."""
    wait_s, shown = connection.timeout_s and connection.timeout_s * _PATIENCE_SHARE, 0
    part.recovery.patience_s = wait_s or part.recovery.patience_s
    while True:
        match request := await connection.receive(messages.Message):
            case messages.Start():
                return request
            case messages.Recover(stage, inputs):
                output = b"" if stage is None else await part.recovery.run(stage, inputs, wait_s)
                left = part.recovery.left()
                connection.send(messages.Recovered(output, *left, part.known_bytes(batches), part.indexes_wanted()))
            case messages.Filled(first, count) if count <= min(len(batches) - shown, len(connection.buffers) - first):
                await part.show(zip(batches[shown : shown + count], connection.buffers[first:], strict=False))
                shown += count
                connection.send(messages.Freed(first))
            case _:
                raise MessageError(f"expected Start, not {type(request).__name__}")


async def _encoded(connection: Connection, queue: RunQueue, rank: int) -> None:
    """Wait until a rank's batches are encoded, and pass on the runs that it does not write to the queue itself."""

    async def relay() -> None:
        sent, waiting = 0, queue.waiting(rank)
        while True:
            try:
                filled = await connection.receive(messages.Filled)
            except UnavailableError:
                if waiting == (waiting := queue.waiting(rank)):
                    raise
            else:
                first = sent if filled.first is None else filled.first
                await queue.put(rank, filled.buffer, filled.count, first)
                sent = first + filled.count

    async with asyncio.TaskGroup() as tasks:
        relaying = tasks.create_task(relay())
        await queue.encoded(rank)
        relaying.cancel()


def failure_of(error: Exception) -> messages.Failed:
    """Return the message that tells a trainer of an error. Call it while handling that, so that a bug is logged."""
    return messages.Failed(_as_local(error).problem)


def _as_local(error: Exception) -> LocalError:
    match error:
        case ExceptionGroup():
            return _as_local(error.exceptions[0])
        case NotRisingError():
            return VersionNotRisingError(str(error), remedy="", newest=error.newest)
        case ConflictError():
            return PublishBusyError(str(error), remedy="")
        case ProtocolError():
            return InvalidRequestError(str(error), remedy="")
        case TimeoutError(errno=None):  # one of our own limits, which a freeze of this process outlasts too
            return UnavailableError("the other side of the publish did not answer in time", remedy="publish again")
        case OSError() if not exhaustion(error):
            return StorageFailedError(str(error))
        case _:
            return told_of(error, "publishing from shared memory", "publish failed")


def _result(made: Assembled, seconds: dict[str, float]) -> PublishResult:
    manifest, patch_bytes = made.manifest, size_of(made.patch)
    return PublishResult(
        stream=manifest.stream,
        epoch=manifest.epoch,
        version=manifest.version,
        label=manifest.label,
        manifest=made.patch.target.hex(),
        changed_fraction=made.changed / made.elements if made.elements else 0.0,
        changed_elements=made.changed,
        full_bytes=manifest.size,
        patch_bytes=patch_bytes,
        ratio=manifest.size / patch_bytes if patch_bytes else 0.0,
        chunks=sum(part.count for part in made.patch.parts),
        seconds=seconds,
        engine_settings=manifest.engine_settings,
    )
