"""Sharded and scheduled trainers lose ranks, shares and nodes."""

from functools import partial
from unittest import mock

from daemon_simulator import experiments, operations
from daemon_simulator.scenario import STREAM, Kind

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.node.replica.upkeep import retention
from patchswarm.daemon.node.sharded import assembly
from patchswarm.daemon.node.sharded.assembly import Assembly
from patchswarm.daemon.node.sharded.part import Part
from patchswarm.daemon.node.tensor_socket import memory_source
from patchswarm.storage.errors import StorageError

from .stage import drill, fill_disk


@drill(kind=Kind.SHARDED, has_small_chunks=True, has_ram=False, retain_versions=1, tier="extended")
def shares_outlast_failed_publishes_damage_and_power_cuts(s):
    s.publish(2)
    node = s.trainer.nodes[1]
    with s.watching(node, lambda _: s.world.scheduler.end(node.process("rank")), ("create pending",)):
        assert not s.try_to_publish()
    s.publish()
    s.sleep(4)  # retention runs while no host has a copy
    s.publish()
    for machine in s.fleet.machines:
        s.cut_power(machine)
    node.start()
    s.sleep(14)  # it must keep its chunks, although it may not know that they are signed
    s.head.start()
    host = s.host()
    s.publish()
    s.damage(node, (node.home / "slots/.shares" / STREAM).glob("*"))
    s.expect(host, s.publish(), 3)
    assert s.roll_back(5).ratio > 8
    s.expect(host, s.publish(), 3)


@drill(kind=Kind.TOKEN, retain_versions=1)
def a_requeued_job_supersedes_the_old_one_and_needs_the_hosts(s):
    s.trainer.start_job([old := s.trainer.new_node()])
    s.publish(2)
    host = s.host()
    s.trainer.start_job([s.trainer.new_node(), s.trainer.new_node()])
    s.expect(host, s.publish(), 3)
    s.reboot(s.head)
    publish = partial(Client(old.socket).publish, s.world.folder / "checkpoint", stream=STREAM)
    assert old.wait(s.world.spawn(old.host, "rank", publish, PATCHSWARM_JOB="job-1"), 60).code
    assert "superseded" in old.failure
    s.lose(old, host)
    s.sleep(8)
    s.publish(share=0.03)
    s.trainer.end_job()
    assert s.counts["train exits with 10"] == 2
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.TOKEN, retain_versions=1, tier="extended")
def steps_outlast_their_trainer_on_the_head_or_are_skipped(s):
    s.trainer.start_job([s.trainer.new_node()])
    s.publish()
    host = s.host()
    fill_disk(host)
    s.publish()
    s.sleep(2)
    s.trainer.end_job()
    s.lose(*(each for each in s.fleet.machines if each.is_scheduled))
    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish()
    s.sleep(4)
    kept = s.trainer.model.weights
    s.cut_power(host)
    s.publish(share=3)  # too large for the head to keep
    s.lose(node)
    s.reboot(s.head)
    s.fleet.heal()
    s.expect(host, 3)
    s.trainer.model.weights = kept
    s.trainer.start_job([s.trainer.new_node()])
    s.expect(host, s.publish(), 5)
    s.trainer.end_job()
    assert s.counts["train exits with 0"]


@drill(kind=Kind.TOKEN)
def a_rollback_passes_over_a_version_that_died_with_its_trainer(s):
    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish()
    host = s.host()
    s.expect(host, s.publish(), 3)
    s.cut_power(host)
    s.publish(share=3)  # too large for the head to keep
    s.lose(node)
    s.fleet.heal()
    s.sleep(8)
    result = s.roll_back(1)
    assert result.ratio > 8
    s.expect(host, result.version, 5)


@drill(kind=Kind.TOKEN)
def a_trainer_node_with_a_full_disk_keeps_its_only_parts(s):
    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish(3)
    fill_disk(node)
    assert not s.try_to_publish(0.3)
    s.cut_power(node)
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.TOKEN)
def the_connection_of_a_publish_outlasts_a_short_partition(s):
    def cut_once(_):
        if not s.counts["partition"]:
            s.world.count("partition", node)
            s.world.network.isolated = [node.host]
            s.world.scheduler.call_later(27, s.isolate)

    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish()
    with s.watching(node, cut_once, ("create",)):
        assert s.try_to_publish() or "is offline" in s.trainer.failure  # the head answers, perhaps before gossip does
    assert s.world.scheduler.now_s > 27
    s.sleep(16)
    s.publish()


