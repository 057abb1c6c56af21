"""Get the chunks of a sharded patch through the head when their trainer node is gone or cannot be dialed.

The head of a sharded stream stores only its own part. A host that finds no source for another part asks the head, which
then downloads that patch from its own peers, and every later incremental patch as long as the host stays connected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from ..bitmap import mask
from ..chain.planner import ChainPlanner
from ..swarm.effects import Effect, Send
from ..swarm.patch_state import PatchState
from ..swarm.peer import PeerState
from ..wire.messages import Reach, Relay
from .plans import DownloadPlans

ISOLATED_S: Final = 3.0
"""How long a host that cannot reach a trainer node's site waits to ask the head. It may still be connecting."""

STALLED_S: Final = 15.0
"""How long any other host waits while it has no request pending. Relays normally bring it the chunks."""


class HeadRelay:
    """Decides when a host sends `Relay` to the head."""

    def __init__(
        self,
        peers: Mapping[int, PeerState],
        planner: ChainPlanner,
        plans: DownloadPlans,
        emit: Callable[[Effect], None],
    ) -> None:
        self._peers = peers
        self._planner = planner
        self._plans = plans
        self._emit = emit
        self._since_s: dict[bytes, float] = {}  # publish ID -> since when it has been stuck, or was last asked for

    def tick(self, wanted: Sequence[PatchState], now_s: float) -> None:
        """Ask for the patches that have been stuck for long enough. Call once a second."""
        before, self._since_s = self._since_s, {}
        for patch in wanted:
            of = patch.transition or patch.opening
            if of is None or len(of.parts) < 2 or patch.attempt in self._planner.mirrored.get(patch.stream, ()):
                continue
            head = next((peer for peer in self._peers.values() if peer.node == of.parts[0].node), None)
            if head is None or not head.speaks(2) or (wait_s := self._patience_s(patch)) is None:
                continue
            self._since_s[patch.attempt] = before.get(patch.attempt, now_s)
            if now_s - self._since_s[patch.attempt] >= wait_s:
                self._since_s[patch.attempt] = now_s
                self._emit(Send(head.number, Relay(patch.attempt)))

    def _patience_s(self, patch: PatchState) -> float | None:
        """Return how long a stuck patch waits before the head is asked, or None if it is not stuck."""
        unoffered = patch.missing_data()
        for peer in self._peers.values():
            if offered := peer.promised(patch.attempt):
                unoffered &= ~offered.data
        if not unoffered:
            return None
        if (plans := self._plans.get(patch.attempt)) is not None:
            plan = plans[0]
            imported = unoffered & plan.mine if plan.active else unoffered
            if plan.reach is not Reach.FLEET and plan.origin.exit is None and imported & self._of_absent_nodes(patch):
                return ISOLATED_S
        return None if any(peer.requests and not peer.score.is_mute for peer in self._peers.values()) else STALLED_S

    def _of_absent_nodes(self, patch: PatchState) -> int:
        """Return the chunks of the parts whose trainer nodes are not connected."""
        of = patch.transition or patch.opening
        assert of is not None
        connected = {peer.node for peer in self._peers.values()}
        starts = [part.first for part in of.parts]
        absent = 0
        for number, end in enumerate([*starts[1:], patch.named.bit_length()]):
            if of.parts[number].node not in connected and starts[number] < end:
                absent |= mask(starts[number], end - 1)
        return absent
