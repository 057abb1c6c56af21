"""The mirror fails and loses objects, and a head comes back from its backup."""

from daemon_simulator import experiments
from daemon_simulator.scenario import Kind

from patchswarm.daemon.node.mirror.bucket import BucketError

from .stage import drill


def mirrored(s, timeout_s=10):
    objects = s.fleet.audit.mirror
    s.until(lambda: objects.version == s.history.latest and objects.is_whole, timeout_s)
    s.sleep(1)


@drill("from_a_host")
@drill("from_the_mirror", has_mirror=True)
def a_restored_head_is_cut_off(s):
    s.publish()
    hosts = [] if s.world.scenario.has_mirror else [s.host()]
    s.sleep(2)
    s.fleet.back_up()
    s.publish(2)
    s.sleep(5)
    s.lose(s.head)
    s.isolate(*hosts)
    s.fleet.store.failing = 1.0
    s.fleet.restore()
    for _ in range(2):
        assert not s.try_to_publish()
        assert "restored from a backup" in s.trainer.failure
        s.reboot(s.fleet.head)
    s.fleet.heal()
    s.until(s.try_to_publish, 60)
    assert s.history.latest == 4
    for host in hosts:
        s.expect(host, 4)


@drill("is_no_evidence", "", delay_s=0.03, tier="extended")
@drill("is_older_than_the_backup", "backup", delay_s=0.03)
@drill("has_a_version", "version", delay_s=0.03)
@drill("stays_up", "uptime", delay_s=0.03)
def the_only_host_joins_just_before_the_head_is_lost(s, evidence):
    s.publish()
    s.fleet.back_up()
    s.publish()
    s.sleep(2)
    host = s.fleet.join(on_demand=True)
    if evidence == "backup":
        host.kill()
        s.sleep(2)
        s.fleet.back_up()
        del s.fleet.backups[0]
        host.start()
    assert s.world.until(lambda: (status := host.status()) and status.head, 5, longest_pause_s=0.005)
    if evidence == "version":
        s.follow(host)
    s.lose(s.head)
    s.sleep(2)  # the host stores the records
    s.fleet.restore()
    if evidence != "uptime":
        s.restart(host)
    assert bool(s.history.observe(host)) == (evidence == "version")
    assert s.fleet.has_only_new_hosts() == (not evidence)
    if evidence:
        assert s.try_to_publish(), s.trainer.failure
    else:
        assert not s.try_to_publish()
        assert "has a version or joined before the backup" in s.trainer.failure
        experiments.check_progress(s.fleet, s.trainer)
    assert s.history.latest == 3


@drill("single", has_mirror=True, retain_versions=1, full_every=3, has_small_chunks=True)
@drill("scheduled", has_mirror=True, retain_versions=1, full_every=3, kind=Kind.TOKEN, tier="extended")
def only_the_mirror_is_left_after_retention(s):
    s.fleet.back_up()
    s.publish(2)
    mirrored(s)
    early, s.fleet.store.failing = set(s.fleet.store.objects), 1.0
    s.publish()
    s.sleep(2)
    assert (s.head.status().durability.after_one_loss or 0) < 3
    s.fleet.store.failing = 0.2
    s.publish(2)
    s.sleep(8)
    s.fleet.store.failing = 0.0
    mirrored(s, 70)
    s.until(lambda: early - s.fleet.store.objects.keys(), 60)
    assert s.head.status().durability.after_one_loss == 5
    s.lose(*s.fleet.machines)
    s.fleet.restore()
    s.sleep(8)
    s.expect(s.fleet.join(), 5)


@drill(has_mirror=True, retain_versions=2)
def objects_vanish_and_a_host_reads_the_mirror_alone(s):
    objects = s.fleet.audit.mirror
    s.fleet.back_up()
    s.publish()
    mirrored(s)
    del objects.data[max(objects, key=lambda path: len(objects[path]))]
    s.publish()
    mirrored(s)
    lost = {
        path: data
        for path, data in objects.items()
        if "/chunks/" in path or "recovery" in path or path.endswith("/objects")
    }
    objects.data.update({path: data[:-1] for path, data in lost.items()})
    objects.is_damaged = True
    s.until(lambda: all(len(objects[path]) != len(data) - 1 for path, data in lost.items()), 40)
    mirrored(s)
    objects.is_damaged = False

    host = s.host()
    s.stop(host)
    before = set(objects)
    s.publish()
    mirrored(s)
    s.lose(s.head)
    new = {path: objects[path] for path in objects.keys() - before}
    objects.data.update({path: data[::-1] for path, data in new.items()})
    s.fleet.store.failing = 1.0
    host.start()
    s.sleep(2)
    s.fleet.store.failing = 0.0
    s.sleep(12)
    assert s.read(host) == 2
    objects.data.update(new)
    s.expect(host, 3, 90)


@drill(has_mirror=True, retain_versions=1)
def a_restored_head_skips_a_number_that_only_the_mirror_has_heard_of(s):
    s.fleet.back_up()
    s.publish(2)
    mirrored(s)
    put = s.fleet.store.put

    async def put_no_chunks(path, *arguments, **options):
        if "/chunks/" in path:
            raise BucketError("the store is full")
        return await put(path, *arguments, **options)

    s.fleet.store.put = put_no_chunks
    s.publish()
    s.sleep(8)
    s.lose(s.head)
    s.fleet.store.put = put
    s.fleet.restore()
    s.expect(s.head, 2)
    s.sleep(8)
    assert s.publish() == 4
    mirrored(s)


@drill(has_mirror=True, kind=Kind.TOKEN, tier="extended")
def the_head_fills_the_mirror_from_a_host_after_the_trainer_has_gone(s):
    s.fleet.store.failing = 1.0
    s.publish(2)
    host = s.host_without_a_snapshot()
    s.lose(*s.trainer.nodes)
    assert not s.leaves(host)
    s.fleet.store.failing = 0.0
    mirrored(s, 90)
    s.until(lambda: s.leaves(host), 10)
