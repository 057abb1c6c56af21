"""Leases, deltas, older versions and readiness, as the programs on a host see them."""

import os
import threading
from functools import partial

from daemon_simulator import experiments, operations
from daemon_simulator.scenario import STREAM, Kind

from patchswarm.daemon.client import calls
from patchswarm.daemon.client.client import Client

from .stage import Engine, Reader, drill, fill_disk, slot_files


@drill("on_demand", True)
@drill("each_step", False)
def leases_outlast_restarts_and_their_files_outlast_them(s, on_demand):
    s.publish()
    host = s.host(on_demand)
    first, on_head = Reader(s, host, ttl_s=2), Reader(s, s.head)
    assert first.renew()
    s.reconfigure(host, "slots = 1" if on_demand else "slots = 2", "slots = 2")
    s.expect(host, s.publish(), 5)
    second = Reader(s, host)
    s.stop(host)
    host.start()
    on_head.release()
    s.publish()
    s.sleep(6)
    assert not s.leaves(host)
    assert "lease" in host.failure
    first.release()
    s.expect(host, 3, 3)
    second.release()

    expired = Reader(s, host, ttl_s=1)
    s.sleep(7)
    s.restart(host)
    for _ in range(2):
        s.expect(host, s.publish(), 5)
    expired.check(is_held=False)
    assert expired.has_ended("expired")

    fill_disk(host)
    unsaved = Reader(s, host)
    host.kill()
    s.fleet.heal()
    s.expect(host, s.publish(), 5)
    s.sleep(1)
    unsaved.check(is_held=False)


@drill()
def the_only_slot_waits_for_its_reader(s):
    s.publish()
    host = s.host(on_demand=False, settings="slots = 1\n")
    reader = Reader(s, host)
    s.publish()
    s.sleep(2)
    assert not s.call(host, "ready", max_lag=0).ready
    assert s.call(host, "ready", max_lag=1).ready
    assert s.call(host, "wait", STREAM, 2, 0.5) is None
    assert "not on all hosts" in s.refusal(s.head, "_ask", calls.lease(STREAM, 2, 5, [s.call(host, "node").node]))
    reader.release()
    assert s.call(host, "wait", STREAM, 2, 2).version == 2
    assert s.call(host, "ready", max_lag=0).ready
    assert not s.call(host, "ready", ["another"]).ready

    def hold():
        with Client(host.socket).lease(STREAM, ttl_s=600, attached=True):
            threading.Event().wait()

    host.wait(s.world.spawn(host.host, "reader", hold), 1)
    reader = Reader(s, host, ttl_s=2)
    s.publish()
    s.follow(host, 12)
    reader.check(is_held=False)

    os.link(slot_files(host)[0], link := host.disk.root / "link")
    linked = link.read_bytes()
    s.expect(host, s.publish(), 5)
    assert link.read_bytes() == linked
    Reader(s, host)
    s.reboot(host)
    s.expect(host, s.publish(), 10)


@drill("relative", True, has_small_chunks=True)
@drill("absolute", False, has_small_chunks=True)
def engines_at_several_versions_get_their_own_deltas(s, is_relative):
    s.publish()
    host = s.host(on_demand=is_relative)
    fast, slow, slowest = (Engine(s, host, 1, is_relative) for _ in range(3))
    for version in (2, 3, 4):
        assert fast.step(during=partial(s.publish, share=0.05)) == version, host.failure
    s.follow(host)
    assert [slow.step(2), slowest.step(4), slow.step(4)] == [2, 4, 4], host.failure
    if is_relative:
        assert host.status().files.version == 1
        assert [s.read(host, 1), s.read(host, 3), s.read(host)] == [1, 3, 4]
    assert s.fleet.pull(host, 2) == 2, host.failure
    reader = Reader(s, host)
    assert fast.step(during=partial(s.roll_back, 2)) == 5, host.failure
    s.follow(host)
    s.restart(host)
    s.sleep(1)
    assert slow.step() == 5, host.failure
    reader.release()
    s.trainer.model.reshape()
    assert not fast.step(during=partial(s.publish, share=0.05))
    assert "in full" in host.failure
    s.expect(host, 6, 3)


@drill(kind=Kind.TOKEN, tier="extended")
def the_source_of_an_old_version_vanishes(s):
    s.publish()
    host = s.host()
    s.publish(2)
    s.expect(host, 3)
    s.lose(*s.trainer.nodes)
    for read in (s.fleet.pull, s.pin):
        s.sleep(16)
        with s.watching(s.head, lambda _: s.isolate(host), ("rename to model",)):
            assert not read(s.head, 2), "it has read a version without any copy"
        assert s.world.network.isolated, s.head.failure
        s.isolate()
    assert s.world.until(lambda: s.pin(s.head, 2), 60), s.head.failure
    s.lose(host)
    s.reboot(s.head)
    experiments.check_pins(s.fleet)
    operations.roll_back(s.fleet, s.trainer)
    s.expect(s.host(), 4)
