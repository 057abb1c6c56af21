"""Lead one rank's connection through the phases of a sharded publish."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.sharding.records import Grant
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import peek
from ...client.errors import UnavailableError, UnknownVersionError
from ...client.schemas import PublishResult
from ...config.schema import Config, Stream
from ...publish.context import PublishContext
from ...publish.publisher import Publisher
from ...replica.replica import Replica
from ...sharded.assembly import Assembled, Assembly
from ...sharded.part import THREADS_PER_RANK
from ...sharded.run_queue import RunQueue
from ...sharded.trainer_node import TrainerNode
from ...trainer.transport import messages
from .connection import Connection

_SETTLE_S: Final = 10.0
"""The longest wait for a daemon that has just started to connect, and for the head's own replica."""

_POLL_S: Final = 0.02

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

    async def lead(self, connection: Connection, stream: str, begin: messages.Begin) -> None:
        """Serve the rank that authorises and commits the publish, and supplies batches like any other."""
        began, swarm = time.perf_counter(), self.context.driver.swarm
        async with self.publisher.reserve(stream) as reserved, contextlib.AsyncExitStack() as stack:
            layout = await self.trainer.layout(stream, begin.layout)
            await _until(lambda: all(map(swarm.presence.is_online, begin.nodes)), _SETTLE_S)
            assembly = Assembly(self.context, reserved, begin.label, layout, begin.nodes)
            stack.push_async_callback(assembly.close)
            records = [data for kind, data in swarm.gossip.words_for(stream, set()) if kind is ObjectKind.STREAM]
            due = assembly.snapshot_due(self.config.stream.get(stream, Stream()).full_every)
            connection.send(messages.Granted(assembly.signed_grant, records, due))
            await self.supply(connection, await connection.receive(messages.Join), assembly)
            commit = await connection.receive(messages.Commit)
            committing = time.perf_counter()
            made = await assembly.commit(commit.parts)
        if len(begin.nodes) == 1:  # as after any publish on one node, its readers find the version at once
            replica = self.replicas[stream]
            await _until(lambda: replica.slots.find(made.patch.target) is not None, _SETTLE_S)
        ended = time.perf_counter()
        self.published(stream, (made.manifest.epoch, made.manifest.version), ended - began)
        seconds = {"join": assembly.join_s, "commit": ended - committing, "total": ended - began}
        connection.send(messages.Done(_result(made, seconds)))

    async def supply(self, connection: Connection, join: messages.Join, assembly: Assembly | None = None) -> None:
        """Encode a rank's batches, and seal the node's part if this rank asks for it. The leader has the `assembly`."""
        async with self.trainer.join(join.granted.grant, join.granted.records, join.layout) as part:
            batches, known_bytes = await part.expect(join.batches)
            lost_chunks = self.trainer.lost_chunks(part.grant.stream)
            at_once = max(min(BATCHES_AT_ONCE, len(connection.buffers) // 2, len(batches) // (2 * THREADS_PER_RANK)), 1)
            with part.queue.connected(batches, connection.memory.whole, connection.fileno()) as rank:
                direct = rank if connection.share(part.queue.inlet) else None
                connection.send(
                    messages.Joined(known_bytes, lost_chunks, at_once, part.key, part.indexes_wanted(), direct)
                )
                start = await connection.receive(messages.Start)
                await part.start(start.mode, start.numberings)
                if assembly is not None and start.numberings:
                    await assembly.announce(start.mode, start.numberings)
                await part.serve_queue()
                await _encoded(connection, part.queue, rank)
            connection.memory.is_worth_keeping = True
            connection.send(messages.Encoded(await part.chunk_counts()))
            seal = await connection.receive(messages.Seal)
            connection.send(messages.Sealed(await part.seal(seal.firsts, self.node_key, streamed=seal.streamed)))

    async def outcome(self, request: messages.Await) -> PublishResult:
        """Return the result of a publish whose answer was lost. Raises UnknownVersionError if it made no version."""
        grant, gossip = peek(request.grant, Grant), self.context.driver.swarm.gossip

        def find() -> Assembled | None:
            attempts = grant.attempt, grant.streamed_attempt
            patch = next((each for each in gossip.routes(grant.stream) if each.attempt in attempts), None)
            manifest = gossip.manifests.get(patch.target) if patch else None
            return Assembled(manifest, patch, 0, 0) if patch and manifest else None

        if self.publisher.owns(grant.stream):
            await _until(lambda: not self.publisher.is_publishing(grant.stream), request.timeout_s)
        else:
            await _until(find, request.timeout_s)
        if (made := find()) is None:
            raise UnknownVersionError(f"this publish made no version of {grant.stream}")
        return _result(made, {})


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


async def _until(condition: Callable[[], object], timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110 - gossip has no event for these
                await asyncio.sleep(_POLL_S)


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
    )
