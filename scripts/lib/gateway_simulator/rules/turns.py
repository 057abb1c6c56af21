"""Check that a few healthy hosts restart and reload one at a time, but not while a trainer waits for them."""

from __future__ import annotations

from collections.abc import Sequence

from patchswarm.protocol.gossip.turns import UNUSED_S
from patchswarm.protocol.wire.manifest import Reload

from ..scenario import Trouble
from .evidence import NOTICE_S, Evidence


def check_turns(hosts: Sequence[Evidence]) -> None:
    """A reload needs no turn if a request may wait for its version, or if the engine has no requests."""
    world, away = hosts[0].world, []
    if len(hosts) == 1 or any(each.faults.suffered - {Trouble.NEW_SETUPS} for each in hosts):
        return
    for seen in hosts:
        is_used = seen.now_s < UNUSED_S + max((each.sent_s for each in seen.requests if each.generation), default=0)
        if (engine := seen.engine()) is None:
            away.append(seen.name)
        elif engine.busy_until_s > seen.now_s + 1 and is_used and not world.scenario.constraints:
            world.reached["reload in a turn"] += 1
            away.append(seen.name)
    if len(away) > 1:
        world.fail("turns", f"{' and '.join(away)} are out of service together")


def check_urgency(seen: Evidence, paused_since_s: float) -> None:
    """Judge a host that a trainer has paused."""
    if seen.faults.suffered == {Trouble.TRAINER_PAUSES} and seen.now_s > paused_since_s + NOTICE_S:
        status = seen.status()
        if status and status.turn and status.turn.reload is Reload.WAITING and status.note:
            seen.fail("turns", f"in a trainer's pause, {status.note}")
