"""A head is replaced at a chosen moment, under a trainer that waits as the hooks do."""

import asyncio
from unittest import mock

from daemon_simulator.bucket import URL
from daemon_simulator.failover import inheritance
from daemon_simulator.failover.heads import Heads, Loss, Moment
from daemon_simulator.scenario import Kind

from patchswarm.daemon.node.fence.claims import Fence
from patchswarm.daemon.node.mirror import head_address
from patchswarm.protocol.swarm.core import Swarm

from .stage import drill

FENCED = {"loses_head": True, "has_mirror": True}


def begin(s):
    """Publish a version that the backup lacks, for a host that only dials out."""
    s.fleet.back_up()
    s.fleet.join(listens=False)
    if s.world.scenario.kind is Kind.TOKEN:
        s.trainer.start_job([s.trainer.new_node()])
    heads = Heads(s.fleet, s.trainer)
    assert heads.step() == 1
    return heads


def replace(s, heads):
    heads.provide(s.fleet.backups[-1], moves=True).start()


@drill("on_head", **FENCED)
@drill("scheduled", kind=Kind.TOKEN, tier="extended", **FENCED)
def a_head_is_cut_off_as_it_signs_and_returns_after_its_replacement(s):
    heads, old = begin(s), s.head
    heads.lose_during(heads.hooks.begin, Loss.CUT_OFF, Moment.SIGNATURE)
    replace(s, heads)
    began_s = s.world.scheduler.now_s
    assert heads.finish() == 3
    assert s.world.scheduler.now_s - began_s < 18  # nobody waits 20 s for a dead connection
    heads.check_first_step(3)
    assert "mirror.fence" in str(old.wait(heads.publish_on(old), 30).error)
    daemon = old.process("daemon")
    heads.retire(old)
    assert (daemon.code, old.command("daemon").code) == (8, 8)
    assert heads.step() == 4
    s.sleep(11)
    problems = str(s.call(s.head, "node").problems)
    assert "is older than" not in problems
    assert "peers hold a newer record" not in problems


@drill("empty_mirror", False, "another", **FENCED)
@drill("mirrored", True, "another", tier="extended", **FENCED)
@drill("same_address", False, "same", tier="extended", **FENCED)
@drill("moves_back", True, "first", tier="extended", **FENCED)
def an_old_head_without_its_store_does_not_keep_the_only_host(s, is_mirrored, address):
    heads, first = begin(s), s.head
    if address == "first":
        first.kill()
        replace(s, heads)
        heads.step()
    old, version = s.head, s.history.latest
    s.sleep(10 if is_mirrored else 0)
    s.fleet.store.detours[old.host] = 1e6  # so the mirror never tells it that it is replaced
    assert bool(s.fleet.audit.mirror.version) == is_mirrored
    with mock.patch.object(old.host, "address", (first if address == "first" else old).host.address):
        new = heads.provide(s.fleet.backups[-1], moves=address == "another")
    new.start()
    heads.hooks.begin()
    heads.check_first_step(heads.finish())
    assert heads.step() == version + 2


@drill(tier="extended", **FENCED)
def a_host_leaves_an_old_head_ever_more_rarely_while_its_replacement_is_dead(s):
    heads, old = begin(s), s.head
    s.fleet.store.detours[old.host] = 1e6
    replace(s, heads)
    s.sleep(3)
    s.head.kill()
    leaves = mock.patch.object(Swarm, "disconnect", autospec=True, side_effect=Swarm.disconnect).start()
    s.sleep(100)
    assert 8 <= leaves.call_count <= 14
    s.head.start()
    assert heads.step() == 2


