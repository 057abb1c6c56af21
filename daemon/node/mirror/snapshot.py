"""Encode a snapshot straight into the mirror, from the copies that any nodes have.

This is needed once the fleet has dropped the chunks of the last snapshot. It takes no disk space on the head.
"""

from __future__ import annotations

import asyncio
import secrets
from functools import partial
from typing import Final

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from ....protocol.ids import digest
from ....protocol.wire.encryption import INDEX_ENTRY, seal_blob
from ....protocol.wire.manifest import BlobRef, Opening, OpeningPart, Route, TransitionPart
from ..publish.announcement import Announcer
from ..publish.context import PublishContext
from ..publish.window_encoder import WindowEncoder
from ..replica.building.patch_reader import read_sums
from ..replica.version_reader import VersionReader
from .bucket import BucketError
from .contents import StreamContents, Table

_log: Final = structlog.get_logger(__name__)

_RETRIES_S: Final = (0.5, 5.0, 30.0)
"""The pauses before chunks are sent again. A terabyte takes 250,000 requests, and a failure would repeat them all."""


async def upload_snapshot(
    context: PublishContext, key: Ed25519PrivateKey, reader: VersionReader, target: bytes, contents: StreamContents
) -> None:
    """Upload a snapshot of a version, and then sign it. Nothing may delete unnamed chunks meanwhile.

    Raises BucketError, and NotRetainedError if the version cannot be read.
    """
    driver, waiting = context.driver, dict[bytes, bytes]()

    def keep(chunk: bytes | memoryview) -> bytes:
        waiting[name := digest(chunk)] = bytes(chunk)
        return name

    def keep_blob(data: bytes, trailer: bytes = b"") -> BlobRef:
        ref, pieces = seal_blob(data, secrets.token_bytes(32), trailer)
        waiting.update(zip(dict(ref.chunks), pieces, strict=True))
        return ref

    async def send(name: bytes) -> None:
        await driver.peers.chunk_io.throttle_upload(len(waiting[name]))
        await contents.put(name, waiting[name])
        del waiting[name]

    async def upload() -> None:
        """Upload the waiting chunks. Retries pause outside the request limit, which other uploads share."""
        failures = 0
        while before := len(waiting):
            try:
                await contents.requests.run([(len(data), partial(send, name)) for name, data in waiting.items()])
            except BucketError:
                failures = 0 if len(waiting) < before else failures
                if failures == len(_RETRIES_S):
                    raise
                await asyncio.sleep(_RETRIES_S[failures])
                failures += 1

    async with reader.reading(target) as version:
        original = await reader.patches.patch_to(target)
        layout = await asyncio.to_thread(lambda: keep_blob(version.layout.encode()))
        digests = await asyncio.to_thread(lambda: keep_blob(version.digests, read_sums(context.store, original)))
        own, attempt = OpeningPart(driver.node, secrets.token_bytes(32), 0, layout), secrets.token_bytes(16)
        opening = Opening(original.stream, *original.order, b"", attempt, version.layout.size, (own,), ())
        encoder = WindowEncoder(context, reader.window_blocks, keep)
        try:
            await encoder.encode(opening, None, version, drain=upload)
        except Exception:  # a mirror without a chain deletes nothing by itself, and each retry would add to it
            await contents.delete([name for name, _ in (*layout.chunks, *digests.chunks, *encoder.chunks)])
            raise
    index = await asyncio.to_thread(lambda: keep_blob(b"".join(INDEX_ENTRY.pack(*each) for each in encoder.chunks)))
    await upload()
    size_bytes = sum(size for _, size in encoder.chunks)
    part = TransitionPart(own.node, own.key, 0, len(encoder.chunks), size_bytes, layout, digests, index)
    patch = replace(original, kind=Route.FULL, source=b"", attempt=attempt, parts=(part,))
    await context.store_and_announce(Announcer(context, key).sign(patch))
    contents.add(Table(patch, dict(enumerate(encoder.chunks))))
    _log.info("snapshot created in the mirror", stream=patch.stream, version=patch.version, size_bytes=size_bytes)
