"""Keep released names for joins by blocks that the daemon no longer uses."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final

from ...protocol.ids import digest
from ...protocol.wire.layout import Layout
from ...protocol.wire.manifest import Transition
from ...storage.patch.replay import Hop, Replay
from ...storage.verify import DIGEST_BYTES

MAX_SETBACKS: Final = 3
"""This limit has no effect."""

_WINDOW_BLOCKS: Final = 64
_FETCHED_BLOCKS: Final = 16


class PartialCopyMembers:
    """Released members of `PartialCopy`."""

    def saved_manifest(self: Any) -> bytes:
        """Return the version of the files that an earlier attempt left, or b"" if there are none."""
        return b"".join(self.saved_versions()[-1:])

    def advance(
        self: Any, manifest: bytes, layout: Layout, digests: bytes, chunks: Iterable[Callable[[], memoryview]]
    ) -> None:
        """Move to a later version by applying its patch to the present blocks. Those that it cannot make are lost."""
        source, replay = self.manifest, Replay(self.layout, [Hop(self.layout, layout, list(chunks))], 1)
        self.open(manifest, layout, digests)
        blocks, extents = self.held_at(source), list(layout.blocks())
        self.give_up(blocks)
        for at in range(0, len(blocks), _WINDOW_BLOCKS):
            some = blocks[at : at + _WINDOW_BLOCKS]
            made = replay.make([extents[block] for block in some], partial(self.read, source))
            for block, data in zip(some, made, strict=True):
                if data is not None and digests.startswith(digest(data.data), block * DIGEST_BYTES):
                    self.write(block, data.data)


class BlockTransferMembers:
    """Released members of `BlockTransferDriver`."""

    async def send(
        self: Any, peer: Any, request: int, manifest: bytes, block: int, *, pin: bool = True, key: bytes = b""
    ) -> None:
        """Send a requested block, or a reject if no slot holds it."""
        await self.uploader.send(peer, request, manifest, block, pin=pin, key=key)

    async def download(
        self: Any,
        manifest: bytes,
        numbers: Iterable[int],
        digests: bytes,
        consume: Callable[[int, bytes], Awaitable[None]],
        *,
        pin: bool,
    ) -> int:
        """Pass the verified blocks that peers supply to `consume(number, data)`, and return how many came."""
        wanted, count = sorted(set(numbers)), 0
        for at in range(0, len(wanted), _FETCHED_BLOCKS):
            got = await self.fetch(manifest, wanted[at : at + _FETCHED_BLOCKS], digests, pin=pin)
            count += len(got)
            for number, data in got.items():
                await consume(number, data)
        return count


class PlannerMembers:
    """Released members of `ChainPlanner`."""

    def next_for_partial(self: Any, stream: str) -> Transition | None:
        """Return the next patch for the partial copy if it is completely stored."""
        following = self.following.get(stream)
        route = following.route if following is not None and following.partial else None
        return route[0] if route and self._is_here(route[0].attempt) else None