@drill(**FENCED)
def a_dead_earlier_mirror_does_not_make_a_head_doubt_its_term(s):
    async def hang(*_):
        await asyncio.sleep(9)

    def leave_mirror(fence, *arguments, **options):
        real(fence, *arguments, **options)
        fence._term.store(fenced_at=(*fence._term.stored.fenced_at, URL + "-earlier"))

    begin(s)
    real = Fence.__init__
    mock.patch.object(Fence, "__init__", leave_mirror).start()
    leaves = mock.patch.object(Fence, "_leave", side_effect=hang).start()
    s.restart(s.head)
    s.sleep(20)
    reads = mock.patch.object(head_address, "_open", side_effect=head_address._open).start()
    s.sleep(60)
    assert leaves.called
    assert not reads.called


@drill(tier="extended", **FENCED)
def a_host_stays_with_a_head_whose_store_is_slow_and_searches_only_meanwhile(s):
    begin(s)
    s.sleep(10)
    reads = mock.patch.object(head_address, "_open", side_effect=head_address._open).start()
    ends = mock.patch.object(Swarm, "peer_disconnected", autospec=True, side_effect=Swarm.peer_disconnected).start()
    s.sleep(60)
    assert not reads.called
    s.fleet.store.detours[s.head.host] = 10
    s.sleep(60)
    assert reads.called
    del s.fleet.store.detours[s.head.host]
    s.sleep(30)
    reads.reset_mock()
    s.sleep(60)
    assert not reads.called
    assert not ends.called


@drill(kind=Kind.TOKEN, delay_s=0.03, tier="extended", **FENCED)
def a_version_is_lost_in_a_replacement_that_fails_no_call(s):
    heads = begin(s)
    heads.lose_during(heads.hooks.begin, Loss.STOPPED, Moment.SIGNATURE)
    heads.provide(s.fleet.backups[-1], moves=False).start()
    assert heads.finish() == 3
    heads.check_first_step(3)


@drill(kind=Kind.TOKEN, delay_s=0.03, work_s=0.01, has_ram=False, tier="slow", **FENCED)
def no_node_waits_for_metadata_that_was_destroyed_with_the_head(s):
    s.fleet.back_up()
    host = s.fleet.join(listens=False)
    s.trainer.start_job([s.trainer.new_node(), s.trainer.new_node()])
    heads, published = Heads(s.fleet, s.trainer), "log: published"
    assert heads.step() == 1
    heads.hooks.begin()
    assert s.world.until(lambda: s.counts[published] == 2, 5, longest_pause_s=0.005)
    s.sleep(0.04)  # the announcement arrives, but no request for its metadata is answered
    heads.lose(Loss.DESTROYED)
    s.sleep(15)  # so the stranded host begins to copy that version just before the next one comes
    replace(s, heads)
    assert s.world.until(
        lambda: s.counts["log: skipping versions that were lost with a trainer node"], 30, longest_pause_s=0.1
    )
    assert s.world.until(lambda: s.counts[published] == 3, 3, longest_pause_s=0.1), "the trainer nodes wait"
    assert s.world.until(lambda: s.history.observe(host) == 3, 2, longest_pause_s=0.1), "the host waits"
    assert s.counts["log: could not copy the checkpoint from peers"]
    assert heads.finish() == 3
    heads.check_first_step(3)


@drill(kind=Kind.SHARDED, tier="extended", **FENCED)
def a_new_head_skips_a_version_of_which_only_its_own_part_is_lost(s):
    heads = begin(s)
    s.sleep(10)  # the mirror gets the first version
    s.isolate(*s.fleet.hosts)
    heads.hooks.begin()
    assert s.world.until(lambda: s.counts["log: published"] == 2, 5, longest_pause_s=0.005)
    s.fleet.store.failing = 1.0
    s.sleep(1)  # the trainer node gets the metadata
    heads.lose(Loss.DESTROYED)
    s.fleet.store.failing = 0.0
    s.isolate()
    replace(s, heads)
    heads.check_first_step(heads.finish())
    assert s.counts["log: skipping versions that were lost with a trainer node"]


