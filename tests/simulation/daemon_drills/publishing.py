"""One process publishes on the head, whose disk is then the only copy."""

import os
from functools import partial

from daemon_simulator import experiments
from daemon_simulator.scenario import STREAM, Kind

from patchswarm.daemon.client.client import Client

from .stage import drill, fill_disk, slot_files

TIGHT = {"has_documented_disk": True, "model_bytes": 512 << 10}


@drill()
def a_lone_head_loses_power_or_room_in_a_publish(s):
    s.publish(2)
    for _ in s.sweep(s.head, s.try_to_publish, s.cut_power, 5):
        s.head.start()
        s.expect(s.head, s.history.owed)
    s.publish()
    for version in s.sweep(s.head, partial(s.try_to_publish, 0.2), fill_disk, 1, ("commit",)):
        s.fleet.heal()
        s.reboot(s.head)
        s.expect(s.head, s.history.owed)
        assert version or s.history.latest == s.history.owed, "a publish that failed has made a version"
    s.reboot(s.head)
    s.expect(s.head, s.publish())


@drill("then_a_reboot", False, has_ram=False)
@drill("then_a_publish", True, has_ram=False, tier="extended")
@drill("sharded", False, kind=Kind.SHARDED, tier="extended")
def a_publish_fails_on_a_disk_where_deleting_frees_nothing(s, publishes_again):
    def exhaust(machine):
        machine.disk.capacity_bytes = 0

    s.publish(2)
    for version in s.sweep(s.head, s.try_to_publish, exhaust, 1, ("commit", "create .patchswarm-slot")):
        if not publishes_again:
            s.cut_power(s.head)
        s.fleet.heal()
        if publishes_again:
            s.expect(s.head, s.history.owed)
            assert s.try_to_publish(), s.trainer.failure
            s.reboot(s.head)
        s.sleep(2)
        assert s.head.status().head.version == max(s.history.acknowledged), version
        steps = {(each.version, each.target) for each in s.fleet.audit.of[s.head].patches()}
        assert len(steps) == len(dict(steps)), "a number has two manifests"
    assert s.try_to_publish(), s.trainer.failure


@drill(has_ram=False)
def a_failed_publish_leaves_the_baseline_and_the_hosts_as_they_were(s):
    s.publish(2)
    host = s.host(on_demand=False)
    for version in s.sweep(s.head, s.try_to_publish, fill_disk, 3, ("write",)):
        s.fleet.heal()
        assert s.read(s.head) == (version or s.history.owed), s.head.failure
    s.sleep(2)
    chunks, saved = set(s.head.home.glob("chunks/??/*")), s.world.folder / "checkpoint"
    with s.watching(s.head, lambda _: os.utime(min(saved.glob("*.safetensors")), (1, 1)), ("create .new",)):
        assert not s.try_to_publish()
    assert set(s.head.home.glob("chunks/??/*")) == chunks
    assert "not above the latest" in s.refusal(s.head, "publish", saved, stream=STREAM, version=s.history.latest)
    assert "no publisher key" in s.refusal(host, "publish", saved, stream=STREAM)
    min(saved.glob("*.safetensors")).unlink()
    assert "model-00001" in s.refusal(s.head, "publish", saved, stream=STREAM)
    s.expect(host, s.publish(), 3)
    assert not s.counts["log: wrong blocks"]

    rivals, before = [], s.history.latest
    for _ in range(2):
        s.trainer.model.step(0.02)
        label = s.history.attempt(s.trainer.model.weights)
        publish = partial(Client(s.head.socket).publish, s.save(s.world.folder / label), stream=STREAM, label=label)
        rivals.append(s.world.spawn(s.head.host, "rank", publish))
    assert [made.version for each in rivals if (made := s.head.wait(each, 10).result)] == [before + 1]
    assert "in progress" in s.head.failure


@drill(has_ram=False)
def a_head_is_killed_while_it_replaces_a_small_file(s):
    def publish():
        s.trainer.side_files = {"config.json": b"{}".ljust(len(s.history.weights) + 2)}
        return s.try_to_publish()

    s.publish()
    for _ in s.sweep(s.head, publish, type(s.head).kill, 3, ("rename",)):
        s.head.start()
        s.sleep(1)
        assert s.read(s.head) >= s.history.owed, s.head.failure
    assert not s.counts["log: wrong blocks"] + s.counts["log: files lost"]
    s.expect(s.host(), s.history.latest)


