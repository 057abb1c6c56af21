"""Tell the story of a seed whose head is lost. Only what a supervisor or a scheduler would do helps the run on."""

from __future__ import annotations

import gc
from typing import Final

from .. import experiments, format_rules, operations
from ..fleet import Fleet
from ..moments import Moment, Trigger
from ..scenario import Kind
from ..stall import Sickness
from ..stall_rule import LIMIT_S
from ..trainer import Trainer
from . import inheritance
from .heads import STALLS, Heads, Loss

_MOMENTS: Final = {Moment.FILE: 80, Moment.STORE: 30, Moment.PACKET: 25, Moment.SIGNATURE: 1}
"""About how many of each a publish has for each format."""


def tell(fleet: Fleet) -> None:
    """Run to the end, unless a rule is broken."""
    world, is_fenced = fleet.world, fleet.world.scenario.is_fenced
    if is_fenced:
        fleet.back_up()  # which lacks even the publish token
    heads = Heads(fleet, Trainer(fleet))
    for _ in range(world.scenario.hosts):
        fleet.join(listens=world.chance(0.5))
    for _ in range(world.random.choice((1, 2))):
        fleet.back_up()
        heads.step()
    checks: list[inheritance.Check] = []
    for _ in range(world.random.choice((1, 1, 2))):
        if world.chance(0.4):
            fleet.back_up()
        if world.scenario.formats and world.chance(0.4):
            _change_formats(heads)
        checks += [change(fleet) for change in inheritance.CHANGES if is_fenced and world.chance(0.25)]
        if world.scenario.has_stalls and world.chance(0.4):
            _stall_host(heads)
        (_interrupt if world.chance(0.25) else _replace if is_fenced else _replace_without_mirror)(heads)
        fleet.end_stalls()
        gc.collect(0)
    if world.scenario.kind is Kind.TOKEN and world.chance(0.3):
        _end_job(heads)
    if fleet.formats != world.scenario.formats:
        heads.hooks.stop()
        fleet.name_formats(world.scenario.formats)
    with format_rules.any_barrier(fleet):
        version = heads.step()
    if fleet.formats:
        format_rules.check_barrier_opens(fleet, experiments.PATIENCE_S)
        format_rules.check_storage(fleet)
    for check in checks:
        check()
    if world.chance(0.4):
        experiments.expect(fleet, experiments.new_host(fleet), version, "promise", "the other hosts have it")
    world.count("checked: the run outlives its head")


def _moment(heads: Heads) -> tuple[Moment, int]:
    moment = heads.world.random.choices(list(Moment), (3, 4 * heads.world.scenario.is_fenced, 3, 1))[0]
    return moment, heads.world.random.randrange(_MOMENTS[moment] * len(heads.fleet.streams))


def _change_formats(heads: Heads) -> None:
    """Start the ranks again with other formats."""
    heads.hooks.stop()
    operations.choose_formats(heads.fleet)
    with format_rules.any_barrier(heads.fleet):
        heads.step()


def _trouble_store(heads: Heads, chance: float) -> bool:
    world, store = heads.world, heads.fleet.store
    if not (world.scenario.is_fenced and world.chance(chance)):
        return False
    store.failing = world.random.choice((0.1, 0.3, 1.0))
    world.count("the store is down" if store.failing == 1 else "the store loses requests and answers")
    return True


def _mend_store(heads: Heads) -> None:
    if heads.fleet.store.failing:
        heads.world.scheduler.sleep(heads.world.random.choice((1, 6, 20)))
        heads.world.note("**", "the store works again")
        heads.fleet.store.failing = 0.0


def _end_job(heads: Heads) -> None:
    heads.hooks.stop()
    heads.trainer.end_job()


