"""A hook's publish waits for a copy on the only host, for as long as that host makes progress."""

import asyncio
import logging
import math
import random
import threading
import time
from unittest import mock

from daemon_simulator.failover.hooks import HookedTrainer
from daemon_simulator.scenario import STREAM, Kind

from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.node.replica.rebuilds import Rebuilds

from .sick_peers import hang_uploads
from .stage import drill

FAR = {"hosts": 0, "delay_s": 0.075, "has_small_chunks": True, "model_bytes": 512 << 10, "tier": "extended"}


def begin(s, on_demand=False):
    host, hooks = s.fleet.join(on_demand=on_demand), HookedTrainer(s.fleet, s.trainer)
    s.sleep(10)
    step(s, hooks)
    s.follow(host, 30)
    s.sleep(10)
    return host, hooks


def step(s, hooks, share=0.01):
    """Return how long a publish takes."""
    began_s = s.world.scheduler.now_s
    s.trainer.model.step(share)
    hooks.begin()
    hooks.finish()
    return s.world.scheduler.now_s - began_s


def problem(s):
    (host,) = (each for each in s.call(s.head, "fleet", STREAM).hosts if each.role == "rollout")
    return host.problem


def work(duration_s):
    for _ in range(duration_s // 10):
        time.sleep(10)


def hang_builds():
    def hanging(*arguments):
        healed.wait()
        return rebuild(*arguments)

    rebuild, healed = VersionBuilder.rebuild, threading.Event()
    mock.patch.object(VersionBuilder, "rebuild", hanging).start()
    return healed


def has_copy(s, host):
    return s.history.observe(host) == s.history.latest


@drill("frozen", "frozen", "", **FAR)
@drill("hung_disk", "disk", "is stuck", **FAR)
@drill("hung_syncs", "syncs", "is stuck", **FAR)
@drill("hung_build", "build", "its update has hung", **FAR)
@drill("stalled_download", "download", "has received nothing", **FAR)
def a_stuck_host_delays_one_publish_briefly(s, fault, reason):
    host, hooks = begin(s, on_demand=fault == "syncs")
    hang_uploads(s, sick := [s.head] * (fault == "download"))
    if fault == "frozen":
        s.freeze(host)
    elif fault == "build":
        healed = hang_builds()
    elif fault != "download":
        s.slow_disk(host, math.inf, writes_too=fault == "disk")
    with mock.patch.object(logging.getLogger("patchswarm"), "warning") as warning:
        assert step(s, hooks) < (30 if fault == "frozen" else 55)
    if reason:
        message, *arguments = warning.call_args.args
        assert (message % tuple(arguments)).startswith("going on without a copy")
        assert host.name in arguments[-1]
    s.sleep(5)
    assert reason in problem(s)
    for _ in range(8):
        assert step(s, hooks) < 3
        s.sleep(10)
    sick.clear()
    if fault == "build":
        healed.set()
    s.thaw(host) if fault == "frozen" else s.slow_disk(host, 0)
    s.follow(host, 60)
    s.sleep(10)
    assert not problem(s)
    step(s, hooks)
    assert has_copy(s, host)
    hooks.stop()


@drill(**FAR)
def another_stream_hides_no_stall(s):
    def publish_other(seed):
        for name in range(50):
            (folder / str(name)).write_bytes(random.Random(f"{seed} {name}").randbytes(10_000))
        s.call(s.head, "publish", folder, stream="other")

    (host, hooks), near = begin(s), s.host()
    (folder := s.head.home.parent / "other").mkdir()
    s.reconfigure(near, "\n[limits]\n", '\n[limits]\nupload = "3500B/s"\n')
    publish_other(1)
    s.sleep(20)
    s.stop(host)
    publish_other(2)
    s.sleep(20)
    hang_uploads(s, sick := [s.head])
    host.start()
    s.sleep(15)
    before = s.call(host, "status", "other").progress
    assert step(s, hooks) < 55
    assert before.done_bytes < s.call(host, "status", "other").progress.done_bytes < before.total_bytes
    sick.clear()
    s.follow(host, 60)
    hooks.stop()


@drill(**FAR)
def a_host_that_reaches_the_head_only_through_another_reports_its_stall(s):
    def reaches(one, other):
        return {one, other} != {s.head.host, far.host} and real(one, other)

    (near, hooks), far, real = begin(s), s.host(), s.world.network._reaches
    s.world.network._reaches = reaches
    s.world.network.reset(far.host)
    s.sleep(150)
    hang_uploads(s, sick := [s.head, near])
    assert step(s, hooks) < 55
    hosts = [each for each in s.call(s.head, "fleet", STREAM).hosts if each.role == "rollout"]
    assert ["has received nothing" in each.problem for each in hosts] == [True, True]
    sick.clear()
    s.follow(far, 60)
    hooks.stop()


@drill("download", "download", **FAR)
@drill("download_limit", "limit", **FAR)
@drill("rebuild", "rebuild", **FAR)
@drill("decoding", "decoding", **FAR)
@drill("disk", "disk", **FAR)
def a_slow_host_is_waited_for(s, slow):
    def rebuild_slowly(*arguments):
        work(100)
        return rebuild(*arguments)

    async def decode_slowly(*arguments):
        await asyncio.sleep(100)
        return await decode(*arguments)

    rebuild, decode = VersionBuilder.rebuild, Rebuilds._problem_of
    host, hooks = begin(s, on_demand=slow in ("decoding", "disk"))
    if slow == "download":
        s.reconfigure(s.head, "\n[limits]\n", '\n[limits]\nupload = "3500B/s"\n')
        s.sleep(20)
    elif slow == "limit":  # one chunk takes longer than a stall
        s.reconfigure(host, "\n[limits]\n", '\n[limits]\ndownload = "70B/s"\n')
        s.sleep(20)
    elif slow == "rebuild":
        mock.patch.object(VersionBuilder, "rebuild", rebuild_slowly).start()
    elif slow == "decoding":
        mock.patch.object(Rebuilds, "_problem_of", decode_slowly).start()
    else:
        s.slow_disk(host, 35)
    assert step(s, hooks, 0.6 if slow == "download" else 0.01) > 55
    assert has_copy(s, host)
    s.slow_disk(host, 0)
    hooks.stop()


@drill(**FAR)
def a_host_whose_last_rebuild_was_slow_gets_longer_for_a_sync(s):
    def rebuild_slowly(*arguments):
        work(60)
        return rebuild(*arguments)

    rebuild, (host, hooks) = VersionBuilder.rebuild, begin(s)
    mock.patch.object(VersionBuilder, "rebuild", rebuild_slowly).start()
    step(s, hooks)
    s.slow_disk(host, 70)
    hooks.begin()
    s.sleep(80)
    assert not hooks.is_done
    s.slow_disk(host, 0)
    hooks.finish()
    assert has_copy(s, host)
    hooks.stop()


@drill(**FAR)
def a_host_is_not_stuck_because_the_head_was_away(s):
    host, hooks = begin(s)
    hang_uploads(s, sick := [s.head])
    hooks.begin()
    s.sleep(30)
    s.freeze(s.head)
    s.sleep(25)
    s.thaw(s.head)
    s.sleep(12)
    assert not hooks.is_done
    sick.clear()
    hooks.finish()
    assert has_copy(s, host)
    hooks.stop()


@drill(kind=Kind.TOKEN, **FAR)
def a_trainer_node_does_not_wait_long_for_metadata_that_reaches_nobody(s):
    host, hooks = begin(s)
    hang_uploads(s, sick := [s.head])
    assert 30 < step(s, hooks) < 55
    sick.clear()
    s.follow(host, 60)
    hooks.stop()
