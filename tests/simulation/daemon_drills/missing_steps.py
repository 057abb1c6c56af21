"""A host needs a step that no peer offers, and a neighbor has the latest files.

A late step looks like a lost one: no message ends a peer's offers, and the mirror may be out of reach for a while.
"""

import asyncio
from unittest import mock

from daemon_simulator.failover.heads import CHAIN_WAIT_S, TARGET_S, Heads, Loss

from patchswarm.daemon.node.net.driver import SwarmDriver

from .stage import drill

COPIES = "log: fetching blocks"
FORGETFUL = "retain_versions = 1\n"


def leave_behind(s, step):
    """Return a stopped host at version 1 of 4. Its neighbor has the files, and has deleted the first steps."""
    s.fleet.back_up()
    neighbor, host = s.fleet.join(on_demand=False, settings=FORGETFUL), s.fleet.join(on_demand=True)
    step()
    s.expect(host, 1)
    s.stop(host)
    with mock.patch.object(s.fleet, "machines", [each for each in s.fleet.machines if each is not host]):
        for _ in range(3):
            s.expect(neighbor, step())
    s.sleep(35)
    return host


@drill("holder_reads_its_indexes", "indexes", hosts=0, tier="extended")
@drill("holder_is_away", "away", hosts=0, tier="extended")
@drill("mirror_is_down", "mirror", hosts=0, has_mirror=True, tier="extended")
def a_host_does_not_copy_the_model_for_a_step_that_is_late(s, cause):
    async def open_late(driver, attempt, open_index=SwarmDriver._open_index):
        if s.world.scheduler.process.host is s.head.host:
            await asyncio.sleep(late_s)
        await open_index(driver, attempt)

    host, late_s = leave_behind(s, s.publish), 12 if cause == "mirror" else 20
    copies, s.fleet.store.failing = s.counts[COPIES], 1.0
    s.head.kill()
    if cause == "indexes":  # every member is connected then, and none offers the step
        mock.patch.object(SwarmDriver, "_open_index", open_late).start()
        s.head.start()
    host.start()
    s.sleep(late_s - 1)
    assert s.history.observe(host) == 1, "the host has not waited"
    s.fleet.store.failing = 0.0
    if cause == "away":
        s.head.start()
    s.follow(host, 10)
    assert s.counts[COPIES] == copies


@drill("lost", True, hosts=0, loses_head=True, tier="extended")
@drill("kept_by_a_host", False, hosts=0, loses_head=True, tier="extended")
def only_a_step_that_was_lost_with_the_head_gives_a_host_longer(s, is_lost):
    heads = Heads(s.fleet, s.trainer)
    if not is_lost:
        s.fleet.join(on_demand=True)
    host = leave_behind(s, heads.step)
    heads.lose(Loss.DESTROYED)
    heads.provide(s.fleet.backups[-1], moves=False).start()
    assert heads.stranded == [host] * is_lost
    host.start()
    began_s, version = s.world.scheduler.now_s, heads.step()
    took_s = s.world.scheduler.now_s - began_s
    assert CHAIN_WAIT_S < took_s < CHAIN_WAIT_S + 5 if is_lost else took_s < TARGET_S
    heads.check_first_step(version)
