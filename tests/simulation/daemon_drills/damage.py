"""Disks and other programs damage slots, chunks and catalogs. No reader may take the result for a version."""

import os
import shutil
from functools import partial
from pathlib import Path

from daemon_simulator.scenario import STREAM

from .stage import Engine, Reader, drill, slot_files


@drill("on_demand", True)
@drill("each_step", False, tier="extended")
def a_damaged_slot_is_withdrawn_doubted_and_repaired(s, on_demand):
    s.publish(2)
    host = s.host(on_demand)
    engine, reader = Engine(s, host, 2, on_demand), Reader(s, host)
    s.damage(host, slot_files(host))
    assert all(each.bad == 2 for each in s.call(host, "verify", STREAM))
    assert reader.has_ended("was voided")
    assert s.read(host) == 2, host.failure
    s.reboot(host)
    trusting = Engine(s, host, 2, on_demand)
    s.expect(host, 2)
    assert trusting.step(during=s.publish) == 3, host.failure
    assert not engine.step()
    assert "may be wrong" in host.failure

    for notice in (s.publish, partial(s.reboot, host)):
        s.expect(host, s.history.latest)
        s.sleep(1)
        doubts = host.status().doubts
        s.damage(host, slot_files(host))
        host.disk.sync()
        is_step = notice()
        s.expect(host, 4)
        assert not is_step or host.status().doubts != doubts

    for harm in (
        lambda path: s.damage(host, [path], is_silent=False),
        lambda path: (host.kill(), s.damage(host, [path], is_silent=False), host.start()),
        lambda path: path.with_name("stray.safetensors").write_bytes(b"stray"),
        Path.unlink,
        lambda path: shutil.rmtree(path.parent),
    ):
        harm(slot_files(host, "v4")[0])
        s.read(host)
        s.expect(host, 4)


@drill()
def a_repair_outlasts_a_power_cut(s):
    s.publish(2)
    host = s.host_without_a_snapshot()
    s.damage(host, slot_files(host))
    host.disk.sync()
    assert [(each.bad, each.left) for each in s.call(host, "verify", STREAM, repair=True)] == [(2, 0)]
    s.lose(s.head)
    s.reboot(host)
    assert s.read(host) == 2, host.failure


@drill()
def hashing_on_read_and_the_scrubber_find_silent_damage(s):
    s.publish()
    lazy = s.host(settings='verify = "on_read"\n', on_demand=False)
    scrubbed = s.host(settings="verify_every_s = 4\n")
    s.publish()
    s.sleep(2)
    assert not lazy.status().proven
    s.damage(lazy, slot_files(lazy))
    s.expect(lazy, 2)
    s.lose(lazy)
    s.isolate(scrubbed)
    s.damage(scrubbed, [max(scrubbed.home.glob("chunks/??/*"), key=os.path.getsize)])
    s.until(lambda: s.counts["log: damaged chunks removed"], 10)  # a slot's repair could find the chunk first
    s.damage(scrubbed, slot_files(scrubbed))
    s.sleep(40)
    assert slot_files(scrubbed), "it has dropped its only copy while it could ask nobody"
    assert not s.read(scrubbed, 1)
    s.isolate()
    s.expect(scrubbed, 2)


@drill()
def lost_chunks_are_fetched_again(s):
    s.publish()
    host = s.host()
    for is_deleted in (False, True):
        before = set(host.home.glob("chunks/??/*"))
        version = s.publish(2)
        s.follow(host)
        s.damage(host, new := sorted(set(host.home.glob("chunks/??/*")) - before))
        for path in new if is_deleted else ():
            path.unlink()
        if is_deleted:
            s.until(lambda new=new: all(map(Path.exists, new)), 15)
        else:
            s.restart(host)
        s.expect(host, version)


@drill(full_every=3)
def a_lone_head_mends_its_baseline_and_its_chain(s):
    s.publish()
    s.damage(s.head, slot_files(s.head)[:1])
    s.publish()
    s.restart(s.head)
    s.damage(s.head, slot_files(s.head)[1:])
    s.publish()
    s.reboot(s.head)
    s.expect(s.head, 3)
    s.head.kill()
    for path in s.head.home.glob("chunks/??/*"):
        path.unlink()
    s.head.start()
    s.publish()
    s.reboot(s.head)
    s.expect(s.head, 4)
    s.sleep(2)

    for path in s.head.home.glob("chunks/??/*"):
        if path.stat().st_size > 8000:
            path.unlink()
    s.restart(s.head)
    s.sleep(2)
    before = s.counts["log: snapshot created"]
    s.damage(s.head, slot_files(s.head)[:1])
    s.until(lambda: s.counts["log: wrong blocks"] > 2, 70)
    assert s.counts["log: snapshot created"] == before, "it has signed a snapshot of wrong bytes"


@drill()
def catalogs_are_rebuilt_and_no_version_goes_back(s):
    s.publish()
    host = s.host(on_demand=False)
    old = Reader(s, host)
    s.expect(host, s.publish(), 3)
    s.isolate(host)
    s.stop(host)
    shutil.rmtree(host.home / "slots" / STREAM / "v2")
    host.start()
    s.read(host)
    s.stop(host)
    s.cut_power(s.head)
    with (s.head.home / "catalog.signed").open("ab") as log:
        log.write(b"a torn entry")
    s.head.start()
    s.publish()
    s.cut_power(s.head)
    for machine in (s.head, host):
        for path in machine.home.glob("catalog.sqlite*"):
            path.unlink()
        s.history.forget(machine)
        s.fleet.audit.of[machine].rewind(0)
    s.head.start()
    assert s.publish(share=0.03) == 4
    s.fleet.heal()
    s.expect(host, 4)
    s.sleep(1)
    old.check(is_held=False)