@drill(kind=Kind.TOKEN, window=8, tier="extended")
def the_heads_expired_snapshot_outlasts_a_newer_one_that_dies_with_its_trainer(s):
    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish()
    s.sleep(2)
    s.cut_power(node)
    s.trainer.start_job([node])
    s.call(s.head, "pin", STREAM, 1)  # the share is gone, so the head downloads the snapshot
    s.call(s.head, "unpin", STREAM, 1)
    version = s.publish(9)  # the trainer adds a snapshot before the first one expires
    s.sleep(2)
    s.lose(node)
    s.reboot(s.head)
    s.sleep(2)
    fill_disk(host := experiments.new_host(s.fleet))
    s.sleep(4)  # it must keep the records until it can download
    s.fleet.heal()
    s.expect(host, version)


@drill("head_restarts", True, kind=Kind.TOKEN, window=8, tier="extended")
@drill("head_stays", False, kind=Kind.TOKEN, window=8)
def expired_steps_wait_on_the_head_for_the_only_host_with_their_base(s, restarts):
    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish()
    s.stop(host := s.host())
    version = s.publish(10)  # the trainer adds a snapshot before the first one expires
    s.sleep(4)
    s.lose(node)
    if restarts:
        s.reboot(s.head)
    s.sleep(4)
    host.start()
    s.expect(host, version, 10)


@drill(has_small_chunks=True)
def a_trainer_dies_while_the_head_reads_its_copy_in_ram(s):
    def kill_trainer(head):
        if rank := head.process("rank"):
            s.world.scheduler.end(rank)

    s.trainer.saves_files, s.trainer.always_in_background = False, True
    before, aborted = s.publish(), 0
    with mock.patch.object(memory_source, "_size_in_ram", wraps=memory_source._size_in_ram) as passed:
        for _ in s.sweep(s.head, s.try_to_publish, kill_trainer, stride=5):
            s.sleep(1)
            version = s.read(s.head)
            assert version >= s.history.latest
            aborted += passed.called and version == before
            before = s.publish()
            passed.reset_mock()
    assert aborted, "no trainer has died while the daemon had its files"
    s.reboot(s.head)
    experiments.check_promise(s.fleet, s.trainer)


@drill(ranks=2, has_mirror=True, has_ram=False, tier="extended")
def a_full_head_syncs_its_baseline_before_its_ranks_replace_the_chain(s):
    s.trainer.ranks = 1
    s.publish(2)
    s.until(lambda: s.fleet.audit.mirror.version == 2, 10)
    s.head.disk.capacity_bytes = s.head.disk.used_bytes + s.world.scenario.model_bytes // 4
    s.trainer.ranks = 2
    s.trainer.model.reshape()
    s.try_to_publish()
    assert s.counts["log: deleted the old patch chain to free disk space; the slot is synced instead"]
    s.fleet.store.failing = 1.0
    s.cut_power(s.head)
    s.head.disk.capacity_bytes = s.head.capacity_bytes
    s.head.start()
    s.expect(s.head, 2)


@drill(kind=Kind.TOKEN, retain_versions=1, tier="slow")
def a_new_host_copies_an_earlier_version_if_the_latest_died_with_its_trainer(s):
    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish()
    host = s.host()
    s.expect(host, 1)
    s.cut_power(host)  # it had not synced the snapshot, so only its files are left
    s.publish(share=3)  # too large for the head to keep
    s.lose(node)
    s.fleet.heal()
    s.sleep(8)
    s.expect(s.fleet.join(on_demand=True), 1, 60)
    assert s.counts["log: could not copy the checkpoint from peers"] == 1


@drill(kind=Kind.TOKEN, retain_versions=1, tier="extended")
def the_head_may_delete_a_chain_whose_replacement_was_just_destroyed(s):
    s.trainer.start_job([s.trainer.new_node()])
    s.publish(3)
    s.trainer.end_job()  # no host has a copy, so its chunks stay
    s.trainer.start_job([node := s.trainer.new_node()])
    assert s.trainer.prepare()
    assert s.trainer.publish() == 4  # the same weights, so its step is empty
    s.until(lambda: sum(each.version == 4 for each in s.fleet.audit.of[s.head].patches()) == 2, 2)  # with a snapshot
    deleted = s.counts["log: old chunks deleted"]
    operations._lose(s.fleet, [node])
    assert (s.history.owed, s.counts["log: old chunks deleted"]) == (0, deleted + 1)
    s.trainer.start_job([s.trainer.new_node()])
    assert s.try_to_publish() == 5
    s.expect(s.host(), 5)


