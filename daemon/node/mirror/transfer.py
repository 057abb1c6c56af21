"""Copy patches to the mirror, from the head's own store or from any peer that offers their chunks.

A peer's chunks pass through memory, within its limit, so a head without a rank needs no disk for them. Trainer nodes
upload their parts from the first chunk on, and the head works from the last one, so they seldom send the same chunk.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from functools import partial
from typing import Final

from ....protocol.bitmap import iterate
from ....protocol.swarm.patch_state import ChunkSet
from ....protocol.wire.manifest import Transition
from ....protocol.wire.messages import META_ORDINAL
from ..publish.context import PublishContext
from .contents import Entry, StreamContents, metadata_of

PATIENCE_S: Final = 2.0
"""Trainer nodes have this long to upload a patch themselves, while hosts need their uplinks."""

RETRY_S: Final = 5.0
_ASK_S: Final = 8.0
"""How long busy peers are asked again. An origin redirects requests for up to six seconds."""
_POLL_S: Final = 0.1


class Transfer:
    """Fills one stream's `contents`."""

    def __init__(self, context: PublishContext, contents: StreamContents) -> None:
        self._driver = context.driver
        self._store = context.store
        self._contents = contents
        self._states = context.driver.view.patches
        self._ask_at_s: dict[bytes, float] = {}  # by publish ID: from when on peers are asked
        self._copied = 0

    def can_copy(self, patch: Transition) -> bool:
        """Whether this node or its peers seem to have all that the mirror lacks of a patch."""
        if patch.attempt in self._contents.whole:
            return True
        if (state := self._states.get(patch.attempt)) is None:
            return False
        there, table = self._offered(patch), self._contents.tables.get(patch.attempt)
        there.update(state.have)
        absent = table.absent if table else state.expected() or 0
        unoffered = (state.meta[number] for number in iterate(state.named_meta & ~there.meta))
        return not absent & ~there.data and all(map(self._contents.has, unoffered))

    async def copy(self, patches: Iterable[Transition], until_s: float) -> None:
        """Copy the available chunks of these patches, and begin none after `until_s`. Raises BucketError."""
        for patch in patches:
            if patch.attempt not in self._contents.whole and time.monotonic() < until_s:
                self._ask_at_s.setdefault(patch.attempt, time.monotonic() + PATIENCE_S)
                await self._copy_patch(patch, until_s)
        for attempt in self._ask_at_s.keys() - self._states.keys():
            del self._ask_at_s[attempt]

    async def _copy_patch(self, patch: Transition, until_s: float) -> None:
        contents, before = self._contents, self._copied
        await contents.track(patch)
        distinct = {entry: number for number, entry in enumerate(metadata_of(patch), META_ORDINAL)}
        await self._copy_chunks(patch, ((number, entry) for entry, number in distinct.items()), until_s)
        if (table := await contents.track(patch)) is None or (state := self._states.get(patch.attempt)) is None:
            return
        here = table.absent & state.have.data
        offered = table.absent & ~here & self._offered(patch).data
        for ordinals in iterate(here), reversed(list(iterate(offered))), iterate(table.absent & ~here & ~offered):
            await self._copy_chunks(patch, ((ordinal, table.chunks[ordinal]) for ordinal in ordinals), until_s)
        if self._copied != before or all(contents.has(table.chunks[ordinal]) for ordinal in iterate(table.absent)):
            contents.count(table)

    async def _copy_chunks(self, patch: Transition, chunks: Iterable[tuple[int, Entry]], until_s: float) -> None:
        """Copy chunks until one is unavailable. The first is tried alone, so an unavailable patch costs one request."""
        waiting = (each for each in chunks if not self._contents.has(each[1]))

        async def copy(ordinal: int, entry: Entry) -> None:
            if time.monotonic() < until_s and await self._copy_chunk(patch, ordinal, entry):
                self._copied += 1
            else:
                waiting.close()

        if first := next(waiting, None):
            await copy(*first)
        await self._contents.requests.run((entry[1], partial(copy, ordinal, entry)) for ordinal, entry in waiting)

    async def _copy_chunk(self, patch: Transition, ordinal: int, entry: Entry) -> bool:
        name = entry[0]
        is_foreign = any(part.first <= ordinal < part.first + part.count for part in patch.parts[1:])
        may_ask = time.monotonic() >= self._ask_at_s[patch.attempt]
        if is_foreign and await self._contents.probe(entry):
            return True
        data = await self._driver.peers.load(name) if self._store.has(name) else None
        if data is None and may_ask and (data := await self._fetch(patch, ordinal, entry)):
            await self._driver.peers.chunk_io.throttle_upload(len(data))
        return data is not None and await self._contents.put(name, data)

    def _offered(self, patch: Transition) -> ChunkSet:
        offered = ChunkSet()
        for peer in self._driver.view.connected():
            offered.update(peer.offers.of(patch.attempt) or ChunkSet())
        return offered

    async def _fetch(self, patch: Transition, ordinal: int, entry: Entry) -> bytes | None:
        """Download a chunk into memory, from one peer after another."""
        driver, name, ends_s = self._driver, entry[0], time.monotonic() + _ASK_S
        asked: list[int] = []
        with driver.peers.chunk_io.diverting(name) as arrival:
            while not arrival.done():
                peers = list(driver.view.connected())
                pending = (peer.request(peer.by_name[name]) for peer in peers if name in peer.by_name)
                if not any(each and not each.late for each in pending):
                    peers = [
                        p for p in peers if ordinal in (p.offers.of(patch.attempt) or ()) and name not in p.by_name
                    ]
                    if not peers or time.monotonic() > ends_s:
                        if asked:  # each offer that a peer cannot keep counts against it
                            self._ask_at_s[patch.attempt] = time.monotonic() + RETRY_S
                        return None
                    peer = min(peers, key=lambda p: (asked.count(p.number), p.site != driver.site, p.inflight_bytes))
                    asked.append(peer.number)
                    driver.request_chunk(peer.number, patch.attempt, ordinal, *entry)
                await asyncio.wait([arrival], timeout=_POLL_S)
            return arrival.result()