def _stall_host(heads: Heads) -> None:
    """Stop one of several hosts inside a step. It stays so while the head is lost."""
    world, fleet = heads.world, heads.fleet
    if len(fleet.hosts) == 1:
        experiments.expect(fleet, experiments.new_host(fleet), fleet.history.latest, "promise", "another host has it")
    stall = fleet.stall(world.random.choice(fleet.hosts), world.random.choice((Sickness.FROZEN, Sickness.HUNG_DISK)))
    moment, began_s = world.random.choice((Moment.FILE, Moment.PACKET)), world.scheduler.now_s
    trigger = Trigger(fleet, stall.machine, moment, world.random.randrange(10), stall.begin)
    heads.hooks.begin()
    world.until(lambda: trigger.is_over, 2, longest_pause_s=0.1)
    if not trigger.disarm():
        stall.begin()
    heads.finish()
    heads.step()
    if (took_s := world.scheduler.now_s - began_s) > LIMIT_S:
        world.fail("stall", f"{stall}, and two steps take {took_s:.0f} s")
    world.count("checked: the hooks do not wait for a sick host")


def _interrupt(heads: Heads) -> None:
    """Lose the head inside a step, and bring the same one back."""
    world = heads.world
    _trouble_store(heads, 0.25)
    losses = list(STALLS) if world.scenario.has_stalls else [Loss.STOPPED, Loss.KILLED, Loss.POWER, Loss.CUT_OFF]
    loss = world.random.choice(losses)
    heads.lose_during(heads.hooks.begin, loss, *_moment(heads))
    world.scheduler.sleep(world.random.choice((0, 3, 3, 45)))
    heads.bring_back(heads.fleet.head)
    _mend_store(heads)
    heads.finish()


def _replace(heads: Heads) -> None:
    """Lose a fenced head inside a step, and replace it once or twice. Old heads return at any time."""
    world, fleet, choice = heads.world, heads.fleet, heads.world.random.choice
    losses = [*(each for each in Loss if each not in STALLS), Loss.DESTROYED, Loss.DESTROYED]
    if world.scenario.has_stalls:
        losses = [*STALLS, Loss.FROZEN, Loss.FROZEN, choice(losses)]
    is_troubled = _trouble_store(heads, 0.15)
    heads.lose_during(heads.hooks.begin, choice(losses), *_moment(heads))
    world.scheduler.sleep(choice((0, 0, 2, 12)))
    is_troubled |= _trouble_store(heads, 0.15)
    head = heads.provide(choice(fleet.backups), moves=world.chance(0.6))
    if world.chance(0.3):
        is_troubled = True
        heads.lose_during(head.start, loss := choice(losses), *_moment(heads))
        if loss in (Loss.STOPPED, Loss.KILLED, Loss.POWER):
            world.count("a restore is interrupted and repeated")
        else:
            world.count("two replacements")
            head = heads.provide(choice(fleet.backups), moves=world.chance(0.6))
    head.start()
    if not head.is_up:
        world.fail("failover", f"{head} does not start: {head.failure}")
    is_troubled |= _meddle(heads, 0.35)
    _mend_store(heads)
    while heads.signatures.signers[version := heads.finish()] is not head.host:
        heads.hooks.begin()
    if not is_troubled:
        heads.check_first_step(version)
    _meddle(heads, 0.7)
    for old in list(heads.old):
        heads.retire(old)


def _meddle(heads: Heads, chance: float) -> bool:
    """Publish on some of the old heads, and return whether there were any."""
    chosen = [each for each in heads.old if heads.world.chance(chance)]
    for old in chosen:
        if not old.is_up or heads.world.chance(0.5):
            heads.bring_back(old)
        old.wait(heads.publish_on(old), 60)
    return bool(chosen)


def _replace_without_mirror(heads: Heads) -> None:
    """Destroy the head between steps. Its replacement may meet a new trainer node long before any host."""
    world, fleet = heads.world, heads.fleet
    is_requeued = world.scenario.kind is Kind.TOKEN and world.chance(0.7)
    if is_requeued:
        _end_job(heads)
    heads.lose(Loss.DESTROYED)
    if away_s := world.random.choice((0, 10, 25)):
        world.network.isolated = [each.host for each in fleet.machines]
        world.scheduler.call_later(away_s, world.network.isolated.clear)
    heads.provide(world.random.choice(fleet.backups), moves=False).start()
    if is_requeued:
        world.count("a new trainer node joins a head that was restored without a mirror")
        heads.trainer.start_job([heads.trainer.new_node()])
    version = heads.step()
    if not away_s:
        heads.check_first_step(version)
