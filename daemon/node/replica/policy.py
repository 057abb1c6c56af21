"""Decide when a stream's files are built, and from which patches. The decisions are pure functions of a `State`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.gossip.topology import FULL_MESH, SMALL_SITE
from ....protocol.ids import digest
from ....protocol.wire.manifest import NodeRecord, Transition
from ....storage.slots.doubts import Order
from ....storage.slots.manager import Slot
from .catch_up import MAX_PENDING_STEPS

MIN_PENDING_BYTES: Final = 1 << 20
"""This much may be pending whatever the model's size, since the metadata alone can exceed a tiny model's share."""

AUTO_STEPS: Final = 320
AUTO_SHARE: Final = 1.6
"""By default, a chain is long at this many steps or this share of the model, if the disk has room. One write of
the model then adds under 0.7% of it to each step that changes at most 1% of it."""

_SPREAD: Final = 0.3
"""Each host lowers its automatic limits by up to this share, so that hosts rebuild at different steps."""

MOST_TURNS: Final = 8
"""However many hosts a site has, their turns to rebuild divide the automatic limit into at most this many parts."""

Chain = tuple[Transition, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Demand:
    """A reader that waits for the version `order`, or for any later one unless it is `exact`."""

    order: Order
    exact: bool
    reason: str


@dataclass(frozen=True, slots=True)
class State:
    """A node's versions and patches of one stream, and the readers that want its files."""

    node: bytes
    base: Slot | None  # the newest slot
    steps: Chain  # committed, from `base` on
    route: Chain = ()  # stored, toward the latest version
    problem: str = ""  # why a patch of `route` cannot be committed without files
    wanted: str = ""  # why every version needs files
    demands: Sequence[Demand] = ()
    lacks_room: bool = False
    has_old_followers: bool = False  # they forget versions by number, so skipped numbers count
    pending_share: float | None = None  # replaces the automatic limits
    neighbors: Sequence[tuple[Order, bytes]] = ()  # the other hosts that take turns, as (version of the files, ID)


def due(state: State) -> tuple[Chain, str]:
    """Return the patches that must be applied now, and why."""
    steps, base = state.steps, state.base
    for count, step in enumerate(steps, 1):
        if exact := [demand for demand in state.demands if demand.exact and demand.order == step.order]:
            return steps[:count], exact[0].reason
    if state.route and (reason := state.problem or state.wanted):
        return state.route, reason
    if not steps or base is None:
        return (), ""
    if waiting := [demand for demand in state.demands if demand.order > base.order]:
        return steps, waiting[0].reason
    if state.wanted:
        return steps, state.wanted
    if state.lacks_room:
        return steps, "the disk had no room for more pending patches"
    if steps[-1].epoch > base.epoch:  # gossip forgets the versions of old epochs
        return steps, "a new epoch began"
    behind = steps[-1].version - base.version if state.has_old_followers else len(steps)
    if behind >= MAX_PENDING_STEPS * scale(state.node, base):
        return steps, f"the files were {behind} versions behind"
    return (), ""


def why_long(state: State) -> str:
    """Return why the steps should be applied as soon as no engine needs the old files, or nothing."""
    if not state.steps or state.base is None:
        return ""
    count, factor = len(state.steps), scale(state.node, state.base)
    if state.pending_share is None and count >= AUTO_STEPS * factor:
        return f"{count} steps were pending"
    share = state.pending_share or round(AUTO_SHARE * factor, 2)
    if sum(map(size_of, state.steps)) > max(share * state.base.layout.size, MIN_PENDING_BYTES):
        return f"the pending patches exceeded {share * 100:g}% of the model"
    if state.pending_share is None and state.neighbors and _has_turn(state, state.base):
        return "it was this host's turn to keep its site's files recent for new hosts"
    return ""


def turn_takers(online: Mapping[bytes, NodeRecord], site: str) -> list[bytes]:
    """Return the hosts that take turns to keep a site's files recent. Every new host there dials them.

    A site without a full mesh has none. Its new hosts can seldom trade, so they would all wait for one recent copy.
    """
    members = [node for node, record in online.items() if record.site == site]
    is_sparse = len(online) > FULL_MESH and len(members) > SMALL_SITE
    return [] if is_sparse else [node for node in members if online[node].addresses]


def _has_turn(state: State, base: Slot) -> bool:
    """Return whether the site's newest files are so old that this host should rebuild before its own limit.

    A new host downloads all patches after those files. The host with the oldest files goes first, so each has a turn
    at most once per lowest automatic limit. The next in line waits half a turn longer, in case that one is sick.
    """
    own = base.order, state.node
    newest = max((own, *state.neighbors))[0]
    ahead = sum(each < own for each in state.neighbors)
    limit_bytes = AUTO_SHARE * (1 - _SPREAD) * base.layout.size  # the same for all, so that they go in order
    turn_bytes = max(limit_bytes / min(1 + len(state.neighbors), MOST_TURNS), MIN_PENDING_BYTES)
    return sum(size_of(step) for step in state.steps if step.order > newest) > (1 + ahead / 2) * turn_bytes


def scale(node: bytes, base: Slot) -> float:
    """Return the factor on a node's automatic limits until its next rebuild. It varies by node and version."""
    return 1 - _SPREAD * digest(node + base.manifest)[0] / 256
