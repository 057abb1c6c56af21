"""Hosts commit steps and rebuild their files, and lose power or room meanwhile."""

import errno
import time
from functools import partial
from unittest import mock

from daemon_simulator.scenario import STREAM, Kind

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names
from patchswarm.daemon.node.replica.pending import PendingChain

from .stage import Reader, drill, fill_disk, slot_files


@drill("on_demand", True, retain_versions=1)
@drill("each_step", False, kind=Kind.SHARDED, retain_versions=1, tier="extended")
def a_host_catches_up_and_loses_power_alone(s, on_demand):
    s.publish()
    host = s.host(on_demand)
    s.cut_power(host)
    s.publish(3)
    host.start()
    s.follow(host, 10)
    s.isolate(host)
    s.reboot(host)
    s.sleep(14)  # retention and the sweep must spare the pending steps
    assert s.read(host) == 4, host.failure


@drill("build", VersionBuilder, "rebuild", retain_versions=1, full_every=3, hosts=0)
@drill("pending", PendingChain, "_save", retain_versions=1, full_every=3, hosts=0, tier="extended")
def a_slow_commit_keeps_its_patch_although_a_later_snapshot_has_arrived(s, owner, method):
    def slowly(self, route, *arguments):
        if s.world.scheduler.process.host is host.host and not kept:
            names = list(chunk_names(self._store, route[-1]))
            time.sleep(60)
            kept.extend(map(self._store.has, names))
        return real(self, route, *arguments)

    s.publish()
    host, kept, real = s.host(on_demand=owner is PendingChain), [], getattr(owner, method)
    mock.patch.object(owner, method, slowly).start()
    s.publish()
    s.sleep(2)
    s.isolate(host)
    for _ in range(5):
        s.publish(share=0.6)
        s.sleep(2)
    s.isolate()
    s.expect(host, s.history.latest, 90)
    s.sleep(60)
    assert set(kept) == {True}


@drill("synced", False, kind=Kind.SHARDED, retain_versions=1)
@drill("sync_fails", True, kind=Kind.SHARDED, retain_versions=1, tier="extended")
def a_host_of_a_sharded_stream_loses_power_after_it_has_undone_a_step(s, is_full):
    def sync(_):
        if is_full:
            raise OSError(errno.ENOSPC, "no space left")

    s.publish(2)
    host = s.host(on_demand=False, settings="slots = 1\n")
    s.follow(host)
    s.expect(host, s.publish())
    s.sleep(4)
    crashes = s.crashes(host, lambda: s.expect(host, s.publish()))
    s.isolate(host)
    s.rewind(host, [each for each in crashes if each[0].endswith(".safetensors")][-1], 3)
    host.disk.sync()
    with s.watching(host, sync, ("sync model",)):
        host.start()
    s.reboot(host, keeps_names=True)
    s.expect(host, 3)


@drill("in_place", 0.02)
@drill("into_a_new_copy", 0.3, tier="extended")
def a_rebuild_of_the_only_copy_is_interrupted(s, share):
    s.publish(2)
    host = s.host_without_a_snapshot()
    s.publish(2, share)  # some elements change twice
    s.follow(host)
    s.lose(s.head)
    crashes = s.crashes(host, lambda: s.expect(host, 4))
    written = max(number for number, (what, *_) in enumerate(crashes) if what.endswith(".safetensors"))
    for crash in (crashes[1], *crashes[written::3]):
        s.rewind(host, crash, 4)
        s.reboot(host, keeps_names=True)
        assert s.read(host) == 4, host.failure
    if share < 0.1:
        assert any("journal" in what for what, *_ in crashes), "the rebuild was not in place"
        s.rewind(host, crashes[written], 4)
        host.disk.sync()
        host.start()
        assert s.read(host, 2) == 2, host.failure
        for _ in s.sweep(host, lambda: s.read(host), fill_disk, 5, ("write",)):
            s.fleet.heal()
            s.expect(host, 4)
            s.rewind(host, crashes[0], 4)
            host.start()


@drill("two_slots", "", has_small_chunks=True, tier="extended")
@drill("one_slot", "slots = 1\n", has_small_chunks=True)
def a_host_is_killed_or_fills_its_disk_in_a_step(s, settings):
    s.publish()
    host = s.host(on_demand=False, settings=settings)

    def step():
        s.publish(share=0.1)
        s.sleep(1.5)

    for fault, stride in (type(host).kill, 9), (fill_disk, 12):
        for _ in s.sweep(host, step, fault, stride):
            s.fleet.heal()
            s.follow(host, 20)
            assert s.read(host) == s.history.latest, host.failure
    assert not s.counts["log: wrong blocks"]


@drill(window=8, retain_versions=1)
def pending_steps_outlast_a_full_disk_and_a_change_of_settings(s):
    s.publish()
    host = s.host()
    s.publish(4)
    s.until(lambda: host.status().files.version > 2, 3)  # a long chain is applied without a reader
    s.expect(host, 5)
    s.publish()
    s.follow(host)
    fill_disk(host)
    s.publish(share=0.6)
    s.sleep(11)
    s.fleet.heal()
    s.follow(host, 15)
    assert s.read(host) == 7
    s.publish()
    s.follow(host)
    assert host.status().files.pending_steps
    s.lose(s.head)
    s.excuse(host)
    s.reconfigure(host, 'rebuild = "on_demand"', 'rebuild = "each_step"')
    host.is_on_demand = False
    s.history.observe(host)
    assert s.read(host) == 8, host.failure


@drill()
def nobody_hears_of_a_stored_step_while_a_lease_blocks_its_files(s):
    s.publish()
    host = s.host(on_demand=False, settings="slots = 1\n")
    reader = Reader(s, host)
    s.publish()
    for _ in range(2):
        s.until(lambda: host.status().last_error, 10)
        assert s.history.observe(host) == s.read(host) == 1
        assert [each.version for each in s.call(host, "versions", STREAM) if each.path or each.on_demand] == [1]
        assert not s.head.ask(lambda client: client.wait_fleet(STREAM, 2, hosts=1, until="committed", timeout_s=2))
        s.restart(host)
    reader.release()
    assert s.call(s.head, "wait_fleet", STREAM, 2, hosts=1, until="committed")
    assert s.read(host) == 2


@drill(model_bytes=9 << 20, cores=2, tier="extended")
def files_of_several_blocks_are_copied_patched_and_repaired(s):
    s.publish(2, 0.001)
    source = s.host(on_demand=False)
    s.sleep(2)
    s.damage(source, slot_files(source, "v*")[:1])
    host = s.fleet.join(on_demand=True)
    with s.watching(host, lambda _: s.cut_power(host, keeps_names=True), ("rename to model",)):
        s.until(lambda: not host.is_up, 20)
    s.publish(share=0.001)
    host.start()
    s.expect(host, 3)
    s.expect(source, 3)
    s.lose(source)
    s.damage(host, slot_files(host))
    assert [(each.bad, each.left) for each in s.call(host, "verify", STREAM, repair=True)] == [(2, 0)]
    assert s.fleet.pull(host, 2) == 2, host.failure

    assert s.pin(host, 2), host.failure
    pull = partial(Client(host.socket).pull, STREAM, s.world.folder / "slow", 2, progress=lambda *_: s.sleep(5))
    reader = s.world.spawn(host.host, "reader", pull)
    s.sleep(1)
    assert "being read" in s.refusal(host, "unpin", STREAM, 2)
    s.world.scheduler.end(reader)
    s.sleep(1)
    s.call(host, "unpin", STREAM, 2)
