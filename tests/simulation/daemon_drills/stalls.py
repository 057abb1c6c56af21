"""A part that is alive and makes no progress costs the run no more than a dead one."""

from daemon_simulator import stall_rule as rule
from daemon_simulator.failover.heads import Loss
from daemon_simulator.moments import Moment
from daemon_simulator.scenario import Kind
from daemon_simulator.stall import Sickness

from .failover import FENCED, begin, replace
from .stage import drill

STALLS = {"has_stalls": True, "tier": "extended"}


@drill("frozen", Loss.FROZEN, kind=Kind.TOKEN, **STALLS, **FENCED)
@drill("hung_disk", Loss.HUNG_DISK, kind=Kind.TOKEN, **STALLS, **FENCED)
def a_head_stalls_after_its_claim_and_goes_on_after_its_replacement(s, loss):
    heads, old = begin(s), s.head
    heads.lose_during(heads.hooks.begin, loss, Moment.SIGNATURE)
    replace(s, heads)
    assert heads.finish() == 3
    heads.check_first_step(3)
    heads.retire(old)
    assert heads.step() == 4
    assert heads.signatures.signers == {1: old.host, 2: old.host, 3: s.head.host, 4: s.head.host}


@drill(kind=Kind.TOKEN, **STALLS, **FENCED)
def a_frozen_head_that_nobody_replaces_finishes_its_step(s):
    heads = begin(s)
    heads.lose_during(heads.hooks.begin, Loss.FROZEN, Moment.SIGNATURE)
    s.sleep(140)
    heads.bring_back(s.head)
    assert heads.finish() + 1 == heads.step()


@drill("frozen", Loss.FROZEN, **STALLS, **FENCED)
@drill("hung_disk", Loss.HUNG_DISK, **STALLS, **FENCED)
def a_replacement_that_stalls_as_it_starts_does_not_oust_the_next(s, loss):
    heads = begin(s)
    heads.lose(Loss.DESTROYED)
    stalled = heads.provide(s.fleet.backups[-1], moves=True)
    heads.lose_during(stalled.start, loss, Moment.FILE)
    replace(s, heads)
    assert heads.step() == 2
    heads.retire(stalled)
    assert heads.step() == 3


@drill(**STALLS)
def steps_go_on_while_each_sync_of_the_head_and_a_host_takes_4_s(s):
    s.publish()
    host = s.host()
    s.slow_disk(host, 4)
    stall = s.fleet.stall(s.head, Sickness.SLOW_DISK)
    stall.sync_s = 4
    rule.check(s.fleet, s.trainer, stall, (Moment.FILE, 0))
    assert s.read(host) == 3
    s.slow_disk(host, 0)


@drill("from_the_head", False, **STALLS)
@drill("both_ways", True, **STALLS)
def a_host_behind_a_narrow_link_gets_its_first_version(s, both_ways):
    host = s.fleet.join()
    host.kill()
    s.narrow(s.head, host, both_ways=both_ways)
    s.publish()
    host.start()
    s.follow(host, 30)
    s.publish(share=0.3)
    s.follow(host, 10)
    assert s.read(host) == 2


@drill(**STALLS)
def a_host_follows_behind_a_link_that_becomes_narrow(s):
    s.publish()
    s.narrow(s.head, host := s.host())
    rule.check(s.fleet, s.trainer, s.fleet.stall(host, Sickness.NARROW), (Moment.PACKET, 0))
    assert s.read(host) == 3


@drill("frozen", Sickness.FROZEN, kind=Kind.TOKEN, **STALLS)
@drill("hung_disk", Sickness.HUNG_DISK, kind=Kind.TOKEN, **STALLS)
def hosts_follow_and_join_beside_a_sick_one(s, sickness):
    s.publish()
    sick, _ = s.host(), s.host()
    rule.check(s.fleet, s.trainer, s.fleet.stall(sick, sickness), (Moment.PACKET, 1), joins=True)
    assert not s.counts["a sick daemon is killed"]
    s.expect(sick, 3)


@drill("frozen", Sickness.FROZEN, kind=Kind.TOKEN, **STALLS)
@drill("hung_disk", Sickness.HUNG_DISK, kind=Kind.TOKEN, **STALLS)
def a_job_is_requeued_away_from_a_node_that_stalls_in_a_publish(s, sickness):
    s.trainer.start_job([sick := s.trainer.new_node()])
    s.publish()
    host = s.host()
    rule.check(s.fleet, s.trainer, s.fleet.stall(sick, sickness), (Moment.FILE, 3))
    assert not s.counts["a sick daemon is killed"]
    assert s.counts["job is requeued"] == 1
    s.expect(host, s.publish())


@drill(kind=Kind.TOKEN, has_mirror=True, tier="slow")
def a_new_host_takes_an_earlier_version_if_one_with_a_new_layout_is_lost(s):
    s.trainer.start_job([s.trainer.new_node()])
    s.publish(2)
    s.until(lambda: s.head.status().durability.after_hosts_lost == 2, 60)
    s.fleet.store.failing = 1.0
    s.publish()
    s.trainer.model.reshape()
    s.publish(share=0.6)
    s.lose(*s.trainer.nodes)
    s.fleet.store.failing = 0.0
    s.sleep(8)
    s.expect(host := s.fleet.join(), 2, 90)
    assert s.read(host) in (2, 3)  # the head may have kept the last step
    s.expect(host, s.publish(share=0.6))


@drill(ranks=2, has_small_chunks=True, full_every=1, **STALLS)
def ranks_publish_many_small_chunks_while_each_sync_of_the_head_takes_4_s(s):
    s.trainer.ranks = 2
    assert s.try_to_publish()
    stall = s.fleet.stall(s.head, Sickness.SLOW_DISK)
    stall.sync_s = 4
    stall.begin()
    s.trainer.model.step(0.05)
    assert s.trainer.publish(timeout_s=120) == 2, s.trainer.failure
    assert len(list(s.head.home.glob("chunks/*/*"))) > 90
    stall.end()
    s.expect(s.head, 2)


@drill(kind=Kind.SHARDED, ranks=1, model_bytes=98304, has_small_chunks=True, retain_versions=1, **STALLS)
def a_new_host_tries_a_version_only_once_if_one_of_its_shares_is_frozen(s):
    s.publish()
    host = s.host()
    s.sleep(2)
    s.freeze(host)
    s.publish()
    s.freeze(node := s.trainer.nodes[1])  # before anyone has fetched its part
    s.thaw(host)
    s.sleep(3)
    s.expect(s.fleet.join(on_demand=True), 1, 60)  # the blocks of the head's share earn no second attempt
    assert s.counts["log: could not copy the checkpoint from peers"] == 1
    s.thaw(node)