@drill(kind=Kind.TOKEN, tier="extended", **FENCED)
def the_silent_address_in_a_token_does_not_hide_that_a_moved_head_has_restarted(s):
    heads = begin(s)
    heads.lose(Loss.DESTROYED)
    replace(s, heads)
    version = heads.step()
    heads.lose(Loss.KILLED)
    heads.hooks.begin()
    s.sleep(2)
    s.head.start()
    assert s.world.until(lambda: heads.hooks.is_done, 12, longest_pause_s=0.1), "the trainer node dials the old address"
    assert heads.finish() > version


@drill(tier="extended", **FENCED)
def a_second_replacement_waits_for_the_store_and_inherits_everything(s):
    heads, old = begin(s), s.head
    checks = [change(s.fleet) for change in (inheritance.withdraw, inheritance.revoke, inheritance.pin)]
    s.lose(*s.fleet.hosts)  # which would pass the revocation on
    replace(s, heads)
    heads.retire(old)
    checks.append(inheritance.invite(s.fleet))
    heads.lose(Loss.DESTROYED)
    s.fleet.store.failing = 1
    replace(s, heads)
    heads.hooks.begin()
    s.sleep(20)
    assert list(heads.signatures.signers) == [1]
    s.fleet.store.failing = 0
    assert heads.hooks.finish() == 2
    s.sleep(3)  # the head writes its address again
    for check in checks:
        check()


@drill("host_in_time", False, tier="extended", **FENCED)
@drill("host_late", True, **FENCED)
def the_head_is_lost_and_its_store_goes_back_to_an_older_copy(s, is_late):
    heads, objects = begin(s), s.fleet.store.objects
    s.sleep(3)
    older = dict(objects)
    assert [heads.step(), heads.step()] == [2, 3]
    heads.lose(Loss.DESTROYED)
    s.fleet.store.objects = older
    s.isolate(*s.fleet.hosts)
    replace(s, heads)
    s.world.scheduler.call_later(18 if is_late else 5, s.isolate)
    s.sleep(50 if is_late else 0)
    assert heads.step() == 4
    assert f"{URL} is older than version" in str(s.call(s.head, "node").problems)


@drill("url", f'url = "{URL}"', "mirror.fence keeps this head", loses_head=True)
@drill("no_url", "", f"has a fence at {URL}", loses_head=True, tier="extended")
def a_backup_from_before_the_fence_learns_of_it_from_a_host(s, setting, problem):
    s.reconfigure(s.head, "\n[mirror]\n", before := f"\n[mirror]\n{setting}\n")
    heads = begin(s)
    s.reconfigure(s.head, before, fenced := f'\n[mirror]\nurl = "{URL}"\nfence = true\n')
    assert heads.step() == 2
    s.sleep(3)
    heads.lose(Loss.DESTROYED)
    s.fleet.store.failing = 1
    heads.provide(s.fleet.backups[-1], moves=False).start()
    heads.hooks.begin()
    s.sleep(45)
    assert list(heads.signatures.signers) == [1, 2]
    assert problem in str(s.call(s.head, "node").problems)
    s.fleet.store.failing = 0
    if not setting:
        s.reconfigure(s.head, "\n[mirror]\n", fenced)
    assert heads.finish() == 3


@drill(kind=Kind.TOKEN, loses_head=True)
def without_a_mirror_a_new_trainer_node_waits_until_a_host_finds_the_head(s):
    heads, (host,) = begin(s), s.fleet.hosts
    heads.hooks.stop()
    s.lose(s.head, *s.trainer.nodes)
    replace(s, heads)
    moved = s.trainer.options = ["--address", s.head.address]

    def redirect():
        s.sleep(30)
        s.fleet.require(host, "join", s.fleet.token, "--site", "a", *moved)

    s.world.spawn(host.host, "operator", redirect)
    s.trainer.start_job([s.trainer.new_node()])
    assert heads.step() == 2
    assert [bool(each.source) for each in heads.signatures.patches[2]] == [True]
