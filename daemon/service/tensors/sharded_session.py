"""Lead one rank's connection through the phases of a sharded publish."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.errors import MessageError
from ....protocol.sharding.records import Grant
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import peek
from ....storage.shares.batches import PlacedBatch
from ...client.errors import UnknownVersionError
from ...client.schemas import PublishResult
from ...config.schema import Config, Stream
from ...publish.context import PublishContext
from ...publish.publisher import Publisher
from ...replica.replica import Replica
from ...sharded.assembly import Assembled, Assembly
from ...sharded.part import THREADS_PER_RANK, Part
from ...sharded.trainer_node import TrainerNode
from ...trainer.transport import messages
from .connection import Connection

_SETTLE_S: Final = 10.0
"""The longest wait for a daemon that has just started to connect, and for the head's own replica."""

_POLL_S: Final = 0.02

BATCHES_AT_ONCE: Final = 16
"""A rank hands over up to this many buffers with one message, because each message costs time under the GIL."""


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
            connection.send(messages.Joined(known_bytes, lost_chunks, at_once, part.key, part.indexes_wanted()))
            start = await connection.receive(messages.Start)
            await part.start(start.mode, start.numberings)
            if assembly is not None and start.numberings:
                await assembly.announce(start.mode, start.numberings)
            await _encode(connection, part, batches)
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


async def _encode(connection: Connection, part: Part, batches: Sequence[PlacedBatch]) -> None:
    free = set(range(len(connection.buffers)))

    async def encode(run: Sequence[PlacedBatch], buffers: range) -> None:
        await part.encode_run(run, connection.buffers[buffers.start : buffers.stop])
        free.update(buffers)
        connection.send(messages.Freed(buffers.start))

    async with asyncio.TaskGroup() as tasks:
        done = 0
        while done < len(batches):
            filled = await connection.receive(messages.Filled)
            buffers, run = range(filled.buffer, filled.buffer + filled.count), batches[done : done + filled.count]
            if len(run) < filled.count:
                raise MessageError("the rank sent more batches than it announced")
            if not free.issuperset(buffers):
                raise MessageError(f"buffer {min(set(buffers) - free)} is not free")
            free.difference_update(buffers)
            tasks.create_task(encode(run, buffers))
            done += len(run)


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