@drill(kind=Kind.TOKEN, tier="extended")
def the_head_may_sign_a_part_whose_node_was_just_destroyed(s):
    def lose_the_node(*arguments, describe=Assembly._describe):
        s.lose(node)
        return describe(*arguments)

    s.trainer.start_job([node := s.trainer.new_node()])
    s.publish()
    host = s.host()
    s.sleep(2)
    s.cut_power(host)
    with mock.patch.object(Assembly, "_describe", lose_the_node):
        assert not s.try_to_publish()
        s.sleep(2)
    assert s.counts["checked: a signed patch is synced"] == 2


@drill(kind=Kind.TOKEN, tier="extended")
def a_trainer_node_that_has_not_heard_of_its_last_version_keeps_its_part(s):
    s.trainer.start_job([s.trainer.new_node(), other := s.trainer.new_node()])
    s.publish()
    host = s.host()
    s.sleep(2)
    s.world.network.isolated = [other.host, host.host]  # the ranks still reach each other
    assert s.publish() == 2
    s.trainer.end_job()
    assert (s.counts["train exits with 10"], s.counts["train exits with 0"]) == (2, 0)
    s.fleet.heal()
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.SHARDED, tier="extended")
def a_trainer_node_that_knows_of_its_version_only_from_a_failed_publish_may_not_leave(s):
    s.publish()
    s.host()
    s.sleep(2)
    other = s.trainer.nodes[1]
    s.world.network.isolated = [other.host]  # the ranks still reach each other
    assert s.publish() == 2
    with mock.patch.object(Part, "start", side_effect=StorageError("the disk failed")):
        assert not s.try_to_publish()
    s.trainer.end_job()
    s.stop(other)
    s.world.network.isolated = []
    assert not s.leaves(other)
    assert "has not heard how it ended" in other.failure
    s.fleet.heal()
    experiments.check_promise(s.fleet, s.trainer)
    s.until(lambda: s.leaves(other), 30)


@drill(kind=Kind.SHARDED, tier="extended")
def a_trainer_node_whose_records_a_power_cut_has_taken_may_not_leave(s):
    s.publish()
    s.cut_power(node := s.trainer.nodes[1])
    assert not s.leaves(node)
    assert "has not heard how it ended" in node.failure
    s.fleet.heal()
    experiments.check_promise(s.fleet, s.trainer)


@drill("from_that_version", 2, kind=Kind.TOKEN, tier="slow")
@drill("from_a_later_version", 3, kind=Kind.TOKEN, tier="slow")
@drill("from_an_earlier_version", 1, kind=Kind.TOKEN, tier="slow")
def a_part_of_an_unheard_version_outlasts_a_failed_step(s, parent):
    s.trainer.start_job(nodes := [s.trainer.new_node() for _ in range(4)])
    first, second, other, spare = nodes
    s.trainer.nodes = [first, second, other]
    s.publish()
    host = s.host()
    s.sleep(2)
    s.world.network.isolated = [other.host]  # the ranks still reach each other
    assert s.publish() == 2
    if parent == 3:
        s.stop(host)  # it would copy that version from the shares
        s.trainer.nodes = [first, second, spare]
        assert s.try_to_publish() == 3
    elif parent == 1:
        s.world.network.reset(second.host)
        second.kill()
    s.trainer.nodes = [first, spare, other] if parent == 1 else [first, second, other]
    # The head takes a node for online for some seconds after it was cut off, or when it is back for a moment.
    with mock.patch.object(assembly, "_check_nodes"), mock.patch.object(Part, "start", side_effect=StorageError("EIO")):
        assert not s.try_to_publish()
    assert "EIO" in s.trainer.failure
    assert s.counts["log: skipping versions that were lost with a trainer node"] == (parent == 1)
    s.trainer.end_job()
    s.world.network.isolated = []
    host.start()
    s.sleep(4)
    assert s.history.observe(host) == 1
    assert not s.leaves(other)
    assert "has not heard how it ended" in other.failure
    s.world.network.isolated = [other.host]
    with mock.patch.object(retention, "SWEEP_S", 1):  # a daemon that starts looks for orphaned chunks
        s.trainer.run_train([other])
        s.sleep(10)
    s.fleet.heal()
    s.trainer.run_train([each for each in nodes if each in s.fleet.machines])
    s.expect(host, max(parent, 2))
