"""A stream in two formats, with a host for each. The rule on numbers compares the bytes that they get."""

from daemon_simulator import faults, format_rules
from daemon_simulator.failover.heads import Heads, Loss, Moment
from daemon_simulator.formats import stream_of
from daemon_simulator.scenario import FORMATS, STREAM, Kind

from .stage import drill

BOTH = PLAIN, NEGATED = FORMATS[:2]
FURTHER = stream_of(NEGATED)


def two_hosts(s):
    return [s.fleet.join(on_demand=each == STREAM, streams=[each]) for each in (STREAM, FURTHER)]


def versions(s, hosts):
    """Return what the hosts come to have, after reading their files."""
    s.sleep(3)
    format_rules.check_storage(s.fleet)
    return [s.fleet.pull(each) for each in hosts]


def publish(s, *names):
    s.fleet.formats = names
    version = s.try_to_publish()
    assert version, s.trainer.failure
    return version


def dropped(s):
    return [each.name for each in s.call(s.head, "fleet", STREAM).formats if each.dropped]


@drill("trainer", faults.rank_dies, kind=Kind.TOKEN, formats=BOTH, tier="extended")
@drill("head", faults.power_cut, formats=BOTH, tier="extended")
def a_requeued_job_skips_the_number_that_one_format_got_before_a_crash(s, fault):
    hosts = two_hosts(s)
    assert publish(s, *BOTH) == 1
    with format_rules.barrier(s.fleet, s.head) as opened:
        with faults.during(s.fleet, fault, s.trainer.nodes[0], between=0):
            assert not s.try_to_publish()
        s.fleet.heal()
        assert versions(s, hosts) == [2, 1]
    assert not opened
    s.trainer.end_job()
    with format_rules.barrier(s.fleet, s.head) as opened:
        assert publish(s, *BOTH) == 3
    assert (opened, versions(s, hosts)) == ([3], [3, 3])
    assert s.trainer.last.ratio > 8


@drill(formats=BOTH, tier="extended")
def a_format_is_added_and_another_is_dropped_and_returns(s):
    hosts = two_hosts(s)
    assert [publish(s), publish(s)] == [1, 2]
    with format_rules.barrier(s.fleet, s.head) as opened:
        assert publish(s, *BOTH) == 3
    assert (opened, versions(s, hosts)) == ([3], [3, 3])
    with format_rules.barrier(s.fleet, s.head) as opened:
        assert publish(s, NEGATED) == 4
    assert (opened, dropped(s), versions(s, hosts)) == ([4], [PLAIN], [3, 4])
    assert publish(s) == 5
    assert (dropped(s), versions(s, hosts)) == ([NEGATED], [5, 4])
    assert publish(s, *BOTH) == 6
    assert (dropped(s), versions(s, hosts)) == ([], [6, 6])


@drill(formats=BOTH, tier="extended")
def a_rollback_to_a_version_that_one_format_lacks_drops_that_format(s):
    hosts = two_hosts(s)
    assert [publish(s, *BOTH), publish(s, PLAIN), publish(s, NEGATED), publish(s, *BOTH)] == [1, 2, 3, 4]
    result = s.roll_back(2)
    assert (result.version, dropped(s), versions(s, hosts)) == (5, [NEGATED], [5, 4])
    assert f"drops {NEGATED} from" in str(result.warnings)
    assert publish(s, *BOTH) == 6
    assert (s.roll_back(3).version, dropped(s), versions(s, hosts)) == (7, [PLAIN], [6, 7])
    assert publish(s, *BOTH) == 8
    assert (s.roll_back(1).version, dropped(s), versions(s, hosts)) == (9, [], [9, 9])


@drill("on_head", 1, formats=BOTH, tier="extended")
@drill("sharded", None, kind=Kind.SHARDED, formats=BOTH, tier="slow")
def a_step_is_sent_again_after_a_rollback_between_its_formats(s, ranks):
    def roll_back(_moment):
        s.world.between_formats = lambda _: None
        assert s.roll_back(1).version == 3

    hosts, s.trainer.ranks = two_hosts(s), ranks
    assert publish(s, *BOTH) == 1
    s.world.between_formats = roll_back
    assert (publish(s, *BOTH), versions(s, hosts)) == (4, [4, 4])


@drill("on_head", BOTH, formats=BOTH, loses_head=True, has_mirror=True, tier="extended")
@drill("new_format", (PLAIN,), formats=BOTH, loses_head=True, has_mirror=True, tier="slow")
@drill("scheduled", BOTH, kind=Kind.TOKEN, formats=BOTH, loses_head=True, has_mirror=True, tier="slow")
def a_new_head_skips_the_number_of_a_format_of_which_only_the_fence_knows(s, first):
    s.fleet.back_up()
    hosts, heads, s.fleet.formats = two_hosts(s), Heads(s.fleet, s.trainer), first
    assert heads.step() == 1
    heads.hooks.stop()
    s.fleet.formats = (NEGATED,)
    heads.lose_during(heads.hooks.begin, Loss.CUT_OFF, Moment.SIGNATURE)
    heads.hooks.stop()
    assert (list(s.history.labels[2]), versions(s, hosts)) == ([FURTHER], [1, len(first) - 1])
    heads.provide(s.fleet.backups[-1], moves=True).start()
    s.fleet.formats = (PLAIN,)
    assert heads.step() == 3
    heads.hooks.stop()
    s.fleet.formats = BOTH
    assert (heads.step(), versions(s, hosts)) == (4, [4, 4])


@drill(formats=BOTH, tier="extended")
def a_restored_head_learns_a_formats_number_from_the_host_of_another(s):
    kept, lost = two_hosts(s)
    assert publish(s, PLAIN) == 1
    s.fleet.back_up()
    assert [publish(s, *BOTH), publish(s, NEGATED)] == [2, 3]
    assert versions(s, [kept, lost]) == [2, 3]
    s.lose(s.head, lost)
    s.fleet.restore()
    assert publish(s, *BOTH) == 4
    assert versions(s, [kept, s.fleet.join(streams=[FURTHER])]) == [4, 4]


@drill(kind=Kind.TOKEN, formats=FORMATS, loses_head=True, tier="extended")
def a_new_head_waits_briefly_for_the_lost_metadata_of_a_format_without_a_host(s):
    two_hosts(s)
    s.fleet.back_up()
    s.trainer.start_job([s.trainer.new_node()])
    heads = Heads(s.fleet, s.trainer)
    assert [heads.step(), heads.step()] == [1, 2]
    heads.hooks.stop()
    s.trainer.end_job()
    heads.lose(Loss.DESTROYED)
    heads.provide(s.fleet.backups[-1], moves=False).start()
    s.trainer.start_job([s.trainer.new_node()])
    s.sleep(20)
    began_s = s.world.scheduler.now_s
    assert heads.step() == 3
    assert s.world.scheduler.now_s - began_s < 8  # neither 12 s on the head, nor 15 s on the trainer node


@drill(formats=BOTH, has_mirror=True, tier="extended")
def a_restored_head_learns_a_formats_number_from_the_mirror(s):
    assert publish(s, PLAIN) == 1
    s.fleet.back_up()
    assert [publish(s, *BOTH), publish(s, NEGATED)] == [2, 3]
    s.until(lambda: s.head.status(FURTHER).durability.after_one_loss == 3, 30)
    s.lose(s.head)
    s.fleet.restore()
    assert publish(s, PLAIN) == 4
    assert versions(s, two_hosts(s)) == [4, 3]