@drill("baseline_in_ram", **TIGHT)
@drill("baseline_on_disk", has_ram=False, tier="extended", **TIGHT)
def a_head_with_the_documented_disk_keeps_publishing(s):
    s.publish(3, 0.6)
    crashes = s.crashes(s.head, lambda: s.publish(share=0.6))
    s.publish(4, 0.15)
    s.sleep(2)
    s.reboot(s.head)
    s.expect(s.head, s.publish())
    s.damage(s.head, slot_files(s.head)[:1])
    s.publish(2, 0.6)
    s.expect(s.head, 11)
    if not s.world.scenario.has_ram:
        s.rewind(s.head, [each for each in crashes if ".undo-" in each[0]][-1], 3)
        s.head.disk.sync()
        s.reboot(s.head)
        assert s.read(s.head) == 3, s.head.failure


@drill(window=8, retain_versions=1, has_sparse_numbers=True, anchor_every=2)
def a_pin_and_an_absent_host_outlast_the_window(s):
    first, host = s.publish(), s.host(on_demand=False)
    assert s.pin(s.head, first)
    s.cut_power(host)
    snapshot = max(s.head.home.glob("chunks/??/*"), key=os.path.getsize)
    s.publish(5)
    s.trainer.model.reshape()
    s.publish(6, 0.03)
    s.reboot(s.head)
    s.until(lambda: not snapshot.exists(), 15)
    host.start()
    s.expect(host, s.history.latest)
    s.expect(host, s.roll_back(first).version, 3)
    experiments.check_pins(s.fleet)


@drill(retain_versions=3, full_every=3)
def retained_versions_can_be_read_pinned_and_rolled_back_to(s):
    s.trainer.saves_files = False
    for _ in range(5):
        s.publish()
        s.sleep(0.6)
    assert s.counts["log: snapshot created"]
    with s.watching(s.head, lambda _: s.head.kill(), ("sync pin.json",)):
        assert not s.pin(s.head, 3)
    s.head.start()
    s.sleep(12)
    assert [s.fleet.pull(s.head, version) for version in (3, 4, 6)] == [3, 4, 0]
    assert s.pin(s.head, 3)
    assert s.pin(s.head, 4)
    assert s.roll_back(3).ratio > 8
    assert s.read(s.head) == 6
    s.damage(s.head, s.head.home.glob("pins/*/*-3/files/*.safetensors"))
    assert not s.fleet.pull(s.head, 3)
    assert "damaged" in s.refusal(s.head, "rollback", STREAM, 3)
    assert "damaged" in s.refusal(s.head, "pin", STREAM, 3)
    assert "not pinned" in s.refusal(s.head, "unpin", STREAM, 5)
    s.call(s.head, "unpin", STREAM, 3)
    assert [each.version for each in s.call(s.head, "versions", STREAM) if each.pinned] == [4]


@drill(retain_versions=2, anchor_every=2)
def a_base_starts_the_stream_and_is_then_overwritten(s):
    base, label = s.save(s.head.disk.root / "base"), s.history.attempt(s.trainer.model.weights)
    s.history.acknowledge(s.call(s.head, "publish", base, stream=STREAM, label=label, base=True), label)
    s.reboot(s.head)
    assert s.read(s.head) == 1, s.head.failure
    s.save(base)
    s.head.disk.sync()
    s.publish(2)
    s.reboot(s.head)
    s.expect(s.head, 3)
    own = s.save(s.world.folder / "base", s.history.weights[label])
    s.damage(s.head, [min(own.glob("*.safetensors"))])
    host = s.fleet.join(on_demand=True)
    host.kill()
    with (host.home / "config.toml").open("a") as config:
        config.write(f'[stream.{STREAM}]\nbase = "{own}"\n')
    host.start()
    s.expect(host, 3)
    s.lose(host)
    s.save(base)
    s.publish()
    s.sleep(7)
    s.reboot(s.head)
    s.expect(s.head, 4)
    assert s.fleet.pull(s.head, 3) == 3, s.head.failure
